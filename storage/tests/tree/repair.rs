//! A tree found damaged, and a peer's tables in its place while the log stays.

use crate::harness::{
    CachedLookup, Map, Replica, SHARD, flush_point, get_cached, open, options, scan_all, table_files,
};
use crate::snapshot::{ids, transfer};
use ringkv_storage::disk::fault::{Fault, FaultDisk, Injection, block_on};
use ringkv_storage::error::StorageError;
use ringkv_storage::sst::footer::{FOOTER_BYTES, Footer};
use ringkv_storage::tree::{Direction, KeyRange, ScrubCursor};
use ringkv_wire::ids::KeyspaceId;

/// Writes of a round.
const WRITES_PER_ROUND: u64 = 61;

/// The history that every replica of the shard has: keys written again and again, and one of each round.
fn write_round(replica: &mut Replica, round: u8) {
    for key in 0..60u8 {
        replica.write(1, &[key % 40, round % 2], (key % 7 != round).then_some(&[key ^ round; 90]));
    }
    replica.write(2, &[round], Some(b"only once"));
}

/// The same history, flushed at other times: other tables. The second is behind the first at its last flush.
fn two_replicas() -> (Replica, Replica) {
    let (mut intact, mut other) =
        (Replica::new(FaultDisk::new(1)), Replica::with_options(FaultDisk::new(2), options(5000)));
    for round in 0..5 {
        write_round(&mut intact, round);
        write_round(&mut other, round);
        if round != 1 && round != 4 {
            intact.flush().expect("flushes");
        }
        if round < 3 {
            other.flush().expect("flushes");
        }
    }
    (intact, other)
}

/// Byte of the file where the last table of a replica says what it is.
fn footer_offset(disk: &FaultDisk, path: &str) -> u64 {
    disk.peek(path).expect("there").len() as u64 - 100
}

/// Replaces the tree of `to` by the tables of `from`, and redoes its own log.
fn repair(from: &Replica, to: &mut Replica) -> Result<(), StorageError> {
    let set = from.tree.tables();
    let receiver = to.tree.receive();
    assert!(transfer(&set, &receiver, usize::MAX)?);
    block_on(receiver.install(set.flush_point(), &ids(&set)))?;
    to.replay();
    Ok(())
}

/// What is there by `get`, and how many keys are answered by an error that tells of damage. Wrong data is a panic.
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
    other.reopen(other.disk.crash_power()).expect("the engine opens");
    let corruption = other.tree.corruption();
    assert!(matches!(&corruption, Some(StorageError::Corruption { path, .. }) if *path == middle), "{corruption:?}");
    assert_eq!((other.engine.stats().trees_corrupt, other.tree.table_count()), (1, 3));
    assert_eq!(table_files(&other.disk).len(), 3, "the manifest names them still");
    assert!(scan_all(&other.tree).is_err() && other.tree.tables().corruption().is_some());
    let corrupt = read_all(&other, &other.expected(3 * WRITES_PER_ROUND));
    assert!((1..other.log.len()).contains(&corrupt), "{corrupt} of {}", other.log.len());
    // It goes on: flushes and merges of what is newer, and nothing is forgotten.
    write_round(&mut other, 5);
    other.flush().expect("flushes");
    block_on(other.tree.compact_fully()).expect("compactions");
    assert_eq!((other.tree.table_count(), table_files(&other.disk).len()), (3, 3), "the two newer ones are one");
    other.reopen(other.disk.crash_power()).expect("the engine opens");
    assert_eq!(other.tree.corruption().map(|e| e.to_string()), corruption.map(|e| e.to_string()));
    read_all(&other, &other.expected(6 * WRITES_PER_ROUND));
}

