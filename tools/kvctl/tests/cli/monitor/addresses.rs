//! The tools on a machine that cannot reach the addresses that the nodes advertise.

use std::net::TcpListener;

use ringkv_testbed::forward;

use crate::harness::Cluster;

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
