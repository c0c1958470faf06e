//! What each store's disk durably holds, whatever the store says; and whether a new life finds it again.

use super::replica_view::ReplicaView;
use ringkv_storage::wal::HardState;
use ringkv_storage::wal::durable_model::{DurableLog, DurableModel};
use ringkv_wire::ids::{ShardId, StoreId};
use std::collections::BTreeMap;

/// One store's disk, over all its lives.
pub struct DiskState {
    model: DurableModel,
    /// What was durable when the last life that had opened ended.
    before_restart: BTreeMap<ShardId, DurableLog>,
    /// What the tables were said to hold durably, by index.
    flushed: BTreeMap<ShardId, u64>,
    /// The present life has opened.
    opened: bool,
    /// Log or manifest were damaged in silence, or wiped: what this store promised may be gone.
    pub corrupt: bool,
}

/// The disks of all stores.
pub type DiskStates = BTreeMap<StoreId, DiskState>;

/// A replica's term, vote and log.
pub fn log_state(view: &dyn ReplicaView) -> DurableLog {
    let state = view.summary();
    let terms = (state.compacted.0 + 1..=state.last.0).map_while(|index| view.term_at(index));
    DurableLog::new(HardState { term: state.hard_state.0, vote: state.hard_state.1 }, state.compacted, terms)
}

impl DiskState {
    /// An empty disk of a store whose log has this identity.
    pub fn new(log_identity: [u8; 16]) -> DiskState {
        let (model, before_restart, flushed) = (DurableModel::new(log_identity), BTreeMap::new(), BTreeMap::new());
        DiskState { model, before_restart, flushed, opened: false, corrupt: false }
    }

    /// A write has become durable.
    pub fn on_synced(&mut self, name: &str, offset: u64, bytes: &[u8]) {
        self.model.on_durable_write(name, offset, bytes);
    }

    /// What is durable now, for tests of other checks.
    #[cfg(test)]
    pub fn set_recovered(&mut self, shard: ShardId, durable_log: DurableLog) {
        self.model.set_recovered(shard, durable_log);
    }

    /// A new life begins: it has read nothing yet. Lives that never opened promised nothing.
    pub fn on_store_start(&mut self) {
        if std::mem::replace(&mut self.opened, false) {
            self.before_restart = self.model.shards().clone();
        }
    }

    /// The tables say that they hold everything up to `index`.
    pub fn on_flush(&mut self, shard: ShardId, index: u64) {
        let flushed = self.flushed.entry(shard).or_default();
        *flushed = index.max(*flushed);
    }

    /// A shard as it is durable now.
    pub fn durable_state(&self, shard: ShardId) -> Option<&DurableLog> {
        self.model.shard(shard)
    }

    /// A replica was opened. Durable is durable: what was there before is there again, or a later leader replaced it.
    pub fn on_open(
        &mut self,
        shard: ShardId,
        view: &dyn ReplicaView,
        committed: impl Fn(u64) -> Option<u64>,
    ) -> Vec<String> {
        self.opened = true;
        let recovered = log_state(view);
        let mut violations = Vec::new();
        if let Some(before) = self.before_restart.get(&shard).filter(|_| !self.corrupt) {
            violations.extend(find_lost_state(before, &recovered, committed));
        }
        let (flushed, commit) = (self.flushed.get(&shard).copied().unwrap_or(0), view.summary().commit);
        if commit < flushed && !self.corrupt {
            violations.push(format!("its tables held {flushed} durably, and now {commit}"));
        }
        self.model.set_recovered(shard, recovered);
        violations
    }
}

/// What of `before` is not in `found`.
fn find_lost_state(
    before: &DurableLog,
    recovered: &DurableLog,
    committed: impl Fn(u64) -> Option<u64>,
) -> Option<String> {
    if !recovered.hard.can_follow(&before.hard) {
        return Some(format!("{:?} were durable, and now {:?} are", before.hard, recovered.hard));
    }
    let from = before.compacted.0.max(recovered.compacted.0);
    if recovered.last_index() < before.compacted.0 {
        return Some(format!(
            "its log was durable up to {}, and now ends at {}",
            before.last_index(),
            recovered.last_index()
        ));
    }
    let index = (from + 1..=before.last_index()).find(|&index| recovered.term_at(index) != before.term_at(index))?;
    let term = before.term_at(index).unwrap_or_default();
    // A tail that a later leader replaced, by writes that no sync had covered yet.
    let replaced = recovered.term_at(index).unwrap_or(recovered.last_term()) > term;
    if replaced && committed(index) != Some(term) {
        return None;
    }
    let now = recovered.term_at(index);
    Some(format!(
        "entry {index} of term {term} was durable; now its term is {now:?}, the log ends at {}",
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
            durable_log.hard.vote = Some(StoreId::new(n, 0));
            durable_log
        };
        let (voted, other) = (by(2), by(1));
        let violations = [
            (&before, state_with(2, (2, 1), &[1, 1, 3]), "durable, and now"),
            (&voted, before.clone(), "durable, and now"),
            (&voted, other, "durable, and now"),
            (&before, state_with(3, (2, 1), &[1, 1]), "entry 5"),
            (&before, state_with(3, (2, 1), &[1, 1, 2]), "entry 5"),
            (&before, state_with(3, (0, 0), &[]), "ends at 0"),
            // Replaced by a later leader, but committed.
            (&before, state_with(4, (2, 1), &[4]), "entry 3"),
        ];
        for (before, recovered, expected) in violations {
            let verdict = verdict(before, &recovered, 3).unwrap_or_default();
            assert!(verdict.contains(expected), "{recovered:?}: {verdict}");
        }
    }
}
