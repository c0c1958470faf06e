//! Bounds on the memory of all client connections together: partly received requests and unsent replies.
//!
//! A store below a bound accepts a request of any size, so that small requests cannot starve a large one. Above the
//! bound it answers `Busy` to the tenants that hold much, and closes the connections that hold memory without making
//! progress.

use super::{BACKLOG_BUSY_BYTES, Conns};
use crate::host::{ConnId, SharedHost};
use crate::store::handlers::NetHandler;
use crate::store::net::ReplyTo;
use ringkv_core::share::{Shares, Tenant};
use ringkv_wire::hello::Role;
use ringkv_wire::ids::Now;
use ringkv_wire::limits::{FRAME_BYTES_MAX, MESSAGE_BYTES_MAX};
use ringkv_wire::status::Status;
use std::collections::VecDeque;

/// While the store is overloaded, reads are rejected if their reply or their connection's backlog exceeds this size.
const BACKLOG_OVERLOADED_BYTES: usize = 64 << 10;
/// A reply up to this size may join a backlog. A refusal would wait as long, and each retry might meet a new backlog.
const SMALL_REPLY_BYTES: usize = 4 << 10;
/// The number of attempts with which a read has all of the room for retries, which is half of the bound.
const RETRY_STEPS: usize = 16;
/// A request up to this size is always received. The number of connections bounds the memory of such requests.
const SMALL_REQUEST_BYTES: usize = 4 << 10;
/// Time without progress after which a client may lose its connection, ns.
const STALL_NS: u64 = 5_000_000_000;
/// Time after which the next iteration sends a delayed `Busy` in any case, ns.
const REFUSAL_DELAY_NS: u64 = 1_000_000_000;
/// Maximum number of delayed `Busy` replies.
const REFUSALS_MAX: usize = 1024;

/// The large requests that were discarded for lack of room, and whose `Busy` is delayed.
///
/// A client sends the whole request again soon after `Busy`. If all did so at once, the discarded bytes would take most
/// of the network and the CPU from the requests that have room. One client is therefore told for each that finishes.
#[derive(Default)]
pub(super) struct Refusals {
    waiting: VecDeque<ReplyTo>,
    /// Number of large requests that have arrived completely since the last replies.
    finished: usize,
}

/// The traffic of one connection, from which the store detects a stall.
#[derive(Default)]
pub(super) struct Progress {
    pub(super) received_bytes: u64,
    /// Bytes passed to the host, including those that it has not sent.
    pub(super) queued_bytes: u64,
    /// The bytes received and sent at the last check, and the time since which they have not changed, boot ns.
    seen: Option<((u64, u64), u64)>,
}

/// Returns the size of the largest request that `tenant` may start to send, given the `partial_bytes` of all clients.
/// Requests of one frame have extra room, so that they continue while large ones arrive.
#[inline]
pub(super) fn room_for_request(partial_bytes: &Shares, tenant: Tenant, buffer_bytes: usize) -> usize {
    match partial_bytes.total() {
        _ if partial_bytes.admits(tenant, buffer_bytes / 2 + 1) => usize::MAX,
        held if held <= buffer_bytes + MESSAGE_BYTES_MAX => FRAME_BYTES_MAX,
        _ => SMALL_REQUEST_BYTES,
    }
}

impl Conns {
    pub(crate) fn set_buffer_bytes(&mut self, bytes: usize) {
        self.buffer_bytes = bytes;
    }

    /// Returns the number of connections with buffered output.
    #[inline]
    pub(crate) fn unsent_count(&self) -> usize {
        self.unsent.len()
    }

    #[inline]
    pub(crate) fn iteration_reply_bytes(&self) -> usize {
        self.iteration_reply_bytes
    }

    pub(crate) fn undecoded_bytes(&self, conn: ConnId) -> usize {
        self.open.get(&conn).map_or(0, |open| open.decoder.undecoded_bytes())
    }

    #[inline]
    fn total_reply_bytes(&self) -> usize {
        self.total_backlog_bytes + self.iteration_reply_bytes
    }

    /// Returns whether the unsent replies exceed their bound.
    #[inline]
    fn is_overloaded(&self) -> bool {
        self.total_reply_bytes() > self.buffer_bytes
    }

    /// Returns whether the unsent replies or the partly received requests exceed their bound.
    pub(crate) fn lacks_memory(&self) -> bool {
        self.is_overloaded() || self.client_partial_bytes.total() > self.buffer_bytes / 2
    }

    /// Returns whether the unsent replies exceed their bound, and leave no room for the tenant of `conn`.
    #[inline]
    fn is_overloaded_for(&self, conn: ConnId) -> bool {
        let has_room = |tenant| self.reply_bytes.admits_within(self.total_reply_bytes(), tenant, self.buffer_bytes);
        self.is_overloaded() && !self.client_tenant(conn).is_some_and(has_room)
    }

    /// Counts a buffered read reply toward the overload limit.
    #[inline]
    pub(crate) fn count_reply_bytes(&mut self, tenant: Tenant, bytes: usize) {
        self.iteration_reply_bytes += bytes;
        if self.total_reply_bytes() > self.buffer_bytes / 2 {
            self.reply_bytes.add(tenant, bytes);
        }
    }

    /// Returns whether `conn` has too much unsent output for a reply whose size is not known yet.
    pub(crate) fn is_backlogged(&self, host: &SharedHost, conn: ConnId) -> bool {
        self.max_reply_bytes(host, conn) <= SMALL_REPLY_BYTES
    }

