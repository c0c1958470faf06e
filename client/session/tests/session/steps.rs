//! Scripted tests of routing, batching, redirects and retries.

use crate::world::*;
use bytes::Bytes;
use ringkv_session::{Call, Cause, Command, Completion, ReadLevel, Status, Value, WriteAck};
use ringkv_wire::entry::OpKind;
use ringkv_wire::frame::{self, Kind};
use ringkv_wire::limits;
use ringkv_wire::msg::client::ReadResult;
use ringkv_wire::msg::query::{Query, QueryKind};

#[test]
fn a_put_goes_to_the_leader_of_its_shard() {
    let mut w = World::ready();
    let (call, request) = w.send_put();
    assert_eq!(request.store, w.leader("key"));
    let (header, ops) = request.write();
    assert_eq!(Some(header.shard), w.map.shard_of(KEYSPACE, b"key").map(|s| s.id));
    assert_eq!((header.attempt, header.epoch, header.deadline_ms), (0, 1, 1000));
    assert_eq!((ops.client, ops.first_open_seq), (CLIENT, 1));
    let op = &ops.ops[0];
    assert_eq!((op.seq, op.kind, &op.key[..], &op.value[..]), (1, OpKind::Put, &b"key"[..], &b"10"[..]));
    assert_eq!(op.expiry_ms, w.now.wall_ms + 60_000, "the first expiry must use the local wall clock");
    w.reply_write(&request, &[Status::Ok]);
    w.poll();
    assert_eq!(w.write_result(call), Ok(WriteAck { version: 100 }));

    let call = w.submit(Command::Delete { keyspace: KEYSPACE, key: bytes("key") });
    let request = w.poll_request();
    let (_, ops) = request.write();
    assert_eq!((ops.ops[0].seq, ops.first_open_seq, ops.ops[0].kind), (2, 2, OpKind::Delete));
    w.complete_write(&request, call);
}

#[test]
fn get_returns_value_or_none() {
    let mut w = World::ready();
    let a = w.get("a");
    let b = w.get("b");
    let c = w.session.submit(w.now, Call { level: Some(ReadLevel::ReadIndex), ..Call::new(get("c")) });
    w.poll();
    for _ in 0..w.requests.len() {
        let request = w.next_request();
        let read = request.read();
        let wanted = |key: &[u8]| if key == b"c" { ReadLevel::ReadIndex } else { ReadLevel::Linearizable };
        assert!(read.keys.iter().all(|(_, key)| read.level == wanted(key)), "read levels must not be mixed");
        let results: Vec<ReadResult> =
            read.keys.iter().map(|(_, k)| if k == b"a" { found("1", 7) } else { ReadResult::Absent }).collect();
        w.reply_read(&request, &results);
    }
    w.poll();
    assert_eq!(w.get_result(a), Ok(Some(Value { value: bytes("1"), version: 7, ttl: None })));
    assert_eq!(w.get_result(b), Ok(None));
    assert_eq!(w.get_result(c), Ok(None));
}

fn get(key: &str) -> Command {
    Command::Get { keyspace: KEYSPACE, key: bytes(key) }
}

#[test]
fn concurrent_calls_share_a_request() {
    let mut w = World::ready();
    let calls: Vec<_> = (0..100).map(|i| w.put(&format!("key{i}"), "v")).collect();
    w.poll();
    assert_eq!(w.requests.len(), w.map.shards.len(), "one request per shard");
    let mut ops = 0;
    while let Some(request) = w.requests.pop_front() {
        ops += request.write().1.ops.len();
        w.accept(&request);
    }
    assert_eq!(ops, 100);
    w.poll();
    assert!(calls.into_iter().all(|call| w.write_result(call).is_ok()));
}

#[test]
fn keys_are_batched_while_the_window_is_full() {
    let mut w = World::ready();
    for _ in 0..10 {
        w.put("key", "v");
        w.poll();
    }
    assert_eq!(w.requests.len(), 4);
    let first = w.next_request();
    w.reply_write(&first, &[Status::Ok]);
    w.poll();
    let sizes: Vec<usize> = w.requests.iter().map(|a| a.write().1.ops.len()).collect();
    assert_eq!(sizes, [1, 1, 1, 6], "queued keys must share one request");
}

