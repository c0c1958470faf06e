//! The key commands on each data type, and `kvctl inspect`, `repair` and `status` on a healthy cluster.

use serde_json::json;

use super::{call, read, wait_for_copies, write};
use crate::harness::{Cluster, column};

pub fn check(cluster: &Cluster) {
    siblings(cluster);
    last_writer_wins_and_counters(cluster);
    sets(cluster);

    let report = cluster.wait("repair --keyspace carts", 0, |_| true);
    assert_eq!((&report["shards_repaired"], &report["replicas_repaired"]), (&json!(4), &json!(12)), "{report}");
    let status = cluster.wait("status", 0, |_| true);
    let shard = &status["shards"][8];
    assert!(shard["mode"] == "eventual" && shard["leader"].is_null() && shard["agreed_ms"].is_u64(), "{shard}");
    let text = cluster.run("status --shards").stdout;
    assert!(
        ["pending hints: 0", "replicas last agreed", "established"].iter().all(|part| text.contains(part)),
        "{text}"
    );

    cluster.ok("put strong 1");
    let report = cluster.wait("inspect strong", 0, |report| report["value"] == "1");
    assert_eq!(column(&report["replicas"], "has_value"), [true; 3]);
}

#[track_caller]
fn nothing_to_remove(cluster: &Cluster, line: &str) {
    let output = call(cluster, line);
    assert!(output.code == 1 && output.stdout.is_empty() && output.stderr.contains("not found"), "{output:?}");
}

fn siblings(cluster: &Cluster) {
    let key = "alice --keyspace carts";
    assert_eq!(call(cluster, &format!("get {key}")).code, 1);
    write(cluster, &format!("put {key} milk --via db1"));
    write(cluster, &format!("put {key} eggs --via db2 -w 3 --strict"));
    let report = wait_for_copies(cluster, key, json!(["eggs", "milk"]));
    let mut writers = column(&report["replicas"][2]["version_vector"], "store");
    writers.sort_by_key(ToString::to_string);
    assert_eq!(writers, ["n1/0", "n2/0"]);
    let text = cluster.ok(&format!("inspect {key}"));
    assert!(["{n1/0:", "\"milk\"", "All replicas agree"].iter().all(|part| text.contains(part)), "{text}");

    let context = read(cluster, &format!("get {key} --json")).json()["context"].as_str().unwrap().to_owned();
    assert_eq!(
        read(cluster, &format!("get {key} -r 1")).stdout,
        format!("value\teggs\nvalue\tmilk\ncontext\t{context}\n")
    );
    write(cluster, &format!("put {key} tea"));
    write(cluster, &format!("put {key} eggs,milk --context {context}"));
    wait_for_copies(cluster, key, json!(["eggs,milk", "tea"]));
    write(cluster, &format!("del {key} --context {context}"));
    assert_eq!(read(cluster, &format!("get {key} -r 3 --json")).json()["values"], json!(["eggs,milk", "tea"]));
    write(cluster, &format!("delete {key}"));
    wait_for_copies(cluster, key, json!([]));
    nothing_to_remove(cluster, &format!("del bob {key}"));
}

fn last_writer_wins_and_counters(cluster: &Cluster) {
    let key = "page --keyspace cache";
    write(cluster, &format!("put {key} old --via 1"));
    write(cluster, &format!("put {key} new --via 1"));
    assert_eq!(read(cluster, &format!("get {key} -r 3")).stdout, "new");
    write(cluster, &format!("del {key} --via 1"));
    assert_eq!(call(cluster, &format!("get {key} -r 3")).code, 1);
    assert!(call(cluster, &format!("del {key}")).stdout.contains("without a check that the key existed"));

    let key = "post --keyspace likes";
    assert_eq!(read(cluster, &format!("get {key}")).stdout, "0\n");
    for flags in ["--via 1", "10 --via 2", "-3 --via 3 -w 1"] {
        write(cluster, &format!("increment {key} {flags}"));
    }
    assert_eq!(read(cluster, &format!("get {key} -r 3 --json")).json(), json!({"value": 8}));
}

fn sets(cluster: &Cluster) {
    let key = "post --keyspace tags";
    write(cluster, &format!("add {key} rust raft lsm"));
    let context = read(cluster, &format!("members {key} -r 3 --json")).json()["context"].as_str().unwrap().to_owned();
    write(cluster, &format!("add {key} rust"));
    wait_for_copies(cluster, key, json!(["lsm", "raft", "rust"]));
    // The context does not cover the second addition of `rust`.
    write(cluster, &format!("remove {key} rust raft --context {context}"));
    assert_eq!(read(cluster, &format!("members {key} -r 3")).stdout, "lsm\nrust\n");
    write(cluster, &format!("remove {key} rust"));
    wait_for_copies(cluster, key, json!(["lsm"]));
    nothing_to_remove(cluster, &format!("remove {key} rust"));
    nothing_to_remove(cluster, "del absent --keyspace tags");
    write(cluster, &format!("del absent {key}"));
    assert_eq!(read(cluster, &format!("members {key} -r 3")).stdout, "");
}
