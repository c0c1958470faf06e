//! Backups from the change log, and restores in parts.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::time::Duration;

use bytes::Bytes;
use ringkv::KeyRange;
use ringkv::blocking::Client;
use ringkv_backup::manifest::Manifest;
use ringkv_testbed::{block_on, copy_dir, wait_until};
use serde_json::{Value, json};

use super::location::{Location, parse};
use super::{PROGRESS, check_counters, fill_counters, run_one_round_trip};
use crate::harness::{Cluster, beside};

const KEYS: u32 = 2_000;

fn fill(client: &Client, keys: u32) {
    let value = |_| Vec::from_iter((0..25).flat_map(|_| rand::random::<[u8; 8]>()));
    client.put_many((0..keys).map(|key| (format!("k{key}"), value(key)))).wait().unwrap();
}

fn rows(cluster: &Cluster, keyspace: &str) -> BTreeMap<Bytes, Bytes> {
    let rows = cluster.client().keyspace(keyspace).wait().unwrap().scan(KeyRange::all());
    rows.map(|row| row.map(|row| (row.key, row.value)).unwrap()).collect()
}

/// Restores the backup of `flags` beside its original, and returns its rows.
fn restored_rows(cluster: &Cluster, location: &Location, flags: &str) -> BTreeMap<Bytes, Bytes> {
    location.json(cluster, &format!("restore --keyspace default --as copy {flags}"));
    let rows = rows(cluster, "copy");
    cluster.ok("keyspace drop copy --yes");
    rows
}

fn watched_node() -> (Cluster, Location) {
    let cluster = Cluster::founded(1, "--shards 2");
    cluster.ok("keyspace alter default --watch 1h");
    fill(&cluster.client(), KEYS);
    let location = Location::under(cluster.dir());
    assert_eq!(location.json(&cluster, "create")["slices"], json!({ "first": 2 }));
    (cluster, location)
}

#[test]
fn watched_keyspace_is_read_from_its_log_up_to_the_snapshot_and_a_time_selects_a_backup() {
    let (cluster, location) = watched_node();
    let client = cluster.client();
    fill(&client, KEYS / 100);
    client.delete("k100").wait().unwrap();
    let expected = rows(&cluster, "default");
    let create = location.begin(&cluster, "");
    let between = humantime::format_rfc3339_millis(std::time::SystemTime::now() + Duration::from_millis(50));
    client.delete("k101").wait().unwrap();
    cluster.ok("shard split s1.1");
    let backup = location.json(&cluster, &create);
    assert_eq!((&backup["slices"], &backup["keys_is_bound"]), (&json!({ "log": 2 }), &json!(true)));
    assert!(backup["read_bytes"].as_u64().unwrap() * 100 <= u64::from(KEYS) * 200 * 3, "{backup}");

    assert_eq!(location.json(&cluster, "create")["slices"], json!({ "log": 3 }));
    assert_eq!(location.json(&cluster, "verify")["keys"], KEYS - 2);
    assert_eq!(restored_rows(&cluster, &location, ""), rows(&cluster, "default"));
    assert_eq!(restored_rows(&cluster, &location, &format!("--at {between}")), expected);
    location.exits(&cluster, "restore --at 2020-01-01T00:00:00Z", 1);
}

#[test]
#[ignore = "run by .ci/slow"]
fn any_doubt_about_the_log_costs_one_full_read() {
    let (mut cluster, location) = watched_node();
    let expect_gap = |cluster: &Cluster| {
        assert_eq!(location.json(cluster, "create")["slices"], json!({ "gap": 2 }));
        assert_eq!(restored_rows(cluster, &location, ""), rows(cluster, "default"));
        assert_eq!(location.json(cluster, "create")["slices"], json!({ "log": 2 }));
    };
    cluster.ok("keyspace alter default --watch off");
    cluster.ok("del k1");
    cluster.ok("keyspace alter default --watch 1h");
    fill(&cluster.client(), 20);
    expect_gap(&cluster);

    // The node returns to an older copy of its directory, and its logs then grow beyond the backup's cursors.
    let dir = cluster.data_dir(1);
    let copy = cluster.dir().join("copy");
    cluster.stop(1);
    copy_dir(&dir, &copy);
    cluster.start(1);
    fill(&cluster.client(), 20);
    location.json(&cluster, "create");
    cluster.stop(1);
    std::fs::remove_dir_all(&dir).and_then(|()| std::fs::rename(&copy, &dir)).unwrap();
    cluster.start(1);
    let client = cluster.client();
    (0..40).for_each(|key| _ = client.put(format!("other{key}"), "history").wait().unwrap());
    expect_gap(&cluster);
}

