//! The output of `kvctl status`: the summary, the tables and the JSON.

use std::collections::{BTreeMap, BTreeSet};

use bytesize::ByteSize;
use comfy_table::Table;
use ringkv_admin::Replies;
use ringkv_admin::health::{Cause, Health, ShardHealth, ShardState, Verdict, answers, notes};
use ringkv_admin::overview::{Totals, is_large, places};
use ringkv_wire::ids::StoreId;
use ringkv_wire::ring::topology;
use ringkv_wire::ring::topology::ClusterMap;
use ringkv_wire::store_status::StoreStatus;
use serde_json::{Value, json};

use super::eventual;
use crate::monitor::scope::abridge;
use crate::output::{move_label, names, or_dash as cell, strings, table};

/// The most error messages that the summary quotes for one cause.
const DETAILS_MAX: usize = 3;

const STATES: [ShardState; 4] =
    [ShardState::Available, ShardState::UnderReplicated, ShardState::RefusingWrites, ShardState::Unavailable];

pub(super) fn state_label(state: ShardState) -> &'static str {
    match state {
        ShardState::Available => "available",
        ShardState::UnderReplicated => "under-replicated",
        ShardState::RefusingWrites => "refusing writes",
        ShardState::Unavailable => "unavailable",
    }
}

/// Returns the verdict, the number of shards in each state, and each problem with its remedy.
pub fn summary(map: &ClusterMap, health: &Health, replies: &Replies) -> String {
    let verdict = match health.verdict() {
        Verdict::Healthy => "HEALTHY: every shard serves reads and writes, and all replicas are up to date.",
        Verdict::Degraded if health.problems.contains_key(&Cause::Partitioned) => {
            "DEGRADED: transactions between some shards fail, because the network is partitioned."
        }
        Verdict::Degraded if health.problems.contains_key(&Cause::NoMetaQuorum) => {
            "DEGRADED: every shard serves reads and writes, but the cluster cannot change or repair itself."
        }
        Verdict::Degraded => {
            "DEGRADED: every shard serves reads and writes, but some replicas or stores need attention."
        }
        Verdict::Unknown => "UNKNOWN: this machine cannot reach some nodes, which the other nodes see running.",
        Verdict::Failing => "FAILING: some keys cannot be read or written.",
    };
    let mut lines = vec![verdict.to_owned()];
    if health.verdict() != Verdict::Unknown {
        lines.extend(shard_states(map, health, replies));
    }
    for (cause, problem) in health.worst_first() {
        lines.push(format!("\n{}", cause.explain().description));
        let pools = BTreeSet::from_iter(problem.shards.iter().map(|shard| shard.pool()));
        let affected = map.keyspaces.iter().filter(|it| pools.contains(&it.pool));
        let keyspaces = names(affected.map(|keyspace| &keyspace.name));
        let fields =
            [("stores", places(map, &problem.stores)), ("shards", names(&problem.shards)), ("affects", keyspaces)];
        let omitted = problem.details.len().saturating_sub(DETAILS_MAX);
        let details = problem.details.iter().take(DETAILS_MAX).map(|detail| ("error", detail.clone()));
        let details = details.chain((omitted > 0).then(|| ("", format!("and {omitted} more; --json has all"))));
        let fields = fields.into_iter().chain(details).chain([("remedy", problem.remedy(*cause))]);
        lines.extend(fields.filter(|(_, text)| !text.is_empty()).map(|(name, text)| format!("  {name:<7} {text}")));
    }
    let mut notes = notes(map, replies);
    if is_large(map) {
        abridge(&mut notes);
    }
    lines.extend(notes.iter().map(|note| format!("\nNote: {note}")));
    lines.join("\n")
}

/// Returns the number of shards in each state, and the states of the meta group and the eventual shards.
fn shard_states(map: &ClusterMap, health: &Health, replies: &Replies) -> Vec<String> {
    let mut lines = vec![String::new()];
    for state in STATES {
        let affected = names(health.shards_in(state).filter(|_| state != ShardState::Available));
        let count = health.shards_in(state).count();
        let all = health.shards.len();
        lines.push(format!("  {:<16} {count:>5} of {all} shards  {affected}", state_label(state)).trim_end().into());
    }
    if let Some(meta) = &health.meta {
        let state = state_label(meta.state);
        let stores = names(meta.replicas.iter().map(|replica| replica.store));
        let leader = meta.leader.map_or_else(|| "no leader".to_owned(), |leader| format!("leader {leader}"));
        lines.push(format!("\n  meta group: {state}, {leader}, replicas {stores}, map epoch {}", map.epoch));
    }
    lines.extend(eventual::summary(map, health, replies));
    lines
}

