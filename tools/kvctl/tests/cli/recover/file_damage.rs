//! Tests of a WAL that has lost its last batches.

use std::fs;
use std::path::PathBuf;

use ringkv_testbed::{Signal, files_under};

use super::recover;
use crate::harness::Cluster;

/// Writes 20 keys, runs `commands`, kills `node`, and cuts its WAL before key 10. Returns the store's directory.
fn write_and_truncate(cluster: &mut Cluster, node: u32, commands: &[&str]) -> PathBuf {
    let client = cluster.client();
    for n in 0..20 {
        client.put(format!("late{n}"), "acknowledged").wait().unwrap();
    }
    commands.iter().for_each(|line| drop(cluster.ok(line)));
    cluster.kill(node);
    let store = cluster.data_dir(node).join("store-0000");
    let segment = files_under(&store.join("log")).into_keys().next().unwrap();
    let content = fs::read(&segment).unwrap();
    let key_at = content.windows(6).position(|bytes| bytes == b"late10").expect("the segment holds the key");
    fs::write(segment, &content[..key_at - key_at % 4096]).unwrap();
    store
}

#[test]
fn shard_waits_for_the_intact_replica_after_a_wal_is_cut_short() {
    let mut cluster = Cluster::founded(3, "");
    cluster.put_keys();
    cluster.kill(1);
    let store = write_and_truncate(&mut cluster, 3, &[]);
    cluster.node(2).signal(Signal::STOP);
    cluster.start(1);
    cluster.start(3);
    cluster.wait_for_log(3, "the store is corrupt");
    cluster.kill(3);
    assert_eq!(cluster.run(&format!("wal verify {}", store.display())).code, 4);
    cluster.start(3);

    cluster.node(2).signal(Signal::CONT);
    cluster.wait_for_log(3, "was reset");
    cluster.wait("status", 0, |_| true);
    (0..20).for_each(|n| assert_eq!(cluster.ok(&format!("get late{n}")), "acknowledged"));
}

#[test]
fn single_node_with_a_short_wal_serves_only_after_a_recovery() {
    let mut cluster = Cluster::founded(1, "--replicas 1");
    cluster.ok("keyspace create carts --mode eventual --replicas 1 --shards 1");
    // The tables are then ahead of the short WAL.
    write_and_truncate(&mut cluster, 1, &["put cart full --keyspace carts", "compact", "put unflushed 1"]);
    cluster.start(1);
    assert_ne!(cluster.wait_for_exit(1), Some(0));
    assert!(cluster.log(1).contains("kvctl recover"), "{}", cluster.log(1));

    assert_eq!(recover(&cluster, &[1])["keyspaces"][0]["intact_shards"], 0);
    cluster.start(1);
    cluster.wait("status", 0, |_| true);
    assert_eq!(cluster.ok("get late19"), "acknowledged");
    assert!(cluster.ok("get cart --keyspace carts").contains("full"));
    cluster.fails("get unflushed", 1, &["not found"]);
}
