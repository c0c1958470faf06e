//! Size limits, the usage of keyspaces, and what the administrator of one keyspace may do.

use std::collections::BTreeMap;

use ringkv::blocking::Client;
use ringkv::{Error, ErrorKind, Outcome};
use ringkv_testbed::{TIMEOUT, eventually, http_get, wait_for};
use serde_json::{Value, json};

use crate::harness::Cluster;

const MIB: u64 = 1 << 20;

/// Returns 1,200 keys with `prefix`, whose values have 1.2 MB together.
fn pairs(prefix: &str) -> Vec<(String, Vec<u8>)> {
    (0..1200).map(|number| (format!("{prefix}{number}"), vec![b'x'; 1000])).collect()
}

fn keys(prefix: &str) -> impl Iterator<Item = String> {
    pairs(prefix).into_iter().map(|(key, _)| key)
}

fn row(list: &Value, name: &str) -> Value {
    list["keyspaces"].as_array().unwrap().iter().find(|row| row["name"] == name).cloned().unwrap_or_default()
}

#[track_caller]
fn wait_until_full(cluster: &Cluster, name: &str, is_full: bool) -> Value {
    row(&cluster.wait("keyspace list", 0, |list| row(list, name)["full"] == is_full), name)
}

#[track_caller]
fn assert_refused<T>(result: Result<T, Error>, name: &str) {
    let error = result.err().expect("the write must be refused");
    assert_eq!((error.kind(), error.outcome()), (ErrorKind::OverLimit, Outcome::NotApplied), "{error}");
    let text = error.to_string();
    assert!(text.contains(&format!("keyspace {name} has reached its size limit of 1 MiB; delete keys")), "{text}");
}

/// Returns the series of the keyspaces, summed over `nodes`.
fn scrape(cluster: &Cluster, nodes: u32) -> BTreeMap<String, f64> {
    let mut sums = BTreeMap::new();
    for page in (1..=nodes).map(|node| eventually(|| http_get(cluster.address(node), "/metrics"))) {
        let lines = page.lines().filter_map(|line| line.strip_prefix("ringkv_keyspace_")?.split_once(' '));
        lines.for_each(|(series, value)| *sums.entry(series.into()).or_default() += value.parse::<f64>().unwrap());
    }
    sums
}

fn check_strong_writes(cluster: &Cluster, neighbor: &Client, shop: &Client) {
    assert_refused(shop.put("new", "1").wait(), "shop");
    assert_refused(shop.increment("count", 1).wait(), "shop");
    assert_refused(shop.append("key0", "1").wait(), "shop");
    assert_refused(shop.atomic().delete("key0").put("other tag", "1").wait(), "shop");
    let both = neighbor.transact(|tx| {
        tx.put("first", "1");
        tx.keyspace(shop).put("new", "1");
        ringkv::ok(())
    });
    assert_refused(both.wait(), "shop");
    assert_eq!((neighbor.get("first").wait(), shop.get("new").wait()), (Ok(None), Ok(None)));
    cluster.fails("put --keyspace shop new 1", 1, &["not applied", "keyspace shop", "1 MiB", "--size-limit"]);
    // The calls of one client share their requests.
    ringkv_testbed::block_on(async {
        let neighbor = cluster.client_builder().connect().await.unwrap();
        let shop = neighbor.keyspace("shop").await.unwrap();
        let round = async |key: &str| {
            let calls = (shop.put(key, "1"), shop.delete(key), neighbor.put(key, "1"));
            let (refused, deleted, put) = tokio::join!(calls.0, calls.1, calls.2);
            assert_refused(refused, "shop");
            assert!(deleted.is_ok() && put.is_ok(), "{deleted:?} {put:?}");
        };
        futures_util::future::join_all(["a", "b", "c", "d", "e", "f", "g", "h"].map(round)).await;
    });
    shop.atomic().delete("key0").delete("key1").get("key2").wait().unwrap();
}

