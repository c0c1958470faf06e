//! The retry rules, and the outcomes of errors.

use super::*;

#[test]
fn update_that_expires_at_once_returns_to_its_owner_once() {
    for (delay_ms, refusals) in [(0, 2), (300, 1)] {
        let (mut w, [a, b, _]) = world();
        w.start(put("k", "v"));
        w.advance_ms(delay_ms);
        (0..refusals).for_each(|_| w.refuse_at(a, Status::Expired));
        w.serve_at(b);
    }
}

#[test]
fn definite_refusal_sends_any_operation_to_the_next_owner() {
    use Status::*;
    for status in [Starting, Moved, Busy, DiskFull, StoreFailed, UnknownKeyspace] {
        for call in [get("k"), put("k", "v"), increment("k")] {
            let (mut w, [a, b, _]) = world();
            let first = w.start(call.clone());
            w.refuse_at(a, status);
            w.serve_at(b);
            assert_eq!(w.result(first).unwrap().attempts, 2);
            w.start(call);
            w.serve_at(b);
            assert_eq!(w.session.stats().retries, 1);
        }
    }
}

#[test]
fn only_an_increment_ends_after_an_attempt_of_unknown_outcome() {
    let losses: [fn(&mut World, &SentRequest); 3] = [
        |w, request| w.disconnect(request.conn),
        |w, request| w.reject(request, Status::Unknown, None),
        |w, request| w.answer(request, (2, 2), vec![OpResult::Absent]),
    ];
    for lose in losses {
        let repeatable = [
            put("k", "v"),
            update(SIBLINGS, "k", Update::Replace(None, Context::none())),
            update(SET, "k", Update::Add(bytes("e"))),
            update(SET, "k", Update::Remove(bytes("e"), Context::none())),
        ];
        for call in repeatable.into_iter().chain([increment("k")]) {
            let (mut w, [a, b, _]) = world();
            let is_increment = call.keyspace == COUNTER;
            let call = w.start(call);
            let request = w.request_at(a);
            lose(&mut w, &request);
            w.poll();
            if is_increment {
                assert_eq!(w.result(call).unwrap_err().advice(), Advice::VerifyByRead);
                w.advance_ms(1_000);
                assert!(w.requests.is_empty());
            } else {
                w.serve_at(b);
                assert_eq!(w.result(call).unwrap().attempts, 2);
            }
        }
    }
}

#[test]
fn increment_waits_for_a_slow_owner_and_a_put_moves_on() {
    let (mut w, [a, b, _]) = world();
    let slow = w.start(increment("k"));
    let moved = w.start(put("k", "v"));
    let request = w.request_at(a);
    w.request_at(a);
    w.advance_ms(2_500);
    w.serve_at(b);
    w.advance_ms(5_000);
    w.serve(&request, (2, 2));
    assert_eq!((w.result(slow).unwrap().attempts, w.result(moved).unwrap().attempts), (1, 2));
}

#[test]
fn increment_is_not_risked_on_an_idle_connection() {
    let (mut w, [a, b, _]) = world();
    w.start(get("k"));
    w.serve_at(a);
    w.advance_ms(5_000);
    w.auto_map_replies = false;
    let call = w.start(increment("k"));
    let probe = w.request_at(a);
    assert_eq!((probe.kind, w.requests.len()), (Kind::Map, 0));
    w.auto_map_replies = true;
    w.disconnect(probe.conn);
    w.poll();
    w.advance_ms(1);
    w.serve_at(b);
    assert_eq!(w.result(call).unwrap().attempts, 1);
}

#[test]
fn underreplicated_write_is_final() {
    // A coordinator that has reached a majority is not the problem, but one that is alone is.
    for (copies, is_kept) in [(2, true), (1, false)] {
        let (mut w, [a, b, _]) = world();
        let call = w.start(put("k", "v"));
        let request = w.request_at(a);
        w.serve(&request, (copies, 3));
        let reply = w.result(call).unwrap();
        assert_eq!((reply.copies, reply.quorum, reply.dot, w.requests.len()), (copies, 3, Some(DOT), 0));
        w.start(put("k", "v"));
        w.serve_at(if is_kept { a } else { b });
    }
    assert_eq!(Error::Underreplicated { copies: 1, wanted: 2 }.advice(), Advice::Proceed);
}

