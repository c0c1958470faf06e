//! Finite disks: a full cluster can still be emptied or enlarged, and no automatic action fills a disk.

use super::{problems, wait_for_status};
use crate::harness::{Harness, Setup};
use ringkv_admin::health::Verdict;
use ringkv_shard::config::StoreLimits;
use ringkv_storage::disk::Disk;
use ringkv_storage::sst::block::compression::Compression;
use ringkv_wire::msg::admin::Command;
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
fn full_cluster_restarts_serves_reads_and_resumes_writes_after_deletes() {
    let (harness, values) = fill_disks(setup());
    restart_in_turn(&harness);
    (0..values).for_each(|n| assert!(harness.delete(&format!("large{n}"))));
    wait_for_status(&harness, "healthy");
    harness.fill(VALUE_BYTES);
    harness.verify();
}

#[test]
fn full_cluster_resumes_writes_after_a_join() {
    let (harness, _) = fill_disks(setup());
    harness.join();
    harness.settle();
    wait_for_status(&harness, "healthy");
    harness.write_all();
    harness.verify();
}

#[test]
fn disks_that_another_program_has_filled_allow_restarts_deletes_and_a_drop() {
    let harness = setup().start();
    (0..3).for_each(|n| harness.disk(n).set_size(Some(2 * DISK_BYTES)));
    (0..300).for_each(|n| assert!(harness.put(&format!("large{n}"), VALUE_BYTES)));
    harness.sleep(60_000);
    (0..3).for_each(|n| harness.disk(n).set_size(Some(harness.disk(n).used())));
    restart_in_turn(&harness);
    assert!(!harness.put_with_timeout("k0", 10, 1_000) && harness.delete("large0"));
    harness.admin(Command::DropKeyspace { name: "default".into() });
    wait_for_status(&harness, "healthy");
    harness.check_history();
}

#[test]
fn rebuild_fills_no_disk_and_a_new_node_completes_it() {
    let harness = Setup { nodes: 4, replace_after_ms: 5_000, ..setup() }.start();
    (0..1_000).for_each(|n| assert!(harness.put(&format!("large{n}"), VALUE_BYTES)));
    harness.sleep(60_000);
    (0..4).for_each(|n| harness.disk(n).set_size(Some(harness.disk(n).used() * 5 / 4)));
    harness.sleep(2_000);
    harness.cluster.kill(3, true);
    let percent = |n| 100 * harness.disk(n).used() / harness.disk(n).total_bytes().unwrap();
    let peak = Cell::new(0);
    for n in 0..40 {
        harness.poll(1_000, || peak.replace((0..3).map(percent).fold(peak.get(), u64::max)) > 100);
        assert!(harness.put_with_timeout(&format!("k{n}"), 100, 3_000));
    }
    assert!((83..=92).contains(&peak.get()), "a disk was {}% full", peak.get());
    wait_for_status(&harness, "no space to rebuild");
    harness.join();
    wait_for_status(&harness, "healthy");
    harness.verify();
}
