//! Removes tombstones, and the objects of dropped keyspaces, in rate-limited passes over the marked Merkle leaves.
//!
//! A tombstone goes once the own `seen` and the report of every other owner cover its clock. No owner holds the old
//! value then, and `seen` rejects any copy of it that is still in transit. An owner that is away only delays the
//! purge. A pass also replaces dead values by deletions, and compares each leaf's hash with its objects.
//!
//! A last-writer-wins tombstone also stays for a grace period, in which it beats the retries of earlier puts. One that
//! still holds a losing value, or comes from a wrong clock, needs a further step: see [`Replica::repeat_deletion`].

use super::Replica;
use super::markers::Ages;
use super::objects::Stored;
use crate::eventual::merkle::LeafSet;
use crate::eventual::precedence::{LEAD_MS_MAX, Precedence};
use crate::eventual::step::{Action, Rows, Scan, ScanPurpose, Step};
use bytes::Bytes;
use ringkv_wire::eventual::clock::VersionVector;
use ringkv_wire::eventual::log::Phase;
use ringkv_wire::eventual::object::{Object, ObjectKey, timestamp_at};
use ringkv_wire::eventual::request::{Attempt, Update};
use ringkv_wire::ids::{KeyspaceId, Position};
use ringkv_wire::packer::Packer;
use ringkv_wire::ring::topology::NodeState;

/// Pause between two passes, ns.
const INTERVAL_NS: u64 = 1_000_000_000;
/// The rate at which all replicas of a store together read for their passes, apart from what they remove.
const BYTES_PER_S: u64 = 16 << 20;
/// Maximum number of leaves in one scan.
const SCAN_LEAVES_MAX: usize = 256;
/// The number of writes during one scan from which its rows are discarded.
const WRITTEN_MAX: usize = 1 << 16;

#[derive(Debug)]
pub(super) struct Purge {
    /// Time of the next scan, boot ns. It is `u64::MAX` while one runs.
    pub due_ns: u64,
    /// The leaves that may hold something to remove.
    marked: LeafSet,
    /// The leaves that have changed since the scan began. Its rows for them may be outdated.
    changed: LeafSet,
    /// The positions of the keys that have changed during the scan. All other rows are current.
    written: Vec<Position>,
    /// What the owners had all seen when the last pass began, unless that pass may have missed something.
    searched_with: Option<VersionVector>,
    /// The leaves that were not compared with their objects since the replica has lost data.
    unverified: Option<LeafSet>,
    /// Whether a pass has left markers or tombstones that may go as they age.
    awaits_aging: bool,
    /// The ages for the grace period. A wrong clock on one owner must not keep the tombstones of all keys.
    pub ages: Ages,
    pass: Option<Pass>,
}

#[derive(Debug, Default)]
struct Pass {
    /// The leaf and the key at which the next scan starts.
    leaf: u16,
    start: Bytes,
    /// The objects that remain of the part of `leaf` before `start`.
    remains: Remains,
    /// The keyspaces that were dropped before the pass began.
    dropped: Vec<KeyspaceId>,
    /// The leaves to visit if they are marked.
    scope: LeafSet,
}

#[derive(Debug, Default)]
struct Remains {
    hash: u64,
    has_tombstone: bool,
    is_outdated: bool,
}

/// The next step for a dead value, or for a tombstone that every owner has merged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RemovalStep {
    /// A new deletion with this timestamp and attempt ID must replace it.
    Repeat {
        timestamp: u64,
        attempt: u64,
    },
    /// Its grace period has not ended.
    Wait,
    Purge,
}

impl Purge {
    pub fn new() -> Purge {
        Purge {
            due_ns: 0,
            marked: LeafSet::EMPTY,
            changed: LeafSet::EMPTY,
            written: Vec::new(),
            searched_with: None,
            unverified: None,
            awaits_aging: false,
            ages: Ages::default(),
            pass: None,
        }
    }

    pub fn is_marked(&self, leaf: u16) -> bool {
        self.marked.contains(leaf)
    }

    fn mark_all(&mut self) {
        self.marked = LeafSet::ALL;
        self.searched_with = None;
    }

    pub fn on_change(&mut self, leaf: u16, is_tombstone: bool) {
        self.changed.insert(leaf);
        if is_tombstone {
            self.marked.insert(leaf);
        }
    }

