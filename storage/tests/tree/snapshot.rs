//! Tests of snapshot transfer, which copies a tree's tables from one engine to another.

use crate::harness::{Replica, flush_point, options, scan_all, table_files, uncompressed_flushes};
use ringkv_storage::disk::fault::{FaultDisk, block_on};
use ringkv_storage::error::StorageError;
use ringkv_storage::tree::{SnapshotReceiver, TableSet, Tree};

fn leader() -> Replica {
    let mut leader = Replica::with_options(FaultDisk::new(1), uncompressed_flushes(0));
    for round in 0..3u8 {
        for key in 0..60u8 {
            leader.write(1, &[key % 40, round], (key % 7 != 0).then_some(&[key; 90]));
        }
        leader.flush().expect("flush failed");
    }
    leader
}

fn follower() -> Replica {
    let mut follower = Replica::with_options(FaultDisk::new(2), options(5000));
    for key in 0..20u8 {
        follower.write(2, &[key], Some(b"of another past"));
        if key == 10 {
            follower.flush().expect("flush failed");
        }
    }
    follower
}

/// Transfers up to `chunks` chunks of 3,000 bytes. Returns true if the transfer is complete.
fn transfer(
    from: &TableSet<FaultDisk>,
    to: &SnapshotReceiver<FaultDisk>,
    mut chunks: usize,
) -> Result<bool, StorageError> {
    for table in from.list().into_iter().filter(|table| !to.has(table.id)) {
        let mut offset = 0;
        while offset < table.bytes {
            if chunks == 0 {
                return Ok(false);
            }
            chunks -= 1;
            let bytes = block_on(from.read(table.id, offset, 3000))?;
            block_on(to.write(table.id, table.bytes, offset, &bytes))?;
            // A duplicate chunk must be harmless.
            block_on(to.write(table.id, table.bytes, offset, &bytes))?;
            offset += bytes.len() as u64;
            assert_eq!(to.received(table.id), offset);
        }
    }
    Ok(true)
}

/// Transfers all of `set`, and installs it in `tree`.
pub fn install(set: &TableSet<FaultDisk>, tree: &Tree<FaultDisk>) -> Result<(), StorageError> {
    let receiver = tree.receive();
    assert!(transfer(set, &receiver, usize::MAX)?);
    block_on(receiver.install(set.flush_point(), &ids(set)))
}

fn ids(set: &TableSet<FaultDisk>) -> Vec<[u8; 16]> {
    set.list().iter().map(|table| table.id).collect()
}

#[test]
fn installed_snapshot_equals_the_leaders_tree() {
    let mut leader = leader();
    let mut follower = follower();
    let set = leader.tree.levels().tables();
    let expected = scan_all(&leader.tree).unwrap();
    // Later writes and compactions on the leader must not change the pinned set or delete its files.
    let index = leader.index();
    let before = leader.log.clone();
    leader.write(1, b"later", Some(b"x"));
    leader.flush_and_compact_fully();
    assert_eq!((set.list().len(), table_files(&leader.disk).len()), (3, 4));

    install(&set, &follower.tree).unwrap();
    assert_eq!(follower.tree.levels().flushed(), Some(flush_point(index)));
    assert_eq!(scan_all(&follower.tree).unwrap(), expected);
    assert_eq!((follower.tree.memtables().bytes(), follower.engine.memtable_bytes()), (0, 0));
    assert_eq!(table_files(&follower.disk).len(), 3, "the follower's old table must be deleted");
    assert_eq!(ids(&follower.tree.levels().tables()), ids(&set), "tables must keep their IDs");

    drop(set);
    block_on(leader.engine.purge_obsolete_files());
    assert_eq!(table_files(&leader.disk).len(), 1, "unpinned compaction inputs must be deleted");

    follower.log = before;
    follower.acknowledged = index;
    follower.check_after_power_loss();
    follower.write(1, b"and", Some(b"on"));
    follower.flush().unwrap();
    follower.check();
}

