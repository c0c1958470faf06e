//! The rebalancing planner: a pure function from the state of a cluster to the replica moves that it needs.
//!
//! For each pool, the planner computes a *target*: the nodes that should host each shard. It then lists the moves that
//! lead from the current replicas to the target. It keeps no state between calls, so the caller starts the
//! [next batch](Plan::batch) and plans again when something changes. `docs/design/cluster.md` explains the rules.

mod balance;
mod budget;
mod cluster;
mod disks;
mod held;
mod moves;
mod nodes;
mod search;
mod space;
mod stores;
mod target;

pub use budget::STEPS_PER_PLAN;
pub use cluster::{Cluster, Disk, Moving, Node, NodeState, Pool, Replica, Shard};

use crate::space::Watermark;
use budget::Budget;
use disks::Disks;
use nodes::Nodes;
use ringkv_wire::ids::{NodeId, ShardId, StoreId};
use std::collections::{BTreeMap, BTreeSet};
use stores::Totals;
use target::Target;

/// Maximum number of replicas that one store receives at a time. The moves of shards without a sound quorum count
/// apart, because they may never end.
pub const INCOMING_PER_STORE_MAX: usize = 2;

/// Why a replica moves. The variants are in order of priority, the most urgent first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reason {
    /// The destination of the move in progress has failed. The shard keeps the replicas that it had before that move.
    Cancel,
    /// The replica is lost, or its store has failed, or its node is being evacuated.
    Lost,
    /// The shard has fewer replicas than its pool requires.
    Missing,
    /// The shard has more replicas than its pool requires.
    Surplus,
    /// The replica's node is above the high watermark.
    Space,
    /// The replica's node is draining or has weight 0.
    Drain,
    /// Too many replicas of the shard share a rack or a node.
    Rack,
    /// The move evens out the weighted replica counts of the nodes, or the stores of one node.
    Balance,
}

/// A change to one replica of a shard: an addition, a removal, or a replacement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Move {
    /// The shard.
    pub shard: ShardId,
    /// The store that loses its replica, if any.
    pub from: Option<StoreId>,
    /// The store that receives a new replica, if any. It equals `from` if a lost replica is rebuilt in place.
    pub to: Option<StoreId>,
    /// Why the replica moves.
    pub reason: Reason,
    /// The number of bytes to copy: the shard's size, or 0 for a removal.
    pub bytes: u64,
}

/// Work that is needed and that the planner cannot do.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Obstacle {
    /// More than a third of the nodes, and more than one, are down. The plan has no moves.
    #[error("no replica moves while {down} of {nodes} nodes are down; restart them, or drain those that are gone")]
    TooManyDown {
        /// The number of nodes that are down.
        down: usize,
        /// The number of nodes in the cluster.
        nodes: usize,
    },
    /// Shards need a new replica, and no node can take it.
    #[error("{} shards of pool {pool} have no spare node; add a node or lower the replica count", shards.len())]
    NoSpareNode {
        /// The pool ID.
        pool: u8,
        /// The shards, in ring order.
        shards: Vec<ShardId>,
    },
    /// Shards need a new replica, and the nodes that could take it lack disk space.
    #[error("no node has disk space for {} shards of pool {pool}; add a node, or see `kvctl disk`", shards.len())]
    NoSpace {
        /// The pool ID.
        pool: u8,
        /// The shards, in ring order.
        shards: Vec<ShardId>,
    },
    /// Nodes stay above the high watermark, because their replicas fit nowhere else.
    #[error(
        "the disk of {} is above the high watermark ({} in all), and no other node can take its replicas; \
         add a node, enlarge the disks, or see `kvctl disk` for what fills them",
        nodes[0],
        nodes.len()
    )]
    AboveWatermark {
        /// The nodes, at least one.
        nodes: Vec<NodeId>,
    },
    /// Shards have no [quorum](Pool::quorum) of live replicas, or would lose it in their next move.
    #[error(
        "{} shards of pool {pool} have too few live replicas to move one; restart their nodes, or drop the pool's \
         keyspaces if those nodes are lost for good",
        shards.len()
    )]
    NoQuorum {
        /// The pool ID.
        pool: u8,
        /// The shards, in ring order.
        shards: Vec<ShardId>,
    },
    /// The pool's replica count is 0. The planner leaves the pool unchanged.
    #[error("pool {pool} has a replica count of 0; set it to at least 1")]
    ZeroReplicas {
        /// The pool ID.
        pool: u8,
    },
}

/// The result of [`plan`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// The moves that have not started: those of the meta pool first, then by [`Reason`]. The moves of one shard must
    /// run in this order.
    pub moves: Vec<Move>,
    /// The moves that may start now: at most one per shard, none for a shard that is moving (except a cancellation),
    /// and at most [`INCOMING_PER_STORE_MAX`] per destination store, including the moves in progress. Their
    /// destinations have the disk space now. A move for space waits while another replica is leaving its node.
    pub batch: Vec<Move>,
    /// The work that the moves leave undone.
    pub obstacles: Vec<Obstacle>,
    /// Whether the budget ended the plan, so that further moves and obstacles may follow. Such a plan has moves.
    pub is_partial: bool,
    /// The work that the plan took, in the unit of [`STEPS_PER_PLAN`].
    pub steps: usize,
}

