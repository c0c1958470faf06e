//! The choice of a coordinator, and failover.

use super::*;
use ringkv_wire::ring::topology::ReplicaRole;

#[test]
fn first_staying_replica_coordinates_until_it_is_unlisted() {
    let (mut w, [a, _, c]) = world();
    w.eventual_shard().replicas[0].role = ReplicaRole::Leaving;
    w.eventual_shard().replicas[1].role = ReplicaRole::Joining;
    w.publish_map();
    w.start(put("k", "1"));
    w.serve_at(c);
    w.eventual_shard().replicas[0].role = ReplicaRole::Staying;
    w.publish_map();
    w.advance_ms(60_000);
    w.start(put("k", "2"));
    w.serve_at(c);
    w.eventual_shard().replicas.pop();
    w.publish_map();
    w.start(put("k", "3"));
    w.serve_at(a);
}

#[test]
fn via_never_fails_over() {
    let (mut w, [a, _, c]) = world();
    let call = w.start(EventualCall { via: Some(c.node), ..get("k") });
    w.refuse_at(c, Status::Starting);
    w.advance_ms(10);
    w.refuse_at(c, Status::NoQuorum);
    assert_eq!(w.failure(call), (Some(Status::NoQuorum), Outcome::NotApplied));
    w.start(get("k"));
    w.serve_at(a);
}

#[test]
fn declined_call_waits_briefly_for_a_connect_to_an_owner_that_has_failed_before() {
    let (mut w, [a, b, c]) = world();
    w.disconnect_where(|store| store != a);
    w.down.extend([b, c]);
    w.start(get("k"));
    w.refuse_at(a, Status::Starting);
    w.advance_ms(10);
    w.serve_at(a);
    w.advance_ms(60_000);
    w.unresponsive.extend([b, c]);
    w.start(get("k"));
    w.refuse_at(a, Status::Starting);
    w.advance_ms(10);
    assert!(w.requests.is_empty(), "the unfit owner would serve a repeated attempt");
    w.advance_ms(500);
    w.serve_at(a);
}

#[test]
fn silent_owner_is_found_by_a_probe_and_not_used_again() {
    let (mut w, [a, b, _]) = world();
    let read = w.start(get("k"));
    let increment = w.start(increment("k"));
    w.auto_map_replies = false;
    w.advance_ms(1_100);
    let kinds: Vec<_> = w.requests.drain(..).map(|request| (request.store, request.kind)).collect();
    assert_eq!(kinds, [(a, Kind::Eventual), (a, Kind::Eventual), (a, Kind::Map)]);
    w.auto_map_replies = true;
    w.advance_ms(100);
    w.serve_at(b);
    assert!(w.result(read).is_ok());
    assert_eq!(w.failure(increment), (None, Outcome::Unknown));
    w.advance_ms(60_000);
    w.start(get("k"));
    w.serve_at(b);
}

#[test]
fn increment_finds_the_owner_that_has_recovered_after_all_were_unfit() {
    let (mut w, [a, b, c]) = world();
    w.unfit.extend([a, b, c]);
    w.advance_ms(4_000);
    w.start(increment("k"));
    w.serve_at(c);
    w.unfit.remove(&b);
    w.advance_ms(4_000);
    w.start(increment("k"));
    w.serve_at(b);
}

#[test]
fn unfit_owner_ranks_behind_those_that_have_refused_other_calls() {
    let (mut w, [a, b, c]) = world();
    w.unfit.insert(a);
    w.advance_ms(4_000);
    w.start(increment("k"));
    w.serve_at(b);
    for store in [b, c] {
        w.advance_ms(10);
        let call = w.start(EventualCall { via: Some(store.node), ..get("k") });
        w.refuse_at(store, Status::Busy);
        w.session.cancel(call);
    }
    w.advance_ms(10);
    w.start(increment("k"));
    w.serve_at(b);
}

#[test]
fn declined_call_visits_each_owner_before_it_returns_to_one() {
    let (mut w, [a, b, c]) = world();
    w.unfit.extend([a, b]);
    w.advance_ms(4_000);
    w.start(increment("k"));
    for store in [c, a, b, c] {
        w.refuse_at(store, Status::Starting);
        w.advance_ms(10);
    }
    w.serve_at(a);
}

#[test]
fn refusal_does_not_withdraw_the_probe_for_which_an_increment_waits() {
    let (mut w, [a, b, _]) = world();
    w.unfit.insert(a);
    w.advance_ms(4_000);
    w.start(EventualCall { via: Some(a.node), ..get("k") });
    let refused = w.request_at(a);
    w.auto_map_replies = false;
    w.start(increment("k"));
    let probe = w.request_at(a);
    w.auto_map_replies = true;
    w.reject(&refused, Status::NoQuorum, None);
    w.reply_map(&probe);
    w.auto_map_replies = false;
    w.poll();
    assert_eq!(w.next_request().store, b);
}