/// The canary is a backup that has lost the layer with one delete.
#[test]
fn comparison_finds_and_corrects_a_dropped_delete() {
    let (cluster, location) = watched_node();
    cluster.ok("del k7");
    location.json(&cluster, "create");
    block_on(async {
        let repository = ringkv_backup::location::open(location.dir.to_str().unwrap(), false).unwrap();
        let (id, mut manifest) = repository.find(None).await.unwrap();
        manifest.units.iter_mut().for_each(|unit| unit.slices[0].layers.truncate(1));
        let edited = serde_json::to_vec(&Manifest { unit_list: None, ..manifest }).unwrap();
        repository.put(&id.manifest_file(), edited).await.unwrap();
    });
    let compared = location.command(&cluster, "create --compare").output().unwrap();
    assert!(String::from_utf8_lossy(&compared.stderr).contains("differ from the cluster in the shards s1."));
    assert_eq!(parse(compared, 4)["slices"], json!({ "compared": 1, "corrected": 1 }));
    assert_eq!(restored_rows(&cluster, &location, ""), rows(&cluster, "default"));
}

/// Makes one random write: a put, a delete, a change of a TTL, or a transaction across shards.
fn write_at_random(client: &Client) {
    let [key, other] = [(); 2].map(|()| rand::random_range(0..KEYS));
    let ttl = Duration::from_millis(rand::random_range(1..6_000));
    match rand::random_range(0..6) {
        0 => drop(client.put(format!("k{key}"), other.to_string()).wait().unwrap()),
        1 => drop(client.delete(format!("k{key}")).wait().unwrap()),
        2 => drop(client.put(format!("k{key}"), "brief").ttl(ttl).wait().unwrap()),
        3 => drop(client.expire(format!("k{key}"), ttl * 1_000).wait().unwrap()),
        _ => drop(client.atomic().increment(format!("a{key}"), -1).increment(format!("b{other}"), 1).wait().unwrap()),
    }
}

#[test]
#[ignore = "run by .ci/slow"]
fn backups_from_the_log_equal_their_snapshots_across_failovers_splits_ttls_and_transactions() {
    let mut cluster = Cluster::founded(3, "--shards 2");
    cluster.ok("keyspace alter default --watch 1h");
    let client = cluster.client_builder().call_timeout(Duration::from_secs(60)).connect_blocking().unwrap();
    fill(&client, 5 * KEYS);
    let location = Location::under(cluster.dir());
    location.json(&cluster, "create");
    let writes = AtomicU64::new(0);
    let mut compared = 0;
    beside(
        || {
            write_at_random(&client);
            writes.fetch_add(1, SeqCst);
        },
        || {
            for round in 0..9 {
                let before = writes.load(SeqCst);
                wait_until("the writes go on", || writes.load(SeqCst) > before + 40);
                // Each comparison covers two backups from the log. The events fall between a snapshot and its reads.
                let create = location.begin(&cluster, if round % 2 == 0 { "--compare" } else { "" });
                match round % 3 {
                    0 => drop(cluster.ok(&format!("shard split s1.{}", [0, 1, 4][round as usize / 3]))),
                    _ => {
                        cluster.kill(round % 3);
                        cluster.start(round % 3);
                    }
                }
                let backup = location.json(&cluster, &create);
                let slices = backup["slices"].as_object().unwrap();
                assert!(slices.keys().all(|reading| ["log", "compared"].contains(&&**reading)), "{backup}");
                compared += slices.get("compared").and_then(Value::as_u64).unwrap_or(0);
                cluster.wait("status", 0, |_| true);
            }
        },
    );
    assert!(compared >= 15, "{compared} comparisons");
    let accounts = restored_rows(&cluster, &location, "").into_iter().filter(|(key, _)| key[0] != b'k');
    let balances = Vec::from_iter(accounts.map(|(_, value)| str::from_utf8(&value).unwrap().parse::<i64>().unwrap()));
    assert!(balances.len() > 20 && balances.iter().sum::<i64>() == 0, "{balances:?}");
}