    /// Returns whether the backlog of `conn` leaves no room for a reply of `bytes`.
    pub(crate) fn is_backlogged_for(&self, host: &SharedHost, conn: ConnId, bytes: usize) -> bool {
        self.is_backlogged(host, conn) && bytes > self.max_reply_bytes(host, conn)
    }

    /// Returns the size of the largest reply that the store's load allows on `conn`, if that has no backlog.
    pub(crate) fn reply_room_bytes(&self, conn: ConnId) -> usize {
        if self.is_overloaded_for(conn) { BACKLOG_OVERLOADED_BYTES } else { usize::MAX }
    }

    /// Returns the size of the largest read reply that the store's load and the backlog of `conn` allow.
    pub(crate) fn max_reply_bytes(&self, host: &SharedHost, conn: ConnId) -> usize {
        self.max_retry_reply_bytes(host, conn, 0)
    }

    /// Like [`Conns::max_reply_bytes`], after `attempts` earlier ones. Each adds room, so the oldest reads come first.
    /// Otherwise a few of many clients would be refused until their timeout.
    pub(crate) fn max_retry_reply_bytes(&self, host: &SharedHost, conn: ConnId, attempts: u16) -> usize {
        let extra_bytes = self.buffer_bytes / (2 * RETRY_STEPS) * usize::from(attempts).min(RETRY_STEPS);
        let has_room = self.total_reply_bytes() <= self.buffer_bytes + extra_bytes;
        let max_bytes = if has_room { usize::MAX } else { self.reply_room_bytes(conn) };
        if self.unsent_bytes(host, conn) <= max_bytes.min(BACKLOG_BUSY_BYTES) {
            max_bytes
        } else if self.total_reply_bytes() <= self.buffer_bytes + MESSAGE_BYTES_MAX {
            SMALL_REPLY_BYTES
        } else {
            0
        }
    }

    /// Updates the accounting of partial messages for `conn`.
    pub(super) fn update_partial_bytes(&mut self, conn: ConnId) {
        self.set_partial_bytes(conn, self.open.get(&conn).map_or(0, |open| open.decoder.reserved_bytes()));
    }

    pub(super) fn set_partial_bytes(&mut self, conn: ConnId, bytes: usize) {
        let Some(open) = self.open.get_mut(&conn).filter(|open| open.partial_bytes != bytes) else { return };
        let before = std::mem::replace(&mut open.partial_bytes, bytes);
        if open.role == Role::Store {
            self.peer_partial_bytes = self.peer_partial_bytes - before + bytes;
        } else {
            self.client_partial_bytes.add(open.tenant, bytes);
            self.client_partial_bytes.remove(open.tenant, before);
            self.refusals.finished += usize::from(before > FRAME_BYTES_MAX);
        }
    }

    /// Closes the client connections that have kept others waiting for memory for 5 s. Returns their number.
    pub(crate) fn close_stalled(&mut self, host: &SharedHost, now: Now) -> u64 {
        let lacks_input_room = self.client_partial_bytes.total() > self.buffer_bytes / 2;
        let lacks_output_room = self.is_overloaded();
        if !lacks_input_room && !lacks_output_room {
            return 0;
        }
        let mut stalled = Vec::new();
        for &conn in &self.of_clients {
            let Some(open) = self.open.get_mut(&conn) else { continue };
            let backlog_bytes = host.backlog_bytes(conn);
            let progress = &mut open.progress;
            let holds_input = lacks_input_room && open.partial_bytes > SMALL_REQUEST_BYTES;
            let holds_output = lacks_output_room && backlog_bytes > BACKLOG_OVERLOADED_BYTES;
            let sent_bytes = progress.queued_bytes.saturating_sub(backlog_bytes as u64);
            let moved = (if holds_input { progress.received_bytes } else { 0 }, sent_bytes);
            let since_ns = progress.seen.filter(|(before, _)| *before == moved).map_or(now.boot_ns, |(_, ns)| ns);
            progress.seen = (holds_input || holds_output).then_some((moved, since_ns));
            if progress.seen.is_some() && now.boot_ns - since_ns >= STALL_NS {
                stalled.push(conn);
            }
        }
        for &conn in &stalled {
            tracing::warn!(
                "closing a client's connection: it has stopped in the middle of a large request or reply for 5 s, and \
                 other clients need the memory; check that client, or raise --memory"
            );
            self.remove(conn);
            host.close(conn);
        }
        stalled.len() as u64
    }
}

impl NetHandler<'_> {
    /// Answers a discarded request with `Busy`: later if large requests are in its way, and otherwise now.
    pub(super) fn refuse_for_memory(&mut self, reply_to: ReplyTo) {
        let conns = &mut self.net.conns;
        conns.add_in_flight(reply_to.conn, 1);
        let room_bytes = room_for_request(&conns.client_partial_bytes, reply_to.tenant, conns.buffer_bytes);
        if room_bytes == FRAME_BYTES_MAX && conns.refusals.waiting.len() < REFUSALS_MAX {
            conns.refusals.waiting.push_back(reply_to);
        } else {
            self.replies().reject(reply_to, Status::Busy);
        }
    }

    /// Sends the delayed `Busy` replies that are due.
    pub(crate) fn send_due_refusals(&mut self, now: Now) {
        let mut finished = std::mem::take(&mut self.net.conns.refusals.finished);
        while let Some(reply_to) = self
            .net
            .conns
            .refusals
            .waiting
            .pop_front_if(|first| finished > 0 || now.boot_ns >= first.received_ns + REFUSAL_DELAY_NS)
        {
            finished = finished.saturating_sub(1);
            self.replies().reject(reply_to, Status::Busy);
        }
    }
}
