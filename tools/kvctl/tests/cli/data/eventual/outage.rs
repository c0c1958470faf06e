//! Eventual keyspaces while one node of three is down, and while one node is alone.

use futures_util::future::join_all;
use ringkv::Error;
use ringkv::internal::{Detail, ErrorExt};
use ringkv_testbed::block_on;
use ringkv_wire::status::Status;
use serde_json::{Value, json};

use super::{ATTEMPTS, settle, total, wait_for_copies, write};
use crate::harness::{Cluster, column};

/// Enough keys to reach every shard.
const KEYS: u64 = 100;

pub fn check(cluster: &mut Cluster) {
    one_node_down(cluster);
    one_node_alone(cluster);
}

fn counter(status: &Value, name: &str) -> u64 {
    column(&status["stores"], "counters").iter().map(|counters| counters[name].as_u64().unwrap()).sum()
}

fn one_node_down(cluster: &mut Cluster) {
    write(cluster, "put doomed 1 --keyspace carts");
    let objects = total(&settle(cluster), "objects");
    cluster.kill(3);
    write(cluster, "del doomed --keyspace carts");
    block_on(async {
        let client = cluster.client_builder().connect().await.unwrap();
        let cache = client.lww("cache").await.unwrap().r(2).w(2);
        let write_and_read = async |number: u64| {
            let key = format!("key{number}");
            let value = number.to_string();
            assert_eq!(cache.put(&key, &value).await?.copies, 2);
            assert_eq!(cache.get(&key).await?.unwrap(), value);
            Ok::<(), Error>(())
        };
        for attempt in 1.. {
            let Some(error) = join_all((0..KEYS).map(write_and_read)).await.into_iter().find_map(Result::err) else {
                break;
            };
            let is_late = matches!(error.detail(), Some(Detail::Underreplicated { .. }))
                || error.status() == Some(Status::NoQuorum);
            assert!(is_late && attempt < ATTEMPTS, "{error}");
        }
    });

    let output = cluster.run("put short 1 --keyspace cache -w 3 --json");
    assert!(output.code == 8 && output.stderr.contains("do not repeat"), "{output:?}");
    assert_eq!(output.json()["underreplicated"], true);
    let report = cluster.wait("inspect key0 --keyspace cache --timeout-ms 1000", 1, |report| {
        column(&report["replicas"], "state").iter().filter(|state| *state == "present").count() == 2
    });
    assert!(report["replicas"].as_array().unwrap().iter().any(|r| r["store"] == "n3/0" && r["state"] == "unreachable"));
    let report = cluster.wait("repair --timeout-ms 1000", 4, |report| column(&report["problems"], "store") == ["n3/0"]);
    assert_eq!(report["complete"], false);

    // The two owners have pulled from each other many times, and must still keep the tombstone for the third.
    let is_degraded = |status: &Value| status["summary"]["under_replicated"] == 12;
    let status = cluster.wait("status", 1, |status| is_degraded(status) && total(status, "tombstones") == 2);
    let pulls = counter(&status, "pulls_completed");
    let status =
        cluster.wait("status", 1, |status| is_degraded(status) && counter(status, "pulls_completed") >= pulls + 16);
    assert_eq!((total(&status, "tombstones"), &status["eventual"]["pools"][0]["tombstones"]), (2, &json!(1)));

    // Neither a read nor `kvctl repair` helps the returning replica.
    cluster.start(3);
    wait_for_copies(cluster, "key0 --keyspace cache", json!(["0"]));
    let status = cluster.wait("status", 0, |status| total(status, "objects") == objects + 3 * KEYS);
    assert_eq!(total(&status, "tombstones"), 0);
    cluster.fails("get doomed --keyspace carts -r 1 --via db3", 1, &["not found"]);
}

fn one_node_alone(cluster: &mut Cluster) {
    (2..=3).for_each(|node| cluster.kill(node));
    assert_eq!(cluster.json("add cart eggs --keyspace tags -w 1")["copies"], 1);
    cluster.kill(1);
    cluster.start(1);
    cluster.wait("status", 3, |status| column(&status["problems"], "cause").contains(&json!("no_read_quorum")));
    cluster.ok("add cart tea --keyspace tags -w 1");
    assert_eq!(cluster.ok("members cart --keyspace tags -r 1"), "eggs\ntea\n");
    cluster.fails("remove cart tea --keyspace tags -w 1", 2, &["nothing was removed"]);

    // The other two nodes accept a concurrent write, and nothing is lost when all three meet.
    cluster.kill(1);
    (2..=3).for_each(|node| cluster.start(node));
    cluster.wait("members cart --keyspace tags", 0, |read| read["values"] == json!([]));
    write(cluster, "add cart milk --keyspace tags");
    cluster.start(1);
    wait_for_copies(cluster, "cart --keyspace tags", json!(["eggs", "milk", "tea"]));
}
