//! Scripted tests of lasting faults: leadership follows progress, slowness is no outage, and the status is true.

mod canaries;
mod catch_up;
mod deadlines;
pub mod disk_advice;
mod disk_items;
pub mod disk_space;
mod fitness;
mod full_shards;
mod io_errors;
mod links;
mod moves;
mod replies;
mod space_seeds;
mod stale_replicas;
mod unknown_commits;
mod watermarks;

use crate::harness::{Harness, KEYS, MS, SHARD, Setup};
use futures_util::future::join_all;
use kvsim::faults::lasting::{Direction, LastingFault};
use kvsim::world::net::{LinkQuality, PacketFilter};
use ringkv_admin::health::{ShardState, Verdict};
use ringkv_admin::stop::Danger;
use ringkv_core::raft::Role;
use ringkv_shard::config::StoreLimits;
use ringkv_wire::hello::Link;
use ringkv_wire::msg::admin::Command;

const LARGE_PACKETS: LastingFault = LastingFault::Filter(Direction::Both, PacketFilter::Above(1_400));

fn setup() -> Setup {
    let limits = StoreLimits { memtable_bytes: 1 << 20, segment_bytes: 2 << 20, ..StoreLimits::default() };
    Setup { shards: 8, limits, ..Setup::default() }
}

/// Starts a cluster in which each node leads shards.
fn start(setup: Setup) -> Harness {
    let harness = setup.start();
    wait_for_balance(&harness);
    harness
}

fn wait_for_balance(harness: &Harness) {
    let map = harness.cluster.map();
    let leads = |shard, store| harness.cluster.checker.last_leader(shard) == Some(store);
    let strong = || map.shards.iter().filter(|shard| map.eventual_pool(shard.id).is_none());
    harness.wait_until("the preferred stores lead", || strong().all(|it| leads(it.id, it.replicas[0].store)));
    assert!(leaders(harness, 0) > 0);
}

fn inject(harness: &Harness, n: usize, fault: LastingFault, ms: u64) {
    let exec = &harness.cluster.exec;
    exec.spawn(exec.new_group(), fault.inject(harness.cluster.clone(), n, exec.now_ns() + ms * MS));
    harness.sleep(1);
}

fn leaders(harness: &Harness, n: usize) -> usize {
    harness.view(n).expect("the node runs").shards.iter().filter(|replica| replica.role == Role::Leader).count()
}

/// Writes all keys at once, and returns the number of puts that were not acknowledged within `timeout_ms`.
fn failed_puts(harness: &Harness, bytes: usize, timeout_ms: u64) -> usize {
    let put = |n| {
        let caller = harness.caller.clone();
        async move { caller.put(&format!("k{n}"), bytes, timeout_ms).await }
    };
    harness.run(join_all((0..KEYS).map(put))).into_iter().filter(|is_done| !is_done).count()
}

/// Asserts that all keys accept writes within 5 s, about once per second.
#[track_caller]
fn keep_writing(harness: &Harness, bytes: usize, ms: u64) {
    let end_ns = harness.cluster.exec.now_ns() + ms * MS;
    while harness.cluster.exec.now_ns() < end_ns {
        assert_eq!(failed_puts(harness, bytes, 5_000), 0, "{}", problems(harness));
        harness.sleep(1_000);
    }
}

fn problems(harness: &Harness) -> String {
    harness.survey().health.summary().unwrap_or_else(|| "healthy".to_owned())
}

#[track_caller]
fn wait_for_status(harness: &Harness, text: &str) {
    let is_shown = (0..240).any(|_| !harness.run_until(500, || false) && problems(harness).contains(text));
    assert!(is_shown, "the status lacks `{text}`: {}", problems(harness));
}

