//! Checks the rules of PROTOCOL.md §11 that golden bytes do not show: limits, canonical forms and contexts.

use crate::samples::eventual::{clock, context, dot, golden, key, map, request, siblings};
use bytes::Bytes;
use proptest::collection::{btree_map, vec};
use proptest::prelude::*;
use ringkv_wire::codec::WireError;
use ringkv_wire::eventual::Resolve;
use ringkv_wire::eventual::clock::VersionVector;
use ringkv_wire::eventual::context::Context;
use ringkv_wire::eventual::object::{Item, Object, ObjectKey};
use ringkv_wire::eventual::peer::Message;
use ringkv_wire::eventual::request::{Operations, Request, Update};
use ringkv_wire::ids::{ClusterId, KeyspaceId};
use ringkv_wire::limits::{CONTEXT_ACTORS_MAX, EVENTUAL_KEY_BYTES_MAX, OBJECT_BYTES_MAX, OPERATIONS_MAX};
use ringkv_wire::ring::hash::Routing;
use ringkv_wire::ring::topology::{ClusterMap, WatchSetting};

fn reencode(request: &Request) -> Result<Request, WireError> {
    let mut bytes = Vec::new();
    request.encode(&mut bytes);
    Request::decode(bytes.into())
}

#[test]
fn object_hash_matches_its_golden_value() {
    assert_eq!(key().hash_with(&siblings().to_bytes()), 0x04da_4216_9c6c_cdac);
}

#[test]
fn malformed_objects_are_rejected() {
    for (problem, text) in [
        ("unknown type", "05 00 00"),
        ("varint that is not the shortest", "01 8000 00"),
        ("varint above 64 bits", "01 01 0a00000000000000 ffffffffffffffffff02 00"),
        ("count beyond the input", "01 ffffffffffffffffff01 00"),
        ("length beyond the input", "01 CLOCK 01 00 00 ffffffffffffffffff01"),
        ("counter of 0", "01 01 0a00000000000000 00 00"),
        ("repeated actor", "01 02 0a00000000000000 01 0a00000000000000 02 00"),
        ("unsorted actors", "01 02 0b00000000000000 01 0a00000000000000 02 00"),
        ("item of a missing actor", "01 CLOCK 01 02 00 01"),
        ("item with a counter of 0", "01 CLOCK 01 01 05 01"),
        ("repeated item", "01 CLOCK 02 00 00 01 00 00 01"),
        ("unsorted items", "01 CLOCK 02 01 00 01 00 00 01"),
        ("deletion marker among siblings", "01 CLOCK 01 00 00 00"),
        ("deletion marker in a set", "03 CLOCK 01 00 00 00"),
        ("short total", "04 CLOCK 01 00 00 02 01"),
    ] {
        assert!(Object::decode(golden(text).into()).is_err(), "{problem}");
    }
}

#[test]
fn malformed_replication_messages_are_rejected() {
    for (problem, text) in [
        ("unknown kind", "MESSAGE 0f"),
        ("flag of 2", "MESSAGE 03 02"),
        ("empty key", "MESSAGE 01 01 08 eeca542e 00000001 24 SIBLINGS"),
        ("fetch of no leaves", "MESSAGE 0b 0800000000000000 00 00 00 00"),
        ("fetch of leaf 4,096", "MESSAGE 0b 0800000000000000 01 0010 00 00 00"),
        ("fetch of unsorted leaves", "MESSAGE 0b 0800000000000000 02 0200 0100 00 00 00"),
    ] {
        assert!(Message::decode(golden(text).into()).is_err(), "{problem}");
    }
}

#[test]
fn requests_are_accepted_up_to_their_limits() {
    let bytes = |length| Bytes::from(vec![7; length]);
    let update = |update| Operations::Update(vec![("a".into(), update)]);
    let context = |actors| {
        Context::new(ClusterId([1; 16]), KeyspaceId(1), b"a", (0..actors as u64).map(|actor| dot(actor, 1)).collect())
    };
    let limits: [(usize, &dyn Fn(usize) -> Operations); 4] = [
        (OPERATIONS_MAX, &|count| Operations::Get(vec!["a".into(); count])),
        (EVENTUAL_KEY_BYTES_MAX, &|length| Operations::Inspect(vec![bytes(length)])),
        (OBJECT_BYTES_MAX, &|length| update(Update::Add(bytes(length)))),
        (CONTEXT_ACTORS_MAX, &|actors| update(Update::Replace(None, context(actors)))),
    ];
    for (limit, operations) in limits {
        assert!(reencode(&request(operations(limit))) == Ok(request(operations(limit))), "{limit}");
        assert!(reencode(&request(operations(limit + 1))).is_err(), "{limit}");
    }
    assert!(reencode(&request(Operations::Get(Vec::new()))).is_err());
    assert!(reencode(&request(Operations::Get(vec![Bytes::new()]))).is_err());
    for (length, is_valid) in [(0, false), (EVENTUAL_KEY_BYTES_MAX, true), (EVENTUAL_KEY_BYTES_MAX + 1, false)] {
        let key = ObjectKey::new(KeyspaceId(1), &bytes(length));
        assert_eq!(ObjectKey::from_bytes(key.as_bytes().clone()).is_ok(), is_valid, "{length}");
    }
}

