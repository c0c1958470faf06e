//! The measurements in a store's status that the page shows.

use std::collections::BTreeMap;
use std::mem::take;

use ringkv_wire::ids::{NodeId, ShardId};
use ringkv_wire::store_status::{GossipMember, GossipState, HotKey, LatencyCounts, ReplicaLoad, StoreStatus};

use super::series::Histogram;
use crate::monitor::dashboard::snapshot::{Gossip, rounded};

/// In a cluster of more nodes, a gossip view keeps only the nodes that are not alive, and [`HIGHEST_PHIS`] others.
const FULL_VIEW_NODES_MAX: usize = 16;
const HIGHEST_PHIS: usize = 3;

/// A store's report, split into the input of the health assessment and the measurements.
pub struct Report {
    pub(super) status: StoreStatus,
    pub(super) measured: Measured,
}

/// The counts are totals since the store was opened.
#[derive(Clone, Default)]
pub(super) struct Measured {
    pub uptime_ms: u64,
    pub reads: u64,
    pub writes: u64,
    pub elections: u64,
    pub read_latency: Histogram,
    pub write_latency: Histogram,
    /// The load of each replica.
    pub load: BTreeMap<ShardId, ReplicaLoad>,
    pub hot_keys: Vec<HotKey>,
    pub gossip: Vec<Gossip>,
}

impl Report {
    pub fn new(mut status: StoreStatus) -> Report {
        let latency = take(&mut status.latency);
        let measured = Measured {
            uptime_ms: status.uptime_ms,
            reads: status.reads(),
            writes: status.writes(),
            elections: status.counters.get("elections_won").copied().unwrap_or_default(),
            read_latency: sum(&latency.bounds_us, &[latency.read, latency.eventual_read]),
            write_latency: sum(&latency.bounds_us, &[latency.write, latency.command, latency.eventual_write]),
            load: status.load.drain(..).map(|load| (load.shard, load)).collect(),
            hot_keys: take(&mut status.hot_keys),
            gossip: notable(status.node, status.gossip.take().unwrap_or_default().nodes),
        };
        // Each snapshot copies the status, and the measurements are most of its size.
        status.counters.clear();
        status.engine.clear();
        Report { status, measured }
    }
}

fn sum(bounds_us: &[u64], operations: &[LatencyCounts]) -> Histogram {
    let mut sum = Histogram::default();
    operations.iter().for_each(|operation| sum.add(&Histogram::new(bounds_us, &operation.counts), 1.0));
    sum
}

/// Returns the entries of the gossip view of node `own` that the page shows.
fn notable(own: NodeId, mut view: Vec<GossipMember>) -> Vec<Gossip> {
    let is_large = view.len() > FULL_VIEW_NODES_MAX;
    view.retain(|seen| seen.node != own);
    if is_large {
        view.sort_by(|a, b| b.phi.unwrap_or_default().total_cmp(&a.phi.unwrap_or_default()));
        let mut monitored = 0;
        view.retain(|seen| {
            monitored += usize::from(seen.state == GossipState::Alive && seen.phi.is_some());
            seen.state != GossipState::Alive || (seen.phi.is_some() && monitored <= HIGHEST_PHIS)
        });
        view.sort_by_key(|seen| seen.node);
    }
    let entry = |GossipMember { node, state, phi, .. }| Gossip {
        node: node.to_string(),
        state: state.to_string(),
        phi: phi.map(rounded),
    };
    view.into_iter().map(entry).collect()
}
