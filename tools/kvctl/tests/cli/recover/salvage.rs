//! Tests of the salvage of a shard whose replicas are all corrupt.

use std::fs;

use ringkv_testbed::files_under;

use crate::harness::Cluster;

const KEYS: u64 = 24;

/// Returns a value that fills a block of its own, and that does not compress.
fn value(key: u64) -> String {
    (0..300).map(|at| format!("{:016x}", ringkv_wire::splitmix::mix(key * 1_000 + at))).collect()
}

/// Corrupts another block on each replica of a keyspace with `flags`, and salvages one. Returns the keys that are left.
fn salvage(flags: &str) -> u64 {
    let mut cluster = Cluster::founded(3, "");
    cluster.ok(&format!("keyspace create all --shards 1 {flags}"));
    cluster.wait("status", 0, |_| true);
    (0..KEYS).for_each(|key| drop(cluster.wait(&format!("put --keyspace all k{key} {}", value(key)), 0, |_| true)));
    let is_watched = flags.contains("--watch");
    let backup = format!("backup create {} --json", cluster.path("backups"));
    is_watched.then(|| cluster.ok(&backup));
    ["repair", "verify", "compact"].into_iter().for_each(|line| drop(cluster.wait(line, 0, |_| true)));
    (1..=3).for_each(|node| cluster.kill(node));
    for node in 1..=3 {
        let tables = files_under(&cluster.data_dir(node).join("store-0000/tables"));
        let (path, _) = tables.iter().max_by_key(|(_, file)| file.len()).expect("the shard must have a table");
        let mut bytes = fs::read(path).expect("the table must be readable");
        let at = bytes.len() * (node as usize + 1) / 6;
        bytes[at..at + 600].fill(0x55);
        fs::write(path, bytes).expect("the table must be writable");
    }
    // The first replicas are unlisted while the last one does not know of its own corruption.
    for node in 1..=3 {
        cluster.start(node);
        cluster.wait_for_log(node, "check the disk");
    }
    cluster.wait("status", 3, |status| status.to_string().contains("kvctl repair --store DIR --shard SHARD"));
    cluster.kill(3);
    let repair = format!("repair --store {}/store-0000 --accept-loss", cluster.data_dir(3).display());
    assert_eq!(cluster.run(&repair).code, 4);
    cluster.ok(&format!("{repair} --shard s2.0"));
    cluster.start(3);
    ["status", "repair", "verify"].into_iter().for_each(|line| drop(cluster.wait(line, 0, |_| true)));
    // The change log does not report the lost keys, so a backup must not rely on it.
    assert!(!is_watched || cluster.ok(&backup).contains("\"gap\""));
    let read = |key: u64| crate::data::eventual::call(&cluster, &format!("get --keyspace all k{key}")).stdout;
    (0..KEYS).filter(|&key| read(key).trim() == value(key)).count() as u64
}

#[test]
#[ignore = "run by .ci/slow"]
fn eventual_shard_keeps_each_key_that_any_owner_can_read() {
    assert_eq!(salvage("--mode eventual --resolve lww"), KEYS);
}

#[test]
#[ignore = "run by .ci/slow"]
fn strong_shard_keeps_the_readable_keys_of_one_replica() {
    assert!((KEYS - 2..KEYS).contains(&salvage("")));
}

#[test]
#[ignore = "run by .ci/slow"]
fn salvage_leaves_a_gap_in_the_change_log() {
    assert!(salvage("--watch 1h") >= KEYS - 2);
}