#[test]
fn quorum_of_zero_does_not_become_the_default() {
    let zero = Request { quorum: Some(0), ..request(Operations::Get(vec!["a".into()])) };
    assert_eq!(reencode(&zero).map(|request| request.quorum), Ok(Some(u8::MAX)));
}

#[test]
fn context_belongs_to_one_cluster_keyspace_and_key() {
    let cluster = map().cluster;
    assert!(context().belongs_to(cluster, KeyspaceId(1), b"a"));
    assert!(!context().belongs_to(ClusterId([1; 16]), KeyspaceId(1), b"a"));
    assert!(!context().belongs_to(cluster, KeyspaceId(2), b"a"));
    assert!(!context().belongs_to(cluster, KeyspaceId(1), b"b"));
    assert!(Context::none().belongs_to(cluster, KeyspaceId(2), b"b"));
    assert_eq!(Context::new(cluster, KeyspaceId(1), b"a", VersionVector::EMPTY), Context::none());
}

#[test]
fn any_typo_in_a_context_is_detected() {
    let text = context().to_string();
    assert_eq!(golden(&text), golden("CONTEXT"));
    assert_eq!(text.parse::<Context>().map(|context| context.clock().clone()), Ok(clock()));
    let cluster = map().cluster;
    let is_valid = |text: &str| text.parse::<Context>().is_ok_and(|it| it.belongs_to(cluster, KeyspaceId(1), b"a"));
    assert!(is_valid(&text) && is_valid(&text.to_uppercase()) && !is_valid(&format!("{text}00")));
    for at in 0..text.len() {
        assert!(!is_valid(&text[..at]), "{at} characters");
        for typo in "0123456789abcdefg +\u{e9}".chars() {
            let changed = format!("{}{typo}{}", &text[..at], &text[at + 1..]);
            assert_eq!(is_valid(&changed), changed == text, "{changed}");
        }
    }
}

#[test]
fn maps_with_inconsistent_modes_are_rejected() {
    type Change = fn(&mut ClusterMap);
    let cases: [(&str, Change); 5] = [
        ("mode of keyspace", |map| map.keyspaces[0].eventual = None),
        ("mode of keyspace", |map| map.pools[0].eventual = None),
        ("mode of keyspace", |map| map.keyspaces[0].routing = Routing::HashTag),
        ("mode of keyspace", |map| map.keyspaces[0].watch = Some(WatchSetting { since_epoch: 1, retention_ms: 1000 })),
        ("mode of the meta pool", |map| map.pools[0].id = 0),
    ];
    for (expected, change) in cases {
        let mut map = map();
        let mut bytes = Vec::new();
        change(&mut map);
        map.encode(&mut bytes);
        let result = ClusterMap::decode(bytes.into());
        std::assert_matches!(result, Err(WireError::InvalidValue { what, .. }) if what == expected);
    }
}

/// Generates valid objects. Each write puts its dot into the clock, and some writes leave an item.
fn objects() -> impl Strategy<Value = Object> {
    let counter = (any::<u64>(), 0..64u32).prop_map(|(bits, shift)| (bits >> shift).max(1));
    let payload = prop::option::of((any::<u64>(), prop::option::of(vec(any::<u8>(), 0..200))));
    let writes = btree_map((prop_oneof![0..3u64, any::<u64>()], counter), payload, 0..8);
    (prop::sample::select(&Resolve::ALL[..]), writes).prop_map(|(resolve, writes)| {
        let clock = writes.keys().map(|&(actor, counter)| dot(actor, counter)).collect();
        let items = writes.into_iter().filter_map(|((actor, counter), payload)| {
            let (number, value) = payload?;
            let (timestamp, value) = match resolve {
                Resolve::Lww => (number, value),
                Resolve::Counter => (0, Some(number.to_le_bytes().into())),
                Resolve::Siblings | Resolve::Set => (0, Some(value?)),
            };
            Some(Item {
                dot: dot(actor, counter),
                timestamp,
                value: value.map(Bytes::from),
                attempt: 0,
                expiry_ms: None,
            })
        });
        Object { resolve, clock, items: items.collect(), markers: Vec::new() }
    })
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn objects_and_their_contexts_round_trip(object in objects()) {
        let context = Context::new(ClusterId([1; 16]), KeyspaceId(1), b"a", object.clock.clone());
        prop_assert_eq!(context.to_string().parse(), Ok(context));
        prop_assert_eq!(Object::decode(object.to_bytes()), Ok(object));
    }
}
