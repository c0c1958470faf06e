//! Assertions on each step of a replica.
//!
//! They compare the replica only with itself, so they hold whatever its peers send. Release builds run those that cost
//! one comparison: a replica that breaks them must stop before it loses a write.

use super::{Raft, Role, quorum};
use crate::effects::Effects;
use ringkv_wire::ids::MemberId;
use ringkv_wire::msg::peer::PeerBody;

/// The state of a replica, and the lengths of its effect lists, at the start of a step.
pub(super) struct BeforeStep {
    term: u64,
    vote: Option<MemberId>,
    commit: u64,
    last_index: u64,
    sent: usize,
    applied: usize,
    rejected: usize,
}

impl BeforeStep {
    pub fn new(raft: &Raft, out: &Effects) -> BeforeStep {
        BeforeStep {
            term: raft.term,
            vote: raft.vote,
            commit: raft.commit,
            last_index: raft.last_index(),
            sent: out.send.len(),
            applied: out.apply.len(),
            rejected: out.rejected.len(),
        }
    }

    /// Asserts that the step has kept the invariants.
    pub fn check(&self, raft: &Raft, out: &Effects) {
        assert!(raft.term >= self.term, "the term must not decrease");
        assert!(raft.term > self.term || self.vote.is_none() || raft.vote == self.vote, "a term has only one vote");
        assert!(raft.commit >= self.commit, "the commit index must not decrease");
        assert!(raft.compacted().0 <= raft.commit, "only committed entries may be compacted");
        assert!(raft.unstable.durable_index() <= raft.last_index(), "a removed entry must not count as durable");
        if cfg!(debug_assertions) {
            assert!(raft.log.last_term() <= raft.term, "the log must not have a later term than the replica");
            self.check_effects(raft, out);
            if raft.role == Role::Leader {
                self.check_leader(raft);
            }
        }
    }

    fn check_effects(&self, raft: &Raft, out: &Effects) {
        for (_, message) in &out.send[self.sent..] {
            let is_promise = matches!(
                message.body,
                PeerBody::Vote { .. }
                    | PeerBody::VoteReply { granted: true }
                    | PeerBody::AppendReply { accepted: true, .. }
            );
            assert!(!is_promise, "{message:?} must wait until its state is durable");
        }
        for (committed, distance) in out.apply[self.applied..].iter().zip(1..) {
            assert_eq!(committed.entry.index, self.commit + distance, "entries must be applied in index order");
        }
        if out.rejected.len() > self.rejected {
            assert_eq!(raft.last_index(), self.last_index, "a rejected proposal must not reach the log");
        }
    }

    fn check_leader(&self, raft: &Raft) {
        assert!(raft.last_index() >= self.last_index, "a leader must only append to its log");
        if raft.commit == self.commit {
            return;
        }
        let has_entry = |member| match raft.leader_state.peers.get(&member) {
            Some(peer) => peer.matched >= raft.commit,
            None => member == raft.me && raft.unstable.durable_index() >= raft.commit,
        };
        assert!(quorum::has_majority(&raft.config().1, has_entry), "a committed entry must be durable on a majority");
        assert_eq!(raft.term_at(raft.commit), Some(raft.term), "a leader must commit through an entry of its term");
    }
}
