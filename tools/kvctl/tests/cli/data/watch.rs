//! Watches on real processes, through both clients and `kvctl watch`.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::FutureExt;
use ringkv::internal::{Detail, ErrorExt, per_key};
use ringkv::watch::{Event, Watch};
use ringkv::{Bytes, Client, KeyRange};
use ringkv_testbed::{TIMEOUT, wait_until};
use ringkv_wire::limits::{KEY_BYTES_MAX, VALUE_BYTES_MAX};
use serde_json::{Value, json};

use crate::harness::{Cluster, column, json_lines};

/// Returns the events of the batches up to the one that reaches `count`.
async fn take(watch: &mut Watch, count: usize) -> Vec<Event> {
    let mut events = Vec::new();
    while events.len() < count {
        let before = watch.cursor();
        let batch = watch.next_batch().timeout(TIMEOUT).await.unwrap();
        assert!(!batch.events.is_empty() || batch.cursor != before, "events are missing");
        events.extend(batch.events);
    }
    events
}

/// Overwrites 20 keys 5 times, and checks that `watch` reports exactly these writes, in order for each key.
async fn write_and_check(client: &Client, watch: &mut Watch) {
    let mut written = BTreeMap::<Bytes, Vec<u64>>::new();
    let mut seen = BTreeMap::<Bytes, Vec<u64>>::new();
    for round in 0..5 {
        let keys = (0..20).map(|n| Bytes::from(format!("k{n}")));
        let acks = per_key(client.put_many(keys.clone().map(|key| (key, round.to_string()))).await);
        keys.zip(acks).for_each(|(key, ack)| written.entry(key).or_default().push(ack.unwrap().version));
    }
    take(watch, 100).await.into_iter().for_each(|event| seen.entry(event.key).or_default().push(event.version));
    assert_eq!(seen, written);
    // This leaves polls open for the next fault, and cancels a read.
    assert!(watch.next_batch().now_or_never().is_none());
}

#[tokio::test]
async fn watch_has_no_gap_or_duplicate_across_kills_and_restarts() {
    let mut cluster = Cluster::founded(3, "");
    let client = cluster.client_builder().connect().await.unwrap();
    // The client's map does not show this change.
    cluster.ok("keyspace alter default --watch 1h");
    // The command waits only briefly for a slow store to receive the map.
    wait_until("every leader has the map", || cluster.run("watch --limit 0").code == 0);
    let mut watch = client.watch(KeyRange::prefix("k")).await.unwrap();
    let first = watch.cursor();
    write_and_check(&client, &mut watch).await;
    for node in 1..=2 {
        cluster.kill(node);
        write_and_check(&client, &mut watch).await;
        cluster.start(node);
    }
    cluster.wait("status", 0, |_| true);
    cluster.ok("compact");
    (1..=3).for_each(|node| cluster.kill(node));
    (1..=3).for_each(|node| cluster.start(node));
    write_and_check(&client, &mut watch).await;
    let mut replay = client.watch(KeyRange::prefix("k")).resume(&first).await.unwrap();
    assert_eq!(take(&mut replay, 400).await.len(), 400);

    client.drop_keyspace("default").await.unwrap();
    assert!(matches!(watch.next().await.unwrap().detail(), Some(Detail::KeyspaceDropped { .. })));
    assert!(watch.next().await.is_none());
}

#[test]
fn watch_works_from_kvctl_and_the_blocking_client() {
    let cluster = Cluster::single();
    cluster.fails("watch key", 1, &["kvctl keyspace alter default --watch"]);
    for bad in ["--watch 0s", "--watch 999ms", "--watch 366d", "--watch on", "--watch 1h --replicas 1"] {
        cluster.fails(&format!("keyspace alter default {bad}"), 2, &["--watch"]);
    }
    cluster.ok("keyspace create jobs --watch 2h");
    cluster.ok("keyspace alter default --watch 1h");
    assert_eq!(column(&cluster.json("keyspace list")["keyspaces"], "watch_ms"), [3_600_000, 7_200_000]);
    check_kvctl(&cluster);
    check_commands_and_large_writes(&cluster.client().keyspace("jobs").wait().unwrap());
}

fn check_kvctl(cluster: &Cluster) {
    // Returns the events, and the flag that resumes after them.
    let watch = |flags: &str| {
        let lines = json_lines(&cluster.ok(&format!("watch --prefix {{a}} {flags}"))).into_iter();
        let (cursors, events): (Vec<_>, Vec<_>) = lines.partition(|line| line["type"] == "cursor");
        (Value::from(events), format!("--cursor {}", cursors.last().unwrap()["cursor"].as_str().unwrap()))
    };
    let (_, start) = watch("--limit 0");
    let version = cluster.json("put {a}1 one")["version"].clone();
    cluster.ok("put other two");
    cluster.ok("keyspace alter default --watch 3h");
    cluster.ok("del {a}1");
    let (events, middle) = watch(&format!("{start} --limit 1"));
    let shard = &events[0]["shard"];
    assert_eq!(events, json!([{"type": "put", "key": "{a}1", "value": "one", "version": version, "shard": shard}]));
    let (events, end) = watch(&format!("{middle} --limit 1"));
    assert_eq!(column(&events, "type"), ["delete"]);
    assert_eq!(watch(&format!("{end} --for 50ms")).0, json!([]));

    cluster.fails(&format!("watch --prefix b {end}"), 2, &["another key range"]);
    cluster.fails(&format!("watch --prefix {{a}} --keyspace jobs {end}"), 2, &["another keyspace"]);
    cluster.fails(&format!("watch --prefix {{a}} {}", &end[..end.len() - 1]), 2, &["truncated"]);
    cluster.ok("put {a}lease up --ttl 1ms");
    assert!(cluster.ok(&format!("watch --prefix {{a}} {end} --limit 2")).contains(r#""type":"expire""#));
    cluster.fails("watch --start b --end a", 2, &["range"]);
    cluster.ok("keyspace alter default --watch off");
    cluster.fails(&format!("watch --prefix {{a}} {end}"), 1, &["--watch"]);
    cluster.ok("keyspace alter default --watch 1h");
    cluster.fails(&format!("watch --prefix {{a}} {end}"), 7, &["no longer kept"]);
}

fn check_commands_and_large_writes(client: &ringkv::blocking::Client) {
    let mut watch = client.watch(KeyRange::all()).wait().unwrap();
    assert_eq!(watch.next_batch().timeout(Duration::ZERO).wait().unwrap().events, []);
    // The command needs several replies.
    let command = (0..40).fold(client.atomic(), |command, n| command.put(format!("{{t}}{n}"), vec![n; 30_000]));
    let version = command.increment("{t}count", 7).expire("{t}count", TIMEOUT).wait().unwrap().version.unwrap();
    client.atomic().if_absent("{t}0").delete("{t}0").wait().unwrap_err();
    let events = watch.next_batch().wait().unwrap().events;
    assert!(events.len() == 41 && events.iter().all(|event| event.version == version));
    let count = events.iter().find(|event| event.key == "{t}count").unwrap();
    assert!(count.value == Some("7".into()) && count.ttl.is_some_and(|ttl| ttl <= TIMEOUT));

    let key = Bytes::from(vec![b'k'; KEY_BYTES_MAX]);
    let value = Bytes::from(vec![7; VALUE_BYTES_MAX]);
    client.put(key.clone(), value.clone()).wait().unwrap();
    let event = watch.next().unwrap().unwrap();
    assert!(event.key == key && event.value == Some(value));
}
