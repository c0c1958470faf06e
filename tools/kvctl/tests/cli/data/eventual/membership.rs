//! Eventual keyspaces while nodes join and leave, with hints, compaction, the offline tools and a dropped keyspace.

use std::fs;

use futures_util::future::join_all;
use ringkv::Client;
use ringkv::internal::{ClientExt, Detail, ErrorExt};
use ringkv_testbed::block_on;
use serde_json::{Value, json};

use super::{KEYSPACES, of_replicas, read, settle, total, write};
use crate::harness::{Cluster, column, json_lines};

const KEYS: u64 = 100;

pub fn check(cluster: &mut Cluster) {
    add_to_all(cluster);
    write(cluster, "put alice milk --keyspace carts");
    cluster.start(4);
    cluster.wait("status", 0, |status| column(&status["nodes"], "node").len() == 4);
    cluster.ok("moves --wait --timeout 60s");
    expect_sums(cluster, 1);

    hints(cluster);
    expect_sums(cluster, 2);

    cluster.ok("node drain db1 --timeout 60s");
    cluster.ok("node remove db1");
    cluster.wait_for_exit(1);
    expect_sums(cluster, 2);

    let (table, intact) = corrupt_offline(cluster);
    fs::write(table, intact).unwrap();
    cluster.start(3);
    expect_sums(cluster, 2);
    drop_keyspaces(cluster);
}

pub fn check_rebuild(cluster: &mut Cluster) {
    add_to_all(cluster);
    settle(cluster);
    corrupt_offline(cluster);
    let before = cluster.wait("status", 1, |_| true)["epoch"].as_u64();
    cluster.start(3);
    // A compaction reads the corrupt block, unless the store has found it already.
    cluster.wait("status", 0, |status| {
        cluster.run("compact --node db3");
        of_replicas(status, "replica").iter().any(|replica| replica.as_u64() > before)
    });
    cluster.ok("moves --wait --timeout 60s");
    expect_sums(cluster, 1);
}

fn with_client(cluster: &Cluster, run: impl AsyncFnOnce(Client)) {
    block_on(async { run(cluster.client_builder().connect().await.unwrap()).await });
}

/// Adds 1 to every counter, with W = 3.
fn add_to_all(cluster: &Cluster) {
    with_client(cluster, async |client| {
        let likes = client.counter("likes").await.unwrap().w(3);
        for result in join_all((0..KEYS).map(|key| likes.add(key.to_string(), 1))).await {
            assert!(result.is_ok() || matches!(result.detail(), Some(Detail::Underreplicated { .. })), "{result:?}");
        }
    });
}

/// Checks that every replica of every counter holds `sum`, and that no other replica is left.
fn expect_sums(cluster: &Cluster, sum: i128) {
    settle(cluster);
    cluster.wait("status", 0, |status| total(status, "objects") == 3 * (KEYS + 1));
    with_client(cluster, async |client| {
        for replicas in join_all((0..KEYS).map(|key| client.inspect("likes", key.to_string()))).await {
            let sums = replicas.unwrap().into_iter().map(|replica| replica.object.unwrap().unwrap().sum());
            assert_eq!(sums.collect::<Vec<_>>(), [sum; 3]);
        }
    });
}

/// With four nodes, the node that is no owner stores the writes for an owner that is down.
fn hints(cluster: &mut Cluster) {
    cluster.kill(2);
    cluster.wait("node list", 1, |list| list["nodes"][1]["state"] == "down");
    add_to_all(cluster);
    cluster.wait("status", 1, |status| status["eventual"]["hints"].as_u64() > Some(0));
    cluster.start(2);
}

/// Stops the third node, and checks that the offline tools read an eventual replica's files but refuse to repair them.
/// Returns the path of the table that is now corrupt, and its former contents.
fn corrupt_offline(cluster: &mut Cluster) -> (String, Vec<u8>) {
    let store = cluster.data_dir(3).join("store-0000").display().to_string();
    cluster.wait("compact --node db3", 0, |report| report["replicas_compacted"].as_u64() >= Some(13));
    write(cluster, "put alice milk --keyspace carts --via db3");
    cluster.kill(3);
    let entries = json_lines(&cluster.ok(&format!("wal dump {store} --json")));
    assert!(entries.iter().any(|entry| entry["entry"] == "objects" && entry["first_key"] == "2:alice"));
    cluster.ok(&format!("wal verify {store}"));
    assert!(cluster.ok(&format!("repair --store {store}")).contains("no corrupt trees"));

    let tables = json_lines(&cluster.ok(&format!("sst stats {store} --json")));
    let is_listed = |file: &Value| tables.iter().any(|table| table["file"] == *file && table["tree"].is_string());
    let records = json_lines(&cluster.ok(&format!("sst dump {store} --json")));
    let record = records.iter().find(|r| r["object"]["resolve"] == "counter" && is_listed(&r["file"])).unwrap();
    let table = record["file"].as_str().unwrap().to_owned();
    let intact = fs::read(&table).unwrap();
    fs::write(&table, [&intact[..20], b"corruption", &intact[30..]].concat()).unwrap();
    let output = cluster.run(&format!("repair --store {store} --accept-loss"));
    assert!(output.code == 4 && output.stdout.contains("it belongs to an eventual shard"), "{output:?}");
    (table, intact)
}

fn drop_keyspaces(cluster: &Cluster) {
    cluster.ok("keyspace drop likes --yes");
    cluster.wait("status", 0, |status| total(status, "objects") == 3);
    cluster.fails("get 1 --keyspace likes", 2, &["does not exist"]);
    cluster.ok("keyspace create likes --mode eventual --resolve counter --shards 4");
    assert_eq!(read(cluster, "get 1 --keyspace likes -r 3").stdout, "0\n");
    assert_eq!(read(cluster, "get alice --keyspace carts --json").json()["values"], json!(["milk"]));
    for (name, _) in KEYSPACES {
        cluster.ok(&format!("keyspace drop {name} --yes"));
    }
    cluster.wait("status", 0, |status| of_replicas(status, "shard").is_empty());
}
