//! Backups and restores of real clusters. The unit tests of `ringkv-backup` cover the backup files.

mod accidents;
mod change_log;
mod consistency;
mod damage;
mod failover;
mod fidelity;
mod layout;
mod location;
#[cfg(feature = "s3")]
mod s3;
mod scale;
mod schedule;
mod transfers;

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::time::Duration;

use futures_util::{StreamExt, stream};
use ringkv::Ttl;
use ringkv::eventual::Context;
use ringkv::internal::{ClientExt, Detail, ErrorExt};
use ringkv_testbed::{block_on, copy_dir, wait_until};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;

use crate::harness::{Cluster, column};

const FIXTURE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../client/backup/tests/backup-format-3-types");
const PROGRESS: &str = "restore-in-progress";
const CALLS_MAX: usize = 256;

/// Creates the counter keyspace `name`, and gives each of `keys` keys its number.
fn fill_counters(cluster: &Cluster, name: &str, keys: i64) {
    cluster.ok(&format!("keyspace create {name} --mode eventual --resolve counter --shards 2"));
    block_on(async {
        let counters = cluster.client_builder().connect().await.unwrap().counter(name).await.unwrap();
        let mut writes = stream::iter(0..keys).map(|key| counters.add(key.to_string(), key)).buffered(CALLS_MAX);
        while let Some(written) = writes.next().await {
            assert!(written.is_ok() || matches!(written.detail(), Some(Detail::Underreplicated { .. })), "{written:?}");
        }
    });
}

fn check_counters(cluster: &Cluster, name: &str, keys: i64) {
    block_on(async {
        let counters = cluster.client_builder().connect().await.unwrap().counter(name).await.unwrap();
        let sums = stream::iter(0..keys).map(|key| counters.get(key.to_string())).buffered(CALLS_MAX);
        assert!(sums.map(Result::unwrap).collect::<Vec<_>>().await.into_iter().eq(0..keys));
    });
}

#[test]
#[ignore = "run by .ci/slow"]
fn restore_refuses_damage_and_existing_data_and_loads_the_frozen_format() {
    let cluster = Cluster::founded(1, "");
    let dir = tempfile::tempdir().unwrap();
    let state = || (cluster.json("keyspace list")["epoch"].take(), cluster.keyspaces());
    let restore = format!("backup restore {FIXTURE}");
    let untouched = state();
    // The last file that a restore reads is truncated.
    copy_dir(Path::new(FIXTURE), dir.path());
    let last = dir.path().join("data/20260101T000000.000Z-abcd0000_5_a346239551dc71a0/00000000");
    fs::write(&last, &fs::read(&last).unwrap()[..80]).unwrap();
    for command in ["verify", "restore"] {
        cluster.fails(&format!("backup {command} {}", dir.path().display()), 1, &["/00000000 is truncated"]);
    }
    assert_eq!(state(), untouched);

    cluster.ok("put mine 1");
    cluster.fails(&restore, 1, &["has keys in the keyspace \"default\""]);
    assert_eq!(cluster.ok("get mine"), "1");
    cluster.ok("del mine");
    cluster.ok("keyspace create mine");
    cluster.fails(&restore, 1, &["already has the keyspace \"mine\""]);
    cluster.ok("keyspace drop mine --yes");

    let restored = cluster.run(&format!("{restore} --json"));
    let counts = (&restored.json()["expired_keys"], &restored.json()["omitted_values"]);
    assert_eq!((restored.code, counts), (4, (&json!(1), &json!(1))), "{restored:?}");
    assert!(restored.stderr.contains("key huge") && restored.stderr.contains("unused had 5 replicas"), "{restored:?}");
    let client = cluster.client();
    let rows = client.scan(ringkv::KeyRange::all()).map(|row| row.map(|row| [row.key, row.value]).unwrap());
    assert_eq!(Vec::from_iter(rows), [["changed", "new"], ["empty", ""], ["session", "ada"]]);
    assert!(matches!(client.ttl("session").wait().unwrap(), Ttl::Remaining(_)));
    assert_eq!(client.siblings("siblings").wait().unwrap().get("alice").wait().unwrap().values, ["eggs", "milk"]);
    assert_eq!(client.lww("lww").wait().unwrap().get("page").wait().unwrap().unwrap(), "new");
    assert_eq!(client.set("set").wait().unwrap().members("post").wait().unwrap().values, ["", "rust"]);
    assert_eq!(client.counter("counter").wait().unwrap().get("likes").wait(), Ok(-7));
    let map = client.map().wait().unwrap();
    let default = map.keyspace("default").unwrap();
    assert_eq!(default.routing, ringkv_wire::ring::hash::Routing::Prefix(b'/'));
    assert_eq!((default.watch.unwrap().retention_ms, map.keyspaces.len()), (60_000, 6));
    cluster.fails(&restore, 1, &["never overwrites data"]);
    check_eventual_export(&cluster, dir.path());
    check_eventual_ttls(&cluster, &dir.path().join("ttls"));
}

