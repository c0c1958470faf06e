//! Checks the safety rules of a plan by replaying it. The checker shares no logic with the planner.

use crate::planner::harness::{equal, join, start};
use ringkv_core::planner::{Cluster, Move, Node, NodeState, Plan, Reason, Replica, plan};
use ringkv_wire::ids::{ShardId, StoreId};
use std::collections::{BTreeMap, BTreeSet};

type Verdict = Result<(), &'static str>;

fn require(condition: bool, violation: &'static str) -> Verdict {
    if condition { Ok(()) } else { Err(violation) }
}

/// Returns the node of `store` if the store exists and has not failed.
fn working(cluster: &Cluster, store: StoreId) -> Option<&Node> {
    let node = cluster.nodes.iter().find(|node| node.id == store.node)?;
    let works = store.store < node.stores && !node.failed_stores.contains(&store.store);
    (works && node.state != NodeState::Evacuating).then_some(node)
}

fn has_quorum(cluster: &Cluster, is_eventual: bool, replicas: &[Replica]) -> bool {
    let live = replicas.iter().filter(|r| !r.lost && working(cluster, r.store).is_some_and(|node| !node.down));
    if is_eventual { live.count() > 0 } else { live.count() * 2 > replicas.len() }
}

fn change(replicas: &mut Vec<Replica>, from: Option<StoreId>, to: Option<Replica>) -> bool {
    replicas.sort_by_key(|replica| !replica.lost);
    let at = replicas.iter().position(|replica| Some(replica.store) == from);
    replicas.extend(to);
    at.map(|at| replicas.remove(at)).is_some() == from.is_some()
}

pub fn check(cluster: &Cluster, plan: &Plan) -> Verdict {
    let cancelled: BTreeSet<ShardId> =
        plan.moves.iter().filter(|step| step.reason == Reason::Cancel).map(|step| step.shard).collect();
    let mut shards = BTreeMap::new();
    for pool in &cluster.pools {
        for shard in &pool.shards {
            let mut replicas = shard.replicas.clone();
            if let Some(moving) = shard.moving.filter(|_| !cancelled.contains(&shard.id)) {
                change(&mut replicas, moving.from, moving.to);
            }
            shards.insert(shard.id, (usize::from(pool.replicas), pool.eventual, replicas));
        }
    }
    for step in plan.moves.iter().filter(|step| step.reason != Reason::Cancel) {
        let (wanted, is_eventual, replicas) = shards.get_mut(&step.shard).ok_or("unknown shard")?;
        require(has_quorum(cluster, *is_eventual, replicas), "no quorum before a move")?;
        let to = step.to.map(|store| Replica { store, lost: false });
        require(change(replicas, step.from, to), "the source has no replica")?;
        require(step.to.is_some() || replicas.len() >= *wanted, "too few replicas")?;
        require(step.from.is_some() || replicas.len() <= *wanted, "too many replicas")?;
        if let Some(to) = step.to {
            let open = |node: &Node| node.state == NodeState::Active && !node.down && node.weight > 0;
            require(working(cluster, to).is_some_and(open), "unusable destination")?;
            require(replicas.iter().filter(|r| r.store.node == to.node).count() == 1, "two replicas on a node")?;
        }
        require(has_quorum(cluster, *is_eventual, replicas), "no quorum after a move")?;
    }
    check_batch(cluster, plan)
}

fn check_batch(cluster: &Cluster, plan: &Plan) -> Verdict {
    let shards = cluster.pools.iter().flat_map(|pool| &pool.shards);
    let moving: BTreeMap<_, _> = shards.filter_map(|shard| Some((shard.id, shard.moving?))).collect();
    let first: BTreeMap<ShardId, &Move> = plan.moves.iter().rev().map(|step| (step.shard, step)).collect();
    // The moves of the shards without a sound quorum have a limit of their own.
    let is_sound = |id: ShardId| {
        let mut shards = cluster.pools.iter().flat_map(|pool| pool.shards.iter().map(move |shard| (pool, shard)));
        let (pool, shard) = shards.find(|(_, shard)| shard.id == id).expect("the shard exists");
        let is_closed = |replica: &Replica| working(cluster, replica.store).is_some_and(|node| node.closed);
        let replicas = shard.replicas.iter().map(|it| Replica { lost: it.lost || is_closed(it), ..*it });
        has_quorum(cluster, pool.eventual, &Vec::from_iter(replicas))
    };
    let mut incoming = BTreeMap::<(StoreId, bool), usize>::new();
    for (&shard, to) in moving.iter().filter_map(|(shard, moving)| Some((shard, moving.to?))) {
        *incoming.entry((to.store, is_sound(shard))).or_default() += 1;
    }
    let mut started = BTreeSet::new();
    for step in &plan.batch {
        require(started.insert(step.shard), "two moves of a shard")?;
        require(first.get(&step.shard) == Some(&step), "not the shard's first move")?;
        require(moving.contains_key(&step.shard) == (step.reason == Reason::Cancel), "the shard is moving")?;
        let Some(to) = step.to else { continue };
        let count = incoming.entry((to, is_sound(step.shard))).or_default();
        *count += 1;
        require(*count <= 2, "too many incoming")?;
    }
    Ok(())
}

#[test]
fn canaries_are_caught() {
    let verdict = |plant: fn(&mut Cluster, &mut Plan)| {
        let mut cluster = equal(3, 1, 3);
        join(&mut cluster, "", 100);
        let mut plan = plan(&cluster);
        plant(&mut cluster, &mut plan);
        check(&cluster, &plan).err().unwrap_or("")
    };
    fn other_store(plan: &Plan) -> StoreId {
        StoreId::new(plan.moves[0].from.map_or(0, |from| from.node.0) % 3 + 1, 0)
    }
    assert_eq!(verdict(|_, _| {}), "");
    assert_eq!(verdict(|_, plan| plan.moves[0].to = Some(other_store(plan))), "two replicas on a node");
    assert_eq!(verdict(|_, plan| plan.moves[0].to = None), "too few replicas");
    assert_eq!(verdict(|_, plan| plan.moves[0].from = None), "too many replicas");
    assert_eq!(verdict(|_, plan| plan.moves.push(plan.moves[0])), "the source has no replica");
    assert_eq!(verdict(|cluster, _| cluster.nodes[3].down = true), "unusable destination");
    assert_eq!(verdict(|c, _| c.nodes[..2].iter_mut().for_each(|n| n.down = true)), "no quorum before a move");
    assert_eq!(verdict(|_, plan| plan.batch.push(plan.batch[0])), "two moves of a shard");
    assert_eq!(verdict(|_, plan| plan.batch[0].bytes = 1), "not the shard's first move");
    assert_eq!(verdict(|_, plan| plan.batch = plan.moves.clone()), "too many incoming");
    let forget_moves_in_progress = |cluster: &mut Cluster, plan: &mut Plan| {
        start(cluster, &plan.batch);
        plan.moves.drain(..2);
        plan.batch = vec![plan.moves[0]];
    };
    assert_eq!(verdict(forget_moves_in_progress), "too many incoming");
}
