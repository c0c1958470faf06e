//! Keys that come one by one, while others are under way.

use crate::world::*;
use ringkv_session::Status;
use ringkv_wire::msg::client::ReadResult;

/// A moment later so many calls about one key come. Gives what is sent then.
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

fn reply(w: &mut World, write: bool, request: &SentRequest) {
    match write {
        true => w.reply_write(request, &vec![Status::Ok; keys(write, request)]),
        false => w.reply_read(request, &vec![ReadResult::Absent; keys(write, request)]),
    }
}

#[test]
fn keys_coalesce_until_the_newest_request_completes() {
    for write in [false, true] {
        let w = &mut World::ready();
        let _slow = call(w, write, 20).expect("nothing is before it");
        let newest = call(w, write, 64).expect("so many are worth a request");
        assert!((0..5).all(|_| call(w, write, 1).is_none()));
        assert!(call(w, !write, 1).is_some(), "reads and writes do not wait for each other");
        reply(w, write, &newest);
        assert_eq!(call(w, write, 0).map(|request| keys(write, &request)), Some(5));
    }
}

#[test]
fn light_load_is_never_delayed() {
    for write in [false, true] {
        let w = &mut World::ready();
        let mut before = call(w, write, 3).expect("nothing is before it");
        for _ in 0..20 {
            let request = call(w, write, 3).expect("at once");
            reply(w, write, &std::mem::replace(&mut before, request));
        }
    }
}

#[test]
fn coalescing_delay_is_bounded() {
    for (write, max_ms) in [(false, 1), (true, 2)] {
        let w = &mut World::ready();
        call(w, write, 20).expect("nothing is before it");
        assert!(call(w, write, 1).is_none());
        w.advance_ms(max_ms);
        assert_eq!(keys(write, &w.next_request()), 1);
    }
}

#[test]
fn quiet_shard_keys_are_sent_with_a_busy_shard() {
    let route_of = |key: &str| {
        let w = &mut World::ready();
        w.get(key);
        w.poll();
        let request = w.next_request();
        (key.to_owned(), request.store, request.read().header.shard)
    };
    let routes: Vec<_> = (0..40).map(|n| route_of(&n.to_string())).collect();
    let mut pairs = routes.iter().flat_map(|one| routes.iter().map(move |other| (one, other)));
    let (busy, quiet) =
        pairs.find(|(one, other)| one.1 == other.1 && one.2 != other.2).expect("eight shards, six stores");
    for (write, polls) in [false, true].into_iter().flat_map(|write| (0..8).map(move |polls| (write, polls))) {
        let w = &mut World::ready();
        // Which shard is looked at first is chance.
        (0..polls).for_each(|_| w.poll());
        for (key, calls, requests) in [(&busy.0, 20, 1), (&quiet.0, 1, 1), (&busy.0, 64, 3)] {
            w.now.boot_ns += 10_000;
            for _ in 0..calls {
                let _call = if write { w.put(key, "v") } else { w.get(key) };
            }
            w.poll();
            assert_eq!(w.requests.len(), requests, "write {write}, after {polls} turns");
        }
    }
}
