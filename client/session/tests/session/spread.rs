//! Further connections to a store while one is crowded.

use crate::world::*;
use ringkv_session::{ConnKey, Status, StoreId};
use ringkv_wire::hello::{Answer, Hello};
use std::collections::{BTreeMap, BTreeSet};

/// A window of which one long value is more than a sixteenth.
const WINDOW_BYTES: usize = 16 << 10;

fn world() -> World {
    World::ready_with(|config| config.window_bytes = WINDOW_BYTES)
}

fn long() -> String {
    "v".repeat(WINDOW_BYTES / 8)
}

fn conns(w: &World, store: StoreId) -> Vec<ConnKey> {
    w.open.iter().filter(|(_, open)| open.0 == store).map(|(&key, _)| key).collect()
}

fn put(w: &mut World, key: &str, value: &str) -> Option<Asked> {
    w.put(key, value);
    w.turn();
    w.asked.pop_front()
}

fn get(w: &mut World, key: &str) -> Asked {
    w.get(key);
    w.turn();
    w.ask()
}

/// Crowds the connection to the key's leader with two writes, which it gives.
fn crowd(w: &mut World, key: &str) -> [Asked; 2] {
    [put(w, key, &long()).expect("at once"), put(w, key, &long()).expect("no other way is open yet")]
}

fn acknowledge(w: &mut World, asked: &[Asked]) {
    asked.iter().for_each(|asked| w.answer_write(asked, &[Status::Ok]));
    w.turn();
}

#[test]
fn short_calls_have_one_connection() {
    let w = &mut world();
    for _ in 0..50 {
        let (write, read) = (put(w, "key", "v").expect("at once"), get(w, "key"));
        w.answer_read(&read, &[found("v", 1)]);
        acknowledge(w, &[write]);
    }
    assert_eq!((conns(w, w.leader("key")).len(), w.session.stats().further_connects), (1, 0));
}

#[test]
fn a_read_does_not_wait_behind_long_writes() {
    let w = &mut world();
    let before = crowd(w, "key");
    assert_eq!(conns(w, before[0].store).len(), 4);
    let read = get(w, "key");
    assert_ne!(read.conn, before[0].conn);
    w.answer_read(&read, &[found("v", 1)]);
    acknowledge(w, &before);
    let write = put(w, "key", &long()).expect("at once");
    assert_ne!(write.conn, before[0].conn, "writes leave the first connection");
    assert_eq!(get(w, "key").conn, before[0].conn);
}

#[test]
fn reads_with_long_answers_are_spread() {
    let w = &mut world();
    for _ in 0..8 {
        let read = get(w, "key");
        w.answer_read(&read, &[found(&long(), 1)]);
    }
    assert_eq!(conns(w, w.leader("key")).len(), 1, "one at a time crowd nobody");
    let taken: BTreeSet<ConnKey> = (0..4).map(|_| get(w, "key").conn).collect();
    assert_eq!(taken.len(), 3, "the second one left before the others had come");
}

#[test]
fn a_full_window_of_requests_holds_nobody_up() {
    let w = &mut World::ready_with(|config| config.window_requests = 1);
    let write = put(w, "key", "v").expect("at once");
    assert_ne!(get(w, "key").conn, write.conn);
}

#[test]
fn writes_of_a_shard_never_travel_on_two_connections() {
    let w = &mut World::ready_with(|config| (config.window_bytes, config.attempt_timeout_ms) = (WINDOW_BYTES, 60_000));
    let before = crowd(w, "key");
    assert!(put(w, "key", "v").is_none(), "it would overtake them");
    acknowledge(w, &before[..1]);
    assert!(w.asked.is_empty());
    acknowledge(w, &before[1..]);
    let moved = w.ask();
    assert_ne!(moved.conn, before[0].conn);
    let next = put(w, "key", "v").expect("at once");
    assert_eq!(next.conn, moved.conn);

    // Nor on the way back.
    w.pass(10_001);
    assert_eq!(conns(w, moved.store), [before[0].conn, moved.conn], "what is under way keeps its connection");
    assert!(put(w, "key", "v").is_none());
    acknowledge(w, &[moved, next]);
    assert_eq!(w.ask().conn, before[0].conn);
}

