//! Recovery from a permanently lost majority, on real processes.

mod copies;
mod file_damage;
mod online;
mod salvage;

use std::fs;

use ringkv::KeyRange;
use ringkv::internal::{ClientExt, Detail};
use ringkv_session::scan::ScanError;
use ringkv_testbed::wait_until;
use serde_json::{Value, json};

use crate::harness::{Cluster, column};

fn survey_file(cluster: &Cluster, node: u32) -> String {
    cluster.data_dir(node).with_extension("survey").display().to_string()
}

fn survey_line(cluster: &Cluster, node: u32) -> String {
    format!("recover survey --data-dir {} --out {}", cluster.data_dir(node).display(), survey_file(cluster, node))
}

fn apply_line(cluster: &Cluster, node: u32, survivors: &[u32]) -> String {
    let surveys = Vec::from_iter(survivors.iter().map(|&node| survey_file(cluster, node))).join(" ");
    format!("recover apply --data-dir {} {surveys}", cluster.data_dir(node).display())
}

/// Recovers the stopped `survivors`, and returns the report.
pub fn recover(cluster: &Cluster, survivors: &[u32]) -> Value {
    survivors.iter().for_each(|&node| drop(cluster.ok(&survey_line(cluster, node))));
    let apply = |&node| cluster.json(&format!("{} --accept-loss", apply_line(cluster, node, survivors)));
    let mut reports = Vec::from_iter(survivors.iter().map(apply));
    reports.dedup();
    assert_eq!(reports.len(), 1, "the survivors disagree: {reports:?}");
    reports.remove(0)
}

pub fn wait_until_replicas_agree(cluster: &Cluster, keys: impl IntoIterator<Item = String>) {
    keys.into_iter().for_each(|key| drop(cluster.wait(&format!("inspect {key}"), 0, |_| true)));
}

fn test_keys() -> impl Iterator<Item = String> {
    (0..16).map(|key| format!("key{key}"))
}

#[test]
#[ignore = "run by .ci/slow"]
fn last_of_three_nodes_serves_with_higher_versions_and_grows_back() {
    let mut cluster = Cluster::founded(3, "");
    cluster.ok("keyspace create carts --mode eventual --shards 2");
    cluster.put_keys();
    cluster.ok("put cart full --keyspace carts -w 3");
    cluster.ok("put session 1 --ttl 1h");
    wait_until_replicas_agree(&cluster, test_keys().chain(["session".into()]));
    cluster.fails(&survey_line(&cluster, 1), 2, &["locked"]);
    // The survivor never learns of these writes, nor of their versions.
    cluster.kill(1);
    let client = cluster.client();
    let lost_version = (0..20).map(|_| client.put("late", "lost").wait().unwrap().version).max().unwrap();
    let old_scan =
        client.scan(KeyRange::all()).page_size(1).next_page().wait().unwrap().unwrap().resume_token().unwrap();
    drop(client);
    (2..=3).for_each(|node| cluster.kill(node));
    fs::remove_dir_all(cluster.data_dir(2)).unwrap();

    cluster.ok(&survey_line(&cluster, 1));
    let identity = fs::read(cluster.data_dir(1).join("identity")).unwrap();
    let proposal = cluster.run(&apply_line(&cluster, 1, &[1]));
    assert!(proposal.code == 1 && proposal.stdout.contains("Acknowledged writes"), "{proposal:?}");
    assert_eq!(fs::read(cluster.data_dir(1).join("identity")).unwrap(), identity);
    let apply = format!("{} --accept-loss", apply_line(&cluster, 1, &[1]));
    let report = cluster.json(&apply);
    assert_eq!(column(&report["lost_nodes"], "name"), ["db2", "db3"]);
    assert_eq!(report["keyspaces"][0]["salvaged_shards"].as_array().unwrap().len(), 8);
    // A crash before the last step leaves the old identity.
    fs::write(cluster.data_dir(1).join("identity"), identity).unwrap();
    cluster.fails(&survey_line(&cluster, 1), 2, &["interrupted"]);
    assert_eq!(cluster.json(&apply), report);
    assert_eq!(cluster.json(&apply), report);

    cluster.start(1);
    cluster.wait("status", 0, |_| true);
    cluster.check_keys();
    let client = cluster.client();
    assert_eq!(client.get("late").wait().unwrap(), None);
    assert!(client.put("late", "again").wait().unwrap().version > lost_version);
    assert_eq!(
        client.scan(KeyRange::all()).resume(old_scan).next_page().wait(),
        Err(Detail::Scan(ScanError::ForeignToken).into())
    );
    assert!(matches!(client.ttl("session").wait().unwrap(), ringkv::Ttl::Remaining(_)));
    assert!(cluster.ok("get cart --keyspace carts").starts_with("value\tfull\n"));

    // A lost node that returns with its data stays outside.
    cluster.start(3);
    cluster.wait_for_log(3, "this node belongs to");
    cluster.kill(3);
    fs::remove_dir_all(cluster.data_dir(3)).unwrap();
    (2..=3).for_each(|node| cluster.start(node));
    cluster.wait_for_replicas(&[10, 10, 10]);
    cluster.kill(1);
    cluster.check_keys();
    assert_eq!(cluster.ok("get late"), "again");
    assert!(cluster.ok("get cart --keyspace carts").starts_with("value\tfull\n"));
}

