//! Text and JSON reports of runs. A failure report includes the recent events and commands to reproduce the run.

pub mod counters;
pub mod coverage;
pub mod events;

use crate::plan::{Features, Options};
use crate::report::coverage::Totals;
use crate::report::events::{format_seconds, mentioned_nodes};
use crate::sim::Outcome;
use crate::world::cluster::{Cluster, KEYSPACE};
use lincheck::Op;
use ringkv_wire::ids::ShardId;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;

/// Number of client operations included in a failure report.
const REPORTED_OPERATIONS: usize = 30;

/// Returns the `kvsim` arguments that reproduce a run, without the program name.
pub fn command_line(subcommand: &str, seed: u64, options: &Options) -> String {
    let mut line = format!("{subcommand} --seed {seed}");
    let mut number = |name: &str, n: Option<u64>| {
        if let Some(n) = n {
            let _infallible = write!(line, " --{name} {n}");
        }
    };
    number("nodes", options.nodes.map(|n| n as u64));
    number("stores", options.stores.map(|n| n as u64));
    number("shards", options.shards.map(|n| n as u64));
    number("virtual-seconds", options.seconds);
    number("clients", options.clients.map(|n| n as u64));
    number("ops", options.ops_per_s);
    for (name, features) in [("with", &options.with), ("without", &options.without)] {
        if !features.is_empty() {
            let _infallible = write!(line, " --{name} {}", feature_names(features).join(","));
        }
    }
    if let Some(kinds) = &options.faults {
        let names: Vec<String> = kinds.iter().map(|kind| kind.name()).collect();
        let _infallible = write!(line, " --faults {}", names.join(","));
    }
    if !options.skip_faults.is_empty() {
        let _infallible = write!(line, " --skip-faults {}", options.skip_faults);
    }
    line
}

fn feature_names(features: &Features) -> Vec<String> {
    features.iter().map(|feature| feature.name()).collect()
}

/// Formats a one-line summary of a run. For a failed run, appends the violations, the recent events and the commands to
/// reproduce it.
pub fn format_outcome(seed: u64, options: &Options, outcome: &Outcome) -> String {
    let (attempted, acknowledged) = outcome.operations;
    let mut text = format!(
        "seed {seed}: trace {:016x}, {:.1} virtual s, {} faults, {attempted} operations, \
         {acknowledged} acknowledged, {} elections, {} polls: {}",
        outcome.trace,
        outcome.virtual_ns as f64 / 1e9,
        outcome.faults.len(),
        outcome.elections,
        outcome.polls,
        if outcome.violations.is_empty() { "ok" } else { "FAILED" },
    );
    if outcome.violations.is_empty() {
        return text;
    }
    for violation in &outcome.violations {
        let _infallible = write!(text, "\n  {}", violation.trim_end());
    }
    let _infallible = write!(text, "\n  features: {}", feature_names(&outcome.features).join(", "));
    text.push_str("\n  recent events:");
    for event in &outcome.events {
        let _infallible = write!(text, "\n    {event}");
    }
    let until = format!("{:.3}s", outcome.virtual_ns as f64 / 1e9 + 0.001);
    let _infallible = write!(text, "\n  rerun:  kvsim {}", command_line("run", seed, options));
    let _infallible = write!(text, "\n  replay: kvsim {} --until {until} -v", command_line("replay", seed, options));
    let _infallible = write!(text, "\n  shrink: kvsim {}", command_line("shrink", seed, options));
    text
}

/// Formats a client operation and its result as human-readable text.
pub fn format_operation(op: &Op) -> String {
    let mut text = format!("client {} {:?} {}", op.client, op.kind, op.key).to_lowercase();
    if let Some(value) = &op.value {
        let _infallible = write!(text, " {value}");
    }
    if (op.kind, op.outcome, &op.value) == (lincheck::Kind::Get, lincheck::Outcome::Ok, &None) {
        text.push_str(" absent");
    }
    let took_ms = op.ret.map(|ret| (ret.saturating_sub(op.call)) as f64 / 1e6);
    match took_ms {
        Some(took_ms) => {
            let _infallible = write!(text, ": {:?} after {took_ms:.1} ms", op.outcome);
        }
        None => text.push_str(": outcome unknown"),
    }
    if let Some(version) = op.version {
        let _infallible = write!(text, ", version {version}");
    }
    text
}

/// Returns the latest events and client operations for the nodes and keys that `violations` mention, in time order.
pub fn recent_events(cluster: &Cluster, history: &[Op], violations: &[String]) -> Vec<String> {
    let (nodes, keys) = involved_nodes_and_keys(cluster, history, violations);
    let mut ops: Vec<&Op> = history.iter().filter(|op| keys.is_empty() || keys.contains(op.key.as_str())).collect();
    ops.sort_by_key(|op| op.ret.unwrap_or(op.call));
    let recent = &ops[ops.len().saturating_sub(REPORTED_OPERATIONS)..];
    let mut lines = cluster.events.recent(&nodes);
    lines.extend(
        recent.iter().map(|op| format!("{} {}", format_seconds(op.ret.unwrap_or(op.call)), format_operation(op))),
    );
    lines.sort();
    lines
}

