//! Access to the pending calls to eventual keyspaces.
//!
//! The get of a last-writer-wins value starts in a *compact form*, as a [`Payload::Read`]. It takes the general form
//! only if it is routed again, so retries and map changes need no second set of rules.

use super::{CallState, CallTable, CallTimes, KeyProgress, Payload};
use crate::call::arena::Arena;
use crate::call::eventual::EventualCall;
use crate::call::{CallId, Completion};
use crate::overload::End;
use crate::stats::calls::CallKind;
use bytes::Bytes;
use ringkv_wire::eventual::in_place::LastWrite;
use ringkv_wire::eventual::request::Update;
use ringkv_wire::prefetch::prefetch_ahead;
use ringkv_wire::value::Value;
use std::time::Duration;

impl CallTable {
    /// Returns a call in the general form, or `None` if it is no longer pending.
    #[inline]
    pub fn pending_eventual(&mut self, call: CallId) -> Option<(CallTimes, &mut KeyProgress, &EventualCall)> {
        let CallState { times, payload, progress, .. } = self.table.get_mut(call.0)?;
        let Payload::Eventual(request) = payload else { return None };
        Some((*times, progress.first_mut()?.as_mut()?, request))
    }

    /// Gives a compact get the general form. Any other eventual call stays as it is.
    #[inline]
    pub fn expand_last_write(&mut self, call: CallId, quorum: Option<u8>) {
        if let Some(state) = self.table.get_mut(call.0)
            && let Payload::Read(keyspace, keys, _) = &state.payload
        {
            let key = keys.get(0).unwrap_or_default();
            state.payload = Payload::Eventual(EventualCall::last_write(*keyspace, key, quorum));
        }
    }

    /// Returns the times and the progress of a pending call in either form.
    #[inline]
    pub fn times_and_progress(&mut self, call: CallId) -> Option<(CallTimes, &mut KeyProgress)> {
        let CallState { times, progress, .. } = self.table.get_mut(call.0)?;
        Some((*times, progress.first_mut()?.as_mut()?))
    }

    /// Returns the request fields of a pending call, whether compact or general.
    #[inline]
    pub fn key_and_update(&self, call: CallId) -> Option<(&[u8], Option<&Update>)> {
        match &self.table.get(call.0)?.payload {
            Payload::Read(_, keys, _) => Some((keys.get(0)?, None)),
            Payload::Eventual(request) => Some((&request.key[..], request.update())),
            Payload::Write(_) | Payload::Other => None,
        }
    }

    /// Like [`Self::prefetch`] for one call.
    #[inline]
    pub fn prefetch_call(&self, call: CallId) {
        self.table.prefetch(call.0);
    }

    /// Completes a get with the value of `write`, unless that has expired at the coordinator's time `now_ms`. The value
    /// must be a part of `buffer`.
    #[inline]
    pub fn complete_last_write(&mut self, call: CallId, write: &LastWrite<&[u8]>, buffer: &Bytes, now_ms: u64) {
        let Some(state) = self.table.get(call.0) else { return };
        self.stats.record_get(CallKind::EventualRead, self.now_ns.saturating_sub(state.times.start_ns));
        let ttl = write.expiry_ms.map(|expiry_ms| Duration::from_millis(expiry_ms.get().saturating_sub(now_ms)));
        let found = write.value.filter(|_| ttl != Some(Duration::ZERO)).map(|value| {
            let is_small = value.len() <= Arena::COPY_BYTES_MAX;
            let value = if is_small { self.arena.copy(value) } else { buffer.slice_ref(value) };
            Value { value, version: 0, ttl }
        });
        self.done.push((call, Completion::Get(Ok(found))));
        prefetch_ahead(self.done.last());
        self.gets.done += 1;
        self.remove(call.0, End::Served);
    }
}