#[test]
#[ignore = "run by .ci/slow"]
fn two_of_five_nodes_keep_intact_shards_salvage_others_and_report_the_lost_ones() {
    let mut cluster = Cluster::founded(5, "");
    cluster.ok("keyspace create single --replicas 1 --shards 8");
    cluster.ok("keyspace create cache --mode eventual --replicas 1 --shards 8");
    cluster.put_keys();
    wait_until_replicas_agree(&cluster, test_keys());
    let client = cluster.client();
    let ring = client.map().wait().unwrap();
    let default = ring.keyspace("default").unwrap().id;
    let shards = Vec::from_iter(test_keys().map(|key| ring.shard_of(default, key.as_bytes()).unwrap().id.to_string()));
    drop(client);
    (1..=5).for_each(|node| cluster.kill(node));

    let report = recover(&cluster, &[1, 2]);
    (1..=2).for_each(|node| cluster.start(node));
    assert_eq!(report["meta_group_intact"], false);
    let lost = |keyspace: usize| report["keyspaces"][keyspace]["lost_shards"].as_array().unwrap();
    assert!(!lost(1).is_empty() && !lost(2).is_empty(), "{report}");
    cluster.wait("node list", 0, |list| column(&list["nodes"], "name") == ["db1", "db2"]);
    cluster.ok("moves --wait --timeout 60s");
    cluster.wait("status", 0, |_| true);
    for (number, shard) in shards.iter().enumerate() {
        let expected = if lost(0).contains(&json!(shard)) { String::new() } else { format!("value{number}") };
        assert_eq!(cluster.run(&format!("get key{number}")).stdout, expected, "{report}");
        for keyspace in ["default", "single", "cache"] {
            cluster.ok(&format!("put key{number} new --keyspace {keyspace}"));
        }
    }
}

/// Returns a stopped cluster with one shard. Only node 1 has its data, and one of the test keys is unreadable there.
fn corrupt_survivor() -> Cluster {
    let mut cluster = Cluster::founded(3, "--shards 1");
    let client = cluster.client();
    for key in test_keys() {
        // Each value fills a block, and does not compress.
        client.put(key, Vec::from_iter((0..20_000).map(|_| rand::random::<u8>()))).wait().unwrap();
    }
    wait_until_replicas_agree(&cluster, test_keys());
    cluster.wait("compact --node db1", 0, |_| true);
    (1..=3).for_each(|node| cluster.kill(node));
    (2..=3).for_each(|node| fs::remove_dir_all(cluster.data_dir(node)).unwrap());
    for path in fs::read_dir(cluster.data_dir(1).join("store-0000/tables")).unwrap().map(|file| file.unwrap().path()) {
        let mut bytes = fs::read(&path).unwrap();
        bytes.get_mut(110_000).into_iter().for_each(|byte| *byte ^= 1);
        fs::write(path, bytes).unwrap();
    }
    cluster
}

