//! Tests of watches that need virtual time: idle and absent watchers, thousands of polls, and rebuilt replicas.

mod space;

use crate::harness::{Harness, SHARD, Setup, TIMEOUT_MS};
use bytes::Bytes;
use futures_util::future::join_all;
use kvsim::workload::client::Client;
use kvsim::world::net::EventSink;
use ringkv_session::watch::{Batch, Cursor, Event, Watcher};
use ringkv_session::{Call, Completion, Error, KeyRange, KeyspaceId};
use ringkv_shard::host::Host;
use ringkv_wire::msg::admin::Command;
use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

const KEYSPACE: KeyspaceId = KeyspaceId(1);
/// The key that the tests watch. [`Harness::write_all`] writes other keys.
pub const KEY: &str = "watched";

pub fn set_retention(harness: &Harness, retention_ms: Option<u64>) {
    harness.admin(Command::WatchKeyspace { name: "default".into(), retention_ms });
}

/// Runs all polls that are due.
async fn poll_all(client: &Client, watcher: &mut Watcher) {
    let polls: Vec<_> = std::iter::from_fn(|| watcher.next_poll()).collect();
    assert!(!polls.is_empty(), "the watcher must have a poll or output");
    let poll = async |(shard, call): (_, Call)| (shard, client.call(call.command, TIMEOUT_MS / 2, call.level).await);
    for (shard, completion) in join_all(polls.into_iter().map(&poll)).await {
        let Completion::Query(reply) = completion else { panic!("a query must complete with a query result") };
        watcher.on_reply(shard, reply.map(|reply| *reply));
    }
}

async fn next_batch(client: &Client, watcher: &mut Watcher) -> Result<Batch, Error> {
    loop {
        match watcher.next_batch(client.host().now()) {
            Some(_) if let Some(cause) = watcher.outage() => return Err(cause.clone()),
            Some(result) => return result,
            None => poll_all(client, watcher).await,
        }
    }
}

pub fn start(harness: &Harness) -> Cursor {
    let client = harness.caller.client.clone();
    let mut watcher = Watcher::new(&harness.cluster.map(), KEYSPACE, KeyRange::key(KEY)).expect("a valid range");
    harness.run(async move {
        poll_all(&client, &mut watcher).await;
        assert!(watcher.is_started(), "{:?}", watcher.error());
        watcher.cursor().clone()
    })
}

/// Returns a future of the first batch after `cursor`.
fn resume(harness: &Harness, cursor: &Cursor) -> impl Future<Output = Result<Batch, Error>> + use<> {
    let client = harness.caller.client.clone();
    let map = harness.cluster.map();
    let watcher = Watcher::new(&map, KEYSPACE, KeyRange::key(KEY)).and_then(|it| it.after(cursor));
    async move { next_batch(&client, &mut watcher?).await }
}

fn put(harness: &Harness, key: &'static str) {
    let caller = harness.caller.clone();
    assert!(harness.run(async move { caller.put(key, 100, 20_000).await }));
}

#[test]
fn polling_keeps_a_cursor_fresh_and_an_absent_watcher_is_told_of_its_gap() {
    let harness = Setup { replace_after_ms: 60_000, ..Setup::default() }.start();
    set_retention(&harness, Some(4_000));
    let first = start(&harness);
    let caller = harness.caller.clone();
    let others = async move {
        loop {
            caller.put("other", 100, 20_000).await;
            caller.client.host().exec().sleep(200_000_000).await;
        }
    };
    harness.cluster.exec.spawn(harness.caller.client.host().group(), others);
    let mut saved = first.clone();
    let polls = harness.cluster.running_counter("watch_polls");
    for _ in 0..15 {
        let batch = harness.run(resume(&harness, &saved)).expect("the saved cursor must stay valid");
        assert!(batch.events.is_empty());
        saved = batch.cursor;
    }
    assert!(harness.cluster.running_counter("watch_polls") - polls <= 30, "writes to other keys must not end a poll");
    put(&harness, KEY);
    assert_eq!(harness.run(resume(&harness, &saved)).map(|batch| batch.events.len()), Ok(1));
    assert!(matches!(harness.run(resume(&harness, &first)), Err(Error::Compacted { .. })));

    let before_pause = start(&harness);
    set_retention(&harness, None);
    assert!(matches!(harness.run(resume(&harness, &before_pause)), Err(Error::WatchDisabled(_))));
    set_retention(&harness, Some(4_000));
    assert!(matches!(harness.run(resume(&harness, &before_pause)), Err(Error::Compacted { .. })));
    harness.cluster.clear();
}

