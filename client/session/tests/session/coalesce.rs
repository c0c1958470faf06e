//! Tests of request coalescing, with keys that arrive while other requests are in flight.

use crate::world::*;
use ringkv_session::{GetCall, GetMode};

/// Advances time by 10 µs, submits `calls` calls for one key, and returns the request that is sent, if any.
fn call(w: &mut World, write: bool, calls: usize) -> Option<SentRequest> {
    w.now.boot_ns += 10_000;
    for _ in 0..calls {
        let _call = if write { w.put("key", "v") } else { w.get("key") };
    }
    w.poll();
    w.requests.pop_front()
}

fn keys(write: bool, request: &SentRequest) -> usize {
    if write { request.write().1.ops.len() } else { request.read().keys.len() }
}

/// Returns a session whose requests for `key` have taken these round trips, in µs, while a read of another store waits.
fn measured(key: &str, round_trips_us: &[u64]) -> World {
    let mut w = World::ready();
    let elsewhere = (0..).map(|n| format!("k{n}")).find(|other| w.leader(other) != w.leader(key)).expect("a key");
    w.get(&elsewhere);
    let waiting = w.poll_request();
    for write in [false, true] {
        for round_trip_us in round_trips_us {
            let _call = if write { w.put(key, "v") } else { w.get(key) };
            let request = w.poll_request();
            // Each reply reports 2 ms in the store, which do not count for a read.
            w.now.boot_ns += (round_trip_us + if write { 0 } else { 2_000 }) * 1_000;
            w.accept(&request);
        }
    }
    w.accept(&waiting);
    w.poll();
    w.done.clear();
    w
}

/// Returns a session that has measured a queueing delay of 100 µs at the leader of `key`.
fn loaded(key: &str) -> World {
    measured(key, &[100, 200])
}

#[test]
fn keys_coalesce_until_the_newest_request_completes() {
    for write in [false, true] {
        let w = &mut loaded("key");
        let _slow = call(w, write, 20).expect("the first request is not delayed");
        let newest = call(w, write, 64).expect("a full batch is not delayed");
        assert!((0..5).all(|_| call(w, write, 1).is_none()));
        assert!(call(w, !write, 1).is_some(), "reads and writes must coalesce independently");
        w.accept(&newest);
        assert_eq!(call(w, write, 0).map(|request| keys(write, &request)), Some(5));
    }
}

#[test]
fn light_load_is_never_delayed() {
    for write in [false, true] {
        let w = &mut loaded("key");
        let mut before = call(w, write, 3).expect("the first request is not delayed");
        for _ in 0..20 {
            let request = call(w, write, 3).expect("a light load is not delayed");
            w.accept(&std::mem::replace(&mut before, request));
        }
    }
}

#[test]
fn coalescing_delay_follows_a_standing_queue_and_not_the_distance_or_a_stall() {
    let standing = [1_000, 9_000, 9_000, 9_000, 9_000];
    for (round_trips_us, hold_ms) in [(&standing[..], 32), (&[50_000; 3], 0), (&[1_000, 200_000], 4)] {
        for write in [false, true] {
            let w = &mut measured("key", round_trips_us);
            call(w, write, 20).expect("the first request is not delayed");
            let mut request = call(w, write, 1);
            let mut held_ms = 0;
            while request.is_none() {
                held_ms += 1;
                w.advance_ms(1);
                request = w.requests.pop_front();
            }
            assert_eq!(held_ms, hold_ms, "{round_trips_us:?}");
        }
    }
}

#[test]
fn quiet_shard_keys_are_sent_with_a_busy_shard() {
    let [busy, quiet] = World::ready().keys_with_same_leader();
    for (write, polls) in [false, true].into_iter().flat_map(|write| (0..8).map(move |polls| (write, polls))) {
        let w = &mut loaded(&busy);
        // Extra polls advance the RNG, which varies the order in which shards are visited.
        (0..polls).for_each(|_| w.poll());
        for (key, calls, requests) in [(&busy, 20, 1), (&quiet, 1, 1), (&busy, 64, 3)] {
            w.now.boot_ns += 10_000;
            for _ in 0..calls {
                let _call = if write { w.put(key, "v") } else { w.get(key) };
            }
            w.poll();
            assert_eq!(w.requests.len(), requests, "write {write}, after {polls} polls");
        }
    }
}

#[test]
fn paced_polls_deliver_very_many_results_in_portions_and_in_order() {
    let w = &mut World::ready();
    let calls = Vec::from_iter((0..1_000).map(|_| w.get("key")));
    w.poll();
    std::mem::take(&mut w.requests).iter().for_each(|part| w.accept(part));
    let mut actions = ringkv_session::Actions::default();
    for delivered in [256, 512, 768] {
        assert!(w.session.poll_paced(w.now, 0, &mut actions));
        assert_eq!(actions.done.len(), delivered);
        assert_eq!(w.session.next_deadline_ns(), 0, "the driver must not sleep");
    }
    assert!(!w.session.poll_paced(w.now, 0, &mut actions));
    assert_eq!(Vec::from_iter(actions.done.iter().map(|(call, _)| *call)), calls);
}

#[test]
fn many_readers_of_one_store_alternate_in_two_requests() {
    let keys = World::ready().keys_with_same_leader();
    let w = &mut loaded(&keys[0]);
    let send = |w: &mut World, callers: usize| {
        w.now.boot_ns += 10_000;
        for caller in 0..callers {
            let key = bytes(&keys[caller % 2]).into();
            w.session
                .submit_get(w.now, GetCall { keyspace: KEYSPACE, key, mode: GetMode::Strong(None), timeout_ms: None });
        }
        w.poll();
        // A request that waits behind another measures a queueing delay.
        w.now.boot_ns += 2_100_000;
        std::mem::take(&mut w.requests)
    };
    let early_results = |w: &mut World| {
        let mut done = Vec::new();
        w.session.drain_completions(0, &mut done);
        done.len()
    };
    send(w, 200).iter().for_each(|part| w.accept(part));
    assert_eq!(early_results(w), 100);
    let mut older = send(w, 100);
    assert_eq!(w.done.len(), 100, "the poll delivers the other results");
    for _ in 0..3 {
        let newer = send(w, 100);
        assert_eq!(Vec::from_iter(newer.iter().map(|part| part.read().keys.len())), [50, 50], "no key is held");
        older.iter().for_each(|part| w.accept(part));
        assert_eq!(early_results(w), 100);
        older = newer;
    }
    assert!(send(w, 40).is_empty(), "fewer keys still coalesce");
}