#[test]
fn shards_get_connections_in_turn() {
    let w = &mut world();
    let mut keys = BTreeMap::<StoreId, BTreeMap<_, String>>::new();
    for key in (0..100).map(|n| n.to_string()) {
        let shard = w.map.shard_of(KEYSPACE, key.as_bytes()).expect("a shard").id;
        keys.entry(w.leader(&key)).or_default().insert(shard, key);
    }
    let keys: Vec<String> =
        keys.into_values().find(|of| of.len() == 2).expect("eight shards, six stores").into_values().collect();
    let before = crowd(w, &keys[0]);
    acknowledge(w, &before);
    let mut taken: BTreeSet<ConnKey> = keys.iter().map(|key| put(w, key, "v").expect("at once").conn).collect();
    taken.insert(before[0].conn);
    assert_eq!(taken.len(), 3);
}

#[test]
fn they_are_closed_when_one_has_been_enough_for_a_while() {
    let w = &mut world();
    let before = crowd(w, "key");
    acknowledge(w, &before);
    w.pass(9_000);
    assert_eq!(conns(w, before[0].store).len(), 4);
    w.pass(1_001);
    assert_eq!(conns(w, before[0].store), [before[0].conn]);
    assert_eq!((get(w, "key").conn, w.session.stats().lost), (before[0].conn, 0));
}

#[test]
fn a_store_that_takes_no_more_connections_is_still_asked() {
    let w = &mut World::ready_with(|config| (config.window_bytes, config.attempt_timeout_ms) = (WINDOW_BYTES, 60_000));
    let first = put(w, "key", &long()).expect("at once");
    w.down.insert(first.store);
    for _ in 0..2 {
        assert_eq!(put(w, "key", "v").map(|asked| asked.conn), Some(first.conn));
    }
    let stats = w.session.stats();
    assert_eq!((stats.further_connects, stats.lost, stats.map_refetches), (3, 0, 0), "tried once");
    w.down.clear();
    w.pass(1_001);
    get(w, "key");
    assert_eq!(conns(w, first.store).len(), 4);
}

#[test]
fn with_one_connection_of_a_store_all_are_lost() {
    for which in [0, 2] {
        let w = &mut world();
        let before = crowd(w, "key");
        get(w, "key");
        w.cut(conns(w, before[0].store)[which]);
        w.turn();
        assert_eq!((conns(w, before[0].store), w.session.stats().lost), (Vec::new(), 3));
        w.pass(200);
        assert!(w.asked.len() >= 2 && w.asked.iter().all(|asked| asked.store != before[0].store));
    }
}

#[test]
fn a_write_without_an_answer_does_not_end_the_reads_of_its_store() {
    let w = &mut world();
    let before = crowd(w, "key");
    acknowledge(w, &before);
    let unanswered = put(w, "key", "v").expect("at once");
    w.pass(500);
    let read = get(w, "key");
    w.answer_read(&read, &[found("v", 1)]);
    w.pass(600);
    assert_eq!((conns(w, unanswered.store).len(), w.session.stats().lost), (4, 1));
}

#[test]
fn writes_stay_until_all_further_connections_have_come() {
    let w = &mut world();
    let first = put(w, "key", &long()).expect("at once");
    w.mute.insert(first.store);
    let second = put(w, "key", &long()).expect("at once");
    // Connections are numbered in turn.
    let newest = w.open.keys().chain(&w.closed).max().expect("some").0;
    let welcome = Hello { answer: Answer::Welcome, cluster: w.map.cluster, ..Hello::client(CLIENT, first.store) };
    w.session.opened(w.now, ConnKey(newest + 1), &welcome);
    assert_eq!(put(w, "key", "v").map(|asked| asked.conn), Some(second.conn));
}

#[test]
fn of_crowded_connections_a_read_takes_the_least() {
    let w = &mut World::ready_with(|config| (config.window_bytes, config.connections) = (WINDOW_BYTES, 2));
    let before = crowd(w, "key");
    let lesser = get(w, &same_shard_and_long(w, "key"));
    assert_ne!(lesser.conn, before[0].conn);
    assert_eq!(get(w, "key").conn, lesser.conn);
}

/// A key that crowds a connection by itself, less than two long values do.
fn same_shard_and_long(w: &World, key: &str) -> String {
    let shard = |key: &str| w.map.shard_of(KEYSPACE, key.as_bytes()).expect("a shard").id;
    (0..).map(|n| format!("{}{n}", long())).find(|long| shard(long) == shard(key)).expect("some key")
}

#[test]
fn one_is_all_that_may_be_allowed() {
    let w = &mut World::ready_with(|config| (config.window_bytes, config.connections) = (WINDOW_BYTES, 1));
    let before = crowd(w, "key");
    assert_eq!((get(w, "key").conn, w.session.stats().further_connects), (before[0].conn, 0));
}