    /// Records that the running scan, if there is one, may have an outdated row for `key`.
    pub fn on_write(&mut self, key: &ObjectKey) {
        if self.due_ns == u64::MAX && self.written.len() < WRITTEN_MAX {
            self.written.push(key.position());
        }
    }

    /// Makes the next pass due if it could purge a new tombstone with this clock.
    pub fn on_tombstone(&mut self, clock: &VersionVector) {
        self.searched_with.take_if(|seen| seen.covers_all(clock));
    }
}

impl<T> Replica<T> {
    /// Returns the writes that every owner of the current revision is known to reflect durably.
    fn seen_by_all(&self) -> Option<VersionVector> {
        let mut reports = self.membership.owners.iter().map(|owner| owner.report.as_ref());
        reports.try_fold(self.state().seen.clone(), |all, report| Some(all.intersection(&report?.0)))
    }

    /// Returns `object` without the markers that it no longer needs. A pass skips the keys that change all the time.
    pub(super) fn without_settled_markers(&self, mut object: Object) -> Object {
        if !object.markers.is_empty()
            && self.may_purge()
            && let Some(seen) = self.seen_by_all()
        {
            self.markers.remove_settled(&mut object, &seen);
        }
        object
    }

    fn may_purge(&self) -> bool {
        let is_active = matches!(self.state().phase, Phase::CatchingUp | Phase::Established);
        is_active && self.is_listed() && !self.is_corrupt && !self.has_untrusted_state()
    }

    pub(super) fn tick_purge(&mut self, cx: &mut Step<'_, T>) {
        if cx.now.boot_ns < self.purge.due_ns {
            return;
        }
        self.purge.due_ns = cx.now.boot_ns + INTERVAL_NS;
        // A dead node or a replaced replica is no longer an owner, but may return with the item of a cancelled attempt.
        let has_undelivered = cx.now.boot_ns < cx.peers.undelivered_ns() + 2 * INTERVAL_NS;
        if has_undelivered || cx.map.nodes.iter().any(|node| node.state == NodeState::Dead) {
            self.markers.ages = Ages::default();
        }
        let seen = &self.journal.state().seen;
        let have_markers_aged = self.markers.ages.tick(cx.now.boot_ns, seen);
        let have_tombstones_aged = self.purge.ages.tick(cx.now.boot_ns, seen);
        if (have_markers_aged || have_tombstones_aged) && std::mem::take(&mut self.purge.awaits_aging) {
            self.purge.searched_with = None;
        }
        if !self.may_purge() || !cx.has_room {
            return;
        }
        // A delete under a clock that was corrected since must not keep refusing old retries.
        let latest_ms = self.membership.owners.iter().map(|owner| owner.report_wall_ms).fold(cx.now.wall_ms, u64::max);
        if self.state().timestamp > timestamp_at(latest_ms.saturating_add(LEAD_MS_MAX)) {
            self.journal.state_mut().timestamp = timestamp_at(cx.now.wall_ms);
        }
        let Some(pass) = self.purge.pass.take().or_else(|| self.begin_pass(cx)) else { return };
        let leaves = self.purge.marked.iter_from(pass.leaf).filter(|&leaf| pass.scope.contains(leaf));
        let leaves: Vec<u16> = leaves.take(SCAN_LEAVES_MAX).collect();
        if leaves.is_empty() {
            return self.end_pass(&pass);
        }
        let ranges = self.merkle.key_ranges(&leaves, &pass.start);
        cx.out.actions.push(Action::Scan(Scan { ranges, is_salvage: false, purpose: ScanPurpose::Purge(leaves) }));
        let is_outdated =
            !pass.start.is_empty() && (pass.remains.is_outdated || self.purge.changed.contains(pass.leaf));
        self.purge.pass = Some(Pass { remains: Remains { is_outdated, ..pass.remains }, ..pass });
        self.purge.due_ns = u64::MAX;
        self.purge.changed = LeafSet::EMPTY;
    }

