//! Jumps of the system clocks destroy nothing, are reported, and leave no trace.

use crate::harness::{CALL_MS, Harness, MS, SHARD, Setup};
use kvsim::world::admin::AdminClient;
use kvsim::world::clock::true_wall_ms;
use kvsim::world::cluster::KEYSPACE;
use kvsim::world::net::EventSink;
use ringkv_session::{Call, Command, Completion};
use ringkv_wire::eventual::Resolve;
use ringkv_wire::eventual::request::Update;
use ringkv_wire::msg::admin::{self, AdminReply, AdminRequest};

const YEAR_MS: i64 = 365 * 86_400_000;

/// Starts a cluster with the key "month", whose TTL is 30 days.
fn start(nodes: usize) -> Harness {
    let harness = Setup { nodes, owners: nodes as u8, resolve: Some(Resolve::Lww), ..Setup::eventual() }.start();
    put(&harness, "month", 30 * 86_400_000);
    harness
}

fn put(harness: &Harness, key: &'static str, ttl_ms: u64) {
    let client = harness.caller.client.clone();
    let put = Command::Put { keyspace: KEYSPACE, key: key.into(), value: "v".into() };
    let call = Call { ttl_ms: Some(ttl_ms), timeout_ms: Some(CALL_MS), ..Call::new(put) };
    let result = harness.run(async move { client.submit(call).await });
    std::assert_matches!(result, Completion::Write(Ok(_)));
}

fn exists(harness: &Harness, key: &'static str) -> bool {
    let client = harness.caller.client.clone();
    let get = Command::Get { keyspace: KEYSPACE, key: key.into() };
    let Completion::Get(Ok(found)) = harness.run(async move { client.call(get, CALL_MS, None).await }) else {
        panic!("the get failed")
    };
    found.is_some()
}

fn set_clocks(harness: &Harness, offset_ms: i64) {
    harness.cluster.nodes.iter().for_each(|node| node.clock.set_wall_offset(offset_ms));
    harness.sleep(3_000);
}

fn problems(harness: &Harness) -> String {
    harness.survey().health.summary().unwrap_or_default()
}

/// Writes `key` through node `n`, and returns whether its timestamp is within 1 s of the true time.
fn has_true_timestamp(harness: &Harness, n: usize, key: &str) -> bool {
    let key = harness.key(key).via(harness.cluster.nodes[n].id().expect("the node has joined"));
    harness.update(&key, Update::Assign(Some("v".into())));
    let written_ms = harness.read(&key).object.winner().expect("the key exists").timestamp >> 16;
    written_ms.abs_diff(true_wall_ms(harness.cluster.exec.now_ns())) < 1_000
}

#[track_caller]
fn assert_ttl_keeps_its_length(harness: &Harness) {
    put(harness, "short", 4_000);
    let is_present_after = |ms| !harness.run_until(ms, || false) && exists(harness, "short");
    assert_eq!([3_500, 1_000].map(is_present_after), [true, false]);
}

/// Sends the confirmation of a step to each store, and returns whether all have accepted it.
fn accept(harness: &Harness, step_ms: i64) -> bool {
    harness.cluster.map().nodes.iter().all(|node| {
        let own = harness.caller.client.host();
        let node = node.clone();
        let admin = AdminClient::new(harness.cluster.tool_host(own.machine(), own.group()), Vec::new());
        let request = AdminRequest { id: 1, command: admin::Command::AcceptClock { step_ms }, ticket: None };
        harness.sleep(2_000);
        let reply = harness.run(async move { admin.send((&node.address, node.store_ids().next()?), &request).await });
        matches!(reply, Some(AdminReply::Done { .. }))
    })
}

#[test]
fn jump_of_all_clocks_expires_nothing_is_reported_and_leaves_no_trace() {
    for (nodes, offset_ms) in [(3, YEAR_MS), (3, -YEAR_MS), (1, YEAR_MS)] {
        let harness = start(nodes);
        for offset_ms in [offset_ms, 0] {
            set_clocks(&harness, offset_ms);
            assert!(exists(&harness, "month") && has_true_timestamp(&harness, 0, "key"));
            assert_ttl_keeps_its_length(&harness);
            assert_eq!(problems(&harness).split(" (").next(), Some(if offset_ms == 0 { "" } else { "clock jump" }));
        }
        harness.verify();
    }
}

