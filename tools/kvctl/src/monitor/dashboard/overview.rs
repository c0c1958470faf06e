//! Reduces the snapshot of a large cluster to what one browser shows.
//!
//! The result has one short entry per node. Its size does not depend on the number of stores or shards.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use ringkv_wire::ring::topology::META_POOL;
use serde::Serialize;

use super::snapshot::{Event, Health, Move, Node, Shard, Snapshot};

/// A snapshot within both limits is sent whole. One of the shards is the meta group.
const WHOLE_SHARDS_MAX: usize = 1_025;
const WHOLE_NODES_MAX: usize = 128;
/// The most shards or moves in a list.
const LISTED_MAX: usize = 100;
/// The most shards in the list of one node.
const NODE_SHARDS_MAX: usize = 512;
/// The length of the rankings of hot shards and of suspected nodes.
const RANKED_MAX: usize = 10;
const FINDINGS_MAX: usize = 32;
/// The number of equal parts of the ring. The shards that start in one part form a [`Sector`].
const SECTORS: f64 = 128.0;

/// What the user has selected.
#[derive(Default)]
pub struct Selection<'a> {
    pool: Option<u8>,
    node: Option<&'a str>,
    shard: Option<&'a str>,
    /// A part of a shard's ID, or the ID of a node.
    filter: &'a str,
}

