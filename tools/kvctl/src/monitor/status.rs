//! `kvctl status`: fetches the report of every store, assesses the cluster's health, and prints the result.

pub mod cause;
pub mod eventual;
pub mod health;
pub mod notes;
mod render;

use std::collections::{BTreeMap, BTreeSet};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use futures_util::{StreamExt, stream};
use ringkv::{ClusterMap, ShardId, StoreId};
use ringkv_wire::access::Right;
use ringkv_wire::eventual::status::EventualStatus;
use ringkv_wire::ring::topology::{NodeInfo, ReplicaRole};
use serde::{Deserialize, Serialize};

use crate::ClusterArgs;
use crate::admin::Admin;
use health::{FORMING_MS_MAX, Health, Verdict, assess};

/// The pause before the stores are asked again, which lets a leadership transfer finish.
const CONFIRM_DELAY: Duration = Duration::from_millis(250);
/// The most newer maps that one survey fetches. The map keeps changing while replicas move.
const NEWER_MAPS_MAX: usize = 4;
/// The most stores that are asked at a time.
const CONNECTIONS_MAX: usize = 256;

/// The report of each store, or the reason why there is none.
pub type Replies = BTreeMap<StoreId, Result<StoreStatus, String>>;

/// A store's status JSON. Unknown fields are preserved.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct StoreStatus {
    /// Store ID, e.g. `n1/0`.
    pub store: String,
    /// Node ID.
    pub node: u32,
    /// The epoch of the store's cluster map.
    pub epoch: u64,
    /// Whether the store has corrupt files, and waits for the permission to start again empty.
    pub awaiting_reset: bool,
    /// The error that stopped the store, if any.
    #[serde(default)]
    pub failed: Option<String>,
    /// Whether the store has run out of disk space, for its WAL or for a table.
    pub disk_full: bool,
    /// The stores that share a shard with this one, but to which it has no connection.
    #[serde(default)]
    pub unlinked_peers: Vec<String>,
    /// The store's Raft replicas.
    pub shards: Vec<ShardStatus>,
    /// The store's eventual replicas and hints.
    #[serde(default)]
    pub eventual: EventualStatus,
    /// All other fields, including `counters` and `engine`.
    #[serde(flatten)]
    pub more: BTreeMap<String, serde_json::Value>,
}

/// Status of one replica.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct ShardStatus {
    /// Shard ID, e.g. `s1.7`.
    pub shard: String,
    /// The replica's ID.
    pub replica: u64,
    /// The stores of the voters in the replica's Raft configuration. Empty if the replica has none yet.
    pub voters: Vec<String>,
    /// The stores of the old voters, while the configuration is joint.
    pub outgoing: Vec<String>,
    /// The stores of the learners.
    pub learners: Vec<String>,
    /// The size of the replica's SSTables.
    pub table_bytes: u64,
    /// Raft role, e.g. `leader` or `follower`.
    pub role: String,
    /// Current term.
    pub term: u64,
    /// The leader's store ID, if known.
    pub leader: Option<String>,
    /// Commit index.
    pub commit: u64,
    /// Applied index.
    pub applied: u64,
    /// Index of the last log entry.
    pub last: u64,
    /// Compacted index. The Raft log starts after it.
    pub compacted_index: u64,
    /// Description of the corruption in the replica's tables, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub corruption: Option<String>,
    /// Log time at the applied index, in ms.
    pub log_time_ms: u64,
    /// Whether the replica applies no entries, because its tree is being replaced or repaired.
    pub rebuilding: bool,
    /// The leader's view of its followers. Empty unless the replica leads.
    pub followers: Vec<FollowerStatus>,
}

/// A leader's view of one follower.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct FollowerStatus {
    /// The follower's store ID.
    pub store: String,
    /// The follower durably holds the leader's log up to this index.
    pub matched: u64,
    /// Time since the follower's last reply, in ms.
    pub silent_ms: u64,
    /// Whether the follower needs entries that are no longer in the log.
    pub needs_snapshot: bool,
}

impl StoreStatus {
    /// Parses a store's status JSON. The error is the cause.
    pub fn parse(json: &str) -> Result<StoreStatus, String> {
        serde_json::from_str(json)
            .map_err(|error| format!("invalid report ({error}); use the kvctl of the node's build"))
    }

    /// Returns the number of shards that this store leads.
    pub fn leader_count(&self) -> usize {
        self.shards.iter().filter(|shard| shard.role == "leader").count()
    }

    /// Returns the store's counters, which start at zero when the store opens.
    pub fn counters(&self) -> BTreeMap<String, u64> {
        self.numeric_section("counters")
    }