#[test]
fn unfit_owner_stays_avoided_after_it_has_served_a_call_that_insisted() {
    let (mut w, [a, b, c]) = world();
    w.unfit.insert(a);
    w.advance_ms(4_000);
    w.start(increment("k"));
    w.serve_at(b);
    w.start(EventualCall { via: Some(a.node), ..get("k") });
    w.refuse_at(a, Status::Starting);
    w.advance_ms(10);
    w.serve_at(a);
    w.start(get("k"));
    w.refuse_at(b, Status::Busy);
    w.refuse_at(c, Status::Malformed);
    w.start(put("k", "v"));
    w.refuse_at(c, Status::Busy);
    w.advance_ms(200);
    assert_eq!(w.next_request().store, b);
}

#[test]
fn reply_that_has_waited_for_a_paused_client_does_not_show_fitness() {
    for (first, kind) in [(get("k"), Kind::Eventual), (increment("k"), Kind::Map)] {
        let (mut w, [a, b, _]) = world();
        w.advance_ms(4_000);
        w.auto_map_replies = false;
        let first = w.start(first);
        let request = w.request_at(a);
        assert_eq!(request.kind, kind);
        w.session.cancel(first);
        w.set_time(w.now.boot_ns + 8_000_000_000);
        if kind == Kind::Map {
            w.reply_map(&request)
        } else {
            w.serve(&request, (2, 2))
        }
        w.unfit.insert(a);
        w.auto_map_replies = true;
        w.start(increment("k"));
        w.serve_at(b);
    }
}

#[test]
fn probe_does_not_outlive_its_call() {
    let (mut w, [a, ..]) = world();
    w.start(get("k"));
    w.auto_map_replies = false;
    w.advance_ms(200);
    w.serve_at(a);
    assert_eq!(w.request_at(a).kind, Kind::Map);
    w.advance_ms(5_000);
    w.start(get("k"));
    w.serve_at(a);
}

#[test]
fn client_that_reaches_one_node_waits_for_the_others_only_once() {
    let mut w = unpolled_world(4);
    let stores = |nodes: [u32; 2]| nodes.into_iter().flat_map(|node| [0, 1].map(|store| StoreId::new(node, store)));
    w.unresponsive.extend(stores([1, 3]));
    let start_ns = w.now.boot_ns;
    for i in 0..200 {
        // The node is cut off too, so it cannot reach a quorum.
        let call = w.start(put(&i.to_string(), "v"));
        while w.requests.is_empty() {
            w.advance_ms(1);
        }
        let request = w.next_request();
        w.serve(&request, (1, 2));
        assert_eq!(w.result(call).unwrap().store.node, NodeId(2));
    }
    assert!(
        w.now.boot_ns - start_ns <= 500_000_000,
        "100 ms for the comparison of the seeds, and for each of 4 stores"
    );

    w.advance_ms(1_000);
    for i in 0..20 {
        let call = w.start(get(&i.to_string()));
        let request = w.next_request();
        w.reject(&request, Status::NoQuorum, None);
        w.poll();
        assert_eq!(w.failure(call), (Some(Status::NoQuorum), Outcome::NotApplied));
        w.advance_ms(3_000);
    }
}

#[test]
fn node_that_is_cut_off_loses_all_its_shards_at_once() {
    let mut w = unpolled_world(4);
    let mut failures = 0;
    for i in 0..200 {
        w.start(put(&i.to_string(), "v"));
        let request = w.next_request();
        let is_cut_off = request.store.node == NodeId(1);
        failures += u32::from(is_cut_off);
        w.serve(&request, (if is_cut_off { 1 } else { 2 }, 2));
    }
    assert_eq!(failures, 1);
}

#[test]
fn coordinator_that_reaches_most_of_the_remaining_owners_is_kept() {
    let (mut w, [a, ..]) = world();
    w.map.pools[1].eventual = Some(EventualPool { created_epoch: 1, owners: 4 });
    w.map.pools[1].replicas = 4;
    w.publish_map();
    for _ in 0..2 {
        w.start(put("k", "v"));
        let request = w.request_at(a);
        w.serve(&request, (2, 3));
    }
}

#[test]
fn node_that_reaches_a_majority_again_is_no_longer_avoided() {
    let (mut w, [a, ..]) = world();
    w.start(put("k", "1"));
    let request = w.request_at(a);
    w.serve(&request, (1, 2));
    w.start(EventualCall { via: Some(a.node), ..get("k") });
    w.serve_at(a);
    w.start(put("k", "2"));
    w.serve_at(a);
}

#[test]
fn inspection_reports_each_store_by_itself() {
    let (mut w, [a, b, c]) = world();
    w.unresponsive.insert(c);
    w.disconnect_where(|store| store == c);
    let inspect = |store| EventualCall::new(LWW, bytes("k"), EventualOp::Inspect(store));
    let calls = [a, b, c, StoreId::new(9, 0)].map(|store| w.start(inspect(store)));
    w.serve_at(a);
    w.refuse_at(b, Status::Moved);
    w.advance_ms(2_200);
    assert_eq!(w.result(calls[0]).unwrap().object, None);
    assert_eq!([calls[1], calls[3]].map(|call| w.failure(call).0), [Some(Status::Moved); 2]);
    assert!(w.result(calls[2]).unwrap_err().to_string().contains("timed out"));
}
