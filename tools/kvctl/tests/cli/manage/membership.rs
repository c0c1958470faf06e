//! `kvctl plan`, `moves` and `node`, while nodes join, drain, die and are replaced.

use std::io::{BufRead, BufReader};
use std::process::Stdio;

use ringkv_testbed::wait_until;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};

use crate::harness::{Cluster, column};

#[test]
#[ignore = "run by .ci/slow"]
fn a_node_joins_as_planned_and_is_drained_and_removed() {
    let mut cluster = Cluster::founded(3, "");
    cluster.put_keys();
    cluster.fails("node drain db3", 1, &["needs 3 nodes"]);
    cluster.fails("plan --drain db3", 1, &["needs 3 nodes"]);
    cluster.fails("node remove 3", 1, &["still has", "drain"]);
    for line in ["node drain db9", "node remove 9", "node drain --cancel n0", "plan --drain 127.0.0.1:1"] {
        cluster.fails(line, 1, &["db1", "db2", &cluster.address(3)]);
    }
    assert_eq!(cluster.json("plan --add-nodes 1 --drain db3")["nodes"][2]["loses"], 9);
    let planned = cluster.json("plan --add-nodes 1");
    assert_eq!((&planned["moves"], &planned["nodes"][3]["gains"]), (&json!(6), &json!(6)), "{planned}");
    assert_eq!(column(&cluster.json("status")["nodes"], "map_state"), ["active"; 3]);

    cluster.ok("moves pause");
    cluster.start(4);
    assert_eq!(cluster.wait("moves", 0, |moves| moves["moves"] == 6)["running"], json!([]));
    assert_eq!(cluster.wait("status", 0, |_| true)["paused"], true);
    cluster.fails("moves --wait --timeout 1s", 3, &["timed out"]);
    cluster.ok("moves resume");
    assert_eq!(cluster.json("moves --wait --timeout 60s")["at_rest"], true);
    cluster.wait_for_replicas(&[6; 4]);

    assert_eq!(cluster.json(&format!("node drain {} --timeout 60s", cluster.address(1)))["state"], "drained");
    cluster.wait_for_replicas(&[0, 8, 8, 8]);
    assert!(cluster.run("status").stdout.contains("kvctl node remove n1"));
    cluster.ok(&format!("node remove db1 --seeds {}", cluster.address(1)));
    cluster.wait_for_exit(1);
    cluster.fails("node remove n1", 1, &["was removed"]);
    cluster.wait_for_replicas(&[8; 3]);
    cluster.check_keys();
}

#[test]
#[ignore = "run by .ci/slow"]
fn a_stuck_drain_says_why_and_survives_ctrl_c_until_it_is_cancelled() {
    let cluster = Cluster::founded(4, "");
    cluster.ok("moves pause");
    let mut drain = cluster.command("node drain db4").stderr(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(drain.stderr.take().unwrap()).lines();
    assert!(lines.any(|line| line.unwrap().contains("Moves are paused")));
    kill_process(Pid::from_child(&drain), Signal::INT).unwrap();
    assert_eq!(drain.wait().unwrap().code(), Some(130));
    assert_eq!(cluster.wait("status", 0, |_| true)["nodes"][3]["map_state"], "draining");

    cluster.fails("node drain db3 --no-wait", 1, &["needs 3 nodes"]);
    cluster.ok("node drain --cancel db4");
    assert_eq!(cluster.json("moves")["at_rest"], true);
}

#[test]
#[ignore = "run by .ci/slow"]
fn a_dead_node_is_a_fault_only_until_its_replicas_are_rebuilt() {
    let mut cluster = Cluster::founded(4, "");
    cluster.put_keys();
    cluster.kill(2);
    cluster.wait("status", 1, |status| column(&status["problems"], "cause") == ["no_answer"]);
    cluster.ok("cluster settings --replace-after 2s");
    cluster.wait_for_replicas(&[8, 0, 8, 8]);
    assert!(cluster.run("status").stdout.contains("n2 (db2) is dead and has no replicas"));
    cluster.ok("node remove db2");
    cluster.check_keys();
}

#[test]
#[ignore = "run by .ci/slow"]
fn a_node_that_took_a_shard_of_the_first_pool_with_it_is_removed_after_a_drop() {
    let mut cluster = Cluster::founded(3, "--replicas 1");
    cluster.put_keys();
    cluster.kill(2);
    cluster.ok("cluster settings --replace-after 2s");
    wait_until("the node is dead", || cluster.run("node list --json").json()["nodes"][1]["map_state"] == "dead");
    cluster.fails("node remove db2", 1, &["still has"]);
    cluster.ok("keyspace drop default --yes");
    cluster.start(4);
    cluster.wait("node remove db2", 0, |_| true);
    cluster.wait("status", 0, |_| true);
    assert_eq!(cluster.json("keyspace create default")["keyspace"]["replicas"], 3);
    cluster.put_keys();
    cluster.check_keys();
}

#[test]
#[ignore = "run by .ci/slow"]
fn eventual_keyspace_is_altered_and_its_nodes_are_removed_only_after_delivery() {
    let mut cluster = Cluster::founded(4, "");
    let settings = |keyspace: &Value| ["replicas", "read_quorum", "write_quorum"].map(|field| keyspace[field].clone());
    let created = &cluster.json("keyspace create carts --mode eventual --shards 4 -w 3")["keyspace"];
    assert_eq!((&created["mode"], &created["resolve"]), (&json!("eventual"), &json!("siblings")));
    assert_eq!(settings(created), [3, 2, 3]);
    for (line, word) in [
        ("create a --mode eventual -n 2 -r 3", "between 1 and"),
        ("create a --mode eventual --routing hash-tag", "whole"),
        ("alter carts --watch 1h", "cannot be watched"),
        ("alter default -r 1", "is strong"),
        ("alter carts -n 2", "-w 2"),
        ("alter carts -n 2 -r 3 -w 1", "R = 3"),
    ] {
        cluster.fails(&format!("keyspace {line}"), 1, &[word]);
    }
    assert_eq!(settings(&cluster.json("keyspace alter carts -r 1")["keyspace"]), [3, 1, 3]);
    assert_eq!(settings(&cluster.json("keyspace alter carts -n 2 -w majority")["keyspace"]), [2, 1, 2]);
    cluster.ok("moves --wait --timeout 60s");
    assert!(cluster.ok("ring").contains("4 eventual shards"));

    cluster.kill(4);
    assert!(cluster.ok("node drain db4 --timeout 60s").contains("not ready for removal"));
    cluster.fails("node remove db4", 1, &["--force"]);
    cluster.start(4);
    cluster.wait("node remove db4", 0, |_| true);
    cluster.wait_for_exit(4);
    cluster.ok("moves --wait --timeout 60s");
}

#[test]
fn a_wiped_node_replaces_its_former_self() {
    let mut cluster = Cluster::founded(3, "");
    cluster.put_keys();
    cluster.kill(1);
    std::fs::remove_dir_all(cluster.data_dir(1)).unwrap();
    cluster.start(1);
    cluster.wait("node list", 0, |list| column(&list["nodes"], "node") == [2, 3, 4]);
    cluster.wait_for_replicas(&[8; 3]);
    cluster.check_keys();
}
