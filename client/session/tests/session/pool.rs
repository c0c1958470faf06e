//! Tests of the connection pool, which adds connections while a store is saturated.

use crate::world::*;
use ringkv_session::{ConnKey, Status, StoreId};
use ringkv_wire::hello::{HandshakeStatus, Hello};
use std::collections::BTreeSet;

/// A window so small that one `large_value` saturates a connection.
const WINDOW_BYTES: usize = 16 << 10;

fn world() -> World {
    World::ready_with(|config| config.window_bytes = WINDOW_BYTES)
}

fn large_value() -> String {
    "v".repeat(WINDOW_BYTES / 8)
}

fn conns(w: &World, store: StoreId) -> Vec<ConnKey> {
    w.open.iter().filter(|(_, open)| open.0 == store).map(|(&key, _)| key).collect()
}

fn put(w: &mut World, key: &str, value: &str) -> Option<SentRequest> {
    w.put(key, value);
    w.poll();
    w.requests.pop_front()
}

fn get(w: &mut World, key: &str) -> SentRequest {
    w.get(key);
    w.poll_request()
}

/// Saturates the connection to the key's leader with two writes, and returns their requests.
fn saturate(w: &mut World, key: &str) -> [SentRequest; 2] {
    [put(w, key, &large_value()).expect("sent"), put(w, key, &large_value()).expect("sent on the primary")]
}

fn acknowledge(w: &mut World, request: &[SentRequest]) {
    request.iter().for_each(|request| w.reply_write(request, &[Status::Ok]));
    w.poll();
}

#[test]
fn small_calls_use_one_connection() {
    let w = &mut world();
    for _ in 0..50 {
        let write = put(w, "key", "v").expect("sent");
        let read = get(w, "key");
        w.reply_read(&read, &[found("v", 1)]);
        acknowledge(w, &[write]);
    }
    assert_eq!((conns(w, w.leader("key")).len(), w.session.stats().extra_connects), (1, 0));
}

#[test]
fn read_bypasses_large_writes() {
    let w = &mut world();
    let before = saturate(w, "key");
    assert_eq!(conns(w, before[0].store).len(), 4);
    let read = get(w, "key");
    assert_ne!(read.conn, before[0].conn);
    w.reply_read(&read, &[found("v", 1)]);
    acknowledge(w, &before);
    let write = put(w, "key", &large_value()).expect("sent");
    assert_ne!(write.conn, before[0].conn, "writes must move off the primary connection");
    assert_eq!(get(w, "key").conn, before[0].conn);
}

#[test]
fn reads_with_large_replies_use_several_connections() {
    let w = &mut world();
    for _ in 0..8 {
        let read = get(w, "key");
        w.reply_read(&read, &[found(&large_value(), 1)]);
    }
    assert_eq!(conns(w, w.leader("key")).len(), 1, "sequential reads must not grow the pool");
    let used: BTreeSet<ConnKey> = (0..4).map(|_| get(w, "key").conn).collect();
    assert_eq!(used.len(), 3, "the second read is sent before the extra connections are open");
}

#[test]
fn full_request_window_opens_extra_connections() {
    let w = &mut World::ready_with(|config| config.window_requests = 1);
    let write = put(w, "key", "v").expect("sent");
    assert_ne!(get(w, "key").conn, write.conn);
}

#[test]
fn shard_writes_are_never_in_flight_on_two_connections() {
    let w = &mut World::ready_with(|config| (config.window_bytes, config.attempt_timeout_ms) = (WINDOW_BYTES, 60_000));
    let before = saturate(w, "key");
    assert!(put(w, "key", "v").is_none(), "the write must wait for the earlier writes");
    acknowledge(w, &before[..1]);
    assert!(w.requests.is_empty());
    acknowledge(w, &before[1..]);
    let moved = w.next_request();
    assert_ne!(moved.conn, before[0].conn);
    let next = put(w, "key", "v").expect("sent");
    assert_eq!(next.conn, moved.conn);

    // The same rule applies when the writes move back to the primary connection.
    w.advance_ms(10_001);
    assert_eq!(conns(w, moved.store), [before[0].conn, moved.conn], "a connection with requests must stay open");
    assert!(put(w, "key", "v").is_none());
    acknowledge(w, &[moved, next]);
    assert_eq!(w.next_request().conn, before[0].conn);
}

#[test]
fn shards_are_assigned_connections_round_robin() {
    let w = &mut world();
    let keys = w.keys_with_same_leader();
    let before = saturate(w, &keys[0]);
    acknowledge(w, &before);
    let mut used: BTreeSet<ConnKey> = keys.iter().map(|key| put(w, key, "v").expect("sent").conn).collect();
    used.insert(before[0].conn);
    assert_eq!(used.len(), 3);
}

#[test]
fn idle_extra_connections_are_closed() {
    let w = &mut world();
    let before = saturate(w, "key");
    acknowledge(w, &before);
    w.advance_ms(9_000);
    assert_eq!(conns(w, before[0].store).len(), 4);
    w.advance_ms(1_001);
    assert_eq!(conns(w, before[0].store), [before[0].conn]);
    assert_eq!((get(w, "key").conn, w.session.stats().lost), (before[0].conn, 0));
}

