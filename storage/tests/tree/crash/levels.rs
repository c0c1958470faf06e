//! A crash at every change of the disk while a tree of several levels is flushed, merged, moved and opened.

use super::crash;
use crate::harness::{Replica, flush_point, open_with, scan_all};
use crate::levels::{assert_no_orphans, base, key, levels, options, tombstones};
use bytes::Bytes;
use ringkv_storage::disk::fault::{FaultDisk, block_on};
use ringkv_storage::error::StorageError;
use ringkv_storage::tree::FlushPoint;
use ringkv_wire::ids::{KeyspaceId, ShardId};

/// A tree whose flushes carry so much that the manifest has to move soon.
const OTHER_SHARD: ShardId = ShardId(9);

/// What the script did, seen from the manifest.
#[derive(Debug, Default)]
struct Coverage {
    /// Tables that went to another level as they were.
    moved: usize,
    /// Merges into the level between, and into the last one.
    to_middle_level: usize,
    to_last_level: usize,
    /// Merges that left tombstones out.
    dropped_tombstones: usize,
}

impl Coverage {
    /// Does the most urgent merge and looks at what it did.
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

/// Flushes of a few neighbours each, and all merges that they want.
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
            // Where nothing lies below.
            replica.write(7, b"alone", Some(b"in its keyspace"));
        }
        replica.flush()?;
        while replica.tree.needs_compaction() {
            compact(replica)?;
        }
    }
    Ok(())
}

fn compact(replica: &Replica) -> Result<(), StorageError> {
    block_on(replica.tree.compact())
}

/// Everything durable is there, nothing else is, and the tree goes on: a flush, its merges, a power loss.
fn assert_recovers(replica: &mut Replica, disk: FaultDisk) {
    replica.reopen(disk).expect("recovers");
    replica.check();
    assert_no_orphans(&replica.disk);
    replica.write(1, &key(64), Some(b"after the crash"));
    replica.flush().expect("flushes");
    while replica.tree.needs_compaction() {
        compact(replica).expect("compactions");
    }
    replica.reopen(replica.disk.crash_power()).expect("recovers");
    replica.check();
}

/// Another one from the same past, whose disk stops after so many changes.
fn fork_with_crash(base: &Replica, seed: u64, writes: u64) -> Replica {
    let replica = base.fork(seed);
    replica.disk.crash_after_writes(writes);
    replica
}

#[test]
fn script_covers_every_kind_of_compaction() {
    let (mut replica, mut coverage) = (base().fork(1), Coverage::default());
    script(&mut replica, |replica| coverage.compact(replica)).expect("a good disk");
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
fn recovers_from_a_crash_at_every_write_of_recovery() {
    let (base, mut crashes) = (base(), 0);
    for first in (5..300).step_by(37) {
        for writes in 0.. {
            let power = (first + writes) % 2 == 0;
            let mut replica = fork_with_crash(&base, first * 100 + writes, first);
            script(&mut replica, compact).expect_err("the machine stops");
            let mut disk = crash(&replica.disk, !power);
            let mut opened = true;
            // The second opening stops somewhere else than the first.
            for stop in [writes, writes / 2] {
                disk.crash_after_writes(stop);
                opened = open_with(&disk, options(500 + stop)).is_ok();
                assert!(opened || disk.is_down(), "nothing but the crash fails");
                crashes += u64::from(disk.is_down());
                disk = crash(&disk, power);
            }
            replica.reopen(disk).expect("recovers");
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

/// Fills the manifest up to where the next edit moves to a fresh one.
fn fill_manifest(replica: &Replica) {
    let other = replica.engine.tree(OTHER_SHARD);
    let before = manifest(replica);
    for index in 1..=6 {
        other.put(index, KeyspaceId(1), b"other", Bytes::copy_from_slice(&index.to_le_bytes()));
        let config = Bytes::from(vec![index as u8; 200_000]);
        block_on(other.flush(FlushPoint { config, ..flush_point(index) }, Vec::new())).expect("flushes");
    }
    assert_eq!(manifest(replica), before, "the next one moves");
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
                assert_ne!(manifest(&replica), before, "it moved");
                break;
            }
            crashes += 1;
            let disk = crash(&replica.disk, power);
            assert_recovers(&mut replica, disk);
            let other = replica.engine.tree(OTHER_SHARD);
            assert_eq!(other.flushed().map(|at| (at.index, at.config.len())), Some((6, 200_000)));
            assert_eq!(scan_all(&other).expect("readable").len(), 1);
        }
        assert!(crashes >= 12, "{crashes} crashes");
    }
}