/// Returns the assessment as one object. `docs/operate/health.md` describes its fields.
pub fn json(map: &ClusterMap, health: &Health, replies: &Replies) -> Value {
    let problems = health.worst_first().map(|(cause, problem)| {
        json!({
            "cause": cause,
            "description": cause.explain().description,
            "remedy": problem.remedy(*cause),
            "stores": strings(&problem.stores),
            "shards": strings(&problem.shards),
            "errors": problem.details,
        })
    });
    let nodes = map.nodes.iter().map(|node| {
        json!({
            "node": node.id,
            "name": node.name,
            "map_state": node.state.to_string(),
            "answers": answers(node, replies),
            "out_of_reach": health.out_of_reach.contains(&node.id),
            "replicas": map.replica_count(node.id),
        })
    });
    let moving = map.shards.iter().filter(|shard| shard.state == topology::ShardState::Moving);
    json!({
        "health": health.verdict(),
        "summary": BTreeMap::from(STATES.map(|state| (state, health.shards_in(state).count()))),
        "problems": Value::from_iter(problems),
        "notes": notes(map, replies),
        "epoch": map.epoch,
        "moving": strings(moving.map(|shard| shard.id)),
        "splitting": strings(map.splitting_shards()),
        "paused": map.settings.paused,
        "nodes": Value::from_iter(nodes),
        "meta": health.meta.as_ref().map(shard_json),
        "shards": Value::from_iter(health.shards.iter().map(shard_json)),
        "eventual": eventual::json(map, health, replies),
    })
}

fn shard_json(shard: &ShardHealth) -> Value {
    let replicas = shard.replicas.iter().map(|replica| {
        let mut object = json!({
            "store": replica.store.to_string(),
            "move": move_label(replica.role),
            "lag_entries": replica.lag_entries,
            "problem": replica.problem,
        });
        if let Some(status) = &replica.eventual {
            object["phase"] = json!(status.phase);
            object["agreed_ms"] = json!(status.agreed_ms);
            object["objects"] = json!(status.objects);
            object["tombstones"] = json!(status.tombstones);
        }
        object
    });
    json!({
        "shard": shard.id.to_string(),
        "mode": if shard.is_eventual { "eventual" } else { "strong" },
        "agreed_ms": shard.agreed_ms(),
        "state": shard.state,
        "leader": shard.leader.map(|leader| leader.to_string()),
        "replicas": Value::from_iter(replicas),
    })
}

/// Builds a table with one row per store. The counts leave out the meta group.
pub fn stores_table(map: &ClusterMap, health: &Health, replies: &Replies) -> Table {
    let mut totals: BTreeMap<StoreId, Totals> = BTreeMap::new();
    for shard in &health.shards {
        for replica in &shard.replicas {
            let store = totals.entry(replica.store).or_default();
            store.add_replica(shard, replica);
            store.problems.extend(replica.problem);
        }
    }
    let header = ["store", "node address", "state", "replicas", "leaders", "writes", "max lag (entries)"];
    let shows_hints = health.shards.iter().any(|shard| shard.is_eventual);
    let mut table = table(header.into_iter().chain(shows_hints.then_some("hints")));
    for (store, reply) in replies {
        let totals = totals.remove(store).unwrap_or_default();
        let status = reply.as_ref().ok();
        let problem = health.store_problem(*store).or(totals.problems.first().copied());
        let row = [
            store.to_string(),
            cell(map.node(store.node).map(|node| &node.address)),
            problem.map_or("up", |cause| cause.explain().label).to_owned(),
            totals.replicas.to_string(),
            totals.leaders.to_string(),
            cell(status.map(StoreStatus::writes)),
            cell(totals.lag_entries_max),
        ];
        table.add_row(row.into_iter().chain(shows_hints.then(|| cell(status.map(|status| status.eventual.hints)))));
    }
    table
}

