//! Tests of corrupt trees: which keys stay readable, scrubbing, and repair from a peer's tables plus the local log.

use crate::harness::{
    CachedLookup, Map, Replica, SHARD, crash, flush_point, get_cached, open, options, scan_all, table_files,
};
use crate::levels::read_footer;
use crate::snapshot::install;
use ringkv_storage::disk::fault::{Fault, FaultDisk, Injection, block_on};
use ringkv_storage::error::StorageError;
use ringkv_storage::tree::{Direction, KeyRange, ScrubCursor};
use ringkv_wire::ids::KeyspaceId;

/// Number of writes in one [`write_round`].
const WRITES_PER_ROUND: u64 = 61;

/// Writes one round of the history that all replicas share: 60 writes to recurring keys and one to a unique key.
fn write_round(replica: &mut Replica, round: u8) {
    for key in 0..60u8 {
        replica.write(1, &[key % 40, round % 2], (key % 7 != round).then_some(&[key ^ round; 90]));
    }
    replica.write(2, &[round], Some(b"only once"));
}

/// Returns 2 replicas with the same log but different tables. They last flushed after 4 and 3 rounds, respectively.
fn two_replicas() -> (Replica, Replica) {
    let mut intact = Replica::new(FaultDisk::new(1));
    let mut other = Replica::with_options(FaultDisk::new(2), options(5000));
    for round in 0..5 {
        write_round(&mut intact, round);
        write_round(&mut other, round);
        if round != 1 && round != 4 {
            intact.flush().expect("flush failed");
        }
        if round < 3 {
            other.flush().expect("flush failed");
        }
    }
    (intact, other)
}

/// Returns an offset inside the footer of the table at `path`.
fn footer_offset(disk: &FaultDisk, path: &str) -> u64 {
    disk.peek(path).expect("must exist").len() as u64 - 100
}

/// Replaces the tree of `to` with the tables of `from`, then replays the log of `to`.
fn repair(from: &Replica, to: &mut Replica) -> Result<(), StorageError> {
    install(&from.tree.levels().tables(), &to.tree)?;
    to.replay();
    Ok(())
}

/// Reads every key in the log and returns the number of corruption errors. Panics on wrong data.
fn read_all(replica: &Replica, expected: &Map) -> usize {
    let mut corrupt = 0;
    for write in &replica.log {
        let want = expected.get(&(write.keyspace, write.key.clone()));
        match block_on(replica.tree.get(write.keyspace, &write.key)) {
            Ok(got) => assert_eq!(got.as_ref(), want),
            Err(error) => {
                assert!(error.is_corruption(), "{error}");
                assert_eq!(get_cached(&replica.tree, write.keyspace, &write.key), CachedLookup::NeedsIo);
                corrupt += 1;
            }
        }
    }
    corrupt
}

#[test]
fn unopenable_table_blocks_only_keys_without_a_newer_version() {
    let (_, mut other) = two_replicas();
    let middle = table_files(&other.disk).remove(1);
    other.disk.flip_bit(&middle, footer_offset(&other.disk, &middle), 1);
    other.reopen(other.disk.crash_power()).expect("the engine must open");
    let corruption = other.tree.levels().corruption();
    assert!(matches!(&corruption, Some(StorageError::Corruption { path, .. }) if *path == middle), "{corruption:?}");
    assert_eq!((other.engine.stats().trees_corrupt, other.tree.levels().table_count()), (1, 3));
    assert_eq!(table_files(&other.disk).len(), 3, "the corrupt table must not be deleted");
    assert!(scan_all(&other.tree).is_err() && other.tree.levels().tables().corruption().is_some());
    let corrupt = read_all(&other, &other.expected(3 * WRITES_PER_ROUND));
    assert!((1..other.log.len()).contains(&corrupt), "{corrupt} of {}", other.log.len());
    // The tree still flushes and compacts newer data, and still reports the corruption after a restart.
    write_round(&mut other, 5);
    other.flush_and_compact_fully();
    assert_eq!(
        (other.tree.levels().table_count(), table_files(&other.disk).len()),
        (3, 3),
        "the 2 newer tables must be compacted"
    );
    other.reopen(other.disk.crash_power()).expect("the engine must open");
    assert_eq!(other.tree.levels().corruption().map(|e| e.to_string()), corruption.map(|e| e.to_string()));
    read_all(&other, &other.expected(6 * WRITES_PER_ROUND));
}

