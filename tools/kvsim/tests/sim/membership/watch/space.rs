//! Tests that timers and change records follow the live keys and the present retention.

use super::{KEY, KEYSPACE, next_events, put_with_ttl, resume, set_retention, start};
use crate::harness::{Harness, SHARD, Setup};
use ringkv_session::{Call, Error};
use ringkv_storage::disk::fault::block_on;
use ringkv_wire::ids::ShardId;
use ringkv_wire::limits::VERSION;
use ringkv_wire::msg::admin::Command;

const MONTH_MS: u64 = 30 * 86_400_000;
const LEASES: usize = 20;

fn start_watched(setup: Setup, retention_ms: u64) -> Harness {
    let harness = setup.start();
    set_retention(&harness, Some(retention_ms));
    start(&harness);
    harness
}

fn leases() -> impl Iterator<Item = String> {
    (0..LEASES).map(|n| format!("lease {n}"))
}

fn renew(harness: &Harness, times: usize, ttl_ms: u64) {
    for _ in 0..times {
        put_with_ttl(harness, leases(), ttl_ms);
        harness.sleep(5);
    }
}

/// Returns the digest of the change logs of `shard`, on which all replicas must agree. It is 0 if they are empty.
fn digest(harness: &Harness, shard: ShardId) -> u64 {
    let start = || Vec::from_iter(harness.cluster.views().iter().filter_map(|it| harness.cluster.digest(it.id, shard)));
    let applied = |n| harness.applied(n, shard);
    harness.wait_until("the replicas are level", || (0..harness.cluster.plan.nodes).all(|n| applied(n) == applied(0)));
    let digests =
        Vec::from_iter(start().into_iter().map(|(_, digest)| harness.run(digest).expect("the tables are readable")));
    assert!(digests.iter().all(|it| *it == digests[0]), "{digests:?}");
    digests[0].changes
}

fn count_timers(harness: &Harness) -> usize {
    count_rows(harness, |key, _| key[0] == 0xff)
}

/// Counts rows of the change log by key and expiry, in one replica of each shard. Other writes flush them first.
fn count_rows(harness: &Harness, is_counted: impl Fn(&[u8], u64) -> bool) -> usize {
    harness.sleep(2_000);
    harness.write_all();
    harness.sleep(500);
    let engine = harness.open_copy(0).expect("the copy opens");
    let mut count = 0;
    for shard in harness.serving_shards() {
        digest(harness, shard);
        let mut rows = engine.tree(shard).iter();
        while let Some((keyspace, key, value)) = block_on(rows.next()).expect("the tables are readable") {
            count += usize::from(keyspace == KEYSPACE.change_log() && is_counted(&key, value.expiry_ms));
        }
    }
    count
}

#[test]
fn timers_follow_the_live_keys_through_failovers_a_split_and_deletes() {
    let harness = start_watched(Setup::default(), 1_000);
    renew(&harness, 10, MONTH_MS);
    assert_eq!(count_timers(&harness), LEASES);
    renew(&harness, 10, MONTH_MS);
    harness.restart(harness.leader(SHARD), true);
    harness.settle();
    assert_eq!(count_timers(&harness), LEASES);
    harness.split(SHARD);
    assert_eq!(count_timers(&harness), LEASES);
    leases().for_each(|key| assert!(harness.delete(&key)));
    assert_eq!(count_timers(&harness), 0);
    harness.cluster.clear();
}

#[test]
fn sweeps_beside_renewals_lose_no_expiry() {
    let harness = start_watched(Setup { nodes: 1, ..Setup::default() }, 1_000);
    renew(&harness, 200, 5_000);
    assert!(harness.counter("rows_swept") > 170 * LEASES as u64, "the deletions must keep up with the renewals");
    // The second write of each key replaces a timer by an equal one.
    put_with_ttl(&harness, leases().chain(leases()), 5_000);
    assert_eq!(count_timers(&harness), LEASES);
    assert_eq!(harness.counter("expiries_recorded"), 0);
    harness.sleep(5_000);
    assert_eq!(harness.counter("expiries_recorded"), LEASES as u64);
    harness.cluster.clear();
}

