//! Decides when the purge replaces an expired last-writer-wins value by a deletion. See `docs/design/eventual.md`.

use super::Replica;
use crate::eventual::step::Step;
use ringkv_wire::eventual::object::{Object, ObjectKey};
use std::collections::BTreeMap;

/// The earliest expiry in each Merkle leaf in Unix ms, so that the purge does not read the leaf before then.
///
/// The log and the checkpoint only mark these leaves. The first pass after a restart finds the times again.
#[derive(Debug, Default)]
pub(super) struct Expiries(BTreeMap<u16, u64>);

impl Expiries {
    pub fn has(&self, leaf: u16) -> bool {
        self.0.contains_key(&leaf)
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
        if let Some(leaf) = self.merkle.leaf_of(key.as_bytes()) {
            let earliest_ms = self.expiries.0.entry(leaf).or_insert(expiry_ms);
            *earliest_ms = expiry_ms.min(*earliest_ms);
        }
        true
    }

    /// Marks the leaves whose time has come for the next pass.
    pub(super) fn mark_expired_leaves(&mut self, cx: &Step<'_, T>) {
        let now_ms = self.time_of_all_ms(cx);
        self.expiries.0.extract_if(.., |_, expiry_ms| *expiry_ms <= now_ms).for_each(|(leaf, _)| self.purge.mark(leaf));
    }
}
