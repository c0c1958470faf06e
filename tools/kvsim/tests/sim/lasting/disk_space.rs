//! Finite disks: a full cluster can still be emptied or enlarged, and no automatic action fills a disk.

use super::{problems, wait_for_status};
use crate::harness::{Harness, KEYS, Setup};
use futures_util::future::join_all;
use ringkv_admin::health::{ShardState, Verdict};
use ringkv_shard::config::StoreLimits;
use ringkv_storage::disk::Disk;
use ringkv_storage::sst::block::compression::Compression;
use ringkv_wire::msg::admin::{Command, SettingsChange};
use std::cell::Cell;

pub const VALUE_BYTES: usize = 20_000;
const DISK_BYTES: u64 = 10 << 20;

pub fn setup() -> Setup {
    let limits = StoreLimits {
        memtable_bytes: 256 << 10,
        table_bytes: 64 << 10,
        segment_bytes: 256 << 10,
        wal_retention_bytes: 512 << 10,
        compression: Compression::None,
        scrub_bytes_per_s: 0,
        ..StoreLimits::default()
    };
    Setup { shards: 16, limits, ..Setup::default() }
}

/// Writes until the cluster refuses for 15 s. Returns the cluster and the number of values.
pub fn fill_disks(setup: Setup) -> (Harness, usize) {
    let harness = setup.start();
    (0..3).for_each(|n| harness.disk(n).set_size(Some(DISK_BYTES)));
    let put = |n: &usize| {
        harness.sleep(20);
        harness.put_with_timeout(&format!("large{n}"), VALUE_BYTES, 15_000)
    };
    let values = (0..1_000).take_while(put).count();
    assert!((300..1_000).contains(&values), "{values} values fit");
    assert!(problems(&harness).contains("disk full"), "{}", problems(&harness));
    assert_eq!(harness.survey().health.verdict(), Verdict::Failing);
    assert_eq!(harness.counter("disk_full"), 0, "the cluster has exhausted a disk");
    (harness, values)
}

fn restart_in_turn(harness: &Harness) {
    for n in 0..3 {
        harness.restart(n, false);
        harness.sleep(3_000);
    }
    harness.read_all();
}

#[test]
#[ignore = "run by .ci/long scripts"]
fn full_cluster_restarts_serves_reads_and_resumes_writes_after_deletes() {
    let (harness, values) = fill_disks(setup());
    restart_in_turn(&harness);
    (0..values).for_each(|n| assert!(harness.delete(&format!("large{n}"))));
    wait_for_status(&harness, "healthy");
    harness.fill(VALUE_BYTES);
    harness.verify();
}

#[test]
#[ignore = "run by .ci/slow"]
fn full_cluster_resumes_writes_after_a_join() {
    let (harness, _) = fill_disks(setup());
    harness.join();
    harness.settle();
    wait_for_status(&harness, "healthy");
    harness.write_all();
    harness.verify();
}

#[test]
#[ignore = "run by .ci/long scripts"]
fn disks_that_another_program_has_filled_allow_restarts_deletes_and_a_drop() {
    // The ballast and the room in the WAL follow the size of a segment. This is the smallest that a node accepts.
    let harness = Setup { limits: StoreLimits { segment_bytes: 4 << 20, ..setup().limits }, ..setup() }.start();
    (0..3).for_each(|n| harness.disk(n).set_size(Some(10 * DISK_BYTES)));
    (0..1_000).for_each(|n| assert!(harness.put(&format!("large{n}"), VALUE_BYTES)));
    harness.sleep(60_000);
    (0..3).for_each(|n| harness.disk(n).set_size(Some(harness.disk(n).used())));
    restart_in_turn(&harness);
    assert!(!harness.put_with_timeout("k0", 10, 1_000) && harness.delete("large0"));
    harness.admin(Command::DropKeyspace { name: "default".into(), id: None });
    wait_for_status(&harness, "healthy");
    harness.check_history();
}

#[test]
#[ignore = "run by .ci/long scripts"]
fn rebuild_fills_no_disk_and_a_new_node_completes_it() {
    let harness = Setup { nodes: 4, replace_after_ms: 5_000, ..setup() }.start();
    (0..1_000).for_each(|n| assert!(harness.put(&format!("large{n}"), VALUE_BYTES)));
    harness.sleep(60_000);
    (0..4).for_each(|n| harness.disk(n).set_size(Some(harness.disk(n).used() * 5 / 4)));
    harness.sleep(2_000);
    harness.cluster.kill(3, true);
    // The ballast holds a part of the reserve, so it counts as free.
    let used_bytes = |n| harness.disk(n).used() - harness.disk(n).used_by_prefix("store-0000.ballast");
    let percent = |n| 100 * used_bytes(n) / harness.disk(n).total_bytes().unwrap();
    let peak = Cell::new(0);
    for n in 0..40 {
        harness.poll(1_000, || peak.replace((0..3).map(percent).fold(peak.get(), u64::max)) > 100);
        assert!(harness.put_with_timeout(&format!("k{n}"), 100, 3_000), "{}% full: {}", peak.get(), problems(&harness));
    }
    // The low watermark is at 90%, without the retained WAL. The reserve begins at 95%.
    assert!((83..=93).contains(&peak.get()), "a disk was {}% full", peak.get());
    wait_for_status(&harness, "no space to rebuild");
    harness.join();
    wait_for_status(&harness, "healthy");
    harness.verify();
}

