//! Tests of `kvctl compact`.

use crate::harness::{Cluster, column, table_bytes};

#[test]
#[ignore = "run by .ci/slow"]
fn compact_reaches_every_replica_and_names_the_nodes_that_are_down() {
    let mut cluster = Cluster::founded(3, "");
    let value: String = (0..100_000).map(|_| char::from(rand::random_range(b'a'..=b'z'))).collect();
    (0..12).for_each(|key| drop(cluster.ok(&format!("put large{key} {value}"))));
    cluster.put_keys();
    // A follower on a slow machine may lag, so the command is repeated until it has the writes.
    let compact_until = |cluster: &Cluster, is_done: fn(u64) -> bool| {
        cluster.wait("compact", 0, |_| (1..=3).all(|node| is_done(table_bytes(&cluster.data_dir(node)))))
    };
    compact_until(&cluster, |bytes| bytes > 1_000_000);
    (0..12).for_each(|key| drop(cluster.ok(&format!("del large{key}"))));
    let report = compact_until(&cluster, |bytes| bytes < 200_000);
    assert_eq!(column(&report["nodes"], "state"), ["done"; 3]);
    assert!(report["complete"] == true && report["replicas_compacted"].as_u64() >= Some(24), "{report}");
    assert!(report["bytes_before"].as_u64() > Some(0) && report["bytes_after"].as_u64() > Some(0), "{report}");
    cluster.check_keys();

    assert_eq!(column(&cluster.wait("compact --node db2", 0, |_| true)["nodes"], "name"), ["db2"]);
    cluster.fails("compact --node db9", 1, &["db9", "db1"]);
    cluster.kill(3);
    cluster.fails("compact --timeout 1s --timeout-ms 60000", 3, &["stopped waiting"]);
    cluster.fails("compact", 4, &["(db3): not compacted", &cluster.address(3)]);
}
