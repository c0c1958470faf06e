//! Reads that return only the value of a last-writer-wins key.

use super::*;
use std::num::NonZeroU64;
use std::time::Duration;

fn last_write(keyspace: KeyspaceId) -> EventualCall {
    EventualCall::new(keyspace, bytes("k"), EventualOp::LastWrite)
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
fn other_types_have_no_last_write() {
    let (mut w, _) = world();
    let call = w.start(last_write(SET));
    assert!(matches!(w.done.remove(&call), Some(Completion::Get(Err(Error::WrongMode { .. })))));
}