#[test]
fn a_redirect_is_followed_with_the_same_token() {
    let mut w = World::ready();
    let (call, request) = w.send_put();
    let (_, first) = request.write();
    let hint = w.replicas("key")[2];
    w.reject(&request, Status::NotLeader, Some(hint));
    assert_eq!(w.session.stats().redirects, 1);
    let request = w.poll_request();
    assert_eq!(request.store, hint, "the redirect must be followed immediately");
    let (header, again) = request.write();
    assert_eq!(again, first);
    assert_eq!(header.attempt, 1);
    w.complete_write(&request, call);
    // The next call goes straight to the new leader.
    w.put("key", "11");
    w.poll();
    assert_eq!(w.next_request().store, hint);
}

#[test]
fn shard_that_cannot_commit_does_not_keep_another_out_of_the_window() {
    for windows in [(64, 1_000), (1, 1 << 20)] {
        let mut w = World::ready_with(|config| {
            config.connections = 1;
            (config.window_requests, config.window_bytes) = windows;
        });
        let [stuck, other] = w.keys_with_same_leader();
        w.put(&stuck, &"v".repeat(2_000));
        let request = w.poll_request();
        let call = w.put(&other, "v");
        w.advance_ms(10);
        assert!(w.requests.is_empty(), "the window must be full");
        w.reply(&request, Kind::Progress, &[]);
        let request = w.poll_request();
        w.complete_write(&request, call);
    }
}

#[test]
fn query_gets_more_time_after_two_timeouts() {
    let mut w = World::ready();
    let shard = w.shard("key").id;
    w.submit(Command::Query(Query { shard, keyspace: KEYSPACE, kind: QueryKind::Scan, payload: Bytes::new() }));
    w.poll();
    w.advance_ms(3_600);
    assert_eq!(w.requests.iter().filter(|request| request.kind == Kind::Query).count(), 3);
}

#[test]
fn without_leader_hint_replicas_are_tried_with_backoff() {
    let mut w = World::ready();
    let call = w.get("key");
    w.poll();
    let mut stores = Vec::new();
    for _ in 0..6 {
        let request = w.next_request();
        stores.push(request.store);
        w.reject(&request, Status::NotLeader, None);
        w.poll();
        assert!(w.requests.is_empty(), "the retry must back off");
        w.advance_ms(200);
    }
    let replicas = w.replicas("key");
    assert_eq!(stores, [&replicas[..], &replicas[..]].concat());
    let request = w.next_request();
    w.reply_read(&request, &[ReadResult::Absent]);
    w.poll();
    assert_eq!(w.get_result(call), Ok(None));
}

#[test]
fn outdated_hint_does_not_keep_the_session_from_the_leader() {
    for is_down in [false, true] {
        let mut w = World::ready();
        let [outdated, leader, former] = w.replicas("key")[..] else { panic!("the shard has 3 replicas") };
        if is_down {
            w.disconnect_where(|store| store == former);
            w.down.insert(former);
        }
        w.get("key");
        w.poll();
        let reaches_leader = (0..3).any(|_| {
            let request = w.request_after_ms(200);
            w.reject(&request, Status::NotLeader, (request.store == outdated).then_some(former));
            w.poll();
            request.store == leader
        });
        assert!(reaches_leader, "the former leader is down: {is_down}");
    }
}

#[test]
fn hint_of_a_dead_leader_does_not_confine_the_search_to_dead_replicas() {
    let mut w = World::ready();
    let [live, dead, former] = w.replicas("key")[..] else { panic!("the shard has 3 replicas") };
    w.disconnect_where(|store| store != live);
    w.down.extend([dead, former]);
    w.get("key");
    let first = w.poll_request();
    w.reject(&first, Status::NotLeader, Some(former));
    assert_eq!(w.request_after_ms(500).store, live);
}

#[test]
fn search_for_the_leader_asks_a_slow_replica_only_after_the_quick_ones() {
    let mut w = World::new(|_| {});
    let [silent, slow, quick] = w.replicas("key")[..] else { panic!("the shard has 3 replicas") };
    w.slow.insert(slow);
    let for_map = w.poll_request();
    // A quick reply would show that the replica is no longer slow.
    w.advance_ms(150);
    w.reply_map(&for_map);
    w.get("key");
    assert_eq!(w.poll_request().store, silent);
    let next_read = |w: &mut World, ms| {
        w.advance_ms(ms);
        w.take_request(Kind::Read).expect("the read is repeated")
    };
    let mut request = next_read(&mut w, 1_100);
    assert_eq!(request.store, quick);
    let reaches_slow = (0..3).any(|_| {
        w.reject(&request, Status::NotLeader, None);
        w.poll();
        request = next_read(&mut w, 100);
        request.store == slow
    });
    assert!(reaches_slow, "the slow replica may be the only one that knows the leader");
}

