//! Decides when the purge replaces *dead values* by a deletion. See `docs/design/eventual.md`.
//!
//! The values of a last-writer-wins object are dead if its winner is a deletion or has expired. Unlike a tombstone,
//! they do not wait for an absent owner.

use super::Replica;
use crate::eventual::merkle::LeafSet;
use crate::eventual::step::Step;
use ringkv_wire::eventual::clock::Dot;
use ringkv_wire::eventual::object::{Item, Object, ObjectKey};
use std::collections::BTreeMap;

/// Interval between two visits to dead values that could not go yet, ns.
const REVISIT_NS: u64 = 5_000_000_000;

/// The Merkle leaves that hold dead or expiring values.
///
/// The log and the checkpoint only mark these leaves. The first pass after a restart finds the times again.
#[derive(Debug, Default)]
pub(super) struct Expiries {
    /// The earliest expiry in each leaf in Unix ms, so that the purge does not read the leaf before then.
    earliest_ms: BTreeMap<u16, u64>,
    /// The leaves whose dead values wait for another node, and the boot time of the next visit to them.
    deferred: LeafSet,
    revisit_ns: u64,
    /// The counter of the replica's first dot since its recovery.
    pub first_counter: Option<u64>,
}

impl Expiries {
    pub fn has(&self, leaf: u16) -> bool {
        self.earliest_ms.contains_key(&leaf) || self.deferred.contains(leaf)
    }
}

fn has_deleted_value(object: &Object) -> bool {
    object.items.len() > 1 && object.is_tombstone() && object.items.iter().any(|item| item.value.is_some())
}

impl<T> Replica<T> {
    /// Returns a time that the steady clocks of all owners had reached at their reports, or 0.
    pub(super) fn time_of_all_ms(&self, cx: &Step<'_, T>) -> u64 {
        self.membership.owners.iter().map(|owner| owner.report_wall_ms).fold(cx.now.wall_ms, u64::min)
    }

    /// Returns a time that the own clock and a second one have reached, so that one wrong clock destroys no value. A
    /// sole owner needs no second clock.
    fn confirmed_time_ms(&self, cx: &Step<'_, T>) -> Option<u64> {
        let reported_ms = Some(self.time_of_all_ms(cx)).filter(|&ms| ms > 0);
        cx.peer_time_ms.max(reported_ms).map(|ms| ms.min(cx.now.wall_ms))
    }

    /// Returns the time up to which the purge visits expiring values, Unix ms.
    fn visit_time_ms(&self, cx: &Step<'_, T>) -> u64 {
        self.confirmed_time_ms(cx).unwrap_or(cx.now.wall_ms)
    }

    fn has_expired(&self, cx: &Step<'_, T>, item: &Item) -> bool {
        // Even a wrong clock measures the TTLs that it has started itself.
        let is_since_recovery = self.expiries.first_counter.is_some_and(|first| item.dot.counter >= first);
        let has_own_time = item.dot.actor == self.state().actor && is_since_recovery;
        let now_ms = self.confirmed_time_ms(cx).or(has_own_time.then_some(cx.now.wall_ms));
        item.expiry_ms.zip(now_ms).is_some_and(|(expiry_ms, now_ms)| expiry_ms.get() <= now_ms)
    }

    /// Returns whether a cancellation of the write `dot` would have arrived: the write is older than its retries, and
    /// the owners that have reported it overlap with each majority.
    fn is_final(&self, dot: Dot) -> bool {
        let owners = &self.membership.owners;
        let reports = owners.iter().filter_map(|owner| owner.report.as_ref());
        let copies = 1 + reports.filter(|(seen, _)| seen.covers(dot)).count();
        2 * copies > owners.len() && self.purge.ages.old.covers(dot)
    }

    /// Returns whether a deletion should replace the values of `object` now. Otherwise schedules the next visit, if one
    /// is needed. The object `is_settled` if every owner has merged it, and it has no markers.
    pub(super) fn check_dead_values(
        &mut self,
        cx: &Step<'_, T>,
        key: &ObjectKey,
        object: &Object,
        is_settled: bool,
    ) -> bool {
        let Some(winner) = object.winner() else { return false };
        let is_past_expiry = object.expiry_ms().is_some_and(|expiry_ms| expiry_ms <= self.visit_time_ms(cx));
        if !is_past_expiry && !has_deleted_value(object) {
            self.schedule_expiry(key, object);
            return false;
        }
        let is_void = |item: &Item| item.value.is_none() || self.has_expired(cx, item);
        // A losing value counts again if the winner is cancelled.
        let may_drop_losers = is_settled || object.items.iter().all(is_void) || self.is_final(winner.dot);
        let is_due = is_void(winner) && may_drop_losers;
        if !is_due {
            self.defer(key);
        }
        is_due
    }

    fn defer(&mut self, key: &ObjectKey) {
        if let Some(leaf) = self.merkle.leaf_of(key.as_bytes()) {
            self.expiries.deferred.insert(leaf);
        }
    }

    /// Makes the purge visit `object` when its values are dead. Returns whether it has an expiry.
    pub(super) fn schedule_expiry(&mut self, key: &ObjectKey, object: &Object) -> bool {
        if has_deleted_value(object) {
            self.defer(key);
        }
        let Some(expiry_ms) = object.expiry_ms() else { return false };
        if let Some(leaf) = self.merkle.leaf_of(key.as_bytes()) {
            let earliest_ms = self.expiries.earliest_ms.entry(leaf).or_insert(expiry_ms);
            *earliest_ms = expiry_ms.min(*earliest_ms);
        }
        true
    }

    /// Takes the leaves whose time has come.
    pub(super) fn take_due_leaves(&mut self, cx: &Step<'_, T>) -> LeafSet {
        let now_ms = self.visit_time_ms(cx);
        let expiries = &mut self.expiries;
        let mut due = LeafSet::EMPTY;
        if cx.now.boot_ns >= expiries.revisit_ns {
            expiries.revisit_ns = cx.now.boot_ns + REVISIT_NS;
            due = std::mem::take(&mut expiries.deferred);
        }
        let expired = expiries.earliest_ms.extract_if(.., |_, expiry_ms| *expiry_ms <= now_ms);
        expired.for_each(|(leaf, _)| due.insert(leaf));
        due
    }
}
