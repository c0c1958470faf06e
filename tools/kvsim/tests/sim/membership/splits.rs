//! Tests of shard splits. Those that edit messages are in `tests/sim/canaries/raft/splits.rs`.

use crate::harness::{Harness, MS, SHARD, Setup, TIMEOUT_MS};
use bytes::Bytes;
use kvsim::checker::SplitStage;
use kvsim::workload::Caller;
use kvsim::world::cluster::KEYSPACE;
use kvsim::world::net::EventSink;
use kvsim::world::rng::{SimRng, Stream};
use ringkv_session::scan::{ScanMerge, ScanSpec, ScanStep};
use ringkv_session::{Command as Call, Completion, KeyRange, ReadLevel};
use ringkv_shard::config::StoreLimits;
use ringkv_wire::command::{self, Action, Step, TtlChange};
use ringkv_wire::msg::admin::{Command, SettingsChange};
use std::cell::{Cell, RefCell};
use std::rc::Rc;

fn split_all(harness: &Harness) {
    harness.serving_shards().into_iter().for_each(|shard| harness.split(shard));
}

fn new_caller(harness: &Harness) -> Caller {
    harness.clients.new_caller(harness.cluster.net.add_machine(), Some(1_000))
}

/// Returns the machines whose stores reach `stage` from now on.
fn record_stage(harness: &Harness, stage: SplitStage) -> Rc<RefCell<Vec<usize>>> {
    let nodes = Rc::new(RefCell::new(Vec::new()));
    let seen = nodes.clone();
    harness.cluster.checker.watch_splits(Box::new(move |_, store, at| {
        seen.borrow_mut().extend((at == stage).then_some(store.node.0 as usize - 1));
        false
    }));
    nodes
}

/// Returns a cluster with one shard, which holds `kib` values of 1 KiB that do not compress.
fn loaded_harness(kib: usize) -> Harness {
    let limits = StoreLimits { memtable_bytes: 128 << 10, table_bytes: 128 << 10, ..StoreLimits::default() };
    let harness = Setup { limits, ..Setup::default() }.start();
    let rng = SimRng::new(1, Stream::Client, 0);
    for first in (0..kib).step_by(50) {
        let value = || (0..128).flat_map(|_| rng.next_u64().to_le_bytes()).collect::<Bytes>();
        let pairs = (first..first + 50).map(|n| (format!("bulk{n}").into(), value())).collect();
        let client = harness.caller.client.clone();
        let call = Call::PutMany { keyspace: KEYSPACE, pairs };
        let written = harness.run(async move { client.call(call, TIMEOUT_MS / 2, None).await });
        assert!(matches!(&written, Completion::WriteMany(results) if results.iter().all(Result::is_ok)), "{written:?}");
    }
    harness
}

#[test]
#[ignore = "run by .ci/slow"]
fn split_without_faults_fails_no_call_and_sends_no_snapshot() {
    let harness = Setup { shards: 2, replace_after_ms: 60_000, ..Setup::default() }.start();
    let rounds = Rc::new(Cell::new(0));
    for client in 0..4 {
        let caller = new_caller(&harness);
        let rounds = rounds.clone();
        harness.cluster.exec.spawn(caller.client.host().group(), async move {
            for key in (0..60).cycle().skip(15 * client).map(|n| format!("k{n}")) {
                assert!(caller.put(&key, 300, 1_000).await, "each put must be applied within 1 s");
                assert!(caller.get(&key, 1_000, ReadLevel::Linearizable).await, "each get must succeed within 1 s");
                rounds.update(|rounds| rounds + 1);
                caller.client.host().exec().sleep(20 * MS).await;
            }
        });
    }
    (0..2).for_each(|_| split_all(&harness));
    harness.sleep(1_000);
    let counter = |name| harness.cluster.running_counter(name);
    assert_eq!((harness.serving_shards().len(), counter("splits_installed")), (8, 6 * 2 * 3));
    assert_eq!((counter("snapshot_bytes_sent"), counter("snapshots_sent")), (0, 0));
    assert!(rounds.get() > 200, "{} rounds", rounds.get());
    harness.check_digests();
    harness.cluster.clear();
}

#[test]
fn split_of_many_tables_on_slow_disks_stops_writes_for_less_than_120_disk_operations() {
    let harness = loaded_harness(4_000);
    let cluster = &harness.cluster;
    let shard = harness.serving_shards()[0];
    cluster.nodes.iter().for_each(|node| node.latency.set_slow((100 * MS, 100 * MS)));
    let sealed = record_stage(&harness, SplitStage::Sealed);
    let admin = harness.admin_of(0);
    cluster.exec.spawn(cluster.exec.new_group(), async move { drop(admin.call(Command::Split(shard)).await) });
    harness.wait_until("the parent is sealed", || !sealed.borrow().is_empty());
    assert!(harness.put_with_timeout("k0", 10, 12_000));
}