#[test]
fn refused_long_poll_does_not_turn_the_session_to_a_slow_replica() {
    let mut w = World::new(|_| {});
    let [_, slow, quick] = w.replicas("key")[..] else { panic!("the shard has 3 replicas") };
    w.slow.insert(slow);
    let for_map = w.poll_request();
    w.advance_ms(150);
    w.reply_map(&for_map);
    let (call, write) = w.send_put();
    w.complete_write(&write, call);
    let shard = w.shard("key").id;
    w.submit(Command::Query(Query { shard, keyspace: KEYSPACE, kind: QueryKind::Watch, payload: Bytes::new() }));
    let poll = w.poll_request();
    w.reject(&poll, Status::NotLeader, None);
    w.advance_ms(100);
    assert_eq!(w.take_request(Kind::Query).expect("the poll is repeated").store, quick);
}

#[test]
fn search_for_the_leader_does_not_wait_behind_a_reply_that_trickles() {
    let mut w = World::ready();
    let [large, small] = w.keys_with_same_leader();
    let next_read = |w: &mut World| {
        w.poll();
        w.advance_ms(100);
        w.take_request(Kind::Read).expect("the read is sent")
    };
    let trickle = |w: &mut World, request: &SentRequest| {
        let mut bytes = Vec::new();
        frame::encode(Kind::ReadReply, request.id, &vec![0; 1 << 20], &mut bytes);
        for chunk in bytes.chunks(70_000).take(4) {
            w.session.received(w.now, request.conn, Bytes::copy_from_slice(chunk));
            w.advance_ms(900);
        }
    };
    w.get(&large);
    let first = w.poll_request();
    trickle(&mut w, &first);
    let mut second = next_read(&mut w);
    while second.store != first.store {
        w.reject(&second, Status::NotLeader, Some(first.store));
        second = next_read(&mut w);
    }
    trickle(&mut w, &second);
    assert!(w.closed.contains(&first.conn) && !w.closed.contains(&second.conn));
    w.get(&small);
    assert_ne!(next_read(&mut w).store, first.store);
}

#[test]
fn repeated_long_poll_leaves_a_silent_replica_after_the_attempt_timeout() {
    let mut w = World::ready();
    let shard = w.shard("key").id;
    w.submit(Command::Query(Query { shard, keyspace: KEYSPACE, kind: QueryKind::Watch, payload: Bytes::new() }));
    let first = w.poll_request();
    w.reject(&first, Status::NotLeader, None);
    w.auto_map_replies = false;
    w.advance_ms(1_500);
    let polled = Vec::from_iter(w.requests.iter().filter(|it| it.kind == Kind::Query).map(|it| it.store));
    assert_eq!(polled, w.replicas("key")[1..]);
}

#[test]
fn timeout_does_not_leave_a_leader_that_has_served_a_later_request() {
    let mut w = World::ready();
    let (_, unanswered) = w.send_put();
    w.advance_ms(10);
    w.get("key");
    let read = w.poll_request();
    w.reply_read(&read, &[ReadResult::Absent]);
    assert_eq!(w.request_after_ms(1_200).store, unanswered.store);
}

#[test]
fn redirect_loop_backs_off() {
    let mut w = World::ready();
    w.get("key");
    w.poll();
    let mut replies = 0;
    while let Some(request) = w.requests.pop_front() {
        replies += 1;
        let next = w.replicas("key").into_iter().find(|&r| r != request.store);
        w.reject(&request, Status::NotLeader, next);
        w.poll();
    }
    assert_eq!(replies, 5, "expected 4 redirects, then a backoff");
}

#[test]
fn a_lost_connection_retries_elsewhere_with_the_same_token() {
    let mut w = World::ready();
    let (call, request) = w.send_put();
    let first = request.write().1;
    w.down.insert(request.store);
    w.disconnect(request.conn);
    w.poll();
    let request = w.request_after_ms(200);
    assert_ne!(request.store, w.leader("key"));
    assert_eq!(request.write().1, first);
    w.reply_write(&request, &[Status::Ok]);
    w.poll();
    assert_eq!(w.write_result(call), Ok(WriteAck { version: 100 }));
}

