//! Tests of creating and dropping keyspaces.

mod batches;

use crate::harness::{Harness, SHARD, Setup, TIMEOUT_MS};
use bytes::Bytes;
use ringkv_session::{Command as Call, Completion};
use ringkv_storage::disk::fault::{Fault, Faults};
use ringkv_wire::ids::NodeId;
use ringkv_wire::msg::admin::Command;
use ringkv_wire::ring::hash::Routing;

fn table_bytes(harness: &Harness) -> u64 {
    harness.cluster.nodes.iter().map(|node| node.disk().used_by_prefix("store-0000/tables/")).sum()
}

#[test]
#[ignore = "run by .ci/slow"]
fn dropped_keyspaces_leave_no_keys_and_free_their_space() {
    let harness = Setup { shards: 2, replace_after_ms: 60_000, ..Setup::default() }.start();
    let call = |call: Call| {
        let client = harness.caller.client.clone();
        harness.run(async move { client.call(call, TIMEOUT_MS / 2, None).await })
    };
    let name = String::from("scratch");
    let keys: Vec<Bytes> = (0..50).map(|n| format!("k{n}").into()).collect();
    let baseline = table_bytes(&harness);
    let mut peak = 0;
    for cycle in 0..100u32 {
        // Every fourth keyspace has a pool of its own.
        let shards = (cycle % 4 == 1).then_some(1);
        harness.admin(Command::CreateKeyspace {
            name: name.clone(),
            routing: Routing::Whole,
            replicas: None,
            shards,
            watch_ms: None,
            eventual: None,
        });
        let map = harness.cluster.map();
        let keyspace = map.keyspace(&name).expect("the keyspace must exist").id;
        call(Call::RefreshMap { min_epoch: map.epoch });
        let Completion::GetMany(found) = call(Call::GetMany { keyspace, keys: keys.iter().cloned().collect() }) else {
            panic!("a batch get must complete with read results")
        };
        assert!(found.iter().all(|found| matches!(found, Ok(None))), "cycle {cycle}: {found:?}");
        // The values must not compress.
        let value: Vec<u8> = (0..if cycle % 20 == 0 { 5_000 } else { 300u32 })
            .flat_map(|n| crc32c::crc32c(&(n ^ cycle).to_le_bytes()).to_le_bytes())
            .collect();
        let pairs = keys.iter().map(|key| (key.clone(), Bytes::from(value.clone()))).collect();
        let written = call(Call::PutMany { keyspace, pairs });
        assert!(matches!(&written, Completion::WriteMany(results) if results.iter().all(Result::is_ok)), "{written:?}");
        harness.sleep(100);
        peak = peak.max(table_bytes(&harness));
        harness.admin(Command::DropKeyspace { name: name.clone(), id: None });
    }
    harness.admin(Command::DropKeyspace { name: "default".into(), id: None });
    let is_freed = harness.run_until(30_000, || table_bytes(&harness) * 10 < peak);
    assert!(is_freed && peak > baseline, "{} of {peak} bytes remain", table_bytes(&harness));
    harness.settle();
    harness.cluster.clear();
}

#[test]
fn store_takes_purged_tables_only_once_its_map_has_the_drop() {
    let harness = Setup::default().start();
    harness.cluster.expect_disk_errors();
    let name = "other".into();
    let routing = Routing::Whole;
    let late = harness.follower();
    harness.admin(Command::CreateKeyspace {
        name,
        routing,
        replicas: None,
        shards: None,
        watch_ms: None,
        eventual: None,
    });
    harness.sleep(1_000);
    harness.cluster.kill(late, false);
    (0..8).for_each(|_| harness.fill(2_000));
    harness.admin(Command::DropKeyspace { name: "default".into(), id: None });
    harness.sleep(10_000);
    harness.cut(harness.cluster.nodes[late].machine, 0..3, true);
    harness.cluster.start(late);
    harness.sleep(500);
    harness.disk(late).set_faults(Faults { path: "store-0000.map".into(), rates: vec![(Fault::Eio, 1.0)] });
    harness.cut(harness.cluster.nodes[late].machine, 0..3, false);
    harness.sleep(8_000);
    let has_caught_up = || harness.applied(late, SHARD) == harness.applied(harness.leader(SHARD), SHARD);
    // With those tables, the store would answer that the keys of a keyspace in its map are absent.
    assert!(harness.view(late).is_some_and(|view| view.map.keyspace("default").is_some()) && !has_caught_up());
    harness.disk(late).heal();
    harness.wait_until("the store has caught up", has_caught_up);
    assert!(harness.counter("snapshots_installed") > 0);
    harness.cluster.clear();
}

#[test]
fn each_deleted_replica_frees_its_memory_although_the_manifest_has_no_space() {
    let harness = Setup { shards: 4, ..Setup::default() }.start();
    harness.cluster.expect_disk_errors();
    harness.join();
    harness.settle();
    harness.write_all();
    harness.disk(0).set_faults(Faults { path: "store-0000/MANIFEST".into(), rates: vec![(Fault::NoSpace, 1.0)] });
    harness.admin(Command::Drain(NodeId(1)));
    assert!(harness.run_until(30_000, || harness.view(0).is_some_and(|view| view.shards.is_empty())));
    harness.sleep(100);
    assert_eq!(harness.view(0).map(|view| view.memtable_bytes), Some(0));
    harness.cluster.clear();
}

#[test]
fn paused_meta_leader_refuses_no_command_by_its_outdated_map() {
    let harness = Setup::default().start();
    let name = String::from("scratch");
    let routing = Routing::Whole;
    let create = Command::CreateKeyspace {
        name: name.clone(),
        routing,
        replicas: None,
        shards: None,
        watch_ms: None,
        eventual: None,
    };
    harness.admin(create.clone());
    let old = harness.leader(ringkv_wire::ids::ShardId::META);
    let machine = harness.cluster.nodes[old].machine;
    harness.cluster.pause_machine(old);
    harness.cut(machine, 0..3, true);
    let admin = harness.admin_of((old + 1) % 3);
    assert_eq!(harness.run(async move { admin.call(Command::DropKeyspace { name, id: None }).await }), Ok(()));
    harness.cluster.pause(old, false);

    let admin = harness.admin_of(old);
    let created = harness.spawn(async move { admin.call(create).await });
    harness.sleep(500);
    harness.cut(machine, 0..3, false);
    assert_eq!(harness.wait_for(created), Ok(()));
    harness.cluster.clear();
}