    /// Returns a new pass, unless it could remove nothing more than the last one.
    fn begin_pass(&mut self, cx: &Step<'_, T>) -> Option<Pass> {
        let due = self.take_due_leaves(cx);
        let has_due_leaves = due != LeafSet::EMPTY;
        if has_due_leaves {
            due.iter_from(0).for_each(|leaf| self.purge.marked.insert(leaf));
        }
        let dropped: Vec<_> = self.state().keyspaces.iter().copied().filter(|&id| cx.map.is_dropped(id)).collect();
        let seen_by_all = self.seen_by_all().unwrap_or_default();
        let has_lost_data = self.state().has_lost_data;
        if has_lost_data && self.purge.unverified.is_none() {
            self.purge.unverified = Some(LeafSet::ALL);
            self.purge.mark_all();
        } else if !dropped.is_empty() {
            self.purge.mark_all();
        } else if !has_lost_data && self.purge.searched_with.as_ref() == Some(&seen_by_all) {
            // The tombstones in the other leaves still wait for an owner.
            return has_due_leaves.then(|| Pass { scope: due, ..Pass::default() });
        }
        self.purge.searched_with = Some(seen_by_all);
        Some(Pass { dropped, scope: LeafSet::ALL, ..Pass::default() })
    }

    fn end_pass(&mut self, pass: &Pass) {
        if !pass.dropped.is_empty() {
            self.journal.state_mut().keyspaces.retain(|keyspace| !pass.dropped.contains(keyspace));
            self.growth.retain(|keyspace, _| !pass.dropped.contains(keyspace));
        }
        // Only a sole owner gets here. No better copy exists, and its Merkle tree now matches what it has.
        if self.purge.unverified.take_if(|leaves| *leaves == LeafSet::EMPTY).is_some() {
            self.journal.state_mut().has_lost_data = false;
        }
    }

    /// Handles the rows of a scan of `leaves`.
    pub(super) fn purge_rows(&mut self, cx: &mut Step<'_, T>, leaves: &[u16], rows: Option<Rows>) {
        self.purge.due_ns = cx.now.boot_ns + INTERVAL_NS;
        let mut written = std::mem::take(&mut self.purge.written);
        written.sort_unstable();
        let rows = rows.filter(|_| self.may_purge() && written.len() < WRITTEN_MAX);
        let (Some(mut pass), Some(Rows { rows, next, read_bytes })) = (self.purge.pass.take(), rows) else {
            return self.purge.searched_with = None;
        };
        // The owners may have changed during the scan.
        let seen_by_all = self.seen_by_all().unwrap_or_default();
        let bytes_before = self.state().bytes;
        let changed = self.purge.changed.clone();
        // With a new owner, this pass leaves tombstones that the same `seen` covers once that owner has reported.
        self.purge.searched_with.take_if(|began| !seen_by_all.covers_all(began));
        let next_leaf = next.as_ref().and_then(|next| self.merkle.leaf_of(next));
        let mut rows = rows.into_iter().peekable();
        for &leaf in leaves.iter().take_while(|&&leaf| next_leaf.is_none_or(|next_leaf| leaf <= next_leaf)) {
            pass.remains.is_outdated |= changed.contains(leaf);
            while let Some((key, value)) = rows.next_if(|(key, _)| self.merkle.leaf_of(key) == Some(leaf)) {
                let (Ok(key), Ok(stored)) = (ObjectKey::from_bytes(key), Stored::decode(value)) else { continue };
                if pass.dropped.contains(&key.keyspace()) {
                    // The keys of these keyspaces have not changed since before the scan.
                    self.store(cx, &key, Some(&stored), None);
                } else if written.binary_search(&key.position()).is_ok() {
                    self.skip_row(&key, &stored);
                } else {
                    self.purge_row(cx, &key, stored, &seen_by_all, &mut pass.remains);
                }
            }
            if next_leaf != Some(leaf) {
                self.finish_leaf(cx, leaf, &std::mem::take(&mut pass.remains));
            }
        }
        pass.leaf = next_leaf.unwrap_or(leaves.last().map_or(u16::MAX, |last| last + 1));
        pass.start = next.unwrap_or_default();
        self.purge.pass = Some(pass);
        self.purge.changed = LeafSet::EMPTY;
        // Only the bytes that stay count, so that the passes keep up with any rate of expiring writes.
        let freed_bytes = bytes_before.saturating_sub(self.state().bytes);
        let cost_bytes = (read_bytes as u64).saturating_sub(freed_bytes) * cx.replicas as u64;
        self.purge.due_ns = cx.now.boot_ns + cost_bytes * (1_000_000_000 / BYTES_PER_S);
    }

    /// Leaves a row that may be outdated to a later pass.
    fn skip_row(&mut self, key: &ObjectKey, stored: &Stored) {
        self.schedule_expiry(key, &stored.object);
        if stored.awaits_purge() {
            self.purge.on_tombstone(&stored.object.clock);
        }
    }

