//! Shard splits on real processes: by command under load, and by the cluster itself.

use std::collections::BTreeMap;
use std::time::Duration;

use ringkv::blocking::Client;
use ringkv::internal::per_key;
use ringkv::{Bytes, KeyRange, Ttl};
use ringkv_testbed::{TIMEOUT, wait_until};
use serde_json::{Value, json};

use crate::harness::{Cluster, column};

const KEYS: usize = 200;

fn key(number: usize) -> Bytes {
    format!("k{number:03}").into()
}

fn shard_count(cluster: &Cluster) -> Value {
    cluster.json("keyspace list")["keyspaces"][0]["shards"].clone()
}

/// Checks that a scan returns each key once, with the value of `round`, and that the TTL remains.
fn check_keys(client: &Client, round: usize) {
    let rows = client.scan(KeyRange::prefix("k")).map(|row| row.unwrap().key);
    assert!(rows.eq((0..KEYS).map(key)));
    for number in 0..KEYS {
        assert_eq!(client.get(key(number)).wait().unwrap().unwrap().value, round.to_string());
    }
    assert!(matches!(client.ttl("session").wait().unwrap(), Ttl::Remaining(_)));
    assert_eq!(client.get("deleted").wait().unwrap(), None);
}

#[test]
#[ignore = "run by .ci/slow"]
fn keys_scans_watches_and_ttls_survive_splits_under_load_and_a_restart() {
    let mut cluster = Cluster::founded(3, "--shards 2");
    cluster.ok("keyspace alter default --watch 1h");
    wait_until("every leader has the map", || cluster.run("watch --limit 0").code == 0);
    let client = cluster.client();
    let mut watch = client.watch(KeyRange::prefix("k")).wait().unwrap();
    let mut written = BTreeMap::<Bytes, Vec<u64>>::new();
    let mut write = |round: usize| {
        let acks = per_key(client.put_many((0..KEYS).map(|number| (key(number), round.to_string()))).wait());
        (0..KEYS).zip(acks).for_each(|(n, ack)| written.entry(key(n)).or_default().push(ack.unwrap().version));
    };
    write(0);
    cluster.ok("put session 1 --ttl 1h");
    cluster.ok("put deleted 1");
    let mut scan = client.scan(KeyRange::prefix("k")).page_size(10).map(|row| row.unwrap().key);
    assert_eq!(scan.next(), Some(key(0)));

    assert_eq!(cluster.json("shard split s1.0")["started"], json!([{"shard": "s1.0", "children": ["s1.4", "s1.5"]}]));
    cluster.ok("del deleted");
    let mut round = 0;
    std::thread::scope(|scope| {
        let split = scope.spawn(|| cluster.json("pool split default --shards 8 --timeout 60s"));
        while !split.is_finished() {
            round += 1;
            write(round);
            client.increment("rounds", 1).wait().unwrap();
            std::thread::sleep(Duration::from_millis(20));
        }
        let report = split.join().unwrap();
        assert_eq!((&report["complete"], &report["pools"]), (&json!(true), &json!([{"pool": 1, "shards": 8}])));
    });
    assert_eq!(client.increment("rounds", 0).wait(), Ok(round as i64));
    assert!(scan.eq((1..KEYS).map(key)));
    let mut seen = BTreeMap::<Bytes, Vec<u64>>::new();
    while seen.values().map(Vec::len).sum::<usize>() < KEYS * (round + 1) {
        let before = watch.cursor();
        let batch = watch.next_batch().timeout(TIMEOUT).wait().unwrap();
        assert!(!batch.events.is_empty() || batch.cursor != before, "events are missing");
        batch.events.into_iter().for_each(|event| seen.entry(event.key).or_default().push(event.version));
    }
    assert_eq!(seen, written);
    check_keys(&client, round);
    check_commands(&cluster);

    (1..=3).for_each(|node| cluster.kill(node));
    (1..=3).for_each(|node| cluster.start(node));
    check_keys(&client, round);
    let status = cluster.wait("status", 0, |_| true);
    assert_eq!(column(&status["shards"], "shard")[..8], Vec::from_iter((8..16).map(|n| format!("s1.{n}"))));
}

/// Checks that the commands can be repeated on a pool of 8 shards, and what they refuse.
fn check_commands(cluster: &Cluster) {
    for line in ["shard split s1.0 s1.4", "pool split 1 --shards 8"] {
        assert_eq!(cluster.json(line)["started"], json!([]));
    }
    cluster.ok("keyspace create carts --mode eventual --shards 1");
    for (line, word) in [
        ("shard split s1.8 s1.99", "s1.99 does not exist"),
        ("shard split s0.0", "meta group"),
        ("pool split carts", "eventual"),
        ("pool split nothing", "keyspace list"),
        ("pool split default --shards 4", "merged"),
        ("pool split default --shards 4096", "256 replicas"),
    ] {
        cluster.fails(line, 1, &[word]);
    }
    cluster.fails("cluster settings --split-size 1KiB", 2, &["MiB"]);
    assert_eq!(shard_count(cluster), 8);
}

#[test]
fn a_pool_splits_by_itself_after_a_node_joins() {
    let mut cluster = Cluster::new(1, 2);
    cluster.start(1);
    cluster.ok("cluster init --nodes 1 --replicas 1 --shards 16 --auto-split off --split-size 1GiB");
    let settings = cluster.json("cluster settings");
    assert_eq!((&settings["auto_split"], &settings["split_bytes"]), (&json!(false), &json!(1 << 30)));
    cluster.put_keys();
    cluster.start(2);
    cluster.wait_for_replicas(&[8, 8]);
    assert_eq!(shard_count(&cluster), 16);

    cluster.ok("cluster settings --auto-split on");
    cluster.ok("moves --wait --timeout 60s");
    assert_eq!(shard_count(&cluster), 32);
    cluster.wait("status", 0, |_| true);
    cluster.ok("compact");
    cluster.check_keys();
}