fn repair_line(cluster: &Cluster) -> String {
    format!("repair --store {}/store-0000 --accept-loss", cluster.data_dir(1).display())
}

fn absent_keys(cluster: &Cluster) -> usize {
    let client = cluster.client();
    test_keys().filter(|key| client.get(key).wait().unwrap().is_none()).count()
}

#[test]
#[ignore = "run by .ci/slow"]
fn corrupt_survivor_is_reported_and_can_be_repaired_before_its_start() {
    let mut cluster = corrupt_survivor();
    assert!(cluster.run(&repair_line(&cluster)).stdout.contains("repair refused: it has other replicas"));
    assert_eq!(recover(&cluster, &[1])["corrupt_shards"], json!(["s1.0"]));
    cluster.ok(&repair_line(&cluster));
    (1..=3).for_each(|node| cluster.start(node));
    cluster.wait_for_replicas(&[1, 1, 1]);
    assert_eq!(absent_keys(&cluster), 1);
}

#[test]
#[ignore = "run by .ci/slow"]
fn sole_replica_whose_move_finds_corruption_can_be_repaired_once_the_move_is_cancelled() {
    let mut cluster = corrupt_survivor();
    cluster.ok(&format!("{} --no-verify", survey_line(&cluster, 1)));
    assert_eq!(cluster.json(&format!("{} --accept-loss", apply_line(&cluster, 1, &[1])))["corrupt_shards"], json!([]));
    (1..=2).for_each(|node| cluster.start(node));
    let replicas_are = |counts: &'static [u64]| move |list: &Value| column(&list["nodes"], "replicas") == counts;
    cluster.wait("node list", 0, replicas_are(&[1, 1]));
    wait_until("the move finds the corruption", || cluster.log(1).contains("is corrupt"));
    cluster.ok("moves pause");
    (3..=4).for_each(|node| cluster.start(node));
    cluster.wait("node list", 0, replicas_are(&[1, 1, 0, 0]));
    cluster.ok("node drain db2 --no-wait");
    cluster.wait("node list", 0, replicas_are(&[1, 0, 0, 0]));
    cluster.wait("status", 3, |status| status["stores"][0]["epoch"] == status["epoch"]);
    cluster.stop(1);
    cluster.ok(&repair_line(&cluster));
    cluster.start(1);
    cluster.ok("moves resume");
    cluster.wait_for_replicas(&[1, 0, 1, 1]);
    assert_eq!(absent_keys(&cluster), 1);
}

#[test]
#[ignore = "run by .ci/slow"]
fn split_that_has_lost_its_majority_completes() {
    let mut cluster = Cluster::founded(3, "--shards 2");
    cluster.put_keys();
    wait_until_replicas_agree(&cluster, test_keys());
    // The kills come at any stage of the split.
    cluster.ok("shard split s1.0 --no-wait");
    (1..=3).rev().for_each(|node| cluster.kill(node));
    recover(&cluster, &[1]);
    cluster.start(1);
    cluster.wait_for_replicas(&[3]);
    cluster.check_keys();
}

#[test]
#[ignore = "run by .ci/slow"]
fn recovery_changes_nothing_if_it_is_not_needed_or_the_survey_is_outdated() {
    let mut cluster = Cluster::founded(3, "");
    cluster.put_keys();
    cluster.wait("status", 0, |_| true);
    (1..=3).for_each(|node| cluster.kill(node));
    let report = recover(&cluster, &[1, 2]);
    (1..=2).for_each(|node| cluster.start(node));
    assert_eq!((&report["needed"], &report["applied"]), (&json!(false), &json!(false)));
    cluster.check_keys();
    cluster.kill(1);
    cluster.fails(&format!("{} --accept-loss", apply_line(&cluster, 1, &[1])), 2, &["has run since its survey"]);
    cluster.fails(&apply_line(&cluster, 1, &[2]), 2, &["none of the surveys"]);
    fs::write(survey_file(&cluster, 1), "{").unwrap();
    cluster.fails(&apply_line(&cluster, 1, &[1]), 2, &["no complete file"]);
}
