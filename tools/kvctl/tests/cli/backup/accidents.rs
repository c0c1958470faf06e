//! Ordinary accidents: a dropped keyspace, an empty replacement cluster, a wrong key and a wrong clock.

use std::fs;

use ringkv_testbed::{block_on, files_under, http_get, libfaketime, wait_until};
use rustix::process::{Pid, Signal, kill_process};

use super::location::{Location, parse};
use super::{PROGRESS, check_counters, fill_counters, run_one_round_trip};
use crate::harness::{Cluster, column};

#[test]
fn keyspace_returns_from_an_encrypted_backup_while_the_cluster_runs() {
    let cluster = Cluster::founded(1, "--shards 2");
    let [dir, key, wrong] = ["backups", "key", "wrong"].map(|name| cluster.path(name));
    for (path, letter) in [(&key, "A"), (&wrong, "E")] {
        fs::write(path, letter.repeat(43) + "=\n").unwrap();
    }
    cluster.ok("put a 1");
    fill_counters(&cluster, "likes", 5);
    let has_no_backup = || http_get(cluster.address(1), "/metrics").unwrap().contains("backup_age_seconds inf");
    assert!(has_no_backup());
    assert_eq!(cluster.json(&format!("backup create {dir} --key-file {key}"))["level"], "snapshot");
    wait_until("the metric has the backup's age", || !has_no_backup());
    assert_eq!(cluster.run("doctor --json").json()["checks"]["backup"], "ok");
    cluster.ok("put a 2");
    cluster.ok("keyspace create empty");

    let restore = format!("backup restore {dir} --key-file {key} --keyspace");
    let before = cluster.keyspaces();
    cluster.fails(&format!("{restore} default"), 1, &["has keys in", "nothing was restored"]);
    cluster.fails(&format!("{restore} likes"), 1, &["has keys in"]);
    cluster.fails(&format!("{restore} likes --as empty"), 1, &["another type"]);
    cluster.fails(&format!("{restore} likes --as a/b"), 1, &["name must have"]);
    cluster.fails(&format!("{restore} other"), 1, &["only: default likes"]);
    cluster.fails(&format!("backup restore {dir} --key-file {wrong} --keyspace likes --as b"), 1, &["another key"]);
    cluster.fails(&format!("backup create {dir}"), 1, &["--key-file"]);
    let segment = files_under(dir.as_ref()).into_keys().find(|path| path.ends_with("00000000")).unwrap();
    let intact = fs::read(&segment).unwrap();
    fs::write(&segment, [&intact[..60], &[!intact[60]], &intact[61..]].concat()).unwrap();
    cluster.fails(&format!("{restore} default --as b"), 1, &["fails authentication"]);
    fs::write(&segment, intact).unwrap();
    assert_eq!(cluster.keyspaces(), before);

    cluster.fails("scan --snapshot --keyspace likes", 2, &["have no snapshots"]);
    cluster.fails("export --require-snapshot --keyspace likes", 2, &["have no snapshots"]);
    cluster.ok("keyspace drop likes --yes");
    for selection in ["likes", "default --as empty", "default --as earlier"] {
        cluster.ok(&format!("{restore} {selection}"));
    }
    check_counters(&cluster, "likes", 5);
    assert_eq!(
        ["default", "empty", "earlier"].map(|name| cluster.ok(&format!("get a --keyspace {name}"))),
        ["2", "1", "1"]
    );
    assert_eq!(column(&cluster.json("keyspace list")["keyspaces"], "name").len(), 4);
}

#[test]
fn replacement_cluster_and_wrong_clocks_cost_no_backup_and_no_key() {
    let old = Cluster::founded(1, "--shards 1");
    let new = Cluster::founded(1, "--shards 1");
    let library = libfaketime();
    let location = Location::under(old.dir());
    let shifted = |offset: &str, cluster: &Cluster, line: &str| {
        let mut command = location.command(cluster, line);
        command.envs(library.iter().map(|path| ("LD_PRELOAD", path)));
        parse(command.env("FAKETIME", offset).env("FAKETIME_DONT_FAKE_MONOTONIC", "1").output().unwrap(), 0)
    };
    old.ok("cluster settings --replace-after 77m");
    old.ok("keyspace create cache --mode eventual --resolve lww --shards 1");
    for keyspace in ["default", "cache"] {
        old.ok(&format!("put session 1 --ttl 1h --keyspace {keyspace}"));
    }
    let ids = ["-2h", "+1y", "+0"].map(|offset| shifted(offset, &old, "create")["id"].clone());
    assert_eq!(shifted("+1y", &old, "prune --keep 1 --keep-within 1h")["kept"].as_array().unwrap()[..], ids);
    for _ in 0..3 {
        location.exits(&new, "create", 1);
        assert_eq!(location.json(&new, "prune --keep 3")["kept"].as_array().unwrap()[..], ids);
    }
    location.exits(&new, "adopt", 1);

    assert_eq!(shifted("+2h", &new, "restore")["id"], ids[2]);
    for keyspace in ["default", "cache"] {
        let ttl_ms = new.json(&format!("scan --keyspace {keyspace}"))["ttl_ms"].as_u64().unwrap();
        assert!((3_000_000..3_660_000).contains(&ttl_ms), "{ttl_ms}");
    }
    assert_eq!(new.json("cluster settings")["replace_after_ms"], 77 * 60_000);
    location.json(&new, "adopt");
    location.json(&new, "create");
    location.exits(&old, "create", 1);
    location.json(&old, "adopt");

    let unrelated = Location::under(new.dir());
    ringkv_testbed::copy_dir(super::FIXTURE.as_ref(), &unrelated.dir);
    unrelated.exits(&new, "adopt", 1);
}