/// Stops all nodes, and starts them with clocks that are `offset_ms` ahead.
fn restart_all(harness: &Harness, nodes: usize, is_reboot: bool, offset_ms: i64) {
    (0..nodes).for_each(|n| harness.cluster.kill(n, is_reboot));
    harness.cluster.nodes.iter().for_each(|node| node.clock.set_wall_offset(offset_ms));
    (0..nodes).for_each(|n| harness.cluster.start(n));
    harness.sleep(3_000);
}

fn set_synchronized(harness: &Harness, is_synchronized: bool) {
    harness.cluster.nodes.iter().for_each(|node| node.clock.is_synchronized.set(is_synchronized));
}

#[test]
fn start_of_all_nodes_with_wrong_clocks_expires_nothing() {
    // Without a reboot, the boot clock exposes even a clock that claims to be synchronized.
    for (nodes, is_reboot, offset_ms) in
        [(1, false, YEAR_MS), (1, true, YEAR_MS), (3, true, YEAR_MS), (1, true, -YEAR_MS)]
    {
        let harness = start(nodes);
        set_synchronized(&harness, !is_reboot);
        for is_reboot in [is_reboot, false, is_reboot] {
            restart_all(&harness, nodes, is_reboot, offset_ms);
            assert!(exists(&harness, "month") && problems(&harness).starts_with("clock jump"));
        }
        assert_ttl_keeps_its_length(&harness);
        set_clocks(&harness, 0);
        assert!(exists(&harness, "month") && has_true_timestamp(&harness, 0, "key"));
        assert_eq!(problems(&harness), "");
        harness.cluster.clear();
    }
}

#[test]
fn downtime_counts_once_the_boot_clock_a_time_service_a_peer_or_the_operator_confirms_it() {
    type Confirmation = fn(&Harness);
    let confirmations: [(usize, Confirmation); 3] = [
        (1, |harness| set_synchronized(harness, true)),
        (3, |harness| harness.cluster.nodes[1].clock.is_synchronized.set(true)),
        (1, |harness| {
            let survey = harness.survey();
            assert!(survey.replies.values().flatten().all(|status| accept(harness, status.clock_step_ms)));
        }),
    ];
    for (nodes, confirm) in confirmations {
        let harness = start(nodes);
        set_synchronized(&harness, false);
        put(&harness, "quarter", 900_000);
        (0..nodes).for_each(|n| harness.cluster.kill(n, false));
        harness.sleep(1_000_000);
        restart_all(&harness, nodes, false, 0);
        assert!(!exists(&harness, "quarter") && problems(&harness).is_empty());

        restart_all(&harness, nodes, true, YEAR_MS);
        assert!(exists(&harness, "month"));
        confirm(&harness);
        harness.sleep(3_000);
        assert!(!exists(&harness, "month") && problems(&harness).is_empty(), "{}", problems(&harness));
        harness.cluster.clear();
    }
}

#[test]
fn jump_of_both_clocks_of_one_node_expires_nothing() {
    for n in 0..3 {
        let harness = start(3);
        put(&harness, "minute", 60_000);
        // The checker would report a lead of 2 s.
        harness.cluster.checker.mark_clocks_wrong();
        let clock = &harness.cluster.nodes[n].clock;
        clock.jump_monotonic(harness.cluster.exec.now_ns(), 3_600_000 * MS);
        clock.set_wall_offset(3_600_000);
        put(&harness, "other", 60_000);
        harness.sleep(3_000);
        assert!(exists(&harness, "minute"), "node {n}");
        harness.cluster.clear();
    }
}

