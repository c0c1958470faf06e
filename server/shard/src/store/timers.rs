//! When which replica is to tick: the earliest first, so that a turn looks at those that are due and at no other.
//!
//! A deadline that moves back, as a follower's does with every heartbeat, costs nothing: that it moved is found out when the
//! earlier one comes.

use crate::store::slot::Slot;
use std::cmp::Reverse;
use std::collections::BinaryHeap;

/// One alarm for each replica, by its slot.
pub(super) struct TickTimers {
    queue: BinaryHeap<Reverse<(u64, Slot)>>,
    /// For when each is set; entries of the queue that say something else are old.
    armed_ns: Vec<u64>,
}

impl TickTimers {
    /// Set for the deadline of each replica.
    pub(super) fn new(due_ns: impl ExactSizeIterator<Item = u64>) -> TickTimers {
        let mut timers = TickTimers { queue: BinaryHeap::new(), armed_ns: vec![u64::MAX; due_ns.len()] };
        due_ns.enumerate().for_each(|(index, due_ns)| timers.set(Slot::new(index), due_ns));
        timers
    }

    /// The replica's deadline is `due_ns` now.
    pub(super) fn set(&mut self, slot: Slot, due_ns: u64) {
        if due_ns < self.armed_ns[slot.index()] {
            self.armed_ns[slot.index()] = due_ns;
            self.queue.push(Reverse((due_ns, slot)));
        }
    }

    /// The earliest deadline, and whose it is. `due_ns` says what a replica's deadline is now.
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

    /// As [`Alarms::first`], when it is due by `now_ns`. Its alarm is off then, until it is set again.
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
        assert_eq!(timers.earliest(|slot| due[slot.index()]), Some((30, Slot::new(0))), "moved back without a word");
        due[2] = 20;
        timers.set(Slot::new(2), 20);
        assert_eq!(timers.pop_due(19, |slot| due[slot.index()]), None);
        assert_eq!(timers.pop_due(60, |slot| due[slot.index()]), Some(Slot::new(2)));
        assert_eq!(timers.pop_due(60, |slot| due[slot.index()]), Some(Slot::new(0)));
        assert_eq!(timers.pop_due(60, |slot| due[slot.index()]), Some(Slot::new(1)));
        assert_eq!(timers.pop_due(60, |slot| due[slot.index()]), None, "off until set again");
        timers.set(Slot::new(1), 50);
        timers.set(Slot::new(1), 40);
        due[1] = 40;
        assert_eq!(timers.pop_due(60, |slot| due[slot.index()]), Some(Slot::new(1)));
        assert_eq!(timers.earliest(|slot| due[slot.index()]), None, "the earlier alarm replaced the later one");
        timers.set(Slot::new(0), 5);
        due[0] = u64::MAX;
        assert_eq!(timers.earliest(|slot| due[slot.index()]), None, "never");
    }
}
