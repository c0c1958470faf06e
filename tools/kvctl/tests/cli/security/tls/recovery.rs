//! Recovery of a secured cluster from a lost majority.

use crate::harness::Cluster;
use crate::recover::{recover, wait_until_replicas_agree};

#[test]
#[ignore = "run by .ci/slow"]
fn recovered_cluster_keeps_its_credentials_and_grows_back() {
    let mut cluster = Cluster::secured(3, |address| address);
    cluster.ok("put greeting hello");
    wait_until_replicas_agree(&cluster, ["greeting".into()]);
    (1..=3).for_each(|node| cluster.kill(node));
    recover(&cluster, &[1]);
    cluster.start_secured(1, &[]);
    cluster.wait("status", 0, |_| true);
    assert_eq!(cluster.ok("get greeting"), "hello");
    let token = cluster.path("token");
    cluster.fails(&format!("node token --join-token-out {}", cluster.path("admin")), 2, &["holds no join token"]);
    let secret = cluster.admin().expose();
    let refusal = cluster.run(&format!("status {secret}"));
    assert!(refusal.code == 2 && refusal.stderr.contains("process list") && !refusal.stderr.contains(&secret));
    cluster.ok(&format!("node token --uses 2 --join-token-out {token}"));
    for node in 2..=3 {
        std::fs::remove_dir_all(cluster.data_dir(node)).unwrap();
        cluster.start_secured(node, &["--join-token-file", &token]);
    }
    cluster.wait_until_grown(3);
}