#[test]
fn unresponsive_connection_is_closed_and_requests_move() {
    let mut w = World::ready();
    let calls: Vec<_> = (0..40).map(|i| w.put(&format!("key{i}"), "v")).collect();
    w.poll();
    let leaders: Vec<_> = w.requests.iter().map(|a| (a.store, a.conn)).collect();
    let (silent, conn) = leaders[0];
    w.unresponsive.insert(silent);
    while let Some(request) = w.requests.pop_front() {
        if request.store != silent {
            w.accept(&request);
        }
    }
    w.advance_ms(1_300);
    assert!(w.closed.contains(&conn));
    assert!(w.requests.iter().all(|a| a.store != silent && a.write().0.attempt == 1));
    while let Some(request) = w.requests.pop_front() {
        w.accept(&request);
    }
    w.poll();
    assert!(calls.into_iter().all(|call| w.write_result(call).is_ok()));
}

#[test]
fn other_replicas_are_retried_while_a_connect_hangs() {
    let mut w = World::ready();
    let replicas = w.replicas("key");
    w.down.extend(replicas.iter().copied());
    w.disconnect_where(|_| true);
    w.put("key", "10");
    w.poll();
    w.advance_ms(500);
    // The leader's machine is now off, so connects to it hang instead of being refused.
    w.down.remove(&replicas[0]);
    w.unresponsive.insert(replicas[0]);
    w.advance_ms(200);
    w.down.clear();
    w.advance_ms(200);
    let store = w.requests.pop_front().map(|request| request.store);
    assert!(store.is_some_and(|store| store != replicas[0]), "{store:?}");
}

#[test]
fn multi_shard_read_gets_one_reply_per_shard() {
    let mut w = World::ready();
    let [one, other] = w.keys_with_same_leader();
    let calls = [w.get(&one), w.get(&other)];
    w.poll();
    let request = [w.next_request(), w.next_request()];
    assert_eq!(request[0].id, request[1].id);
    assert_eq!(w.session.queue_depths().requests, 1);
    // The second shard replies first. The first shard then redirects to a new leader.
    w.reply_read(&request[1], &[found("2", 7)]);
    w.poll();
    let second = calls[usize::from(request[1].read().keys.iter().any(|(_, key)| key == other.as_bytes()))];
    assert_eq!(w.get_result(second), Ok(Some(Value { value: bytes("2"), version: 7, ttl: None })));
    let elsewhere = w.replicas(&one).into_iter().find(|&store| store != request[0].store);
    w.reject(&request[0], Status::NotLeader, elsewhere);
    assert_eq!(w.session.queue_depths().requests, 0);
    let again = w.poll_request();
    assert_eq!((Some(again.store), again.read().header.attempt), (elsewhere, 1));
    // A late reply is ignored, but a reply for a shard that is not in the request is a protocol error.
    w.reply_read(&request[0], &[found("1", 7)]);
    assert!(w.closed.is_empty(), "a late reply must not close the connection");
    let mut wrong_shard = w.encode_read_part(&again, &[found("1", 7)]);
    wrong_shard[0] ^= 1;
    w.reply(&again, Kind::ReadReply, &wrong_shard);
    w.poll();
    assert_eq!(w.closed, [again.conn]);
}

#[test]
fn keys_of_one_shard_at_two_levels_go_in_two_requests() {
    let mut w = World::ready();
    let calls =
        [None, Some(ReadLevel::ReadIndex)].map(|level| w.session.submit(w.now, Call { level, ..Call::new(get("a")) }));
    w.poll();
    let request = [w.next_request(), w.next_request()];
    assert_ne!(request[0].id, request[1].id);
    for request in request.iter().rev() {
        let value = format!("{:?}", request.read().level);
        w.reply_read(request, &[found(&value, 7)]);
    }
    w.poll();
    for (call, value) in calls.into_iter().zip(["Linearizable", "ReadIndex"]) {
        assert_eq!(&w.get_result(call).expect("read").expect("there").value[..], value.as_bytes());
    }
}

#[test]
fn rejected_multi_shard_read_is_retried_per_shard() {
    let mut w = World::ready();
    let keys = w.keys_with_same_leader();
    let calls = [w.get(&keys[0]), w.get(&keys[1])];
    let request = w.poll_request();
    w.requests.clear();
    let mut body = Vec::new();
    w.header(Status::Busy).encode(0, &mut body);
    w.reply(&request, Kind::Refused, &body);
    w.advance_ms(200);
    for request in std::mem::take(&mut w.requests) {
        assert_eq!(request.read().header.attempt, 1);
        w.reply_read(&request, &[ReadResult::Absent]);
    }
    w.poll();
    assert!(calls.into_iter().all(|call| w.get_result(call) == Ok(None)));
}

