//! Finds and records that a replica has lost data, and restarts one whose corrupt blocks were discarded.

use super::Replica;
use super::objects::Stored;
use crate::eventual::journal::Journal;
use crate::eventual::step::Step;
use bytes::Bytes;
use ringkv_wire::eventual::clock::{Actor, Dot, VersionVector};
use ringkv_wire::eventual::log::{Change, Phase, ReplicaState};
use ringkv_wire::eventual::object::ObjectKey;
use ringkv_wire::limits::MERKLE_LEAVES;

impl<T> Replica<T> {
    /// Detects that the replica was restored from an older copy: another replica knows a write that it has forgotten.
    ///
    /// `dot` must come from an item or from a `seen`. A client can put any dot into a clock.
    pub(super) fn check_own_dot(&mut self, cx: &mut Step<'_, T>, dot: Dot) {
        let is_own = dot.actor == self.state().actor || Some(dot.actor) == self.first_actor;
        if is_own && !self.state().seen.covers(dot) {
            self.on_data_lost(cx);
            if dot.actor == self.state().actor {
                self.journal.state_mut().actor.0 = cx.random;
            }
        }
    }

    /// Returns the dot of the next write. A replica that may be an older copy first takes a new actor, because its old
    /// one may have made that dot already. So does one whose dot the key's `clock` covers, or all merges would drop the
    /// write. An earlier release may have stored such a clock from a forged context.
    pub(super) fn next_dot(&mut self, cx: &mut Step<'_, T>, clock: &VersionVector) -> Dot {
        let counter = self.journal.reserve(cx.out);
        if self.first_actor.is_none() {
            self.first_actor = Some(self.state().actor);
            self.expiries.first_counter = Some(counter);
            if !cx.is_confirmed && !self.membership.owners.is_empty() {
                self.journal.state_mut().actor.0 = cx.random;
            }
        }
        if clock.get(self.state().actor) >= counter {
            self.journal.state_mut().actor.0 = cx.random;
        }
        Dot { actor: self.state().actor, counter }
    }

    /// Records that the replica lacks objects that its `seen` or its Merkle tree claims.
    pub fn on_data_lost(&mut self, cx: &mut Step<'_, T>) {
        cx.out.counters.eventual_replicas_damaged += u64::from(!self.is_damaged());
        self.journal.state_mut().has_lost_data = true;
    }

    /// Records whether the tree has a corrupt table.
    pub fn set_corrupt(&mut self, cx: &mut Step<'_, T>, is_corrupt: bool) {
        cx.out.counters.eventual_replicas_damaged += u64::from(is_corrupt && !self.is_damaged());
        self.is_corrupt = is_corrupt;
    }

    /// Returns whether the replica should be replaced. It cannot be repaired in place, because its `seen` would reject
    /// the lost objects as outdated.
    pub fn is_damaged(&self) -> bool {
        self.is_corrupt || self.state().has_lost_data
    }

    /// Returns whether a merge could mistake a lost item for a replaced one, and spread that mistake to other owners.
    pub(super) fn has_untrusted_state(&self) -> bool {
        self.state().has_lost_data && !self.is_sole_owner()
    }

    /// Returns whether the replica has made a dot since its recovery.
    pub fn has_written(&self) -> bool {
        self.first_actor.is_some()
    }

    /// Returns the end of a key range of about `bytes` bytes from `start`, and the XOR of the hashes that its objects
    /// should have. `start` must be empty, or the end of an earlier range.
    pub fn expected_hash(&self, start: &[u8], bytes: u64) -> (Option<Bytes>, u64) {
        let count = (bytes * MERKLE_LEAVES as u64 / self.state().bytes.max(1)).max(1);
        let leaves =
            Vec::from_iter((self.merkle.leaf_of(start).unwrap_or(0)..MERKLE_LEAVES as u16).take(count as usize));
        let end = self.merkle.key_ranges(&leaves, &Bytes::new()).pop().and_then(|range| range.1);
        let hash = leaves.iter().fold(0, |hash, &leaf| hash ^ self.merkle.leaf(leaf));
        (end.filter(|end| self.merkle.leaf_of(end).is_some()), hash)
    }

    /// Ends the recovery of a salvaged tree. The caller then passes each stored object to [`Replica::recount`].
    ///
    /// The replica becomes `actor` and forgets its `seen`, so that it accepts its lost objects from the other owners.
    pub fn restart_salvaged(&mut self, actor: Actor) {
        let mut state = ReplicaState { objects: 0, tombstones: 0, bytes: 0, ..self.state().clone() };
        if state.actor != actor {
            state.actor = actor;
            state.seen = VersionVector::EMPTY;
            state.phase = Phase::Established;
        }
        self.journal = Journal::new(ReplicaState { has_lost_data: false, ..state }, self.journal.last_index());
        (0..MERKLE_LEAVES as u16).for_each(|leaf| self.merkle.toggle(leaf, self.merkle.leaf(leaf)));
    }

    /// Adds a stored object to the Merkle tree and to the counts.
    pub fn recount(&mut self, key: Bytes, value: Bytes) {
        let (Ok(name), Ok(stored)) = (ObjectKey::from_bytes(key.clone()), Stored::decode(value)) else { return };
        let state = self.journal.state_mut();
        state.objects += 1;
        state.tombstones += u64::from(stored.object.is_tombstone());
        state.bytes += (key.len() + stored.bytes.len()) as u64;
        if let Err(at) = state.keyspaces.binary_search(&name.keyspace()) {
            state.keyspaces.insert(at, name.keyspace());
        }
        self.schedule_expiry(&name, &stored.object);
        let hash_change = name.hash_with(&stored.bytes);
        let is_tombstone = stored.awaits_purge();
        self.index_change(&Change { key, value: None, hash_change, is_tombstone });
    }
}
