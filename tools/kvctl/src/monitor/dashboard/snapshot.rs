//! The JSON of `GET /api/state`. IDs are written as `n1`, `n1/0` and `s1.7`, and times are Unix times in ms.

use serde::Serialize;

use super::Text;
use super::overview::Overview;

/// Everything that the page shows about the cluster at one moment.
#[derive(Debug, Clone, Default, Serialize)]
pub struct Snapshot {
    pub now_ms: u64,
    /// The time since any store last answered, or else since the dashboard started.
    pub age_ms: u64,
    /// The age of the oldest report in use. The stores of a large cluster are asked in rotation.
    pub report_age_ms: u64,
    pub is_reachable: bool,
    /// The reason why no store answers.
    pub error: Option<String>,
    /// `None` until a seed has answered.
    pub cluster: Option<Cluster>,
    pub nodes: Vec<Node>,
    pub pools: Vec<Pool>,
    /// The meta group and the data shards, in the order of the map.
    pub shards: Vec<Shard>,
    pub moves: Vec<Move>,
    /// The hottest key comes first.
    pub hot_keys: Vec<HotKey>,
    pub totals: Totals,
    /// One point per second, the oldest first.
    pub series: Vec<Point>,
    /// The oldest event comes first.
    pub events: Vec<Event>,
    /// Present if the lists of shards, moves and gossip are incomplete, because the cluster is large.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub overview: Option<Overview>,
}

/// The state of a shard or of the cluster, from best to worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Health {
    Healthy,
    Degraded,
    #[serde(rename = "refusing writes")]
    RefusingWrites,
    /// Some reads fail.
    Unavailable,
}

#[derive(Debug, Clone, Serialize)]
pub struct Cluster {
    pub id: String,
    pub epoch: u64,
    pub health: Health,
    /// The problems and notes of `kvctl status`.
    pub findings: Vec<String>,
}

/// Keys that clients read and write per second.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize)]
pub struct Rates {
    pub reads_per_s: f64,
    pub writes_per_s: f64,
}

impl std::iter::Sum for Rates {
    /// Adds the rates, and rounds the result to keep the JSON short.
    fn sum<I: Iterator<Item = Rates>>(rates: I) -> Rates {
        let (reads, writes) = rates.fold((0.0, 0.0), |sum, r| (sum.0 + r.reads_per_s, sum.1 + r.writes_per_s));
        Rates { reads_per_s: rounded(reads), writes_per_s: rounded(writes) }
    }
}

/// Rounds to two decimal places.
pub(super) fn rounded(number: f64) -> f64 {
    (number * 100.0).round() / 100.0
}

#[derive(Debug, Clone, Serialize)]
pub struct Node {
    pub id: String,
    pub name: String,
    pub address: String,
    pub rack: String,
    /// The state in the cluster map.
    pub state: String,
    /// Whether any of the node's stores answers the dashboard.
    pub is_up: bool,
    /// The first problem of one of its stores.
    pub error: Option<String>,
    pub stores: u16,
    /// The replicas of data shards.
    pub replicas: usize,
    /// The data shards that the node leads.
    pub leaders: usize,
    pub bytes: u64,
    pub hints: u64,
    #[serde(flatten)]
    pub rates: Rates,
    /// This node's view of the others. In a large cluster, it has only the notable entries.
    pub gossip: Vec<Gossip>,
}

#[derive(Debug, Clone, Serialize)]
pub struct Gossip {
    pub node: String,
    pub state: String,
    /// Only a node's monitors compute its phi.
    pub phi: Option<f64>,
}

#[derive(Debug, Clone, Serialize)]
pub struct Pool {
    pub id: u8,
    pub mode: &'static str,
    pub replicas: u8,
    pub keyspaces: Vec<Keyspace>,
}

#[derive(Debug, Clone, Serialize)]
pub struct Keyspace {
    pub name: String,
    pub resolve: Option<String>,
}

#[derive(Debug, Clone, Serialize)]
pub struct Shard {
    pub id: String,
    pub pool: u8,
    /// The shard's part of the ring, from 0 to 1.
    pub start: f64,
    pub end: f64,
    pub health: Health,
    /// The node of the newest leader, if it answers and a majority follows it.
    pub leader: Option<String>,
    /// The leader's term, or else the highest that a replica reports.
    pub term: Option<u64>,
    /// An estimate of the live keys.
    pub keys: u64,
    /// The size of the largest replica. A Raft replica counts only its SSTables.
    pub bytes: u64,
    #[serde(flatten)]
    pub rates: Rates,
    pub replicas: Vec<Replica>,
}

#[derive(Debug, Clone, Serialize)]
pub struct Replica {
    pub node: String,
    pub store: String,
    /// The role that the replica itself reports. A deposed leader claims to lead until it notices.
    pub role: &'static str,
    pub term: Option<u64>,
    /// Entries that the leader has committed and this replica has not applied.
    pub lag: Option<u64>,
    #[serde(rename = "move")]
    pub part_in_move: Option<&'static str>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Move {
    pub shard: String,
    pub from: Option<String>,
    pub to: Option<String>,
}

#[derive(Debug, Clone, Serialize)]
pub struct HotKey {
    pub keyspace: String,
    pub key: Text,
    pub shard: String,
    #[serde(flatten)]
    pub rates: Rates,
}

/// The stores' counters when the dashboard first saw them, plus every increase since. Only `keys` can decrease.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
pub struct Totals {
    pub reads: u64,
    pub writes: u64,
    pub keys: u64,
    pub elections: u64,
}

/// The second that ends at `t_ms`. A latency is the time inside the store, and is `None` without requests.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Point {
    pub t_ms: u64,
    #[serde(flatten)]
    pub rates: Rates,
    pub read_p50_us: Option<u64>,
    pub read_p99_us: Option<u64>,
    pub write_p50_us: Option<u64>,
    pub write_p99_us: Option<u64>,
}

#[derive(Debug, Clone, Serialize)]
pub struct Event {
    pub id: u64,
    pub t_ms: u64,
    pub kind: EventKind,
    pub severity: Severity,
    pub text: String,
    pub node: Option<String>,
    pub shards: Vec<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum EventKind {
    Election,
    Leaderless,
    NodeDown,
    NodeUp,
    NodeJoined,
    NodeLeft,
    MoveStarted,
    MoveFinished,
    /// A user of the demo has pressed a button.
    Action,
    Scenario,
    /// The cluster has become reachable or unreachable, or a node's state in the map has changed.
    Cluster,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Severity {
    Info,
    Warning,
    Error,
}
