//! Refuses late updates, and decides when a cancellation marker can go. See `docs/design/accidents.md`.

use crate::eventual::precedence::GRACE_MS_MIN;
use crate::eventual::step::Local;
use ringkv_wire::eventual::clock::VersionVector;
use ringkv_wire::eventual::object::Object;
use ringkv_wire::limits::ATTEMPT_MS_MAX;
use std::collections::VecDeque;
use std::ops::Range;

/// The age from which a marker's attempt has expired at every owner, even if their boot clocks drift by 10%. It is
/// also the grace period of a last-writer-wins tombstone.
const KEPT_NS: u64 = ATTEMPT_MS_MAX * 1_250_000;
const _: () = assert!(KEPT_NS / 1_000_000 > GRACE_MS_MIN);
const SAMPLE_INTERVAL_NS: u64 = 900_000_000;

/// The ages of a replica's writes, by its boot clock. A restart only makes them younger.
#[derive(Debug, Default)]
pub(super) struct Ages {
    /// Recent values of `seen`, each with the time by which it was reached.
    samples: VecDeque<(u64, VersionVector)>,
    /// The writes that are older than [`KEPT_NS`].
    pub old: VersionVector,
}

impl Ages {
    /// Records the replica's `seen`. Returns whether further writes have become old.
    pub fn tick(&mut self, now_ns: u64, seen: &VersionVector) -> bool {
        let is_due =
            self.samples.back().map_or(*seen != self.old, |it| now_ns >= it.0 + SAMPLE_INTERVAL_NS && it.1 != *seen);
        self.samples.extend(is_due.then(|| (now_ns, seen.clone())));
        let aged = std::iter::from_fn(|| self.samples.pop_front_if(|it| now_ns >= it.0 + KEPT_NS)).last();
        aged.map(|(_, seen)| self.old = seen).is_some()
    }
}

/// The state of a replica's markers.
#[derive(Debug, Default)]
pub(super) struct Markers {
    /// The last boot time at which any key got a marker.
    added_ns: u64,
    /// The ages since the last time at which a node was dead, or writes were undelivered.
    pub ages: Ages,
}

impl Markers {
    /// Records that the replica replaces `old` by `new`.
    pub fn on_stored(&mut self, now_ns: u64, old: Option<&Object>, new: &Object) {
        if new.markers.iter().any(|marker| !old.is_some_and(|old| old.cancels(marker.attempt))) {
            self.added_ns = now_ns;
        }
    }

    /// Returns whether a request has expired, or may have been sent before one of its objects got a marker.
    ///
    /// Without the second rule, two late attempts could each replace the retry of the other. Both are cancelled, so the
    /// key would have no value left.
    pub fn is_late(&self, now_ns: u64, validity_ns: &Range<u64>, locals: &[Local]) -> bool {
        let has_markers = |local: &Local| match local {
            Local::Found(bytes, _) => Object::decode(bytes.clone()).is_ok_and(|object| !object.markers.is_empty()),
            Local::Absent | Local::Unreadable => false,
        };
        now_ns >= validity_ns.end || (validity_ns.start < self.added_ns && locals.iter().any(has_markers))
    }

    /// Removes the markers that are old, and that every owner has merged. No owner has or will make their items.
    pub fn remove_settled(&self, object: &mut Object, seen_by_all: &VersionVector) {
        object.markers.retain(|marker| !self.ages.old.covers(marker.dot) || !seen_by_all.covers(marker.dot));
    }
}
