//! Tests of the outcome that a failed call reports: applied, not applied or unknown.

use crate::world::*;
use bytes::Bytes;
use ringkv_session::{Advice, Cause, Command, Completion, Error, Outcome, Status, WriteAck};
use ringkv_wire::frame::Kind;
use ringkv_wire::limits;
use ringkv_wire::msg::client::ReadResult;

#[test]
fn sent_write_past_deadline_has_unknown_outcome() {
    let mut w = World::ready();
    let call = w.put("key", "10");
    w.poll();
    w.requests.clear();
    w.advance_ms(10_001);
    let error = w.write_result(call).expect_err("no store replied");
    assert_eq!((error.outcome(), error.advice()), (Outcome::Unknown, Advice::VerifyByRead));
    let failure = error.failure().expect("a deadline error has details");
    assert!(failure.attempts > 3, "{failure:?}");
    assert_eq!(failure.shard, w.map.shard_of(KEYSPACE, b"key").map(|s| s.id));
    let stats = w.session.stats();
    assert_eq!((stats.unknown, stats.redirects), (1, 0));
    assert!(stats.retries >= 3 && stats.lost >= 3, "{stats:?}");
    // The expired write is never sent again, and the first open sequence number moves past it.
    w.requests.clear();
    w.advance_ms(3_000);
    assert!(w.requests.is_empty());
    w.put("key", "11");
    w.advance_ms(1_000);
    let (_, ops) = w.next_request().write();
    assert_eq!((ops.first_open_seq, ops.ops[0].seq, ops.ops.len()), (2, 2, 1));
}

#[test]
fn always_rejected_write_is_not_applied() {
    let mut w = World::ready();
    let call = w.put("key", "10");
    for _ in 0..2_000 {
        w.poll();
        while let Some(request) = w.requests.pop_front() {
            w.reject(&request, Status::Busy, None);
        }
        w.advance_ms(10);
    }
    let error = w.write_result(call).expect_err("every attempt was rejected");
    assert_eq!((error.outcome(), error.advice()), (Outcome::NotApplied, Advice::Retry));
    assert_eq!(error.failure().map(|f| f.cause), Some(Cause::Replied(Status::Busy)));
    assert!(error.failure().is_some_and(|f| f.attempts < 300), "{error}");
    assert_eq!(w.session.stats().unknown, 0);
}

#[test]
fn write_at_a_size_limit_is_not_repeated_and_counts_as_not_applied_only_without_a_lost_attempt() {
    for (loses_first, outcome) in [(false, Outcome::NotApplied), (true, Outcome::Unknown)] {
        let mut w = World::ready();
        let (call, mut request) = w.send_put();
        if loses_first {
            w.reject(&request, Status::Unknown, None);
            request = w.request_after_ms(200);
        }
        w.reject(&request, Status::OverLimit, None);
        w.poll();
        let error = w.write_result(call).expect_err("the refusal is final");
        assert_eq!((error.status(), error.outcome()), (Some(Status::OverLimit), outcome));
    }
}

/// A store with a full disk or full memtables still serves reads, so the write backoff must not apply to them.
#[test]
fn rejected_writes_do_not_delay_reads() {
    let mut w = World::ready();
    w.put("key", "10");
    for _ in 0..10 {
        let request = w.poll_request();
        w.reject(&request, Status::DiskFull, None);
        let read = w.get("key");
        let request = w.poll_request();
        assert_eq!(request.kind, Kind::Read, "only the write must back off");
        w.reply_read(&request, &[ReadResult::Absent]);
        w.poll();
        assert_eq!(w.get_result(read), Ok(None));
        assert!(w.requests.is_empty(), "{:?}", w.requests);
        while w.requests.is_empty() {
            w.advance_ms(1);
        }
    }
}

#[test]
fn write_with_no_reachable_store_is_not_applied() {
    let mut w = World::ready();
    let replicas = w.replicas("key");
    w.down.extend(replicas);
    w.disconnect_where(|_| true);
    let call = w.put("key", "10");
    w.advance_ms(10_001);
    let error = w.write_result(call).expect_err("all replicas are down");
    assert_eq!(error.outcome(), Outcome::NotApplied);
    assert_eq!(error.failure().map(|f| (f.attempts, f.cause)), Some((0, Cause::NotSent)));
}

#[test]
fn first_write_to_a_shard_outlasts_a_lost_reply_once_the_wall_clock_has_proved_wrong() {
    let mut w = World::ready();
    let [first, second] = w.keys_with_same_leader();
    w.log_time_lead_ms = 3_600_000;
    w.put(&first, "1");
    let request = w.poll_request();
    w.reply_write(&request, &[Status::ExpiryWindow]);
    let request = w.poll_request();
    w.accept(&request);
    let call = w.put(&second, "2");
    let request = w.poll_request();
    w.disconnect(request.conn);
    w.poll();
    let request = w.request_after_ms(200);
    w.reply_write(&request, &[Status::ExpiryWindow]);
    let request = w.poll_request();
    assert!(request.write().1.ops[0].expiry_ms > w.now.wall_ms + w.log_time_lead_ms);
    w.complete_write(&request, call);
}

