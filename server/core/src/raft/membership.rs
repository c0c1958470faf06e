//! The rules for changing a group's configuration by joint consensus (Raft §6; dissertation §4.3).
//!
//! `docs/design/cluster.md` explains their part in a replica move.

use super::{Raft, Role};
use bytes::Bytes;
use ringkv_wire::ids::MemberId;
use ringkv_wire::msg::config::Configuration;
use std::collections::BTreeSet;

impl Raft {
    /// Returns whether this replica leads, and has committed both its active configuration and an entry of its term.
    ///
    /// Until an entry of its term commits, a leader cannot rule out that a configuration of an earlier leader, which it
    /// has never seen, replaces its own.
    pub(super) fn can_reconfigure(&self) -> bool {
        self.role == Role::Leader && self.commit >= self.active_config().0.max(self.leader_state.term_start)
    }

    /// Returns whether the leader may append a configuration entry with this `body`.
    pub(super) fn is_config_change_allowed(&self, body: &Bytes) -> bool {
        let is_valid = |next: Configuration| is_valid_change(&self.active_config().1, &next, self.me);
        self.can_reconfigure() && Configuration::decode(body.clone()).is_ok_and(is_valid)
    }
}

fn set_of(members: &[MemberId]) -> BTreeSet<MemberId> {
    members.iter().copied().collect()
}

/// Returns whether `config` has voters, repeats no member within a list, and has no learner that also votes.
fn is_well_formed(config: &Configuration) -> bool {
    let lists = [&config.voters, &config.outgoing, &config.learners];
    let [voters, outgoing, learners] = lists.map(|list| set_of(list));
    !voters.is_empty()
        && voters.len() + outgoing.len() + learners.len() == lists.iter().map(|list| list.len()).sum::<usize>()
        && learners.is_disjoint(&voters)
        && learners.is_disjoint(&outgoing)
}

/// Returns whether `leader` may follow the committed configuration `current` with `next`.
fn is_valid_change(current: &Configuration, next: &Configuration, leader: MemberId) -> bool {
    let voters = set_of(&current.voters);
    let outgoing = set_of(&current.outgoing);
    let is_next_step = if next.outgoing.is_empty() {
        // An outgoing voter must not receive the entry that ends its vote. If no other replica stored that entry, the
        // voter would neither campaign nor vote for the shorter logs, whose joint configuration may need its vote.
        set_of(&next.voters) == voters && voters.contains(&leader) && set_of(&next.learners).is_disjoint(&outgoing)
    } else {
        outgoing.is_empty() && set_of(&next.outgoing) == voters
    };
    is_next_step && next.revision >= current.revision && is_well_formed(next)
}
