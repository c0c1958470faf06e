//! Scripted tests of lasting faults: leadership follows progress, slowness is no outage, and the status is true.

mod catch_up;
mod disk_space;
mod io_errors;

use crate::harness::{Harness, KEYS, MS, Setup};
use futures_util::future::join_all;
use kvsim::faults::lasting::{Direction, LastingFault};
use kvsim::world::net::PacketFilter;
use ringkv_admin::health::Verdict;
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
    harness.wait_until("the preferred stores lead", || map.shards.iter().all(|it| leads(it.id, it.replicas[0].store)));
    assert!(leaders(harness, 0) > 0);
}

fn inject(harness: &Harness, n: usize, fault: LastingFault, ms: u64) {
    let exec = &harness.cluster.exec;
    exec.spawn(exec.new_group(), fault.inject(harness.cluster.clone(), n, exec.now_ns() + ms * MS));
    harness.sleep(1);
}

fn leaders(harness: &Harness, n: usize) -> usize {
    harness.view(n).unwrap().shards.iter().filter(|replica| replica.role == Role::Leader).count()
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
    let named = format!("{label} ({})", harness.view(0).unwrap().id);
    assert!(problems(&harness).contains(&named), "{}", problems(&harness));
    wait_for_balance(&harness);
    wait_for_status(&harness, "healthy");
    harness.verify();
}

#[test]
fn leaders_leave_a_node_that_loses_large_packets() {
    assert_leaders_leave(LARGE_PACKETS, "link stalled");
}

#[test]
fn leaders_leave_a_node_whose_appends_are_lost() {
    assert_leaders_leave(LastingFault::Filter(Direction::Out, PacketFilter::Of(Link::Append)), "link stalled");
}

#[test]
fn leaders_leave_a_full_disk() {
    assert_leaders_leave(LastingFault::FullDisk, "disk full");
}

#[test]
fn leaders_leave_a_hung_disk() {
    assert_leaders_leave(LastingFault::HungDisk, "disk stalled");
}

#[test]
fn leaders_leave_a_slow_disk() {
    assert_leaders_leave(LastingFault::SlowDisk(120), "slow disk");
}

#[test]
fn leaders_leave_a_node_that_runs_12_percent_of_the_time() {
    assert_leaders_leave(LastingFault::StarvedCpu(100), "slow CPU");
}

#[test]
fn leaders_leave_a_slow_network() {
    assert_leaders_leave(LastingFault::SlowNetwork(50), "slow network");
}

#[test]
fn slow_cluster_keeps_its_leaders_and_can_elect_new_ones() {
    for fault in [LastingFault::SlowDisk(1_000), LastingFault::SlowNetwork(400)] {
        let harness = start(setup());
        (0..3).for_each(|n| inject(&harness, n, fault, 90_000));
        assert_eq!(failed_puts(&harness, 10, 15_000), 0, "{fault:?}");
        harness.sleep(5_000);
        let (elections, lost) = (harness.cluster.checker.elections(), harness.caller.client.stats().lost);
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
