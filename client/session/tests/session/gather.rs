//! Keys that come one by one, while others are under way.

use crate::world::*;
use ringkv_session::Status;
use ringkv_wire::msg::client::ReadResult;

/// A moment later so many calls about one key come. Gives what is sent then.
fn call(w: &mut World, write: bool, calls: usize) -> Option<Asked> {
    w.now.boot_ns += 10_000;
    for _ in 0..calls {
        let _call = if write { w.put("key", "v") } else { w.get("key") };
    }
    w.turn();
    w.asked.pop_front()
}

fn keys(write: bool, asked: &Asked) -> usize {
    if write { asked.write().1.ops.len() } else { asked.read().keys.len() }
}

fn answer(w: &mut World, write: bool, asked: &Asked) {
    match write {
        true => w.answer_write(asked, &vec![Status::Ok; keys(write, asked)]),
        false => w.answer_read(asked, &vec![ReadResult::Absent; keys(write, asked)]),
    }
}

#[test]
fn behind_many_keys_others_gather_until_the_newest_request_is_answered() {
    for write in [false, true] {
        let w = &mut World::ready();
        let _slow = call(w, write, 20).expect("nothing is before it");
        let newest = call(w, write, 64).expect("so many are worth a request");
        assert!((0..5).all(|_| call(w, write, 1).is_none()));
        assert!(call(w, !write, 1).is_some(), "reads and writes do not wait for each other");
        answer(w, write, &newest);
        assert_eq!(call(w, write, 0).map(|asked| keys(write, &asked)), Some(5));
    }
}

#[test]
fn a_few_callers_wait_for_nobody_however_long_they_go_on() {
    for write in [false, true] {
        let w = &mut World::ready();
        let mut before = call(w, write, 3).expect("nothing is before it");
        for _ in 0..20 {
            let asked = call(w, write, 3).expect("at once");
            answer(w, write, &std::mem::replace(&mut before, asked));
        }
    }
}

#[test]
fn nobody_waits_long_behind_a_slow_request() {
    for (write, most_ms) in [(false, 1), (true, 2)] {
        let w = &mut World::ready();
        call(w, write, 20).expect("nothing is before it");
        assert!(call(w, write, 1).is_none());
        w.pass(most_ms);
        assert_eq!(keys(write, &w.ask()), 1);
    }
}

#[test]
fn keys_of_a_quiet_shard_leave_with_those_of_a_busy_one() {
    let first_asked = |key: &str| {
        let w = &mut World::ready();
        w.get(key);
        w.turn();
        let asked = w.ask();
        (key.to_owned(), asked.store, asked.read().header.shard)
    };
    let places: Vec<_> = (0..40).map(|n| first_asked(&n.to_string())).collect();
    let mut pairs = places.iter().flat_map(|one| places.iter().map(move |other| (one, other)));
    let (busy, quiet) =
        pairs.find(|(one, other)| one.1 == other.1 && one.2 != other.2).expect("eight shards, six stores");
    for (write, turns) in [false, true].into_iter().flat_map(|write| (0..8).map(move |turns| (write, turns))) {
        let w = &mut World::ready();
        // Which shard is looked at first is chance.
        (0..turns).for_each(|_| w.turn());
        for (key, calls, requests) in [(&busy.0, 20, 1), (&quiet.0, 1, 1), (&busy.0, 64, 3)] {
            w.now.boot_ns += 10_000;
            for _ in 0..calls {
                let _call = if write { w.put(key, "v") } else { w.get(key) };
            }
            w.turn();
            assert_eq!(w.asked.len(), requests, "write {write}, after {turns} turns");
        }
    }
}
