//! The deadlines of pending calls.
//!
//! Calls that are submitted before the same poll usually have the same deadline. They form a group, and only the first
//! and the last of them search the ordered index.

use crate::slab::Slab;
use smallvec::SmallVec;
use std::collections::BTreeMap;

/// A group drops the IDs of ended calls once they exceed this number and outnumber its pending calls.
const GROUP_DONE_MAX: usize = 256;

#[derive(Debug)]
struct Group {
    deadline_ns: u64,
    calls: SmallVec<u64, 2>,
    /// The number of entries in `calls` that are still pending.
    remaining: usize,
}

#[derive(Debug)]
pub(super) struct Deadlines {
    groups: Slab<Group>,
    group_by_deadline: BTreeMap<u64, u64>,
    /// The group of the latest call. It may no longer exist.
    latest: u64,
}

impl Deadlines {
    pub fn new() -> Deadlines {
        Deadlines { groups: Slab::new(), group_by_deadline: BTreeMap::new(), latest: 0 }
    }

    /// Returns the ID of the group for `deadline_ns`, to which the caller must add a call.
    #[inline]
    pub fn group_for(&mut self, deadline_ns: u64) -> u64 {
        if self.groups.get(self.latest).is_none_or(|group| group.deadline_ns != deadline_ns) {
            self.latest = self.find_or_create(deadline_ns);
        }
        self.latest
    }

    #[inline(never)]
    fn find_or_create(&mut self, deadline_ns: u64) -> u64 {
        let create = || self.groups.insert(Group { deadline_ns, calls: SmallVec::new(), remaining: 0 });
        *self.group_by_deadline.entry(deadline_ns).or_insert_with(create)
    }

    #[inline]
    pub fn add(&mut self, group_id: u64, call: u64) {
        if let Some(group) = self.groups.get_mut(group_id) {
            group.calls.push(call);
            group.remaining += 1;
        }
    }

    /// Records that a call of a group has ended. The group may have expired.
    #[inline]
    pub fn on_ended(&mut self, group_id: u64, is_pending: impl Fn(u64) -> bool) {
        let Some(group) = self.groups.get_mut(group_id) else { return };
        group.remaining -= 1;
        if group.remaining == 0 {
            self.group_by_deadline.remove(&group.deadline_ns);
            self.groups.remove(group_id);
        } else if group.calls.len() - group.remaining > GROUP_DONE_MAX.max(group.remaining) {
            // Calls with an unlimited timeout share the deadline `u64::MAX`, so their group could grow forever.
            group.calls.retain(|call| is_pending(*call));
        }
    }

    /// Returns the earliest deadline, or `u64::MAX`.
    pub fn next_ns(&self) -> u64 {
        self.group_by_deadline.first_key_value().map_or(u64::MAX, |(deadline_ns, _)| *deadline_ns)
    }

    /// Removes the earliest group if it is due, and returns its calls. Some of them may have ended.
    pub fn pop_due(&mut self, now_ns: u64) -> Option<SmallVec<u64, 2>> {
        let due = self.group_by_deadline.first_entry().filter(|first| *first.key() <= now_ns)?;
        Some(self.groups.remove(due.remove())?.calls)
    }

    #[cfg(test)]
    pub fn is_compact(&self) -> bool {
        self.groups.iter().all(|(_, group)| group.calls.len() <= 2 * GROUP_DONE_MAX)
    }
}