#[test]
fn get_many_ends_with_the_value_that_exceeds_its_size_limit() {
    let mut w = World::ready();
    let keys = (0..100).map(|i| format!("k{i}")).collect();
    let call = Call { max_result_bytes: Some(25), ..Call::new(Command::GetMany { keyspace: KEYSPACE, keys }) };
    let call = w.session.submit(w.now, call);
    w.poll();
    while let Some(request) = w.requests.pop_front() {
        let found = ReadResult::Found(Value { value: bytes("0123456789"), version: 1, ttl: None });
        w.reply_read(&request, &vec![found; request.read().keys.len()]);
    }
    w.poll();
    let Some(Completion::GetMany(results)) = w.done.remove(&call) else { panic!("call did not complete") };
    assert_eq!(results.iter().flatten().count(), 3);
    assert_eq!(results.iter().filter(|result| *result == Err(&ringkv_session::Error::ResultLimit)).count(), 97);
}

#[test]
fn get_many_returns_per_key_results_in_order() {
    let mut w = World::ready();
    let keys: Vec<Bytes> = (0..3_000).map(|i| bytes(&format!("k{i}"))).collect();
    let call = w.submit(Command::GetMany { keyspace: KEYSPACE, keys: keys.iter().collect() });
    w.poll();
    while let Some(request) = w.requests.pop_front() {
        let read = request.read();
        assert!(read.keys.len() <= limits::OPERATIONS_MAX);
        let result_for = |key: &[u8]| match key.last() {
            Some(b'1') => ReadResult::Absent,
            Some(b'2') if read.header.attempt == 0 => ReadResult::Retry,
            Some(b'3') => ReadResult::Unreadable,
            _ => ReadResult::Found(Value { value: Bytes::copy_from_slice(key), version: 1, ttl: None }),
        };
        w.reply_read(&request, &read.keys.iter().map(|(_, k)| result_for(k)).collect::<Vec<_>>());
        w.advance_ms(60);
    }
    w.poll();
    let Some(Completion::GetMany(results)) = w.done.remove(&call) else { panic!("call did not complete") };
    assert_eq!(results.len(), keys.len());
    for (key, result) in keys.iter().zip(results) {
        match key.last() {
            Some(b'1') => assert_eq!(result, Ok(None)),
            Some(b'3') => {
                let cause = result.expect_err("unreadable").failure().map(|f| (f.attempts, f.cause));
                assert_eq!(cause, Some((3, Cause::Replied(Status::Unreadable))));
            }
            _ => assert_eq!(result, Ok(Some(Value { value: key.clone(), version: 1, ttl: None }))),
        }
    }
}

#[test]
fn large_put_many_is_split_by_count_and_bytes() {
    let mut w = World::ready();
    let value = Bytes::from(vec![7; 300 << 10]);
    let pairs = (0..40).map(|i| (bytes(&format!("k{i}")), value.clone())).collect();
    w.submit(Command::PutMany { keyspace: KEYSPACE, pairs });
    let large = w.submit(Command::Put { keyspace: KEYSPACE, key: bytes("x"), value: Bytes::from(vec![7; 16 << 20]) });
    let mut seen = 0;
    for _ in 0..100 {
        w.poll();
        while let Some(request) = w.requests.pop_front() {
            let count = request.write().1.ops.len();
            assert!(
                request.body.len() <= (1 << 20) + 100 || count == 1,
                "{} bytes, {count} operations",
                request.body.len()
            );
            seen += count;
            w.reply_write(&request, &vec![Status::Ok; count]);
        }
    }
    assert_eq!(seen, 41);
    assert!(w.write_result(large).is_ok());
}

#[test]
fn protocol_error_closes_the_connection_and_retries() {
    let bad_reply: [fn(&mut World, &SentRequest); 5] = [
        |w, request| {
            w.session.received(
                w.now,
                request.conn,
                Bytes::from_static(b"this is not a frame, but it is long enough to be one"),
            )
        },
        |w, request| w.reply_write(request, &[Status::Ok, Status::Ok]),
        |w, request| w.reply(request, Kind::WriteReply, b"short"),
        |w, request| w.reply_read(request, &[ReadResult::Absent]),
        |w, request| w.reply(request, Kind::Peer, b""),
    ];
    for bad_reply in bad_reply {
        let mut w = World::ready();
        let (call, request) = w.send_put();
        bad_reply(&mut w, &request);
        w.poll();
        assert_eq!(w.closed.last(), Some(&request.conn));
        let request = w.request_after_ms(500);
        assert_eq!(request.write().0.attempt, 1);
        w.complete_write(&request, call);
    }
}

