//! Ordinary accidents: a dropped keyspace, an empty replacement cluster, a wrong key and a wrong clock.

use std::fs;

use ringkv_testbed::{files_under, http_get, wait_until};

use super::location::{Location, parse};
use super::{check_counters, fill_counters};
use crate::harness::{Cluster, column, libfaketime};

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

    let (restore, before) =
        (format!("backup restore {dir} --key-file {key} --keyspace"), cluster.json("keyspace list"));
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
    assert_eq!(cluster.json("keyspace list")["keyspaces"], before["keyspaces"]);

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
    let (old, new, library) = (Cluster::founded(1, "--shards 1"), Cluster::founded(1, "--shards 1"), libfaketime());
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
}
