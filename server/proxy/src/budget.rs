//! Memory budget for the request and reply buffers of all clients together.
//!
//! The budget never rejects a charge, because the size of a reply is known only once it has arrived. It reports a
//! [`Pressure`] instead, and each level stops one more source of growth.

use crate::lock;
use std::collections::VecDeque;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// How much of the budget is in use.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Pressure {
    /// Less than half. Only the limits per client apply.
    Low,
    /// At least half. A client's next commands wait until it has read nearly all of its replies.
    High,
    /// At least three quarters. Clients take turns with large values, and stalled clients are disconnected.
    Critical,
    /// All of it. Large replies from Redis servers stay in their sockets.
    Full,
}

/// Counts the bytes buffered for all clients against one limit.
#[derive(Debug)]
pub struct MemoryBudget {
    used_bytes: AtomicUsize,
    /// The part of `used_bytes` that is replies.
    reply_bytes: AtomicUsize,
    max_bytes: usize,
    /// The IDs of the clients that wait for memory, oldest first. The first one may proceed: all memory may belong to
    /// incomplete commands and replies, and none would be freed if every client waited.
    turns: Mutex<VecDeque<u64>>,
}

impl MemoryBudget {
    /// Creates an empty budget with a limit of `max_bytes`.
    pub fn new(max_bytes: usize) -> Arc<MemoryBudget> {
        Arc::new(MemoryBudget {
            used_bytes: AtomicUsize::new(0),
            reply_bytes: AtomicUsize::new(0),
            max_bytes,
            turns: Mutex::default(),
        })
    }

    /// Returns the change of a client's charge that is too small to report: 2 KiB of a budget of 512 MiB. An update
    /// for each command would make the threads contend for the counters.
    pub fn tolerance_bytes(&self) -> usize {
        self.max_bytes >> 18
    }

    /// Replaces a charge of `old_bytes` with one of `new_bytes`.
    pub fn update(&self, old_bytes: usize, new_bytes: usize) {
        replace(&self.used_bytes, old_bytes, new_bytes);
    }

    /// Records that `new_bytes` instead of `old_bytes` of the charges are replies.
    pub fn update_replies(&self, old_bytes: usize, new_bytes: usize) {
        replace(&self.reply_bytes, old_bytes, new_bytes);
    }

    /// Returns whether replies other than `own_bytes` take more than a quarter of the budget.
    pub fn has_many_replies_without(&self, own_bytes: usize) -> bool {
        self.reply_bytes.load(Relaxed) - own_bytes > self.max_bytes / 4
    }

    /// Returns the number of bytes currently charged.
    pub fn used_bytes(&self) -> usize {
        self.used_bytes.load(Relaxed)
    }

    /// Returns the current pressure.
    pub fn pressure(&self) -> Pressure {
        self.pressure_without(0)
    }

    /// Returns the pressure that would remain if a charge of `own_bytes` were released.
    pub fn pressure_without(&self, own_bytes: usize) -> Pressure {
        match self.used_bytes() - own_bytes {
            used if used < self.max_bytes / 2 => Pressure::Low,
            used if used < self.max_bytes / 4 * 3 => Pressure::High,
            used if used < self.max_bytes => Pressure::Critical,
            _ => Pressure::Full,
        }
    }

    /// Adds `client`, which must not be waiting already, to the end of the queue for memory.
    pub fn join_queue(&self, client: u64) {
        lock(&self.turns).push_back(client);
    }

    /// Returns whether `client` is the first in the queue for memory.
    pub fn is_turn_of(&self, client: u64) -> bool {
        lock(&self.turns).front() == Some(&client)
    }

    /// Removes `client` from the queue for memory.
    pub fn leave_queue(&self, client: u64) {
        lock(&self.turns).retain(|waiting| *waiting != client);
    }
}

fn replace(total: &AtomicUsize, old_bytes: usize, new_bytes: usize) {
    if old_bytes != new_bytes {
        total.fetch_add(new_bytes.wrapping_sub(old_bytes), Relaxed);
    }
}

/// Returns the delay before a task that has `waited` for memory checks again: 1 ms at first, and at most 50 ms.
///
/// Tasks poll, because a notification would wake all of them whenever any client writes a reply.
pub fn poll_delay(waited: Duration) -> Duration {
    (waited / 4).clamp(Duration::from_millis(1), Duration::from_millis(50))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pressure_follows_the_charges() {
        let budget = MemoryBudget::new(100);
        for (bytes, pressure) in
            [(49, Pressure::Low), (50, Pressure::High), (75, Pressure::Critical), (200, Pressure::Full)]
        {
            budget.update(budget.used_bytes(), bytes);
            assert_eq!(budget.pressure(), pressure);
        }
        assert_eq!(budget.pressure_without(160), Pressure::Low);
    }
}