#[test]
fn very_first_write_outlasts_a_lost_reply_if_the_hello_shows_a_wrong_wall_clock() {
    let mut w = World::ready();
    w.log_time_lead_ms = 3_600_000;
    w.hello_time_ms = w.now.wall_ms + w.log_time_lead_ms;
    w.disconnect_where(|_| true);
    w.advance_ms(1_000);
    let (call, request) = w.send_put();
    w.disconnect(request.conn);
    w.poll();
    let request = w.request_after_ms(200);
    w.reply_write(&request, &[Status::ExpiryWindow]);
    let request = w.poll_request();
    w.complete_write(&request, call);
}

#[test]
fn expiry_is_renewed_only_if_all_attempts_were_rejected() {
    let mut w = World::ready();
    let (call, request) = w.send_put();
    w.now.wall_ms += 500_000;
    w.reply_write(&request, &[Status::ExpiryWindow]);
    let request = w.poll_request();
    let op = request.write().1.ops[0].clone();
    assert_eq!((op.seq, op.expiry_ms), (1, w.now.wall_ms + 60_000), "only the expiry time must change");
    // Losing the connection leaves this attempt's outcome unknown, so the token must not change again.
    w.disconnect(request.conn);
    w.poll();
    let request = w.request_after_ms(200);
    assert_eq!(request.write().1.ops[0], op);
    // The token has not expired. It may only be ahead of a new leader's log time, so the write is retried.
    w.reply_write(&request, &[Status::ExpiryWindow]);
    let request = w.request_after_ms(200);
    assert_eq!(request.write().1.ops[0], op);
    w.now.wall_ms += 100_000;
    w.reply_write(&request, &[Status::ExpiryWindow]);
    w.poll();
    let error = w.write_result(call).expect_err("the token expired");
    assert_eq!(error.outcome(), Outcome::Unknown);
}

#[test]
fn rejection_after_ambiguous_attempt_has_unknown_outcome() {
    for status in [Status::StaleSequence, Status::TooLarge, Status::Malformed] {
        let mut w = World::ready();
        let (call, request) = w.send_put();
        w.reply_write(&request, &[Status::Unknown]);
        w.poll();
        let request = w.request_after_ms(200);
        w.reply_write(&request, &[status]);
        w.poll();
        assert_eq!(w.write_result(call).map_err(|e| e.outcome()), Err(Outcome::Unknown), "{status:?}");
    }
    let mut w = World::ready();
    let (call, request) = w.send_put();
    w.reply_write(&request, &[Status::TooLarge]);
    w.poll();
    let error = w.write_result(call).expect_err("rejected");
    assert_eq!((error.outcome(), error.advice()), (Outcome::NotApplied, Advice::FixRequest));
}

#[test]
fn evicted_result_counts_as_applied() {
    let mut w = World::ready();
    let (call, request) = w.send_put();
    w.reply_write(&request, &[Status::ResultEvicted]);
    w.poll();
    assert_eq!(w.write_result(call).map_err(|e| (e.outcome(), e.advice())), Err((Outcome::Applied, Advice::Proceed)));
}

#[test]
fn limits_are_checked_before_anything_is_sent() {
    let mut w = World::ready();
    let long_key = Bytes::from(vec![0; limits::KEY_BYTES_MAX + 1]);
    let long_value = Bytes::from(vec![0; limits::VALUE_BYTES_MAX + 1]);
    let empty = w.get("");
    let key = w.submit(Command::Get { keyspace: KEYSPACE, key: long_key.clone() });
    let value = w.submit(Command::Put { keyspace: KEYSPACE, key: bytes("k"), value: long_value });
    let unknown_keyspace = w.submit(Command::Get { keyspace: ringkv_session::KeyspaceId(77), key: bytes("k") });
    let pairs = vec![(bytes("ok"), bytes("1")), (long_key, bytes("2"))];
    let many = w.submit(Command::PutMany { keyspace: KEYSPACE, pairs });
    w.poll();
    assert_eq!(w.get_result(empty), Err(Error::KeySize { bytes: 0 }));
    assert_eq!(w.get_result(key), Err(Error::KeySize { bytes: 65_536 }));
    assert_eq!(w.write_result(value), Err(Error::ValueSize { bytes: (16 << 20) + 1 }));
    assert!(matches!(w.get_result(unknown_keyspace), Err(Error::NoKeyspace(_))));
    let sent: Vec<_> = std::mem::take(&mut w.requests).into_iter().filter(|a| a.kind != Kind::Map).collect();
    assert_eq!(sent.len(), 1, "only the valid key must be sent");
    w.reply_write(&sent[0], &[Status::Ok]);
    w.poll();
    let Some(Completion::WriteMany(results)) = w.done.remove(&many) else { panic!("call did not complete") };
    assert_eq!(results, [Ok(WriteAck { version: 100 }), Err(Error::KeySize { bytes: 65_536 })]);
}

