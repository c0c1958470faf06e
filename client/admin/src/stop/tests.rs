use ringkv_wire::ring::topology::{META_POOL, PoolInfo};
use ringkv_wire::store_status::Role;

use super::Danger::*;
use super::*;
use crate::scene::Scene;

/// Assesses the stop of the nodes that host these replicas of the first shard.
fn stop(scene: &Scene, replicas: &[usize]) -> Answer {
    assess(&scene.survey(), &replicas.iter().map(|&at| scene.id(at).node).collect())
}

fn dangers(scene: &Scene, replicas: &[usize]) -> Vec<Danger> {
    stop(scene, replicas).risks.iter().map(|risk| risk.danger).collect()
}

/// Returns a cluster of four nodes, in which replica 3 is about to replace replica 2 of the only shard.
fn moving(mut scene: Scene) -> Scene {
    let spare = scene.replies.keys().copied().find(|&store| scene.map.shards_on(store).next().is_none());
    scene.start_move(2, spare.unwrap());
    scene
}

#[test]
fn a_minority_can_stop_and_a_majority_cannot() {
    for (replicas, tolerated) in [(2, 0), (3, 1), (4, 1), (5, 2)] {
        let scene = Scene::new(5, replicas, 0);
        let all = [0, 1, 2];
        assert_eq!(dangers(&scene, &all[..tolerated]), []);
        let risk = &stop(&scene, &all[..=tolerated]).risks[0];
        assert_eq!((risk.danger, risk.remedy), (NoMajority, if tolerated == 0 { ADD_REPLICAS } else { STOP_FEWER }));
    }
}

#[test]
fn only_the_shards_on_the_node_are_named_if_a_pool_has_one_replica() {
    let scene = Scene::new(4, 1, 3);
    let hosted: Vec<_> = scene.map.shards_on(scene.id(0)).map(|shard| shard.id).collect();
    let risks = stop(&scene, &[0]).risks;
    assert_eq!((risks.len(), risks[0].danger, &risks[0].shards), (1, OnlyReplica, &hosted));
}

#[test]
fn the_meta_group_needs_its_majority_too() {
    let scene = Scene::with_pools(3, &[PoolInfo { id: META_POOL, replicas: 3, shard_bits: 0, eventual: None }]);
    assert_eq!((dangers(&scene, &[1]), dangers(&scene, &[1, 2])), (vec![], vec![NoMetaMajority]));
}

#[test]
fn a_voter_with_any_problem_does_not_count_but_can_stop_itself() {
    type Edit = fn(&mut Scene);
    let edits: [(Cause, Edit); 12] = [
        (Cause::NoAnswer, |scene| scene.kill(scene.id(2))),
        // The leader still hears the store, but kvctl cannot know whether it is intact.
        (Cause::NoAnswer, |scene| _ = scene.replies.remove(&scene.id(2))),
        (Cause::Failed, |scene| scene.store(2).failed = Some("fsync failed".to_owned())),
        (Cause::DiskFull, |scene| scene.store(2).disk_full = true),
        (Cause::Missing, |scene| scene.store(2).shards.clear()),
        (Cause::Corrupt, |scene| scene.replica(2).corruption = Some("bad block".to_owned())),
        (Cause::Rebuilding, |scene| scene.replica(2).rebuilding = true),
        (Cause::Rebuilding, |scene| scene.view(2).needs_snapshot = true),
        (Cause::Disconnected, |scene| scene.view(2).silent_ms = 5_000),
        (Cause::Disconnected, |scene| scene.replica(2).term -= 1),
        (Cause::Disconnected, |scene| scene.replica(2).leader = None),
        (Cause::Behind, |scene| scene.lag(2, LAG_ENTRIES_MAX + 1, LAG_MS_MAX + 1)),
    ];
    for (cause, edit) in edits {
        let mut scene = Scene::new(3, 3, 0);
        edit(&mut scene);
        for other in [0, 1] {
            let risk = &stop(&scene, &[other]).risks[0];
            assert_eq!((risk.danger, risk.remedy), (NoMajority, WAIT), "{cause:?}");
            assert_eq!(risk.not_counted, [(cause, [scene.id(2)].into())].into());
        }
        assert_eq!(dangers(&scene, &[2]), [], "{cause:?}");
    }
}

#[test]
fn a_node_that_is_shutting_down_counts_as_stopped() {
    let mut scene = Scene::new(3, 3, 0);
    scene.store(2).host.as_mut().unwrap().node.as_mut().unwrap().is_stopping = true;
    assert_eq!((dangers(&scene, &[0]), dangers(&scene, &[2])), (vec![NoMajority], vec![]));
}

