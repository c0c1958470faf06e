//! Eventual keyspaces on real processes. Many checks share one cluster.

mod bad_input;
mod membership;
mod outage;
mod timestamps;
mod types;

use serde_json::{Value, json};

use crate::harness::{Cluster, Output, column};

/// The keyspaces of every cluster, with their data types. They share a pool of 4 shards.
const KEYSPACES: [(&str, &str); 4] = [("carts", "siblings"), ("cache", "lww"), ("tags", "set"), ("likes", "counter")];

/// A coordinator waits only 1 s for other nodes, which a stalled disk can exceed. A call gets this many attempts.
const ATTEMPTS: usize = 10;

#[test]
#[ignore = "run by .ci/slow"]
fn eventual_keyspaces_serve_all_types_refuse_bad_input_and_outlast_outages() {
    let mut cluster = founded();
    types::check(&cluster);
    bad_input::check(&cluster);
    outage::check(&mut cluster);
}

#[test]
#[ignore = "run by .ci/slow"]
fn eventual_data_survives_a_join_hints_and_a_drain_until_it_is_dropped() {
    membership::check(&mut founded());
}

#[test]
#[ignore = "run by .ci/long processes"]
fn corrupt_eventual_replica_is_rebuilt() {
    membership::check_rebuild(&mut founded());
}

#[test]
#[ignore = "run by .ci/slow"]
fn import_reports_a_line_that_only_one_node_has_stored_as_applied() {
    let mut cluster = founded();
    cluster.kill(2);
    cluster.kill(3);
    let file = cluster.path("pages.jsonl");
    std::fs::write(&file, r#"{"key":"page","value":"text"}"#).unwrap();
    cluster.fails(&format!("import {file} --keyspace cache"), 3, &["line 1", "(applied)", "some lines may"]);
    assert_eq!(cluster.ok("get page --keyspace cache -r 1"), "text");
}

/// Returns a healthy cluster of three nodes with the [`KEYSPACES`].
fn founded() -> Cluster {
    let cluster = Cluster::founded(3, "");
    assert!(cluster.ok("repair").contains("no eventual keyspace"));
    for (name, resolve) in KEYSPACES {
        cluster.ok(&format!("keyspace create {name} --mode eventual --resolve {resolve} --shards 4"));
    }
    cluster.wait("status", 0, |status| status["summary"]["available"] == 12);
    cluster
}

/// Runs a write that must be stored. On a slow machine, the other replicas may acknowledge it too late for its reply.
#[track_caller]
pub fn write(cluster: &Cluster, line: &str) {
    let output = call(cluster, line);
    assert!(matches!(output.code, 0 | 8), "{line}: {output:?}");
}

/// Runs a read that must succeed.
#[track_caller]
pub fn read(cluster: &Cluster, line: &str) -> Output {
    let output = call(cluster, line);
    assert_eq!(output.code, 0, "{line}: {output:?}");
    output
}

/// Runs a key command, and repeats it if a slow machine has made a read miss its quorum.
pub fn call(cluster: &Cluster, line: &str) -> Output {
    let missed = |output: &Output| output.code == 2 && output.stderr.contains("fewer than R");
    (0..ATTEMPTS).map(|_| cluster.run(line)).find(|output| !missed(output)).unwrap_or_else(|| cluster.run(line))
}

/// Waits until all three replicas of `key`, which includes its `--keyspace`, hold `values`. It repairs nothing.
#[track_caller]
fn wait_for_copies(cluster: &Cluster, key: &str, values: Value) -> Value {
    let expected = json!([values, values, values]);
    cluster.wait(&format!("inspect {key}"), 0, |report| json!(column(&report["replicas"], "values")) == expected)
}

/// Returns a field of every eventual replica in the output of `kvctl status`.
fn of_replicas(status: &Value, field: &str) -> Vec<Value> {
    column(&status["stores"], "eventual").iter().flat_map(|store| column(&store["replicas"], field)).collect()
}

/// Returns the sum of a numeric field over all eventual replicas.
fn total(status: &Value, field: &str) -> u64 {
    of_replicas(status, field).iter().map(|number| number.as_u64().unwrap()).sum()
}

/// Waits until the cluster is healthy, all replicas agree, and no tombstone or hint is left.
#[track_caller]
fn settle(cluster: &Cluster) -> Value {
    cluster.wait("repair", 0, |report| report["complete"] == true);
    cluster.wait("status", 0, |status| total(status, "tombstones") == 0 && status["eventual"]["hints"] == 0)
}
