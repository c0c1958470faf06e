//! The group reconciler: compares a group's configuration with the replicas that the cluster map wants, and returns the
//! leader's next step.
//!
//! The reconciler keeps no state. A new leader continues a change by calling it again, and a new target cancels a
//! change. New replicas catch up as learners (dissertation §4.2.1) and are promoted by joint consensus (Raft §6). See
//! `docs/design/cluster.md`.

use super::{MS, ProgressState, Raft};
use ringkv_wire::ids::{MemberId, Now};
use ringkv_wire::msg::config::{Configuration, MEMBERS_MAX};
use std::cmp::Reverse;

/// Maximum number of wanted replicas. A joint configuration must have room for an old and a new set.
const WANTED_MAX: usize = MEMBERS_MAX / 2;
/// A follower that lacks more committed entries than this has not caught up.
const LAG_ENTRIES_MAX: u64 = 1024;
/// A follower that has been silent for longer than this has not caught up, even if the group is idle.
const SILENCE_NS_MAX: u64 = 300 * MS;

/// The voters that one revision of the cluster map wants a group to have.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Target {
    revision: u64,
    /// Sorted and without duplicates.
    wanted: Vec<MemberId>,
}

/// The error of [`Target::new`]. It holds the number of distinct replicas that were given.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a Raft group cannot have {0} voters; choose 1 to {WANTED_MAX} replicas")]
pub struct TargetError(pub usize);

impl Target {
    /// Creates a target. Order and duplicates in `wanted` have no meaning. The caller must raise `revision` whenever it
    /// changes the wanted replicas.
    ///
    /// # Errors
    /// [`TargetError`] unless `wanted` has 1 to 127 distinct replicas.
    pub fn new(revision: u64, wanted: &[MemberId]) -> Result<Target, TargetError> {
        let mut wanted = wanted.to_vec();
        wanted.sort_unstable();
        wanted.dedup();
        if !(1..=WANTED_MAX).contains(&wanted.len()) {
            return Err(TargetError(wanted.len()));
        }
        Ok(Target { revision, wanted })
    }
}

/// The next step toward a [`Target`]. The caller may skip or repeat any step.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReconcileStep {
    /// Nothing can be done now: this replica does not lead, a change is in progress, or a replica is catching up.
    Wait,
    /// The target is older than the group's configuration. The caller needs a newer cluster map.
    FetchMap,
    /// The caller proposes this configuration with [`Input::Propose`](super::Input::Propose).
    Propose(Configuration),
    /// The leader is being removed. The caller passes this voter to
    /// [`Input::TransferLeader`](super::Input::TransferLeader).
    TransferLeader(MemberId),
    /// The group has committed the target. While the target's revision is the latest, replicas outside the target may
    /// be deleted.
    Settled,
}

impl Raft {
    /// Returns the next step that moves this group toward `target`. The call changes nothing.
    ///
    /// ```
    /// use ringkv_core::effects::Effects;
    /// use ringkv_core::raft::{Input, Raft, ReconcileStep, Target};
    /// use ringkv_wire::{checksum, entry::EntryKind, ids::Now};
    ///
    /// fn advance(raft: &mut Raft, target: &Target, now: Now, random: u64, token: u64, out: &mut Effects) {
    ///     let input = match raft.reconcile(target, now) {
    ///         ReconcileStep::Propose(config) => {
    ///             let mut body = Vec::new();
    ///             config.encode(&mut body);
    ///             let body_crc = checksum(&body);
    ///             Input::Propose { kind: EntryKind::Configuration, body: body.into(), body_crc, token }
    ///         }
    ///         ReconcileStep::TransferLeader(to) => Input::TransferLeader { to: Some(to) },
    ///         ReconcileStep::Wait | ReconcileStep::FetchMap | ReconcileStep::Settled => return,
    ///     };
    ///     raft.step(now, random, input, out);
    /// }
    /// ```
    pub fn reconcile(&self, target: &Target, now: Now) -> ReconcileStep {
        if !self.can_reconfigure() || self.leader_state.transfer.is_some() {
            return ReconcileStep::Wait;
        }
        let (config_index, config) = self.active_config();
        let min_matched = self.commit.saturating_sub(LAG_ENTRIES_MAX).max(*config_index);
        let mut peers: Vec<_> = self.leader_state.peers.iter().collect();
        peers.retain(|(_, peer)| {
            peer.state == ProgressState::Replicate
                && peer.matched >= min_matched
                && now.boot_ns <= peer.last_contact_ns.saturating_add(SILENCE_NS_MAX)
        });
        peers.sort_by_key(|(_, peer)| Reverse((peer.matched, peer.last_contact_ns)));
        let caught_up: Vec<_> = peers.into_iter().map(|(&member, _)| member).collect();
        next_step(config, target, self.me, &caught_up)
    }
}