/// Asserts that a node with `fault` loses its leaders until the fault ends, and that the status names it with `label`.
fn assert_leaders_leave(fault: LastingFault, label: &str) {
    let harness = start(setup());
    inject(&harness, 0, fault, 70_000);
    keep_writing(&harness, 3_000, 30_000);
    let elections = harness.cluster.checker.elections();
    keep_writing(&harness, 3_000, 30_000);
    assert_eq!((leaders(&harness, 0), harness.cluster.checker.elections()), (0, elections));
    let named = format!("{label} ({})", harness.view(0).expect("the node runs").id);
    assert!(problems(&harness).contains(&named), "{}", problems(&harness));
    wait_for_balance(&harness);
    wait_for_status(&harness, "healthy");
    harness.verify();
}

#[test]
#[ignore = "run by .ci/slow"]
fn leaders_leave_a_node_that_loses_large_packets() {
    assert_leaders_leave(LARGE_PACKETS, "link stalled");
}

#[test]
#[ignore = "run by .ci/slow"]
fn leaders_leave_a_node_whose_appends_are_lost() {
    assert_leaders_leave(LastingFault::Filter(Direction::Out, PacketFilter::Of(Link::Append)), "link stalled");
}

#[test]
fn leaders_do_not_return_at_once_to_a_node_that_was_far_behind() {
    let harness = start(setup());
    inject(&harness, 0, LastingFault::Filter(Direction::In, PacketFilter::Of(Link::Append)), 35_000);
    keep_writing(&harness, 10, 30_000);
    assert!(problems(&harness).contains("far behind"), "{}", problems(&harness));
    wait_for_status(&harness, "healthy");
    assert!(!harness.poll(15_000, || leaders(&harness, 0) > 0));
    wait_for_balance(&harness);
}

#[test]
fn leaders_do_not_return_to_a_node_that_is_nearly_slow_without_them() {
    let harness = start(setup());
    harness.cluster.kill(0, false);
    inject(&harness, 0, LastingFault::SlowNetwork(20), 40_000);
    harness.sleep(2_000);
    harness.cluster.start(0);
    harness.sleep(30_000);
    assert_eq!((leaders(&harness, 0), problems(&harness)), (0, "healthy".to_owned()));
    wait_for_balance(&harness);
}

#[test]
#[ignore = "run by .ci/slow"]
fn leaders_leave_a_full_disk() {
    assert_leaders_leave(LastingFault::FullDisk, "disk full");
}

#[test]
#[ignore = "run by .ci/slow"]
fn leaders_leave_a_hung_disk() {
    assert_leaders_leave(LastingFault::HungDisk, "disk stalled");
}

#[test]
#[ignore = "run by .ci/slow"]
fn leaders_leave_a_slow_disk() {
    assert_leaders_leave(LastingFault::SlowDisk(120), "slow disk");
}

#[test]
#[ignore = "run by .ci/slow"]
fn leaders_leave_a_node_that_runs_12_percent_of_the_time() {
    assert_leaders_leave(LastingFault::StarvedCpu(100), "slow CPU");
}

#[test]
#[ignore = "run by .ci/slow"]
fn leaders_leave_a_slow_network() {
    assert_leaders_leave(LastingFault::SlowNetwork(50), "slow network");
}

#[test]
#[ignore = "run by .ci/slow"]
fn slow_cluster_keeps_its_leaders_and_can_elect_new_ones() {
    for fault in [LastingFault::SlowDisk(1_000), LastingFault::SlowNetwork(400)] {
        let harness = start(setup());
        (0..3).for_each(|n| inject(&harness, n, fault, 300_000));
        assert_eq!(failed_puts(&harness, 10, 15_000), 0, "{fault:?}");
        // A sudden delay deposes leaders before it is measured. Their return for balance is no repeated election.
        wait_for_balance(&harness);
        harness.sleep(5_000);
        let elections = harness.cluster.checker.elections();
        let lost = harness.caller.client.stats().lost;
        keep_writing(&harness, 10, 20_000);
        assert_eq!((harness.cluster.checker.elections(), harness.caller.client.stats().lost), (elections, lost));
        harness.admin(Command::WatchKeyspace { name: "default".into(), retention_ms: Some(60_000) });
        let busiest = (0..3).max_by_key(|&n| leaders(&harness, n)).unwrap();
        harness.cluster.kill(busiest, false);
        assert_eq!(failed_puts(&harness, 10, 30_000), 0, "{fault:?}");
        harness.check_history();
    }
}

