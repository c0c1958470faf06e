//! Random commands and failures. The model checks every map, and the cluster must come to rest afterwards.

use crate::meta::commands::{alter, create, pause};
use crate::meta::eventual::create_eventual;
use crate::meta::model::{Model, REPLACE_AFTER_S, profile};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use ringkv_wire::ids::{NodeId, StoreId};
use ringkv_wire::msg::admin::Command;
use ringkv_wire::ring::topology::{ShardInfo, ShardState};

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
                && model.damaged.is_empty()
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
        10 => Command::DropKeyspace { name: name.into(), id: None },
        _ => pause(rng.random_ratio(1, 3)),
    };
    model.command(command);
}

fn act_on_eventual_pools(model: &mut Model, rng: &mut ChaCha8Rng) {
    let node = model.map.nodes[rng.random_range(0..model.map.nodes.len())].id;
    let shard = model.map.shards[rng.random_range(0..model.map.shards.len())].clone();
    // A shard whose only other replicas are damaged cannot recover from a corrupt store.
    let may_damage = model.corrupt.is_empty() && shard.replicas.iter().all(|replica| !model.map.is_lost(replica));
    match rng.random_range(0..4) {
        0 if model.corrupt.is_empty() => {
            let name = ["a", "b"][rng.random_range(0..2)];
            model.command(create_eventual(name, Some(rng.random_range(1..=4)), 4, (None, None)));
        }
        1 if may_damage && model.map.eventual_pool(shard.id).is_some() => {
            let at = if shard.state == ShardState::Moving { rng.random_range(0..shard.replicas.len()) } else { 0 };
            model.damaged.insert((shard.id, shard.replicas[at].member()));
        }
        2 => model.stalled = [node].into(),
        _ => model.stalled.clear(),
    }
}

#[test]
#[ignore = "run by .ci/slow"]
fn cluster_comes_to_rest_after_any_commands_and_outages() {
    run_seeds(false);
}

#[test]
fn cluster_with_eventual_pools_comes_to_rest_too() {
    run_seeds(true);
}

fn run_seeds(has_eventual_pools: bool) {
    let seeds = std::env::var("RINGKV_META_SEEDS")
        .map_or(if has_eventual_pools { 30 } else { 60 }, |seeds| seeds.parse().expect("a number of seeds"));
    for seed in 0..seeds {
        println!("seed {seed}");
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let mut model = Model::new(rng.random_range(3..=6), 2, 8);
        if has_eventual_pools {
            model.apply(create_eventual("a", None, 8, (None, None)));
        }
        for _ in 0..30 {
            if has_eventual_pools {
                act_on_eventual_pools(&mut model, &mut rng);
            }
            act(&mut model, &mut rng);
            let steps = [0, 1, 3, 20, 5 * REPLACE_AFTER_S][rng.random_range(0..5)];
            (0..steps).for_each(|_| model.step());
        }
        model.stopped.clone().into_iter().for_each(|NodeId(node)| model.revive(node));
        model.stalled.clear();
        // A shard whose replicas are all damaged never moves again.
        model.damaged.clear();
        model.apply(pause(false));
        model.run(4 * REPLACE_AFTER_S);
        model.assert_at_rest();
    }
}