#[test]
fn each_owner_gets_one_attempt_and_the_error_names_the_cause() {
    let remove = update(SET, "k", Update::Remove(bytes("e"), Context::none()));
    for (call, status) in [
        (get("k"), Status::NoQuorum),
        (get("k"), Status::Unreadable),
        (remove.clone(), Status::BadContext),
        (remove, Status::ContextAhead),
    ] {
        let (mut w, [a, b, c]) = world();
        let id = w.start(call.clone());
        for (store, status) in [(a, status), (b, status), (c, Status::Starting)] {
            w.refuse_at(store, status);
        }
        assert_eq!(w.failure(id), (Some(status), Outcome::NotApplied));

        // The shard has kept its coordinator. It changes that only if another owner reaches a quorum.
        w.start(call.clone());
        w.refuse_at(a, status);
        w.serve_at(b);
        w.start(call);
        w.serve_at(if status == Status::NoQuorum { b } else { a });
    }
}

#[test]
fn final_refusal_reports_the_outcome_of_all_attempts() {
    for status in [Status::ObjectFull, Status::Overflow, Status::BadQuorum, Status::WrongMode] {
        let (mut w, [a, b, _]) = world();
        let lost = w.start(put("k", "v"));
        let request = w.request_at(a);
        w.disconnect(request.conn);
        let fresh = w.queue(put("l", "v"));
        let accepted = w.start(put("m", "v"));
        let request = w.request_at(b);
        w.answer(&request, (2, 2), vec![OpResult::Failed(status), OpResult::Failed(status), OpResult::Written(DOT)]);
        assert_eq!(w.failure(lost), (Some(status), Outcome::Unknown));
        assert_eq!(w.result(fresh).unwrap_err().advice(), Advice::FixRequest);
        assert!(w.result(accepted).is_ok() && w.requests.is_empty());
    }
}

#[test]
fn owners_that_keep_refusing_are_tried_with_a_backoff_until_the_deadline() {
    let (mut w, _) = world();
    let call = w.start(increment("k"));
    let mut attempts = 0;
    while !w.done.contains_key(&call) {
        while let Some(request) = w.requests.pop_front() {
            attempts += 1;
            w.reject(&request, Status::DiskFull, None);
            w.poll();
        }
        // A longer step could leave the last attempt unanswered until the deadline.
        w.set_time(w.session.next_deadline_ns());
        w.poll();
    }
    assert!((50..200).contains(&attempts), "{attempts}");
    assert_eq!(w.failure(call), (Some(Status::DiskFull), Outcome::NotApplied));
}

#[test]
fn drop_of_the_keyspace_ends_its_calls() {
    let (mut w, [a, b, _]) = world();
    let lost = w.start(put("k", "v"));
    w.refuse_at(a, Status::Unknown);
    let refused = w.start(put("l", "v"));
    w.map.keyspaces.retain(|info| info.id != LWW);
    w.publish_map();
    (0..2).for_each(|_| w.refuse_at(b, Status::UnknownKeyspace));
    assert_eq!(w.result(lost), Err(Error::KeyspaceDropped { keyspace: LWW, outcome: Outcome::Unknown }));
    assert_eq!(w.result(refused), Err(Error::KeyspaceDropped { keyspace: LWW, outcome: Outcome::NotApplied }));
}

#[test]
fn map_is_refreshed_once_all_owners_have_refused() {
    let (mut w, owners) = world();
    w.advance_ms(1_000);
    w.start(get("k"));
    for owner in owners {
        assert_eq!(w.session.stats().map_refetches, 0);
        w.refuse_at(owner, Status::Busy);
    }
    assert_eq!(w.session.stats().map_refetches, 1, "a store with a hung disk may not know of its successor");
}
