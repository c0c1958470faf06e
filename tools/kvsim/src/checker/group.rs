//! What is known of one group from all its replicas together: who led which term, which entries there are, which are
//! committed.

use super::StoreRun;
use super::durability::{DiskStates, log_state};
use super::replica_view::{ReplicaSummary, ReplicaView, is_majority};
use ringkv_core::raft::Role;
use ringkv_storage::wal::durable_model::DurableLog;
use ringkv_wire::ids::{ShardId, StoreId};
use std::collections::BTreeMap;

/// An entry, wherever it stands: the term of the one before it, and its body's checksum.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EntryFingerprint {
    /// Term of the entry before it.
    pub prev_term: u64,
    /// Checksum of its body.
    pub crc: u32,
}

/// One replica in its present life, as it was after its last step.
pub struct TrackedReplica {
    /// Its life.
    pub run: StoreRun,
    /// All but the log.
    pub state: ReplicaSummary,
    /// Its log.
    pub log: DurableLog,
}

/// One group.
pub struct RaftGroup {
    /// Which.
    pub shard: ShardId,
    /// Who led each term.
    pub leaders: BTreeMap<u64, StoreRun>,
    /// Every entry that was ever in a log, by index and term.
    pub entries: BTreeMap<(u64, u64), EntryFingerprint>,
    /// Of each committed entry, at its index - 1: its term, and the term of the leader that committed it.
    pub committed: Vec<(u64, u64)>,
    /// The replicas that were looked at.
    pub replicas: BTreeMap<StoreId, TrackedReplica>,
    /// Role and term of the replica that stepped last, when the step changed them.
    pub role_change: Option<(Role, u64)>,
}

impl RaftGroup {
    /// Nothing is known.
    pub fn new(shard: ShardId) -> RaftGroup {
        let (leaders, entries, committed, replicas) = Default::default();
        RaftGroup { shard, leaders, entries, committed, replicas, role_change: None }
    }

    /// The term of a committed entry.
    pub fn committed_term(&self, index: u64) -> Option<u64> {
        self.committed.get(usize::try_from(index.checked_sub(1)?).ok()?).map(|(term, _)| *term)
    }

    /// Somebody leads. Election Safety (Raft §5.2).
    pub fn check_single_leader(&mut self, run: StoreRun, term: u64) -> Option<String> {
        let first = *self.leaders.entry(term).or_insert(run);
        let (a, b) = (first.0, run.0);
        (first != run).then(|| format!("Election Safety: {}: two leaders of term {term}: {a} and {b}", self.shard))
    }

    /// A replica was opened: all of it is new to the checks. Its disk has judged what it must hold.
    pub fn on_open(&mut self, run: StoreRun, view: &dyn ReplicaView, disk_states: &DiskStates) -> Vec<String> {
        let log = log_state(view);
        let compacted = log.compacted;
        let empty = DurableLog::new(log.hard, compacted, []);
        let state = ReplicaSummary { role: Role::Follower, commit: compacted.0, last: compacted, ..view.summary() };
        self.replicas.insert(run.0, TrackedReplica { run, state, log: empty });
        let mut violations: Vec<String> = self.check_compacted(compacted).into_iter().collect();
        violations.extend(self.on_step(run, view, disk_states));
        violations
    }

    /// What lies below a floor was applied, so it was committed.
    pub fn check_compacted(&self, compacted: (u64, u64)) -> Option<String> {
        let committed_term = if compacted.0 == 0 { Some(0) } else { self.committed_term(compacted.0) };
        (committed_term != Some(compacted.1))
            .then(|| format!("a log begins behind {compacted:?}, but the term committed there is {committed_term:?}"))
    }

    /// A leader was elected: a majority's durable votes stand behind it.
    pub fn check_votes_durable(
        &self,
        leader: StoreId,
        term: u64,
        view: &dyn ReplicaView,
        disk_states: &DiskStates,
    ) -> Option<String> {
        let voted = |store: StoreId| {
            let Some(disk_state) = disk_states.get(&store) else { return true };
            let hard = disk_state.durable_state(self.shard).map(|durable_log| durable_log.hard).unwrap_or_default();
            disk_state.corrupt || hard.term > term || (hard.term == term && hard.vote == Some(leader))
        };
        (!is_majority(view.config(), voted))
            .then(|| format!("Election Safety: {leader} leads term {term} without a majority's durable votes"))
    }

    /// A new leader has every entry that leaders of lower terms committed. Its log matches all others (checked by itself), so
    /// the last one stands for all. Leader Completeness (Raft §5.4.3).
    pub fn check_leader_completeness(&self, term: u64, log: &DurableLog) -> Option<String> {
        let at = self.committed.iter().rposition(|(_, leader_term)| *leader_term < term)?;
        let (index, entry_term) = (at as u64 + 1, self.committed[at].0);
        let has = log.compacted.0 >= index || log.term_at(index) == Some(entry_term);
        (!has).then(|| {
            let found = log.term_at(index);
            format!(
                "Leader Completeness: term {term} began without committed entry {index} of term {entry_term}: {found:?}"
            )
        })
    }

    /// A leader of `term` says that everything up to `index` is committed: durable on a majority, as the disks tell.
    pub fn on_leader_commit(
        &mut self,
        term: u64,
        index: u64,
        view: &dyn ReplicaView,
        disk_states: &DiskStates,
    ) -> Vec<String> {
        let mut violations = Vec::new();
        let entry = view.term_at(index);
        if entry != Some(term) {
            violations.push(format!(
                "a leader of term {term} commits by counting entry {index} of term {entry:?} (Raft §5.4.2)"
            ));
        }
        let has = |store: StoreId| {
            let Some(disk_state) = disk_states.get(&store) else { return true };
            let stored = disk_state.durable_state(self.shard);
            disk_state.corrupt
                || stored
                    .is_some_and(|durable_log| durable_log.compacted.0 >= index || durable_log.term_at(index) == entry)
        };
        if !is_majority(view.config(), has) {
            violations
                .push(format!("entry {index} of term {entry:?} counts as committed, durable on less than a majority"));
        }
        for at in self.committed.len() as u64 + 1..=index {
            self.committed.push((view.term_at(at).unwrap_or_default(), term));
        }
        // Leaders of later terms must have had it from the start.
        let later = self.replicas.values().filter(|r| r.state.role == Role::Leader && r.state.hard_state.0 > term);
        let missing = later.filter_map(|r| self.check_leader_completeness(r.state.hard_state.0, &r.log));
        violations.extend(missing.collect::<Vec<_>>());
        violations
    }

    /// An entry stands in a log. Log Matching (Raft §5.3): equal index and term mean equal entries, and equal ones before;
    /// and only the leader of a term makes its entries.
    pub fn check_log_matching(
        &mut self,
        at: (u64, u64),
        fingerprint: EntryFingerprint,
        is_author: bool,
    ) -> Option<String> {
        match self.entries.get(&at) {
            Some(first) if *first != fingerprint => {
                Some(format!("Log Matching: entry {} of term {} is {first:?} and {fingerprint:?}", at.0, at.1))
            }
            Some(_) => None,
            None => {
                self.entries.insert(at, fingerprint);
                (!is_author).then(|| format!("entry {} of term {} stands in a log, and no leader made it", at.0, at.1))
            }
        }
    }
}
