//! Transactions while the links between their leaders are cut or stalled, and each shard keeps its majority.

use super::interleavings::start_page;
use super::{HOME, OTHER, Script, commit, get, increments, put, step, transaction, two_groups};
use crate::harness::Setup;
use kvsim::plan::SLOW_BYTES_PER_S;
use kvsim::world::net::PacketFilter;
use ringkv_session::{Action, Completion, KeyRange};
use ringkv_shard::config::StoreLimits;
use ringkv_wire::hello::Link;
use ringkv_wire::ids::ShardId;

/// Faults that let a connection open, each with a value size that it affects. The values are written and read twice.
const STALLS: [(PacketFilter, usize); 4] = [
    (PacketFilter::Above(1_400), 2_000),
    (PacketFilter::Above(1_400), 33_000),
    (PacketFilter::Of(Link::Append), 10),
    (PacketFilter::Of(Link::Bulk), 33_000),
];

/// Starts a cluster of 3 nodes, whose leaders exchange heartbeats, or one of 6 nodes, whose leaders do not.
fn start(nodes: usize) -> Script {
    let script =
        Script::new(Setup { nodes, has_meta_group: nodes == 3, limits: StoreLimits::default(), ..two_groups() });
    script.reach("the leaders differ", || script.leader(HOME) != script.leader(OTHER));
    let leaders = [HOME, OTHER].map(|shard| script.leader(shard));
    let is_shared = |shard: ShardId| leaders.iter().all(|&n| script.shard_view(n, shard).is_some());
    assert_eq!(script.cluster.map().shards.iter().any(|shard| is_shared(shard.id)), nodes == 3);
    script
}

/// Filters the `paths` between nodes. Asserts that transactions commit after `recovery_ms`, and then without a pause.
fn assert_commits(script: &Script, paths: &[(usize, usize)], (filter, bytes): (PacketFilter, usize), recovery_ms: u64) {
    let keys = [(HOME, "x"), (OTHER, "y"), (OTHER, "z")].map(|(shard, prefix)| script.key(shard, prefix));
    let steps = keys.iter().flat_map(|key| [step(key, Action::Get), step(key, Action::Put(vec![1; bytes].into()))]);
    let swap = transaction(steps);
    let attempt = || {
        let client = script.caller.client.clone();
        let swap = swap.clone();
        script.run(async move { commit(&client, swap, 1_000).await })
    };
    attempt().expect("no fault has begun");
    let machines = Vec::from_iter(paths.iter().map(|&(from, to)| [from, to].map(|n| script.cluster.nodes[n].machine)));
    machines.iter().for_each(|&[from, to]| script.cluster.net.set_filter(from, to, Some(filter)));
    let start_ms = script.now_ms();
    // The time covers several reconnects of each link.
    while script.now_ms() < start_ms + recovery_ms + 20_000 {
        let began_ms = script.now_ms() - start_ms;
        let result = attempt();
        assert!(began_ms < recovery_ms || result.is_ok(), "{filter:?} on {paths:?}, after {began_ms} ms: {result:?}");
        script.sleep(1_000);
    }
    assert!(machines.iter().any(|&[from, to]| script.cluster.net.has_filtered(from, to)));
    machines.iter().for_each(|&[from, to]| script.cluster.net.set_filter(from, to, None));
}

/// Runs each of the [`STALLS`] in each direction between the two leaders.
fn stall_between_the_leaders(nodes: usize, recovery_ms: u64) {
    for (stall, [from, to]) in STALLS.into_iter().flat_map(|stall| [(stall, [HOME, OTHER]), (stall, [OTHER, HOME])]) {
        let script = start(nodes);
        assert_commits(&script, &[(script.leader(from), script.leader(to))], stall, recovery_ms);
        script.finish();
    }
}

/// Bug: a link counted as working whenever it was connected.
#[test]
#[ignore = "run by .ci/slow"]
fn stalled_link_between_leaders_that_share_a_shard_is_bypassed() {
    stall_between_the_leaders(3, 3_000);
}

#[test]
#[ignore = "run by .ci/long scripts"]
fn stalled_link_between_leaders_that_share_no_shard_is_bypassed() {
    stall_between_the_leaders(6, 8_000);
}

/// Neither the direct link nor the first relay works, and no leader has a reason to yield.
#[test]
#[ignore = "run by .ci/slow"]
fn relay_with_a_stalled_link_is_bypassed() {
    for [from, to] in [[HOME, OTHER], [OTHER, HOME]] {
        for spared in 0..2 {
            let script = start(6);
            let sender = script.leader(from);
            let leader = script.leader(to);
            let mut followers = (0..6).filter(|&n| n != leader && script.shard_view(n, to).is_some());
            let relay = followers.nth(1 - spared).expect("two followers run");
            assert_commits(&script, &[(sender, leader), (relay, leader)], STALLS[0], 12_000);
            assert_eq!(script.leader(to), leader);
            script.finish();
        }
    }
}

/// The Raft messages to a leader are small, so its own group notices the fault only once it relays.
#[test]
#[ignore = "run by .ci/slow"]
fn leader_that_receives_no_large_packet_stops_no_transaction() {
    for shard in [HOME, OTHER] {
        let script = start(6);
        let leader = script.leader(shard);
        let paths = Vec::from_iter((0..6).filter(|&n| n != leader).map(|n| (n, leader)));
        assert_commits(&script, &paths, STALLS[0], 15_000);
        script.finish();
    }
}