#[test]
fn inherited_tables_are_rewritten_while_compactions_are_always_due() {
    let harness = loaded_harness(4_000);
    let cluster = &harness.cluster;
    cluster.nodes.iter().for_each(|node| node.latency.set_slow_reads(100, 20 * MS));
    for writer in 0..8 {
        let client = new_caller(&harness).client;
        let rng = SimRng::new(2, Stream::Client, writer);
        cluster.exec.spawn(client.host().group(), async move {
            let value = || (0..128).flat_map(|_| rng.next_u64().to_le_bytes()).collect::<Bytes>();
            loop {
                let pairs = (0..20).map(|_| (format!("hot{}", rng.next_u64() % 8_000).into(), value())).collect();
                client.call(Call::PutMany { keyspace: KEYSPACE, pairs }, TIMEOUT_MS, None).await;
            }
        });
    }
    harness.sleep(20_000);
    let is_of_parent =
        |path: &String| harness.footer(0, path).is_some_and(|footer| footer.id.0.starts_with(&SHARD.0.to_le_bytes()));
    harness.split(SHARD);
    let compactions = || cluster.running_counter("compactions");
    let inherited = harness.tables(0).iter().filter(|path| is_of_parent(path)).count() as u64;
    let before = compactions();
    assert!(harness.poll(60_000, || !harness.tables(0).iter().any(is_of_parent)), "{inherited} tables were inherited");
    assert!(
        compactions() - before < 3 * 10 * inherited,
        "{} compactions for {inherited} tables",
        compactions() - before
    );
    cluster.clear();
}

#[test]
fn replica_that_missed_two_splits_catches_up() {
    let harness = Setup::default().start();
    harness.cluster.kill(2, true);
    for _ in 0..2 {
        split_all(&harness);
        harness.write_all();
    }
    harness.cluster.start(2);
    harness.settle();
    // Each shard now needs the returned replica for its majority.
    harness.cluster.kill(0, true);
    harness.write_all();
    assert!(harness.serving_shards().len() == 4 && harness.cluster.running_counter("snapshots_installed") >= 4);
    harness.check_digests();
    harness.cluster.start(0);
    harness.verify();
}

#[test]
#[ignore = "run by .ci/slow"]
fn split_survives_a_crash_after_each_stage() {
    let harness = Setup { replace_after_ms: 60_000, ..Setup::default() }.start();
    for (stage, kills_all) in SplitStage::ALL.into_iter().flat_map(|stage| [(stage, false), (stage, true)]) {
        let cluster = &harness.cluster;
        let reached = record_stage(&harness, stage);
        let shard = harness.serving_shards()[0];
        let admin = harness.admin_of(0);
        cluster.exec.spawn(cluster.exec.new_group(), async move { drop(admin.call(Command::Split(shard)).await) });
        assert!(harness.run_until(TIMEOUT_MS, || !reached.borrow().is_empty()), "no store has reached {stage:?}");
        let victims = if kills_all { vec![0, 1, 2] } else { vec![reached.borrow()[0]] };
        victims.iter().for_each(|&n| cluster.kill(n, true));
        harness.sleep(500);
        victims.iter().for_each(|&n| cluster.start(n));
        harness.settle();
        assert!(cluster.map().shard(shard).is_none(), "{stage:?}");
        harness.check_digests();
        harness.write_all();
    }
    harness.verify();
}

#[test]
fn split_without_disk_space_is_refused_and_changes_nothing() {
    let harness = Setup { replace_after_ms: 60_000, ..Setup::default() }.start();
    let disk = harness.cluster.nodes[1].disk();
    let map = harness.cluster.map();
    disk.set_capacity(Some(disk.used() + (4 << 20)));
    harness.sleep(5_000);
    let reason = harness.try_admin(Command::Split(SHARD)).unwrap_err();
    assert!(reason.contains("disk space"), "{reason}");
    harness.write_all();
    assert_eq!((harness.cluster.map(), harness.cluster.running_counter("shards_sealed")), (map, 0));
    disk.set_capacity(None);
    harness.sleep(5_000);
    harness.split(SHARD);
    harness.verify();
}

#[test]
#[ignore = "run by .ci/slow"]
fn pool_splits_by_itself_after_stores_are_added() {
    // Six stores have 8 of the 48 replicas each, and seven have fewer.
    let harness = Setup { nodes: 6, shards: 16, replace_after_ms: 60_000, ..Setup::default() }.start();
    assert_eq!(harness.serving_shards().len(), 16);
    let node = harness.join();
    assert!(harness.run_until(TIMEOUT_MS, || harness.serving_shards().len() == 32));
    harness.settle();
    assert_eq!(harness.serving_shards().len(), 32);
    assert!((13..=14).contains(&harness.shards_on(node).len()), "{:?}", harness.shards_on(node));
    harness.verify();
}

#[test]
#[ignore = "run by .ci/slow"]
fn shard_splits_by_itself_above_the_split_size() {
    let harness = loaded_harness(3_000);
    let configure = |auto_split| {
        let change = SettingsChange { auto_split: Some(auto_split), split_bytes: Some(1 << 20), ..Default::default() };
        harness.admin(Command::Configure(change));
        harness.sleep(20_000);
        harness.serving_shards().len()
    };
    assert_eq!([configure(false), configure(true)], [1, 4]);
    harness.verify();
}