#[test]
fn backups_of_releases_0_1_and_0_2_are_listed_verified_pruned_and_restored() {
    let dir = tempfile::tempdir().unwrap();
    let key = dir.path().join("key");
    fs::write(&key, "BwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwc=").unwrap();
    // Format 1 has a counter that does not fit.
    for (format, key, code) in [("1", String::new(), 4), ("2", format!("--key-file {}", key.display()), 0)] {
        let cluster = Cluster::founded(1, "--shards 1");
        let copy = dir.path().join(format);
        copy_dir(Path::new(&FIXTURE.replace("3-types", format)), &copy);
        let location = format!("{} {key}", copy.display());
        let states = column(&cluster.json(&format!("backup list {location}"))["backups"], "state");
        assert_eq!(states, ["degraded", "complete"]);
        assert_eq!(cluster.json(&format!("backup prune {location} --keep 1"))["kept"].as_array().unwrap().len(), 1);
        cluster.ok(&format!("backup verify {location}"));
        cluster.fails(&format!("backup restore {location}"), code, &[]);
        assert_eq!(cluster.ok("get changed"), "new");
    }
}

/// Copies each restored eventual keyspace twice. The second import must change nothing.
fn check_eventual_export(cluster: &Cluster, dir: &Path) {
    let file = dir.join("export").display().to_string();
    let lines =
        |name: &str| BTreeSet::from_iter(cluster.ok(&format!("scan --keyspace {name}")).lines().map(String::from));
    cluster.ok("put page new --keyspace lww --ttl 1h");
    for name in ["siblings", "set", "counter", "lww"] {
        cluster.ok(&format!("keyspace create {name}2 --mode eventual --resolve {name}"));
        cluster.ok(&format!("export {file} --keyspace {name}"));
        for _ in 0..2 {
            cluster.ok(&format!("import {file} --keyspace {name}2"));
        }
        assert!(!lines(name).is_empty() && lines(name) == lines(&format!("{name}2")), "{name}");
    }
    assert!(cluster.json("scan --keyspace lww2")["ttl_ms"].is_u64());
    cluster.fails(&format!("import {file} --keyspace set"), 2, &["line 1", "has no TTLs", "nothing was written"]);
    assert_eq!(cluster.ok("scan --reverse --keys-only --limit 1").trim(), "session");
}

/// Restores a delta in which only the TTL of a value has changed.
fn check_eventual_ttls(cluster: &Cluster, dir: &Path) {
    for put in ["put brief v --ttl 1ms", "put page new --ttl 510m"] {
        cluster.ok(&format!("{put} --keyspace lww"));
        cluster.ok(&format!("backup create {}", dir.display()));
    }
    let new = Cluster::founded(1, "");
    new.ok(&format!("backup restore {}", dir.display()));
    assert_eq!(new.json("scan --keyspace lww")["ttl_ms"].as_u64().map(|ms| ms / 3_600_000), Some(8));
}

/// Lets `client` run only while the one node of `cluster` is paused, and leaves it paused. However the processes are
/// scheduled, it then gets no reply to its new requests before the next call.
fn run_one_round_trip(client: &Child, cluster: &Cluster) {
    let signal = |signal| kill_process(Pid::from_child(client), signal).expect("the process exists");
    cluster.node(1).signal(Signal::STOP);
    signal(Signal::CONT);
    std::thread::sleep(Duration::from_millis(20));
    signal(Signal::STOP);
    cluster.node(1).signal(Signal::CONT);
}