#[test]
fn primary_is_used_when_extra_connects_fail() {
    let w = &mut World::ready_with(|config| (config.window_bytes, config.attempt_timeout_ms) = (WINDOW_BYTES, 60_000));
    let first = put(w, "key", &large_value()).expect("sent");
    w.down.insert(first.store);
    for _ in 0..2 {
        assert_eq!(put(w, "key", "v").map(|request| request.conn), Some(first.conn));
    }
    let stats = w.session.stats();
    assert_eq!(
        (stats.extra_connects, stats.lost, stats.map_refetches),
        (3, 0, 0),
        "each extra connection is tried once"
    );
    w.down.clear();
    w.advance_ms(1_001);
    get(w, "key");
    assert_eq!(conns(w, first.store).len(), 4);
}

#[test]
fn losing_one_connection_closes_the_whole_pool() {
    for which in [0, 2] {
        let w = &mut world();
        let before = saturate(w, "key");
        get(w, "key");
        w.disconnect(conns(w, before[0].store)[which]);
        w.poll();
        assert_eq!((conns(w, before[0].store), w.session.stats().lost), (Vec::new(), 3));
        w.advance_ms(200);
        assert!(w.requests.len() >= 2 && w.requests.iter().all(|request| request.store != before[0].store));
    }
}

#[test]
fn responsive_pool_outlasts_one_timeout_of_a_silent_connection_but_not_two() {
    let w = &mut world();
    let before = saturate(w, "key");
    acknowledge(w, &before);
    let unanswered = put(w, "key", "v").expect("sent");
    for (timeouts, stays_open) in [(1, true), (2, false)] {
        w.advance_ms(500);
        let read = get(w, "key");
        assert_eq!(read.store, unanswered.store);
        assert_ne!(read.conn, unanswered.conn);
        w.reply_read(&read, &[found("v", 1)]);
        w.advance_ms(700);
        assert_eq!(w.session.stats().lost, timeouts);
        assert_eq!(w.open.contains_key(&unanswered.conn), stays_open);

        // The leader has served a later request, so it gets the retry.
        assert!(!stays_open || w.next_request().store == unanswered.store);
    }
}

#[test]
fn writes_stay_on_primary_until_the_pool_is_connected() {
    let w = &mut world();
    let first = put(w, "key", &large_value()).expect("sent");
    w.unresponsive.insert(first.store);
    let second = put(w, "key", &large_value()).expect("sent");
    // Connection keys are sequential, so `newest + 1` is the first extra connection.
    let newest = w.open.keys().chain(&w.closed).max().expect("some").0;
    let accepted =
        Hello { status: HandshakeStatus::Accepted, cluster: w.map.cluster, ..Hello::client(CLIENT, first.store) };
    w.session.opened(w.now, ConnKey(newest + 1), &accepted);
    assert_eq!(put(w, "key", "v").map(|request| request.conn), Some(second.conn));
}

#[test]
fn read_picks_the_least_loaded_connection() {
    let w = &mut World::ready_with(|config| (config.window_bytes, config.connections) = (WINDOW_BYTES, 2));
    let before = saturate(w, "key");
    let lesser = get(w, &long_key_in_same_shard(w, "key"));
    assert_ne!(lesser.conn, before[0].conn);
    assert_eq!(get(w, "key").conn, lesser.conn);
}

/// Returns a key in the same shard that saturates a connection on its own, but is smaller than two large values.
fn long_key_in_same_shard(w: &World, key: &str) -> String {
    (0..)
        .map(|n| format!("{}{n}", large_value()))
        .find(|long| w.shard(long).id == w.shard(key).id)
        .expect("a key matches")
}

#[test]
fn connection_limit_of_one_is_respected() {
    let w = &mut World::ready_with(|config| (config.window_bytes, config.connections) = (WINDOW_BYTES, 1));
    let before = saturate(w, "key");
    assert_eq!((get(w, "key").conn, w.session.stats().extra_connects), (before[0].conn, 0));
}

#[test]
fn silent_node_costs_one_timeout_however_many_stores_it_has() {
    use ringkv_wire::ring::topology::{ClusterMap, NodeInfo, PoolInfo};
    for was_connected in [false, true] {
        let mut w = World::new(|_| {});
        let nodes = Vec::from_iter(w.map.nodes.iter().map(|node| NodeInfo::new(node.id, node.address.clone(), 8)));
        let pool = PoolInfo { id: 1, replicas: 3, shard_bits: 6, eventual: None };
        w.map = ClusterMap::from_members(w.map.cluster, &nodes, &[keyspace(KEYSPACE, "default".into(), 1)], &[pool]);
        w.auto_map_replies = true;
        // Returns the number of gets that took 500 ms or more.
        let slow_gets = |w: &mut World| {
            let is_slow = |key: &usize| {
                let call = w.get(&key.to_string());
                let start_ns = w.now.boot_ns;
                while !w.done.contains_key(&call) {
                    w.poll();
                    match w.requests.pop_front() {
                        Some(request) if !w.unresponsive.contains(&request.store) => w.accept(&request),
                        _ => w.advance_ms(1),
                    }
                }
                w.now.boot_ns - start_ns >= 500_000_000
            };
            (0..200).filter(is_slow).count()
        };
        w.poll();
        assert!(!was_connected || slow_gets(&mut w) == 0);
        w.unresponsive.extend(nodes[1].store_ids());
        assert_eq!(slow_gets(&mut w), 1, "connected: {was_connected}");
    }
}
