//! Dead, wiped and corrupt nodes.

use crate::meta::commands::{alter, create, pause};
use crate::meta::model::{Model, REPLACE_AFTER_S, profile};
use ringkv_wire::ids::{Incarnation, NodeId, StoreId};
use ringkv_wire::msg::admin::{AdminReply, Command};
use ringkv_wire::ring::topology::{DEFAULT_POOL, NodeProfile, NodeState, ReplicaRole};

#[test]
fn node_is_evacuated_only_if_it_is_silent_and_gossip_calls_it_down() {
    let mut model = Model::new(4, 2, 16);
    let lost = model.map.shards[1..].iter().filter(|shard| shard.stores().any(|store| store.node.0 == 2)).count();
    let epoch = model.map.epoch;
    for (is_silent, is_down, seconds) in [(true, false, 100), (false, true, 100), (true, true, REPLACE_AFTER_S - 1)] {
        model.stopped.extend(is_silent.then_some(NodeId(2)));
        model.gossip_down.extend(is_down.then_some(NodeId(2)));
        model.run(seconds);
        model.revive(2);
        model.run(2);
        assert_eq!(model.map.epoch, epoch, "silent: {is_silent}, down: {is_down}");
    }
    model.kill(2);
    model.run(REPLACE_AFTER_S + 20);
    model.assert_at_rest();
    assert_eq!((model.map.nodes[1].state, model.replicas_on(2), model.copied), (NodeState::Dead, 0, lost));
    model.revive(2);
    model.run(20);
    model.assert_at_rest();
    assert!(model.replicas_on(2) >= 12);
}

#[test]
fn dead_node_keeps_its_replicas_without_a_spare_node() {
    let mut model = Model::new(3, 1, 16);
    model.kill(3);
    model.run(3 * REPLACE_AFTER_S);
    assert_eq!(model.replicas_on(3), 17);
    assert!(model.plan(Vec::new()).obstacles.iter().any(|obstacle| obstacle.contains("no spare node")));
}

#[test]
fn wiped_node_replaces_its_predecessor_once_that_is_silent() {
    let mut model = Model::new(3, 1, 16);
    let join = Command::Join(NodeProfile { incarnation: Incarnation(99), ..profile(2, 1) });
    assert!(matches!(model.command(join.clone()), AdminReply::Unavailable(_)));
    model.stopped.insert(NodeId(2));
    model.run(4);
    model.apply(join.clone());
    model.apply(join);
    model.run(15);
    model.assert_at_rest();
    assert_eq!(model.map.nodes.iter().map(|node| node.id.0).collect::<Vec<_>>(), [1, 3, 4]);
}

#[test]
fn corrupt_store_is_reset_only_while_its_shards_have_a_majority_elsewhere() {
    let mut model = Model::new(3, 1, 16);
    let first = StoreId::new(1, 0);
    let second = StoreId::new(2, 0);
    model.corrupt.extend([(first, 11), (second, 22)]);
    let epoch = model.map.epoch;
    model.run(3 * REPLACE_AFTER_S);
    assert_eq!(model.map.epoch, epoch);
    assert!(model.plan(Vec::new()).obstacles[0].contains("store n1/0 is corrupt"));
    model.corrupt.remove(&second);
    model.run(15);
    model.assert_at_rest();
    assert_eq!((model.map.last_reset(first).map(|reset| reset.token), model.copied), (Some(11), 16));
}

#[test]
fn move_to_a_node_that_dies_is_cancelled() {
    for steps in 0..6 {
        let mut model = Model::new(3, 1, 16);
        model.apply(Command::Join(profile(4, 1)));
        (0..steps).for_each(|_| model.step());
        model.kill(4);
        model.run(REPLACE_AFTER_S + 20);
        model.assert_at_rest();
        assert_eq!(model.replicas_on(4), 0);
    }
}

#[test]
fn drain_of_a_destination_cancels_no_repair() {
    let mut model = Model::new(5, 1, 16);
    model.holds_moves = true;
    model.kill(5);
    model.run(REPLACE_AFTER_S + 10);
    let mut replicas = model.map.shards[1..].iter().flat_map(|shard| &shard.replicas);
    let joining = replicas.find(|replica| replica.role == ReplicaRole::Joining).expect("a repair runs");
    let destination = joining.store.node;
    model.apply(Command::Drain(destination));
    model.run(2);
    assert!(model.map.shards[1..].iter().all(|shard| shard.wanted().count() == 3));
    model.holds_moves = false;
    model.run(60);
    model.assert_at_rest();
    assert_eq!(model.replicas_on(destination.0), 0);
}

#[test]
fn cancelled_repair_keeps_the_dead_voter_until_another_replaces_it() {
    let mut model = Model::new(5, 1, 16);
    model.holds_moves = true;
    model.kill(5);
    model.run(REPLACE_AFTER_S + 10);
    let mut replicas = model.map.shards[1..].iter().flat_map(|shard| &shard.replicas);
    let joining = *replicas.find(|replica| replica.role == ReplicaRole::Joining).expect("a repair runs");
    model.full.insert(joining.store.node);
    let is_cancelled = |model: &Model| {
        let mut replicas = model.map.shards[1..].iter().flat_map(|shard| &shard.replicas);
        replicas.any(|replica| replica.member() == joining.member() && replica.role == ReplicaRole::Leaving)
    };
    assert!((0..1_000).any(|_| {
        model.step();
        is_cancelled(&model)
    }));
    model.holds_moves = false;
    for _ in 0..1_000 {
        assert!(model.map.shards[1..].iter().all(|shard| shard.wanted().count() == 3));
        model.step();
    }
    model.full.clear();
    model.run(200);
    model.assert_at_rest();
    assert_eq!(model.replicas_on(5), 0);
}

