//! The controller's rules for shard splits.

use crate::meta::model::{Model, profile};
use ringkv_wire::ids::ShardId;
use ringkv_wire::msg::admin::{AdminReply, Command, SettingsChange};

const GIB: u64 = 1 << 30;

fn shard(index: u32) -> ShardId {
    ShardId::new(1, index)
}

fn data_shards(model: &Model) -> Vec<u32> {
    model.map.shards.iter().filter(|shard| shard.id.pool() == 1).map(|shard| shard.id.range_index()).collect()
}

#[test]
fn command_replaces_a_shard_by_its_children_once() {
    let mut model = Model::new(3, 1, 2);
    for _ in 0..2 {
        model.apply(Command::Split(shard(1)));
        model.run(2);
        model.assert_at_rest();
        assert_eq!((data_shards(&model), model.copied), (vec![0, 6, 7], 0));
    }
    for missing in [ShardId::META, shard(2), shard(3), shard(4), shard(12), ShardId::new(9, 0)] {
        assert!(matches!(model.command(Command::Split(missing)), AdminReply::Refused(_)), "{missing}");
    }
}

#[test]
fn split_without_disk_space_is_refused_and_changes_nothing() {
    let mut model = Model::new(3, 1, 2);
    model.sizes = [(shard(0), 130 * GIB)].into();
    model.free_bytes = Some(129 * GIB);
    model.run(2);
    let epoch = model.map.epoch;
    let reply = model.command(Command::Split(shard(0)));
    assert!(matches!(&reply, AdminReply::Refused(text) if text.contains("disk space")), "{reply:?}");
    assert_eq!((model.map.epoch, model.plan(vec![]).obstacles.len()), (epoch, 1));

    model.free_bytes = Some(131 * GIB);
    model.run(3);
    assert_eq!(data_shards(&model), [1, 4, 5]);
}

#[test]
fn store_works_on_one_split_at_a_time() {
    let mut model = Model::new(3, 1, 2);
    model.rewriting = vec![shard(4)];
    model.apply(Command::Split(shard(0)));
    model.run(3);
    for blocked in [shard(1), shard(4), shard(5)] {
        assert!(matches!(model.command(Command::Split(blocked)), AdminReply::Unavailable(_)), "{blocked}");
    }
    model.rewriting.clear();
    model.apply(Command::Split(shard(4)));
}

#[test]
fn new_stores_get_8_replicas_each_unless_automatic_splits_are_off() {
    let mut model = Model::new(3, 2, 16);
    let set = |auto_split| Command::Configure(SettingsChange { auto_split, ..SettingsChange::default() });
    model.apply(set(Some(false)));
    (4..=7).for_each(|node| model.apply(Command::Join(profile(node, 2))));
    model.run(30);
    assert_eq!(data_shards(&model).len(), 16);

    model.apply(set(Some(true)));
    assert!(model.plan(vec![]).unsettled > 0);
    model.run(120);
    model.assert_at_rest();
    assert_eq!(data_shards(&model), (64..128).collect::<Vec<_>>());
    for store in model.map.nodes.iter().flat_map(|node| node.store_ids()) {
        assert!(model.map.shards_on(store).count() >= 8, "{store}");
    }
}

#[test]
fn one_large_routing_key_causes_one_split() {
    let mut model = Model::new(3, 1, 2);
    model.sizes = [0, 4, 8, 16].map(|index| (shard(index), 200 * GIB)).into();
    model.run(10);
    assert_eq!(data_shards(&model), [1, 4, 5]);
}

#[test]
fn change_logs_cause_no_split() {
    for (log_gib, expected) in [(190, &[0, 1][..]), (50, &[1, 4, 5])] {
        let mut model = Model::new(3, 1, 2);
        model.sizes = [(shard(0), 200 * GIB)].into();
        model.change_log_sizes = vec![(shard(0), log_gib * GIB)];
        model.run(10);
        assert_eq!(data_shards(&model), expected);
    }
}
