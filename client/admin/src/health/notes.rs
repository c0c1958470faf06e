//! The facts that `kvctl status` reports although they are no faults, each with what the operator can do.

use ringkv_wire::ring::topology::{NodeInfo, NodeState, PoolInfo, ShardState};

use super::{Replies, answers, locks, undelivered};
use crate::admin::usage::near_limit;
use crate::text::{count, names};
use crate::{ClusterMap, restores};

/// What the operator can do about a [pair](is_pair).
pub(crate) const PAIR_REMEDY: &str = "A failure is tolerated only with 3 nodes, and with 3 replicas: `kvctl keyspace \
    alter NAME --replicas 3 --whole-pool`.";

/// Returns whether `pool` is strong and has 2 replicas. It looks redundant, but its majority is both of them.
pub(crate) fn is_pair(map: &ClusterMap, pool: &PoolInfo) -> bool {
    pool.eventual.is_none() && map.wanted_replicas(pool) == 2
}

/// Describes small pools, moves, splits, old locks, full keyspaces, and the nodes that are not simply active and up.
pub fn notes(map: &ClusterMap, replies: &Replies) -> Vec<String> {
    let mut notes = Vec::new();
    // Too few nodes are no fault, because a single node would never be healthy.
    for pool in map.data_pools() {
        let id = pool.id;
        let asked = pool.replicas;
        let wanted = map.wanted_replicas(pool);
        if wanted < asked {
            let copies = if wanted == 1 { "one copy".to_owned() } else { format!("{wanted} copies") };
            notes.push(format!("pool {id} has only {copies} of its data. It grows to {asked} as nodes join."));
        }
        if is_pair(map, pool) {
            notes.push(format!("pool {id} stops serving a key if either of its 2 nodes is down. {PAIR_REMEDY}"));
        }
    }
    let moving = map.shards.iter().filter(|shard| shard.state == ShardState::Moving).count();
    if moving > 0 {
        notes.push(format!("replicas of {} are moving. `kvctl moves` shows the progress.", count(moving, "shard")));
    }
    let splitting = names(map.splitting_shards());
    notes.extend((!splitting.is_empty()).then(|| format!("a split of {splitting} is running.")));
    notes.extend(undelivered_note(replies));
    notes.extend(former_owner_note(map));
    notes.extend(pin_note(replies));
    notes.extend(locks::note(replies));
    notes.extend(restores::unfinished(map).map(|target| {
        format!("the restore of {target} is unfinished, so keys are missing. Repeat its `kvctl backup restore`.")
    }));
    notes.extend(near_limit(map, replies).into_iter().map(|(info, size)| {
        let name = &info.name;
        let state = if map.is_full(info.id) { "refuses new data at" } else { "is near" };
        let remedy = format!("Delete keys, or run `kvctl keyspace alter {name} --size-limit SIZE`.");
        format!("keyspace {name} {state} its size limit, with {size}. {remedy}")
    }));
    if map.settings.paused {
        notes.push("moves are paused. `kvctl moves resume` continues them.".to_owned());
    }
    notes.extend(map.nodes.iter().filter_map(|node| node_note(map, node, answers(node, replies))));
    notes
}

/// Describes the resources that read snapshots keep, if they amount to 1 MiB.
fn pin_note(replies: &Replies) -> Option<String> {
    let pins = || replies.values().flatten().map(|status| status.pins).filter(|pins| pins.count > 0);
    let memory_mib = pins().map(|it| it.memory_bytes).fold(0, u64::saturating_add) >> 20;
    let disk_mib = pins().map(|it| it.disk_bytes).fold(0, u64::saturating_add) >> 20;
    (memory_mib + disk_mib > 0).then(|| {
        format!("snapshots and backups keep {memory_mib} MiB of memory and {disk_mib} MiB on disk until they end.")
    })
}

/// Describes the unlisted replicas, if there are any.
fn undelivered_note(replies: &Replies) -> Option<String> {
    let replicas = names(undelivered(replies).map(|(store, replica)| format!("{}@{store}", replica.shard)));
    let advice = "Keep their nodes running until the shards' owners have pulled their writes.";
    (!replicas.is_empty()).then(|| format!("former replicas hold undelivered writes: {replicas}. {advice}"))
}

