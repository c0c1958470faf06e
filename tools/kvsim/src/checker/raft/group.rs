//! Raft safety checks that span all replicas of a group.
//!
//! [`RaftGroup`] remembers the leader of each term, every entry that has appeared in any log, and the committed
//! entries. Each replica's steps are checked against this global history.

use super::configs::ConfigHistory;
use super::durability::{DiskStates, log_state};
use super::replica_view::{ReplicaSummary, ReplicaView, is_majority};
use crate::checker::ReplicaRun;
use ringkv_core::raft::Role;
use ringkv_storage::wal::HardState;
use ringkv_storage::wal::durable_model::DurableLog;
use ringkv_wire::ids::{MemberId, ShardId};
use std::collections::BTreeMap;

/// The properties of an entry that must be equal in every log that has the same index and term.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EntryFingerprint {
    /// Term of the preceding entry.
    pub prev_term: u64,
    /// Checksum of the entry's body.
    pub crc: u32,
}

/// A replica's state after its latest step.
pub struct TrackedReplica {
    /// The replica and the process lifetime that the state belongs to.
    pub run: ReplicaRun,
    /// Role, term, vote and indexes.
    pub state: ReplicaSummary,
    /// The terms of the replica's log entries.
    pub log: DurableLog,
}

/// The global history of one Raft group.
pub struct RaftGroup {
    /// The shard that the group replicates.
    pub shard: ShardId,
    /// The leader of each term.
    pub leaders: BTreeMap<u64, ReplicaRun>,
    /// Every entry that has appeared in any log, keyed by index and term.
    pub entries: BTreeMap<(u64, u64), EntryFingerprint>,
    /// Element `i` describes committed index `i + 1`: the entry's term, and the term of the leader that committed it.
    pub committed: Vec<(u64, u64)>,
    /// Every configuration that has appeared in any log.
    pub configs: ConfigHistory,
    /// The replicas that have opened and have not been deleted.
    pub replicas: BTreeMap<MemberId, TrackedReplica>,
    /// The new role and term, if the latest step changed either. The caller takes the value after each step.
    pub role_change: Option<(Role, u64)>,
}

impl RaftGroup {
    /// Creates a group with an empty history.
    pub fn new(shard: ShardId) -> RaftGroup {
        let (leaders, entries, committed, configs, replicas) = Default::default();
        RaftGroup { shard, leaders, entries, committed, configs, replicas, role_change: None }
    }

    /// Returns the term of the entry at `index`, or `None` if that index is not committed.
    pub fn committed_term(&self, index: u64) -> Option<u64> {
        self.committed.get(usize::try_from(index.checked_sub(1)?).ok()?).map(|(term, _)| *term)
    }

    /// Records `run` as the leader of `term` and checks Election Safety (Raft §5.2).
    pub fn check_single_leader(&mut self, run: ReplicaRun, term: u64) -> Option<String> {
        let first = *self.leaders.entry(term).or_insert(run);
        let a = first.0;
        let b = run.0;
        (first != run).then(|| format!("Election Safety: {}: two leaders of term {term}: {a} and {b}", self.shard))
    }

    /// Starts tracking a newly opened replica, and checks its whole log as if one step had appended it. The durability
    /// checker separately verifies that the log lacks nothing.
    pub fn on_open(&mut self, run: ReplicaRun, view: &dyn ReplicaView, disk_states: &DiskStates) -> Vec<String> {
        let log = log_state(view);
        let compacted = log.compacted;
        let empty = DurableLog::new(log.hard, compacted, []);
        let state = ReplicaSummary { role: Role::Follower, commit: compacted.0, last: compacted, ..view.summary() };
        self.replicas.insert(run.0, TrackedReplica { run, state, log: empty });
        let mut violations: Vec<String> = self.check_compacted(compacted).into_iter().collect();
        let has_entries = view.summary().last != compacted;
        violations.extend(self.on_step(run, view, disk_states));
        // The step has checked the configuration of a log with entries.
        let wrong_config = if has_entries { None } else { self.check_config(view) };
        violations.extend(wrong_config.map(|message| format!("{} {}: {message}", run.0, self.shard)));
        violations
    }

    /// Checks that a log's compacted index and term belong to a committed entry. Only applied entries may be compacted.
    pub fn check_compacted(&self, compacted: (u64, u64)) -> Option<String> {
        let committed_term = if compacted.0 == 0 { Some(0) } else { self.committed_term(compacted.0) };
        (committed_term != Some(compacted.1))
            .then(|| format!("log is compacted to {compacted:?}, but the committed term there is {committed_term:?}"))
    }

    /// Checks that a majority has durably voted for a new leader. A voter whose durable term is already higher, or
    /// whose disk is corrupt, counts as having voted.
    pub fn check_votes_durable(
        &self,
        leader: MemberId,
        term: u64,
        view: &dyn ReplicaView,
        disk_states: &DiskStates,
    ) -> Option<String> {
        let won = HardState { term, vote: Some(leader) };
        let voted = |voter: MemberId| disk_states.has(self.shard, voter, |log| log.hard.term > term || log.hard == won);
        (!is_majority(view.config(), voted))
            .then(|| format!("Election Safety: {leader} leads term {term} without a majority's durable votes"))
    }

    /// Checks Leader Completeness (Raft §5.4.3): the leader of `term` has every entry committed in an earlier term.
    ///
    /// Log Matching is checked separately, so it is enough to look for the last such entry.
    pub fn check_leader_completeness(&self, term: u64, log: &DurableLog) -> Option<String> {
        let at = self.committed.iter().rposition(|(_, leader_term)| *leader_term < term)?;
        let index = at as u64 + 1;
        let entry_term = self.committed[at].0;
        let has = log.compacted.0 >= index || log.term_at(index) == Some(entry_term);
        (!has).then(|| {
            let found = log.term_at(index);
            format!(
                "Leader Completeness: leader of term {term} lacks committed entry {index} of term {entry_term} \
                 (found {found:?})"
            )
        })
    }

    /// Records that the leader of `term` has committed all entries up to `index`. The entry at `index` must be from
    /// `term` and durable on a majority of the disks.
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
                "leader of term {term} committed entry {index} of term {entry:?} by counting replicas (Raft §5.4.2)"
            ));
        }
        let has = |voter: MemberId| {
            disk_states.has(self.shard, voter, |log| log.compacted.0 >= index || log.term_at(index) == entry)
        };
        if !is_majority(view.config(), has) {
            violations
                .push(format!("entry {index} of term {entry:?} is committed but durable on less than a majority"));
        }
        for at in self.committed.len() as u64 + 1..=index {
            let entry_term = view.term_at(at).unwrap_or_default();
            self.committed.push((entry_term, term));
            violations.extend(self.configs.on_commit((at, entry_term)));
        }
        // Leaders already elected in later terms must also have the newly committed entries.
        let later = self.replicas.values().filter(|r| r.state.role == Role::Leader && r.state.hard_state.0 > term);
        let missing = later.filter_map(|r| self.check_leader_completeness(r.state.hard_state.0, &r.log));
        violations.extend(missing.collect::<Vec<_>>());
        violations
    }

    /// Checks Log Matching (Raft §5.3) for the entry with index and term `at`.
    ///
    /// Entries with equal index and term must have equal bodies and equal preceding terms. An entry must first appear
    /// in the log of its term's leader; `is_author` says whether the replica is that leader.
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
                (!is_author).then(|| format!("entry {} of term {} was not created by a leader", at.0, at.1))
            }
        }
    }
}