#[test]
fn paused_leader_neither_starts_a_watch_in_the_past_nor_refuses_a_newer_cursor() {
    for is_new_watch in [true, false] {
        let mut harness = Setup::default().start();
        set_retention(&harness, Some(60_000));
        start(&harness);
        let old = harness.leader(SHARD);
        harness.cluster.pause_machine(old);
        harness.cut(harness.cluster.nodes[old].machine, 0..3, true);
        let other = harness.new_caller(harness.cluster.net.add_machine());
        let caller_of_old = std::mem::replace(&mut harness.caller, other);
        put(&harness, KEY);
        let newer = start(&harness);
        harness.caller = caller_of_old;
        harness.cluster.pause(old, false);

        let cursor = if is_new_watch { start(&harness) } else { newer };
        let batch = harness.spawn(resume(&harness, &cursor));
        harness.sleep(1_000);
        assert!(batch.borrow().is_none(), "{:?}", batch.borrow());
        put(&harness, KEY);
        assert_eq!(harness.wait_for(batch).map(|batch| batch.events.len()), Ok(1));
        harness.cluster.clear();
    }
}

#[test]
fn thousands_of_polls_do_not_delay_other_calls_and_wake_promptly() {
    const WATCHERS: usize = 5_000;
    let harness = Setup { replace_after_ms: 60_000, ..Setup::default() }.start();
    set_retention(&harness, Some(60_000));
    let cursor = start(&harness);
    let events = Rc::new(Cell::new(0));
    let busy = harness.cluster.running_counter("busy");
    let batches = join_all((0..WATCHERS).map(|_| resume(&harness, &cursor)));
    let seen = events.clone();
    harness.cluster.exec.spawn(harness.caller.client.host().group(), async move {
        seen.set(batches.await.into_iter().map(|batch| batch.expect("the watch must go on").events.len()).sum());
    });
    harness.sleep(2_500);
    let start_ns = harness.cluster.exec.now_ns();
    put(&harness, "other");
    harness.read_all();
    assert!(harness.cluster.exec.now_ns() - start_ns < 100_000_000, "virtual time");
    put(&harness, KEY);
    assert!(harness.run_until(200, || events.get() == WATCHERS));
    assert_eq!(harness.cluster.running_counter("busy"), busy);
    harness.verify();
}

#[test]
fn change_records_reach_rebuilt_replicas_and_go_away_with_their_keyspace() {
    let harness = Setup { replace_after_ms: 1_000, ..Setup::default() }.start();
    set_retention(&harness, Some(3_600_000));
    let mut cursor = start(&harness);
    // The Raft log outgrows the leader's memory, so that each rebuilt replica needs a snapshot.
    (0..4).for_each(|_| harness.write_all());
    for n in 0..3 {
        put(&harness, KEY);
        harness.write_all();
        harness.cluster.delete_store(n, 0, false);
        harness.cluster.start(n);
        harness.settle();
    }
    let mut versions = Vec::new();
    while versions.len() < 3 {
        let batch = harness.run(resume(&harness, &cursor)).expect("the records must be kept");
        versions.extend(batch.events.iter().map(|event| event.version));
        cursor = batch.cursor;
    }
    assert!(versions.len() == 3 && versions.is_sorted_by(|a, b| a < b), "{versions:?}");
    assert!(harness.cluster.running_counter("snapshots_installed") >= 3);

    let digest = || {
        let view = harness.cluster.views().remove(0);
        let shard = view.shards.last().expect("the store has replicas").shard;
        let (_, digest) = harness.cluster.digest(view.id, shard).expect("the replica is consistent");
        harness.run(digest).expect("the tables are readable").changes
    };
    assert_ne!(digest(), 0);
    harness.admin(Command::DropKeyspace { name: "default".into(), id: None });
    harness.settle();
    assert_eq!(digest(), 0);
    harness.cluster.clear();
}