#[test]
fn late_replies_and_unknown_connections_are_ignored() {
    let mut w = World::ready();
    let (call, request) = w.send_put();
    w.reply_write(&request, &[Status::Ok]);
    w.reply_write(&request, &[Status::Busy]);
    w.session.received(w.now, ringkv_session::ConnKey(999), Bytes::from_static(b"?"));
    w.session.closed(w.now, ringkv_session::ConnKey(999));
    w.poll();
    assert!(w.write_result(call).is_ok());
    assert!(!w.closed.contains(&request.conn));
}

#[test]
fn cancelled_call_is_neither_sent_nor_completed() {
    let mut w = World::ready();
    let call = w.put("key", "10");
    w.session.cancel(call);
    w.poll();
    assert!(w.requests.is_empty());
    let call = w.put("key", "10");
    w.poll();
    w.session.cancel(call);
    w.advance_ms(20_000);
    assert!(w.done.is_empty());
    assert_eq!(w.requests.len(), 1, "a cancelled write must not be retried");
}

#[test]
fn retry_budget_limits_a_retry_storm() {
    let mut w = World::ready_with(|c| {
        c.retries_per_s = 10;
        c.call_timeout_ms = 60_000;
    });
    for i in 0..64 {
        w.get(&format!("k{i}"));
    }
    let mut requests = 0;
    for _ in 0..1_000 {
        w.poll();
        while let Some(request) = w.requests.pop_front() {
            requests += usize::from(request.kind == Kind::Read);
            w.reject(&request, Status::Busy, None);
        }
        w.advance_ms(10);
    }
    assert!((80..=130).contains(&requests), "{requests} requests in 10 s");
}

#[test]
fn latency_is_reported_by_stage() {
    let mut w = World::ready();
    let call = w.get("a");
    w.advance_ms(3);
    let request = w.poll_request();
    w.now.boot_ns += 5_000_000;
    // The reply header reports that 2 of these 5 ms were spent in the store.
    w.reply_read(&request, &[found("1", 7)]);
    w.poll();
    assert!(w.get_result(call).is_ok());
    let stages = w.session.stats().stages;
    assert_eq!((stages.keys, stages.round_trip_ns, stages.store_ns), (1, 5_000_000, 2_000_000));
    assert!(stages.queued_ns <= 3_000_000);
    let rejected = w.get("a");
    let request = w.poll_request();
    w.reject(&request, Status::Busy, None);
    w.poll();
    assert_eq!(w.session.stats().stages.keys, 1, "a rejection must not be counted");
    w.session.cancel(rejected);
}

/// A timeout would not help: a retry would transfer the large value no faster.
#[test]
fn attempt_timeout_is_extended_while_a_reply_arrives() {
    // A retransmission of TCP can take longer than a short attempt timeout.
    for (stops, attempt_ms) in [(false, 1_000), (true, 1_000), (false, 150)] {
        let mut w = World::ready_with(|config| config.attempt_timeout_ms = attempt_ms);
        let other_key = (0..).map(|n| format!("k{n}")).find(|key| w.leader(key) == w.leader("key")).expect("a key");
        let call = w.get("key");
        let request = w.poll_request();
        // The reply to this read is queued behind the large reply.
        let next = w.get(&other_key);
        let behind = w.poll_request();
        let body = w.encode_read_part(&request, &[found(&"v".repeat(4 << 20), 7)]);
        let mut bytes = Vec::new();
        frame::encode(Kind::ReadReply, request.id, &body, &mut bytes);
        w.advance_ms(100);
        for (number, chunk) in bytes.chunks(1 << 20).take(if stops { 1 } else { usize::MAX }).enumerate() {
            w.advance_ms(if number == 0 { 0 } else { 900 });
            assert!(w.requests.is_empty());
            w.session.received(w.now, request.conn, Bytes::copy_from_slice(chunk));
        }
        w.advance_ms(if stops { 1_100 } else { 0 });
        w.poll();
        match stops {
            false => {
                assert_eq!(w.get_result(call).expect("read").expect("there").len(), 4 << 20);
                w.reply_read(&behind, &[found("1", 7)]);
                w.poll();
                assert!(w.get_result(next).is_ok());
            }
            true => assert_eq!(w.next_request().read().header.attempt, 1),
        }
    }
}
