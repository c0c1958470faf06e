//! A pool splits as a whole, and only if it has the data for more shards.

use crate::meta::commands::create;
use crate::meta::model::Model;
use ringkv_wire::ids::ShardId;
use ringkv_wire::msg::admin::{Command, SettingsChange};

fn allow_splits(model: &mut Model) {
    model.apply(Command::Configure(SettingsChange { auto_split: Some(true), ..SettingsChange::default() }));
}

#[test]
fn growth_through_the_split_size_moves_at_most_2_percent() {
    for (nodes, spread_percent, elects) in [(8, 5, false), (7, 30, false), (6, 5, true)] {
        let mut model = Model::new(nodes, 2, 64);
        allow_splits(&mut model);
        model.run(5);
        let before = model.copied;
        for percent in 80..=105 {
            for index in 0..64 {
                let shard = ShardId::new(1, index);
                let bytes = (64_u64 << 30) / 100 * (percent + u64::from(index) * 7 % spread_percent);
                model.sizes.insert(shard, bytes);
                // A rewrite drops some garbage.
                model.sizes.extend(shard.children(6).unwrap().map(|child| (child, bytes * 2 / 5)));
            }
            model.run(4);
            if elects {
                model.elect_new_leader();
            }
        }
        model.run(30);
        model.assert_at_rest();
        assert_eq!(model.map.shard_count(1), 128);
        let copied = model.copied - before;
        assert!(copied * 50 <= 3 * 128, "{copied} replicas moved on {nodes} nodes");
    }
}

#[test]
#[ignore = "run by .ci/slow"]
fn pool_stays_at_1024_shards_until_it_has_data() {
    let mut model = Model::new(8, 64, 1024);
    allow_splits(&mut model);
    model.apply(create("empty", Some(2), None));
    model.run(5);
    assert_eq!([1, 2].map(|pool| model.map.shard_count(pool)), [1024, 1024]);
    model.sizes = (0..1024).map(|index| (ShardId::new(1, index), 300 << 20)).collect();
    model.run(50);
    assert_eq!([1, 2].map(|pool| model.map.shard_count(pool)), [2048, 1024]);
}
