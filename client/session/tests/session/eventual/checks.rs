//! The checks that fail a call before anything is sent.

use super::*;
use crate::world::KEYSPACE;
use ringkv_session::scan::{ScanMerge, ScanSpec};
use ringkv_session::watch::Watcher;
use ringkv_wire::limits::{EVENTUAL_KEY_BYTES_MAX, OBJECT_BYTES_MAX};

#[test]
fn invalid_calls_fail_without_a_request() {
    let (mut w, _) = world();
    let context = Context::new(w.map.cluster, SIBLINGS, b"a", [DOT].into_iter().collect());
    let wrong_mode = |name: &str, resolve| Error::WrongMode { keyspace: name.into(), resolve };
    let long_key = "k".repeat(EVENTUAL_KEY_BYTES_MAX + 1);
    let long_value = "v".repeat(OBJECT_BYTES_MAX + 1);
    let shard = w.eventual_shard().id;
    let cases = [
        (EventualCall { quorum: Some(0), ..get("a") }, Error::BadQuorum { wanted: 0, replicas: 3 }),
        (EventualCall { quorum: Some(4), ..put("a", "v") }, Error::BadQuorum { wanted: 4, replicas: 3 }),
        (get(""), Error::EventualKeySize { bytes: 0 }),
        (get(&long_key), Error::EventualKeySize { bytes: long_key.len() }),
        (put("a", &long_value), Error::EventualValueSize { bytes: long_value.len() }),
        (update(SIBLINGS, "b", Update::Replace(None, context.clone())), Error::BadContext),
        (update(SET, "a", Update::Remove(bytes("e"), context)), Error::BadContext),
        (update(SET, "a", Update::Increment(1)), wrong_mode("my-set", Some(Resolve::Set))),
        (EventualCall { keyspace: KEYSPACE, ..get("a") }, wrong_mode("default", None)),
        (EventualCall { keyspace: KeyspaceId(9), ..get("a") }, Error::NoKeyspace("number 9".into())),
        (EventualCall { via: Some(NodeId(9)), ..put("a", "v") }, Error::NoReplica { node: NodeId(9), shard }),
    ];
    for (call, expected) in cases {
        let call = w.start(call);
        let error = w.result(call).unwrap_err();
        assert_eq!((error.outcome(), error.advice()), (Outcome::NotApplied, Advice::FixRequest), "{error}");
        assert_eq!(error, expected);
    }
    assert!(w.requests.is_empty());
}

#[test]
fn strong_calls_name_the_right_call_and_send_nothing() {
    let expected = Error::WrongMode { keyspace: "my-lww".into(), resolve: Some(Resolve::Lww) };
    assert!(expected.to_string().contains(r#"client.lww("my-lww")"#));
    let step = |key| Step { key: bytes(key), action: Action::Increment(1), ttl: TtlChange::Keep };
    let two_keys = ringkv_wire::command::Command { conditions: Vec::new(), steps: vec![step("a"), step("b")] };
    let keyspace = LWW;
    let key = bytes("a");
    let value = bytes("v");
    let commands = [
        Command::Get { keyspace, key: key.clone() },
        Command::GetMany { keyspace, keys: key.clone().into() },
        Command::Put { keyspace, key: key.clone(), value: value.clone() },
        Command::PutMany { keyspace, pairs: vec![(key.clone(), value)] },
        Command::Delete { keyspace, key },
        Command::Atomic { keyspace, command: two_keys },
    ];
    // The first round of calls waits for the map, and the second finds it.
    let mut w = unpolled_world(0);
    for _ in 0..2 {
        let calls = commands.clone().map(|command| w.submit(command));
        w.poll();
        for call in calls {
            let error = match w.done.remove(&call).unwrap() {
                Completion::Get(result) => result.unwrap_err(),
                Completion::GetMany(results) => results.into_iter().next().unwrap().unwrap_err(),
                Completion::Write(result) => result.unwrap_err(),
                Completion::WriteMany(mut results) => results.remove(0).unwrap_err(),
                Completion::Atomic(result) => result.unwrap_err(),
                other => panic!("unexpected {other:?}"),
            };
            assert_eq!(error, expected);
        }
    }
    assert!(w.requests.is_empty());
    assert_eq!(ScanMerge::new(&w.map, LWW, ScanSpec::new(KeyRange::all())).err(), Some(expected.clone()));
    assert_eq!(Watcher::new(&w.map, LWW, KeyRange::all()).err(), Some(expected));
}

#[test]
fn read_returns_a_context_that_its_key_accepts() {
    let (mut w, [a, ..]) = world();
    let items = vec![Item { dot: DOT, timestamp: 0, value: Some(bytes("milk")), attempt: 0, expiry_ms: None }];
    let object = Object {
        resolve: Resolve::Siblings,
        clock: [DOT].into_iter().collect(),
        items: items.into(),
        markers: Vec::new(),
    };
    let call = w.start(EventualCall { keyspace: SIBLINGS, ..get("cart") });
    let request = w.request_at(a);
    w.answer(&request, (2, 2), vec![OpResult::Found(object.to_bytes())]);
    let reply = w.result(call).unwrap();
    assert_eq!((reply.context.clock(), reply.object.as_ref()), (&object.clock, Some(&object)));
    let call = w.start(update(SIBLINGS, "cart", Update::Replace(None, reply.context)));
    w.serve_at(a);
    assert_eq!(w.result(call).unwrap().dot, Some(DOT));
    assert_eq!(w.session.stats().stages.keys, 2);
}
