//! A full replica that has missed deletes catches up, although the snapshot does not fit beside its stale tables.

use super::disk_space::{VALUE_BYTES, setup};
use super::{problems, wait_for_status};
use crate::harness::{Harness, KEYS, SHARD, Setup};
use ringkv_shard::config::StoreLimits;

const SHORT_WAL_BYTES: u64 = 512 << 10;
const LONG_WAL_BYTES: u64 = 64 << 20;

/// Overfills node 0, and deletes values while it is down. The rest takes over half of its disk. Node 2 then dies.
fn miss_deletes(shards: usize, wal_retention_bytes: u64) -> Harness {
    let harness = Setup { shards, limits: StoreLimits { wal_retention_bytes, ..setup().limits }, ..setup() }.start();
    harness.disk(0).set_size(Some(10 << 20));
    for n in 0..600 {
        assert!(harness.put(&format!("large{n}"), VALUE_BYTES));
        harness.sleep(20);
    }
    assert!(problems(&harness).contains("disk full"));
    harness.cluster.kill(0, false);
    (0..320).for_each(|n| assert!(harness.delete(&format!("large{n}"))));
    harness.write_all();
    harness.sleep(3_000);
    harness.cluster.kill(2, false);
    harness.restart(0, false);
    harness
}

#[test]
fn status_names_a_snapshot_that_does_not_fit_on_a_disk_with_space() {
    let limits =
        StoreLimits { wal_retention_bytes: SHORT_WAL_BYTES, disk_reserve_bytes: Some(4 << 20), ..setup().limits };
    let harness = Setup { shards: 1, limits, ..setup() }.start();
    harness.cluster.kill(0, false);
    (0..3).for_each(|n| harness.disk(n).set_size(Some(if n == 0 { 10 << 20 } else { 24 << 20 })));
    for n in 0..600 {
        assert!(harness.put(&format!("large{n}"), VALUE_BYTES));
        harness.sleep(20);
    }
    harness.cluster.start(0);
    wait_for_status(&harness, "no space to rebuild");
    assert!(!problems(&harness).contains("disk full"));
    harness.disk(0).set_size(None);
    wait_for_status(&harness, "healthy");
}

fn wait_for_writes(harness: &Harness) {
    for n in 0..KEYS {
        let is_written = (0..60)
            .any(|_| harness.put_with_timeout(&format!("new{n}"), 100, 1_000) || harness.run_until(1_000, || false));
        assert!(is_written, "{}", problems(harness));
    }
    harness.read_all();
}

#[test]
#[ignore = "run by .ci/long scripts"]
fn full_replica_catches_up_while_another_node_is_down() {
    for (shards, wal_bytes) in [(1, SHORT_WAL_BYTES), (1, LONG_WAL_BYTES), (4, LONG_WAL_BYTES)] {
        let harness = miss_deletes(shards, wal_bytes);
        wait_for_writes(&harness);
        assert!(harness.counter("stale_trees_discarded") > 0);
        harness.restart(2, false);
        wait_for_status(&harness, "healthy");
        harness.verify();
    }
}

#[test]
#[ignore = "run by .ci/long scripts"]
fn no_write_is_lost_if_the_leader_dies_after_a_replica_has_discarded_its_tree() {
    for wal_bytes in [SHORT_WAL_BYTES, LONG_WAL_BYTES] {
        let harness = miss_deletes(1, wal_bytes);
        let is_discarded = || harness.disk(0).used() < 4 << 20;
        assert!(harness.run_until(120_000, is_discarded), "{}", problems(&harness));
        harness.cluster.kill(1, true);
        harness.restart(0, true);
        harness.sleep(5_000);
        let survey = harness.survey();
        let mut replicas = survey.replies.values().flatten().flat_map(|status| &status.shards);
        assert!(replicas.any(|it| it.shard == SHARD && it.rebuilding && it.corruption.is_none()));
        harness.restart(2, false);
        wait_for_writes(&harness);
        harness.restart(1, false);
        wait_for_status(&harness, "healthy");
        assert_eq!(harness.counter("corruptions_found") + harness.counter("corruptions_repaired"), 0);
        harness.verify();
    }
}
