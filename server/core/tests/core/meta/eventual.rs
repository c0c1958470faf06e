//! Eventual pools: their commands, their moves, and the removal of nodes that may hold undelivered writes.

use crate::meta::commands::{alter, create, pause};
use crate::meta::model::{Model, REPLACE_AFTER_S, profile};
use ringkv_wire::eventual::{EventualPool, EventualSetting, Resolve};
use ringkv_wire::ids::{NodeId, ShardId, StoreId};
use ringkv_wire::msg::admin::{AdminReply, Command};
use ringkv_wire::ring::hash::Routing;
use ringkv_wire::ring::topology::ReplicaRole::{self, Joining, Leaving, Staying};
use ringkv_wire::ring::topology::{NodeProfile, NodeState, ShardInfo, ShardState};

/// The first shard of the first pool that a test creates.
const SHARD: ShardId = ShardId::new(2, 0);

pub fn create_eventual(name: &str, replicas: Option<u8>, shards: u32, (r, w): (Option<u8>, Option<u8>)) -> Command {
    let eventual = Some(EventualSetting { resolve: Resolve::Set, read_quorum: r, write_quorum: w });
    let name = name.into();
    let shards = Some(shards);
    Command::CreateKeyspace { name, routing: Routing::Whole, replicas, shards, watch_ms: None, eventual }
}

fn set_quorums(name: &str, read_quorum: Option<u8>, write_quorum: Option<u8>) -> Command {
    Command::SetQuorums { name: name.into(), read_quorum, write_quorum }
}

/// Returns a cluster with one store per node, whose keyspace `carts` has only [`SHARD`].
pub fn with_one_shard(nodes: u32, replicas: u8) -> Model {
    let mut model = Model::new(nodes, 1, 4);
    model.apply(create_eventual("carts", Some(replicas), 1, (None, None)));
    model
}

fn shard(model: &Model) -> ShardInfo {
    model.map.shard(SHARD).expect("the pool exists").clone()
}

fn nodes_in(model: &Model, role: ReplicaRole) -> Vec<u32> {
    let replicas = shard(model).replicas.into_iter().filter(|replica| replica.role == role);
    let mut nodes: Vec<u32> = replicas.map(|replica| replica.store.node.0).collect();
    nodes.sort_unstable();
    nodes
}

fn pool(model: &Model) -> EventualPool {
    model.map.eventual_pool(SHARD).expect("the pool is eventual")
}

fn damage(model: &mut Model, node: u32) {
    let replica = shard(model).replicas.into_iter().find(|replica| replica.store.node.0 == node);
    model.damaged.insert((SHARD, replica.expect("the node has a replica").member()));
}

/// Drains a node of [`SHARD`] while no pull completes, and returns the leaving node and the joining one.
fn start_stalled_move(model: &mut Model) -> (u32, u32) {
    let leaving = nodes_in(model, Staying)[0];
    model.stalled.extend(model.map.nodes.iter().map(|node| node.id));
    model.apply(Command::Drain(NodeId(leaving)));
    model.run(5);
    assert_eq!(nodes_in(model, Leaving), [leaving]);
    (leaving, nodes_in(model, Joining)[0])
}

#[track_caller]
pub fn assert_refused(model: &mut Model, command: Command, cause: &str) {
    let before = model.map.clone();
    let reply = model.command(command.clone());
    assert!(matches!(&reply, AdminReply::Refused(reason) if reason.contains(cause)), "{command:?}: {reply:?}");
    assert_eq!(model.map, before, "{command:?}");
}

#[test]
fn keyspaces_share_only_pools_of_their_mode() {
    let mut model = Model::new(3, 1, 4);
    model.apply(create_eventual("a", None, 4, (None, None)));
    assert_eq!(pool(&model), EventualPool { created_epoch: model.map.epoch, owners: 3 });
    assert_eq!((shard(&model).state, shard(&model).replicas[0].id.0), (ShardState::Settled, model.map.epoch));
    model.apply(create_eventual("b", Some(3), 4, (Some(1), Some(3))));
    model.apply(create_eventual("c", Some(2), 4, (None, None)));
    model.apply(create("d", Some(2), Some(4)));
    assert_eq!(model.map.keyspaces.iter().map(|keyspace| keyspace.pool).collect::<Vec<_>>(), [1, 2, 2, 3, 4]);
    model.apply(set_quorums("b", None, Some(1)));
    let setting = EventualSetting { resolve: Resolve::Set, read_quorum: None, write_quorum: Some(1) };
    assert_eq!(model.map.keyspace("b").unwrap().eventual, Some(setting));
}

