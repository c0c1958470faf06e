//! The moves on disks of limited sizes.

use crate::meta::model::{Model, RESERVE_BYTES};
use ringkv_wire::ids::NodeId;
use ringkv_wire::msg::admin::Command;
use ringkv_wire::ring::topology::{ReplicaRole, ShardInfo};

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