#[test]
#[ignore = "run by .ci/slow"]
fn restore_in_parts_resumes_a_killed_part_and_refuses_wrong_ones() {
    const COUNTERS: i64 = 3_000;
    let (old, location) = watched_node();
    fill_counters(&old, "likes", COUNTERS);
    let [first, second] = [(); 2].map(|()| location.json(&old, "create")["id"].as_str().unwrap().to_owned());
    let new = Cluster::founded(1, "");
    let part = |text: &str| format!("restore --backup {first} --jobs 1 --part {text}");

    let mut killed = location.command(&new, &part("2/2")).spawn().unwrap();
    wait_until("the part has written counters", || {
        run_one_round_trip(&killed, &new);
        new.run("scan --keyspace likes --limit 1").stdout.contains('\t')
    });
    killed.kill().unwrap();
    killed.wait().unwrap();
    let half = location.exits(&new, &part("1/2"), 7);
    assert_eq!((&half["state"], &half["missing_parts"]), (&json!("unfinished"), &json!(1)));
    let refusals = [
        (part("1/2"), "has finished already"),
        (part("2/3"), "--part I/2"),
        (format!("restore --backup {first}"), "--part I/2"),
        (format!("restore --backup {second} --part 2/2"), "another unfinished restore"),
    ];
    for (line, reason) in refusals {
        let output = location.command(&new, &line).output().unwrap();
        assert!(String::from_utf8_lossy(&output.stderr).contains(reason), "{line}: {output:?}");
        assert_eq!(parse(output, 1), Value::Null);
    }
    assert!(new.run("status").stdout.contains("restore"));

    // This saves the wait for the lock's TTL.
    new.ok(&format!("del lock/2/2 --keyspace {PROGRESS}"));
    assert_eq!(location.json(&new, "restore --part 2/2")["id"], first);
    assert_eq!(rows(&new, "default"), rows(&old, "default"));
    check_counters(&new, "likes", COUNTERS);
    assert_eq!(new.keyspaces()[0]["watch_ms"], old.keyspaces()[0]["watch_ms"]);
    location.exits(&new, &part("2/2"), 1);
}

#[test]
#[ignore = "run by .ci/slow"]
fn part_whose_target_was_dropped_is_missing_again() {
    let (cluster, location) = watched_node();
    location.json(&cluster, "create");
    let part = |text| format!("restore --keyspace default --as copy --part {text}");
    location.exits(&cluster, &part("1/2"), 7);
    cluster.ok("keyspace drop copy --yes");
    location.exits(&cluster, &part("2/2"), 7);
    location.json(&cluster, &part("1/2"));
    assert_eq!(rows(&cluster, "copy"), rows(&cluster, "default"));
}

#[test]
#[ignore = "run by .ci/slow"]
fn parts_that_start_together_restore_a_cluster_once() {
    let (old, location) = watched_node();
    fill_counters(&old, "likes", 300);
    location.json(&old, "create");
    let new = Cluster::founded(1, "");
    let start = |part| location.command(&new, &format!("restore --part {part}/3")).spawn().unwrap();
    let outputs = [1, 2, 3].map(start).map(|part| part.wait_with_output().unwrap());
    let mut codes = Vec::from_iter(outputs.iter().map(|output| output.status.code().unwrap()));
    codes.sort_unstable();
    assert_eq!(codes, [0, 7, 7], "{outputs:?}");
    assert_eq!(rows(&new, "default"), rows(&old, "default"));
    check_counters(&new, "likes", 300);
}
