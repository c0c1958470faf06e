//! Batching, and the order of the updates of one key.

use super::*;

fn sent_keys(w: &mut World) -> Vec<Vec<bytes::Bytes>> {
    w.poll();
    w.requests.drain(..).map(|request| keys(&request)).collect()
}

#[test]
fn operations_with_equal_settings_share_a_request() {
    let (mut w, _) = world();
    let w1 = EventualCall { quorum: Some(1), ..put("e", "") };
    let strict = EventualCall { is_strict: true, ..put("f", "") };
    for call in [get("a"), put("b", ""), get("c"), put("d", ""), w1, strict, increment("g")] {
        w.queue(call);
    }
    assert_eq!(sent_keys(&mut w), [&["a", "c"][..], &["b", "d"], &["e"], &["f"], &["g"]]);
}

#[test]
fn updates_of_a_key_keep_their_order_and_hold_up_nothing_else() {
    let (mut w, [a, b, _]) = world();
    let one = |call| EventualCall { quorum: Some(1), ..call };
    let calls = [put("k", "1"), one(put("k", "2")), put("k", "3"), put("other", "")].map(|call| w.queue(call));
    w.poll();
    let first = w.request_at(a);
    assert_eq!(keys(&first), ["k", "other"]);
    for call in [get("k"), increment("k"), increment("k"), put("later", "")] {
        w.start(call);
    }
    assert_eq!(sent_keys(&mut w), [["k"], ["k"], ["k"], ["later"]]);
    w.reject(&first, Status::Busy, None);
    w.poll();
    for call in &calls[..3] {
        assert_eq!(w.requests.len(), 1);
        w.serve_at(b);
        assert!(w.result(*call).is_ok());
    }
}

#[test]
fn batches_and_windows_are_bounded() {
    let (mut w, _) = world();
    (0..5_000).for_each(|i| _ = w.queue(get(&i.to_string())));
    assert_eq!(sent_keys(&mut w).iter().map(Vec::len).collect::<Vec<_>>(), [256; 16]);

    let (mut w, _) = world();
    let value = "v".repeat(400 << 10);
    (0..20).for_each(|i| _ = w.queue(put(&i.to_string(), &value)));
    assert_eq!(sent_keys(&mut w).iter().map(Vec::len).collect::<Vec<_>>(), [2, 2, 2, 2, 2, 1], "4 MiB are admitted");
}

#[test]
fn operations_wait_for_the_newest_request_under_load() {
    let (mut w, [a, ..]) = world();
    w.start(get("waiting"));
    let _waiting = w.request_at(a);
    for round_trip_ns in [100_000, 200_000] {
        w.start(put("measured", ""));
        w.now.boot_ns += round_trip_ns;
        w.serve_at(a);
    }
    (0..8).for_each(|i| _ = w.queue(put(&i.to_string(), "")));
    w.poll();
    let first = w.request_at(a);
    w.now.boot_ns += 1_000;
    w.start(put("x", ""));
    w.start(put("y", ""));
    w.start(get("z"));
    assert_eq!(sent_keys(&mut w), [["z"]], "held writes do not hold a read");
    w.serve(&first, (2, 2));
    assert_eq!(sent_keys(&mut w), [["x", "y"]]);
}

#[test]
fn rest_of_a_full_reply_goes_to_the_same_owner_at_once() {
    let (mut w, [a, ..]) = world();
    let calls = [w.queue(get("a")), w.start(get("b"))];
    let request = w.request_at(a);
    w.answer(&request, (2, 2), vec![OpResult::Absent, OpResult::Failed(Status::Busy)]);
    w.serve_at(a);
    assert_eq!(calls.map(|call| w.result(call).unwrap().attempts), [1, 2]);
}

#[test]
fn cancelled_calls_are_not_sent_and_leave_the_queue() {
    let (mut w, owners) = world();
    let call = w.queue(put("a", ""));
    w.session.cancel(call);
    assert!(sent_keys(&mut w).is_empty());

    w.down.extend(owners);
    w.disconnect_where(|_| true);
    let call = w.start(put("a", ""));
    w.advance_ms(11_000);
    assert_eq!(w.result(call).unwrap_err().failure().unwrap().unreachable.len(), 3);
    assert_eq!(w.session.queue_depths().queued_keys, 0);
}

#[test]
fn small_update_overtakes_large_updates_except_those_of_its_key() {
    let (mut w, _) = world();
    let large = "v".repeat(600_000);
    (0..20).for_each(|n| _ = w.queue(put(&format!("k{n}"), &large)));
    let last = w.queue(put("k19", "small"));
    let _ = w.start(put("other", "small"));
    let mut sent = Vec::new();
    while !w.done.contains_key(&last) {
        let request = w.next_request();
        sent.extend(keys(&request));
        w.serve(&request, (2, 2));
        w.poll();
    }
    assert!(sent[..8].contains(&bytes("other")), "{sent:?}");
    assert_eq!(sent[20..], ["k19", "k19"]);
}

#[test]
fn strong_shard_that_cannot_commit_does_not_keep_an_eventual_one_out_of_the_window() {
    let (mut w, [coordinator, ..]) = world();
    let stuck = (0..).map(|n| format!("k{n}")).find(|key| w.leader(key) == coordinator).expect("a key");
    w.put(&stuck, &"v".repeat(16 << 20));
    let request = w.poll_request();
    w.start(get("k"));
    assert!(w.requests.is_empty(), "the window must be full");
    w.reply(&request, Kind::Progress, &[]);
    w.poll();
    w.serve_at(coordinator);
}
