//! `kvctl keyspace`, and the key commands with `--keyspace`.

use serde_json::json;

use crate::harness::{Cluster, column};

#[test]
fn keyspaces_are_created_used_and_dropped_on_a_single_node() {
    let cluster = Cluster::single();
    let status = cluster.wait("status", 0, |_| true);
    assert!(status["notes"][0].as_str().unwrap().contains("one copy"), "{status}");
    cluster.fails("cluster init", 1, &["already belongs"]);

    assert_eq!(cluster.json("keyspace create users --routing prefix::")["keyspace"]["routing"], "prefix::");
    let version = cluster.json("put --keyspace users key 10")["version"].clone();
    assert_eq!(cluster.json("get --keyspace users key"), json!({"value": "10", "version": version, "ttl_ms": null}));
    cluster.fails("get key", 1, &["not found"]);
    cluster.fails("get --keyspace nothing key", 2, &["does not exist"]);

    let before = cluster.keyspaces();
    for (line, code, word) in [
        ("create users", 1, "exists"),
        ("create a/b", 1, "letters"),
        (&format!("create {}", "x".repeat(256)), 1, "255"),
        ("create big --shards 65536", 1, "shards"),
        ("create odd --shards 3", 2, "power of two"),
        ("create many --replicas 10", 2, "1 to 9"),
        ("alter nothing --replicas 1", 1, "nothing"),
        ("alter users --replicas 5 --whole-pool", 1, "node"),
        ("drop nothing --yes", 1, "nothing"),
        ("drop users", 2, "--yes"),
    ] {
        cluster.fails(&format!("keyspace {line}"), code, &[word]);
    }
    assert_eq!(cluster.keyspaces(), before);
    assert_eq!(column(&before, "name"), ["default", "users"]);

    cluster.ok("keyspace drop users --yes");
    cluster.ok("keyspace drop default --yes");
    cluster.ok("status");
    cluster.ok("keyspace create users");
    cluster.fails("get --keyspace users key", 1, &["not found"]);
}

#[test]
#[ignore = "run by .ci/slow"]
fn a_change_of_the_replica_count_names_the_pool_and_keeps_the_keys() {
    let cluster = Cluster::founded(3, "--replicas 1");
    cluster.ok("keyspace create neighbor");
    cluster.put_keys();
    cluster.fails("keyspace alter default --replicas 3", 1, &["neighbor", "--whole-pool"]);
    assert_eq!(cluster.json("plan --keyspace default --replicas 3")["moves"], 16);
    assert_eq!(cluster.json("moves")["at_rest"], true);

    let altered = cluster.json("keyspace alter default --replicas 3 --whole-pool");
    assert_eq!(altered["keyspaces"], json!(["default", "neighbor"]));
    cluster.wait_for_replicas(&[8, 8, 8]);
    cluster.check_keys();
}

#[test]
#[ignore = "run by .ci/slow"]
fn a_pool_can_have_exactly_one_replica_per_store() {
    let mut cluster = Cluster::new(3, 2);
    (1..=3).for_each(|node| cluster.start(node));
    cluster.ok("cluster init --nodes 3 --shards 8");
    let pool = cluster.json("keyspace create lean --replicas 3 --shards 2")["keyspace"]["pool"].clone();
    let status = cluster.wait("status", 0, |status| status["summary"]["available"] == 10);
    let in_pool = |store: &serde_json::Value| {
        column(&store["shards"], "shard")
            .iter()
            .filter(|id| id.as_str().unwrap().starts_with(&format!("s{pool}.")))
            .count()
    };
    assert_eq!(status["stores"].as_array().unwrap().iter().map(in_pool).collect::<Vec<_>>(), [1; 6]);
    cluster.ok("put --keyspace lean key 10");
    assert_eq!(cluster.ok("get --keyspace lean key"), "10");
    cluster.ok("keyspace drop lean --yes");
    cluster.wait("status", 0, |status| status["summary"]["available"] == 8);
}

#[test]
fn seeds_of_two_clusters_are_refused() {
    let clusters = [Cluster::single(), Cluster::single()];
    let seeds = format!("--seeds {},{}", clusters[0].address(1), clusters[1].address(1));
    for command in ["put key 1", "keyspace drop default --yes", "status", "inspect key", "dashboard", "shell"] {
        clusters[0].fails(&format!("{command} {seeds}"), 2, &["one cluster only"]);
    }
    clusters.iter().for_each(|cluster| cluster.fails("get key", 1, &["not found"]));
}
