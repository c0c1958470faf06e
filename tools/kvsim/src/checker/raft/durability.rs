//! Checks that durable state survives a restart.
//!
//! A model of each store's WAL is built only from the writes that the disk reports as synced, so it does not depend on
//! the store's own bookkeeping. After a restart, each replica's recovered state is compared with that model.

use super::replica_view::ReplicaView;
use ringkv_storage::wal::HardState;
use ringkv_storage::wal::durable_model::{DurableLog, DurableModel};
use ringkv_wire::ids::{MemberId, ReplicaId, ShardId, StoreId};
use std::collections::{BTreeMap, BTreeSet};

/// The durable state of one directory of a store, tracked across restarts.
pub struct DiskState {
    model: DurableModel,
    /// The durable state at the end of the last process lifetime in which the store opened.
    before_restart: BTreeMap<ShardId, DurableLog>,
    /// For each replica, the highest log index that the store has reported as flushed to tables.
    flushed: BTreeMap<(ShardId, ReplicaId), u64>,
    /// The last durable state of each deleted replica. Its votes and acknowledgements may still be in flight.
    deleted: BTreeMap<(ShardId, ReplicaId), DurableLog>,
    /// Whether the store has opened in the current process lifetime.
    opened: bool,
    /// Whether the WAL or manifest was silently corrupted. If so, the store may have lost durable state.
    pub corrupt: bool,
}

/// The durable state of every directory that any store has used. A wipe or a reset leaves the old state in place.
#[derive(Default)]
pub struct DiskStates {
    /// Keyed by the store and the epoch of the reset that created the directory, or 0.
    dirs: BTreeMap<(StoreId, u64), DiskState>,
    wal_identities: BTreeMap<StoreId, [u8; 16]>,
    /// The stores whose future directories may be corrupt too.
    unreliable: BTreeSet<StoreId>,
}

impl DiskStates {
    /// Registers the start of a store whose WAL has the identity `wal_identity`.
    pub fn on_store_start(&mut self, store: StoreId, wal_identity: [u8; 16]) {
        self.wal_identities.insert(store, wal_identity);
        self.dir(store, 0);
        self.dirs.range_mut((store, 0)..=(store, u64::MAX)).for_each(|(_, dir)| dir.on_store_start());
    }

    /// Returns the directory that `store` uses after the reset in `reset_epoch`.
    pub fn dir(&mut self, store: StoreId, reset_epoch: u64) -> &mut DiskState {
        self.dirs.entry((store, reset_epoch)).or_insert_with(|| DiskState {
            corrupt: self.unreliable.contains(&store),
            ..DiskState::new(self.wal_identities.get(&store).copied().unwrap_or_default())
        })
    }

    /// Exempts all present and future directories of `store` from the durability checks.
    pub fn mark_unreliable(&mut self, store: StoreId) {
        self.unreliable.insert(store);
        self.dirs.range_mut((store, 0)..=(store, u64::MAX)).for_each(|(_, dir)| dir.corrupt = true);
    }

    /// Returns the directory that holds `member`: the newest one that is not newer than the replica.
    pub fn of(&self, member: MemberId) -> Option<&DiskState> {
        self.dirs.range((member.store, 0)..=(member.store, member.replica.0)).next_back().map(|(_, dir)| dir)
    }

    /// Like [`DiskStates::of`], for changing the state.
    pub fn of_mut(&mut self, member: MemberId) -> Option<&mut DiskState> {
        self.dirs.range_mut((member.store, 0)..=(member.store, member.replica.0)).next_back().map(|(_, dir)| dir)
    }

    /// Returns whether `predicate` holds for the durable log of `member`. A corrupt disk satisfies every predicate.
    pub fn has(&self, shard: ShardId, member: MemberId, predicate: impl Fn(&DurableLog) -> bool) -> bool {
        self.of(member)
            .is_some_and(|dir| dir.corrupt || dir.durable_state(shard, member.replica).is_some_and(predicate))
    }
}

/// Copies a replica's term, vote, compacted index and entry terms.
pub fn log_state(view: &dyn ReplicaView) -> DurableLog {
    let state = view.summary();
    let terms = (state.compacted.0 + 1..=state.last.0).map_while(|index| view.term_at(index));
    DurableLog::new(HardState { term: state.hard_state.0, vote: state.hard_state.1 }, state.compacted, terms)
}

impl DiskState {
    /// Creates the state of an empty disk for a store whose WAL has the identity `log_identity`.
    pub fn new(log_identity: [u8; 16]) -> DiskState {
        let (before_restart, flushed, deleted) = Default::default();
        DiskState {
            model: DurableModel::new(log_identity),
            before_restart,
            flushed,
            deleted,
            opened: false,
            corrupt: false,
        }
    }

    /// Records that a write to the WAL file `name` has become durable.
    pub fn on_synced(&mut self, name: &str, offset: u64, bytes: &[u8]) {
        self.model.on_durable_write(name, offset, bytes);
    }

    /// Overwrites a shard's durable state, which is not compared with the earlier one.
    pub fn set_recovered(&mut self, shard: ShardId, durable_log: DurableLog) {
        self.model.set_recovered(shard, durable_log);
    }

    /// Saves the durable state that the starting store must recover. If the previous lifetime never opened, it made no
    /// guarantees, and the earlier saved state remains.
    pub fn on_store_start(&mut self) {
        if std::mem::replace(&mut self.opened, false) {
            self.before_restart = self.model.shards().clone();
        }
    }