#[test]
#[ignore = "run by .ci/slow"]
fn rewritten_children_take_no_more_space_than_a_compacted_parent() {
    let table_bytes = |harness: &Harness| {
        harness.sleep(5_000);
        harness.cluster.nodes[0].disk().used_by_prefix("store-0000/tables/")
    };
    let whole = loaded_harness(2_000);
    let split = loaded_harness(2_000);
    let admin = whole.admin_of(0);
    assert_eq!(whole.run(async move { admin.call(Command::Compact).await }), Ok(()));
    (0..2).for_each(|_| split_all(&split));
    let whole_bytes = table_bytes(&whole);
    let split_bytes = table_bytes(&split);
    assert!(whole_bytes > 2_000 << 10 && split_bytes * 10 <= whole_bytes * 11, "{split_bytes} and {whole_bytes} bytes");
    split.check_digests();
    [whole, split].iter().for_each(Harness::verify);
}

#[test]
fn parent_leader_that_waits_for_its_disk_serves_no_stale_read() {
    let limits = StoreLimits { memtable_bytes: 16 << 10, cache_bytes: 16 << 10, ..StoreLimits::default() };
    let harness = Setup { limits, ..Setup::default() }.start();
    let cluster = &harness.cluster;
    let leader = harness.leader(SHARD);
    let sealed = record_stage(&harness, SplitStage::Sealed);
    // The reader learns the parent's leader now, and hears nothing of the split. The key stays in the memtable.
    let reader = new_caller(&harness);
    let writer = new_caller(&harness);
    let own = reader.clone();
    assert!(harness.run(async move { own.put("hot", 10, 20_000).await }));
    cluster.nodes[leader].latency.set_slow_reads(100, 20_000 * MS);
    for n in 0..20 {
        let steps = vec![Step { key: format!("k{n}").into(), action: Action::Touch, ttl: TtlChange::Keep }];
        let call = Call::Atomic { keyspace: KEYSPACE, command: command::Command { conditions: Vec::new(), steps } };
        let client = harness.caller.client.clone();
        cluster.exec.spawn(client.host().group(), async move { drop(client.call(call, 60_000, None).await) });
    }
    harness.sleep(50);
    harness.admin(Command::Split(SHARD));
    let client = writer.client.clone();
    let min_epoch = cluster.map().epoch;
    harness.run(async move { client.call(Call::RefreshMap { min_epoch }, 20_000, None).await });
    assert!(harness.run(async move { writer.put("hot", 10, 20_000).await }));
    assert!(!sealed.borrow().contains(&leader) && harness.leader(SHARD) == leader, "the leader must still be waiting");
    // The model rejects the old value.
    assert!(harness.run(async move { reader.get("hot", 60_000, ReadLevel::Linearizable).await }));
    cluster.nodes[leader].latency.set_slow_reads(0, 0);
    harness.verify();
}

#[test]
fn scan_of_a_child_omits_the_keys_that_its_sibling_has_deleted() {
    let harness = loaded_harness(2_000);
    // Slow reads delay the rewrite, so that the scan reads inherited tables.
    harness.cluster.nodes.iter().for_each(|node| node.latency.set_slow_reads(100, 500 * MS));
    harness.admin(Command::Split(SHARD));
    let caller = harness.caller.clone();
    let map = harness.cluster.map();
    let rows = harness.run(async move {
        for n in (990..1_000).filter(|n| n % 5 != 0) {
            let delete = Call::Delete { keyspace: KEYSPACE, key: format!("bulk{n}").into() };
            assert!(matches!(caller.client.call(delete, 20_000, None).await, Completion::Write(Ok(_))));
        }
        let mut merge = ScanMerge::new(&map, KEYSPACE, ScanSpec::new(KeyRange::prefix("bulk99"))).unwrap();
        let mut rows = Vec::new();
        loop {
            match merge.step() {
                ScanStep::Done => return rows,
                ScanStep::Page(page) => rows.extend(page.rows.into_iter().map(|row| row.key)),
                ScanStep::Fetch(fetches) => {
                    let Completion::Query(reply) = caller.client.call(fetches[0].command(), 20_000, None).await else {
                        panic!("a query must complete with a query result")
                    };
                    merge.on_reply(&fetches[0], reply.unwrap().payload).unwrap();
                }
            }
        }
    });
    assert_eq!(rows, ["bulk99", "bulk990", "bulk995"]);
    let rewritten = || harness.cluster.running_counter("inherited_table_rewrites");
    let during_scan = rewritten();
    harness.cluster.nodes.iter().for_each(|node| node.latency.set_slow_reads(0, 0));
    harness.settle();
    assert!(2 * during_scan < rewritten(), "{during_scan} of {} tables were rewritten before the scan", rewritten());
    harness.verify();
}
