//! The write throttle: delays write replies while flushes or compactions lag.
//!
//! Clients limit their requests in flight, so later replies slow them to a rate that the background jobs can sustain.
//! The write itself is not delayed: it is committed and applied before its reply is held back.

use crate::store::env::Env;
use crate::store::net::ReplyTo;
use ringkv_storage::throttle::WriteLimiter;
use ringkv_wire::ids::ShardId;
use ringkv_wire::msg::client::WriteResult;
use std::collections::VecDeque;

/// A reply that is due within this time is sent immediately, ns.
const SLACK_NS: u64 = 200_000;
const WARNING_INTERVAL_NS: u64 = 600_000_000_000;

pub(crate) struct DelayedReply {
    pub(crate) due_ns: u64,
    pub(crate) shard: ShardId,
    pub(crate) reply_to: ReplyTo,
    pub(crate) results: Vec<WriteResult>,
}

/// The delayed replies. Their number is bounded by the limit on requests in flight per connection.
#[derive(Default)]
pub(crate) struct WriteThrottle {
    delayed: VecDeque<DelayedReply>,
    limiter: WriteLimiter,
    /// The write delay for this iteration.
    ns_per_byte: f64,
    next_warning_ns: u64,
}

impl WriteThrottle {
    /// Returns the time at which the next reply is due, boot ns.
    pub(super) fn next_deadline_ns(&self) -> u64 {
        self.delayed.front().map_or(u64::MAX, |reply| reply.due_ns)
    }

    /// Charges a write of `bytes`. Returns the time at which its reply is due, or `None` if it may be sent now.
    pub(crate) fn charge(&mut self, now_ns: u64, bytes: usize) -> Option<u64> {
        let due_ns = self.limiter.due_ns(now_ns, bytes, self.ns_per_byte);
        (due_ns > now_ns + SLACK_NS).then_some(due_ns)
    }

    /// Samples the write delay from the engine. Called once at the start of each iteration.
    pub(crate) fn update_delay(&mut self, env: &Env) {
        let now_ns = env.timing.iteration_start().boot_ns;
        self.ns_per_byte = env.engine.write_delay_ns_per_byte(now_ns, env.config.limits.memtable_bytes);
        if !env.engine.admits_writes() && now_ns >= self.next_warning_ns {
            self.next_warning_ns = now_ns + WARNING_INTERVAL_NS;
            tracing::warn!(
                "store {} limits writes, because compaction is behind; if this repeats, write less, or add memory, \
                 faster disks or nodes",
                env.config.id
            );
        }
    }

    pub(crate) fn delay(&mut self, reply: DelayedReply) {
        self.delayed.push_back(reply);
    }

    pub(crate) fn has_delayed_replies(&self) -> bool {
        !self.delayed.is_empty()
    }

    pub(crate) fn pop_due(&mut self, now_ns: u64) -> Option<DelayedReply> {
        if self.next_deadline_ns() <= now_ns { self.delayed.pop_front() } else { None }
    }
}
