//! Random commands and failures. The model checks every map, and the cluster must come to rest afterwards.

use crate::commands::{alter, create, pause};
use crate::model::{Model, REPLACE_AFTER_S, profile};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use ringkv_wire::ids::{NodeId, StoreId};
use ringkv_wire::msg::admin::Command;
use ringkv_wire::ring::topology::ShardInfo;

fn act(model: &mut Model, rng: &mut ChaCha8Rng) {
    let node = model.map.nodes[rng.random_range(0..model.map.nodes.len())].id;
    let name = ["default", "a", "b"][rng.random_range(0..3)];
    let command = match rng.random_range(0..12) {
        0 => return model.kill(node.0),
        1 | 2 => return model.stopped.clone().into_iter().take(1).for_each(|node| model.revive(node.0)),
        3 => return model.elect_new_leader(),
        // Corruption is permanent, so it must not meet a shard that has fewer than 3 intact replicas.
        4 => {
            let is_intact = |shard: &ShardInfo| {
                shard.wanted().count().min(shard.previous().count()) >= 3
                    && shard.replicas.iter().all(|replica| !model.map.is_lost(replica))
            };
            if model.corrupt.is_empty()
                && model.map.pools.iter().all(|pool| pool.replicas >= 3)
                && model.map.shards.iter().all(is_intact)
            {
                model.corrupt.insert(StoreId { node, store: 0 }, rng.random());
            }
            return;
        }
        5 => Command::Join(profile(model.map.next_node.0, 2)),
        6 => Command::Drain(node),
        7 => [Command::Activate(node), Command::Remove(node)][rng.random_range(0..2)].clone(),
        8 | 9 if !model.corrupt.is_empty() => return,
        8 => create(name, Some(rng.random_range(1..=4)), Some(4)),
        9 => alter(name, rng.random_range(1..=5), true),
        10 => Command::DropKeyspace { name: name.into() },
        _ => pause(rng.random_ratio(1, 3)),
    };
    model.command(command);
}

#[test]
fn cluster_comes_to_rest_after_any_commands_and_outages() {
    let seeds = std::env::var("RINGKV_META_SEEDS").map_or(60, |seeds| seeds.parse().unwrap());
    for seed in 0..seeds {
        println!("seed {seed}");
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let mut model = Model::new(rng.random_range(3..=6), 2, 8);
        for _ in 0..30 {
            act(&mut model, &mut rng);
            let steps = [0, 1, 3, 20, 5 * REPLACE_AFTER_S][rng.random_range(0..5)];
            (0..steps).for_each(|_| model.step());
        }
        model.stopped.clone().into_iter().for_each(|NodeId(node)| model.revive(node));
        model.apply(pause(false));
        model.run(4 * REPLACE_AFTER_S);
        model.assert_at_rest();
    }
}