#[test]
fn keys_outside_an_unopenable_table_stay_readable() {
    let mut replica = Replica::new(FaultDisk::new(3));
    for round in 0..3u8 {
        for key in 0..30u8 {
            replica.write(1, &[b'a' + round, key], Some(&[key; 90]));
        }
        replica.flush().expect("flushes");
    }
    let middle = table_files(&replica.disk).remove(1);
    replica.disk.flip_bit(&middle, footer_offset(&replica.disk, &middle), 1);
    replica.reopen(replica.disk.live_handle()).expect("opens");
    let expected = replica.expected(replica.index());
    // Each flush seals keyspace 0 too, so that its table reaches from there to its own keys.
    let error = |key: &[u8]| block_on(replica.tree.get(KeyspaceId(1), key)).is_err();
    for key in 0..30u8 {
        assert!(error(&[b'b', key]), "it may be in the closed table");
        assert!(error(&[b'a', key]), "a newer version may be there");
        let newer = [b'c', key];
        let got = block_on(replica.tree.get(KeyspaceId(1), &newer)).expect("readable");
        assert_eq!(got.as_ref(), expected.get(&(KeyspaceId(1), newer.to_vec().into())));
    }
    assert_eq!(block_on(replica.tree.get(KeyspaceId(1), b"d")).expect("behind all of its keys"), None);
    let span = KeyRange::prefix(KeyspaceId(1), b"c");
    let mut iter = replica.tree.range(span, Direction::Reverse);
    let mut count = 0;
    while let Some((_, key, _)) = block_on(iter.next()).expect("nothing of this range is closed") {
        assert_eq!(key[..], [b'c', 29 - count]);
        count += 1;
    }
    assert_eq!(count, 30);
}

/// Rots every block of a table.
fn corrupt_blocks(disk: &FaultDisk, path: &str) {
    let bytes = disk.peek(path).expect("there").len() as u64;
    (10..bytes / 2).step_by(400).for_each(|offset| assert!(disk.flip_bit(path, offset, 2)));
}

#[test]
fn repair_installs_peer_tables_and_replays_the_log() {
    type Corruptor = fn(&FaultDisk, &str);
    let cases: [(&str, Corruptor); 3] = [
        ("blocks", corrupt_blocks),
        ("footer", |disk, path| assert!(disk.flip_bit(path, footer_offset(disk, path), 1))),
        ("gone", |disk, path| block_on(ringkv_storage::disk::Disk::remove(disk, path)).expect("removed")),
    ];
    for (name, corrupt) in cases {
        let (intact, mut other) = two_replicas();
        let files = table_files(&other.disk);
        corrupt(&other.disk, &files[0]);
        other.reopen(other.disk.live_handle()).expect("the engine opens");
        assert!(scan_all(&other.tree).is_err_and(|e| e.is_corruption()) && other.tree.corruption().is_some(), "{name}");
        repair(&intact, &mut other).expect("repairs");
        assert!(other.tree.corruption().is_none(), "{name}");
        assert_eq!(other.tree.flushed(), Some(flush_point(4 * WRITES_PER_ROUND)), "what the peer had flushed");
        other.check();
        let left = table_files(&other.disk);
        assert!(left.len() == 3 && left.iter().all(|path| !files.contains(path)), "{name}: {left:?}");
        other.reopen(other.disk.crash_power()).expect("opens");
        other.check();
        assert_eq!(scan_all(&other.tree).unwrap(), other.expected(4 * WRITES_PER_ROUND));
    }
}

#[test]
fn repair_is_atomic_under_a_crash_at_every_write() {
    let (intact, other) = two_replicas();
    let victim = table_files(&other.disk).remove(1);
    let (mut before, mut after) = (0, 0);
    for writes in 0.. {
        let mut replica = other.fork(writes);
        replica.disk.flip_bit(&victim, footer_offset(&replica.disk, &victim), 1);
        replica.reopen(replica.disk.live_handle()).expect("opens");
        replica.disk.crash_after_writes(writes);
        let repaired = repair(&intact, &mut replica);
        if !replica.disk.is_down() {
            assert!(repaired.is_ok() && writes > 12, "{writes}: {repaired:?}");
            break;
        }
        let kept = replica.acknowledged;
        replica
            .reopen(if writes % 2 == 0 { replica.disk.crash_power() } else { replica.disk.crash_process() })
            .unwrap();
        if replica.tree.corruption().is_none() {
            replica.check();
            after += 1;
            continue;
        }
        assert!(kept == 3 * WRITES_PER_ROUND, "a repair that was acknowledged stays");
        read_all(&replica, &replica.expected(3 * WRITES_PER_ROUND));
        assert_eq!(table_files(&replica.disk).len(), 3, "parts of the peer's tables are gone, the own are not");
        repair(&intact, &mut replica).expect("the next try");
        replica.check();
        before += 1;
    }
    assert!(before >= 8 && after >= 1, "{before} before, {after} after");
}

