use super::ShardState::{Available, RefusingWrites, Unavailable, UnderReplicated};
use super::*;
use crate::scene::{COMMIT, Scene, TERM};
use ringkv_wire::ring::topology::{NodeState, PoolInfo, StoreReset};

fn one_shard() -> Scene {
    Scene::new(3, 3, 0)
}

fn lags(health: &Health) -> Vec<Option<u64>> {
    health.shards[0].replicas.iter().map(|replica| replica.lag_entries).collect()
}

#[test]
fn intact_clusters_are_healthy() {
    for (nodes, replicas) in [(3, 3), (5, 3), (5, 5), (3, 1), (1, 3)] {
        let scene = Scene::new(nodes, replicas, 4);
        let health = scene.expect(Available, Verdict::Healthy, &[]);
        assert_eq!((health.shards_in(Available).count(), health.shards[0].leader), (16, Some(scene.id(0))));
    }
}

#[test]
fn a_shard_without_a_leader_is_unavailable_although_every_store_answers() {
    let mut scene = one_shard();
    scene.replica(0).role = Role::PreCandidate;
    let health = scene.expect(Unavailable, Verdict::Failing, &[Cause::NoLeader]);
    assert_eq!((health.shards[0].leader, lags(&health)), (None, vec![None; 3]));
}

#[test]
fn a_dead_follower_leaves_its_shard_under_replicated() {
    let mut scene = one_shard();
    scene.kill(scene.id(2));
    let health = scene.expect(UnderReplicated, Verdict::Degraded, &[Cause::NoAnswer]);
    let problem = &health.problems[&Cause::NoAnswer];
    assert_eq!((&problem.stores, &problem.shards), (&[scene.id(2)].into(), &[scene.map.shards[0].id].into()));
    assert_eq!(problem.details, [format!("{}: timed out", scene.id(2))]);
    scene.kill(scene.id(1));
    scene.expect(Unavailable, Verdict::Failing, &[Cause::NoAnswer, Cause::NoQuorum]);
}

#[test]
fn only_the_shards_of_a_dead_store_are_affected() {
    let mut scene = Scene::new(5, 3, 4);
    let dead = StoreId::new(4, 0);
    scene.kill(dead);
    let health = assess(&scene.map, &scene.replies);
    for (info, shard) in scene.map.shards.iter().zip(&health.shards) {
        let expected = match info.stores().position(|store| store == dead) {
            None => Available,
            Some(0) => Unavailable,
            Some(_) => UnderReplicated,
        };
        assert_eq!(shard.state, expected, "{}", shard.id);
    }
    assert_eq!(health.problems[&Cause::NoAnswer].shards, scene.map.shards_on(dead).map(|shard| shard.id).collect());
}

#[test]
fn a_down_node_without_replicas_is_no_problem() {
    let mut scene = Scene::new(2, 1, 0);
    scene.replies.retain(|_, reply| !reply.as_ref().unwrap().shards.is_empty());
    scene.expect(Available, Verdict::Healthy, &[]);
}

#[test]
fn followers_that_answer_only_their_leader_count_toward_its_quorum() {
    let mut scene = one_shard();
    let leader = scene.id(0);
    scene.replies.retain(|&id, _| id == leader);
    scene.expect(UnderReplicated, Verdict::Degraded, &[Cause::NoAnswer]);
}

#[test]
fn a_leader_that_does_not_answer_serves_no_client_here() {
    let mut scene = one_shard();
    scene.kill(scene.id(0));
    scene.expect(Unavailable, Verdict::Failing, &[Cause::NoAnswer, Cause::NoLeader]);
}

#[test]
fn a_leader_that_lost_its_quorum_does_not_count() {
    let mut scene = one_shard();
    scene.view(1).silent_ms = SILENT_MS_MAX + 1;
    scene.expect(UnderReplicated, Verdict::Degraded, &[Cause::Disconnected]);
    scene.view(2).silent_ms = SILENT_MS_MAX + 1;
    assert_eq!(scene.expect(Unavailable, Verdict::Failing, &[Cause::NoQuorum]).shards[0].leader, None);
}

#[test]
fn a_stale_leader_does_not_count_once_a_majority_has_a_newer_term() {
    let mut scene = one_shard();
    scene.replica(1).term += 1;
    scene.expect(UnderReplicated, Verdict::Degraded, &[Cause::Disconnected]);
    scene.replica(2).term += 1;
    scene.expect(Unavailable, Verdict::Failing, &[Cause::NoQuorum]);
}

