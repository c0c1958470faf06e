//! Tick timers of the replicas, in a min-heap, so that an iteration visits only the replicas that are due.
//!
//! Postponing a deadline, as a follower does on every heartbeat, costs nothing. The heap keeps the earlier deadline and
//! corrects it lazily when it reaches the top.

use crate::store::shard_state::Slot;
use std::cmp::Reverse;
use std::collections::BinaryHeap;

/// One timer per replica, indexed by slot.
pub(super) struct TickTimers {
    queue: BinaryHeap<Reverse<(u64, Slot)>>,
    /// The time for which each timer is armed, or `u64::MAX`. Heap entries with another time are stale.
    armed_ns: Vec<u64>,
}

impl TickTimers {
    /// Creates the timers from the replicas' deadlines, in slot order.
    pub(super) fn new(due_ns: impl ExactSizeIterator<Item = u64>) -> TickTimers {
        let mut timers = TickTimers { queue: BinaryHeap::new(), armed_ns: vec![u64::MAX; due_ns.len()] };
        due_ns.enumerate().for_each(|(index, due_ns)| timers.set(Slot::new(index), due_ns));
        timers
    }

    /// Arms the timer for `due_ns`, unless it is already armed for an earlier time.
    pub(super) fn set(&mut self, slot: Slot, due_ns: u64) {
        if due_ns < self.armed_ns[slot.index()] {
            self.armed_ns[slot.index()] = due_ns;
            self.queue.push(Reverse((due_ns, slot)));
        }
    }

    /// Returns the earliest deadline and its slot. `due_ns` returns a replica's current deadline.
    pub(super) fn earliest(&mut self, due_ns: impl Fn(Slot) -> u64) -> Option<(u64, Slot)> {
        while let Some(&Reverse((at, slot))) = self.queue.peek() {
            let stale = at != self.armed_ns[slot.index()];
            let due = if stale { at } else { due_ns(slot) };
            if !stale && due <= at {
                return Some((at, slot));
            }
            self.queue.pop();
            if !stale {
                self.armed_ns[slot.index()] = u64::MAX;
                self.set(slot, due);
            }
        }
        None
    }

    /// Returns the slot from [`TickTimers::earliest`] if it is due by `now_ns`, and disarms its timer.
    pub(super) fn pop_due(&mut self, now_ns: u64, due_ns: impl Fn(Slot) -> u64) -> Option<Slot> {
        let (_, slot) = self.earliest(due_ns).filter(|(at, _)| *at <= now_ns)?;
        self.queue.pop();
        self.armed_ns[slot.index()] = u64::MAX;
        Some(slot)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn earliest_deadline_fires_first_after_deadlines_change() {
        let mut due = [30, 10, u64::MAX];
        let mut timers = TickTimers::new(due.into_iter());
        assert_eq!(timers.earliest(|slot| due[slot.index()]), Some((10, Slot::new(1))));
        due[1] = 50;
        assert_eq!(timers.earliest(|slot| due[slot.index()]), Some((30, Slot::new(0))), "postponed without set");
        due[2] = 20;
        timers.set(Slot::new(2), 20);
        assert_eq!(timers.pop_due(19, |slot| due[slot.index()]), None);
        assert_eq!(timers.pop_due(60, |slot| due[slot.index()]), Some(Slot::new(2)));
        assert_eq!(timers.pop_due(60, |slot| due[slot.index()]), Some(Slot::new(0)));
        assert_eq!(timers.pop_due(60, |slot| due[slot.index()]), Some(Slot::new(1)));
        assert_eq!(timers.pop_due(60, |slot| due[slot.index()]), None, "a timer stays disarmed until it is set again");
        timers.set(Slot::new(1), 50);
        timers.set(Slot::new(1), 40);
        due[1] = 40;
        assert_eq!(timers.pop_due(60, |slot| due[slot.index()]), Some(Slot::new(1)));
        assert_eq!(timers.earliest(|slot| due[slot.index()]), None, "the earlier deadline replaced the later one");
        timers.set(Slot::new(0), 5);
        due[0] = u64::MAX;
        assert_eq!(timers.earliest(|slot| due[slot.index()]), None, "never");
    }
}