#[test]
fn full_keyspaces_refuse_new_data_until_keys_are_deleted() {
    let mut cluster = Cluster::founded(3, "--shards 4");
    cluster.ok("keyspace create shop --size-limit 1MiB");
    cluster.ok("keyspace create cache --mode eventual --resolve lww --shards 2 --size-limit 1MiB");
    cluster.ok("keyspace create roomy --mode eventual --resolve lww");
    let neighbor = cluster.client();
    let shop = neighbor.keyspace("shop").wait().unwrap();
    let [cache, roomy] = ["cache", "roomy"].map(|name| neighbor.lww(name).wait().unwrap());
    let lock = shop.lock("lock", 10 * TIMEOUT).wait().unwrap();
    neighbor.put_many(pairs("key")).wait().unwrap();
    roomy.put_many(pairs("key")).wait().unwrap();
    // A slow machine may refuse the last keys already.
    let _last_may_fail = (shop.put_many(pairs("key")).wait(), cache.put_many(pairs("key")).wait());
    for name in ["shop", "cache"] {
        let row = wait_until_full(&cluster, name, true);
        assert!((MIB..MIB * 5 / 4).contains(&row["size_bytes"].as_u64().unwrap()), "{row}");
        assert!(row["size_limit_bytes"] == MIB, "{row}");
    }
    // A rate covers only the last seconds, so the writes go on until it shows.
    cluster.wait("keyspace list", 0, |list| {
        shop.delete("absent").wait().unwrap();
        cache.delete("absent").wait().unwrap();
        ["shop", "cache"].iter().all(|name| row(list, name)["writes_per_s"].as_f64() > Some(0.0))
    });
    // The reply to a command waits until all stores have the map. The data then moves to tables, beside its neighbor.
    cluster.ok("keyspace alter shop --size-limit 1MiB");
    cluster.ok("compact");
    check_strong_writes(&cluster, &neighbor, &shop);
    lock.renew().wait().unwrap();
    lock.release().wait().unwrap();
    assert_refused(cache.put("new", "1").wait(), "cache");
    roomy.put("new", "1").wait().unwrap();
    assert!(cluster.ok("status").contains("keyspace shop refuses new data at its size limit"));
    assert!(cluster.run("doctor").stdout.contains("A keyspace has reached its size limit"));
    let is_measured = |series: &BTreeMap<String, f64>| {
        let bytes = ["default", "shop", "cache", "roomy"].map(|name| series[&format!("bytes{{keyspace=\"{name}\"}}")]);
        bytes.iter().all(|bytes| (1.0e6..1.4e6).contains(bytes))
    };
    let series = wait_for(|| scrape(&cluster, 3), is_measured);
    assert_eq!([series["full{keyspace=\"shop\"}"], series["full{keyspace=\"roomy\"}"]], [3.0, 0.0]);
    assert!(series["keys_total{keyspace=\"default\",op=\"write\"}"] >= 1000.0, "{series:?}");

    // The restarted node must count its eventual keyspaces again, and nothing needs the node that stays away.
    cluster.kill(2);
    cluster.start(2);
    wait_for(|| scrape(&cluster, 3), is_measured);
    cluster.wait("status", 0, |_| true);
    cluster.kill(1);
    // An attempt at the killed node makes the outcome unknown.
    assert_eq!(shop.put("new", "1").wait().unwrap_err().kind(), ErrorKind::OverLimit);
    shop.delete_many(keys("key").take(600)).wait().unwrap();
    eventually(|| cache.delete_many(keys("key").take(600)).wait());
    eventually(|| shop.put("new", "1").wait());
    eventually(|| cache.put("new", "1").wait());
    let is_halved = |list: &Value, name| (400_000..800_000).contains(&row(list, name)["size_bytes"].as_u64().unwrap());
    cluster.wait("keyspace list", 0, |list| is_halved(list, "shop") && is_halved(list, "cache"));
}

#[test]
#[ignore = "run by .ci/slow"]
fn restore_of_a_cluster_brings_its_limits_and_that_of_a_keyspace_obeys_them() {
    let old = Cluster::founded(1, "--shards 1");
    let new = Cluster::founded(1, "--shards 1");
    old.client().put_many(pairs("key")).wait().unwrap();
    ["default", "later"].iter().for_each(|name| drop(old.ok(&format!("keyspace alter {name} --size-limit 1MiB"))));
    let dir = old.path("backups");
    old.ok(&format!("backup create {dir}"));
    new.ok(&format!("backup restore {dir}"));
    assert_eq!(new.client().scan("key").count().wait(), Ok(1200));
    wait_until_full(&new, "default", true);
    assert_eq!(new.json("keyspace list")["unused_size_limits"], json!({"later": MIB}));

    // The keyspace is empty, but its change log keeps it full.
    old.ok("keyspace create later --watch 1h");
    let later = old.client().keyspace("later").wait().unwrap();
    let _is_recording = later.watch("key").wait().unwrap();
    let _last_may_fail = later.put_many(pairs("key")).wait();
    later.delete_many(keys("key")).wait().unwrap();
    wait_until_full(&old, "later", true);
    let restore = format!("backup restore {dir} --keyspace default --as later");
    old.fails(&restore, 3, &["keyspace later has reached its size limit", "to resume it"]);
    old.ok("keyspace alter later --size-limit off");
    later.put("new", "1").wait().unwrap();
}

#[test]
fn administrator_of_one_keyspace_changes_no_pool_and_no_limit_and_sees_only_its_own_usage() {
    let mut cluster = Cluster::new(1, 1);
    cluster.start_with(1, &["--tls"]);
    cluster.init_secured();
    let file = cluster.path("tenant");
    cluster.ok(&format!("token create tenant --grant admin:default --grant admin:own --credential-out {file}"));
    let tenant = |line: &str| format!("keyspace {line} --credential-file {file}");
    for line in [
        "alter default --replicas 1",
        "create own --replicas 1",
        "create own --shards 64",
        "create own --mode eventual --shards 64",
        "create own --size-limit 1TiB",
        "alter default --size-limit 1TiB",
        "alter default --size-limit off",
    ] {
        cluster.fails(&tenant(line), 9, &["access denied (not applied)"]);
    }
    assert_eq!(cluster.json("keyspace create other --size-limit 5MiB")["keyspace"]["replicas"], 3);

    cluster.ok(&tenant("create own"));
    cluster.ok("keyspace create own --if-absent --size-limit 2MiB");
    cluster.ok(&tenant("drop own --yes"));
    assert_eq!(cluster.json(&tenant("create own --mode eventual"))["keyspace"]["size_limit_bytes"], 2 * MIB);

    let list = cluster.json(&tenant("list"));
    let usage = |name| ["size_bytes", "size_limit_bytes", "reads_per_s", "full"].map(|it| row(&list, name)[it].clone());
    assert_eq!(usage("own"), [json!(0), json!(2 * MIB), json!(0.0), json!(false)]);
    assert!(row(&list, "other")["name"] == "other" && usage("other").iter().all(Value::is_null), "{list}");
}
