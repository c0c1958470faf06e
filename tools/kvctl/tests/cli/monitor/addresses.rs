//! The tools on a machine that cannot reach the addresses that the nodes advertise.

use std::net::TcpListener;
use std::process::Command;

use ringkv_testbed::{can_run, forward};

use crate::harness::{Cluster, column};

/// Founds a cluster whose client addresses refuse all connections, as published ports do inside a container network.
fn with_useless_client_addresses() -> Cluster {
    let mut cluster = Cluster::new(3, 1);
    for node in 1..=3 {
        cluster.start_with(node, &["--seeds", &cluster.seeds(), "--advertise-client", &format!("127.0.0.1:{node}")]);
    }
    cluster.ok("cluster init --nodes 3 --shards 8");
    cluster
}

#[test]
fn tools_use_the_addresses_of_the_peers_if_the_client_addresses_fail() {
    let cluster = with_useless_client_addresses();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let seed = listener.local_addr().unwrap();
    forward(listener, cluster.address(1), |_| {});
    cluster.wait(&format!("status --seeds {seed}"), 0, |_| true);
    (0..12).for_each(|key| drop(cluster.ok(&format!("put key{key} value --seeds {seed}"))));
    assert_eq!(cluster.json(&format!("backup create {} --seeds {seed}", cluster.path("backups")))["keys"], 12);
}

#[test]
#[ignore = "run by .ci/slow"]
fn running_nodes_that_are_out_of_reach_make_the_verdict_unknown_and_dead_ones_failing() {
    let mut cluster = Cluster::new(3, 1);
    // Only the nodes resolve their names, so the seeds are like forwarded ports.
    let hosts = cluster.path("hosts");
    let line = |node| format!("{} db{node}.invalid\n", cluster.node(node).address.ip());
    std::fs::write(&hosts, [1, 2, 3].map(line).concat()).unwrap();
    let script = format!("mount --bind {hosts} /etc/hosts && exec \"$@\"");
    let wrapper = ["unshare", "--map-root-user", "--mount", "sh", "-c", &script, "sh"];
    if !can_run("mount namespaces", Command::new("env").args(wrapper).arg("true")) {
        return;
    }
    for node in 1..=3 {
        let advertise = format!("db{node}.invalid:{}", cluster.node(node).address.port());
        cluster.start_under(&wrapper, node, &["--seeds", &cluster.seeds(), "--advertise", &advertise]);
    }
    cluster.ok("cluster init --nodes 3 --shards 8");
    cluster.wait("status", 0, |_| true);
    cluster.put_keys();

    let one_seed = format!("--seeds {}", cluster.address(1));
    let status = cluster.wait(&format!("status {one_seed}"), 2, |status| status["health"] == "unknown");
    assert_eq!(column(&status["nodes"], "out_of_reach"), [false, true, true]);
    assert_eq!(column(&status["problems"], "cause"), ["no_answer"]);
    for command in ["status", "node list"] {
        let text = cluster.run(&format!("{command} {one_seed}")).stdout;
        let blames_nodes = ["under-replicated", "kvnode running", "start it", "UDP"].iter().any(|it| text.contains(it));
        assert!(text.contains("forward a port to each node") && !blames_nodes, "{text}");
    }
    let mut puts = (0..16).map(|key| cluster.run(&format!("put key{key} v --timeout-ms 1500 {one_seed}")));
    assert!(puts.any(|put| put.stderr.contains("forward a port to each node")));
    let answer = cluster.run(&format!("node can-stop db1 {one_seed}"));
    assert!(answer.code == 1 && answer.stdout.contains("This machine cannot reach n2"), "{answer:?}");

    (2..=3).for_each(|node| cluster.kill(node));
    cluster.wait(&format!("status {one_seed}"), 3, |status| status["health"] == "failing");
}
