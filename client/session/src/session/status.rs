//! Status calls, each of which asks one given store for a report.

use super::handlers::StatusHandler;
use super::requests::{Request, RequestKind};
use crate::call::table::{CallTimes, Payload};
use crate::call::{CallId, Completion};
use crate::conns::{ConnState, Conns};
use crate::error::{Cause, Error};
use bytes::Bytes;
use ringkv_wire::codec::WireError;
use ringkv_wire::frame::Kind;
use ringkv_wire::ids::{Now, StoreId};
use ringkv_wire::msg::client::StatusRequest;
use ringkv_wire::msg::node;
use ringkv_wire::status::Status;

/// The status calls that are waiting to be sent.
#[derive(Debug, Default)]
pub(super) struct StatusCalls {
    waiting: Vec<(StoreId, CallId, StatusRequest)>,
}

impl StatusCalls {
    pub fn push(&mut self, store: StoreId, call: CallId, request: StatusRequest) {
        self.waiting.push((store, call, request));
    }

    pub fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Returns the earliest time at which the store of a waiting call may be dialed again, or `u64::MAX`.
    pub fn due_ns(&self, conns: &Conns) -> u64 {
        let reaches = self.waiting.iter().filter_map(|(store, ..)| conns.stores.get(store));
        let retry_ns = reaches.filter(|reach| reach.primary.is_none()).map(|reach| reach.retry_ns).min();
        retry_ns.map_or(u64::MAX, |at_ns| at_ns.max(conns.dial_from_ns))
    }
}

impl StatusHandler<'_> {
    /// Opens a status call, which the next poll tries to send.
    pub(super) fn submit(&mut self, store: StoreId, request: StatusRequest, times: CallTimes) -> CallId {
        let pending = Completion::Status(Err(Error::PLACEHOLDER));
        let id = self.calls.open(Payload::Other, pending, 0, times, self.map.initial_cause());
        self.calls.progress(id, 0).into_iter().for_each(|progress| progress.set_store(store));
        self.status_calls.push(store, id, request);
        id
    }

    /// Sends the waiting status calls whose store is connected, and starts connecting for the others.
    pub(super) fn send_waiting(&mut self, now: Now) {
        if self.map.current.is_none() {
            return;
        }
        for (store, call, part) in std::mem::take(&mut self.status_calls.waiting) {
            if self.calls.progress(call, 0).is_none() {
                continue;
            }
            if self.map.current.as_ref().is_some_and(|m| m.address(store).is_none()) {
                self.calls.progress(call, 0).into_iter().for_each(|progress| progress.cause = Cause::NoSuchStore);
                self.calls.fail_with(call, 0, Error::Rejected);
                continue;
            }
            let ConnState::Open(key) = self.pool().ensure_connected(now, store) else {
                self.status_calls.push(store, call, part);
                continue;
            };
            if let Some(progress) = self.calls.progress(call, 0) {
                progress.begin_attempt(store);
            }
            let request = Request::new(key, now, RequestKind::Status(store, call, part));
            self.requests.send(self.config, self.conns, now, request, Kind::Status, part.body());
        }
    }

    pub(super) fn on_reply(&mut self, id: u64, call: CallId, body: Bytes) -> Result<(), WireError> {
        let (header, text) = node::decode_status_reply(body)?;
        self.requests.finish(self.conns, id);
        if header.status == Status::Ok {
            self.calls.complete(call, Completion::Status(Ok(text)));
        } else {
            self.calls.record_attempt(call, 0, Cause::Replied(header.status), false);
            self.calls.fail_with(call, 0, Error::Rejected);
        }
        Ok(())
    }
}