#[test]
fn the_leader_of_the_newest_term_wins_over_a_stale_one() {
    let mut scene = one_shard();
    scene.lag(1, 7, 0);
    scene.view(1).silent_ms = 5_000;
    let stale = scene.replica(1);
    stale.role = Role::Leader;
    stale.term = TERM - 1;
    let health = scene.expect(UnderReplicated, Verdict::Degraded, &[Cause::StaleLeader]);
    assert_eq!((health.shards[0].leader, lags(&health)), (Some(scene.id(0)), vec![Some(0), Some(7), Some(0)]));
    assert_eq!(health.problems[&Cause::StaleLeader].stores, [scene.id(1)].into());
}

#[test]
fn a_failed_store_neither_follows_nor_leads() {
    let mut scene = one_shard();
    scene.store(1).failed = Some("fsync failed".to_owned());
    let health = scene.expect(UnderReplicated, Verdict::Degraded, &[Cause::Failed]);
    assert_eq!(health.problems[&Cause::Failed].details, [format!("{}: fsync failed", scene.id(1))]);
    scene.store(0).failed = Some("fsync failed".to_owned());
    scene.expect(Unavailable, Verdict::Failing, &[Cause::Failed, Cause::NoQuorum]);
}

#[test]
fn corruption_makes_a_shard_unavailable_only_without_an_intact_replica() {
    let mut scene = one_shard();
    for at in [0, 1] {
        scene.replica(at).corruption = Some("bad block".to_owned());
        let health = scene.expect(UnderReplicated, Verdict::Degraded, &[Cause::Corrupt]);
        assert!(health.problems[&Cause::Corrupt].details[at].ends_with("shard s1.0: bad block"));
    }
    scene.kill(scene.id(2));
    scene.expect(Unavailable, Verdict::Failing, &[Cause::NoAnswer, Cause::Corrupt, Cause::NoIntactReplica]);
    let mut single = Scene::new(1, 1, 0);
    single.replica(0).corruption = Some("bad block".to_owned());
    single.expect(Unavailable, Verdict::Failing, &[Cause::Corrupt, Cause::NoIntactReplica]);
}

#[test]
fn full_disks_stop_writes_on_the_leader_or_on_a_majority() {
    for (full, state, verdict) in [
        (&[1][..], UnderReplicated, Verdict::Degraded),
        (&[0], RefusingWrites, Verdict::Failing),
        (&[1, 2], RefusingWrites, Verdict::Failing),
    ] {
        let mut scene = one_shard();
        full.iter().for_each(|&at| scene.store(at).disk_full = true);
        scene.expect(state, verdict, &[Cause::DiskFull]);
    }
    let mut scene = one_shard();
    scene.store(1).disk_full = true;
    scene.kill(scene.id(2));
    scene.expect(RefusingWrites, Verdict::Failing, &[Cause::NoAnswer, Cause::DiskFull]);
}

#[test]
fn a_store_that_awaits_a_reset_does_not_vote() {
    let mut scene = one_shard();
    scene.store(2).awaiting_reset = true;
    scene.expect(UnderReplicated, Verdict::Degraded, &[Cause::AwaitingReset]);
    scene.store(1).awaiting_reset = true;
    scene.expect(Unavailable, Verdict::Failing, &[Cause::AwaitingReset, Cause::NoQuorum]);
}

#[test]
fn a_dead_node_that_answers_is_named_although_its_shard_has_no_leader() {
    let mut scene = one_shard();
    scene.replica(0).role = Role::PreCandidate;
    let dead = scene.id(2);
    scene.map.nodes[dead.node.0 as usize - 1].state = NodeState::Dead;
    let health = scene.expect(Unavailable, Verdict::Failing, &[Cause::Disconnected, Cause::NoLeader]);
    assert_eq!(health.problems[&Cause::Disconnected].stores, [dead].into());
}

#[test]
fn a_store_that_reaches_no_peer_is_named_although_its_shard_has_no_leader() {
    let mut scene = one_shard();
    scene.replica(0).role = Role::Follower;
    scene.store(2).unlinked_peers = scene.ids(&[0, 1]);
    let health = scene.expect(Unavailable, Verdict::Failing, &[Cause::Disconnected, Cause::NoLeader]);
    assert_eq!(health.problems[&Cause::Disconnected].stores, [scene.id(2)].into());
}