#[test]
fn the_shutdown_of_another_node_is_worth_a_wait() {
    let mut scene = Scene::new(3, 3, 0);
    scene.store(2).host.as_mut().unwrap().node.as_mut().unwrap().is_stopping = true;
    assert_eq!(stop(&scene, &[0]).risks[0].remedy, WAIT);
}

#[test]
fn a_shard_that_is_about_to_grow_is_worth_a_wait() {
    let mut scene = Scene::new(3, 1, 0);
    scene.map.pools[0].replicas = 3;
    assert_eq!(stop(&scene, &[0]).risks[0].remedy, FINISH_MOVE);
}

#[test]
fn a_write_quorum_of_all_does_not_hide_the_loss_of_a_second_replica() {
    let mut scene = Scene::eventual(3);
    scene.map.keyspaces[0].eventual.as_mut().unwrap().write_quorum = Some(3);
    assert_eq!(stop(&scene, &[0, 1]).risks[0].remedy, STOP_FEWER);
    scene.kill(scene.id(2));
    assert_eq!(stop(&scene, &[0]).risks[0].remedy, WAIT);
}

#[test]
fn only_the_outage_of_a_shard_without_a_spare_replica_can_be_allowed() {
    let is_allowed = |scene: &Scene, replicas: &[usize]| {
        let mut answer = stop(scene, replicas);
        assert!(!answer.is_yes());
        answer.allow_outage();
        assert_eq!(answer.is_yes(), !answer.outages.is_empty());
        answer.is_yes()
    };
    for replicas in [1, 2] {
        let mut scene = Scene::new(3, replicas, 0);
        assert!(is_allowed(&scene, &[0]) && stop(&scene, &[0]).obstacle().is_err());
        // A restart may be the remedy for such a store.
        scene.store(0).failed = Some("fsync failed".to_owned());
        assert!(is_allowed(&scene, &[0]));
        assert!(stop(&scene, &[0]).obstacle().unwrap().unwrap().contains("--allow-outage"));
    }
    let mut scene = Scene::new(3, 3, 0);
    assert!(!is_allowed(&scene, &[0, 1]));
    scene.kill(scene.id(2));
    assert!(!is_allowed(&scene, &[0]));
    scene.kill(scene.id(1));
    assert!(!is_allowed(&scene, &[0]));

    let mut scene = Scene::eventual(3);
    scene.map.keyspaces[0].eventual.as_mut().unwrap().write_quorum = Some(3);
    assert!(is_allowed(&scene, &[0]) && !is_allowed(&scene, &[0, 1]));
    scene.kill(scene.id(2));
    assert!(!is_allowed(&scene, &[0]));
}