    /// Records that the shard's tables durably hold all entries up to `index`.
    pub fn on_flush(&mut self, shard: ShardId, replica: ReplicaId, index: u64) {
        let flushed = self.flushed.entry((shard, replica)).or_default();
        *flushed = index.max(*flushed);
    }

    /// Saves the durable state of a replica that the store is about to delete.
    pub fn on_delete(&mut self, shard: ShardId, replica: ReplicaId) {
        if let Some(durable_log) = self.durable_state(shard, replica).cloned() {
            self.deleted.insert((shard, replica), durable_log);
        }
    }

    /// Returns the replicas that the WAL holds.
    pub fn replicas(&self) -> impl Iterator<Item = (ShardId, ReplicaId)> {
        self.model.shards().iter().map(|(shard, durable_log)| (*shard, durable_log.replica))
    }

    /// Returns a replica's durable term, vote and log, or `None` if nothing is recorded for it.
    pub fn durable_state(&self, shard: ShardId, replica: ReplicaId) -> Option<&DurableLog> {
        let current = self.model.shard(shard).filter(|durable_log| durable_log.replica == replica);
        current.or_else(|| self.deleted.get(&(shard, replica)))
    }

    /// Checks a newly opened replica against the state that was durable before the restart.
    ///
    /// Every durable entry must be recovered unless a later leader replaced it. `committed` returns the term of the
    /// committed entry at an index.
    pub fn on_open(
        &mut self,
        shard: ShardId,
        replica: ReplicaId,
        view: &dyn ReplicaView,
        committed: impl Fn(u64) -> Option<u64>,
    ) -> Vec<String> {
        self.opened = true;
        let mut recovered = log_state(view);
        recovered.replica = replica;
        let mut violations = Vec::new();
        // This also holds for a corrupt directory, which must not open a replica that has lost a vote or an entry.
        if let Some(before) = self.before_restart.get(&shard).filter(|before| before.replica == replica) {
            violations.extend(find_lost_state(before, &recovered, committed));
        }
        let flushed = self.flushed.get(&(shard, replica)).copied().unwrap_or(0);
        let commit = view.summary().commit;
        if commit < flushed && !self.corrupt {
            violations.push(format!("tables were flushed up to index {flushed}, but the commit index is {commit}"));
        }
        self.model.set_recovered(shard, recovered);
        violations
    }
}

/// Describes the first part of `before` that is missing from `recovered`, if any.
fn find_lost_state(
    before: &DurableLog,
    recovered: &DurableLog,
    committed: impl Fn(u64) -> Option<u64>,
) -> Option<String> {
    if !recovered.hard.can_follow(&before.hard) {
        return Some(format!("{:?} was durable, but recovery found {:?}", before.hard, recovered.hard));
    }
    let from = before.compacted.0.max(recovered.compacted.0);
    if recovered.last_index() < before.compacted.0 {
        return Some(format!(
            "the log was durable up to index {}, but now ends at {}",
            before.last_index(),
            recovered.last_index()
        ));
    }
    let index = (from + 1..=before.last_index()).find(|&index| recovered.term_at(index) != before.term_at(index))?;
    let term = before.term_at(index).unwrap_or_default();
    // A later leader may have replaced an uncommitted tail with writes that survived without being synced.
    let replaced = recovered.term_at(index).unwrap_or(recovered.last_term()) > term;
    if replaced && committed(index) != Some(term) {
        return None;
    }
    let now = recovered.term_at(index);
    Some(format!(
        "entry {index} of term {term} was durable, but now has term {now:?}; the log ends at {}",
        recovered.last_index()
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn state_with(term: u64, compacted: (u64, u64), terms: &[u64]) -> DurableLog {
        DurableLog::new(HardState { term, vote: None }, compacted, terms.iter().copied())
    }

    fn verdict(before: &DurableLog, recovered: &DurableLog, committed: u64) -> Option<String> {
        find_lost_state(before, recovered, |index| (index <= committed).then(|| before.term_at(index)).flatten())
    }

    #[test]
    fn recovered_durable_state_passes() {
        let before = state_with(3, (2, 1), &[1, 1, 3]);
        let valid = [
            state_with(3, (2, 1), &[1, 1, 3]),
            state_with(4, (2, 1), &[1, 1, 3, 3]),
            state_with(3, (4, 1), &[3]),
            state_with(9, (8, 3), &[]),
            state_with(4, (2, 1), &[1, 4]),
        ];
        for recovered in valid {
            assert_eq!(verdict(&before, &recovered, 3), None, "{recovered:?}");
        }
    }

    #[test]
    fn lost_durable_state_is_reported() {
        let before = state_with(3, (2, 1), &[1, 1, 3]);
        let by = |n| {
            let mut durable_log = before.clone();
            durable_log.hard.vote = Some(MemberId::initial(StoreId::new(n, 0)));
            durable_log
        };
        let voted = by(2);
        let other = by(1);
        let violations = [
            (&before, state_with(2, (2, 1), &[1, 1, 3]), "but recovery found"),
            (&voted, before.clone(), "but recovery found"),
            (&voted, other, "but recovery found"),
            (&before, state_with(3, (2, 1), &[1, 1]), "entry 5"),
            (&before, state_with(3, (2, 1), &[1, 1, 2]), "entry 5"),
            (&before, state_with(3, (0, 0), &[]), "ends at 0"),
            // A later leader must not replace a committed entry.
            (&before, state_with(4, (2, 1), &[4]), "entry 3"),
        ];
        for (before, recovered, expected) in violations {
            let verdict = verdict(before, &recovered, 3).unwrap_or_default();
            assert!(verdict.contains(expected), "{recovered:?}: {verdict}");
        }
    }
}