#[test]
fn recorded_changes_get_the_present_retention_although_the_leader_crashes() {
    let harness = start_watched(Setup::default(), 15_000);
    let change_and_crash = |retention_ms| {
        let swept = harness.counter("rows_swept");
        set_retention(&harness, retention_ms);
        assert!(harness.run_until(5_000, || harness.counter("rows_swept") > swept), "a sweep must begin");
        harness.restart(harness.leader(SHARD), true);
        harness.settle();
    };
    let sleep_and_advance_time = |ms| {
        harness.sleep(ms);
        assert!(harness.put("other", 1));
    };
    let old = start(&harness);
    // These records fill several pages.
    (0..20).for_each(|_| assert!(harness.put(KEY, 30_000)));
    change_and_crash(Some(MONTH_MS));
    sleep_and_advance_time(30_000);
    let mut young = old.clone();
    let mut events = 0;
    while events < 20 {
        events += next_events(&harness, &mut young).len();
    }
    assert!(harness.put(KEY, 1));
    change_and_crash(Some(20_000));
    assert!(matches!(harness.run(resume(&harness, &old)), Err(Error::Compacted { .. })));
    assert_eq!(next_events(&harness, &mut young.clone()).len(), 1);
    sleep_and_advance_time(20_000);
    assert!(matches!(harness.run(resume(&harness, &young)), Err(Error::Compacted { .. })));
    renew(&harness, 1, MONTH_MS);
    change_and_crash(None);
    harness.sleep(2_000);
    assert_eq!(digest(&harness, SHARD), 0);
    harness.cluster.clear();
}

#[test]
fn leftovers_of_version_12_go_after_the_last_upgrade() {
    for retention_ms in [Some(1_000), None] {
        let harness = start_watched(Setup { protocol_version: 12, ..Setup::default() }, MONTH_MS);
        renew(&harness, 5, MONTH_MS);
        leases().for_each(|key| assert!(harness.delete(&key)));
        set_retention(&harness, retention_ms);
        (0..2).for_each(|n| harness.restart_with(n, VERSION));
        assert_eq!(count_timers(&harness), 5 * LEASES);
        let far_ms = harness.shard_view(0, SHARD).unwrap().log_time_ms + MONTH_MS / 2;
        let is_lasting = |_: &[u8], expiry_ms| expiry_ms > far_ms;
        assert!(count_rows(&harness, is_lasting) > 5 * LEASES, "records of the long retention must be left too");
        harness.restart_with(2, VERSION);
        harness.wait_until("a sweep begins", || harness.counter("rows_swept") > 0);
        assert_eq!(count_rows(&harness, is_lasting), 0);
        harness.cluster.clear();
    }
}

#[test]
fn full_keyspace_recovers_after_deletes_or_a_shorter_retention() {
    let mut limits = Setup::eventual().limits;
    limits.memtable_bytes = 64 << 20;
    let harness = start_watched(Setup { nodes: 1, limits, ..Setup::default() }, 1_000);
    let is_full = || harness.cluster.map().is_full(KEYSPACE);
    let set_limit = |bytes| harness.admin(Command::LimitKeyspace { name: "default".into(), bytes });
    let keys = || leases().map(|key| key.repeat(8_000));
    put_with_ttl(&harness, keys(), MONTH_MS);
    set_limit(Some(1 << 20));
    harness.wait_until("the keys fill the keyspace", is_full);
    for key in keys() {
        let client = harness.caller.client.clone();
        let call = Call::new(ringkv_session::Command::Delete { keyspace: KEYSPACE, key: key.into() });
        harness.run(async move { client.submit(call).await });
    }
    harness.wait_until("the deletes make room", || !is_full());

    set_limit(None);
    set_retention(&harness, Some(MONTH_MS));
    harness.sleep(1_000);
    (0..30).for_each(|_| assert!(harness.put(KEY, 50_000)));
    set_limit(Some(1 << 20));
    harness.wait_until("the changes fill the keyspace", is_full);
    set_retention(&harness, Some(1_000));
    harness.wait_until("the retention makes room", || !is_full());
    for _ in 0..40 {
        assert!(harness.put(KEY, 50_000), "expired changes must not count");
        harness.sleep(300);
    }
    harness.cluster.clear();
}
