//! A restore takes the backup that was asked for, and brings back the pools and settings of its keyspaces.

use serde_json::{Value, json};
use time::format_description::well_known::Rfc3339;
use time::{OffsetDateTime, UtcOffset};

use crate::harness::Cluster;

/// Returns the row of a keyspace without its ID.
fn row(cluster: &Cluster, name: &str) -> Value {
    let mut row = cluster.keyspaces().as_array().unwrap().iter().find(|row| row["name"] == name).unwrap().clone();
    row["id"].take();
    row
}

#[test]
fn time_selects_the_same_backup_with_any_offset() {
    let cluster = Cluster::founded(1, "--shards 1");
    let dir = cluster.path("backups");
    let backups = [(); 2].map(|()| cluster.json(&format!("backup create {dir}")));
    let time = OffsetDateTime::parse(backups[0]["as_of"].as_str().unwrap(), &Rfc3339).unwrap();
    for minutes in [0, 120, -210] {
        let local = time.to_offset(UtcOffset::from_whole_seconds(60 * minutes).unwrap()).format(&Rfc3339).unwrap();
        assert_eq!(cluster.json(&format!("backup verify {dir} --at {local}"))["id"], backups[0]["id"], "{local}");
    }
}

#[test]
#[ignore = "run by .ci/long backups"]
fn backup_is_resumed_only_if_it_does_what_was_asked() {
    let cluster = Cluster::founded(1, "--shards 1");
    let create = format!("backup create {}", cluster.path("backups"));
    cluster.ok(&create);
    let begin = |flags: &str| cluster.ok(&format!("{create} --begin-only {flags}"));
    for flag in ["--full", "--compare", "--verify"] {
        let plain = begin("");
        let thorough = begin(&format!("--resume {flag}"));
        assert_ne!(thorough, plain, "{flag}");
        assert_eq!(begin(&format!("--resume {flag}")), thorough, "{flag}");
    }
}

#[test]
#[ignore = "run by .ci/long backups"]
fn dropped_keyspace_rejoins_its_pool_or_the_restore_says_so() {
    let cluster = Cluster::founded(1, "--shards 4");
    let dir = cluster.path("backups");
    cluster.ok("keyspace create orders --shards 2");
    cluster.ok("keyspace create stock --shards 2");
    cluster.ok(&format!("backup create {dir}"));
    let restore = |code| {
        cluster.ok("keyspace drop orders --yes");
        let output = cluster.run(&format!("backup restore {dir} --keyspace orders --json"));
        assert_eq!(output.code, code, "{output:?}");
        assert_eq!(row(&cluster, "orders")["pool"] == row(&cluster, "stock")["pool"], code == 0);
        output
    };
    restore(0);
    // The default pool now has the same counts, and takes each new keyspace.
    cluster.ok("pool split stock");
    assert!(restore(4).stderr.contains("`kvctl pool split stock`"));
    cluster.ok("pool split stock");
    restore(0);
}

#[test]
#[ignore = "run by .ci/long backups"]
fn every_setting_of_a_keyspace_returns_in_another_cluster() {
    let old = Cluster::founded(2, "--replicas 2");
    let dir = old.path("backups");
    let keyspaces = [
        ("orders", "--shards 2 --routing prefix:/ --watch 1h --size-limit 1GiB"),
        ("stock", "--shards 2 --routing whole"),
        ("single", "--shards 4 -n 1"),
        ("carts", "--shards 64 --mode eventual --resolve set -r 1 -w 2"),
        ("likes", "--shards 1 --mode eventual --resolve counter"),
    ];
    for (name, flags) in keyspaces {
        old.ok(&format!("keyspace create {name} {flags}"));
    }
    old.ok("pool split single");
    old.ok(&format!("backup create {dir}"));
    let whole = Cluster::founded(2, "--replicas 2");
    whole.ok(&format!("backup restore {dir}"));
    let one_by_one = Cluster::founded(2, "--replicas 2");
    for (name, _) in keyspaces {
        one_by_one.ok(&format!("backup restore {dir} --keyspace {name}"));
        assert_eq!(row(&whole, name), row(&old, name));
        assert_eq!(row(&one_by_one, name), row(&old, name));
    }
    assert_eq!(one_by_one.json("keyspace create orders --if-absent")["keyspace"]["size_limit_bytes"], 1 << 30);
    // An application has created the keyspace again, with the default settings.
    old.ok("keyspace drop carts --yes");
    old.ok("keyspace create carts --mode eventual --resolve set");
    old.fails(&format!("backup restore {dir} --keyspace carts"), 4, &["had 64 shards", "another R or W"]);
}

#[test]
#[ignore = "run by .ci/long backups"]
fn largest_pools_shrink_in_a_cluster_that_cannot_carry_them() {
    let old = Cluster::founded(2, "--replicas 1");
    let dir = old.path("backups");
    old.ok("keyspace create orders --shards 128");
    old.ok("keyspace create carts --shards 256 --mode eventual --resolve set");
    old.ok("keyspace create small --shards 2");
    old.ok(&format!("backup create {dir}"));
    let new = Cluster::founded(1, "--replicas 1");
    let output = new.run(&format!("backup restore {dir} --json"));
    assert_eq!((output.code, &output.json()["misplaced_keyspaces"]), (4, &json!(["carts"])), "{output:?}");
    assert_eq!(["orders", "carts", "small"].map(|name| row(&new, name)["shards"].take()), [64, 128, 2]);
}
