//! Decides when the purge replaces an expired last-writer-wins value by a deletion, and when a deletion has had its
//! grace period. See `docs/design/eventual.md`.

use super::Replica;
use crate::eventual::precedence::{GRACE_MS, LEAD_MS_MAX};
use crate::eventual::step::Step;
use ringkv_wire::eventual::object::{Object, ObjectKey, ms_of};
use std::collections::BTreeMap;

/// The earliest end of a TTL or a grace period in each Merkle leaf, in Unix ms. The purge skips the leaf until then.
///
/// The log and the checkpoint only mark these leaves. The first pass after a restart finds the times again.
#[derive(Debug, Default)]
pub(super) struct Expiries {
    by_leaf: BTreeMap<u16, u64>,
    /// The store's own time at the last check.
    checked_ms: u64,
}

impl Expiries {
    pub fn has(&self, leaf: u16) -> bool {
        self.by_leaf.contains_key(&leaf)
    }
}

impl<T> Replica<T> {
    /// Returns a time that the steady clocks of all owners have reached, so that one wrong clock destroys no value.
    pub(super) fn time_of_all_ms(&self, cx: &Step<'_, T>) -> u64 {
        self.membership.owners.iter().map(|owner| owner.report_wall_ms).fold(cx.now.wall_ms, u64::min)
    }

    /// Returns whether `object` has expired at all owners. If it expires later, schedules its leaf for that time.
    pub(super) fn check_expiry(&mut self, cx: &Step<'_, T>, key: &ObjectKey, object: &Object) -> bool {
        let has_expired = object.expiry_ms().is_some_and(|expiry_ms| expiry_ms <= self.time_of_all_ms(cx));
        if !has_expired {
            self.schedule_expiry(key, object);
        }
        has_expired
    }

    /// Makes the purge visit `object` at its expiry. Returns whether it has one.
    pub(super) fn schedule_expiry(&mut self, key: &ObjectKey, object: &Object) -> bool {
        let Some(expiry_ms) = object.expiry_ms() else { return false };
        self.schedule_visit(key, expiry_ms);
        true
    }

    /// Returns whether a deletion with `timestamp` must stay for the retries that it beats. If so, schedules its leaf.
    pub(super) fn check_grace(&mut self, cx: &Step<'_, T>, key: &ObjectKey, timestamp: u64) -> bool {
        let now_ms = self.time_of_all_ms(cx);
        let must_stay = now_ms < ms_of(timestamp) + GRACE_MS;
        if must_stay {
            // A timestamp from the future needs another look once the wrong clock is corrected.
            self.schedule_visit(key, ms_of(timestamp).min(now_ms) + GRACE_MS);
        }
        must_stay
    }

    /// Returns whether `timestamp` is too far ahead of the clocks of all owners.
    pub(super) fn is_from_wrong_clock(&self, cx: &Step<'_, T>, timestamp: u64) -> bool {
        let latest_ms = self.membership.owners.iter().map(|owner| owner.report_wall_ms).fold(cx.now.wall_ms, u64::max);
        ms_of(timestamp) > latest_ms.saturating_add(LEAD_MS_MAX)
    }

    fn schedule_visit(&mut self, key: &ObjectKey, at_ms: u64) {
        if let Some(leaf) = self.merkle.leaf_of(key.as_bytes()) {
            let earliest_ms = self.expiries.by_leaf.entry(leaf).or_insert(at_ms);
            *earliest_ms = at_ms.min(*earliest_ms);
        }
    }

    /// Marks the leaves whose time has come for the next pass.
    pub(super) fn mark_expired_leaves(&mut self, cx: &Step<'_, T>) {
        let now_ms = self.time_of_all_ms(cx);
        // After a step back of the clocks, the scheduled times may lie far in the future.
        let has_stepped_back = cx.now.wall_ms.saturating_add(LEAD_MS_MAX) < self.expiries.checked_ms;
        self.expiries.checked_ms = cx.now.wall_ms;
        let due = self.expiries.by_leaf.extract_if(.., |_, at_ms| *at_ms <= now_ms || has_stepped_back);
        due.for_each(|(leaf, _)| self.purge.mark(leaf));
    }
}