#[test]
#[ignore = "run by .ci/slow"]
fn shards_that_cannot_commit_serve_reads_and_are_reported_as_failing() {
    for fault in [LARGE_PACKETS, LastingFault::HungDisk] {
        let harness = start(setup());
        (0..3).for_each(|n| inject(&harness, n, fault, 30_000));
        assert_eq!(failed_puts(&harness, 3_000, 10_000), KEYS as usize);
        assert_eq!(harness.survey().health.verdict(), Verdict::Failing, "{fault:?}");
        assert!((0..KEYS).all(|n| harness.get(n, 100)), "{fault:?}");
        wait_for_status(&harness, "healthy");
        harness.verify();
    }
}

#[test]
fn evicted_node_leads_only_if_no_other_can() {
    let harness = start(setup());
    let node = harness.view(0).unwrap().id.node;
    harness.admin(Command::EvictLeaders { node, evicted: true });
    keep_writing(&harness, 10, 1_000);
    assert_eq!(leaders(&harness, 0), 0);
    harness.restart(0, false);
    keep_writing(&harness, 10, 20_000);
    assert_eq!((leaders(&harness, 0), problems(&harness)), (0, "healthy".to_owned()));
    // Only the evicted node has the last writes.
    harness.cluster.kill(1, false);
    harness.write_all();
    harness.cluster.kill(2, false);
    harness.cluster.start(1);
    keep_writing(&harness, 10, 1_000);
    harness.cluster.start(2);
    harness.admin(Command::EvictLeaders { node, evicted: false });
    wait_for_balance(&harness);
    harness.verify();
}

#[test]
#[ignore = "run by .ci/slow"]
fn replacing_each_machine_once_the_previous_is_ready_loses_nothing() {
    for has_new_name in [false, true] {
        let harness = start(Setup { replace_after_ms: 20_000, ..setup() });
        for n in 0..3 {
            harness.fill(20_000);
            harness.cluster.wipe(n);
            if has_new_name {
                harness.cluster.rename(n);
            }
            harness.cluster.start(n);
            harness.wait_until("the node is ready", || harness.cluster.is_ready(n));
            // The last move ends together with transfers of leaders, which a survey sees as outages. No rebuild fits
            // into this time.
            harness.sleep(50);
            let shards = harness.survey().health.shards;
            assert!(shards.iter().all(|shard| shard.state == ShardState::Available), "{}", problems(&harness));
        }
        harness.verify();
    }
}

#[test]
fn restarted_node_is_ready_once_it_has_caught_up_and_then_stays_ready() {
    let harness = start(setup());
    harness.cluster.kill(0, false);
    harness.fill(3_000);
    inject(&harness, 0, LARGE_PACKETS, 10_000);
    harness.cluster.start(0);
    assert!(!harness.poll(9_000, || harness.cluster.is_ready(0)));
    harness.wait_until("the node is ready", || harness.cluster.is_ready(0));
    harness.cluster.kill(1, false);
    assert!(!harness.poll(20_000, || !harness.cluster.is_ready(0)));
    harness.check_history();
}

#[test]
#[ignore = "run by .ci/slow"]
fn hung_disk_of_an_idle_cluster_is_reported() {
    let harness = start(setup());
    harness.sleep(120_000);
    inject(&harness, 0, LastingFault::HungDisk, 20_000);
    harness.sleep(10_000);
    assert!(problems(&harness).contains("disk stalled") && leaders(&harness, 0) == 0, "{}", problems(&harness));
}

