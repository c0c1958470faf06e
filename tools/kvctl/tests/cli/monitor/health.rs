//! `kvctl status`, `ring` and `node list` while nodes and stores fail.

use serde_json::{Value, json};

use crate::harness::{Cluster, column};

/// Waits until `status` exits with `code`, and all 8 shards are in `state` for exactly these `causes`.
#[track_caller]
fn wait_for(cluster: &Cluster, code: i32, state: &str, causes: &[&str]) -> Value {
    cluster
        .wait("status", code, |status| status["summary"][state] == 8 && column(&status["problems"], "cause") == causes)
}

#[test]
fn status_ring_and_node_list_follow_the_loss_and_return_of_nodes() {
    let mut cluster = Cluster::founded(3, "");
    assert_eq!(wait_for(&cluster, 0, "available", &[])["meta"]["state"], "available");
    let last = &cluster.wait("node list", 0, |_| true)["nodes"][2];
    assert_eq!((&last["name"], &last["map_state"], &last["replicas"]), (&json!("db3"), &json!("active"), &json!(8)));
    assert_eq!((&last["boot"], &last["views"], &last["meta"]), (&json!(1), &json!({"alive": 2}), &json!(true)));

    cluster.kill(3);
    assert_eq!(wait_for(&cluster, 1, "under_replicated", &["no_answer"])["problems"][0]["stores"], json!(["n3/0"]));
    let dead = &cluster.json("ring")["pools"][0]["nodes"][2];
    assert_eq!((&dead["replicas"], &dead["leaders"]), (&json!(8), &json!(0)));
    let list = cluster.wait("node list", 1, |list| column(&list["nodes"], "state") == ["alive", "alive", "down"]);
    assert!(list["nodes"][2]["answers"] == false && list["nodes"][2]["phi"].is_number(), "{list}");
    let text = cluster.run("node list --counters").stdout;
    assert!(text.contains("n3 (db3) does not answer") && text.contains("dropped_corrupt"), "{text}");

    cluster.kill(2);
    wait_for(&cluster, 3, "unavailable", &["no_answer", "no_quorum", "no_meta_quorum"]);
    let text = cluster.run("status").stdout;
    assert!(text.starts_with("FAILING") && text.contains("s1.7") && text.contains("remedy"), "{text}");

    (2..=3).for_each(|node| cluster.start(node));
    wait_for(&cluster, 0, "available", &[]);
    assert_eq!(cluster.wait("node list", 0, |_| true)["nodes"][2]["boot"], 2);
}

#[test]
fn without_a_meta_quorum_data_is_served_and_commands_have_an_unknown_outcome() {
    // The only data shard has one replica, and the two other nodes take the meta group's majority with them.
    let mut cluster = Cluster::new(3, 1);
    (1..=3).for_each(|node| cluster.start(node));
    cluster.ok("cluster init --nodes 3 --replicas 1 --shards 1");
    let host = cluster.json("ring")["pools"][0]["shards"][0]["nodes"][0].clone();
    (1..=3).filter(|node| host != *node).for_each(|node| cluster.kill(node));

    cluster.wait("status", 1, |status| column(&status["problems"], "cause") == ["no_answer", "no_meta_quorum"]);
    let text = cluster.run("status").stdout;
    assert!(text.starts_with("DEGRADED: every shard serves") && text.contains("meta group: unavailable"), "{text}");
    cluster.put_keys();
    cluster.check_keys();
    assert!(cluster.ok("keyspace list").contains("default"));
    cluster.fails("keyspace create late --timeout-ms 1000", 5, &["may or may not"]);
    cluster.fails("plan --timeout-ms 1000", 2, &["meta group"]);
    cluster.fails("moves --wait --timeout 500ms", 3, &["timed out"]);
}

#[test]
#[ignore = "run by .ci/slow"]
fn a_store_with_a_lost_wal_awaits_its_reset_until_its_shards_have_a_majority() {
    let mut cluster = Cluster::founded(3, "");
    cluster.put_keys();
    (2..=3).for_each(|node| cluster.kill(node));
    std::fs::remove_dir_all(cluster.data_dir(3).join("store-0000/log")).unwrap();
    cluster.start(3);
    cluster.wait("status", 3, |status| column(&status["problems"], "cause").contains(&json!("awaiting_reset")));
    cluster.start(2);
    cluster.wait_for_replicas(&[8, 8, 8]);
    cluster.check_keys();

    // The offline commands accept the new directory, and skip the map files beside it.
    cluster.kill(3);
    let paths = std::fs::read_dir(cluster.data_dir(3)).unwrap().map(|entry| entry.unwrap().path());
    let mut stores = paths.filter(|path| path.join("log").is_dir() && path.extension().is_some_and(|e| e != "reset"));
    assert!(cluster.ok(&format!("wal verify {}", stores.next().unwrap().display())).contains("n3/0"));
    cluster.fails(&format!("wal verify {}/store-0000.map.0", cluster.data_dir(3).display()), 2, &["not a store"]);
    cluster.ok(&format!("sst verify {}", cluster.data_dir(3).display()));
}
