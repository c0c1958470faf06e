//! What one step of a replica may change (Raft, figure 3). The work is in proportion to what it changed.

use super::StoreRun;
use super::durability::DiskStates;
use super::group::{EntryFingerprint, RaftGroup};
use super::replica_view::{ReplicaSummary, ReplicaView};
use ringkv_core::raft::Role;
use ringkv_storage::wal::HardState;
use ringkv_storage::wal::durable_model::DurableLog;

impl RaftGroup {
    /// A replica took a step.
    pub fn on_step(&mut self, run: StoreRun, view: &dyn ReplicaView, disk_states: &DiskStates) -> Vec<String> {
        let Some(replica) = self.replicas.get_mut(&run.0).filter(|replica| replica.run == run) else {
            return vec![format!("{} steps and was never opened", run.0)];
        };
        let (old, new) = (replica.state, view.summary());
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
        // Equal terms at one index mean equal logs up to there: everything that was appended is checked for that.
        let mut common_index = log.last_index().min(new.last.0);
        while common_index > log.compacted.0 && view.term_at(common_index) != log.term_at(common_index) {
            common_index -= 1;
        }
        let still_leader = old.role == Role::Leader && new.role == Role::Leader && old.hard_state.0 == new.hard_state.0;
        for index in common_index + 1..=log.last_index() {
            let term = log.term_at(index);
            if still_leader {
                violations.push(format!("Leader Append-Only: a leader dropped its entry {index} of term {term:?}"));
            }
            if index <= old.commit || (self.committed_term(index) == term && term.is_some()) {
                violations.push(format!("entry {index} of term {term:?} was committed, and is dropped"));
            }
        }
        log.truncate_after(common_index);
        for index in common_index + 1..=new.last.0 {
            let prev_term = log.last_term();
            let Some(term) = view.term_at(index) else {
                violations.push(format!("its log has a gap at {index}"));
                break;
            };
            log.push(term);
            if term < prev_term || term > new.hard_state.0 {
                violations.push(format!(
                    "in term {} entry {index} of term {term} follows one of term {prev_term}",
                    new.hard_state.0
                ));
            }
            // Of a long log that was read back, the oldest entries are not in memory any more.
            let Some(crc) = view.crc_at(index) else { continue };
            let is_author = new.role == Role::Leader && term == new.hard_state.0;
            violations.extend(self.check_log_matching((index, term), EntryFingerprint { prev_term, crc }, is_author));
        }
        violations
    }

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
            let (term, committed) = (view.term_at(index), self.committed_term(index));
            if term != committed {
                violations.push(format!(
                    "it commits entry {index} of term {term:?}, and term {committed:?} is committed there"
                ));
            }
        }
        if new.commit > max_committed && new.role == Role::Leader {
            violations.extend(self.on_leader_commit(new.hard_state.0, new.commit, view, disk_states));
        } else if new.commit > max_committed {
            violations
                .push(format!("it commits {}, and no leader has committed more than {max_committed}", new.commit));
        }
        violations
    }
}

/// What never goes back within one life.
fn check_monotonic(old: &ReplicaSummary, new: &ReplicaSummary) -> Option<String> {
    let ((old_term, old_vote), (term, vote)) = (old.hard_state, new.hard_state);
    if term < old_term {
        return Some(format!("term went back from {old_term} to {term}"));
    }
    if term == old_term && old_vote.is_some() && vote != old_vote {
        return Some(format!("in term {term} its vote changed from {old_vote:?} to {vote:?}"));
    }
    if new.commit < old.commit {
        return Some(format!("commit went back from {} to {}", old.commit, new.commit));
    }
    if new.compacted.0 < old.compacted.0 {
        return Some(format!("floor went back from {} to {}", old.compacted.0, new.compacted.0));
    }
    let (compacted, commit, last) = (new.compacted.0, new.commit, new.last.0);
    (compacted > commit || commit > last)
        .then(|| format!("floor {compacted} <= commit {commit} <= last {last} does not hold"))
}