#[test]
fn a_silent_node_is_named_by_its_state_in_the_map() {
    for (state, cause) in [(NodeState::Dead, Cause::Dead), (NodeState::Replaced, Cause::Replaced)] {
        let mut scene = Scene::new(4, 3, 0);
        let silent = scene.id(2);
        scene.kill(silent);
        scene.map.nodes[silent.node.0 as usize - 1].state = state;
        scene.expect(UnderReplicated, Verdict::Degraded, &[cause]);
    }
}

#[test]
fn every_stage_of_a_move_is_healthy() {
    let mut scene = Scene::new(4, 3, 0);
    let spare = *scene.replies.keys().find(|&&store| scene.map.shards_on(store).count() == 0).unwrap();
    scene.start_move(2, spare);
    scene.expect(Available, Verdict::Healthy, &[]);
    scene.host_joining(3);
    scene.replica(0).learners = scene.ids(&[3]);
    scene.view(3).needs_snapshot = true;
    scene.replica(3).rebuilding = true;
    scene.expect(Available, Verdict::Healthy, &[]);

    scene.view(3).needs_snapshot = false;
    scene.replica(3).rebuilding = false;
    scene.replica(0).learners.clear();
    scene.replica(0).voters = scene.ids(&[0, 1, 3]);
    scene.replica(0).outgoing = scene.ids(&[0, 1, 2]);
    scene.expect(Available, Verdict::Healthy, &[]);
    scene.replica(0).outgoing.clear();
    scene.view(2).silent_ms = 60_000;
    scene.expect(Available, Verdict::Healthy, &[]);
}

#[test]
fn a_joint_configuration_needs_both_majorities_and_a_learner_is_in_neither() {
    let mut scene = Scene::new(4, 3, 0);
    let spare = *scene.replies.keys().find(|&&store| scene.map.shards_on(store).count() == 0).unwrap();
    scene.start_move(2, spare);
    scene.host_joining(3);
    scene.replica(0).learners = scene.ids(&[3]);
    [1, 2].into_iter().for_each(|at| scene.kill(scene.id(at)));
    scene.expect(Unavailable, Verdict::Failing, &[Cause::NoAnswer, Cause::NoQuorum]);
    scene.replica(0).learners.clear();
    scene.replica(0).voters = scene.ids(&[0, 1, 3]);
    scene.replica(0).outgoing = scene.ids(&[0, 1, 2]);
    scene.expect(Unavailable, Verdict::Failing, &[Cause::NoAnswer, Cause::NoQuorum]);
}

#[test]
fn a_lost_replica_does_not_vote_through_its_replacement_on_the_same_store() {
    let mut scene = one_shard();
    let reset = scene.id(2);
    scene.map.nodes[reset.node.0 as usize - 1].resets.push(StoreReset { store: 0, epoch: 2, token: 7 });
    scene.view(2).silent_ms = 60_000;
    scene.start_move(2, reset);
    scene.host_joining(3);
    scene.replica(0).learners = scene.ids(&[3]);
    scene.expect(UnderReplicated, Verdict::Degraded, &[Cause::Lost]);
    scene.kill(scene.id(1));
    scene.expect(Unavailable, Verdict::Failing, &[Cause::NoAnswer, Cause::Lost, Cause::NoQuorum]);
}

#[test]
fn a_shard_is_under_replicated_until_it_has_the_replicas_that_the_nodes_allow() {
    let mut scene = Scene::new(3, 1, 0);
    scene.map.pools[0].replicas = 3;
    scene.expect(UnderReplicated, Verdict::Degraded, &[Cause::TooFewReplicas]);
}

#[test]
fn a_meta_group_without_a_quorum_only_degrades_the_cluster() {
    let pool = |id| PoolInfo { id, replicas: 3, shard_bits: 0, eventual: None };
    let mut scene = Scene::with_pools(3, &[pool(0), pool(1)]);
    scene.replica(0).role = Role::PreCandidate;
    let health = scene.expect(Available, Verdict::Degraded, &[Cause::NoMetaQuorum]);
    assert_eq!((health.meta.unwrap().state, health.shards.len()), (Unavailable, 1));
}

#[test]
fn lag_is_measured_against_the_leader() {
    // The follower has applied all that it knows to be committed, so its own report shows no lag.
    let mut scene = one_shard();
    scene.lag(2, 50_000, 30_000);
    let health = scene.expect(UnderReplicated, Verdict::Degraded, &[Cause::Behind]);
    assert_eq!(lags(&health), [Some(0), Some(0), Some(50_000)]);
    // Entries that are received but not applied count too.
    scene.view(2).matched = COMMIT;
    scene.replica(2).commit = COMMIT;
    assert_eq!(lags(&scene.expect(UnderReplicated, Verdict::Degraded, &[Cause::Behind]))[2], Some(50_000));
}

