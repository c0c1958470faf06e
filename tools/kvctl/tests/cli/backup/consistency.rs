//! Backups under transfers within hash tags, and under ordered writes across shards.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicI64, Ordering::SeqCst};
use std::time::Duration;

use ringkv::KeyRange;
use ringkv_testbed::wait_until;
use ringkv_wire::ids::ShardId;
use ringkv_wire::msg::admin::{AdminReply, Command};
use serde_json::Value;

use super::location::{Location, parse};
use crate::harness::{Cluster, beside, column, json_lines};

/// The keys between the two accounts of a tag. They fill more than a page.
const FILLERS: usize = 6000;
const TAGS: [&str; 2] = ["{t}", "{u}"];
/// The keys that one writer increments in turn. They lie in different shards.
const STEPS: i64 = 12;

fn bank(nodes: u32, flags: &str) -> Cluster {
    let cluster = Cluster::founded(nodes, flags);
    let fillers = TAGS.iter().flat_map(|tag| (0..FILLERS).map(move |number| (format!("{tag}m{number}"), "0")));
    cluster.client().put_many(fillers).wait().unwrap();
    cluster
}

/// Runs `test` while the writers work. It gets the number of acknowledged increments.
fn under_load(cluster: &mut Cluster, test: impl FnOnce(&mut Cluster, &AtomicI64)) {
    let client = &cluster.client();
    let steps = AtomicI64::new(0);
    let transfers = AtomicI64::new(0);
    let transfer = || {
        let tag = TAGS[transfers.load(SeqCst) as usize % TAGS.len()];
        client.atomic().increment(format!("{tag}a"), -1).increment(format!("{tag}z"), 1).wait().unwrap();
        transfers.fetch_add(1, SeqCst);
    };
    let step = || {
        client.atomic().increment(format!("step{}", steps.load(SeqCst) % STEPS), 1).wait().unwrap();
        steps.fetch_add(1, SeqCst);
    };
    let test = || {
        wait_until("all keys are written", || steps.load(SeqCst).min(transfers.load(SeqCst)) >= STEPS);
        test(cluster, &steps);
    };
    beside(transfer, || beside(step, test));
}

/// Checks the guarantees of `level`. `acknowledged` increments had ended before the data was read.
fn check(rows: impl Iterator<Item = [String; 2]>, level: &Value, acknowledged: i64) {
    let numbers = BTreeMap::from_iter(rows.map(|[key, value]| (key, value.parse::<i64>().unwrap())));
    assert_eq!(numbers.len(), TAGS.len() * (FILLERS + 2) + STEPS as usize);
    for tag in TAGS {
        assert_eq!(numbers[&format!("{tag}a")] + numbers[&format!("{tag}z")], 0, "{tag} is torn at level {level}");
    }
    let steps = Vec::from_iter((0..STEPS).map(|step| numbers[&format!("step{step}")]));
    let after = |count: i64| (0..STEPS).map(move |step| (count + STEPS - 1 - step) / STEPS);
    assert!(after(acknowledged).zip(&steps).all(|(least, found)| least <= *found), "{steps:?} of {acknowledged}");
    assert!(level != "snapshot" || after(steps.iter().sum()).eq(steps.clone()), "{steps:?} is no prefix of the order");
}

/// Restores the newest backup into `target`, checks it, and returns its level.
fn restore_and_check(location: &Location, target: &Cluster, acknowledged: i64) -> Value {
    let backups = location.json(target, "list")["backups"].take();
    let newest = backups.as_array().unwrap().iter().rfind(|backup| backup["state"] != "unfinished").unwrap();
    let restore = format!("restore --backup {} --keyspace default --as restored", newest["id"].as_str().unwrap());
    let level = location.exits(target, &restore, if newest["level"] == "snapshot" { 0 } else { 8 })["level"].clone();
    let rows = target.client().keyspace("restored").wait().unwrap().scan(KeyRange::all()).map(Result::unwrap);
    check(rows.map(|row| [row.key, row.value].map(|it| String::from_utf8(it.into()).unwrap())), &level, acknowledged);
    target.ok("keyspace drop restored --yes");
    level
}

fn rounds() -> u32 {
    std::env::var("BACKUP_ROUNDS").map_or(30, |text| text.parse().unwrap())
}

#[test]
fn backup_and_export_under_load_are_states_that_existed() {
    under_load(&mut bank(1, "--shards 4"), |cluster, steps| {
        let location = Location::under(cluster.dir());
        for (flag, level, code) in [("--require-snapshot", "snapshot", 0), ("--no-snapshot", "shard", 8)] {
            wait_until("a backup has overlapped a write", || {
                let acknowledged = steps.load(SeqCst);
                location.exits(cluster, &format!("create {flag}"), code);
                let has_overlapped = steps.load(SeqCst) > acknowledged;
                assert_eq!(restore_and_check(&location, cluster, acknowledged), level);
                has_overlapped
            });
        }
        let acknowledged = steps.load(SeqCst);
        let lines = json_lines(&cluster.ok("export --require-snapshot"));
        let rows = lines.iter().map(|line| ["key", "value"].map(|field| line[field].as_str().unwrap().to_owned()));
        check(rows, &"snapshot".into(), acknowledged);
    });
}