    /// Returns the storage engine's statistics, plus the derived read, write and space amplification.
    pub fn engine(&self) -> BTreeMap<String, String> {
        let numbers = self.numeric_section("engine");
        let ratio = |of: u64, by: u64| format!("{:.2}", of as f64 / by.max(1) as f64);
        let number = |name: &str| numbers.get(name).copied().unwrap_or_default();
        let written = number("flushed_bytes") + number("compacted_bytes");
        let mut all: BTreeMap<String, String> = numbers.iter().map(|(name, n)| (name.clone(), n.to_string())).collect();
        let derived = [
            ("read amplification (sorted runs)", number("runs_max").to_string(), true),
            (
                "space amplification",
                ratio(number("table_bytes"), number("last_level_bytes")),
                number("last_level_bytes") > 0,
            ),
            ("write amplification", ratio(written, number("flushed_bytes")), number("flushed_bytes") > 0),
        ];
        all.extend(derived.into_iter().filter(|(_, _, known)| *known).map(|(name, value, _)| (name.to_owned(), value)));
        if let Some(budget) = self.more.get("memory_budget_bytes") {
            all.insert("memory_budget_bytes".to_owned(), budget.to_string());
        }
        all
    }

    fn numeric_section(&self, section: &str) -> BTreeMap<String, u64> {
        let counters = self.more.get(section).and_then(|counters| counters.as_object());
        let counted = |(name, n): (&String, &serde_json::Value)| Some((name.clone(), n.as_u64()?));
        counters.map_or_else(BTreeMap::new, |counters| counters.iter().filter_map(counted).collect())
    }

    /// Returns the number of writes that the store has taken from clients, in both modes.
    pub fn writes(&self) -> u64 {
        let counters = self.counters();
        ["writes", "eventual_writes"].iter().filter_map(|name| counters.get(*name)).fold(0, |a, b| b.saturating_add(a))
    }
}

/// Fetches the reports of `stores` concurrently.
pub async fn fetch_all(admin: &Admin, map: &ClusterMap, stores: impl Iterator<Item = StoreId>) -> Replies {
    let fetch = async |store| (store, admin.store_status(map, store).await.and_then(|json| StoreStatus::parse(&json)));
    stream::iter(stores).map(fetch).buffer_unordered(CONNECTIONS_MAX).collect().await
}

/// The newest map that any store has, the stores' reports, and their assessment.
pub struct Survey {
    pub map: ClusterMap,
    pub replies: Replies,
    pub health: Health,
}

impl Survey {
    /// Fetches the reports of all stores and assesses them.
    ///
    /// If they show a problem, the stores that answered are asked once more. Their first reports may span a leadership
    /// transfer, and are a whole timeout old if another store did not answer. If a split has created a shard that
    /// has no leader yet, the survey waits for one, up to [`FORMING_MS_MAX`].
    pub async fn take(admin: &Admin) -> Survey {
        let mut survey = Survey::update(admin, admin.map.clone(), Replies::new()).await;
        let forming = |survey: &Survey| -> BTreeSet<ShardId> {
            survey.health.shards.iter().filter(|shard| shard.is_forming).map(|shard| shard.id).collect()
        };
        let (awaited, start) = (forming(&survey), Instant::now());
        while !forming(&survey).is_disjoint(&awaited) && start.elapsed() < Duration::from_millis(FORMING_MS_MAX) {
            tokio::time::sleep(CONFIRM_DELAY).await;
            survey = Survey::update(admin, survey.map, survey.replies).await;
        }
        survey.health.mark_stuck(|shard| awaited.contains(&shard));
        survey
    }

    /// Asks the stores that have not failed to answer before.
    async fn update(admin: &Admin, mut map: ClusterMap, mut replies: Replies) -> Survey {
        let mut is_confirmed = false;
        let mut maps_left = NEWER_MAPS_MAX;
        loop {
            let stores = map.nodes.iter().flat_map(NodeInfo::store_ids);
            let fresh = fetch_all(admin, &map, stores.filter(|id| replies.get(id).is_none_or(Result::is_ok))).await;
            replies.extend(fresh);
            let epochs = replies.iter().filter_map(|(&store, reply)| Some((reply.as_ref().ok()?.epoch, store)));
            if let Some((_, store)) = epochs.max().filter(|(epoch, _)| *epoch > map.epoch && maps_left > 0)
                && let Ok(newer) = admin.store_map(&map, store).await
            {
                // The newer map may have removed a node, or may have a new address for one that did not answer.
                replies.retain(|&store, _| newer.client_address(store) == map.client_address(store));
                (map, maps_left) = (newer, maps_left - 1);
                continue;
            }
            let health = assess(&map, &replies);
            if health.verdict() == Verdict::Healthy || is_confirmed {
                return Survey { map, replies, health };
            }
            is_confirmed = true;
            tokio::time::sleep(CONFIRM_DELAY).await;
        }
    }
}