#[test]
fn watch_and_its_cursor_continue_across_two_splits() {
    const WRITES: usize = 3 * 60;
    let harness = Setup { replace_after_ms: 60_000, ..Setup::default() }.start();
    set_retention(&harness, Some(3_600_000));
    // Polls until `count` single events have arrived, so that the cursor may end inside a reply.
    let take = |mut watcher: Watcher, count: usize| {
        let client = harness.caller.client.clone();
        harness.run(async move {
            let mut events = Vec::new();
            while !watcher.is_started() || events.len() < count {
                match watcher.next_event(client.host().now()) {
                    Some(event) => events.push(event.map(|it| (it.key, it.version)).expect("the watch must go on")),
                    None => poll_all(&client, &mut watcher).await,
                }
            }
            (watcher, events)
        })
    };
    let (watcher, _) = take(Watcher::new(&harness.cluster.map(), KEYSPACE, KeyRange::all()).unwrap(), 0);
    harness.write_all();
    let (watcher, first) = take(watcher, 25);
    let cursor: Cursor = watcher.cursor().to_string().parse().unwrap();
    for _ in 0..2 {
        harness.serving_shards().into_iter().for_each(|shard| harness.split(shard));
        harness.write_all();
    }
    let resumed =
        Watcher::new(&harness.cluster.map(), KEYSPACE, KeyRange::all()).and_then(|it| it.after(&cursor)).unwrap();
    for watcher in [watcher, resumed] {
        let mut events = [first.clone(), take(watcher, WRITES - first.len()).1].concat();
        events.sort_by(|a, b| a.0.cmp(&b.0));
        let is_complete = |of_key: &[(_, u64)]| of_key.len() == 3 && of_key.is_sorted_by(|a, b| a.1 < b.1);
        assert!(events.chunk_by(|a, b| a.0 == b.0).all(is_complete), "{events:?}");
    }
    harness.verify();
}

fn put_with_ttl(harness: &Harness, keys: impl IntoIterator<Item: Into<Bytes>>, ttl_ms: u64) {
    let pairs = keys.into_iter().map(|key| (key.into(), "up".into())).collect();
    let call =
        Call { ttl_ms: Some(ttl_ms), ..Call::new(ringkv_session::Command::PutMany { keyspace: KEYSPACE, pairs }) };
    let client = harness.caller.client.clone();
    let done = harness.run(async move { client.submit(call).await });
    assert!(matches!(done, Completion::WriteMany(all) if all.iter().all(Result::is_ok)));
}

/// Returns the next events after `cursor`, and moves it on.
pub fn next_events(harness: &Harness, cursor: &mut Cursor) -> Vec<Event> {
    let batch = harness.run(resume(harness, cursor)).expect("the watch must go on");
    *cursor = batch.cursor;
    batch.events
}

#[test]
fn idle_shard_reports_an_expiry_once_after_a_failover_a_restart_a_split_or_a_clock_jump() {
    let harness = Setup::default().start();
    set_retention(&harness, Some(3_600_000));
    let mut cursor = start(&harness);
    let nodes = &harness.cluster.nodes;
    let disruptions: [&dyn Fn(); 5] = [
        &|| (),
        &|| harness.restart(harness.leader(SHARD), true),
        &|| {
            // The writes push the timer into a table.
            harness.write_all();
            (0..3).for_each(|n| harness.restart(n, true));
        },
        &|| harness.split(SHARD),
        &|| nodes.iter().for_each(|node| node.clock.set_wall_offset(86_400_000)),
    ];
    for disrupt in disruptions {
        put_with_ttl(&harness, [KEY], 15_000);
        let mut late = cursor.clone();
        let start_ns = harness.cluster.exec.now_ns();
        let elapsed_ms = || (harness.cluster.exec.now_ns() - start_ns) / 1_000_000;
        assert!(next_events(&harness, &mut cursor)[0].ttl > Some(Duration::from_secs(14)));
        disrupt();
        assert!(elapsed_ms() < 14_000, "the key must outlast the disruption");
        assert!(matches!(next_events(&harness, &mut cursor)[..], [Event { is_expiry: true, value: None, .. }]));
        assert!((14_500..16_000).contains(&elapsed_ms()), "{} ms of virtual time", elapsed_ms());
        let seen: Vec<_> = next_events(&harness, &mut late).iter().map(|it| (it.ttl, it.is_expiry)).collect();
        assert_eq!(seen, [(Some(Duration::ZERO), false), (None, true)]);
    }
    harness.check_digests();
    harness.cluster.clear();
}