#[test]
#[ignore = "run by .ci/slow"]
fn leaders_leave_a_disk_whose_reads_hang() {
    let limits = StoreLimits { cache_bytes: 16 << 10, memtable_bytes: 64 << 10, ..setup().limits };
    let harness = start(Setup { limits, ..setup() });
    harness.fill(20_000);
    harness.sleep(60_000);
    harness.cluster.nodes[0].latency.set_slow_reads(100, 60_000 * MS);
    assert!((0..KEYS).all(|n| harness.get(n, 5_000)), "{}", problems(&harness));
    wait_for_status(&harness, "disk stalled");
    harness.cluster.nodes[0].latency.set_slow_reads(0, 0);
    wait_for_status(&harness, "healthy");
    harness.verify();
}

#[test]
#[ignore = "run by .ci/long scripts"]
fn replicas_leave_a_disk_that_stays_full_or_hung() {
    for fault in [LastingFault::FullDisk, LastingFault::HungDisk] {
        let harness = start(Setup { nodes: 4, replace_after_ms: 20_000, ..setup() });
        let node = harness.view(0).unwrap().id.node;
        inject(&harness, 0, fault, 90_000);
        keep_writing(&harness, 3_000, 15_000);
        // A full disk is above the high watermark, so its replicas do not wait for the replacement delay.
        assert_eq!(harness.counter("map_moves_settled") > 0, matches!(fault, LastingFault::FullDisk), "{fault:?}");
        keep_writing(&harness, 3_000, 60_000);
        assert_eq!(harness.shards_on(node), [], "{fault:?}");
        harness.wait_until("replicas return", || !harness.shards_on(node).is_empty());
        harness.settle();
        harness.verify();
    }
}

#[test]
fn client_with_round_trips_above_its_attempt_timeout_is_served() {
    let harness = start(setup());
    let net = &harness.cluster.net;
    let machine = harness.cluster.net.add_machine();
    let slow = Some(LinkQuality { delay_ns: (550 * MS, 600 * MS), ..harness.cluster.plan.lan });
    for node in &harness.cluster.nodes {
        net.set_quality(machine, node.machine, slow);
        net.set_quality(node.machine, machine, slow);
    }
    let caller = harness.clients.new_caller(machine, Some(1_000));
    assert!(harness.run(async move { caller.put("k0", 10, 20_000).await && caller.put("k0", 10, 1_500).await }));
}

#[test]
fn slow_node_is_named_although_another_sends_no_echoes() {
    let harness = start(Setup { nodes: 5, ..setup() });
    inject(&harness, 1, LastingFault::Filter(Direction::In, PacketFilter::Of(Link::Control)), 200_000);
    harness.sleep(3_000);
    inject(&harness, 0, LastingFault::SlowNetwork(800), 200_000);
    wait_for_status(&harness, "slow network");
}

#[test]
#[ignore = "run by .ci/slow"]
fn slow_disks_whose_queues_stall_in_turn_keep_their_leaders() {
    let harness = start(setup());
    let elections = harness.cluster.checker.elections();
    (0..3).for_each(|n| inject(&harness, n, LastingFault::SlowDisk(1_000), 200_000));
    for n in [0, 1, 2, 0] {
        assert_eq!(failed_puts(&harness, 10, 15_000), 0);
        inject(&harness, n, LastingFault::HungDisk, 8_000);
        assert_eq!(failed_puts(&harness, 10, 15_000), 0);
        harness.sleep(8_000);
    }
    assert_eq!(harness.cluster.checker.elections(), elections);
}

#[test]
fn slow_disks_whose_flushes_take_many_seconds_keep_their_leaders() {
    let harness = start(Setup { limits: StoreLimits { memtable_bytes: 64 << 10, ..setup().limits }, ..setup() });
    let elections = harness.cluster.checker.elections();
    let flushes = harness.counter("flushes");
    (0..3).for_each(|n| inject(&harness, n, LastingFault::SlowDisk(600), 200_000));
    let mut failed = 0;
    for _ in 0..20 {
        failed += failed_puts(&harness, 4_000, 2_000);
        assert!(!problems(&harness).contains("flush stalled"), "{}", problems(&harness));
    }
    assert!(failed > 0 && harness.counter("flushes") > flushes, "the writes must have waited for flushes");
    assert_eq!(harness.cluster.checker.elections(), elections);
}