#[test]
#[ignore = "run by .ci/slow"]
fn killed_restore_resumes_and_the_cluster_then_grows_splits_and_restarts() {
    const KEYS: i64 = 12_000;
    let old = Cluster::founded(1, "--shards 1");
    let dir = tempfile::tempdir().unwrap();
    let location = dir.path().display();
    let keys = || (0..KEYS).map(|key| (format!("{key:05}"), "value"));
    old.client().put_many(keys()).wait().unwrap();
    fill_counters(&old, "likes", KEYS);
    let first = old.json(&format!("backup create {location}"))["id"].as_str().unwrap().to_owned();
    old.ok("put later 1");
    let second = old.json(&format!("backup create {location}"))["id"].as_str().unwrap().to_owned();
    drop(old);

    let mut new = Cluster::founded(1, "");
    let restore = format!("backup restore {location} --backup {first} --jobs 1");
    for keyspace in ["default", "likes"] {
        let mut running = new.command(&restore).stdout(Stdio::null()).spawn().unwrap();
        let step = || run_one_round_trip(&running, &new);
        wait_until("the restore has begun", || {
            step();
            new.ok("keyspace list").contains(PROGRESS)
        });
        let progress = new.client_builder().keyspace(PROGRESS).connect_blocking().unwrap();
        let state = || {
            let mut checkpoints = progress.scan(format!("slice/{keyspace}/")).map(|row| row.unwrap());
            checkpoints.find(|row| row.value.starts_with(b"+"))
        };
        wait_until("a batch is written", || {
            step();
            state().is_some_and(|row| row.value.len() > 1)
        });
        // Some counters must be written after the checkpoint, so that a blind repetition would add them twice.
        if let Ok(likes) = progress.counter(keyspace).wait() {
            wait_until("the next batch has begun", || {
                step();
                likes.scan(ringkv::KeyRange::all()).count().wait().unwrap_or(0) > 4096
            });
        }
        running.kill().unwrap();
        running.wait().unwrap();
        assert!(state().is_some(), "the keyspace was finished before the kill");
        // This saves the wait for the lock's TTL.
        progress.delete("lock").wait().unwrap();
    }
    new.fails(&format!("backup restore {location} --backup {second}"), 1, &["unfinished restore", &first]);
    new.fails(&format!("backup create {location}"), 1, &["unfinished restore"]);
    assert_eq!(new.json(&format!("backup restore {location}"))["id"], first);
    assert_eq!(column(&new.json("keyspace list")["keyspaces"], "name"), ["default", "likes"]);

    let version = new.client().put("00000", "value").wait().unwrap().version;
    new.ok("shard split s1.0");
    new.start(2);
    new.wait("node list", 0, |list| list["nodes"][1]["replicas"].as_u64() > Some(0));
    new.ok("moves --wait --timeout 60s");
    (1..=2).for_each(|node| new.kill(node));
    (1..=2).for_each(|node| new.start(node));
    let client = new.client();
    assert!(client.scan(ringkv::KeyRange::all()).map(|row| row.unwrap().key).eq(keys().map(|(key, _)| key)));
    assert!(client.put("00000", "value").wait().unwrap().version > version);
    check_counters(&new, "likes", KEYS);
}