/// Optional sections of the status output.
#[derive(Debug, clap::Args)]
pub struct StatusSections {
    /// Also show every replica of every shard, with its lag or the time since it last agreed with the others.
    #[arg(long)]
    shards: bool,
    /// Also show each store's storage engine statistics.
    #[arg(long)]
    engine: bool,
    /// Also show each store's counters since it was opened.
    #[arg(long)]
    counters: bool,
}

/// Runs `kvctl status`. The exit code is that of the [`Verdict`].
pub async fn show(args: &ClusterArgs, sections: &StatusSections) -> anyhow::Result<ExitCode> {
    let Survey { map, replies, health } = Survey::take(&Admin::connect(args).await?.require(Right::Monitor)?).await;
    let mut parts = Vec::new();
    if args.json {
        parts.push(format!("{:#}", render::json(&map, &health, &replies)));
    } else {
        parts.push(render::summary(&map, &health, &replies));
        parts.push(render::stores_table(&map, &health, &replies).trim_fmt());
        parts.extend(sections.shards.then(|| render::shards_table(&health, &replies).trim_fmt()));
        if sections.shards && health.shards.iter().any(|shard| shard.is_eventual) {
            parts.push(eventual::render::shards_table(&health).trim_fmt());
        }
        parts
            .extend(sections.engine.then(|| render::metrics_table(&replies, "engine", StoreStatus::engine).trim_fmt()));
        parts.extend(sections.counters.then(|| render::counters_table(&replies).trim_fmt()));
    }
    // A closed pipe, as in `kvctl status | head`, must not turn the exit code into 0.
    crate::print_best_effort(parts.join("\n\n"));
    Ok(ExitCode::from(health.verdict() as u8))
}

/// Returns the word for a replica's part in a move, if it has one.
pub fn move_label(role: ReplicaRole) -> Option<&'static str> {
    match role {
        ReplicaRole::Staying => None,
        ReplicaRole::Joining => Some("joining"),
        ReplicaRole::Leaving => Some("leaving"),
        ReplicaRole::Survivor => Some("recovering"),
    }
}

/// Returns a sort key that orders `s1.9` before `s1.10`.
pub fn natural_sort_key(name: &str) -> (usize, String) {
    (name.len(), name.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn store_status_json_is_parsed_and_rendered() {
        let text = r#"{"store":"n1/0","node":1,"epoch":4,"failed":null,"connections":2,"counters":{"writes":7},
            "memory_budget_bytes":1000,"disk_full":false,"awaiting_reset":false,
            "engine":{"flushed_bytes":100,"compacted_bytes":150,"table_bytes":180,"last_level_bytes":100},
            "shards":[{"replica":1,"voters":["n1/0","n2/0"],"outgoing":[],"learners":[],"table_bytes":0,
                       "shard":"s1.0","role":"leader","term":2,"leader":"n1/0","commit":5,"applied":5,"last":5,
                       "compacted_index":0,"log_time_ms":9,"rebuilding":false,
                       "followers":[{"store":"n2/0","matched":5,"silent_ms":3,"needs_snapshot":false}]},
                      {"replica":3,"voters":[],"outgoing":[],"learners":[],"table_bytes":0,
                       "shard":"s1.1","role":"follower","term":2,"leader":null,"commit":5,"applied":4,"last":5,
                       "compacted_index":0,"corruption":"a block","log_time_ms":9,"rebuilding":false,"followers":[]}]}"#;
        let status: StoreStatus = serde_json::from_str(text).unwrap();
        assert_eq!((status.leader_count(), status.writes()), (1, 7));
        assert!(serde_json::to_string(&status).unwrap().contains(r#""corruption":"a block""#));
        let replies = Replies::from([(StoreId::new(1, 0), Ok(status)), (StoreId::new(2, 0), Err("gone".to_owned()))]);
        let engine = render::metrics_table(&replies, "engine", StoreStatus::engine).to_string();
        let has = |name: &str, value: &str| engine.lines().any(|line| line.contains(name) && line.contains(value));
        assert!(has("write amplification", "2.50") && has("space amplification", "1.80"), "{engine}");
        assert!(has("memory_budget", "1000"), "{engine}");
        let counted = render::counters_table(&replies).to_string();
        assert!(counted.lines().any(|line| line.contains("writes") && line.contains('7')), "{counted}");
    }

    #[test]
    fn shards_sort_in_natural_order() {
        let mut names = ["s1.10", "s1.9", "s1.0"];
        names.sort_by_key(|name| natural_sort_key(name));
        assert_eq!(names, ["s1.0", "s1.9", "s1.10"]);
    }
}