    fn purge_row(
        &mut self,
        cx: &mut Step<'_, T>,
        key: &ObjectKey,
        mut stored: Stored,
        seen_by_all: &VersionVector,
        remains: &mut Remains,
    ) {
        if !stored.object.markers.is_empty() && !cx.map.is_dropped(key.keyspace()) {
            let new = Stored::new(self.without_settled_markers(stored.object.clone()));
            if new.bytes != stored.bytes {
                self.store(cx, key, Some(&stored), Some(&new));
                stored = new;
            }
        }
        let object = &stored.object;
        // A forged object may have an empty clock, which is covered even without a report.
        let has_reports = self.membership.owners.iter().all(|owner| owner.report.is_some());
        let is_settled = has_reports && object.markers.is_empty() && seen_by_all.covers_all(&object.clock);
        let removal = if self.check_dead_values(cx, key, object, is_settled) {
            // The deletion stands for the winner, so a cancellation that an absent owner holds must remove it too.
            object.winner().map(|winner| RemovalStep::Repeat { timestamp: winner.timestamp, attempt: winner.attempt })
        } else {
            (is_settled && object.is_tombstone()).then(|| self.next_removal_step(cx, object))
        };
        let has_aging_marker = object.markers.iter().any(|marker| seen_by_all.covers(marker.dot));
        self.purge.awaits_aging |= has_aging_marker || removal == Some(RemovalStep::Wait);
        let repeated = match removal {
            Some(RemovalStep::Purge) => {
                cx.out.counters.tombstones_purged += 1;
                return self.store(cx, key, Some(&stored), None);
            }
            Some(RemovalStep::Repeat { timestamp, attempt }) => {
                self.repeat_deletion(cx, key, &stored, timestamp, attempt)
            }
            Some(RemovalStep::Wait) | None => None,
        };
        remains.has_tombstone |= stored.awaits_purge() || removal.is_some();
        remains.hash ^= key.hash_with(&repeated.unwrap_or(stored).bytes);
    }

    fn next_removal_step(&self, cx: &Step<'_, T>, tombstone: &Object) -> RemovalStep {
        // Only the tombstones of last-writer-wins have items.
        let Some(winner) = tombstone.winner() else { return RemovalStep::Purge };
        // Each write that this replica has not pulled yet has a higher timestamp.
        let past = timestamp_at(self.time_of_all_ms(cx)).saturating_sub(1);
        if !self.purge.ages.old.covers_all(&tombstone.clock) {
            RemovalStep::Wait
        } else if winner.timestamp > past {
            // A clock is or was wrong. A put after the purge would lose against the copies on the other owners.
            RemovalStep::Repeat { timestamp: past, attempt: 0 }
        } else {
            RemovalStep::Purge
        }
    }

    /// Replaces a last-writer-wins tombstone or expired value by a new deletion, and returns that.
    ///
    /// An owner may have purged the deletion before a loser arrived from an evacuated node. The value is the winner
    /// there, although that owner's `seen` covers both writes. The new dot makes every owner merge the outcome before
    /// any of them purges it. The timestamp never rises, so that the deletion wins against no further write.
    fn repeat_deletion(
        &mut self,
        cx: &mut Step<'_, T>,
        key: &ObjectKey,
        tombstone: &Stored,
        timestamp: u64,
        attempt: u64,
    ) -> Option<Stored> {
        if self.check_serving().is_err() {
            self.purge.searched_with = None;
            return None;
        }
        let attempt = Attempt { id: attempt, ..Attempt::default() };
        let deletion = (Update::Assign(None), attempt, Precedence { timestamp, ..Precedence::default() });
        self.log_write(cx, key, Some(tombstone.clone()), deletion, &mut Packer::new(1)).ok().map(|(_, stored)| stored)
    }

    fn finish_leaf(&mut self, cx: &mut Step<'_, T>, leaf: u16, remains: &Remains) {
        if remains.is_outdated {
            return;
        }
        self.purge.unverified.iter_mut().for_each(|leaves| leaves.remove(leaf));
        let error = self.merkle.leaf(leaf) ^ remains.hash;
        if error != 0 {
            self.merkle.toggle(leaf, error);
            if !self.state().has_lost_data {
                self.on_data_lost(cx);
            }
        }
        if !remains.has_tombstone {
            self.purge.marked.remove(leaf);
        }
    }
}