#[test]
#[ignore = "run by .ci/slow"]
fn eventual_backup_merges_owners_that_differ_and_follows_moves() {
    let mut cluster = Cluster::founded(2, "--replicas 2");
    let dir = tempfile::tempdir().unwrap();
    let create = format!("backup create {}", dir.path().display());
    cluster.ok("keyspace drop default --yes");
    cluster.ok("keyspace create carts --mode eventual --resolve siblings --shards 2 -r 1 -w 1");
    let client = cluster.client_builder().keyspace("carts").connect_blocking().unwrap();
    let carts = client.siblings("carts").wait().unwrap();
    // Each node takes writes while the other is down. The backup follows before anti-entropy is certain to have run.
    for (up, down) in [(1, 2), (2, 1)] {
        cluster.kill(down);
        let via = carts.via(up);
        (0..20).for_each(|key| _ = via.put(format!("{up}-{key}"), "milk", &Context::none()).wait().unwrap());
        cluster.kill(up);
        cluster.start(down);
        if up == 1 {
            cluster.start(up);
        }
    }
    let degraded = cluster.run(&format!("{create} --json"));
    assert_eq!((degraded.code, &degraded.json()["state"]), (8, &json!("degraded")), "{degraded:?}");
    assert!(
        degraded.stderr.contains("carts was read from fewer than all owners") && degraded.stderr.contains("1 of 2")
    );
    assert_eq!(degraded.json()["keys"], 20);
    cluster.start(2);
    assert_eq!(cluster.json(&format!("{create} --full"))["keys"], 40);

    cluster.start(3);
    cluster.wait("node list", 0, |list| list["nodes"][2].is_object());
    std::thread::scope(|scope| {
        let drain = scope.spawn(|| cluster.ok("node drain 1"));
        loop {
            let backup = cluster.json(&create);
            assert_eq!((&backup["keys"], &backup["written_bytes"]), (&json!(40), &json!(0)));
            if drain.is_finished() {
                break;
            }
        }
    });
    let states = column(&cluster.json(&format!("backup list {}", dir.path().display()))["backups"], "state");
    assert_eq!(states[..3], ["degraded", "complete", "complete"]);
}

#[test]
#[ignore = "run by .ci/slow"]
fn secured_backup_needs_the_right_to_read_and_keeps_tokens_and_the_largest_key_and_value() {
    let mut old = Cluster::secured(1, |address| address);
    let dir = tempfile::tempdir().unwrap();
    let [create, restore] = ["create", "restore"].map(|command| format!("backup {command} {}", dir.path().display()));
    let key = vec![0xff; 65_535];
    let value = vec![7; 16 << 20];
    old.client().put(key.clone(), value.clone()).wait().unwrap();
    fill_counters(&old, "likes", 3);
    let [strong, eventual, all] = ["read:default", "read:likes", "read"].map(|grant| create_token(&old, grant));
    let admin = old.credential.take();
    for token in [&strong, &eventual] {
        old.credential = Some(token.clone());
        old.fails(&create, 9, &["the backup failed", "grant read"]);
    }
    old.credential = Some(strong);
    old.fails("export", 9, &["--live", "grant read"]);
    old.ok("export --live --prefix none");
    old.credential = Some(all);
    assert_eq!(old.json(&create)["keys"], 4);
    old.fails(&format!("{restore} --keyspace likes --as copy"), 9, &["grant admin"]);

    let mut new = Cluster::secured(1, |address| address);
    let restore = format!("{restore} --tokens");
    new.fails(&restore, 1, &["has no tokens"]);
    old.credential = admin;
    old.ok(&create);
    new.ok("tls rotate");
    new.fails(&restore, 0, &["token admin is not restored"]);
    let credential = ringkv::Credential::from_file(new.credential.as_ref().unwrap()).unwrap();
    let builder = ringkv_admin::Admin::builder().seeds([new.address(1)]).credential(credential);
    let tokens = block_on(async { builder.connect().await.unwrap().tokens().await.unwrap() });
    assert!(tokens.len() > 3 && tokens.iter().all(|token| token.pinned_revision == 0), "{tokens:?}");
    assert!(new.client().get(key).wait().unwrap().unwrap().value == value);
    check_counters(&new, "likes", 3);

    // The new cluster has another CA, so the old token needs the pins of a new credential.
    let [pins, token] = [new.credential.as_ref().unwrap(), &eventual].map(|path| fs::read_to_string(path).unwrap());
    fs::write(&eventual, [pins.rsplit_once('.').unwrap().0, token.rsplit_once('.').unwrap().1].join(".")).unwrap();
    new.credential = Some(eventual);
    assert_eq!(new.ok("get 2 --keyspace likes").trim(), "2");
    new.fails("get 2", 9, &[]);
}

/// Creates a token with one grant, and returns its credential file.
fn create_token(cluster: &Cluster, grant: &str) -> PathBuf {
    let name = grant.replace(':', "-");
    let path = cluster.path(&name);
    cluster.ok(&format!("token create {name} --grant {grant} --credential-out {path}"));
    path.into()
}
