//! Recovery of single shards while the cluster serves.

use std::collections::BTreeMap;
use std::time::Duration;

use ringkv::internal::ClientExt;
use ringkv::{ErrorKind, KeyRange};
use ringkv_wire::ids::ShardId;

use super::wait_until_replicas_agree;
use crate::harness::{Cluster, beside, column};

#[test]
#[ignore = "run by .ci/slow"]
fn two_of_seven_nodes_are_recovered_without_a_restart_or_a_failed_call_on_an_intact_shard() {
    let mut cluster = Cluster::founded(7, "--shards 32");
    cluster.ok("keyspace alter default --watch 1h");
    let client = cluster.client();
    let map = client.map().wait().unwrap();
    let keyspace = map.keyspace("default").unwrap().id;
    let shard_of = |key: &str| map.shard_of(keyspace, key.as_bytes()).unwrap();
    let keys: BTreeMap<ShardId, String> =
        (0..500).map(|n| format!("key{n}")).map(|it| (shard_of(&it).id, it)).collect();
    let versions = Vec::from_iter(keys.values().map(|key| client.put(key.as_str(), "old").wait().unwrap().version));
    let lost = Vec::from_iter(shard_of("key0").stores().take(2).map(|store| map.node(store.node).unwrap()));
    let is_stopped = |key: &&String| lost.iter().all(|node| shard_of(key).stores().any(|store| store.node == node.id));
    let (stopped, intact): (Vec<_>, Vec<_>) = keys.values().partition(is_stopped);
    wait_until_replicas_agree(&cluster, stopped.iter().map(|key| key.to_string()));
    let mut watch = client.watch(KeyRange::key(stopped[0].clone())).wait().unwrap();
    let command = format!("recover online {} {}", lost[0].name, lost[1].name);
    cluster.fails(&command, 1, &["answers, so it is not lost"]);

    let mut calls = 0;
    let call_intact_shard = || {
        let key = intact[calls / 2 % intact.len()].as_str();
        client.put(key, calls.to_string()).wait().unwrap();
        assert_eq!(client.get(key).wait().unwrap().unwrap().value, calls.to_string());
        calls += 2;
        std::thread::sleep(Duration::from_millis(10));
    };
    beside(call_intact_shard, || {
        lost.iter().for_each(|node| cluster.kill(node.name["db".len()..].parse().unwrap()));
        let proposal = cluster.run(&command);
        assert!(proposal.code == 1 && proposal.stdout.contains("add --accept-loss"), "{proposal:?}");
        for too_few in ["recover online".to_owned(), format!("recover online {} --accept-loss", lost[0].name)] {
            cluster.fails(&too_few, 1, &["nothing was changed", "cannot serve", &lost[1].name]);
        }
        let report = cluster.json(&format!("{command} --accept-loss"));
        assert_eq!(report["keyspaces"][0]["salvaged_shards"].as_array().unwrap().len(), stopped.len());
        assert_eq!(report["keyspaces"][0]["intact_shards"], intact.len());
        cluster.wait("node list", 0, |list| column(&list["nodes"], "name").len() == 5);
        cluster.wait("status", 0, |_| true);
    });
    assert!(calls > 2 * intact.len(), "{calls} calls");

    for key in &stopped {
        assert_eq!(client.get(key.as_str()).wait().unwrap().unwrap().value, "old");
        assert!(client.put(key.as_str(), "new").wait().unwrap().version > *versions.iter().max().unwrap());
    }
    let end = watch.find(|event| !event.as_ref().is_err_and(|error| error.kind() == ErrorKind::Timeout));
    assert_eq!(end.unwrap().unwrap_err().kind(), ErrorKind::Compacted);
    cluster.check_running().unwrap();
    assert!(cluster.ok("recover online").contains("needs no recovery"));
}

#[test]
#[ignore = "run by .ci/slow"]
fn lost_shards_are_refilled_with_the_parts_that_the_report_names() {
    let mut cluster = Cluster::founded(3, "--shards 1");
    cluster.ok("keyspace create single --replicas 1 --shards 4");
    let client = cluster.client().keyspace("single").wait().unwrap();
    let put_all = |value| client.put_many((0..100).map(|key| (format!("key{key}"), value))).wait().unwrap();
    put_all("old");
    let export = cluster.dir().join("export");
    std::fs::write(&export, cluster.ok("export --keyspace single")).unwrap();
    put_all("new");
    cluster.kill(2);
    let report = cluster.ok("recover online db2 --accept-loss");
    let count = |value: &str| client.scan(KeyRange::all()).filter(|row| row.as_ref().unwrap().value == value).count();
    let kept = count("new");
    for rest in report.split("(--part ").skip(1) {
        let part = rest.split(')').next().unwrap();
        cluster.ok(&format!("import {} --keyspace single --part {part}", export.display()));
    }
    assert!((1..100).contains(&kept), "{report}");
    assert_eq!((count("new"), count("old")), (kept, 100 - kept));
}

#[test]
#[ignore = "run by .ci/slow"]
fn restore_does_not_succeed_without_the_keys_that_a_recovery_has_lost() {
    recover_during_a_restore("--mode strong");
    recover_during_a_restore("--mode eventual --resolve lww");
}

fn recover_during_a_restore(mode: &str) {
    let mut cluster = Cluster::founded(3, "--shards 1");
    cluster.ok(&format!("keyspace create source --shards 1 {mode}"));
    let rows = cluster.path("rows");
    let row = |number| format!("{{\"key\": \"key{number}\", \"value\": \"value\"}}\n");
    std::fs::write(&rows, String::from_iter((0..100).map(row))).unwrap();
    cluster.wait("status", 0, |_| true);
    cluster.ok(&format!("import {rows} --keyspace source"));
    let location = cluster.path("backups");
    cluster.ok(&format!("backup create {location}"));
    cluster.ok(&format!("keyspace create copy --replicas 1 --shards 16 {mode}"));
    let part = |index| format!("backup restore {location} --keyspace source --as copy --part {index}/2");
    assert_eq!(cluster.run(&part(1)).code, 7);
    cluster.kill(2);
    cluster.ok("recover online db2 --accept-loss");
    let count = || cluster.ok("scan --keyspace copy").lines().count();
    assert!((1..100).contains(&count()));
    cluster.fails(&part(2), 1, &["after a recovery", "drop keyspace copy"]);

    cluster.client().drop_keyspace("copy").wait().unwrap();
    assert_eq!([2, 1].map(|index| cluster.run(&part(index)).code), [7, 0]);
    assert_eq!(count(), 100);
}
