//! The moves on disks of limited sizes.

use crate::meta::model::{Model, REPLACE_AFTER_S, RESERVE_BYTES};
use ringkv_wire::ids::{NodeId, ShardId};
use ringkv_wire::msg::admin::Command;
use ringkv_wire::ring::topology::{ReplicaInfo, ReplicaRole, ShardInfo};

const SHARD_BYTES: u64 = 1_000;

/// Returns 4 nodes with 12 replicas each. All 16 shards would just fit on each disk.
fn four_nodes() -> Model {
    let mut model = Model::new(4, 1, 16);
    model.sizes = data_shards(&model).iter().map(|shard| (shard.id, SHARD_BYTES)).collect();
    (1..=4).for_each(|node| resize(&mut model, node, 16));
    model.run(2);
    model
}

/// Gives `node` the room for `replicas` below its low watermark. The high one is 5 replicas further.
fn resize(model: &mut Model, node: u32, replicas: u64) {
    model.disk_bytes.insert(NodeId(node), replicas * SHARD_BYTES + 2 * RESERVE_BYTES + 1);
}

fn data_shards(model: &Model) -> &[ShardInfo] {
    &model.map.shards[1..]
}

fn count(model: &Model, node: u32, role: ReplicaRole) -> usize {
    let replicas = data_shards(model).iter().flat_map(|shard| &shard.replicas);
    replicas.filter(|replica| replica.store.node == NodeId(node) && replica.role == role).count()
}

#[test]
fn copies_in_progress_do_not_change_the_room_of_their_node() {
    let mut model = four_nodes();
    model.apply(Command::Drain(NodeId(1)));
    for _ in 0..40 {
        assert_eq!(model.controller.shards_without_space(), []);
        model.step();
    }
    assert_eq!((count(&model, 2, ReplicaRole::Staying), model.copied), (16, 12));
}

#[test]
fn node_gives_away_one_replica_at_a_time_until_it_is_below_the_high_watermark() {
    let mut model = four_nodes();
    resize(&mut model, 1, 2);
    for _ in 0..80 {
        model.step();
        assert!(count(&model, 1, ReplicaRole::Leaving) <= 1);
    }
    assert_eq!(count(&model, 1, ReplicaRole::Staying), 7);
}

#[test]
fn replicas_return_ever_later_to_a_disk_that_another_program_keeps_filling() {
    let mut model = four_nodes();
    let has_returned = [(); 3].map(|()| {
        resize(&mut model, 1, 6);
        model.run(10);
        resize(&mut model, 1, 16);
        model.run(150);
        count(&model, 1, ReplicaRole::Staying) == 12
    });
    assert_eq!(has_returned, [true, true, false]);
}

/// Makes node 1 cross its high watermark, and keeps the resulting move from ending. Returns its shard and destination.
fn start_move_for_space(model: &mut Model) -> (ShardId, NodeId) {
    model.holds_moves = true;
    resize(model, 1, 2);
    model.run(3);
    let leaves = |it: &ReplicaInfo| it.store.node == NodeId(1) && it.role == ReplicaRole::Leaving;
    let mut leaving = data_shards(model).iter().filter(|shard| shard.replicas.iter().any(leaves));
    let moving = leaving.find_map(|shard| Some((shard.id, destination(model, shard.id)?)));
    moving.expect("a replica must leave node 1")
}

fn destination(model: &Model, shard: ShardId) -> Option<NodeId> {
    let joining = model.map.shard(shard)?.replicas.iter().find(|replica| replica.role == ReplicaRole::Joining);
    joining.map(|replica| replica.store.node)
}

#[test]
fn move_from_a_crowded_node_does_not_wait_for_a_destination_that_is_down() {
    let mut model = four_nodes();
    let (shard, first) = start_move_for_space(&mut model);
    model.kill(first.0);
    model.run(REPLACE_AFTER_S / 2);
    assert_ne!(destination(&model, shard), Some(first));
}

#[test]
fn reversed_move_does_not_return_to_a_destination_that_is_still_full() {
    let mut model = four_nodes();
    let (shard, first) = start_move_for_space(&mut model);
    model.full.insert(first);
    model.run(10);
    assert_eq!(destination(&model, shard), Some(NodeId(1)), "the move must be reversed");
    model.kill(1);
    for _ in 0..2 * REPLACE_AFTER_S {
        model.run(1);
        assert_ne!(destination(&model, shard), Some(first));
    }
    assert_eq!(destination(&model, shard), None, "the move must be reversed again");
}