#[test]
#[ignore = "run by .ci/long scripts"]
fn idle_cluster_whose_disks_all_hang_keeps_its_leaders_and_is_reported_as_failing() {
    let harness = start(setup());
    // The probes of the disks drift apart.
    harness.sleep(600_000);
    (0..3).for_each(|n| inject(&harness, n, LastingFault::HungDisk, 30_000));
    harness.sleep(10_000);
    assert_ne!(harness.survey().health.verdict(), Verdict::Healthy);
    harness.sleep(1_000);
    assert_eq!(harness.survey().health.verdict(), Verdict::Failing);
    assert!((0..KEYS).all(|n| harness.get(n, 100)));
}

#[test]
#[ignore = "run by .ci/slow"]
fn leaders_leave_a_disk_whose_reads_are_slow() {
    let limits = StoreLimits { cache_bytes: 16 << 10, memtable_bytes: 64 << 10, ..setup().limits };
    let harness = start(Setup { limits, ..setup() });
    harness.fill(20_000);
    harness.sleep(60_000);
    harness.cluster.nodes[0].latency.set_slow_reads(100, 900 * MS);
    assert!((0..KEYS).cycle().take(200).any(|n| harness.get(n, 5_000) && leaders(&harness, 0) == 0));
    wait_for_status(&harness, "slow disk");
}

#[test]
#[ignore = "run by .ci/slow"]
fn election_on_a_slow_network_has_no_split_vote() {
    let harness = start(Setup { shards: 64, ..setup() });
    (0..3).for_each(|n| inject(&harness, n, LastingFault::SlowNetwork(300), 200_000));
    harness.sleep(60_000);
    let terms = || harness.view(1).unwrap().shards.iter().map(|replica| replica.term as usize).sum::<usize>();
    let before = terms();
    let orphans = leaders(&harness, 0);
    harness.cluster.kill(0, false);
    harness.wait_until("all shards have a leader", || leaders(&harness, 1) + leaders(&harness, 2) == 65);
    assert!(orphans > 10 && terms() == before + orphans, "{} terms for {orphans} shards", terms() - before);
}

#[test]
#[ignore = "run by .ci/slow"]
fn slow_disks_write_only_their_wal_while_clients_wait() {
    let limits = StoreLimits { segment_bytes: 32 << 20, ..setup().limits };
    let harness = start(Setup { limits, ..setup() });
    (0..4).for_each(|_| harness.fill(20_000));
    harness.sleep(120_000);
    harness.fill(10_000);
    // A flush that these writes have started must end first.
    harness.sleep(1_000);
    (0..3).for_each(|n| inject(&harness, n, LastingFault::SlowDisk(1_000), 200_000));
    let background = || (harness.counter("flushes"), harness.max_wal_bytes());
    let before = background();
    for _ in 0..20 {
        assert!(harness.put_with_timeout("k0", 10, 5_000));
        assert!(!harness.poll(4_000, || background() != before), "{before:?} became {:?}", background());
    }
    harness.wait_until("the postponed flushes run", || background().0 > before.0);
}

#[test]
fn slow_disks_with_a_longer_queue_are_not_reported_as_failing() {
    let harness = start(setup());
    (0..3).for_each(|n| inject(&harness, n, LastingFault::SlowDisk(1_000), 200_000));
    keep_writing(&harness, 10, 5_000);
    (0..3).for_each(|n| inject(&harness, n, LastingFault::HungDisk, 60_000));
    assert_eq!(failed_puts(&harness, 10, 4_000), KEYS as usize);
    assert_eq!(problems(&harness), "healthy");
    harness.sleep(5_000);
    assert_eq!(harness.survey().health.verdict(), Verdict::Failing);
}