/// Builds a table with one row per Raft replica.
pub fn shards_table(health: &Health, replies: &Replies) -> Table {
    let columns = "shard state store move role term compacted applied commit last lag size problem";
    let mut table = table(columns.split(' '));
    for shard in health.groups().filter(|shard| !shard.is_eventual) {
        let name = shard.id.to_string();
        for replica in &shard.replicas {
            let status = replies.get(&replica.store).and_then(|reply| reply.as_ref().ok()?.shard(shard.id));
            let mut row = vec![name.clone(), state_label(shard.state).to_owned(), replica.store.to_string()];
            row.extend([cell(move_label(replica.role)), cell(status.map(|status| &status.role))]);
            let numbers = status.map(|s| [s.term, s.compacted_index, s.applied, s.commit, s.last].map(Some));
            row.extend(numbers.unwrap_or_default().into_iter().chain([replica.lag_entries]).map(cell));
            row.push(cell(status.map(|status| ByteSize(status.table_bytes))));
            row.push(cell(replica.problem.map(|cause| cause.explain().label)));
            table.add_row(row);
        }
    }
    table
}

/// Returns the storage engine's statistics, plus the derived read, write and space amplification.
pub fn engine(status: &StoreStatus) -> BTreeMap<String, String> {
    let numbers = &status.engine;
    let number = |name: &str| numbers.get(name).copied().unwrap_or_default();
    let written = number("flushed_bytes") + number("compacted_bytes");
    let mut all: BTreeMap<String, String> = numbers.iter().map(|(name, n)| (name.clone(), n.to_string())).collect();
    all.insert("read amplification (sorted runs)".to_owned(), number("runs_max").to_string());
    let amplifications = [
        ("space amplification", number("table_bytes"), number("last_level_bytes")),
        ("write amplification", written, number("flushed_bytes")),
    ];
    for (name, bytes, base) in amplifications {
        if base > 0 {
            all.insert(name.to_owned(), format!("{:.2}", bytes as f64 / base as f64));
        }
    }
    all.insert("memory_budget_bytes".to_owned(), status.memory_budget_bytes.to_string());
    all
}

/// Builds a table with one row per metric and one column per store.
pub fn metrics_table<T: ToString>(
    replies: &Replies,
    title: &str,
    metrics: impl Fn(&StoreStatus) -> BTreeMap<String, T>,
) -> Table {
    let stores: Vec<&StoreStatus> = replies.values().flatten().collect();
    let mut table =
        table(std::iter::once(title.to_owned()).chain(stores.iter().map(|status| status.store.to_string())));
    let columns: Vec<_> = stores.into_iter().map(metrics).collect();
    for name in BTreeSet::from_iter(columns.iter().flat_map(BTreeMap::keys)) {
        let row = columns.iter().map(|metrics| metrics.get(name).map(T::to_string).unwrap_or_default());
        table.add_row(std::iter::once(name.clone()).chain(row));
    }
    table
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scene::Scene;

    #[test]
    fn output_describes_eventual_pools_hints_and_unlisted_replicas() {
        let mut scene = Scene::eventual(3);
        scene.owner(0).is_listed = false;
        scene.owner(1).tombstones = 2;
        scene.store(0).eventual.hints = 5;
        let health = scene.survey().health;
        let text = summary(&scene.map, &health, &scene.replies);
        for part in
            ["pool 1 (cache)", "2 tombstones", "at most 0.9s ago", "pending hints: 5", "undelivered writes: s1.0@"]
        {
            assert!(text.contains(part), "{part}: {text}");
        }
        assert_eq!(eventual::json(&scene.map, &health, &scene.replies)["undelivered"][0]["shard"], "s1.0");
        assert_eq!(eventual::shards_table(&health).row_count(), 3);
    }

    #[test]
    fn output_names_the_shards_the_cause_and_the_remedy() {
        let mut scene = Scene::new(3, 3, 5);
        scene.kill(StoreId::new(2, 0));
        let health = scene.survey().health;
        let text = summary(&scene.map, &health, &scene.replies);
        for part in ["FAILING", "stores  n2/0", "s1.15 and 16 more", "n2/0: timed out", "remedy  Start its node"] {
            assert!(text.contains(part), "{part}: {text}");
        }
        let table = stores_table(&scene.map, &health, &scene.replies).to_string();
        assert!(table.lines().any(|line| line.contains("n2/0") && line.contains("no answer")), "{table}");
        assert_eq!(shards_table(&health, &scene.replies).row_count(), 96);
        let json = json(&scene.map, &health, &scene.replies);
        assert_eq!((&json["health"], &json["summary"]["available"]), (&json!("failing"), &json!(0)));
        assert_eq!(json["problems"][0]["shards"].as_array().unwrap().len(), 32);
    }
}