/// Returns the step from the committed `config` toward `target`. `caught_up` lists followers, most up to date first.
fn next_step(config: &Configuration, target: &Target, leader: MemberId, caught_up: &[MemberId]) -> ReconcileStep {
    let is_voter = |member: MemberId| config.voters.contains(&member);
    if !config.outgoing.is_empty() {
        if is_voter(leader) {
            return ReconcileStep::Propose(Configuration { outgoing: Vec::new(), ..config.clone() });
        }
        let successor = caught_up.iter().copied().find(|&member| is_voter(member));
        return successor.map_or(ReconcileStep::Wait, ReconcileStep::TransferLeader);
    }
    // An old target may want a replica that has been deleted since.
    if target.revision < config.revision {
        return ReconcileStep::FetchMap;
    }
    let revision = target.revision;
    let wanted = &target.wanted;
    let learners: Vec<_> = wanted.iter().copied().filter(|&member| !is_voter(member)).collect();
    // Each revision begins with an entry that keeps the voters. Only a replica that has stored it counts as caught up,
    // so one that has failed just before the change does not.
    if config.revision < revision || !is_same_set(&config.learners, &learners) {
        return ReconcileStep::Propose(Configuration { revision, learners, ..config.clone() });
    }
    if !is_same_set(&config.voters, wanted) {
        // A joint configuration commits nothing, and cannot be left, without a majority of the new voters.
        let is_ready = |member: &MemberId| *member == leader || caught_up.contains(member);
        if !learners.iter().all(is_ready) || wanted.iter().filter(|member| is_ready(member)).count() <= wanted.len() / 2
        {
            return ReconcileStep::Wait;
        }
        let voters = wanted.clone();
        let outgoing = config.voters.clone();
        return ReconcileStep::Propose(Configuration { revision, voters, learners: Vec::new(), outgoing });
    }
    ReconcileStep::Settled
}

fn is_same_set(a: &[MemberId], b: &[MemberId]) -> bool {
    a.iter().all(|member| b.contains(member)) && b.iter().all(|member| a.contains(member))
}

#[cfg(test)]
mod tests {
    use super::ReconcileStep::{FetchMap, Propose, Settled, TransferLeader, Wait};
    use super::*;
    use ringkv_wire::ids::StoreId;

    fn member(node: u32) -> MemberId {
        MemberId::initial(StoreId::new(node, 0))
    }

    fn members(nodes: &[u32]) -> Vec<MemberId> {
        nodes.iter().map(|&node| member(node)).collect()
    }

    fn config(revision: u64, voters: &[u32], learners: &[u32], outgoing: &[u32]) -> Configuration {
        Configuration { revision, voters: members(voters), learners: members(learners), outgoing: members(outgoing) }
    }

    /// Returns the step of the leader on node 1.
    fn step(config: &Configuration, (revision, wanted): (u64, &[u32]), caught_up: &[u32]) -> ReconcileStep {
        next_step(config, &Target::new(revision, &members(wanted)).unwrap(), member(1), &members(caught_up))
    }

    #[test]
    fn move_adds_a_learner_then_enters_and_leaves_a_joint_configuration() {
        let target = (5, &[4, 2, 1][..]);
        let path = [
            config(1, &[1, 2, 3], &[], &[]),
            config(5, &[1, 2, 3], &[4], &[]),
            config(5, &[1, 2, 4], &[], &[1, 2, 3]),
            config(5, &[1, 2, 4], &[], &[]),
        ];
        for pair in path.windows(2) {
            assert_eq!(step(&pair[0], target, &[2, 4]), Propose(pair[1].clone()));
        }
        assert_eq!(step(&path[3], target, &[]), Settled);
    }

    #[test]
    fn joint_configuration_waits_for_all_learners_and_a_majority_of_the_new_voters() {
        assert_eq!(step(&config(5, &[1, 2, 3], &[4, 5], &[]), (5, &[1, 4, 5]), &[2, 3, 4]), Wait);
        assert_eq!(step(&config(5, &[1, 2, 3], &[], &[]), (5, &[1, 3]), &[2]), Wait);
    }

    #[test]
    fn removal_begins_with_an_entry_that_keeps_the_voters() {
        let first = step(&config(1, &[1, 2, 3], &[], &[]), (5, &[1, 3]), &[2, 3]);
        assert_eq!(first, Propose(config(5, &[1, 2, 3], &[], &[])));
    }

    #[test]
    fn outgoing_leader_transfers_to_the_best_incoming_voter() {
        let joint = config(5, &[2, 4, 5], &[], &[1, 2, 3]);
        assert_eq!(step(&joint, (5, &[2, 4, 5]), &[3, 4, 2]), TransferLeader(member(4)));
        assert_eq!(step(&joint, (5, &[2, 4, 5]), &[3]), Wait);
    }

    #[test]
    fn joint_configuration_is_left_with_its_own_revision() {
        for revision in [4, 6] {
            let next = step(&config(5, &[1, 4], &[], &[1, 2]), (revision, &[1, 2]), &[]);
            assert_eq!(next, Propose(config(5, &[1, 4], &[], &[])));
        }
    }

    #[test]
    fn cancelled_move_commits_its_revision_and_fences_the_old_target() {
        let cancelled = config(6, &[1, 2, 3], &[], &[]);
        for learners in [&[4][..], &[]] {
            assert_eq!(step(&config(5, &[1, 2, 3], learners, &[]), (6, &[1, 2, 3]), &[4]), Propose(cancelled.clone()));
        }
        assert_eq!(step(&cancelled, (5, &[1, 2, 4]), &[2, 3, 4]), FetchMap);
    }

    #[test]
    fn target_needs_1_to_127_replicas() {
        assert_eq!(Target::new(1, &[]), Err(TargetError(0)));
        assert_eq!(Target::new(1, &members(&(1..=128).collect::<Vec<_>>())), Err(TargetError(128)));
        assert_eq!(Target::new(1, &members(&[2, 1, 2])), Target::new(1, &members(&[1, 2])));
    }
}
