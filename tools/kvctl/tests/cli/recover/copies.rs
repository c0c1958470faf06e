//! Tests of copied data directories: started elsewhere, put back in place, and forked.

use std::fs;
use std::time::Duration;

use ringkv_testbed::{copy_dir, files_under, wait_until};
use serde_json::{Value, json};

use crate::harness::{Cluster, column, json_lines};

#[test]
#[ignore = "run by .ci/slow"]
fn copies_of_running_nodes_are_refused_until_they_are_forked() {
    let mut production = Cluster::founded(3, "");
    let mut staging = Cluster::new(3, 1);
    production.put_keys();
    (1..=3).for_each(|node| production.kill(node));
    for node in 1..=3 {
        copy_dir(&production.data_dir(node), &staging.data_dir(node));
        production.start(node);
    }
    production.wait("status", 0, |_| true);
    let cloned = ["--advertise", &production.address(1)];
    for (node, flags) in [(1, &[][..]), (1, &cloned), (2, &[]), (3, &[])] {
        staging.start_with(node, flags);
        assert_eq!(staging.wait_for_exit(node), Some(3));
        assert!(staging.log(node).lines().last().unwrap().contains("kvctl recover fork"), "{}", staging.log(node));
    }

    let dirs = [1, 2, 3].map(|node| staging.data_dir(node).display().to_string());
    assert_eq!(staging.run(&format!("recover fork {} {}", dirs[0], dirs[1])).code, 1);
    staging.ok(&format!("recover fork {}", dirs.join(" ")));
    (1..=3).for_each(|node| staging.start(node));
    for (cluster, name) in [(&production, "production"), (&staging, "staging")] {
        cluster.wait("status", 0, |_| true);
        cluster.check_keys();
        cluster.ok(&format!("put name {name}"));
    }
    assert_eq!([production.ok("get name"), staging.ok("get name")], ["production", "staging"]);
}

/// Returns a stopped cluster with some keys, and stopped copies of its nodes with other addresses.
fn stopped_with_copies() -> (Cluster, Cluster) {
    let mut production = Cluster::founded(3, "");
    let staging = Cluster::new(3, 1);
    production.put_keys();
    (1..=3).for_each(|node| production.kill(node));
    (1..=3).for_each(|node| copy_dir(&production.data_dir(node), &staging.data_dir(node)));
    (production, staging)
}

/// Starts `nodes`, and writes the key `name` until the first of them has saved the positions of the others.
fn serve(cluster: &mut Cluster, nodes: &[u32], name: &str) {
    nodes.iter().for_each(|&node| cluster.start(node));
    let dir = cluster.data_dir(nodes[0]).join("store-0000");
    let saved = || ["lineage.0", "lineage.1"].map(|name| fs::read(dir.join(name)).ok());
    for _ in 0..4 {
        let before = saved();
        wait_until("the positions are saved", || {
            cluster.run(&format!("put name {name}")).code == 0 && saved() != before
        });
    }
}

fn put_back(production: &Cluster, copies: &Cluster, node: u32) {
    fs::remove_dir_all(production.data_dir(node)).expect("the directory must be removable");
    copy_dir(&copies.data_dir(node), &production.data_dir(node));
}

fn causes(status: &Value) -> Value {
    column(&status["problems"], "cause").into()
}

#[test]
#[ignore = "run by .ci/slow"]
fn older_copy_is_refused_although_its_original_is_down() {
    let (mut production, mut staging) = stopped_with_copies();
    serve(&mut production, &[1, 2, 3], "newer");
    production.wait("status", 0, |_| true);
    production.kill(3);
    staging.start(3);
    assert_eq!(staging.wait_for_exit(3), Some(3));
    assert!(staging.log(3).contains("knows another copy"), "{}", staging.log(3));
    production.start(3);
    production.wait("status", 0, |_| true);
    assert!(!production.log(3).contains("was reset"), "{}", production.log(3));
}

#[test]
#[ignore = "run by .ci/slow"]
fn no_client_or_tool_picks_one_of_two_running_copies_of_a_cluster() {
    let (mut production, mut staging) = stopped_with_copies();
    for (cluster, name) in [(&mut staging, "staging"), (&mut production, "production")] {
        serve(cluster, &[1, 2, 3], name);
        cluster.wait("status", 0, |_| true);
    }
    let seeds = [production.address(1), staging.address(2)];
    // A seed that a busy machine keeps from answering in time counts as down.
    wait_until("kvctl refuses", || {
        production.run(&format!("get name --seeds {}", seeds.join(","))).stderr.contains("another copy")
    });
    wait_until("the client refuses", || {
        let builder = ringkv::Client::builder().seeds(&seeds).connect_timeout(Duration::from_secs(1));
        ringkv_testbed::block_on(builder.connect()).is_err_and(|error| error.to_string().contains("another copy"))
    });
    assert_eq!([production.ok("get name"), staging.ok("get name")], ["production", "staging"]);
}