#[test]
fn node_that_is_wiped_again_during_its_rebuild_is_replaced_again() {
    let mut model = Model::new(3, 1, 64);
    for (old, incarnation) in [(3, 98), (4, 99)] {
        model.kill(old);
        model.run(4);
        model.apply(Command::Join(NodeProfile { incarnation: Incarnation(incarnation), ..profile(3, 1) }));
        model.run(2);
        assert!(model.replicas_on(3) > 0 && model.replicas_on(old + 1) > 0, "the rebuild must be in progress");
    }
    model.run(60);
    model.assert_at_rest();
    assert_eq!(model.map.nodes.iter().map(|node| node.id.0).collect::<Vec<_>>(), [1, 2, 5]);
}

#[test]
fn drain_waits_instead_of_lowering_the_replica_count_when_its_spare_node_is_removed() {
    let mut model = Model::new(3, 1, 16);
    for command in [pause(true), Command::Join(profile(4, 1)), Command::Drain(NodeId(1)), Command::Remove(NodeId(4))] {
        model.apply(command);
    }
    model.apply(pause(false));
    model.run(20);
    model.assert_at_rest();
    assert_eq!(model.replicas_on(1), 17);
}

#[test]
fn lost_replicas_are_rebuilt_in_place_even_with_a_spare_node() {
    let mut model = Model::new(4, 1, 16);
    model.corrupt.insert(StoreId::new(2, 0), 11);
    model.run(20);
    model.assert_at_rest();
    assert_eq!(model.copied, 12);
}

#[test]
fn lowering_the_replica_count_drops_the_replicas_of_a_node_that_has_just_died() {
    for replicas in [1, 2] {
        let mut model = Model::new(3, 1, 16);
        model.kill(3);
        model.apply(alter("default", replicas, false));
        model.run(REPLACE_AFTER_S / 2);
        for shard in &model.map.shards[1..] {
            assert!(
                shard.replicas.len() == usize::from(replicas) && shard.stores().all(|store| store.node.0 != 3),
                "{shard:?}"
            );
        }
    }
}

#[test]
fn default_pool_is_deleted_once_it_has_neither_a_keyspace_nor_a_majority() {
    for is_dropped_first in [false, true] {
        let mut model = Model::new(4, 1, 8);
        model.apply(alter("default", 1, false));
        model.run(30);
        let drop = Command::DropKeyspace { name: "default".into(), id: None };
        if is_dropped_first {
            model.apply(drop.clone())
        } else {
            model.kill(2)
        }
        model.run(REPLACE_AFTER_S + 20);
        assert_eq!(model.map.shard_count(DEFAULT_POOL), 8);
        assert!(matches!(model.command(Command::Remove(NodeId(2))), AdminReply::Refused(_)));

        if is_dropped_first {
            model.kill(2)
        } else {
            model.apply(drop)
        }
        model.run(REPLACE_AFTER_S + 20);
        assert!(model.map.pool(DEFAULT_POOL).is_none());
        model.apply(Command::Remove(NodeId(2)));
        [1, 3].into_iter().for_each(|node| model.apply(Command::Drain(NodeId(node))));
        assert!(matches!(model.command(Command::Drain(NodeId(4))), AdminReply::Refused(_)));
        [1, 3].into_iter().for_each(|node| model.apply(Command::Activate(NodeId(node))));
        model.apply(create("default", None, None));
        model.run(10);
        model.assert_at_rest();
        assert_eq!((model.map.pools[1].id, model.map.pools[1].replicas), (2, 3));
    }
}

#[test]
fn unused_default_pool_survives_a_short_outage_and_the_loss_of_a_minority() {
    let mut model = Model::new(4, 1, 8);
    model.apply(Command::DropKeyspace { name: "default".into(), id: None });
    [2, 3].into_iter().for_each(|node| model.kill(node));
    model.run(REPLACE_AFTER_S - 2);
    model.revive(3);
    model.run(REPLACE_AFTER_S + 20);
    model.assert_at_rest();
    assert_eq!((model.map.shard_count(DEFAULT_POOL), model.replicas_on(2)), (8, 0));
}

#[test]
fn move_is_cancelled_only_if_its_destination_keeps_reporting_a_full_disk() {
    for keeps_reporting in [false, true] {
        let mut model = Model::new(3, 1, 16);
        model.apply(pause(true));
        model.apply(Command::Join(profile(4, 1)));
        model.apply(pause(false));
        let arrivals = |model: &Model| {
            let wanted = model.map.shards[1..].iter().flat_map(|shard| shard.wanted());
            wanted.filter(|replica| replica.store.node == NodeId(4)).count()
        };
        // The moves that start in the last step cannot end without these voters.
        let earlier = arrivals(&model);
        assert!((0..100).any(|_| {
            model.step();
            arrivals(&model) > earlier
        }));
        model.stopped.extend([2, 3].map(NodeId));
        let started = arrivals(&model);
        model.full.insert(NodeId(4));
        model.step();
        model.stopped.extend((!keeps_reporting).then_some(NodeId(4)));
        model.run(7);
        assert_eq!(arrivals(&model) < started, keeps_reporting);
    }
}