#[test]
fn invalid_settings_are_refused() {
    let mut model = Model::new(2, 1, 4);
    model.apply(create_eventual("a", None, 4, (None, None)));
    model.apply(create_eventual("b", None, 4, (None, Some(2))));
    let with = |routing, watch_ms| {
        let eventual = Some(EventualSetting { resolve: Resolve::Lww, read_quorum: None, write_quorum: None });
        Command::CreateKeyspace { name: "c".into(), routing, replicas: None, shards: None, watch_ms, eventual }
    };
    for (command, cause) in [
        (create_eventual("c", None, 4, (Some(0), None)), "R must be between 1 and"),
        (create_eventual("c", Some(1), 4, (None, Some(2))), "W must be between 1 and"),
        (create_eventual("c", None, 4, (None, Some(3))), "W = 3 needs 3 active nodes"),
        (with(Routing::HashTag, None), "whole key"),
        (with(Routing::Whole, Some(1000)), "cannot be watched"),
        (Command::WatchKeyspace { name: "a".into(), retention_ms: Some(1000) }, "cannot be watched"),
        (set_quorums("a", Some(4), None), "R must be between 1 and"),
        (set_quorums("a", Some(1), Some(0)), "W must be between 1 and"),
        (set_quorums("a", Some(3), None), "R = 3 needs 3 active nodes"),
        (set_quorums("default", Some(1), None), "is strong"),
        (set_quorums("nothing", None, None), "does not exist"),
        (alter("a", 1, true), "keyspace alter b -w 1"),
    ] {
        assert_refused(&mut model, command, cause);
    }
}

#[test]
fn pool_is_created_while_a_node_is_down() {
    let mut model = Model::new(3, 1, 4);
    model.kill(3);
    model.run(5);
    model.apply(create_eventual("carts", None, 1, (None, None)));
    assert_eq!(nodes_in(&model, Staying), [1, 2, 3]);
}

#[test]
fn owner_count_rises_with_the_last_shard_and_falls_only_with_the_replica_count() {
    let mut model = Model::new(1, 1, 4);
    model.apply(create_eventual("carts", None, 8, (None, None)));
    for node in [2, 3] {
        model.stalled.insert(NodeId(node));
        model.apply(Command::Join(profile(node, 1)));
        model.run(10);
        assert_eq!(u32::from(pool(&model).owners), node - 1);
        model.stalled.clear();
        model.run(20);
        assert_eq!(u32::from(pool(&model).owners), node);
    }
    model.apply(pause(true));
    damage(&mut model, 1);
    model.run(2);
    assert_eq!((nodes_in(&model, Staying), pool(&model).owners), (vec![2, 3], 3));
    model.apply(alter("carts", 1, false));
    assert_eq!(pool(&model).owners, 1);
}

#[test]
fn move_waits_for_the_joining_replica_and_no_drain_cancels_it() {
    let mut model = with_one_shard(5, 3);
    let (leaving, joining) = start_stalled_move(&mut model);
    let moving = shard(&model);
    // The other stores' reports do not count, and neither does one of an earlier revision.
    for store in moving.stores() {
        model.extra_settled.push((store, SHARD, moving.revision - u64::from(store.node.0 == joining)));
    }
    model.apply(Command::Activate(NodeId(leaving)));
    model.apply(Command::Drain(NodeId(joining)));
    model.run(2 * REPLACE_AFTER_S);
    assert_eq!(shard(&model), moving);
    model.apply(pause(true));
    model.stalled.clear();
    model.run(2);
    assert!(nodes_in(&model, Staying).contains(&joining) && shard(&model).state == ShardState::Settled);
}

#[test]
fn removal_without_a_successor_waits_for_every_staying_replica() {
    let mut model = with_one_shard(3, 3);
    model.stalled.extend([1, 2, 3].map(NodeId));
    model.apply(alter("carts", 2, false));
    model.run(2);
    for node in nodes_in(&model, Staying) {
        assert_eq!(nodes_in(&model, Leaving).len(), 1);
        model.stalled.remove(&NodeId(node));
        model.run(2);
    }
    model.assert_at_rest();
}