/// A read for each block would make a transfer slower than the writes that it must overtake.
#[test]
fn chunk_of_many_blocks_takes_one_read() {
    let mut leader = Replica::with_options(FaultDisk::new(1), uncompressed_flushes(0));
    (0..1000u16).for_each(|key| leader.write(1, &key.to_be_bytes(), Some(&[7; 200])));
    leader.flush().unwrap();
    let set = leader.tree.levels().tables();
    let table = set.list()[0];
    let (reads, _) = leader.disk.reads();
    for offset in [0, 50_001] {
        assert_eq!(block_on(set.read(table.id, offset, 50_001)).unwrap().len(), 50_001);
    }
    assert_eq!(leader.disk.reads().0 - reads, 2);
}

/// A repair replays entries on the installed tables. Its commands must see the values that they saw the first time.
#[test]
fn install_takes_log_time_back_to_that_of_the_tables() {
    let mut leader = leader();
    let follower = follower();
    let expiry_ms = crate::harness::log_time_ms(leader.index() + 100);
    leader.write_with_expiry(1, b"session", Some(b"x"), expiry_ms);
    leader.flush().unwrap();
    follower.tree.visibility().set_log_time(expiry_ms);
    install(&leader.tree.levels().tables(), &follower.tree).unwrap();
    assert!(block_on(follower.tree.get(ringkv_wire::ids::KeyspaceId(1), b"session")).unwrap().is_some());
}

/// A follower that lags again fetches only the tables that it lacks.
#[test]
fn tables_from_an_earlier_snapshot_are_not_resent() {
    let mut leader = leader();
    let mut follower = follower();
    for round in 0..3u8 {
        let set = leader.tree.levels().tables();
        let receiver = follower.tree.receive();
        let missing = set.list().iter().filter(|table| !receiver.has(table.id)).count();
        assert_eq!(missing, if round == 0 { 3 } else { 1 });
        assert!(transfer(&set, &receiver, usize::MAX).unwrap());
        block_on(receiver.install(set.flush_point(), &ids(&set))).unwrap();
        block_on(follower.engine.purge_obsolete_files());
        assert_eq!(scan_all(&follower.tree).unwrap(), scan_all(&leader.tree).unwrap());
        assert_eq!(table_files(&follower.disk).len(), set.list().len());
        follower.log = leader.log.clone();
        follower.acknowledged = leader.index();
        follower.check_after_power_loss();
        leader.write(1, &[round], Some(b"later"));
        leader.flush().unwrap();
    }
}

#[test]
fn transfer_interrupted_at_any_chunk_changes_nothing() {
    let leader = leader();
    let set = leader.tree.levels().tables();
    for chunks in 0.. {
        let mut follower = follower();
        let receiver = follower.tree.receive();
        if transfer(&set, &receiver, chunks).unwrap() {
            assert!(chunks > 8);
            break;
        }
        let crashed = chunks % 2 == 0;
        if crashed {
            follower.reopen(follower.disk.crash_power()).unwrap();
        } else {
            let error = block_on(receiver.install(set.flush_point(), &ids(&set)));
            std::assert_matches!(error, Err(StorageError::Transfer { .. }));
        }
        follower.check();
        assert_eq!(table_files(&follower.disk).len(), 1, "partial tables must be deleted");
    }
}

#[test]
fn install_is_atomic_under_a_crash_at_every_write() {
    let leader = leader();
    let set = leader.tree.levels().tables();
    let index = leader.index();
    let mut old = 0;
    let mut new = 0;
    for writes in 0.. {
        let mut follower = follower();
        let receiver = follower.tree.receive();
        transfer(&set, &receiver, usize::MAX).unwrap();
        follower.disk.crash_after_writes(writes);
        let installed = block_on(receiver.install(set.flush_point(), &ids(&set))).is_ok();
        if !follower.disk.is_down() {
            assert!(installed);
            break;
        }
        let disk = follower.disk.crash_power();
        let engine = crate::harness::open(&disk, 77).unwrap();
        let at = engine.tree(crate::harness::SHARD).levels().flushed().map_or(0, |at| at.index);
        if at == index {
            assert_eq!(scan_all(&engine.tree(crate::harness::SHARD)).unwrap(), scan_all(&leader.tree).unwrap());
            new += 1;
        } else {
            assert!(!installed, "an acknowledged install must be durable");
            follower.reopen(disk).unwrap();
            follower.check();
            old += 1;
        }
    }
    assert!(old >= 4 && new >= 1, "{old} old, {new} new");
}

