//! Crashes a multi-level tree at every disk write of flushes, compactions, trivial moves, recovery and manifest
//! rotation.

use crate::harness::{Replica, crash, flush_point, open_with, scan_all};
use crate::levels::{assert_no_orphans, base, key, levels, options, tombstones};
use bytes::Bytes;
use ringkv_storage::disk::fault::{FaultDisk, block_on};
use ringkv_storage::error::StorageError;
use ringkv_storage::tree::FlushPoint;
use ringkv_wire::ids::{KeyspaceId, ShardId};

/// A second tree, whose large flush records fill the manifest quickly.
const OTHER_SHARD: ShardId = ShardId(9);

/// Counts the kinds of compaction that the script caused, as seen in the manifest.
#[derive(Debug, Default)]
struct Coverage {
    /// Tables that changed level without being rewritten (trivial moves).
    moved: usize,
    /// Compactions into level 5.
    to_middle_level: usize,
    to_last_level: usize,
    /// Compactions that dropped tombstones.
    dropped_tombstones: usize,
}

impl Coverage {
    /// Runs the most urgent compaction and records its kind.
    fn compact(&mut self, replica: &Replica) -> Result<(), StorageError> {
        let before = (levels(&replica.disk), tombstones(&replica.disk));
        block_on(replica.tree.compact())?;
        let after = (levels(&replica.disk), tombstones(&replica.disk));
        self.moved +=
            after.0.iter().filter(|(number, level)| before.0.get(number).is_some_and(|l| l != *level)).count();
        let wrote_level = |wanted: u8| {
            usize::from(after.0.iter().any(|(number, level)| !before.0.contains_key(number) && *level == wanted))
        };
        self.to_middle_level += wrote_level(5);
        self.to_last_level += wrote_level(6);
        self.dropped_tombstones += usize::from(after.1 < before.1);
        Ok(())
    }
}

/// Repeatedly flushes 3 adjacent keys and runs all compactions that become due.
fn script(
    replica: &mut Replica,
    mut compact: impl FnMut(&Replica) -> Result<(), StorageError>,
) -> Result<(), StorageError> {
    for round in 0..18u8 {
        for n in [0, 1, 2] {
            let value = [round ^ n; 3000];
            let deleted = n == 1 && round % 2 == 0;
            replica.write(1, &key(round * 7 + n), (!deleted).then_some(value.as_slice()));
        }
        if round == 5 {
            // No lower table overlaps this key, so its table can be moved.
            replica.write(7, b"alone", Some(b"in its keyspace"));
        }
        replica.flush()?;
        while replica.tree.compactor().needs_compaction() {
            compact(replica)?;
        }
    }
    Ok(())
}

fn compact(replica: &Replica) -> Result<(), StorageError> {
    block_on(replica.tree.compact())
}

/// Checks that recovery finds exactly the expected data, and that the tree survives another flush and power loss.
fn assert_recovers(replica: &mut Replica, disk: FaultDisk) {
    replica.reopen(disk).expect("recovery failed");
    replica.check();
    assert_no_orphans(&replica.disk);
    replica.write(1, &key(64), Some(b"after the crash"));
    replica.flush().expect("flush failed");
    replica.compact_while_due();
    replica.check_after_power_loss();
}

/// Forks `base` onto a disk that halts after `writes` changes.
fn fork_with_crash(base: &Replica, seed: u64, writes: u64) -> Replica {
    let replica = base.fork(seed);
    replica.disk.crash_after_writes(writes);
    replica
}

#[test]
fn script_covers_every_kind_of_compaction() {
    let mut replica = base().fork(1);
    let mut coverage = Coverage::default();
    script(&mut replica, |replica| coverage.compact(replica)).expect("the script must succeed without faults");
    replica.check();
    assert!(
        coverage.moved >= 3
            && coverage.to_middle_level >= 1
            && coverage.to_last_level >= 2
            && coverage.dropped_tombstones >= 1,
        "{coverage:?}"
    );
    assert_eq!(levels(&replica.disk).values().filter(|level| **level == 0).count(), 0);
}

#[test]
#[ignore = "run by .ci/slow"]
fn recovers_from_a_crash_at_every_write() {
    let base = base();
    for power in [false, true] {
        let mut crashes = 0;
        for writes in 0.. {
            let mut replica = fork_with_crash(&base, writes * 2 + u64::from(power), writes);
            if script(&mut replica, compact).is_ok() && !replica.disk.is_down() {
                break;
            }
            crashes += 1;
            let disk = crash(&replica.disk, power);
            assert_recovers(&mut replica, disk);
        }
        assert!(crashes > 300, "{crashes} crashes");
    }
}

#[test]
#[ignore = "run by .ci/slow"]
fn recovers_from_a_crash_at_every_write_of_recovery() {
    let base = base();
    let mut crashes = 0;
    for first in (5..300).step_by(37) {
        for writes in 0.. {
            let power = (first + writes) % 2 == 0;
            let mut replica = fork_with_crash(&base, first * 100 + writes, first);
            script(&mut replica, compact).expect_err("the disk must halt during the script");
            let mut disk = crash(&replica.disk, !power);
            let mut opened = true;
            // Crash the second recovery at a different point than the first.
            for stop in [writes, writes / 2] {
                disk.crash_after_writes(stop);
                opened = open_with(&disk, options(500 + stop)).is_ok();
                assert!(opened || disk.is_down(), "recovery failed without a crash");
                crashes += u64::from(disk.is_down());
                disk = crash(&disk, power);
            }
            replica.reopen(disk).expect("recovery failed");
            replica.check();
            assert_no_orphans(&replica.disk);
            if opened && writes > 8 {
                break;
            }
        }
    }
    assert!(crashes > 80, "{crashes} crashes");
}

fn manifest(replica: &Replica) -> Option<String> {
    replica.disk.paths().into_iter().find(|path| path.contains("/MANIFEST-"))
}

/// Fills the manifest so that the next edit rotates it.
fn fill_manifest(replica: &Replica) {
    let other = replica.engine.tree(OTHER_SHARD);
    let before = manifest(replica);
    for index in 1..=6 {
        other.put(index, KeyspaceId(1), b"other", Bytes::copy_from_slice(&index.to_le_bytes()));
        let config = Bytes::from(vec![index as u8; 200_000]);
        block_on(other.flush(FlushPoint { config, ..flush_point(index) }, Vec::new())).expect("flush failed");
    }
    assert_eq!(manifest(replica), before, "the manifest rotated too early");
}

#[test]
fn recovers_from_a_crash_at_every_write_of_manifest_rotation() {
    let base = base();
    for power in [false, true] {
        let mut crashes = 0;
        for writes in 0.. {
            let mut replica = base.fork(900 + writes);
            fill_manifest(&replica);
            let before = manifest(&replica);
            replica.disk.crash_after_writes(writes);
            replica.write(1, &key(3), Some(b"moves the manifest"));
            if replica.flush().is_ok() && !replica.disk.is_down() {
                assert_ne!(manifest(&replica), before, "the manifest must rotate");
                break;
            }
            crashes += 1;
            let disk = crash(&replica.disk, power);
            assert_recovers(&mut replica, disk);
            let other = replica.engine.tree(OTHER_SHARD);
            assert_eq!(other.levels().flushed().map(|at| (at.index, at.config.len())), Some((6, 200_000)));
            assert_eq!(scan_all(&other).expect("read failed").len(), 1);
        }
        assert!(crashes >= 12, "{crashes} crashes");
    }
}