/// Extracts the nodes and keys mentioned in the first line of each violation. If no node is named, uses the replicas of
/// the named shards and keys. If there are none, uses all nodes.
fn involved_nodes_and_keys<'h>(
    cluster: &Cluster,
    history: &'h [Op],
    violations: &[String],
) -> (BTreeSet<usize>, BTreeSet<&'h str>) {
    let first: Vec<&str> = violations.iter().filter_map(|message| message.lines().next()).collect();
    let words: BTreeSet<&str> =
        first.iter().flat_map(|message| message.split(|c: char| c.is_whitespace() || ",:;()".contains(c))).collect();
    let keys: BTreeSet<&str> = history.iter().map(|op| op.key.as_str()).filter(|key| words.contains(key)).collect();
    let mut nodes: BTreeSet<usize> = first.iter().flat_map(|message| mentioned_nodes(message)).collect();
    if nodes.is_empty() {
        let map = cluster.map();
        let of_key = |key: &&str| map.shard_of(KEYSPACE, key.as_bytes()).map(|shard| shard.id);
        let named = map.shards.iter().map(|shard| shard.id).filter(|id| words.contains(id.to_string().as_str()));
        let shards: BTreeSet<ShardId> = keys.iter().filter_map(of_key).chain(named).collect();
        let replicas = shards.iter().filter_map(|id| map.shard(*id)).flat_map(|shard| shard.stores());
        nodes = replicas.map(|store| store.node.0 as usize - 1).collect();
    }
    if nodes.is_empty() {
        nodes = (0..cluster.map().next_node.0 as usize).collect();
    }
    (nodes, keys)
}

/// Returns the JSON report of one run, which took `cpu_ns` nanoseconds of CPU time.
pub fn json(seed: u64, options: &Options, outcome: &Outcome, cpu_ns: u64) -> Value {
    let mut faults: BTreeMap<String, u64> = BTreeMap::new();
    for fault in &outcome.faults {
        *faults.entry(fault.kind.name()).or_default() += 1;
    }
    json!({
        "seed": seed,
        "trace": format!("{:016x}", outcome.trace),
        "features": feature_names(&outcome.features),
        "violations": outcome.violations,
        "events": outcome.events,
        "command": command_line("run", seed, options),
        "counted": coverage::is_eligible(outcome),
        "probes": coverage::probe_hits(outcome),
        "faults": faults,
        "operations": { "asked": outcome.operations.0, "acknowledged": outcome.operations.1 },
        "virtual_s": outcome.virtual_ns as f64 / 1e9,
        "cpu_ms": cpu_ns as f64 / 1e6,
    })
}

/// Returns the JSON summary of many runs, which took `real_s` seconds of real time.
pub fn summary_json(totals: &Totals, real_s: f64) -> Value {
    let probes: BTreeMap<&str, Value> = totals
        .probes
        .iter()
        .map(|(probe, hits)| {
            let per_1000 = totals.per_1000(hits);
            let value = json!({ "times": hits.hits, "seeds": hits.seeds, "per_1000": per_1000 });
            (probe.as_str(), value)
        })
        .collect();
    json!({
        "summary": true,
        "seeds": totals.seeds,
        "counted": totals.eligible,
        "failed_seeds": totals.failed_seeds,
        "probes": probes,
        "pairs_never_met": totals.pairs_never_met(),
        "faults": totals.faults,
        "operations": { "asked": totals.operations.0, "acknowledged": totals.operations.1 },
        "virtual_s": totals.virtual_ns as f64 / 1e9,
        "cpu_s": totals.cpu_ns as f64 / 1e9,
        "times_real": totals.speedup(),
        "real_s": real_s,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::{FaultKind, Feature};

    #[test]
    fn command_line_lists_only_non_default_options() {
        assert_eq!(command_line("run", 7, &Options::default()), "run --seed 7");
        let options = Options {
            without: [Feature::Splits, Feature::Eventual].into(),
            nodes: Some(3),
            seconds: Some(10),
            clients: Some(1),
            faults: Some(vec![FaultKind::KillProcess, FaultKind::Reset]),
            skip_faults: "1,4-".parse().unwrap_or_default(),
            ..Options::default()
        };
        let line = "run --seed 7 --nodes 3 --virtual-seconds 10 --clients 1 --without splits,eventual \
             --faults kill-process,reset --skip-faults 1,4-";
        assert_eq!(command_line("run", 7, &options), line);
    }

    #[test]
    fn json_reports_round_trip() {
        let outcome = Outcome { violations: vec!["at 1 ms: \"quoted\"\nlines".to_owned()], ..Outcome::default() };
        let text = json(3, &Options::default(), &outcome, 1_500_000).to_string();
        let parsed: Value = serde_json::from_str(&text).unwrap_or_default();
        assert_eq!((&parsed["seed"], &parsed["cpu_ms"]), (&json!(3), &json!(1.5)));
        assert_eq!(parsed["violations"][0], "at 1 ms: \"quoted\"\nlines");
        assert_eq!(parsed["probes"]["flush"], 0);
        let mut totals = Totals::default();
        totals.add(3, &outcome, 2, 1);
        let parsed: Value = serde_json::from_str(&summary_json(&totals, 0.5).to_string()).unwrap_or_default();
        assert_eq!((&parsed["failed_seeds"][0], &parsed["probes"]["flush"]["seeds"]), (&json!(3), &json!(0)));
    }
}