#[test]
fn keys_outside_an_unopenable_table_stay_readable() {
    let mut replica = Replica::new(FaultDisk::new(3));
    for round in 0..3u8 {
        for key in 0..30u8 {
            replica.write(1, &[b'a' + round, key], Some(&[key; 90]));
        }
        replica.flush().expect("flush failed");
    }
    let middle = table_files(&replica.disk).remove(1);
    replica.disk.flip_bit(&middle, footer_offset(&replica.disk, &middle), 1);
    replica.reopen(replica.disk.live_handle()).expect("open failed");
    let expected = replica.expected(replica.index());
    // Each flush also writes keyspace 0, so each table's key range extends from there to its own keys.
    let error = |key: &[u8]| block_on(replica.tree.get(KeyspaceId(1), key)).is_err();
    for key in 0..30u8 {
        assert!(error(&[b'b', key]), "the key may be in the corrupt table");
        assert!(error(&[b'a', key]), "the corrupt table may hold a newer version");
        let newer = [b'c', key];
        let got = block_on(replica.tree.get(KeyspaceId(1), &newer)).expect("read failed");
        assert_eq!(got.as_ref(), expected.get(&(KeyspaceId(1), newer.to_vec().into())));
    }
    assert_eq!(block_on(replica.tree.get(KeyspaceId(1), b"d")).expect("the key is after the corrupt table"), None);
    let span = KeyRange::prefix(KeyspaceId(1), b"c");
    let mut iter = replica.tree.reader().range(span, Direction::Reverse);
    let mut count = 0;
    while let Some((_, key, _)) = block_on(iter.next()).expect("the range is outside the corrupt table") {
        assert_eq!(key[..], [b'c', 29 - count]);
        count += 1;
    }
    assert_eq!(count, 30);
}

/// Flips a bit every 400 bytes in the first half of a table, which holds its data blocks.
fn corrupt_blocks(disk: &FaultDisk, path: &str) {
    let bytes = disk.peek(path).expect("must exist").len() as u64;
    (10..bytes / 2).step_by(400).for_each(|offset| assert!(disk.flip_bit(path, offset, 2)));
}

#[test]
fn repair_installs_peer_tables_and_replays_the_log() {
    type Corruptor = fn(&FaultDisk, &str);
    let cases: [(&str, Corruptor); 3] = [
        ("blocks", corrupt_blocks),
        ("footer", |disk, path| assert!(disk.flip_bit(path, footer_offset(disk, path), 1))),
        ("missing", |disk, path| block_on(ringkv_storage::disk::Disk::remove(disk, path)).expect("remove failed")),
    ];
    for (name, corrupt) in cases {
        let (intact, mut other) = two_replicas();
        let files = table_files(&other.disk);
        corrupt(&other.disk, &files[0]);
        other.reopen(other.disk.live_handle()).expect("the engine must open");
        assert!(
            scan_all(&other.tree).is_err_and(|e| e.is_corruption()) && other.tree.levels().corruption().is_some(),
            "{name}"
        );
        repair(&intact, &mut other).expect("repair failed");
        assert!(other.tree.levels().corruption().is_none(), "{name}");
        assert_eq!(
            other.tree.levels().flushed(),
            Some(flush_point(4 * WRITES_PER_ROUND)),
            "expected the peer's flush point"
        );
        other.check();
        let left = table_files(&other.disk);
        assert!(left.len() == 3 && left.iter().all(|path| !files.contains(path)), "{name}: {left:?}");
        other.check_after_power_loss();
        assert_eq!(scan_all(&other.tree).unwrap(), other.expected(4 * WRITES_PER_ROUND));
    }
}

#[test]
fn repair_is_atomic_under_a_crash_at_every_write() {
    let (intact, other) = two_replicas();
    let victim = table_files(&other.disk).remove(1);
    let mut before = 0;
    let mut after = 0;
    for writes in 0.. {
        let mut replica = other.fork(writes);
        replica.disk.flip_bit(&victim, footer_offset(&replica.disk, &victim), 1);
        replica.reopen(replica.disk.live_handle()).expect("open failed");
        replica.disk.crash_after_writes(writes);
        let repaired = repair(&intact, &mut replica);
        if !replica.disk.is_down() {
            assert!(repaired.is_ok() && writes > 12, "{writes}: {repaired:?}");
            break;
        }
        let kept = replica.acknowledged;
        replica.reopen(crash(&replica.disk, writes % 2 == 0)).unwrap();
        if replica.tree.levels().corruption().is_none() {
            replica.check();
            after += 1;
            continue;
        }
        assert!(kept == 3 * WRITES_PER_ROUND, "an acknowledged repair must be durable");
        read_all(&replica, &replica.expected(3 * WRITES_PER_ROUND));
        assert_eq!(table_files(&replica.disk).len(), 3, "only the replica's own tables may remain");
        repair(&intact, &mut replica).expect("the retried repair must succeed");
        replica.check();
        before += 1;
    }
    assert!(before >= 8 && after >= 1, "{before} crashes before the switch, {after} after it");
}

