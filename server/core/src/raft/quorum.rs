//! Quorum calculations. In a joint configuration, a quorum is a majority of each of the two voter sets (Raft §6).

use ringkv_wire::ids::MemberId;
use ringkv_wire::msg::config::Configuration;
use smallvec::SmallVec;

fn voter_sets(config: &Configuration) -> impl Iterator<Item = &[MemberId]> {
    let outgoing = Some(config.outgoing.as_slice()).filter(|outgoing| !outgoing.is_empty());
    [Some(config.voters.as_slice()), outgoing].into_iter().flatten()
}

/// Returns whether `member` is a voter in either voter set.
pub(crate) fn is_voter(config: &Configuration, member: MemberId) -> bool {
    voter_sets(config).flatten().any(|&voter| voter == member)
}

/// Returns all voters, sorted and deduplicated.
pub(super) fn voters(config: &Configuration) -> Vec<MemberId> {
    let mut members: Vec<_> = voter_sets(config).flatten().copied().collect();
    members.sort_unstable();
    members.dedup();
    members
}

/// Returns whether `member` is a voter or a learner.
pub(super) fn is_member(config: &Configuration, member: MemberId) -> bool {
    is_voter(config, member) || config.learners.contains(&member)
}

/// Returns all voters and learners, sorted and deduplicated.
pub(super) fn members(config: &Configuration) -> Vec<MemberId> {
    let mut members = voters(config);
    members.extend(&config.learners);
    members.sort_unstable();
    members.dedup();
    members
}

/// Returns whether the voters for which `granted` is true form a quorum.
pub(crate) fn has_majority(config: &Configuration, granted: impl Fn(MemberId) -> bool) -> bool {
    !config.voters.is_empty()
        && voter_sets(config).all(|set| set.iter().filter(|&&voter| granted(voter)).count() > set.len() / 2)
}

/// Returns the highest value that a quorum has reached, or 0 if there are no voters.
pub(crate) fn quorum_value(config: &Configuration, value: impl Fn(MemberId) -> u64) -> u64 {
    if config.voters.is_empty() {
        return 0;
    }
    let of = |set: &[MemberId]| {
        let mut values: SmallVec<u64, 8> = set.iter().map(|&voter| value(voter)).collect();
        values.sort_unstable();
        values[(values.len() - 1) / 2]
    };
    voter_sets(config).map(of).min().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use ringkv_wire::ids::StoreId;

    fn config(voters: &[u32], outgoing: &[u32]) -> Configuration {
        let of = |nodes: &[u32]| nodes.iter().map(|&n| MemberId::initial(StoreId::new(n, 0))).collect();
        Configuration { voters: of(voters), outgoing: of(outgoing), ..Configuration::default() }
    }

    #[test]
    fn quorum_value_is_the_highest_value_a_majority_reached() {
        let value = |member: MemberId| u64::from(member.store.node.0) * 10;
        assert_eq!(quorum_value(&config(&[1], &[]), value), 10);
        assert_eq!(quorum_value(&config(&[1, 2], &[]), value), 10);
        assert_eq!(quorum_value(&config(&[1, 2, 3], &[]), value), 20);
        assert_eq!(quorum_value(&config(&[1, 2, 3, 4], &[]), value), 20);
        assert_eq!(quorum_value(&config(&[1, 2, 3, 4, 5], &[]), value), 30);
        assert_eq!(quorum_value(&config(&[], &[]), value), 0);
    }

    #[test]
    fn joint_configurations_need_both_majorities() {
        let joint = config(&[4, 5, 6], &[1, 2, 3]);
        assert_eq!(quorum_value(&joint, |member| u64::from(member.store.node.0)), 2);
        assert!(!has_majority(&joint, |member| member.store.node.0 >= 3));
        assert!(has_majority(&joint, |member| (2..=5).contains(&member.store.node.0)));
        assert!(!has_majority(&config(&[], &[1]), |_| true), "a configuration without voters has no quorum");
        assert_eq!(voters(&config(&[1, 2], &[2, 3])).len(), 3);
    }
}
