//! A node loses a part of one file, and then starts beside a node that has missed the last writes.

use crate::harness::{Harness, Setup};
use kvsim::faults::files::{FileDamage, first_change};
use ringkv_shard::config::StoreLimits;
use ringkv_storage::disk::ALIGN;
use ringkv_storage::disk::fault::FaultDisk;

const BEHIND: usize = 0;
const INTACT: usize = 1;
const DAMAGED: usize = 2;
/// A store with a fast disk saves its WAL position within this time, ms (FORMAT.md §8).
const SAVE_MS: u64 = 500;

/// A cluster in which only `INTACT`, which is paused, and `DAMAGED`, which is down, hold the last 20 writes.
struct Outage {
    harness: Harness,
    /// The disk of `DAMAGED` before those writes.
    older: FaultDisk,
}

impl Outage {
    /// `DAMAGED` loses power `idle_ms` after the last write.
    fn new(value_bytes: usize, idle_ms: u64) -> Outage {
        let limits = StoreLimits { segment_bytes: 4 << 20, ..Setup::default().limits };
        let harness = Setup { limits, ..Setup::default() }.start();
        harness.cluster.kill(BEHIND, false);
        harness.sleep(3_000);
        let older = harness.disk(DAMAGED).fork(1);
        (0..20).for_each(|n| assert!(harness.put(&format!("k{n}"), value_bytes)));
        harness.sleep(idle_ms);
        harness.cluster.kill(DAMAGED, true);
        harness.cluster.pause(INTACT, true);
        Outage { harness, older }
    }

    /// Damages the first file whose path contains `part`, from the page of its first change on. Returns its path.
    fn damage(&self, part: &str, damage: FileDamage) -> String {
        let disk = self.harness.disk(DAMAGED);
        let path = disk.paths().into_iter().find(|path| path.contains(part)).expect("the store has such a file");
        let content = disk.peek(&path).expect("the file is listed");
        let older = self.older.peek(&path);
        let changed_at = older.as_ref().and_then(|older| first_change(&content, older));
        let kept_bytes = changed_at.map_or(content.len() / 2, |at| at - at % ALIGN);
        self.harness.cluster.damage_file(DAMAGED, &path, damage.apply(content, kept_bytes, older).as_deref());
        path
    }

    /// Runs the two other nodes without `INTACT` for a while, and then checks that nothing is lost. Returns whether
    /// the damaged store has found itself corrupt meanwhile.
    fn finish(self) -> bool {
        let harness = self.harness;
        harness.cluster.start(BEHIND);
        harness.cluster.start(DAMAGED);
        let has_served = harness.get(19, 8_000);
        let is_corrupt = harness.view(DAMAGED).expect("the store is open").awaiting_reset;
        assert!(!(is_corrupt && has_served), "a corrupt store must be no part of a majority");
        harness.cluster.pause(INTACT, false);
        harness.settle();
        assert_eq!(harness.counter("map_stores_reset"), u64::from(is_corrupt));
        harness.verify();
        is_corrupt
    }
}

#[test]
fn store_whose_wal_has_lost_its_end_does_not_vote() {
    for damage in FileDamage::ALL {
        let outage = Outage::new(10, if damage == FileDamage::Older { SAVE_MS } else { 0 });
        outage.damage("/log/", damage);
        assert!(outage.finish(), "{damage:?}");
    }
}

#[test]
#[ignore = "run by .ci/long scripts"]
fn damage_to_any_other_file_loses_nothing() {
    for part in ["MANIFEST", "CURRENT", ".sst", ".map.0", ".map.1", "lineage.0", "lineage.1"] {
        for damage in FileDamage::ALL {
            // Values of this size cause flushes and compactions.
            let outage = Outage::new(4_000, SAVE_MS);
            outage.damage(part, damage);
            outage.finish();
        }
    }
}

/// The canary: the store accepts the short segment, because it gets an end marker again and has no saved position.
#[test]
#[should_panic(expected = "Durability after restart")]
fn store_that_accepts_a_short_segment_is_caught() {
    let outage = Outage::new(10, 0);
    let path = outage.damage("/log/", FileDamage::Truncated);
    let older = outage.older.peek(&path).unwrap();
    let marker_at = older.len() - ALIGN;
    outage.harness.disk(DAMAGED).poke(&path, marker_at as u64, &older[marker_at..]);
    outage.damage("lineage.0", FileDamage::Missing);
    outage.damage("lineage.1", FileDamage::Missing);
    outage.finish();
}

#[test]
fn store_whose_map_files_are_both_older_does_not_vote() {
    let harness = Setup::default().start();
    let older = harness.disk(DAMAGED).fork(1);
    let epoch = harness.cluster.map().epoch;
    harness.cluster.nodes[3].enabled.set(true);
    harness.cluster.start(3);
    harness.wait_until("a node has joined", || harness.view(DAMAGED).unwrap().map.epoch > epoch);
    harness.settle();
    harness.sleep(SAVE_MS);
    harness.cluster.kill(DAMAGED, true);
    for path in ["store-0000.map.0", "store-0000.map.1"] {
        harness.cluster.mark_corrupt(DAMAGED, path);
        harness.cluster.damage_file(DAMAGED, path, older.peek(path).as_deref());
    }
    harness.cluster.start(DAMAGED);
    harness.wait_until("the store is reset", || harness.counter("map_stores_reset") == 1);
    harness.verify();
}

#[test]
fn store_whose_manifest_is_cut_short_keeps_its_tables() {
    let harness = Setup::default().start();
    (0..3).for_each(|n| harness.cluster.kill(n, true));
    let paths = |part| Vec::from_iter(harness.disk(DAMAGED).paths().into_iter().filter(|path| path.contains(part)));
    let tables = paths(".sst");
    let manifest = &paths("MANIFEST")[0];
    let content = harness.disk(DAMAGED).peek(manifest).unwrap();
    harness.cluster.damage_file(DAMAGED, manifest, Some(&content[..ALIGN]));
    harness.cluster.start(DAMAGED);
    harness.wait_until("the store is corrupt", || harness.view(DAMAGED).is_some_and(|view| view.awaiting_reset));
    assert!(!tables.is_empty() && paths(".sst") == tables);
    (0..3).for_each(|n| harness.cluster.start(n));
    harness.verify();
}