impl<'a> Selection<'a> {
    /// Parses a query such as `node=n7&pool=1`, and ignores unknown parts. IDs need no percent-encoding.
    pub fn parse(query: &'a str) -> Selection<'a> {
        let mut selection = Selection::default();
        for (name, value) in query.split('&').filter_map(|part| part.split_once('=')) {
            match name {
                "pool" => selection.pool = value.parse().ok(),
                "node" => selection.node = Some(value),
                "shard" => selection.shard = Some(value),
                "filter" => selection.filter = value,
                _ => {}
            }
        }
        selection
    }

    fn has_shard(&self, shard: &Shard) -> bool {
        let is_on = |node: &str| shard.replicas.iter().any(|replica| replica.node == node);
        self.node.is_none_or(is_on) && (shard.id.contains(self.filter) || is_on(self.filter))
    }

    fn has_move(&self, moving: &Move) -> bool {
        self.node.is_none() || self.node == moving.from.as_deref() || self.node == moving.to.as_deref()
    }
}

/// The figures that stand in for the entries that a reduced snapshot lacks.
#[derive(Debug, Clone, Serialize)]
pub struct Overview {
    shards_by_health: BTreeMap<Health, usize>,
    /// The number of shards that match the selection.
    matching_shards: usize,
    /// The snapshot's shards begin with this many of those, the worst first. The hottest and the selected one follow.
    listed_shards: usize,
    matching_moves: usize,
    /// The ring of the selected pool.
    sectors: Vec<Sector>,
    /// The most suspected node comes first.
    suspects: Vec<Suspect>,
}

/// Neighbouring shards on the ring.
#[derive(Debug, Clone, Serialize)]
struct Sector {
    /// The ID and the health of the worst shard.
    id: String,
    health: Health,
    start: f64,
    end: f64,
    shards: usize,
    /// The number of shards that are not healthy.
    problems: usize,
}

/// How many nodes see `node` as down or as suspect, and their highest phi.
#[derive(Debug, Clone, Default, Serialize)]
struct Suspect {
    node: String,
    down: usize,
    suspect: usize,
    phi: Option<f64>,
}

/// Returns the part of `whole` that `selection` needs, or `None` if the cluster is small.
pub fn reduce(whole: &Snapshot, selection: &Selection<'_>) -> Option<Snapshot> {
    if whole.shards.len() <= WHOLE_SHARDS_MAX && whole.nodes.len() <= WHOLE_NODES_MAX {
        return None;
    }
    let mut shards = Vec::from_iter(whole.shards.iter().filter(|shard| selection.has_shard(shard)));
    let matching_shards = shards.len();
    shards.sort_by_key(|shard| Reverse(shard.health));
    shards.truncate(if selection.node.is_some() { NODE_SHARDS_MAX } else { LISTED_MAX });
    let moves = || whole.moves.iter().filter(|moving| selection.has_move(moving));
    let overview = Overview {
        shards_by_health: count_by_health(&whole.shards),
        matching_shards,
        listed_shards: shards.len(),
        matching_moves: moves().count(),
        sectors: sectors(whole, selection.pool),
        suspects: suspects(&whole.nodes),
    };
    let selected = selection.shard.and_then(|id| whole.shards.iter().find(|shard| shard.id == id));
    for extra in hottest(&whole.shards).into_iter().chain(selected) {
        if shards.iter().all(|shard| shard.id != extra.id) {
            shards.push(extra);
        }
    }
    let mut cluster = whole.cluster.clone();
    if let Some(cluster) = cluster.as_mut().filter(|cluster| cluster.findings.len() > FINDINGS_MAX) {
        let omitted = cluster.findings.split_off(FINDINGS_MAX).len();
        cluster.findings.push(format!("And {omitted} more; see `kvctl status`."));
    }
    Some(Snapshot {
        error: whole.error.clone(),
        cluster,
        nodes: whole.nodes.iter().map(|node| Node { gossip: Vec::new(), ..node.clone() }).collect(),
        pools: whole.pools.clone(),
        shards: shards.into_iter().cloned().collect(),
        moves: moves().take(LISTED_MAX).cloned().collect(),
        hot_keys: whole.hot_keys.clone(),
        series: whole.series.clone(),
        events: whole.events.iter().map(|event| Event { shards: Vec::new(), ..event.clone() }).collect(),
        overview: Some(overview),
        ..*whole
    })
}

fn count_by_health(shards: &[Shard]) -> BTreeMap<Health, usize> {
    let mut counts = BTreeMap::new();
    for shard in shards {
        *counts.entry(shard.health).or_default() += 1;
    }
    counts
}

fn hottest(shards: &[Shard]) -> Vec<&Shard> {
    let load = |shard: &Shard| shard.rates.reads_per_s + shard.rates.writes_per_s;
    let mut busy = Vec::from_iter(shards.iter().filter(|shard| load(shard) > 0.0));
    if busy.len() > RANKED_MAX {
        busy.select_nth_unstable_by(RANKED_MAX, |a, b| load(b).total_cmp(&load(a)));
        busy.truncate(RANKED_MAX);
    }
    busy
}

/// Returns the sectors of the pool `selected`, or else of the first pool that holds keys.
fn sectors(whole: &Snapshot, selected: Option<u8>) -> Vec<Sector> {
    let pools = || whole.pools.iter().map(|pool| pool.id);
    let pool = pools().find(|&id| Some(id) == selected).or_else(|| pools().find(|&id| id != META_POOL));
    let mut sectors: BTreeMap<usize, Sector> = BTreeMap::new();
    for shard in whole.shards.iter().filter(|shard| shard.pool == pool.unwrap_or(META_POOL)) {
        let Shard { start, end, health, .. } = *shard;
        let first = || Sector { id: shard.id.clone(), health, start, end, shards: 0, problems: 0 };
        let sector = sectors.entry((start * SECTORS) as usize).or_insert_with(first);
        sector.start = sector.start.min(start);
        sector.end = sector.end.max(end);
        sector.shards += 1;
        sector.problems += usize::from(health != Health::Healthy);
        if health > sector.health {
            sector.health = health;
            sector.id.clone_from(&shard.id);
        }
    }
    sectors.into_values().collect()
}

fn suspects(nodes: &[Node]) -> Vec<Suspect> {
    let mut by_node: BTreeMap<&str, Suspect> = BTreeMap::new();
    for seen in nodes.iter().flat_map(|node| &node.gossip) {
        let first = || Suspect { node: seen.node.clone(), ..Suspect::default() };
        let sum = by_node.entry(seen.node.as_str()).or_insert_with(first);
        sum.down += usize::from(seen.state == "down");
        sum.suspect += usize::from(seen.state == "suspect");
        if seen.phi > sum.phi {
            sum.phi = seen.phi;
        }
    }
    let mut ranked = Vec::from_iter(by_node.into_values());
    ranked.sort_by(|a, b| {
        let by_phi = b.phi.unwrap_or_default().total_cmp(&a.phi.unwrap_or_default());
        b.down.cmp(&a.down).then(b.suspect.cmp(&a.suspect)).then(by_phi)
    });
    ranked.truncate(RANKED_MAX);
    ranked
}