/// Returns the moves that repair and balance `cluster`. The planner assumes that the moves in progress will finish.
///
/// The result does not depend on the order of the nodes, pools or shards, provided that their IDs are unique. No move
/// ends with two replicas of a shard on a node, or leaves a shard without a live [quorum](Pool::quorum). Once all moves
/// are applied, the next plan has none, unless they have freed the space for more or the plan
/// [is partial](Plan::is_partial).
///
/// Every input is accepted: a replica on an unknown node or store counts as lost.
///
/// ```
/// use ringkv_core::planner::{self, Cluster, Node, NodeState, Pool, Reason, Shard};
/// use ringkv_wire::ids::{NodeId, Position, ShardId, StoreId};
///
/// let shard = Shard::new(ShardId::new(1, 0), Position(0), [1, 2, 3].map(|node| StoreId::new(node, 0)));
/// let mut cluster = Cluster {
///     nodes: (1..=4).map(|id| Node::new(NodeId(id), 1)).collect(),
///     pools: vec![Pool { id: 1, meta: false, eventual: false, replicas: 3, shards: vec![shard] }],
/// };
/// planner::check_drain(&cluster, NodeId(1))?;
/// cluster.nodes[0].state = NodeState::Draining;
///
/// let plan = planner::plan(&cluster);
/// assert_eq!((plan.batch[0].reason, plan.batch[0].to), (Reason::Drain, Some(StoreId::new(4, 0))));
/// cluster.apply(&plan.batch);
/// assert_eq!(planner::plan(&cluster).moves, []);
/// # Ok::<(), planner::DrainError>(())
/// ```
pub fn plan(cluster: &Cluster) -> Plan {
    plan_with_budget(cluster, STEPS_PER_PLAN)
}

/// Like [`plan`], with a budget of `steps` instead of [`STEPS_PER_PLAN`].
///
/// Urgent repairs and each later phase have a small allowance beyond the budget. If a partial plan would change
/// nothing, the budget grows, because every later plan would stop at the same point.
pub fn plan_with_budget(cluster: &Cluster, mut steps: usize) -> Plan {
    let mut total_steps = 0;
    loop {
        let plan = plan_within(cluster, Budget::new(steps));
        total_steps += plan.steps;
        if !plan.is_partial || !plan.moves.is_empty() {
            return Plan { steps: total_steps, ..plan };
        }
        steps = steps.max(1).saturating_mul(4);
    }
}

fn plan_within(cluster: &Cluster, budget: Budget) -> Plan {
    let mut plan = Plan::default();
    let nodes = Nodes::new(&cluster.nodes, budget);
    if let Some(obstacle) = too_many_down(cluster, &nodes) {
        plan.obstacles.push(obstacle);
        return plan;
    }
    let mut store_totals = Totals::new(cluster, &nodes);
    let mut pools: Vec<&Pool> = cluster.pools.iter().collect();
    pools.sort_by_key(|pool| (!pool.meta, pool.id));
    let mut targets = Vec::new();
    for pool in pools {
        if pool.replicas == 0 {
            plan.obstacles.push(Obstacle::ZeroReplicas { pool: pool.id });
            continue;
        }
        targets.push(Target::new(&nodes, pool));
    }
    nodes.budget.start_phase();
    space::respect_watermarks(&nodes, &mut targets);
    let has_all_required = !nodes.budget.has_refused();
    nodes.budget.start_phase();
    let mut ranked = Vec::new();
    for target in &mut targets {
        // The deferred changes will alter the counts, and they have the first claim on disk space.
        if has_all_required || target.pool.meta {
            balance::balance(target);
        }
        ranked.extend(moves::list(target, &mut store_totals, &mut plan.obstacles));
    }
    let has_data = |&node: &usize| targets.iter().any(|target| !target.pool.meta && target.load[node] > 0);
    let crowded = Vec::from_iter(nodes.crowded().filter(has_data).map(|node| nodes.list[node].id));
    plan.obstacles
        .extend((has_all_required && !crowded.is_empty()).then_some(Obstacle::AboveWatermark { nodes: crowded }));
    // The sort is stable, so it keeps the ring order of the shards and the order of each shard's moves.
    ranked.sort_by_key(|(rank, _)| *rank);
    plan.moves = ranked.into_iter().map(|(_, step)| step).collect();
    plan.batch = next_batch(cluster, &nodes, &plan.moves);
    plan.is_partial = nodes.budget.has_refused();
    plan.steps = nodes.budget.steps();
    plan
}