#[test]
fn leader_that_outlasts_a_pause_starts_no_ttl_in_the_past_and_serves_no_expired_key() {
    let checks: [fn(&Harness); 2] = [assert_ttl_keeps_its_length, |harness| assert!(!exists(harness, "expiring"))];
    // A longer pause of a machine looks like a jump of its clock, which two nodes cannot outvote.
    for (is_machine, pause_ms) in [(true, 1_500), (false, 1_500), (false, 3_500)] {
        for check in checks {
            // The other replica cannot take over alone.
            let harness = start(2);
            let leader = harness.leader(SHARD);
            put(&harness, "expiring", pause_ms - 500);
            if is_machine {
                harness.cluster.pause_machine(leader);
            }
            harness.cluster.pause(leader, true);
            harness.sleep(pause_ms);
            harness.cluster.pause(leader, false);
            check(&harness);
            harness.cluster.clear();
        }
    }
}

#[test]
fn added_store_ignores_a_jump_from_before_the_map_lists_it() {
    let harness = start(1);
    harness.cluster.add_stores(0, 1);
    harness.cluster.start(0);
    harness.sleep(50);
    assert_eq!(harness.cluster.views().len(), 1, "the new store must still wait");
    set_clocks(&harness, YEAR_MS);
    let true_ms = true_wall_ms(harness.cluster.exec.now_ns());
    let are_right = Vec::from_iter(harness.cluster.views().iter().map(|view| view.wall_ms.abs_diff(true_ms) < 1_000));
    assert_eq!(are_right, [true; 2]);
}

#[test]
fn nodes_that_restart_in_turn_during_a_jump_take_the_time_of_the_others() {
    let harness = start(3);
    set_clocks(&harness, YEAR_MS);
    for n in 0..3 {
        harness.restart(n, true);
        harness.sleep(3_000);
        assert!(exists(&harness, "month") && has_true_timestamp(&harness, n, "key"));
    }
    set_clocks(&harness, 0);
    assert_eq!(problems(&harness), "");
    harness.verify();
}

#[test]
fn store_without_peers_that_starts_with_a_wrong_clock_takes_the_time_of_the_cluster() {
    for offset_ms in [YEAR_MS, -YEAR_MS] {
        let harness = Setup { nodes: 4, stores: 3, ..Setup::default() }.start();
        let map = harness.cluster.map();
        let node = map.node(harness.cluster.nodes[3].id().expect("the node has joined")).expect("it is listed");
        assert!(node.store_ids().any(|store| map.shards_on(store).next().is_none()), "a store must lack peers");

        harness.cluster.kill(3, false);
        harness.cluster.nodes[3].clock.set_wall_offset(offset_ms);
        harness.cluster.start(3);
        harness.sleep(3_000);

        let true_ms = true_wall_ms(harness.cluster.exec.now_ns());
        let views = harness.cluster.views();
        assert_eq!(views.iter().filter(|view| view.wall_ms.abs_diff(true_ms) < 1_000).count(), 12);
        assert!(problems(&harness).starts_with("clock jump"), "{}", problems(&harness));
    }
}

#[test]
#[ignore = "run by .ci/slow"]
fn ttls_and_new_keys_are_right_after_a_wrong_time_was_confirmed_and_corrected() {
    let harness = start(3);
    harness.cluster.checker.mark_clocks_wrong();
    set_clocks(&harness, YEAR_MS);
    assert!(!accept(&harness, 60_000) && accept(&harness, YEAR_MS));
    assert!(!exists(&harness, "month") && !has_true_timestamp(&harness, 0, "key"));
    set_clocks(&harness, 0);
    assert!(accept(&harness, -YEAR_MS));
    assert_ttl_keeps_its_length(&harness);
    assert!(has_true_timestamp(&harness, 0, "other"));
    put(&harness, "minute", 60_000);
    for _ in 0..2 {
        (0..3).for_each(|n| harness.restart(n, true));
        harness.sleep(38_000);
    }
    assert!(!exists(&harness, "minute"));
    assert_eq!(problems(&harness), "");
    harness.verify();
}

#[test]
#[should_panic(expected = "log time is ahead")]
fn canary_boot_clock_that_jumps_with_the_wall_clock_is_caught() {
    let harness = start(3);
    harness.cluster.nodes.iter().for_each(|node| node.clock.jump_monotonic(harness.cluster.exec.now_ns(), 30_000 * MS));
    set_clocks(&harness, 30_000);
    harness.write_all();
}