#[test]
fn corrupt_snapshot_is_rejected() {
    let leader = leader();
    let set = leader.tree.levels().tables();
    let bytes = set.list()[0].bytes as usize;
    for offset in (0..bytes).step_by(97) {
        let follower = follower();
        let receiver = follower.tree.receive();
        let mut harmless = true;
        for table in set.list() {
            let mut contents = block_on(set.read(table.id, 0, table.bytes as usize)).unwrap().to_vec();
            if table.id == set.list()[0].id {
                let zeros = |part: &[u8]| part.iter().all(|b| *b == 0);
                harmless = zeros(&contents[offset.saturating_sub(16)..=offset])
                    || zeros(&contents[offset..(offset + 16).min(bytes)]);
                contents[offset] ^= 4;
            }
            block_on(receiver.write(table.id, table.bytes, 0, &contents)).unwrap();
        }
        match block_on(receiver.install(set.flush_point(), &ids(&set))) {
            Err(StorageError::Corruption { .. }) => follower.check(),
            Ok(()) => assert!(harmless, "byte {offset} is not padding"),
            Err(error) => panic!("{error}"),
        }
    }
}

#[test]
fn invalid_chunks_are_rejected() {
    let leader = leader();
    let follower = follower();
    let set = leader.tree.levels().tables();
    let table = set.list()[0];
    let receiver = follower.tree.receive();
    let is_rejected = |total: u64, offset: u64, bytes: &[u8]| {
        matches!(block_on(receiver.write(table.id, total, offset, bytes)), Err(StorageError::Transfer { .. }))
    };
    assert!(is_rejected(100, 0, b"x") && is_rejected(0, 0, b"") && is_rejected(u64::MAX, 0, b"x"), "lengths");
    assert!(!is_rejected(table.bytes, 0, b"first"));
    assert!(is_rejected(table.bytes, 6, b"gap"));
    assert!(is_rejected(table.bytes + 4096, 5, b"another length"));
    assert!(
        is_rejected(table.bytes, table.bytes, b"behind the end") && is_rejected(table.bytes, u64::MAX, b"overflow")
    );
    assert!(matches!(block_on(set.read([9; 16], 0, 10)), Err(StorageError::Transfer { .. })));
    drop(receiver);
    block_on(follower.engine.purge_obsolete_files());
    assert_eq!(table_files(&follower.disk).len(), 1);
}

#[test]
fn empty_snapshot_installs_an_empty_tree() {
    let leader = Replica::new(FaultDisk::new(1));
    let follower = follower();
    let set = leader.tree.levels().tables();
    assert!(set.list().is_empty());
    block_on(follower.tree.receive().install(flush_point(99), &[])).unwrap();
    assert!(scan_all(&follower.tree).unwrap().is_empty());
    assert_eq!(follower.tree.levels().flushed(), Some(flush_point(99)));
}

/// Regression test: the version ranges of overlapping tables can interleave across levels, and install must accept
/// that.
#[test]
fn multi_level_snapshot_is_installed_unchanged() {
    let mut leader = Replica::new(FaultDisk::new(4));
    for round in 0..120u32 {
        for key in 0..60u32 {
            let key = (key * 7919 + round * 104_729) % 3000;
            leader.write(1, &key.to_be_bytes(), (key % 11 != 0).then_some(&[round as u8; 120]));
        }
        leader.flush().unwrap();
        leader.compact_while_due();
        if round % 20 == 19 {
            let follower = follower();
            install(&leader.tree.levels().tables(), &follower.tree).unwrap();
            assert_eq!(scan_all(&follower.tree).unwrap(), scan_all(&leader.tree).unwrap());
        }
    }
    leader.check();
}

