//! The write throttle: delays write replies while flushes or compactions lag.
//!
//! Clients limit their requests in flight, so later replies slow them to a rate that the background jobs can sustain.
//! The write itself is not delayed: it is committed and applied before its reply is held back.

use crate::host::Host;
use crate::store::Store;
use crate::store::net::ReplyTo;
use crate::store::slot::Slot;
use ringkv_storage::throttle::WriteLimiter;
use ringkv_wire::ids::{Now, ShardId};
use ringkv_wire::msg::client::WriteResult;
use std::collections::VecDeque;

/// A reply that is due within this time is sent immediately, ns.
const SLACK_NS: u64 = 200_000;

struct DelayedReply {
    due_ns: u64,
    shard: ShardId,
    reply_to: ReplyTo,
    results: Vec<WriteResult>,
}

/// The delayed replies. Their number is bounded by the limit on requests in flight per connection.
#[derive(Default)]
pub(super) struct WriteThrottle {
    delayed: VecDeque<DelayedReply>,
    limiter: WriteLimiter,
    /// The write delay for this iteration.
    ns_per_byte: f64,
}

impl WriteThrottle {
    /// Returns the time at which the next reply is due, boot ns.
    pub(super) fn next_deadline_ns(&self) -> u64 {
        self.delayed.front().map_or(u64::MAX, |reply| reply.due_ns)
    }

    /// Charges a write of `bytes`. Returns the time at which its reply is due, or `None` if it may be sent now.
    fn charge(&mut self, now_ns: u64, bytes: usize) -> Option<u64> {
        let due_ns = self.limiter.due_ns(now_ns, bytes, self.ns_per_byte);
        (due_ns > now_ns + SLACK_NS).then_some(due_ns)
    }

    fn pop_due(&mut self, now_ns: u64) -> Option<DelayedReply> {
        if self.next_deadline_ns() <= now_ns { self.delayed.pop_front() } else { None }
    }
}

impl<H: Host> Store<H> {
    /// Samples the write delay from the engine. Called once at the start of each iteration.
    pub(crate) fn update_write_delay(&mut self) {
        self.background.write_throttle.ns_per_byte =
            self.engine.write_delay_ns_per_byte(self.config.limits.memtable_bytes);
    }

    /// Charges a write of `bytes` to an eventual tree. Returns the time until which the next one must wait, if any.
    pub(crate) fn charge_write(&mut self, bytes: usize) -> Option<u64> {
        self.background.write_throttle.charge(self.timing.iteration_start().boot_ns, bytes)
    }

    /// Replies to an applied write of `bytes` bytes, or queues the reply until it is due.
    pub(crate) fn send_or_delay_reply(&mut self, slot: Slot, reply_to: ReplyTo, results: &[WriteResult], bytes: usize) {
        let now_ns = self.timing.iteration_start().boot_ns;
        let Some(due_ns) = self.background.write_throttle.charge(now_ns, bytes) else {
            return self.send_write_reply(Some(slot), reply_to, results);
        };
        self.counters.writes_throttled += 1;
        let reply = DelayedReply { due_ns, shard: self.shards[slot].shard, reply_to, results: results.to_vec() };
        self.background.write_throttle.delayed.push_back(reply);
    }

    /// Sends the delayed replies that are due.
    pub(crate) fn send_due_replies(&mut self, now: Now) {
        while let Some(reply) = self.background.write_throttle.pop_due(now.boot_ns) {
            self.send_write_reply(self.shards.slot(reply.shard), reply.reply_to, &reply.results);
        }
    }
}
