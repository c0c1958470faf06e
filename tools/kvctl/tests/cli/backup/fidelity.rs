//! A restored or imported keyspace behaves like its original.

use std::time::Duration;

use ringkv_testbed::{TIMEOUT, wait_until};
use serde_json::json;

use super::location::Location;
use crate::harness::Cluster;

/// Takes and releases each of `locks` locks `rounds` times, and returns the last token of each.
fn tokens(cluster: &Cluster, keyspace: &str, locks: usize, rounds: usize) -> Vec<u64> {
    let client = cluster.client_builder().keyspace(keyspace).connect_blocking().unwrap();
    let token = |number: usize| {
        let lock = client.lock(number.to_string(), TIMEOUT).wait().unwrap();
        let token = lock.token();
        lock.release().wait().unwrap();
        token
    };
    (0..locks).map(|number| (0..rounds).map(|_| token(number)).max().unwrap()).collect()
}

#[test]
fn fencing_tokens_rise_across_a_drop_and_a_restore() {
    let cluster = Cluster::founded(1, "--shards 4");
    let location = Location::under(cluster.dir());
    cluster.ok("keyspace create shared");
    cluster.ok("keyspace create alone --shards 2");
    location.json(&cluster, "create");
    for name in ["shared", "alone"] {
        // No backup knows of these tokens.
        let highest = tokens(&cluster, name, 1, 30)[0];
        cluster.ok(&format!("keyspace drop {name} --yes"));
        location.json(&cluster, &format!("restore --keyspace {name}"));
        let restored = tokens(&cluster, name, 12, 1);
        assert!(restored.iter().all(|&token| token > highest), "{name}: {restored:?} after {highest}");
    }
    let other = Cluster::founded(1, "--shards 1");
    let restored = location.exits(&other, "restore --keyspace shared", 4);
    assert_eq!(restored["low_version_keyspaces"], json!(["shared"]));
}

#[test]
#[ignore = "run by .ci/slow"]
fn restored_key_expires_with_an_event() {
    let old = Cluster::founded(1, "--shards 2");
    let new = Cluster::founded(1, "--shards 2");
    let location = Location::under(old.dir());
    old.ok("keyspace alter default --watch 1h");
    old.ok("put lasting 1");
    old.ok("put session 1 --ttl 20s");
    location.json(&old, "create");
    location.json(&old, "restore --keyspace default --as copy");
    location.json(&new, "restore");
    let watches = [(&old, "copy"), (&new, "default")].map(|(cluster, name)| {
        let client = cluster.client_builder().keyspace(name).connect_blocking().unwrap();
        let watch = client.watch(ringkv::KeyRange::all()).wait().unwrap();
        assert_eq!(cluster.ok(&format!("scan --keyspace {name}")), "lasting\t1\nsession\t1\n");
        watch
    });
    for mut watch in watches {
        let events = watch.next_batch().timeout(Duration::from_secs(20) + TIMEOUT).wait().unwrap().events;
        assert!(matches!(&events[..], [event] if event.is_expiry && event.key == "session"), "{events:?}");
    }
}

#[test]
fn restore_prefers_a_complete_backup_and_reports_a_degraded_one() {
    let cluster = Cluster::founded(1, "--shards 1");
    let location = Location::under(cluster.dir());
    let restore =
        |flags: &str, code| location.exits(&cluster, &format!("restore --keyspace default {flags}"), code)["id"].take();
    let complete = location.json(&cluster, "create")["id"].take();
    cluster.ok("keyspace create later");
    let degraded = location.exits(&cluster, "create --no-snapshot", 8)["id"].take();
    assert_eq!(restore("--as a", 0), complete);
    assert_eq!(restore("--as b --at 2999-01-01T00:00:00Z", 0), complete);
    assert_eq!(restore(&format!("--as c --backup {}", degraded.as_str().unwrap()), 8), degraded);
    assert_eq!(location.exits(&cluster, "restore --keyspace later --as d", 8)["id"], degraded);
}

#[test]
#[ignore = "run by .ci/slow"]
fn import_revives_no_expired_key() {
    let cluster = Cluster::founded(1, "--shards 1");
    let file = cluster.path("export");
    cluster.ok("keyspace create cache --mode eventual --resolve lww --shards 1");
    let mut exports = Vec::new();
    for (command, keyspace) in [("export", "default"), ("export --live", "default"), ("scan --json", "cache")] {
        cluster.ok(&format!("put long 1 --ttl 1h --keyspace {keyspace}"));
        cluster.ok(&format!("put short 1 --ttl 5s --keyspace {keyspace}"));
        exports.push((cluster.ok(&format!("{command} --keyspace {keyspace}")), keyspace));
    }
    wait_until("the last key has expired", || !cluster.ok("scan --keyspace cache").contains("short"));
    // An expiry is late by the latency of its export.
    std::thread::sleep(Duration::from_secs(1));
    for (lines, keyspace) in exports {
        std::fs::write(&file, lines).unwrap();
        cluster.ok(&format!("del long --keyspace {keyspace}"));
        let imported = cluster.json(&format!("import {file} --keyspace {keyspace}"));
        assert_eq!(cluster.ok(&format!("scan --keys-only --keyspace {keyspace}")), "long\n");
        assert_eq!(imported, json!({"keys": 1, "expired_keys": 1}));
        assert!(cluster.json(&format!("scan --keyspace {keyspace}"))["ttl_ms"].as_u64().unwrap() < 3_597_000);
    }
}