pub fn kills_and_splits(location: &Location) {
    let target = Cluster::founded(1, "--shards 1");
    let mut snapshots = 0;
    let mut overlaps = 0;
    under_load(&mut bank(3, "--shards 16"), |cluster, steps| {
        for round in 0..rounds() {
            let acknowledged = steps.load(SeqCst);
            let node = round % 3 + 1;
            let mut backup = location.command(cluster, "create --jobs 1").spawn().unwrap();
            std::thread::sleep(Duration::from_millis(rand::random_range(0..100)));
            if round % 2 == 0 {
                let reply = cluster.admin(Command::Split(ShardId::new(1, round / 2 % 16)));
                std::assert_matches!(reply, Ok(AdminReply::Done { .. }));
            }
            cluster.kill(node);
            overlaps += u32::from(backup.try_wait().unwrap().is_none());
            let code = backup.wait_with_output().unwrap().status.code();
            cluster.start(node);
            let level = restore_and_check(location, &target, acknowledged);
            assert!(matches!((level.as_str(), code), (Some("snapshot"), Some(0)) | (Some("shard"), Some(8))));
            snapshots += u32::from(level == "snapshot");
            cluster.wait("status", 0, |_| true);
            cluster.ok("moves --wait --timeout 60s");
        }
    });
    println!("of {} backups, {snapshots} were snapshots, and {overlaps} were running at the kill", rounds());
    assert!(snapshots * 3 >= rounds() * 2 && overlaps * 3 >= rounds());
}

#[test]
#[ignore = "run by .ci/long backups"]
fn backups_to_a_directory_survive_kills_and_splits() {
    kills_and_splits(&Location::under(tempfile::tempdir().unwrap().path()));
}

#[test]
#[ignore = "run by .ci/long backups"]
fn backup_during_a_rolling_restart_falls_back_to_shard_pins() {
    let target = Cluster::founded(1, "--shards 1");
    let [spanning, strict, brief] = ["a", "b", "c"].map(|name| Location::under(&target.dir().join(name)));
    under_load(&mut bank(3, ""), |cluster, steps| {
        let acknowledged = steps.load(SeqCst);
        let create = spanning.begin(cluster, "");
        let required = strict.begin(cluster, "--require-snapshot");
        for node in 1..=3 {
            let before = steps.load(SeqCst);
            let line = format!("{create} --part {node}/4");
            let running = [spanning.command(cluster, &line), brief.command(cluster, "create --no-snapshot --jobs 1")];
            let running = running.map(|mut command| command.spawn().unwrap());
            assert_eq!(cluster.stop(node), Some(0));
            cluster.start(node);
            let [part, whole] = running.map(|backup| backup.wait_with_output().unwrap());
            assert_eq!(parse(part, 0)["state"], "unfinished");
            assert_eq!(parse(whole, 8)["state"], "degraded");
            assert_eq!(restore_and_check(&brief, &target, before), "shard");
            cluster.wait("status", 0, |_| true);
        }
        // A node may pin the snapshot again when it replays its log, but not after a flush.
        cluster.ok("compact");
        for node in 1..=3 {
            cluster.stop(node);
            cluster.start(node);
            cluster.wait("status", 0, |_| true);
        }
        let backup = spanning.exits(cluster, &create, 8);
        assert!(backup["read_shards"] == 2 && backup["cause"].is_string(), "{backup}");
        assert_eq!(restore_and_check(&spanning, &target, acknowledged), "shard");
        strict.exits(cluster, &required, 2);
        assert!(column(&strict.json(cluster, "list")["backups"], "id").is_empty());
    });
}

#[test]
#[ignore = "run by .ci/long backups"]
fn backup_with_shards_down_is_stale_and_displaces_no_better_one() {
    let mut cluster = bank(3, "--shards 2");
    let target = Cluster::founded(1, "--shards 1");
    let [location, fresh] = ["a", "b"].map(|name| Location::under(&target.dir().join(name)));
    cluster.ok("keyspace create single --replicas 1 --shards 4");
    cluster.client().keyspace("single").wait().unwrap().put_many((0..100).map(|key| ((key,), "1"))).wait().unwrap();
    let mut good = Value::Null;
    under_load(&mut cluster, |cluster, steps| {
        good = location.json(cluster, "create");
        // A shard of `single` has no replica left, and the other pool still gets its snapshot.
        cluster.kill(3);
        let acknowledged = steps.load(SeqCst);
        let backup = location.exits(cluster, "create --wait 12s", 8);
        assert!(backup["keys"] == good["keys"] && backup["cause"].to_string().contains("previous backup"), "{backup}");
        assert_eq!(restore_and_check(&location, &target, acknowledged), "snapshot");
        fresh.exits(cluster, "create --wait 1s --require-snapshot", 2);
    });
    cluster.kill(2);
    wait_until("the last leader has stepped down", || cluster.run("get step0 --timeout-ms 2000").code == 2);
    assert_eq!(location.exits(&cluster, "create --wait 1s", 8)["state"], "degraded");
    assert_eq!(restore_and_check(&location, &target, 0), "stale");
    let pruned = location.json(&cluster, "prune --keep 1");
    assert!(pruned["verified"] == good["id"] && pruned["kept"][0] == good["id"], "{pruned}");
}
