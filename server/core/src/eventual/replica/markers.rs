//! Refuses late updates, and decides when a cancellation marker can go. See `docs/design/late-requests.md`.

use crate::eventual::step::Local;
use ringkv_wire::eventual::clock::VersionVector;
use ringkv_wire::eventual::object::Object;
use ringkv_wire::limits::ATTEMPT_MS_MAX;
use std::collections::VecDeque;
use std::ops::Range;

/// The age from which a marker's attempt has expired at every owner, even if their boot clocks drift by 10%.
const KEPT_NS: u64 = ATTEMPT_MS_MAX * 1_250_000;
const SAMPLE_INTERVAL_NS: u64 = 900_000_000;

/// The ages of a replica's markers. A restart only makes them younger. All times are boot times.
#[derive(Debug, Default)]
pub(super) struct Markers {
    /// The last time at which any key got a marker.
    added_ns: u64,
    /// Recent values of `seen`, each with the time by which it was reached.
    samples: VecDeque<(u64, VersionVector)>,
    /// The writes that are older than [`KEPT_NS`].
    old: VersionVector,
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

    /// Records the replica's `seen`. Returns whether further writes have become old.
    pub fn tick(&mut self, now_ns: u64, seen: &VersionVector) -> bool {
        let is_due =
            self.samples.back().map_or(*seen != self.old, |it| now_ns >= it.0 + SAMPLE_INTERVAL_NS && it.1 != *seen);
        self.samples.extend(is_due.then(|| (now_ns, seen.clone())));
        let aged = std::iter::from_fn(|| self.samples.pop_front_if(|it| now_ns >= it.0 + KEPT_NS)).last();
        aged.map(|(_, seen)| self.old = seen).is_some()
    }

    /// Counts the age of all markers from now on.
    pub fn reset_ages(&mut self) {
        *self = Markers { added_ns: self.added_ns, ..Markers::default() };
    }

    /// Removes the markers that are old, and that every owner has merged. No owner has or will make their items.
    pub fn remove_settled(&self, object: &mut Object, seen_by_all: &VersionVector) {
        object.markers.retain(|marker| !self.old.covers(marker.dot) || !seen_by_all.covers(marker.dot));
    }
}