#[test]
fn half_restored_keyspace_is_reported_and_displaces_no_backup() {
    let cluster = Cluster::founded(1, "--shards 1");
    let location = Location::under(cluster.dir());
    let progress = format!("{PROGRESS}.default");
    let restore = format!("backup restore {} --keyspace default", location.dir.display());
    cluster.client().put_many([("a", "old"), ("b", "old")]).wait().unwrap();
    let good = location.json(&cluster, "create")["id"].as_str().unwrap().to_owned();

    // This is the state of a restore that was killed, and of an application that has written too early.
    cluster.client().create_keyspace(&progress).wait().unwrap();
    let checkpoints = cluster.client().keyspace(&progress).wait().unwrap();
    checkpoints
        .put_many([("target/1", "default".into()), ("backup", format!("{good} --keyspace default"))])
        .wait()
        .unwrap();
    cluster.ok("del a");
    cluster.ok("put b new");

    let partial = location.exits(&cluster, "create", 8)["id"].as_str().unwrap().to_owned();
    assert_eq!(location.json(&cluster, "prune --keep 1")["kept"][0], good);
    assert!(cluster.run("status").stdout.contains("restore of keyspace default is unfinished"));
    assert_eq!(cluster.run("doctor --json").json()["checks"]["backup"], "warning");
    assert_eq!(cluster.json(&format!("{restore} --as complete"))["id"], good);
    cluster.fails(&format!("{restore} --as copy --partial"), 1, &["only a part of keyspace default"]);
    cluster.fails(&format!("{restore} --as copy --backup {partial}"), 8, &["only a part of keyspace default"]);
    cluster.fails(&format!("{restore} --backup {partial}"), 1, &[&format!("{good} --keyspace default --as default")]);
    cluster.ok(&restore);
    assert_eq!(["get a", "get b"].map(|line| cluster.ok(line)), ["old", "new"]);

    cluster.fails(&format!("keyspace create {progress}"), 1, &["reserved"]);
    cluster.fails(&format!("{restore} --as {PROGRESS}"), 1, &["reserved"]);
    cluster.client().create_keyspace(&format!("{PROGRESS}.other")).wait().unwrap();
    cluster.ok(&format!("put mine 1 --keyspace {PROGRESS}.other"));
    cluster.fails(&format!("{restore} --backup {good} --as other"), 1, &["no restore wrote"]);
}

#[test]
fn old_backup_is_not_recorded_and_one_from_the_future_causes_a_warning() {
    let cluster = Cluster::founded(1, "--shards 1");
    let location = Location::under(cluster.dir());
    let create = location.begin(&cluster, "");
    block_on(async {
        let repository = ringkv_backup::location::open(location.dir.to_str().unwrap(), false).unwrap();
        let name = format!("backups/{}.pending", create.rsplit(' ').next().unwrap());
        let mut plan: serde_json::Value =
            serde_json::from_slice(&repository.get(&name).await.unwrap().unwrap()).unwrap();
        plan["started_ms"] = 1.into();
        for name in [&name, "backups/29990101T000000.000Z-00000000.pending"] {
            repository.put(name, plan.to_string().into()).await.unwrap();
        }
    });
    location.json(&cluster, &create);
    assert_eq!(cluster.run("doctor --json").json()["checks"]["backup"], "note");
    cluster.fails(&format!("backup create {}", location.dir.display()), 0, &["expire too early"]);
}

#[test]
#[ignore = "run by .ci/long backups"]
fn paused_restore_adds_nothing_after_another_has_taken_over() {
    const KEYS: i64 = 12_000;
    let cluster = Cluster::founded(1, "--shards 1");
    fill_counters(&cluster, "likes", KEYS);
    let location = Location::under(cluster.dir());
    let client = cluster.client();
    location.json(&cluster, "create");
    let restore = |name| format!("restore --keyspace likes --as {name}");
    let paused = ["a", "b", "c", "d"].map(|name| {
        cluster.ok(&format!("keyspace create {name} --mode eventual --resolve counter"));
        let counters = client.counter(name).wait().unwrap();
        let running = location.command(&cluster, &restore(name)).spawn().unwrap();
        wait_until("a counter is restored", || {
            run_one_round_trip(&running, &cluster);
            counters.scan(ringkv::KeyRange::all()).count().wait().unwrap() > 0
        });
        (name, running)
    });
    for (name, running) in paused {
        location.json(&cluster, &restore(name));
        kill_process(Pid::from_child(&running), Signal::CONT).unwrap();
        parse(running.wait_with_output().unwrap(), 3);
        check_counters(&cluster, name, KEYS);
    }
}