#[test]
fn ordinary_lag_is_healthy() {
    // Steady load, a slow fsync on a busy shard, and the first write after an idle period.
    for (entries, ms) in [(40, 10), (5_000, 300), (1, 900_000)] {
        let mut scene = one_shard();
        scene.lag(1, entries, ms);
        assert_eq!(lags(&scene.expect(Available, Verdict::Healthy, &[]))[1], Some(entries));
    }
}

#[test]
fn time_between_the_reports_is_not_lag() {
    // The follower reported 3 s before the leader, and has kept up since.
    let mut scene = one_shard();
    scene.lag(1, 20_000, 3_000);
    scene.view(1).matched = COMMIT;
    // The other follower reported after the leader, which was new and had no reply from it yet.
    scene.view(2).matched = 0;
    let later = scene.replica(2);
    later.commit = COMMIT + 500;
    later.applied = COMMIT + 500;
    assert_eq!(lags(&scene.expect(Available, Verdict::Healthy, &[])), [Some(0); 3]);
}

#[test]
fn a_replica_that_is_being_rebuilt_does_not_count() {
    let mut scene = one_shard();
    scene.view(1).needs_snapshot = true;
    scene.expect(UnderReplicated, Verdict::Degraded, &[Cause::Rebuilding]);
    scene.replica(0).rebuilding = true;
    scene.expect(Unavailable, Verdict::Failing, &[Cause::Rebuilding]);
}

#[test]
fn a_shard_without_replicas_is_unavailable() {
    Scene::new(0, 3, 0).expect(Unavailable, Verdict::Failing, &[Cause::NoQuorum]);
}

#[test]
fn a_split_is_no_fault_until_it_is_stuck() {
    let mut scene = one_shard();
    scene.start_split(scene.map.shards[0].id);
    let mut health = scene.expect(Available, Verdict::Healthy, &[]);
    assert_eq!(Vec::from_iter(health.shards.iter().map(|shard| (shard.is_forming, shard.leader))), [(true, None); 2]);
    health.mark_stuck(|shard| shard == scene.map.shards[2].id);
    assert_eq!(health.verdict(), Verdict::Failing);
    assert_eq!(health.problems[&Cause::SplitStuck].shards, [scene.map.shards[2].id].into());

    // The children serve, although one store has not created them yet.
    let mut serving = Scene::with_map(scene.map.clone());
    serving.store(2).shards.truncate(1);
    assert!(!serving.expect(Available, Verdict::Healthy, &[]).shards[0].is_forming);

    scene.kill(scene.id(2));
    scene.expect(UnderReplicated, Verdict::Degraded, &[Cause::NoAnswer]);
    scene.kill(scene.id(1));
    scene.expect(Unavailable, Verdict::Failing, &[Cause::NoAnswer, Cause::NoQuorum, Cause::SplitStuck]);
}

#[test]
fn silent_store_is_explained_by_its_followers_and_by_gossip() {
    use ringkv_wire::store_status::{GossipMember, GossipState, GossipView};
    let mut scene = one_shard();
    let StoreId { node, store } = scene.id(0);
    scene.kill(scene.id(0));
    let health = scene.expect(Unavailable, Verdict::Failing, &[Cause::NoAnswer, Cause::NoLeader]);
    assert!(health.problems[&Cause::NoLeader].details[0].contains("only from this machine"));
    let address = "db1:7400".parse().unwrap();
    let state = GossipState::Alive;
    let member = GossipMember { address, boot: 1, failed_stores: vec![store], node, phi: None, state };
    scene.store(1).gossip = Some(GossipView { counters: Default::default(), nodes: vec![member], stopped: None });
    scene.expect(Unavailable, Verdict::Failing, &[Cause::Failed, Cause::NoLeader]);
}

#[test]
fn shard_of_a_degraded_cluster_must_fail_in_two_assessments() {
    let mut scene = Scene::new(3, 3, 0);
    scene.kill(scene.id(2));
    let degraded = scene.survey().health;
    scene.store(0).shards.iter_mut().for_each(|replica| replica.role = Role::Follower);
    let electing = scene.survey().health;
    assert!(!degraded.is_confirmed_by(None) && !electing.is_confirmed_by(Some(&degraded)));
    assert!(degraded.is_confirmed_by(Some(&electing)) && electing.is_confirmed_by(Some(&electing)));
}
