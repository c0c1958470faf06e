//! The part of `kvctl status` that describes eventual pools, hints and unlisted replicas.

use std::time::Duration;

use bytesize::ByteSize;
use comfy_table::Table;
use ringkv_admin::Replies;
use ringkv_admin::health::{Health, ShardHealth, undelivered};
use ringkv_wire::eventual::status::ReplicaStatus;
use ringkv_wire::ring::topology::ClusterMap;
use serde::Serialize;
use serde_json::{Value, json};

use super::render::state_label;
use crate::output::{count, move_label, names, or_dash, table};

/// The totals of one eventual pool. Each shard counts with its largest replica.
#[derive(Serialize)]
struct PoolSummary<'a> {
    pool: u8,
    keyspaces: Vec<&'a str>,
    shards: usize,
    objects: u64,
    tombstones: u64,
    /// The oldest agreement among the shards that have one.
    agreed_ms: Option<u64>,
    shards_not_agreed: usize,
    clock_skew_ms: u64,
}

fn largest(shard: &ShardHealth, field: fn(&ReplicaStatus) -> u64) -> u64 {
    shard.reports().map(field).max().unwrap_or(0)
}

fn pools<'a>(map: &'a ClusterMap, health: &Health) -> Vec<PoolSummary<'a>> {
    let summarize = |pool: u8| {
        let shards = || health.shards.iter().filter(|shard| shard.id.pool() == pool);
        let sum = |field| shards().map(|shard| largest(shard, field)).fold(0, u64::saturating_add);
        PoolSummary {
            pool,
            keyspaces: map.keyspaces_in(pool).map(|info| info.name.as_str()).collect(),
            shards: shards().count(),
            objects: sum(|status| status.objects),
            tombstones: sum(|status| status.tombstones),
            agreed_ms: shards().filter_map(ShardHealth::agreed_ms).max(),
            shards_not_agreed: shards().filter(|shard| shard.agreed_ms().is_none()).count(),
            clock_skew_ms: shards().map(|shard| largest(shard, |status| status.clock_skew_ms)).max().unwrap_or(0),
        }
    };
    map.pools.iter().filter(|pool| pool.eventual.is_some()).map(|pool| summarize(pool.id)).collect()
}

/// Returns the number of hints on all stores that have answered, and their size.
fn hints(replies: &Replies) -> (u64, u64) {
    let stores = replies.values().flatten().map(|status| &status.eventual);
    stores.fold((0, 0), |(hints, bytes), s| (hints.saturating_add(s.hints), bytes.saturating_add(s.hint_bytes)))
}

fn ago(ms: u64) -> String {
    match ms {
        ..60_000 => format!("{:.1}s ago", ms as f64 / 1000.0),
        _ => format!("{} ago", humantime::format_duration(Duration::from_secs(ms / 1000))),
    }
}

/// Returns the lines of the summary: two per pool, and the hints. There are none without eventual pools.
pub fn summary(map: &ClusterMap, health: &Health, replies: &Replies) -> Vec<String> {
    let mut lines = Vec::new();
    for pool in pools(map, health) {
        let PoolSummary { pool: id, objects, tombstones, clock_skew_ms, .. } = pool;
        let agreed = match (pool.agreed_ms.map(ago), count(pool.shards_not_agreed, "shard")) {
            (None, _) => "not yet compared".to_owned(),
            (Some(ago), _) if pool.shards_not_agreed == 0 => format!("at most {ago}"),
            (Some(ago), shards) => format!("at most {ago}; {shards} not yet compared"),
        };
        let [objects, tombstones] = [(objects, "object"), (tombstones, "tombstone")].map(|(n, s)| count(n as usize, s));
        let keyspaces = names(&pool.keyspaces);
        let shards = count(pool.shards, "shard");
        lines.push(format!("\n  eventual pool {id} ({keyspaces}): {shards}, {objects}, {tombstones}"));
        lines.push(format!("    replicas last agreed: {agreed}; clock skew {clock_skew_ms} ms"));
    }
    if !lines.is_empty() {
        let (hints, bytes) = hints(replies);
        lines.push(format!("\n  pending hints: {hints} ({})", ByteSize(bytes)));
    }
    lines
}

/// Returns the `eventual` field of the JSON.
pub fn json(map: &ClusterMap, health: &Health, replies: &Replies) -> Value {
    let (hints, bytes) = hints(replies);
    let undelivered = undelivered(replies).map(|(store, replica)| {
        json!({"store": store.to_string(), "shard": replica.shard.to_string(), "objects": replica.objects})
    });
    let undelivered = Value::from_iter(undelivered);
    json!({"hints": hints, "hint_bytes": bytes, "pools": pools(map, health), "undelivered": undelivered})
}

/// Builds a table with one row per eventual replica.
pub fn shards_table(health: &Health) -> Table {
    let columns = "shard,state,store,move,phase,objects,tombstones,size,last agreed,problem";
    let mut table = table(columns.split(','));
    for shard in health.shards.iter().filter(|shard| shard.is_eventual) {
        for replica in &shard.replicas {
            let status = replica.eventual.as_ref();
            table.add_row([
                shard.id.to_string(),
                state_label(shard.state).to_owned(),
                replica.store.to_string(),
                or_dash(move_label(replica.role)),
                or_dash(json!(replica.phase()).as_str().map(|phase| phase.replace('_', " "))),
                or_dash(status.map(|status| status.objects)),
                or_dash(status.map(|status| status.tombstones)),
                or_dash(status.map(|status| ByteSize(status.bytes))),
                or_dash(status.map(|status| status.agreed_ms.map_or("not yet".to_owned(), ago))),
                or_dash(replica.problem.map(|cause| cause.explain().label)),
            ]);
        }
    }
    table
}
