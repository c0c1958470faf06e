//! `kvctl status`: fetches the status of every store, and prints it as tables or JSON.

use std::collections::{BTreeMap, BTreeSet};
use std::process::ExitCode;

use anyhow::Context;
use comfy_table::{Table, TableStyle};
use ringkv::{Client, ClusterMap, StoreId};
use ringkv_wire::ring::topology::NodeInfo;
use serde::{Deserialize, Serialize};

use crate::ClusterArgs;
use crate::kv::connect;

/// A store's status JSON. Unknown fields are preserved.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct StoreStatus {
    /// Store ID, e.g. `n1/0`.
    pub store: String,
    /// Node ID.
    pub node: u32,
    /// Whether all peers have admitted the store, so that it may vote.
    pub admitted: bool,
    /// The error that stopped the store, if any.
    #[serde(default)]
    pub failed: Option<String>,
    /// The store's replicas.
    pub shards: Vec<ShardStatus>,
    /// All other fields, including `counters` and `engine`.
    #[serde(flatten)]
    pub more: BTreeMap<String, serde_json::Value>,
}

/// Status of one replica.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ShardStatus {
    /// Shard ID, e.g. `s1.7`.
    pub shard: String,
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
    #[serde(rename = "floor")]
    pub compacted_index: u64,
    /// Description of the corruption in the replica's tables, if any.
    #[serde(rename = "damage", default, skip_serializing_if = "Option::is_none")]
    pub corruption: Option<String>,
}

impl StoreStatus {
    /// Returns the number of shards that this store leads.
    pub fn leader_count(&self) -> usize {
        self.shards.iter().filter(|shard| shard.role == "leader").count()
    }