#[test]
fn operations_in_one_reply_get_separate_results() {
    let mut w = World::ready();
    let pairs = (0..3).map(|_| (bytes("key"), bytes("v"))).collect();
    let call = w.submit(Command::PutMany { keyspace: KEYSPACE, pairs });
    let request = w.poll_request();
    w.reply_write(&request, &[Status::Ok, Status::Busy, Status::TooLarge]);
    w.poll();
    let request = w.request_after_ms(100);
    let ops = request.write().1;
    assert_eq!((ops.ops.len(), ops.ops[0].seq, ops.first_open_seq), (1, 2, 2), "only the busy write is retried");
    w.reply_write(&request, &[Status::Ok]);
    w.poll();
    let Some(Completion::WriteMany(results)) = w.done.remove(&call) else { panic!("call did not complete") };
    assert!(results[0].is_ok() && results[1].is_ok());
    assert!(matches!(&results[2], Err(Error::Rejected(f)) if f.cause == Cause::Replied(Status::TooLarge)));
}

#[test]
fn pending_bytes_are_bounded() {
    let mut w = World::new(|c| c.pending_bytes_max = 1_000);
    let a = w.put("a", "small");
    let b = w.submit(put_large(1_000));
    w.poll();
    assert!(matches!(w.write_result(b), Err(Error::Overloaded { limit: 1_000, .. })));
    assert!(!w.done.contains_key(&a));
    // A size error takes precedence over `Overloaded`, because a retry could not fix it.
    let large = w.submit(put_large((16 << 20) + 1));
    let keys = [Vec::new(), vec![b'k'; 1_000]].iter().collect();
    let many = w.submit(Command::GetMany { keyspace: KEYSPACE, keys });
    w.poll();
    assert_eq!(w.write_result(large), Err(Error::ValueSize { bytes: (16 << 20) + 1 }));
    let Some(Completion::GetMany(results)) = w.done.remove(&many) else { panic!("call did not complete") };
    assert_eq!(results.get(0), Some(Err(&Error::KeySize { bytes: 0 })));
    assert!(matches!(results.get(1), Some(Err(Error::Overloaded { .. }))));
    w.session.cancel(a);
    let c = w.submit(put_large(500));
    w.poll();
    assert!(!w.done.contains_key(&c), "cancelling must free capacity");
    let depths = w.session.queue_depths();
    assert_eq!((depths.calls, depths.waiting_keys, depths.queued_keys), (1, 1, 1), "the key waits for a map");
    assert!((500..=1_000).contains(&depths.bytes), "{depths:?}");
    w.session.cancel(c);
    let alone = w.submit(put_large(5_000));
    w.poll();
    assert!(!w.done.contains_key(&alone), "a single call may exceed the limit");
}

fn put_large(length: usize) -> Command {
    Command::Put { keyspace: KEYSPACE, key: bytes("k"), value: Bytes::from(vec![0; length]) }
}

#[test]
fn close_fails_all_pending_calls() {
    let mut w = World::ready();
    let sent = w.put("key", "10");
    w.poll();
    let queued = w.put("key", "11");
    let read = w.get("key");
    w.session.close();
    w.poll();
    assert_eq!(w.write_result(sent), Err(Error::Closed { outcome: Outcome::Unknown }));
    assert_eq!(w.write_result(queued), Err(Error::Closed { outcome: Outcome::NotApplied }));
    assert_eq!(w.get_result(read), Err(Error::Closed { outcome: Outcome::NotApplied }));
}

#[test]
fn write_with_an_expiry_carries_it_in_log_time_and_is_not_sent_after_it() {
    let mut w = World::ready();
    let expiry_ns = std::num::NonZeroU64::new(w.now.boot_ns + 3_000_000_000);
    let put = || Command::Put { keyspace: KEYSPACE, key: bytes("key"), value: bytes("1") };
    let call = || ringkv_session::Call { expiry_ns, ..ringkv_session::Call::new(put()) };
    w.session.submit(w.now, call());
    let request = w.poll_request();
    assert_eq!(request.write().1.ops[0].expiry_ms, 0, "the client's wall clock must not decide");
    w.now.wall_ms -= 20_000;
    w.reply_write(&request, &[Status::ExpiryWindow]);
    let request = w.poll_request();
    assert_eq!(request.write().1.ops[0].expiry_ms, w.now.wall_ms + 3_000);
    w.reply_write(&request, &[Status::Ok]);
    w.poll();
    // The process pauses between reading its lock's TTL and submitting the write.
    w.now.boot_ns += 4_000_000_000;
    let late = w.session.submit(w.now, call());
    w.poll();
    assert!(w.take_request(Kind::Write).is_none());
    assert_eq!(w.write_result(late).expect_err("the call has expired").outcome(), Outcome::NotApplied);
}