/// Names the absent nodes for which eventual quorums wait, if there are any.
fn former_owner_note(map: &ClusterMap) -> Option<String> {
    let past = || map.owner_histories.values().flat_map(|history| &history.past);
    let has_owned = |node: &NodeInfo| past().flat_map(|past| &past.members).any(|it| it.store.node == node.id);
    let nodes = names(map.nodes.iter().filter(|node| node.state.is_absent() && has_owned(node)).map(|node| node.id));
    let advice = "Start them, or run `kvctl node remove --force` for those that are lost.";
    (!nodes.is_empty()).then(|| format!("some eventual quorums, such as R = N, still need {nodes}. {advice}"))
}

/// Describes a node that is draining, or that is down and has lost its replicas or its address.
pub fn node_note(map: &ClusterMap, node: &NodeInfo, answers: bool) -> Option<String> {
    let id = node.id;
    let replicas = map.replica_count(node.id);
    let text = match (node.state, replicas) {
        (NodeState::Draining, 0) if answers => format!("is drained. Remove it with `kvctl node remove {id}`."),
        (NodeState::Draining, 1..) => {
            let left = count(replicas, "replica");
            format!("is draining, and has {left} left. `kvctl node drain --cancel {id}` keeps the node.")
        }
        (NodeState::Replaced, 0) if map.has_eventual_pool() => format!(
            "was replaced, and stays listed in case it returns with writes to eventual keyspaces. If its data is gone, \
             run `kvctl node remove --force {}`.",
            // The successor's name may look like this ID.
            id.0
        ),
        (NodeState::Active, 1..) if !answers => {
            let other = map.expected_nodes().find(|other| other.id > id && other.address == node.address)?.id;
            format!(
                "is down, and {other} has its address. Start it at another address or, if its data is gone, run `kvctl \
                 node drain {id}`."
            )
        }
        (NodeState::Replaced, 0) => "was replaced by a new node. The cluster removes it by itself.".to_owned(),
        (NodeState::Evicted, _) => "was evicted. The cluster removes it once its replicas are gone.".to_owned(),
        (state, 0) if !answers => {
            let state = if state == NodeState::Dead { "dead" } else { "down" };
            let removal = match map.has_eventual_pool() {
                true => format!("`kvctl node remove --force {id}`, which loses the writes that it has not delivered"),
                false => format!("`kvctl node remove {id}`"),
            };
            format!("is {state} and has no replicas. Start it, or remove it with {removal}.")
        }
        _ => return None,
    };
    Some(format!("{} {text}", node.label()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scene::Scene;

    #[test]
    fn pinned_bytes_of_all_stores_are_summed() {
        let mut scene = Scene::new(3, 3, 0);
        let pins = ringkv_wire::store_status::PinUse { count: 1, memory_bytes: 1 << 20, disk_bytes: 2 << 20 };
        scene.replies.values_mut().flatten().take(2).for_each(|status| status.pins = pins);
        assert!(notes(&scene.map, &scene.replies).concat().contains("2 MiB of memory and 4 MiB on disk"));
    }

    #[test]
    fn a_single_node_has_one_copy() {
        let scene = Scene::new(1, 3, 0);
        let expected = "pool 1 has only one copy of its data. It grows to 3 as nodes join.";
        assert_eq!(notes(&scene.map, &scene.replies), [expected]);
    }

    #[test]
    fn two_strong_replicas_tolerate_no_failure() {
        for (nodes, replicas, is_fragile) in [(2, 3, true), (2, 2, true), (3, 2, true), (3, 3, false)] {
            let scene = Scene::new(nodes, replicas, 0);
            assert_eq!(notes(&scene.map, &scene.replies).concat().contains("either"), is_fragile, "{nodes} {replicas}");
        }
    }

    #[test]
    fn a_pause_a_drain_and_an_empty_down_node_each_have_a_remedy() {
        let mut scene = Scene::new(2, 1, 0);
        scene.map.settings.paused = true;
        scene.map.nodes[scene.map.shards[0].replicas[0].store.node.0 as usize - 1].state = NodeState::Draining;
        scene.replies.retain(|_, reply| !reply.as_ref().unwrap().shards.is_empty());
        let text = notes(&scene.map, &scene.replies).join("\n");
        for part in ["moves resume", "has 1 replica left", "drain --cancel", "is down and has no", "node remove"] {
            assert!(text.contains(part), "{part}: {text}");
        }
    }
}