#[test]
#[ignore = "run by .ci/slow"]
fn leader_without_links_to_the_other_shard_sends_through_its_own_followers() {
    for [from, to] in [[HOME, OTHER], [OTHER, HOME]] {
        let script = start(6);
        let sender = script.leader(from);
        let paths = Vec::from_iter((0..6).filter(|&n| script.shard_view(n, to).is_some()).map(|n| (sender, n)));
        assert_commits(&script, &paths, STALLS[0], 20_000);
        assert_eq!(script.leader(from), sender);
        script.finish();
    }
}

/// A broken connection makes its link suspect, but must not leave a sender without a route.
#[test]
fn reset_of_all_connections_stops_no_transaction_and_relaying_ends() {
    let script = start(6);
    let is_relay = |body: &super::Body| matches!(body, super::Body::Relay { .. });
    let commit_for = |seconds: u64| {
        for _ in 0..seconds {
            let client = script.caller.client.clone();
            let own = increments([&script.a, &script.b]);
            script.run(async move { commit(&client, own, 1_000).await }).expect("the transaction must commit");
            script.sleep(1_000);
        }
    };
    commit_for(1);
    for _ in 0..3 {
        for (a, b) in (0..6).flat_map(|a| (0..a).map(move |b| (a, b))) {
            (0..6).for_each(|_| {
                script.cluster.net.reset_one(script.cluster.nodes[a].machine, script.cluster.nodes[b].machine)
            });
        }
        script.sleep(200);
        commit_for(1);
    }
    commit_for(9);
    let relayed = script.count(is_relay);
    commit_for(3);
    assert!(relayed > 0 && script.count(is_relay) == relayed);
    script.finish();
}

#[test]
fn cut_link_between_the_leaders_stops_no_transaction() {
    for both_ways in [true, false] {
        let script = Script::new(two_groups());
        let task = script.prepare(increments([&script.a, &script.b]));
        let leaders = [HOME, OTHER].map(|shard| script.leader(shard));
        let [home, other] = leaders.map(|n| script.cluster.nodes[n].machine);
        script.cluster.net.set_cut(other, home, true);
        script.cluster.net.set_cut(home, other, both_ways);
        script.heal();
        script.wait_for(task).expect("the prepared transaction must end");
        script.commit(increments([&script.b, &script.a])).expect("a new transaction must commit");
        script.assert_values([&script.a, &script.b], "2");
        assert_eq!([HOME, OTHER].map(|shard| script.leader(shard)), leaders);
        script.finish();
    }
}

/// A paused process still acknowledges data, and the replies that it should forward have no timeout.
#[test]
#[ignore = "run by .ci/slow"]
fn paused_relay_is_replaced() {
    for ([from, to], paused) in [[HOME, OTHER], [OTHER, HOME]].into_iter().flat_map(|it| [(it, 0), (it, 1)]) {
        let script = start(6);
        let sender = script.leader(from);
        let leader = script.leader(to);
        assert_commits(&script, &[(sender, leader)], STALLS[2], 8_000);
        let [sender, leader_machine] = [sender, leader].map(|n| script.cluster.nodes[n].machine);
        script.cluster.net.set_filter(sender, leader_machine, Some(STALLS[2].0));
        let mut followers = (0..6).filter(|&n| n != leader && script.shard_view(n, to).is_some());
        let follower = followers.nth(paused).expect("two followers run");
        script.cluster.pause(follower, true);
        for _ in 0..20 {
            let client = script.caller.client.clone();
            let own = increments([&script.a, &script.b]);
            script.run(async move { commit(&client, own, 2_000).await }).expect("the other follower can relay");
            script.sleep(500);
        }
        script.cluster.pause(follower, false);
        script.finish();
    }
}

#[test]
fn status_names_a_partition_that_stops_transactions() {
    let script = start(6);
    let side_of = |shard| Vec::from_iter((0..6).filter(|&n| script.shard_view(n, shard).is_some()));
    let set_cut = |is_cut| {
        side_of(HOME).into_iter().for_each(|n| script.cut(script.cluster.nodes[n].machine, side_of(OTHER), is_cut))
    };
    set_cut(true);
    let client = script.caller.client.clone();
    let both = increments([&script.a, &script.b]);
    assert!(script.run(async move { commit(&client, both, 15_000).await }).is_err());
    let problems = script.survey().health.summary().unwrap_or_default();
    assert!(problems.contains("partitioned"), "{problems}");
    set_cut(false);
    script.sleep(10_000);
    assert_eq!(script.survey().health.summary(), None);
    script.finish();
}

/// A refusal waits behind the unsent replies like any other reply, and its retry may then meet the next large one.
#[test]
fn only_large_replies_are_refused_while_a_large_one_is_being_sent() {
    let script = Script::new(Setup { nodes: 3, limits: StoreLimits::default(), ..two_groups() });
    let large = script.key(HOME, "large");
    script.write(&large, &"x".repeat(9 << 20), None);
    script.write(&script.a, "1", None);
    script.cluster.net.set_bandwidth(Some(SLOW_BYTES_PER_S));
    let first = script.start_call(get(&large));
    script.sleep(10);
    let small = [
        script.start_call(get(&script.a)),
        script.start_call(put(&script.key(HOME, "other"), "1")),
        start_page(&script, HOME, KeyRange::key(script.a.clone())),
    ];
    let committed = script.start_commit(transaction([&script.a, &script.b].map(|key| step(key, Action::Delete))));
    script.sleep(10);
    assert_eq!(script.cluster.running_counter("busy"), 0);
    let second = script.start_call(get(&large));
    script.sleep(10);
    assert_eq!(script.cluster.running_counter("busy"), 1);
    script.wait_for(committed).unwrap();
    for call in small.into_iter().chain([first, second]) {
        let completion = script.wait_for(call);
        std::assert_matches!(completion, Completion::Get(Ok(_)) | Completion::Write(Ok(_)) | Completion::Query(Ok(_)));
    }
}