#[test]
#[ignore = "run by .ci/slow"]
fn writes_lost_to_an_older_copy_are_reported_and_kept() {
    let (mut cluster, copies) = stopped_with_copies();
    serve(&mut cluster, &[1, 3], "undone");
    cluster.ok("keyspace create undone --mode eventual --resolve lww");
    cluster.ok("put stray 1 --keyspace undone");
    cluster.ok("put café open --ttl 1h");
    [1, 3].into_iter().for_each(|node| cluster.kill(node));
    put_back(&cluster, &copies, 3);
    serve(&mut cluster, &[2, 3], "newer");
    cluster.ok("keyspace create newer --mode eventual --resolve lww");
    cluster.start(1);
    cluster.wait("status", 1, |status| causes(status) == json!(["lost_writes"]));
    cluster.wait("verify", 0, |report| report["agree"] == true && report["shards"].as_u64() > Some(8));
    cluster.fails("get stray --keyspace newer -r 3", 1, &["not found"]);
    assert_eq!(cluster.ok("get name"), "newer");
    assert!(!cluster.ok(&format!("keyspace list --seeds {}", cluster.address(1))).contains("undone"));

    let kept = cluster.data_dir(1).join("store-0000.diverged");
    let logs = files_under(&kept).into_keys().filter(|path| path.ends_with("writes.jsonl"));
    let mut writes = logs.flat_map(|path| json_lines(&fs::read_to_string(path).unwrap()));
    let write = writes.find(|it| it["keyspace"] == "default" && it["row"]["ttl_ms"] == 3_600_000).unwrap();
    fs::write(cluster.path("lost"), write["row"].to_string()).unwrap();
    cluster.fails("get café", 1, &["not found"]);
    cluster.ok(&format!("import {}", cluster.path("lost")));
    assert_eq!(cluster.ok("get café"), "open");
    fs::remove_dir_all(kept).unwrap();
    cluster.wait("status", 0, |_| true);
    cluster.check_keys();
}

#[test]
#[ignore = "run by .ci/slow"]
fn majority_of_older_copies_stops_and_is_recovered_without_loss() {
    let (mut cluster, copies) = stopped_with_copies();
    serve(&mut cluster, &[1, 2, 3], "newer");
    cluster.wait("verify", 0, |_| true);
    [2, 3].into_iter().for_each(|node| cluster.kill(node));
    for node in [2, 3] {
        put_back(&cluster, &copies, node);
        cluster.start(node);
        cluster.wait_for_log(node, "reports `awaiting reset`");
    }
    cluster.wait("status", 3, |status| status.to_string().contains("kvctl recover"));
    (1..=3).for_each(|node| cluster.kill(node));
    let surveys = [1, 2, 3].map(|node| cluster.path(&format!("survey{node}")));
    for (node, out) in (1..).zip(&surveys) {
        cluster.ok(&format!("recover survey --data-dir {} --out {out}", cluster.data_dir(node).display()));
    }
    for node in 1..=3 {
        let dir = cluster.data_dir(node);
        let surveys = surveys.join(" ");
        cluster.ok(&format!("recover apply --data-dir {} --accept-loss {surveys}", dir.display()));
        cluster.start(node);
    }
    cluster.wait("status", 0, |_| true);
    assert_eq!(cluster.ok("get name"), "newer");
    cluster.check_keys();
}

#[test]
#[ignore = "run by .ci/slow"]
fn only_replicas_on_an_older_copy_keep_their_keys_and_report_the_loss() {
    let mut cluster = Cluster::founded(3, "");
    let copies = Cluster::new(3, 1);
    cluster.ok("keyspace create cache --replicas 1 --shards 4");
    (0..16).for_each(|key| _ = cluster.ok(&format!("put {key} old --keyspace cache")));
    cluster.kill(3);
    copy_dir(&cluster.data_dir(3), &copies.data_dir(3));
    (1..=2).for_each(|node| cluster.kill(node));
    serve(&mut cluster, &[1, 3], "newer");
    cluster.start(2);
    cluster.ok("keyspace create later --shards 2");
    cluster.wait("status", 0, |_| true);
    cluster.kill(3);
    put_back(&cluster, &copies, 3);
    cluster.start(3);
    cluster.wait("status", 1, |status| causes(status) == json!(["lost_writes"]));
    (0..16).for_each(|key| assert_eq!(cluster.ok(&format!("get {key} --keyspace cache")), "old"));
    assert_eq!(cluster.ok("get name"), "newer");
}