/// Detects a failure so wide that a partition is its likely cause. Rebuilding would then overload the other nodes.
fn too_many_down(cluster: &Cluster, nodes: &Nodes) -> Option<Obstacle> {
    if nodes.list.iter().filter(|node| !node.is_up()).count() <= 1 {
        return None;
    }
    // A node that has left and hosts nothing no longer matters. Draining is the operator's consent to rebuild.
    let mut is_member = Vec::from_iter(nodes.list.iter().map(|node| node.state == NodeState::Active));
    let replicas = cluster.shards().flat_map(|shard| &shard.replicas);
    replicas.filter_map(|replica| nodes.index(replica.store.node)).for_each(|node| is_member[node] = true);
    let members = || (0..is_member.len()).filter(|&node| is_member[node]).map(|node| nodes.list[node]);
    let down = members().filter(|node| !node.is_up() && node.state != NodeState::Draining).count();
    let nodes = members().count();
    (down > (nodes / 3).max(1)).then_some(Obstacle::TooManyDown { down, nodes })
}

fn next_batch(cluster: &Cluster, nodes: &Nodes, moves: &[Move]) -> Vec<Move> {
    let disks = Disks::new(&nodes.list);
    let meta_pool = cluster.pools.iter().find(|pool| pool.meta).map(|pool| pool.id);
    let mut busy = BTreeSet::new();
    let mut incoming: BTreeMap<(StoreId, bool), usize> = BTreeMap::new();
    let mut sources = BTreeSet::new();
    let mut impaired = BTreeSet::new();
    for (pool, shard) in cluster.pools.iter().flat_map(|pool| pool.shards.iter().map(move |shard| (pool, shard))) {
        let hosts = shard.replicas.iter().filter_map(|replica| Some(nodes.list[nodes.host(replica)?]));
        if hosts.filter(|node| node.is_up() && !node.closed).count() < pool.quorum(shard.replicas.len()) {
            impaired.insert(shard.id);
        }
        let Some(moving) = shard.moving else { continue };
        busy.insert(shard.id);
        // A move that may be waiting for a failed node must not keep the other replicas on a full disk.
        if shard.replicas.iter().chain(&moving.to).all(|replica| nodes.is_live(replica)) {
            sources.extend(moving.from.map(|from| from.node));
        }
        if let Some(to) = moving.to {
            *incoming.entry((to.store, impaired.contains(&shard.id))).or_default() += 1;
        }
    }
    let may_start = |step: &Move| {
        // A move that has to wait also marks its shard as busy, because the shard's later moves depend on it.
        if !busy.insert(step.shard) {
            return step.reason == Reason::Cancel;
        }
        let Some(to) = step.to else { return true };
        let Some(node) = nodes.index(to.node) else { return false };
        let source = step.from.map(|from| from.node);
        // A lack of space often ends by itself, as with a compaction. Few replicas have then left in vain.
        if step.reason == Reason::Space && source.is_some_and(|source| sources.contains(&source)) {
            return false;
        }
        let count = incoming.entry((to, impaired.contains(&step.shard))).or_default();
        let limit = if step.reason <= Reason::Missing { Watermark::High } else { Watermark::Low };
        let promised_bytes = nodes.list[node].disk.map_or(0, |disk| disk.promised_bytes);
        let is_meta = Some(step.shard.pool()) == meta_pool;
        let has_room = is_meta || disks.room(node, limit) > step.bytes.saturating_add(promised_bytes).into();
        let starts = has_room && *count < INCOMING_PER_STORE_MAX;
        if starts {
            *count += 1;
            sources.extend(source);
            disks.add(node, step.bytes.into());
        }
        starts
    };
    moves.iter().copied().filter(may_start).collect()
}

/// Why a node may not be drained.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DrainError {
    /// The cluster has no such node.
    #[error("cannot drain {0}: the cluster has no such node; check the node ID")]
    UnknownNode(NodeId),
    /// Fewer nodes would remain than a pool has replicas.
    #[error(
        "cannot drain {node}: pool {pool} needs {replicas} nodes and {remaining} would remain; \
         add nodes until {replicas} remain"
    )]
    TooFewNodes {
        /// The node to drain.
        node: NodeId,
        /// The pool with the highest replica count.
        pool: u8,
        /// That pool's replica count.
        replicas: u8,
        /// The number of other nodes that can host replicas.
        remaining: usize,
    },
}

/// Checks that every pool still has enough nodes without `node`. See [`plan`] for an example.
///
/// Only active nodes with a weight and a working store count. A node that is down counts until it is evacuated.
///
/// # Errors
/// [`DrainError`] if the node is unknown or too few nodes would remain.
pub fn check_drain(cluster: &Cluster, node: NodeId) -> Result<(), DrainError> {
    if !cluster.nodes.iter().any(|other| other.id == node) {
        return Err(DrainError::UnknownNode(node));
    }
    let remaining = cluster.nodes.iter().filter(|other| other.id != node && other.is_eligible()).count();
    match cluster.pools.iter().max_by_key(|pool| (pool.replicas, pool.id)) {
        Some(pool) if usize::from(pool.replicas) > remaining => {
            Err(DrainError::TooFewNodes { node, pool: pool.id, replicas: pool.replicas, remaining })
        }
        _ => Ok(()),
    }
}