#[test]
#[ignore = "run by .ci/long scripts"]
fn drop_frees_space_after_a_restart_and_flushes_have_used_their_ballast() {
    let harness = Setup { limits: StoreLimits { segment_bytes: 4 << 20, ..setup().limits }, ..setup() }.start();
    (0..3).for_each(|n| harness.disk(n).set_size(Some(10 * DISK_BYTES)));
    (0..1_000).for_each(|n| assert!(harness.put(&format!("large{n}"), VALUE_BYTES)));
    // A restart frees some space by itself. Another program takes that too, until the store gives up its ballast.
    let fill_until_ballast_is_used = || {
        let is_used = harness.disk(0).peek("store-0000.ballast").is_none();
        if !is_used {
            harness.disk(0).set_size(Some(harness.disk(0).used()));
        }
        is_used
    };
    for _ in 0..3 {
        harness.disk(0).set_size(Some(harness.disk(0).used()));
        harness.restart(0, false);
        harness.poll(30_000, fill_until_ballast_is_used);
        harness.sleep(30_000);
    }
    assert!(harness.disk(0).peek("store-0000.ballast").is_none());
    harness.disk(0).set_size(Some(harness.disk(0).used()));
    harness.admin(Command::DropKeyspace { name: "default".into(), id: None });
    assert!(harness.poll(10_000, || harness.disk(0).free_bytes() > Some(DISK_BYTES)), "{}", problems(&harness));
    harness.check_history();
}

#[test]
#[ignore = "run by .ci/long scripts"]
fn small_disk_that_missed_the_deletes_is_emptied_and_rebuilt() {
    let harness = setup().start();
    harness.disk(0).set_size(Some(DISK_BYTES));
    (0..1_000).for_each(|n| assert!(harness.put(&format!("large{n}"), VALUE_BYTES)));
    harness.sleep(90_000);
    assert!(problems(&harness).contains("disk full") && harness.counter("map_moves_settled") == 0);
    (200..1_000).for_each(|n| assert!(harness.delete(&format!("large{n}"))));
    wait_for_status(&harness, "healthy");
    harness.verify();
}

#[test]
#[ignore = "run by .ci/long scripts"]
fn smallest_disk_keeps_some_space_when_the_next_one_fills_too() {
    let harness = setup().start();
    (0..3).for_each(|n| harness.disk(n).set_size(Some((n as u64 + 2) * DISK_BYTES)));
    let least_bytes = Cell::new(u64::MAX);
    let wait = |ms| {
        harness.poll(ms, || {
            least_bytes.update(|bytes| bytes.min(harness.disk(0).free_bytes().unwrap()));
            false
        })
    };
    let put = |n: &usize| !wait(20) && harness.put_with_timeout(&format!("large{n}"), VALUE_BYTES, 15_000);
    assert!((1_000..2_000).contains(&(0..2_000).take_while(put).count()));
    wait(30_000);
    assert!(least_bytes.get() > 64 << 10, "{least_bytes:?}");
    assert!(harness.delete("large0"));
}

#[test]
#[ignore = "run by .ci/long scripts"]
fn deletes_free_space_on_disks_that_another_program_has_filled_before_a_flush() {
    let limits = StoreLimits { segment_bytes: 4 << 20, ..setup().limits };
    let harness =
        Setup { limits: StoreLimits { memtable_bytes: 4 << 20, table_bytes: 1 << 20, ..limits }, shards: 4, ..setup() }
            .start();
    (0..3).for_each(|n| harness.disk(n).set_size(Some(10 * DISK_BYTES)));
    for n in 0..1_500 {
        assert!(harness.put(&format!("large{n}"), VALUE_BYTES));
        harness.sleep(20);
    }
    (0..3).for_each(|n| harness.disk(n).set_size(Some(harness.disk(n).used())));
    restart_in_turn(&harness);
    harness.sleep(40_000);
    let delete = |n| {
        let caller = harness.caller.clone();
        async move { caller.delete(&format!("large{n}"), 10_000).await }
    };
    for from in (0..1_500).step_by(100) {
        assert!(harness.run(join_all((from..from + 75).map(delete))).into_iter().all(|is_done| is_done));
    }
    wait_for_status(&harness, "healthy");
    harness.verify();
}

#[test]
#[ignore = "run by .ci/long scripts"]
fn shards_whose_new_leader_cannot_commit_are_reported_as_unavailable() {
    let harness = setup().start();
    harness.disk(0).set_size(Some(DISK_BYTES));
    (0..1_000).for_each(|n| assert!(harness.put(&format!("large{n}"), VALUE_BYTES)));
    harness.cluster.kill(2, false);
    harness.sleep(20_000);
    assert!((0..KEYS).any(|n| !harness.get(n, 1_000)));
    assert!(harness.survey().health.shards_in(ShardState::Unavailable).count() > 0, "{}", problems(&harness));
}

#[test]
#[ignore = "run by .ci/long scripts"]
fn replicas_leave_a_store_whose_wal_has_no_room_for_a_record() {
    let harness = Setup { nodes: 4, ..setup() }.start();
    harness.disk(0).set_size(Some(4 * DISK_BYTES));
    (0..400).for_each(|n| assert!(harness.put(&format!("large{n}"), VALUE_BYTES)));
    // The replicas would otherwise leave before the WAL is full.
    let pause = |paused| Command::Configure(SettingsChange { paused: Some(paused), ..SettingsChange::default() });
    harness.admin(pause(true));
    // The votes of many elections use up the last segment.
    for n in 0..40 {
        harness.disk(0).set_size(Some(harness.disk(0).used()));
        harness.restart(1 + n % 3, false);
        harness.sleep(2_000);
    }
    assert!(harness.counter("disk_full") > 0);
    harness.admin(Command::Drain(harness.cluster.nodes[0].id().unwrap()));
    harness.admin(pause(false));
    harness.wait_until("the tables are deleted", || harness.disk(0).used_by_prefix("store-0000/tables") == 0);
    harness.check_history();
}
