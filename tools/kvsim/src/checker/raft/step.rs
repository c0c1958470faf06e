//! Checks one Raft step of a replica against the properties in figure 3 of the Raft paper.
//!
//! The replica's new state is compared with the checker's copy of its previous state, so the cost is proportional to
//! the change.

use super::durability::DiskStates;
use super::group::{EntryFingerprint, RaftGroup};
use super::replica_view::{ReplicaSummary, ReplicaView};
use crate::checker::ReplicaRun;
use ringkv_core::raft::Role;
use ringkv_storage::wal::HardState;
use ringkv_storage::wal::durable_model::DurableLog;

impl RaftGroup {
    /// Checks the changes that a replica has made since its previous step, and returns any violations.
    pub fn on_step(&mut self, run: ReplicaRun, view: &dyn ReplicaView, disk_states: &DiskStates) -> Vec<String> {
        let Some(replica) = self.replicas.get_mut(&run.0).filter(|replica| replica.run == run) else {
            return vec![format!("{} took a step before it was opened", run.0)];
        };
        let old = replica.state;
        let new = view.summary();
        if old == new {
            return Vec::new();
        }
        replica.state = new;
        if (old.role, old.hard_state.0) != (new.role, new.hard_state.0) {
            self.role_change = Some((new.role, new.hard_state.0));
        }
        let mut log = std::mem::take(&mut replica.log);
        let mut violations: Vec<String> = check_monotonic(&old, &new).into_iter().collect();
        if new.last != old.last || new.compacted != old.compacted {
            violations.extend(self.check_log_change(&old, &new, &mut log, view));
            violations.extend(self.check_config(view));
        }
        log.hard = HardState { term: new.hard_state.0, vote: new.hard_state.1 };
        if new.role == Role::Leader && (old.role != Role::Leader || old.hard_state.0 != new.hard_state.0) {
            violations.extend(self.check_single_leader(run, new.hard_state.0));
            violations.extend(self.check_votes_durable(run.0, new.hard_state.0, view, disk_states));
            violations.extend(self.check_leader_completeness(new.hard_state.0, &log));
        }
        if let Some(replica) = self.replicas.get_mut(&run.0) {
            replica.log = log;
        }
        if new.commit != old.commit {
            violations.extend(self.check_commit_advance(&old, &new, view, disk_states));
        }
        violations.into_iter().map(|message| format!("{} {}: {message}", run.0, self.shard)).collect()
    }

    /// Updates `log`, the checker's copy, to match the replica. Checks every entry that was removed or appended.
    fn check_log_change(
        &mut self,
        old: &ReplicaSummary,
        new: &ReplicaSummary,
        log: &mut DurableLog,
        view: &dyn ReplicaView,
    ) -> Vec<String> {
        let mut violations = Vec::new();
        if new.compacted != old.compacted {
            violations.extend(self.check_compacted(new.compacted));
            log.compact_to(new.compacted);
        }
        // Find the common prefix. Comparing terms is enough, because every appended entry is checked for Log Matching.
        let mut common_index = log.last_index().min(new.last.0);
        while common_index > log.compacted.0 && view.term_at(common_index) != log.term_at(common_index) {
            common_index -= 1;
        }
        // Entries after the common prefix were truncated.
        let still_leader = old.role == Role::Leader && new.role == Role::Leader && old.hard_state.0 == new.hard_state.0;
        for index in common_index + 1..=log.last_index() {
            let term = log.term_at(index);
            if still_leader {
                violations.push(format!("Leader Append-Only: the leader removed its entry {index} of term {term:?}"));
            }
            if index <= old.commit || (self.committed_term(index) == term && term.is_some()) {
                violations.push(format!("committed entry {index} of term {term:?} was truncated"));
            }
        }
        log.truncate_after(common_index);
        for index in common_index + 1..=new.last.0 {
            let prev_term = log.last_term();
            let Some(term) = view.term_at(index) else {
                violations.push(format!("the log has a gap at index {index}"));
                break;
            };
            log.push(term);
            if term < prev_term || term > new.hard_state.0 {
                violations.push(format!(
                    "entry {index} of term {term} follows term {prev_term}, and the current term is {}",
                    new.hard_state.0
                ));
            }
            // After recovery of a long log, the oldest entries are no longer in memory.
            let Some(crc) = view.crc_at(index) else { continue };
            if let Some(config) = view.config_at(index) {
                self.configs.on_append((index, term), config);
            }
            let is_author = new.role == Role::Leader && term == new.hard_state.0;
            violations.extend(self.check_log_matching((index, term), EntryFingerprint { prev_term, crc }, is_author));
        }
        violations
    }

    /// Checks a change of the commit index. Entries that the group has already committed must match, and only a leader
    /// may commit new ones.
    fn check_commit_advance(
        &mut self,
        old: &ReplicaSummary,
        new: &ReplicaSummary,
        view: &dyn ReplicaView,
        disk_states: &DiskStates,
    ) -> Vec<String> {
        let mut violations = Vec::new();
        let max_committed = self.committed.len() as u64;
        for index in old.commit.max(new.compacted.0) + 1..=new.commit.min(max_committed) {
            let term = view.term_at(index);
            let committed = self.committed_term(index);
            if term != committed {
                violations.push(format!(
                    "replica commits conflicting entry {index} of term {term:?}; the committed term is {committed:?}"
                ));
            }
        }
        if new.commit > max_committed && new.role == Role::Leader {
            violations.extend(self.on_leader_commit(new.hard_state.0, new.commit, view, disk_states));
        } else if new.commit > max_committed {
            violations
                .push(format!("commit index is {}, but no leader has committed beyond {max_committed}", new.commit));
        }
        violations
    }
}

/// Checks that the term, commit index and compacted index never decrease within a process lifetime, that a vote never
/// changes within a term, and that the indexes are ordered.
fn check_monotonic(old: &ReplicaSummary, new: &ReplicaSummary) -> Option<String> {
    let (old_term, old_vote) = old.hard_state;
    let (term, vote) = new.hard_state;
    if term < old_term {
        return Some(format!("term decreased from {old_term} to {term}"));
    }
    if term == old_term && old_vote.is_some() && vote != old_vote {
        return Some(format!("vote changed from {old_vote:?} to {vote:?} within term {term}"));
    }
    if new.commit < old.commit {
        return Some(format!("commit index decreased from {} to {}", old.commit, new.commit));
    }
    if new.compacted.0 < old.compacted.0 {
        return Some(format!("compacted index decreased from {} to {}", old.compacted.0, new.compacted.0));
    }
    let compacted = new.compacted.0;
    let commit = new.commit;
    let last = new.last.0;
    (compacted > commit || commit > last)
        .then(|| format!("compacted {compacted} <= commit {commit} <= last {last} does not hold"))
}