#[test]
fn leaving_replica_stays_if_the_replica_that_should_take_over_fails() {
    let mut model = with_one_shard(4, 3);
    let before = nodes_in(&model, Staying);
    let (_, joining) = start_stalled_move(&mut model);
    let revision = shard(&model).revision;
    model.kill(joining);
    model.run(REPLACE_AFTER_S + 2);
    assert_eq!((nodes_in(&model, Staying), shard(&model).state), (before, ShardState::Settled));
    assert!(shard(&model).revision > revision);

    let mut model = with_one_shard(3, 2);
    model.stalled.extend([1, 2, 3].map(NodeId));
    model.apply(alter("carts", 1, false));
    model.run(2);
    let staying = nodes_in(&model, Staying);
    let leaving = nodes_in(&model, Leaving);
    model.kill(staying[0]);
    model.run(REPLACE_AFTER_S + 2);
    assert_eq!((nodes_in(&model, Staying), shard(&model).replicas.len()), (leaving, 1));
}

#[test]
fn failed_replicas_of_a_moving_shard_are_unlisted_together() {
    let mut model = with_one_shard(7, 3);
    let (leaving, joining) = start_stalled_move(&mut model);
    model.apply(Command::Activate(NodeId(leaving)));
    let staying = nodes_in(&model, Staying);
    [leaving, staying[0]].into_iter().for_each(|node| model.kill(node));
    model.run(REPLACE_AFTER_S - 2);
    assert_eq!(shard(&model).replicas.len(), 4);
    model.run(4);
    assert_eq!(
        [Staying, Joining, Leaving].map(|role| nodes_in(&model, role)),
        [vec![staying[1]], vec![joining], vec![]]
    );
    let running = model.plan(Vec::new()).running;
    assert_eq!(running.iter().find(|step| step.shard == SHARD).unwrap().reason, "missing");
}

#[test]
fn no_replica_is_unlisted_while_no_established_one_serves() {
    let mut model = with_one_shard(5, 1);
    let (leaving, joining) = start_stalled_move(&mut model);
    let moving = shard(&model);
    for node in [leaving, joining] {
        model.kill(node);
        model.run(2 * REPLACE_AFTER_S);
        assert_eq!(shard(&model), moving);
    }
}

#[test]
fn failed_replica_stays_listed_if_the_other_one_stops_just_before_the_repair() {
    let mut model = with_one_shard(7, 2);
    let before = nodes_in(&model, Staying);
    model.kill(before[0]);
    model.run(REPLACE_AFTER_S - 1);
    model.kill(before[1]);
    model.run(3);
    assert_eq!(nodes_in(&model, Leaving), [before[0]]);
}

#[test]
fn one_live_replica_repairs_its_shard_unless_too_many_nodes_are_down() {
    for (nodes, is_repaired) in [(6, true), (5, false)] {
        let mut model = with_one_shard(nodes, 3);
        let before = nodes_in(&model, Staying);
        before[..2].iter().for_each(|&node| model.kill(node));
        model.run(3 * REPLACE_AFTER_S);
        let after = nodes_in(&model, Staying);
        assert_eq!((after.len(), after.contains(&before[2])), (3, true));
        assert!(before[..2].iter().all(|node| after.contains(node) != is_repaired), "{before:?} {after:?}");
    }
}

#[test]
fn dead_node_keeps_its_replica_without_a_spare_node() {
    let mut model = with_one_shard(3, 3);
    let before = shard(&model);
    model.kill(3);
    model.run(3 * REPLACE_AFTER_S);
    assert_eq!(shard(&model), before);
}

#[test]
fn drain_of_a_node_that_is_down_does_not_wait_for_the_replacement_delay() {
    let mut model = with_one_shard(4, 3);
    let node = nodes_in(&model, Staying)[0];
    model.kill(node);
    model.apply(Command::Drain(NodeId(node)));
    model.run(REPLACE_AFTER_S / 2);
    assert_eq!(model.replicas_on(node), 0);
    model.assert_at_rest();
}

