//! Tests of the WAL on the fault-injecting disk.

mod corruption;
mod crash;
mod inspect;
mod model;
mod order;
mod removal;
mod space;

use super::testing::*;
use super::*;

use crate::disk::fault::{FaultDisk, block_on};

#[test]
fn wal_survives_many_segments_restarts_and_truncations() {
    let disk = FaultDisk::new(1);
    let wal = with_shards(&disk, 3);
    for index in 1..=300 {
        for shard in 1..=3 {
            block_on(wal.append(vec![entry_record(shard, index, 1, 1000), vote_record(shard, index)])).unwrap();
        }
        block_on(wal.maintain()).unwrap();
    }
    // Truncate the log of shard 2 at index 150.
    block_on(wal.append(vec![entry_record(2, 150, 9, 10), entry_record(2, 151, 9, 10)])).unwrap();
    assert!(wal.stats().segments > 5, "{:?}", wal.stats());
    let mut disk = disk;
    let mut wal = wal;
    for _ in 0..3 {
        drop(wal);
        disk = disk.crash_power();
        let (next, recovered) = open(&disk).unwrap();
        wal = next;
        assert_eq!(indexes(&recovered, 1), (1..=300).map(|i| (i, 1)).collect::<Vec<_>>());
        assert_eq!(indexes(&recovered, 2), (1..150).map(|i| (i, 1)).chain([(150, 9), (151, 9)]).collect::<Vec<_>>());
        assert_eq!(recovered.shards[2].entries[299], entry(3, 300, 1, 1000));
        assert_eq!(recovered.shards[2].state.hard, HardState { term: 300, vote: Some(super::testing::CANDIDATE) });
    }
    for (shard, from) in [(1, 1), (3, 290), (2, 100)] {
        let read = block_on(wal.read_entries(ShardId(shard), from, 20_000)).unwrap();
        assert!(read.len() > 5, "{}", read.len());
        assert!(read.iter().zip(from..).all(|(e, index)| e.index == index));
    }
    let replaced = block_on(wal.read_entries(ShardId(2), 149, usize::MAX)).unwrap();
    assert_eq!(replaced, [entry(2, 149, 1, 1000), entry(2, 150, 9, 10), entry(2, 151, 9, 10)]);
}

#[test]
fn recovery_leaves_flushed_entries_on_disk() {
    let mut disk = FaultDisk::new(1);
    let wal = with_shards(&disk, 1);
    let term = |index: u64| 1 + index / 100;
    for index in 1..=600 {
        block_on(wal.append(vec![entry_record(1, index, term(index), 1000)])).unwrap();
        block_on(wal.maintain()).unwrap();
    }
    for (flushed, kept) in [(600, 0..=64), (250, 350..=350), (199, 401..=401), (0, 600..=600)] {
        disk = disk.crash_power();
        let (wal, recovered) =
            block_on(Wal::open_after(disk.clone(), "store-0000/log", options(), &|_| flushed)).unwrap();
        let log = &recovered.shards[0];
        assert!(kept.contains(&log.entries.len()), "{} entries are in memory", log.entries.len());
        assert!(log.last_index() == 600 && (1..=600).all(|index| log.term_at(index) == Some(term(index))));
        assert_eq!(block_on(wal.read_entries(ShardId(1), 1, 1)).unwrap(), [entry(1, 1, 1, 1000)]);
    }
}
