//! Reads that return only the value of a last-writer-wins key.

use super::*;
use std::num::NonZeroU64;
use std::time::Duration;

fn last_write(keyspace: KeyspaceId) -> EventualCall {
    EventualCall::new(keyspace, bytes("k"), EventualOp::LastWrite)
}

fn queue_compact(w: &mut World, keyspace: KeyspaceId, key: &str, quorum: u8) -> CallId {
    let mode = GetMode::LastWrite { quorum: Some(quorum) };
    w.session.submit_get(w.now, GetCall { keyspace, key: bytes(key).into(), mode, timeout_ms: None })
}

#[track_caller]
fn value(w: &mut World, call: CallId) -> Option<bytes::Bytes> {
    match w.done.remove(&call) {
        Some(Completion::Get(Ok(found))) => found.map(|found| found.value),
        other => panic!("expected a successful get, got {other:?}"),
    }
}

fn found(value: Option<&str>, expiry_ms: u64) -> OpResult {
    let expiry_ms = NonZeroU64::new(expiry_ms);
    let mut object = Object::new(Resolve::Lww);
    object.clock.add(DOT);
    object.items.push(Item { dot: DOT, timestamp: 1, value: value.map(bytes), attempt: 1, expiry_ms });
    OpResult::Found(object.to_bytes())
}

#[test]
fn only_a_live_value_is_returned() {
    let (mut w, [a, b, _]) = world();
    let milk = |ttl| Some(Value { value: bytes("milk"), version: 0, ttl });
    let cases = [
        (found(Some("milk"), 0), milk(None)),
        (found(Some("milk"), 101), milk(Some(Duration::from_millis(1)))),
        (found(Some("milk"), 100), None),
        (found(None, 0), None),
        (OpResult::Absent, None),
    ];
    let calls = cases.each_ref().map(|_| w.queue(last_write(LWW)));
    let whole = w.start(get("k"));
    w.refuse_at(a, Status::Starting);

    let request = w.request_at(b);
    let results = cases.iter().map(|(result, _)| result.clone()).chain([found(None, 0)]).collect();
    let mut body = Vec::new();
    Reply { header: w.header(Status::Ok), copies: 1, quorum: 1, now_ms: 100, results, timestamp: None }
        .encode(&mut body);
    w.reply(&request, Kind::EventualReply, &body);
    w.poll();
    for (call, (_, expected)) in calls.into_iter().zip(cases) {
        assert_eq!(w.done.remove(&call), Some(Completion::Get(Ok(expected))));
    }
    assert!(w.result(whole).unwrap().object.unwrap().is_tombstone());
}

#[test]
fn compact_gets_return_their_values_with_and_without_a_tombstone_in_the_reply() {
    let large = "v".repeat(Arena::COPY_BYTES_MAX + 1);
    for missing in [OpResult::Absent, found(None, 0)] {
        let (mut w, _) = world();
        let calls = ["a", "b", "c"].map(|key| queue_compact(&mut w, LWW, key, 1));
        let request = w.poll_request();
        assert_eq!(keys(&request), ["a", "b", "c"]);
        w.answer(&request, (1, 1), vec![found(Some("milk"), 0), found(Some(&large), 0), missing]);
        assert_eq!(calls.map(|call| value(&mut w, call)), [Some(bytes("milk")), Some(bytes(&large)), None]);
        assert_eq!(w.session.queue_depths().bytes, 0);
    }
}

#[test]
fn compact_get_fails_over_with_its_key_and_quorum() {
    let (mut w, [a, b, _]) = world();
    let call = queue_compact(&mut w, LWW, "k", 1);
    w.poll();
    w.refuse_at(a, Status::Starting);
    let retry = w.request_at(b);
    assert_eq!(keys(&retry), ["k"]);
    assert_eq!(decode(&retry).quorum, Some(1));
    w.answer(&retry, (1, 1), vec![found(Some("milk"), 0)]);
    assert_eq!(value(&mut w, call), Some(bytes("milk")));
}

#[test]
fn compact_get_waits_for_the_first_map() {
    let mut w = unpolled_world(0);
    let call = queue_compact(&mut w, LWW, "k", 1);
    let request = w.poll_request();
    w.serve(&request, (1, 1));
    assert_eq!(value(&mut w, call), None);
}

#[test]
fn invalid_compact_get_fails_like_a_general_one() {
    let (mut w, _) = world();
    let long = "k".repeat(ringkv_wire::limits::EVENTUAL_KEY_BYTES_MAX + 1);
    let strong = crate::world::KEYSPACE;
    let cases = [(SET, "k", 1), (strong, "k", 1), (LWW, "", 1), (LWW, &long[..], 1), (LWW, "k", 0), (LWW, "k", 4)];
    for (keyspace, key, quorum) in cases {
        let compact = queue_compact(&mut w, keyspace, key, quorum);
        let general = w.start(*EventualCall::last_write(keyspace, key.as_bytes(), Some(quorum)));
        assert!(matches!(w.done[&compact], Completion::Get(Err(_))));
        assert_eq!(w.done[&compact], w.done[&general]);
    }
}

#[test]
fn other_types_have_no_last_write() {
    let (mut w, _) = world();
    let call = w.start(last_write(SET));
    assert!(matches!(w.done.remove(&call), Some(Completion::Get(Err(Error::WrongMode { .. })))));
}