#[test]
fn only_current_ttls_are_reported_and_no_timer_stays() {
    let limits = Setup::eventual().limits;
    let harness = Setup { nodes: 1, limits, ..Setup::default() }.start();
    set_retention(&harness, Some(1_000));
    start(&harness);
    put_with_ttl(&harness, ["replaced unrecorded"], 5_000);
    set_retention(&harness, None);
    harness.sleep(1_000);
    put(&harness, "replaced unrecorded");
    set_retention(&harness, Some(1_000));
    start(&harness);
    put_with_ttl(&harness, ["replaced", "deleted", "renewed", "shortened"], 1_000);
    put(&harness, "replaced");
    assert!(harness.delete("deleted"));
    put_with_ttl(&harness, ["renewed"], 3_000);
    put_with_ttl(&harness, ["shortened"], 1);
    // These need several entries, which must not wait for a tick each.
    put_with_ttl(&harness, (0..3_000).map(|n| n.to_string()).chain(["k".repeat(65_535)]), 1_000);
    harness.sleep(1_800);
    assert_eq!(harness.counter("expiries_recorded"), 3_002);
    harness.sleep(4_000);
    assert_eq!(harness.counter("expiries_recorded"), 3_003);

    put_with_ttl(&harness, ["unwatched"], 3_000);
    set_retention(&harness, None);
    harness.restart(0, true);
    harness.sleep(5_000);
    let (_, digest) = harness.cluster.digest(harness.cluster.views()[0].id, SHARD).unwrap();
    assert_eq!(harness.run(digest).unwrap().changes, 0);
    harness.cluster.clear();
}

#[test]
fn idle_poll_ends_although_the_clock_of_its_store_is_slower() {
    let harness = Setup::default().start();
    set_retention(&harness, Some(60_000));
    harness.cluster.nodes.iter().for_each(|node| node.clock.set_drift(harness.cluster.exec.now_ns(), -90_000));
    let client = harness.clients.new_caller(harness.cluster.net.add_machine(), Some(150)).client;
    let mut watcher = Watcher::new(&harness.cluster.map(), KEYSPACE, KeyRange::key(KEY)).expect("a valid range");
    let lost = harness.run(async move {
        poll_all(&client, &mut watcher).await;
        while watcher.next_batch(client.host().now()).is_some() {}
        poll_all(&client, &mut watcher).await;
        client.stats().lost
    });
    assert_eq!(lost, 0);
}

/// Kills the leader near the end of the wait of `query`, whose timeout has no room for a second whole wait.
pub fn assert_outlasts_a_failover(harness: &Harness, query: ringkv_session::Command) {
    let client = harness.caller.client.clone();
    let cluster = harness.cluster.clone();
    let leader = harness.leader(SHARD);
    let retries = client.stats().retries;
    let kill = async move {
        cluster.exec.sleep(1_800_000_000).await;
        cluster.kill(leader, false);
    };
    harness.spawn(kill);
    let result = harness.run(async move { client.call(query, 3_700, None).await });
    std::assert_matches!(result, Completion::Query(Ok(_)));
    assert!(harness.caller.client.stats().retries > retries, "the failover must have interrupted the wait");
}

#[test]
fn idle_poll_does_not_wait_anew_after_a_failover() {
    let harness = Setup::default().start();
    set_retention(&harness, Some(60_000));
    let cursor = start(&harness);
    let watcher = Watcher::new(&harness.cluster.map(), KEYSPACE, KeyRange::key(KEY)).and_then(|it| it.after(&cursor));
    let mut watcher = watcher.expect("a valid cursor");
    // The first poll of a watcher does not wait.
    let client = harness.caller.client.clone();
    let (_, call) = harness.run(async move {
        poll_all(&client, &mut watcher).await;
        while watcher.next_batch(client.host().now()).is_some() {}
        watcher.next_poll().expect("an idle watcher has a poll")
    });
    assert_outlasts_a_failover(&harness, call.command);
}