#[test]
fn damaged_replicas_are_rebuilt_on_their_stores_from_an_intact_one() {
    let mut model = with_one_shard(3, 3);
    let before = shard(&model);
    model.kill(3);
    model.run(5);
    [1, 2].into_iter().for_each(|node| damage(&mut model, node));
    model.run(5);
    assert_eq!(shard(&model), before);
    assert!(model.plan(Vec::new()).obstacles.iter().any(|obstacle| obstacle.contains("2 damaged replicas")));
    model.revive(3);
    model.run(10);
    model.assert_at_rest();
    let is_new = |store: StoreId| model.map.replica_on(&shard(&model), store).unwrap().id.0 > before.revision;
    assert_eq!(([1, 2, 3].map(|node| is_new(StoreId::new(node, 0))), model.copied), ([true, true, false], 2));
}

#[test]
fn shard_without_an_intact_replica_does_not_move() {
    let mut model = with_one_shard(4, 1);
    let before = shard(&model);
    let node = nodes_in(&model, Staying)[0];
    damage(&mut model, node);
    model.apply(alter("carts", 2, false));
    model.apply(Command::Drain(NodeId(node)));
    model.run(10);
    assert_eq!(shard(&model), before);
    let plan = model.plan(Vec::new());
    assert!(plan.pending.is_empty() && plan.obstacles[0].contains("damaged"), "{plan:?}");
}

#[test]
fn damaged_replica_is_rebuilt_once_a_joining_one_has_become_established() {
    let mut model = with_one_shard(3, 1);
    model.stalled.extend([1, 2, 3].map(NodeId));
    model.apply(alter("carts", 3, false));
    model.run(2);
    let node = nodes_in(&model, Staying)[0];
    damage(&mut model, node);
    model.stalled.clear();
    model.run(10);
    model.assert_at_rest();
    assert!(model.damaged.is_empty());
}

#[test]
fn store_is_reset_if_one_other_replica_is_intact_or_none_exists() {
    for (replicas, is_damaged, is_reset) in [(2, false, true), (2, true, false), (1, false, true)] {
        let mut model = with_one_shard(3, replicas);
        let nodes = nodes_in(&model, Staying);
        let store = StoreId::new(nodes[0], 0);
        model.corrupt.insert(store, 11);
        if is_damaged {
            damage(&mut model, nodes[1]);
        }
        model.run(15);
        assert_eq!(model.map.last_reset(store).is_some(), is_reset);
        if is_reset && replicas > 1 {
            model.assert_at_rest();
        }
    }
}

#[test]
fn removal_waits_until_the_drained_node_has_delivered() {
    let mut model = with_one_shard(4, 3);
    let remove = Command::Remove(NodeId(1));
    model.undelivered.insert(NodeId(1));
    model.apply(Command::Drain(NodeId(1)));
    model.run(20);
    assert!(matches!(model.command(remove.clone()), AdminReply::Unavailable(reason) if reason.contains("delivered")));
    model.undelivered.clear();
    model.run(1);
    // The report stays valid when the operator stops the node.
    model.kill(1);
    model.run(5);
    model.apply(remove);
}

#[test]
fn active_node_is_not_removed_even_without_replicas() {
    let mut model = with_one_shard(3, 3);
    model.apply(Command::Join(NodeProfile { weight: 0, ..profile(4, 1) }));
    model.run(2);
    assert_refused(&mut model, Command::Remove(NodeId(4)), "kvctl node drain n4");
    model.apply(Command::Drain(NodeId(4)));
    model.apply(Command::Remove(NodeId(4)));
}

#[test]
fn evacuated_node_is_removed_only_by_force_or_after_it_has_returned() {
    for is_forced in [true, false] {
        let mut model = with_one_shard(4, 3);
        // The node's last report has nothing to deliver, but the node may accept writes while it is cut off.
        model.kill(1);
        model.run(2 * REPLACE_AFTER_S);
        assert_eq!((model.map.nodes[0].state, model.replicas_on(1)), (NodeState::Dead, 0));
        assert_refused(&mut model, Command::Remove(NodeId(1)), "--force");
        assert_refused(&mut model, Command::ForceRemove(NodeId(2)), "still has");
        if is_forced {
            model.apply(Command::ForceRemove(NodeId(1)));
        } else {
            model.apply(Command::Drain(NodeId(1)));
            model.revive(1);
            model.apply(Command::Remove(NodeId(1)));
        }
    }
}