    /// Returns the name and error of each shard with corrupt tables.
    pub fn corrupt_shards(&self) -> impl Iterator<Item = (&str, &str)> {
        self.shards.iter().filter_map(|shard| Some((shard.shard.as_str(), shard.corruption.as_deref()?)))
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

    /// Returns the `writes` counter.
    pub fn writes(&self) -> u64 {
        self.counters().get("writes").copied().unwrap_or_default()
    }
}

/// Returns the IDs of all stores in the cluster.
pub fn stores(map: &ClusterMap) -> Vec<StoreId> {
    let of_node = |node: &NodeInfo| {
        let id = node.id;
        (0..node.stores.len() as u16).map(move |store| StoreId { node: id, store }).collect::<Vec<_>>()
    };
    map.nodes.iter().flat_map(of_node).collect()
}

/// Fetches the status of one store.
pub async fn fetch(client: &Client, store: StoreId) -> anyhow::Result<StoreStatus> {
    let text = client.store_status(store).await?;
    serde_json::from_str(&text).with_context(|| format!("store {store} returned invalid status JSON: {text}"))
}

/// Fetches the status of all stores concurrently. Each store has its own result.
pub async fn fetch_all(client: &Client) -> anyhow::Result<Vec<(StoreId, anyhow::Result<StoreStatus>)>> {
    let map = client.map().await?;
    let requests = stores(&map).into_iter().map(|store| {
        let client = client.clone();
        (store, tokio::spawn(async move { fetch(&client, store).await }))
    });
    let mut replies = Vec::new();
    for (store, reply) in requests.collect::<Vec<_>>() {
        replies.push((store, reply.await.unwrap_or_else(|lost| Err(lost.into()))));
    }
    Ok(replies)
}

/// Optional sections of the status output.
#[derive(Debug, clap::Args)]
pub struct StatusSections {
    /// Also show every replica of every shard.
    #[arg(long)]
    shards: bool,
    /// Also show each store's storage engine statistics.
    #[arg(long)]
    engine: bool,
    /// Also show each store's counters since it was opened.
    #[arg(long)]
    counters: bool,
}

/// Runs `kvctl status`. Returns exit code 1 if a store is unreachable, has failed, or has corrupt tables.
pub async fn show(args: &ClusterArgs, json: bool, sections: &StatusSections) -> anyhow::Result<ExitCode> {
    let client = connect(args).await?;
    let replies = fetch_all(&client).await?;
    let errors: Vec<String> = replies.iter().flat_map(|(store, reply)| problems(*store, reply)).collect();
    errors.iter().for_each(|reason| eprintln!("kvctl: {reason}"));
    if json {
        let statuses: Vec<&StoreStatus> = replies.iter().filter_map(|(_, reply)| reply.as_ref().ok()).collect();
        crate::print_or_exit(serde_json::to_string_pretty(&statuses)?);
    } else {
        crate::print_or_exit(stores_table(&replies));
        if sections.shards {
            crate::print_or_exit(format_args!("\n{}", shards_table(&replies)));
        }
        if sections.engine {
            let table = metrics_table(&replies, "engine", StoreStatus::engine);
            crate::print_or_exit(format_args!("\n{table}"));
        }
        if sections.counters {
            crate::print_or_exit(format_args!("\n{}", counters_table(&replies)));
        }
    }
    Ok(if errors.is_empty() { ExitCode::SUCCESS } else { ExitCode::from(1) })
}

type StatusReplies = [(StoreId, anyhow::Result<StoreStatus>)];

/// Returns one message per problem of a store.
fn problems(store: StoreId, reply: &anyhow::Result<StoreStatus>) -> Vec<String> {
    match reply {
        Err(error) => vec![format!("cannot get the status of {store}: {error:#}")],
        Ok(status) => {
            let failed = status.failed.iter().map(|reason| format!("{store} has failed: {reason}"));
            let corrupt = status
                .corrupt_shards()
                .map(|(shard, detail)| format!("{store} has corrupt tables in shard {shard}: {detail}"));
            failed.chain(corrupt).collect()
        }
    }
}

fn stores_table(replies: &StatusReplies) -> Table {
    let mut table = Table::new();
    table.load_style(TableStyle::new()).set_header(["store", "state", "shards", "leaders", "writes", "apply lag"]);
    for (store, reply) in replies {
        match reply {
            Ok(status) => {
                let state = match (&status.failed, status.admitted, status.corrupt_shards().next()) {
                    (Some(_), ..) => "failed",
                    (None, false, _) => "not admitted yet",
                    (None, true, Some(_)) => "serving, corrupt",
                    (None, true, None) => "serving",
                };
                let lag: u64 = status.shards.iter().map(|shard| shard.commit.saturating_sub(shard.applied)).sum();
                let [shards, led] = [status.shards.len(), status.leader_count()].map(|count| count.to_string());
                table.add_row([
                    store.to_string(),
                    state.into(),
                    shards,
                    led,
                    status.writes().to_string(),
                    lag.to_string(),
                ]);
            }
            Err(_) => {
                table.add_row([store.to_string(), "unreachable".to_owned()]);
            }
        }
    }
    table
}

fn shards_table(replies: &StatusReplies) -> Table {
    let mut table = Table::new();
    table.load_style(TableStyle::new()).set_header([
        "shard",
        "store",
        "role",
        "term",
        "compacted",
        "applied",
        "commit",
        "last",
    ]);
    let mut rows = Vec::new();
    for status in replies.iter().filter_map(|(_, reply)| reply.as_ref().ok()) {
        rows.extend(status.shards.iter().map(|shard| (shard.shard.clone(), status.store.clone(), shard)));
    }
    rows.sort_by(|a, b| natural_sort_key(&a.0).cmp(&natural_sort_key(&b.0)).then_with(|| a.1.cmp(&b.1)));
    for (name, store, shard) in rows {
        let numbers = [shard.term, shard.compacted_index, shard.applied, shard.commit, shard.last]
            .map(|number| number.to_string());
        table.add_row([name, store, shard.role.clone()].into_iter().chain(numbers));
    }
    table
}

fn counters_table(replies: &StatusReplies) -> Table {
    let stringify = |(name, n): (String, u64)| (name, n.to_string());
    metrics_table(replies, "counter", |status| status.counters().into_iter().map(stringify).collect())
}

/// Builds a table with one row per metric and one column per store.
fn metrics_table(
    replies: &StatusReplies,
    title: &str,
    metrics: impl Fn(&StoreStatus) -> BTreeMap<String, String>,
) -> Table {
    let stores: Vec<&StoreStatus> = replies.iter().filter_map(|(_, reply)| reply.as_ref().ok()).collect();
    let mut table = Table::new();
    let header = std::iter::once(title.to_owned()).chain(stores.iter().map(|status| status.store.clone()));
    table.load_style(TableStyle::new()).set_header(header);
    let columns: Vec<BTreeMap<String, String>> = stores.iter().map(|status| metrics(status)).collect();
    let names: BTreeSet<&String> = columns.iter().flat_map(BTreeMap::keys).collect();
    for name in names {
        let row: Vec<String> = columns.iter().map(|metrics| metrics.get(name).cloned().unwrap_or_default()).collect();
        table.add_row(std::iter::once(name.clone()).chain(row));
    }
    table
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
        let text = r#"{"store":"n1/0","node":1,"admitted":true,"failed":null,"connections":2,"counters":{"writes":7},
            "memory_budget_bytes":1000,
            "engine":{"flushed_bytes":100,"compacted_bytes":150,"table_bytes":180,"last_level_bytes":100},
            "shards":[{"shard":"s1.0","role":"leader","term":2,"leader":"n1/0","commit":5,"applied":5,"last":5,
                       "floor":0},
                      {"shard":"s1.1","role":"follower","term":2,"leader":null,"commit":5,"applied":4,"last":5,
                       "floor":0,"damage":"a block"}]}"#;
        let status: StoreStatus = serde_json::from_str(text).unwrap();
        assert_eq!((status.leader_count(), status.writes()), (1, 7));
        assert!(serde_json::to_string(&status).unwrap().contains(r#""damage":"a block""#));
        let lines = problems(StoreId::new(1, 0), &Ok(status.clone()));
        assert_eq!(lines, ["n1/0 has corrupt tables in shard s1.1: a block"]);
        let replies = [(StoreId::new(1, 0), Ok(status)), (StoreId::new(2, 0), Err(anyhow::anyhow!("gone")))];
        let rendered = stores_table(&replies).to_string();
        assert!(rendered.contains("serving, corrupt") && rendered.contains("unreachable"), "{rendered}");
        let engine = metrics_table(&replies, "engine", StoreStatus::engine).to_string();
        let has = |name: &str, value: &str| engine.lines().any(|line| line.contains(name) && line.contains(value));
        assert!(has("write amplification", "2.50") && has("space amplification", "1.80"), "{engine}");
        assert!(has("memory_budget", "1000"), "{engine}");
        let counted = counters_table(&replies).to_string();
        assert!(counted.lines().any(|line| line.contains("writes") && line.contains('7')), "{counted}");
    }

    #[test]
    fn shards_sort_in_natural_order() {
        let mut names = ["s1.10", "s1.9", "s1.0"];
        names.sort_by_key(|name| natural_sort_key(name));
        assert_eq!(names, ["s1.0", "s1.9", "s1.10"]);
    }
}
