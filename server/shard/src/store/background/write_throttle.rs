//! Answers to writes wait while flushes and merges are behind: clients, who wait for them, then write no faster than the store can
//! sort. What a write asks for is long done by then.

use crate::host::Host;
use crate::store::Store;
use crate::store::net::ReplyTo;
use crate::store::slot::Slot;
use ringkv_storage::throttle::WriteLimiter;
use ringkv_wire::ids::{Now, ShardId};
use ringkv_wire::msg::client::WriteResult;
use std::collections::VecDeque;

/// An answer goes at once when it need not wait for longer than this, ns.
const SLACK_NS: u64 = 200_000;

struct DelayedReply {
    due_ns: u64,
    shard: ShardId,
    reply_to: ReplyTo,
    results: Vec<WriteResult>,
}

/// Answers that wait; as many at most as clients may have requests in flight.
#[derive(Default)]
pub(super) struct WriteThrottle {
    delayed: VecDeque<DelayedReply>,
    limiter: WriteLimiter,
    /// What each byte gets, in this turn.
    ns_per_byte: f64,
}

impl WriteThrottle {
    /// The next answer is due, boot ns.
    pub(super) fn next_deadline_ns(&self) -> u64 {
        self.delayed.front().map_or(u64::MAX, |reply| reply.due_ns)
    }
}

impl<H: Host> Store<H> {
    /// A turn begins: how far behind flushes and merges are is asked once.
    pub(crate) fn update_write_delay(&mut self) {
        self.background.write_throttle.ns_per_byte =
            self.engine.write_delay_ns_per_byte(self.config.limits.memtable_bytes);
    }

    /// Answers a write of so many bytes that was applied: now, or when it is due.
    pub(crate) fn send_or_delay_reply(
        &mut self,
        slot: Slot,
        reply_to: ReplyTo,
        results: Vec<WriteResult>,
        bytes: usize,
    ) {
        let now_ns = self.timing.iteration_start().boot_ns;
        let WriteThrottle { limiter, ns_per_byte, .. } = &mut self.background.write_throttle;
        let due_ns = limiter.due_ns(now_ns, bytes, *ns_per_byte);
        if due_ns <= now_ns + SLACK_NS {
            return self.send_write_reply(slot, reply_to, &results);
        }
        self.counters.writes_throttled += 1;
        self.background.write_throttle.delayed.push_back(DelayedReply {
            due_ns,
            shard: self.shards[slot].shard,
            reply_to,
            results,
        });
    }

    /// Sends the answers that are due.
    pub(crate) fn send_due_replies(&mut self, now: Now) {
        while self.background.write_throttle.next_deadline_ns() <= now.boot_ns {
            let Some(reply) = self.background.write_throttle.delayed.pop_front() else { return };
            let Some(slot) = self.shards.slot(reply.shard) else { continue };
            self.send_write_reply(slot, reply.reply_to, &reply.results);
        }
    }
}