#[test]
fn corrupt_blocks_are_not_transferred() {
    let (intact, mut other) = two_replicas();
    corrupt_blocks(&intact.disk, &table_files(&intact.disk)[1]);
    other.write(1, b"mine", Some(b"stays"));
    assert!(intact.tree.levels().corruption().is_none(), "the corruption must be undetected so far");
    let error = repair(&intact, &mut other).expect_err("the sender must verify its checksums");
    assert!(error.is_corruption(), "{error}");
    let known = intact.tree.levels().corruption().map(|e| e.to_string());
    assert_eq!(known, Some(error.to_string()), "the sender must record the corruption");
    assert!(intact.tree.levels().tables().corruption().is_some());
    other.check();
}

#[test]
fn transferred_bytes_equal_the_table_file() {
    let (intact, _) = two_replicas();
    let set = intact.tree.levels().tables();
    for (table, path) in set.list().iter().rev().zip(table_files(&intact.disk)) {
        let file = intact.disk.peek(&path).expect("must exist");
        for bytes in [100, 512, 700, 4096, file.len()] {
            for offset in (0..file.len()).step_by(bytes) {
                let chunk = block_on(set.read(table.id, offset as u64, bytes)).expect("must be intact");
                assert_eq!(chunk[..], file[offset..(offset + bytes).min(file.len())]);
            }
        }
    }
}

/// A read that fails or returns wrong bytes once is retried, and does not mark the table as corrupt.
#[test]
fn transient_read_fault_is_not_corruption() {
    let mut injected = 0;
    for skip in 0..40 {
        let (intact, _) = two_replicas();
        let engine = open(&intact.disk, 50).expect("open failed");
        let fault = if skip % 2 == 0 { Fault::Eio } else { Fault::MisdirectedRead };
        intact.disk.inject(Injection { path: ".sst".into(), skip: skip / 2, fault });
        let tree = engine.tree(SHARD);
        let expected = intact.expected(4 * WRITES_PER_ROUND);
        for key in 0..40u8 {
            let got = block_on(tree.get(KeyspaceId(1), &[key, 0]));
            let want = expected
                .get(&(KeyspaceId(1), vec![key, 0].into()))
                .filter(|value| value.version <= 4 * WRITES_PER_ROUND);
            assert!(want.is_none() || got.expect("the retried read must succeed").as_ref() == want);
        }
        injected += usize::from(intact.disk.pending_injections() == 0);
        assert!(tree.levels().corruption().is_none(), "{:?}", tree.levels().corruption());
    }
    assert!(injected > 20, "{injected}");
}

/// Scrubs all tables in small steps. Returns true if the scrub finished within 1,000 steps.
fn scrub(replica: &Replica) -> bool {
    let mut position = ScrubCursor::default();
    for _ in 0..1_000 {
        let (next, bytes) = block_on(replica.tree.scrubber().scrub(position, 2_000));
        let Some(next) = next else { return true };
        assert!(next > position && (bytes > 0 || next.cmp(&position).is_gt()));
        position = next;
    }
    false
}

#[test]
fn scrub_terminates_under_continuous_flushes() {
    let (mut replica, _) = two_replicas();
    let mut position = ScrubCursor::default();
    let mut steps = 0;
    while let (Some(next), _) = block_on(replica.tree.scrubber().scrub(position, 2_000)) {
        position = next;
        steps += 1;
        assert!(steps < 1_000, "the scrub does not terminate");
        replica.write(1, &[steps as u8], Some(&[7; 100]));
        replica.flush().expect("flush failed");
    }
    assert!(steps > 2);
}

#[test]
fn scrub_detects_corruption_at_every_offset() {
    let (intact, _) = two_replicas();
    assert!(scrub(&intact) && intact.tree.levels().corruption().is_none(), "the store must start out intact");
    let path = table_files(&intact.disk)[1].clone();
    let footer = read_footer(&intact.disk, &path);
    let bytes = footer.file_bytes;
    let index = footer.index.range;
    let without_filter = intact.engine.stats().tables_without_filter;
    for offset in (0..bytes).step_by(61) {
        let replica = intact.fork(offset);
        replica.disk.flip_bit(&path, offset, 5);
        assert!(scrub(&replica), "the scrub must continue past corruption");
        // The scrub also checks the zero padding after the last block, which no read uses.
        let corruption = replica.tree.levels().corruption();
        if replica.engine.stats().tables_without_filter > without_filter || index.contains(&offset) {
            assert!(corruption.is_none(), "a corrupt filter or index must be recoverable");
            assert!(replica.tree.compactor().needs_compaction(), "the table must be scheduled for a rewrite");
            continue;
        }
        assert!(
            matches!(&corruption, Some(StorageError::Corruption { path: p, .. }) if *p == path),
            "byte {offset}: {corruption:?}"
        );
    }
}
