//! Tests of a shard that is removed and then added again as another replica, and of a WAL without shards.

use crate::disk::fault::testing::Tasks;
use crate::disk::fault::{FaultDisk, block_on};
use crate::wal::testing::{entry, entry_record, indexes, open, shard_state, vote_record, with_shards};
use crate::wal::{Record, Recovered, ShardState, Wal};
use ringkv_wire::ids::{ReplicaId, ShardId};

const SHARD: ShardId = ShardId(1);

/// Returns a WAL in which the first replica of shard 1 has term 9 and 20 entries, of which 10 are flushed.
fn with_old_replica(disk: &FaultDisk) -> Wal<FaultDisk> {
    let wal = with_shards(disk, 2);
    block_on(wal.append(vec![vote_record(1, 9)])).unwrap();
    (1..=20).for_each(|index| block_on(wal.append(vec![entry_record(1, index, 9, 100)])).unwrap());
    wal.set_flushed_index(SHARD, 10);
    wal
}

/// Returns the records that replace the replica by one with a lower term and 2 entries.
fn replacement() -> Vec<Record> {
    let state = ShardState { replica: ReplicaId(77), ..shard_state(1) };
    let first = entry_record(1, 1, 2, 50);
    let second = entry_record(1, 2, 2, 50);
    vec![Record::ShardRemoved(SHARD), Record::ShardState(state), vote_record(1, 2), first, second]
}

fn assert_new_replica(recovered: &Recovered) {
    let state = &recovered.shards[0].state;
    assert_eq!((state.replica, state.hard.term, state.flushed_index, state.compacted_index), (ReplicaId(77), 2, 0, 0));
    assert_eq!(indexes(recovered, 1), [(1, 2), (2, 2)]);
}

/// Appends and flushes the entry `index` of shard 2, which takes 1/16 of a segment.
fn append_to_other_shard(wal: &Wal<FaultDisk>, index: u64) {
    block_on(wal.maintain()).unwrap();
    block_on(wal.append(vec![entry_record(2, index, 1, 7000)])).unwrap();
    wal.set_flushed_index(ShardId(2), index);
}

#[test]
fn a_new_replica_survives_restarts_rewrites_and_recycling() {
    for (before, after) in [0, 7, 30].into_iter().flat_map(|before| (0..100).step_by(3).map(move |n| (before, n))) {
        let mut disk = FaultDisk::new(after);
        let wal = with_old_replica(&disk);
        (1..=before).for_each(|index| append_to_other_shard(&wal, index));
        wal.rewrite_entries(SHARD, (20, 9), || (11..=20).map(|index| entry(1, index, 9, 100)).collect());
        block_on(wal.maintain()).unwrap();
        block_on(wal.append(replacement())).unwrap();
        for index in 1..=after {
            if index > 20 {
                wal.rewrite_entries(SHARD, (2, 2), || vec![entry(1, 1, 2, 50), entry(1, 2, 2, 50)]);
            }
            append_to_other_shard(&wal, before + index);
        }
        assert!(after < 90 || wal.stats().recycled > 0 && wal.stats().rewritten > 0, "{:?}", wal.stats());
        assert_eq!(block_on(wal.read_entries(SHARD, 1, 1 << 20)).unwrap(), [entry(1, 1, 2, 50), entry(1, 2, 2, 50)]);
        for _ in 0..3 {
            disk = disk.crash_power();
            assert_new_replica(&open(&disk).unwrap().1);
        }
    }
}

#[test]
fn entries_of_both_replicas_in_one_batch_are_told_apart() {
    let disk = FaultDisk::new(1);
    let wal = with_shards(&disk, 1);
    let old = (1..=3).map(|index| entry_record(1, index, 9, 100));
    block_on(wal.append(old.chain(replacement()).collect())).unwrap();
    assert_eq!(block_on(wal.read_entries(SHARD, 1, 1 << 20)).unwrap(), [entry(1, 1, 2, 50), entry(1, 2, 2, 50)]);
    assert_new_replica(&open(&disk.crash_power()).unwrap().1);
}

#[test]
fn a_read_in_flight_returns_only_entries_of_the_old_replica() {
    let disk = FaultDisk::new(1);
    let wal = with_old_replica(&disk);
    disk.set_yields(3);
    let read = wal.read_entries(SHARD, 1, 1 << 20);
    let mut tasks = Tasks::new();
    tasks.spawn(async {
        let entries = read.await.unwrap();
        assert!(entries.iter().zip(1..).all(|(read, index)| *read == entry(1, index, 9, 100)));
    });
    assert_eq!(tasks.poll_all(), 1);
    block_on(wal.append(replacement())).unwrap();
    wal.set_flushed_index(SHARD, 2);
    (1..=90).for_each(|index| append_to_other_shard(&wal, index));
    tasks.run();
}

#[test]
fn a_wal_without_shards_restarts_and_accepts_a_shard() {
    let mut disk = FaultDisk::new(1);
    for round in 0..6 {
        let (wal, recovered) = open(&disk).unwrap();
        assert!(recovered.shards.is_empty() && wal.oldest_unflushed().is_empty());
        // Removals of an unknown shard fill segments whose headers have no shard state.
        for _ in 0..round / 2 * 40 {
            block_on(wal.maintain()).unwrap();
            block_on(wal.append(vec![Record::ShardRemoved(SHARD)])).unwrap();
        }
        disk = disk.crash_power();
    }
    block_on(open(&disk).unwrap().0.append(replacement())).unwrap();
    assert_new_replica(&open(&disk.crash_power()).unwrap().1);
}