#[test]
fn a_missing_status_field_makes_the_answer_no() {
    // The shard tolerates two failures, so it is not enough to leave the store out of the count.
    let mut scene = Scene::new(5, 5, 0);
    let complete = serde_json::to_string(scene.store(2)).unwrap();
    let mut dangers_with = |json: String| {
        scene.replies.insert(scene.id(2), crate::parse_status(&json));
        dangers(&scene, &[1])
    };
    assert_eq!(dangers_with(complete.replace('{', r#"{"added":1,"#).replace(",}", "}")), []);
    for field in ["is_stopping", "host", "failed", "unlinked_peers", "eventual", "leader"] {
        let renamed = complete.replace(&format!("\"{field}\":"), r#""renamed":"#);
        assert_eq!(dangers_with(renamed), [UnreadableStatus], "{field}");
    }
    assert_eq!(dangers_with(complete.replace(r#""host":"#, r#""host":null,"renamed":"#)), [UnreadableStatus]);
}

#[test]
fn ordinary_lag_is_no_risk() {
    for (entries, ms) in [(5_000, 100), (1, 900_000)] {
        let mut scene = Scene::new(3, 3, 0);
        scene.lag(2, entries, ms);
        assert_eq!(dangers(&scene, &[0]), []);
    }
}

#[test]
fn a_node_that_one_leader_does_not_reach_counts_in_no_shard() {
    let mut scene = Scene::new(3, 3, 2);
    scene.view(2).silent_ms = 5_000;
    assert_eq!(stop(&scene, &[1]).risks[0].shards.len(), 4);
}

#[test]
fn a_learner_does_not_count_and_a_joint_configuration_needs_both_majorities() {
    let mut scene = moving(Scene::new(4, 3, 0));
    scene.host_joining(3);
    assert_eq!([&[0][..], &[2, 3], &[0, 3]].map(|replicas| dangers(&scene, replicas)), [[]; 3]);
    assert_eq!(dangers(&scene, &[0, 2]), [NoMajority]);

    let old = scene.ids(&[0, 1, 2]);
    let new = scene.ids(&[0, 1, 3]);
    (0..4).for_each(|at| (scene.replica(at).voters, scene.replica(at).outgoing) = (new.clone(), old.clone()));
    assert_eq!([&[0][..], &[2, 3]].map(|replicas| dangers(&scene, replicas)), [[]; 2]);
    assert_eq!([[0, 2], [0, 3]].map(|replicas| dangers(&scene, &replicas)), [[NoMajority]; 2]);

    // Only the leader has left the joint configuration, so its successor would still need the old majority.
    scene.replica(0).outgoing.clear();
    assert_eq!(dangers(&scene, &[0, 2]), [NoMajority]);
    (1..4).for_each(|at| scene.replica(at).outgoing.clear());
    assert_eq!(dangers(&scene, &[0, 2]), []);
}

#[test]
fn a_group_that_is_about_to_shrink_needs_the_majority_of_its_target() {
    let mut scene = Scene::new(3, 3, 0);
    scene.map.shards[0].replicas[2].role = ReplicaRole::Leaving;
    assert_eq!(stop(&scene, &[1]).risks[0].remedy, FINISH_MOVE);
    assert_eq!(dangers(&scene, &[2]), []);
}

#[test]
fn an_election_silence_and_a_newer_map_make_the_answer_no() {
    let mut scene = Scene::new(3, 3, 0);
    scene.store(1).epoch = scene.map.epoch + 1;
    assert_eq!(dangers(&scene, &[2]), [MapChanging]);
    scene.replica(0).role = Role::Candidate;
    assert_eq!(dangers(&scene, &[2]), [AlreadyUnavailable, MapChanging]);
    scene.replies.clear();
    assert_eq!(dangers(&scene, &[2]), [AlreadyUnavailable]);
}

#[test]
fn an_eventual_shard_needs_the_largest_r_and_w_of_its_keyspaces() {
    for (r, w, tolerated) in [(None, None, 1), (Some(1), Some(1), 2), (Some(1), Some(3), 0), (Some(3), Some(1), 0)] {
        let mut scene = Scene::eventual(3);
        let all = [0, 1, 2];
        let setting = scene.map.keyspaces[0].eventual.as_mut().unwrap();
        setting.read_quorum = r;
        setting.write_quorum = w;
        assert_eq!(dangers(&scene, &all[..tolerated]), []);
        let risk = &stop(&scene, &all[..=tolerated]).risks[0];
        assert_eq!(risk.remedy, if tolerated == 0 { LOWER_QUORUM } else { STOP_FEWER });
        assert!(risk.danger == NoReadWriteQuorum && risk.description.contains("`cache`"), "{risk:?}");
    }
}

#[test]
fn an_eventual_replica_counts_only_if_it_is_intact_established_and_staying() {
    let mut scene = Scene::eventual(3);
    scene.owner(2).clock_skew_ms = 60_000;
    assert_eq!(dangers(&scene, &[0]), []);
    scene.owner(2).damage = Some("a leaf differs".to_owned());
    assert_eq!(dangers(&scene, &[0]), [NoReadWriteQuorum]);
    let scene = moving(Scene::eventual(4));
    assert_eq!((dangers(&scene, &[0]), dangers(&scene, &[2])), (vec![NoReadWriteQuorum], vec![]));
}

#[test]
fn two_replicas_without_a_link_count_as_one() {
    for (from, to) in [(1, 2), (2, 1)] {
        for (mut scene, danger) in [(Scene::new(3, 3, 0), NoMajority), (Scene::eventual(3), NoReadWriteQuorum)] {
            scene.store(from).unlinked_peers = vec![scene.id(to)];
            assert_eq!(dangers(&scene, &[0]), [danger]);
            assert_eq!((dangers(&scene, &[1]), dangers(&scene, &[2])), (vec![], vec![]));
        }
    }
}

#[test]
fn undelivered_writes_are_notes() {
    let mut scene = Scene::eventual(3);
    scene.store(0).eventual.hints = 5;
    scene.owner(1).agreed_ms = None;
    let Answer { risks, notes, .. } = stop(&scene, &[0]);
    assert!(risks.is_empty() && notes[0].contains("holds 5 hints") && notes[1].contains("kvctl repair"), "{notes:?}");
}

#[test]
fn a_node_cannot_stop_during_a_split_of_its_shard() {
    let mut scene = Scene::new(3, 3, 0);
    scene.start_split(scene.map.shards[0].id);
    assert_eq!(Vec::from_iter(stop(&scene, &[1]).risks.iter().map(|risk| risk.danger)), [Danger::Splitting]);
    scene.finish_splits();
    assert!(stop(&scene, &[1]).risks.is_empty());
}
