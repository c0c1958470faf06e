//! The measurements in a store's status JSON. Each is optional, because the node may be of another build.

use std::collections::BTreeMap;

use ringkv::NodeId;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::series::Histogram;
use crate::monitor::dashboard::snapshot::{Gossip, Rates, rounded};
use crate::monitor::status::StoreStatus;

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
    pub uptime_ms: Option<u64>,
    pub reads: u64,
    pub writes: u64,
    pub elections: u64,
    pub read_latency: Histogram,
    pub write_latency: Histogram,
    /// The load of each replica, by the name of its shard.
    pub load: BTreeMap<String, Load>,
    pub hot_keys: Vec<HotKey>,
    pub gossip: Vec<Gossip>,
}

#[derive(Clone, Default, Deserialize)]
#[serde(default)]
pub(super) struct Load {
    shard: String,
    pub reads: u64,
    pub writes: u64,
    pub keys: u64,
}

#[derive(Clone, Deserialize)]
pub(super) struct HotKey {
    pub keyspace: u32,
    pub shard: String,
    /// The start of the key.
    pub key_hex: String,
    pub key_bytes: usize,
    #[serde(flatten)]
    pub rates: Rates,
}

#[derive(Deserialize)]
struct Seen {
    node: u32,
    state: String,
    phi: Option<f64>,
}

impl Report {
    pub fn new(mut status: StoreStatus) -> Report {
        let (counters, writes) = (status.counters(), status.writes());
        let counter = |name: &str| counters.get(name).copied().unwrap_or_default();
        // Each snapshot copies the status, and these fields are most of its size.
        let more = Value::from_iter(std::mem::take(&mut status.more));
        let measured = Measured {
            uptime_ms: more["uptime_ms"].as_u64(),
            reads: counter("reads").saturating_add(counter("eventual_reads")),
            writes,
            elections: counter("elections_won"),
            read_latency: histogram(&more["latency"], &["read", "eventual_read"]),
            write_latency: histogram(&more["latency"], &["write", "command", "eventual_write"]),
            load: list::<Load>(&more["load"]).into_iter().map(|load| (load.shard.clone(), load)).collect(),
            hot_keys: list(&more["hot_keys"]),
            gossip: notable(status.node, list(&more["gossip"]["nodes"])),
        };
        Report { status, measured }
    }
}

fn list<T: DeserializeOwned>(value: &Value) -> Vec<T> {
    Vec::deserialize(value).unwrap_or_default()
}

/// Returns the sum of the histograms of `operations`.
fn histogram(latency: &Value, operations: &[&str]) -> Histogram {
    let bounds_us: Vec<u64> = list(&latency["bounds_us"]);
    let mut sum = Histogram::default();
    for operation in operations {
        sum.add(&Histogram::new(&bounds_us, &list(&latency[operation]["counts"])), 1.0);
    }
    sum
}

/// Returns the entries of the gossip view of node `own` that the page shows.
fn notable(own: u32, mut view: Vec<Seen>) -> Vec<Gossip> {
    let is_large = view.len() > FULL_VIEW_NODES_MAX;
    view.retain(|seen| seen.node != own);
    if is_large {
        view.sort_by(|a, b| b.phi.unwrap_or_default().total_cmp(&a.phi.unwrap_or_default()));
        let mut monitored = 0;
        view.retain(|seen| {
            monitored += usize::from(seen.state == "alive" && seen.phi.is_some());
            seen.state != "alive" || (seen.phi.is_some() && monitored <= HIGHEST_PHIS)
        });
        view.sort_by_key(|seen| seen.node);
    }
    let entry = |Seen { node, state, phi }| Gossip { node: NodeId(node).to_string(), state, phi: phi.map(rounded) };
    view.into_iter().map(entry).collect()
}

impl HotKey {
    /// Returns the start of the key.
    pub fn prefix(&self) -> Vec<u8> {
        let byte = |digits| u8::from_str_radix(str::from_utf8(digits).ok()?, 16).ok();
        self.key_hex.as_bytes().chunks_exact(2).map_while(byte).collect()
    }
}