#[test]
fn corrupt_blocks_are_not_transferred() {
    let (intact, mut other) = two_replicas();
    corrupt_blocks(&intact.disk, &table_files(&intact.disk)[1]);
    other.write(1, b"mine", Some(b"stays"));
    assert!(intact.tree.corruption().is_none(), "nobody has read it yet");
    let error = repair(&intact, &mut other).expect_err("the sender proves what it sends");
    assert!(error.is_corruption(), "{error}");
    let known = intact.tree.corruption().map(|e| e.to_string());
    assert_eq!(known, Some(error.to_string()), "and knows it now");
    assert!(intact.tree.tables().corruption().is_some());
    other.check();
}

#[test]
fn transferred_bytes_equal_the_table_file() {
    let (intact, _) = two_replicas();
    let set = intact.tree.tables();
    for (table, path) in set.list().iter().rev().zip(table_files(&intact.disk)) {
        let file = intact.disk.peek(&path).expect("there");
        for bytes in [100, 512, 700, 4096, file.len()] {
            for offset in (0..file.len()).step_by(bytes) {
                let chunk = block_on(set.read(table.id, offset as u64, bytes)).expect("sound");
                assert_eq!(chunk[..], file[offset..(offset + bytes).min(file.len())]);
            }
        }
    }
}

/// A disk that gives wrong bytes once is not a rotten table.
#[test]
fn transient_read_fault_is_not_corruption() {
    let mut injected = 0;
    for skip in 0..40 {
        let (intact, _) = two_replicas();
        let engine = open(&intact.disk, 50).expect("opens");
        let fault = if skip % 2 == 0 { Fault::Eio } else { Fault::MisdirectedRead };
        intact.disk.inject(Injection { path: ".sst".into(), skip: skip / 2, fault });
        let tree = engine.tree(SHARD);
        let expected = intact.expected(4 * WRITES_PER_ROUND);
        for key in 0..40u8 {
            let got = block_on(tree.get(KeyspaceId(1), &[key, 0]));
            let want = expected
                .get(&(KeyspaceId(1), vec![key, 0].into()))
                .filter(|value| value.version <= 4 * WRITES_PER_ROUND);
            assert!(want.is_none() || got.expect("the second try").as_ref() == want);
        }
        injected += usize::from(intact.disk.pending_injections() == 0);
        assert!(tree.corruption().is_none(), "{:?}", tree.corruption());
    }
    assert!(injected > 20, "{injected}");
}

/// Walks all tables in small steps; whether the walk came to its end.
fn scrub(replica: &Replica) -> bool {
    let mut position = ScrubCursor::default();
    for _ in 0..1_000 {
        let (next, bytes) = block_on(replica.tree.scrub(position, 2_000));
        let Some(next) = next else { return true };
        assert!(next > position && (bytes > 0 || next.cmp(&position).is_gt()));
        position = next;
    }
    false
}

#[test]
fn scrub_terminates_under_continuous_flushes() {
    let (mut replica, _) = two_replicas();
    let (mut position, mut steps) = (ScrubCursor::default(), 0);
    while let (Some(next), _) = block_on(replica.tree.scrub(position, 2_000)) {
        (position, steps) = (next, steps + 1);
        assert!(steps < 1_000, "a walk without an end");
        replica.write(1, &[steps as u8], Some(&[7; 100]));
        replica.flush().expect("flushes");
    }
    assert!(steps > 2);
}

#[test]
fn scrub_detects_corruption_at_every_offset() {
    let (intact, _) = two_replicas();
    assert!(scrub(&intact) && intact.tree.corruption().is_none(), "nothing is wrong before");
    let path = table_files(&intact.disk)[1].clone();
    let content = intact.disk.peek(&path).expect("there");
    let bytes = content.len() as u64;
    let index = Footer::decode(&content[content.len() - FOOTER_BYTES..], bytes, &path).expect("sound").index.range;
    let without_filter = intact.engine.stats().tables_without_filter;
    for offset in (0..bytes).step_by(61) {
        let replica = intact.fork(offset);
        replica.disk.flip_bit(&path, offset, 5);
        assert!(scrub(&replica), "it goes on behind the damage");
        // Behind the last block zeros fill a page: nobody needs them, and they are compared as well.
        let corruption = replica.tree.corruption();
        if replica.engine.stats().tables_without_filter > without_filter || index.contains(&offset) {
            assert!(corruption.is_none(), "a filter only spares reads, and what an index says the blocks say too");
            assert!(replica.tree.needs_compaction(), "it is written again");
            continue;
        }
        assert!(
            matches!(&corruption, Some(StorageError::Corruption { path: p, .. }) if *p == path),
            "byte {offset}: {corruption:?}"
        );
    }
}