#[test]
fn finished_tables_survive_a_crash_at_every_write() {
    let leader = leader();
    let set = leader.tree.levels().tables();
    for writes in 0.. {
        let mut follower = follower();
        let receiver = follower.tree.receive();
        transfer(&set, &receiver, usize::MAX).unwrap();
        follower.disk.crash_after_writes(writes);
        let finished = ids(&set).into_iter().take_while(|id| block_on(receiver.finish(*id)).is_ok()).count();
        follower.check_after_power_loss();
        let receiver = follower.tree.receive();
        for (at, table) in set.list().into_iter().enumerate() {
            if receiver.received(table.id) < table.bytes {
                assert!(at >= finished, "a finished table was lost");
                let bytes = block_on(set.read(table.id, 0, table.bytes as usize)).unwrap();
                block_on(receiver.write(table.id, table.bytes, 0, &bytes)).unwrap();
            }
        }
        block_on(receiver.install(set.flush_point(), &ids(&set))).unwrap();
        assert_eq!(scan_all(&follower.tree).unwrap(), scan_all(&leader.tree).unwrap());
        assert_eq!(follower.disk.paths().iter().filter(|path| path.contains("/tables/")).count(), 3);
        if finished == 3 {
            break;
        }
    }
}

#[test]
fn finished_tables_are_deleted_if_no_snapshot_needs_them() {
    let leader = leader();
    let mut follower = follower();
    let set = leader.tree.levels().tables();
    let receiver = follower.tree.receive();
    transfer(&set, &receiver, usize::MAX).unwrap();
    ids(&set).into_iter().for_each(|id| block_on(receiver.finish(id)).unwrap());
    receiver.retain(&set.list()[..2]);
    block_on(follower.engine.purge_obsolete_files());
    follower.reopen(follower.disk.crash_process()).unwrap();
    assert_eq!(table_files(&follower.disk).len(), 3);
    follower.engine.discard_received_tables();
    block_on(follower.engine.purge_obsolete_files());
    assert_eq!(follower.disk.paths().iter().filter(|path| path.contains("/tables/")).count(), 1);
}

/// Writes 60 of 6,000 keys, flushes them, and runs the compactions that are due.
fn write_round(replica: &mut Replica, round: u32) {
    for key in 0..60u32 {
        let key = (key * 7919 + round * 104_729) % 6000;
        let value: Vec<u8> = (0..400).map(|at: u32| ((key + at + round).pow(2) % 251) as u8).collect();
        replica.write(1, &key.to_be_bytes(), (!key.is_multiple_of(11)).then_some(&value));
    }
    replica.flush().expect("flush failed");
    replica.compact_while_due();
}

#[test]
fn an_exemption_keeps_the_tables_until_the_tree_has_doubled() {
    let mut leader = Replica::new(FaultDisk::new(4));
    (0..40).for_each(|round| write_round(&mut leader, round));
    let held = ids(&leader.tree.levels().tables());
    let bytes = leader.tree.levels().table_bytes();
    let runs = leader.tree.levels().run_count();
    let exemption = leader.tree.exempt_tables();
    let is_intact = |leader: &Replica| held.iter().all(|id| ids(&leader.tree.levels().tables()).contains(id));
    for round in 40..50 {
        write_round(&mut leader, round);
        assert!(is_intact(&leader) && leader.tree.levels().run_count() <= runs + 3, "round {round}");
        assert!(leader.engine.stats().debt_bytes == 0 && !leader.tree.compactor().needs_full_compaction());
    }
    for round in 50..130 {
        write_round(&mut leader, round);
        assert!(leader.tree.levels().table_bytes() <= 2 * bytes + 3 * (8 << 10) || !is_intact(&leader));
    }
    assert!(!is_intact(&leader), "the exemption must not let the tree grow without limit");
    leader.check();
    drop(exemption);
    block_on(leader.tree.compact_fully()).unwrap();
    assert_eq!(leader.tree.levels().run_count(), 1);

    // An exemption that outlives its tree leaves the engine's accounts alone.
    let exemption = leader.tree.exempt_tables();
    block_on(leader.engine.drop_tree(crate::harness::SHARD)).unwrap();
    drop(exemption);
    assert_eq!(leader.engine.stats().table_bytes, 0);
}