#[test]
#[ignore = "run by .ci/slow"]
fn follower_that_lags_briefly_does_not_make_an_idle_wal_write_a_spare_segment() {
    let harness = start(Setup { limits: StoreLimits { segment_bytes: 32 << 20, ..setup().limits }, ..setup() });
    (0..4).for_each(|_| harness.fill(20_000));
    inject(&harness, 0, LastingFault::SlowNetwork(200), 300_000);
    harness.sleep(120_000);
    let wal_bytes = || [1, 2].map(|n| harness.disk(n).used_by_prefix("store-0000/log"));
    let before = wal_bytes();
    for _ in 0..10 {
        assert!(harness.put("k0", 10));
        assert!(!harness.poll(1_000, || wal_bytes() != before), "{before:?} became {:?}", wal_bytes());
    }
}

#[test]
fn unable_leader_yields_soon_after_slow_disks_have_recovered() {
    let harness = start(setup());
    let end_ms = harness.cluster.exec.now_ns() / MS + 20_000;
    (0..3).for_each(|n| inject(&harness, n, LastingFault::SlowDisk(2_500), 20_000));
    assert_eq!(failed_puts(&harness, 10, 15_000), 0);
    harness.sleep(end_ms - harness.cluster.exec.now_ns() / MS - 3_000);
    inject(&harness, 0, LastingFault::Filter(Direction::Out, PacketFilter::Of(Link::Append)), 60_000);
    harness.sleep(3_000);
    assert!(leaders(&harness, 0) > 0);
    assert_eq!(failed_puts(&harness, 10, 10_000), 0);
}

#[test]
fn leader_cannot_stop_once_its_followers_have_not_heard_each_other_for_2_s() {
    let harness = Setup::default().start();
    let leader = harness.leader(SHARD);
    // Any other leader would notice the fault through its own group.
    for other in harness.cluster.nodes[..3].iter().enumerate().filter(|(n, _)| *n != leader) {
        harness.admin(Command::EvictLeaders { node: other.1.id().expect("the node has joined"), evicted: true });
    }
    harness.wait_until("one node leads both groups", || leaders(&harness, leader) == 2);
    harness.sleep(1_000);
    let node = harness.cluster.nodes[leader].id().expect("the node has joined");
    // A simulated store has no process, and so cannot say whether that is stopping.
    let risks = || harness.survey().can_stop(&[node]).expect("the node is a member").risks;
    let can_stop = || risks().iter().all(|risk| risk.danger == Danger::UnreadableStatus);
    assert!(can_stop());
    let [first, second] = [1, 2].map(|step| (leader + step) % 3);
    harness.cut(harness.cluster.nodes[first].machine, [second], true);
    harness.sleep(2_000);
    assert!(!can_stop());
    harness.cut(harness.cluster.nodes[first].machine, [second], false);
    assert!(harness.poll(30_000, can_stop));
    harness.verify();
}

/// Bug: only stores that share a shard watched their links, so the status stayed healthy.
#[test]
#[ignore = "run by .ci/slow"]
fn store_whose_reports_do_not_reach_the_meta_leader_is_reported() {
    let harness = Setup { nodes: 8, ..Setup::default() }.start();
    let map = harness.cluster.map();
    let meta = harness.leader(ringkv_wire::ids::ShardId::META);
    let has_no_replica = |&n: &usize| map.shards.iter().all(|shard| harness.shard_view(n, shard.id).is_none());
    let idle = (0..8).find(has_no_replica).expect("a node has no replica");
    let [idle, leader] = [idle, meta].map(|n| harness.cluster.nodes[n].machine);
    for (from, to) in [(idle, leader), (leader, idle)] {
        wait_for_status(&harness, "healthy");
        harness.cluster.net.set_filter(from, to, Some(PacketFilter::Of(Link::Append)));
        harness.sleep(10_000);
        for _ in 0..20 {
            assert!(problems(&harness).contains("link stalled"), "{}", problems(&harness));
            harness.sleep(2_000);
        }
        harness.cluster.net.set_filter(from, to, None);
    }
    wait_for_status(&harness, "healthy");
    // The loss of the leader itself is no fault of a link.
    harness.cluster.kill(meta, true);
    for _ in 0..20 {
        harness.sleep(1_000);
        assert!(!problems(&harness).contains("link stalled"), "{}", problems(&harness));
    }
    harness.cluster.clear();
}
