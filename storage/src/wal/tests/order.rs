//! Tests of append ordering, group commit, validation and poisoning.

use crate::disk::fault::testing::Tasks;
use crate::disk::fault::{Fault, FaultDisk, Injection, block_on};
use crate::error::StorageError;
use crate::wal::testing::{entry, entry_record, indexes, open, options, shard_state, vote_record, with_shards};
use crate::wal::{Record, ShardState, Wal, WalOptions};
use ringkv_wire::ids::ShardId;
use std::cell::RefCell;
use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};

fn poll_once<F: Future + Unpin>(future: &mut F) -> Poll<F::Output> {
    Pin::new(future).poll(&mut Context::from_waker(Waker::noop()))
}

#[test]
fn only_small_batches_wait_for_the_batch_in_flight() {
    let disk = FaultDisk::new(1);
    let options = WalOptions { segment_bytes: 8 << 20, ..options() };
    let (wal, _) = block_on(Wal::open(disk.live_handle(), "store-0000/log", options)).unwrap();
    block_on(wal.append(vec![Record::ShardState(shard_state(1))])).unwrap();
    let count_batches = |first: u64, bytes: usize| {
        // Keep the first write in flight until all 8 appends are queued.
        disk.set_yields(100);
        let before = wal.stats().batches;
        let mut tasks = Tasks::new();
        for index in first..first + 8 {
            let append = wal.append(vec![entry_record(1, index, 1, bytes)]);
            tasks.spawn(async move { append.await.unwrap() });
            tasks.poll_all();
        }
        tasks.run();
        wal.stats().batches - before
    };
    assert_eq!(count_batches(1, 50), 2, "the first append gets its own batch, and the rest share one");
    assert!(count_batches(9, 100 << 10) >= 4, "large appends must not wait for the batch in flight");
}

#[test]
fn concurrent_appends_share_batches_and_keep_their_order() {
    let disk = FaultDisk::new(1);
    let wal = with_shards(&disk, 1);
    disk.set_yields(5);
    let before = wal.stats().batches;
    let done = RefCell::new(Vec::new());
    let mut tasks = Tasks::new();
    for index in 1..=60 {
        // The appends are called in order but polled in a different order.
        let append = wal.append(vec![entry_record(1, index, 1, 50)]);
        let done = &done;
        tasks.spawn(async move {
            append.await.unwrap();
            done.borrow_mut().push(index);
        });
        if index % 3 == 0 {
            tasks.poll_all();
        }
    }
    tasks.run();
    drop(tasks);
    let batches = wal.stats().batches - before;
    assert!((5..=30).contains(&batches), "60 appends in {batches} batches");
    assert_eq!(done.into_inner().len(), 60);
    let (_, recovered) = open(&disk.crash_power()).unwrap();
    assert_eq!(indexes(&recovered, 1), (1..=60).map(|i| (i, 1)).collect::<Vec<_>>());
}

#[test]
fn any_polled_append_drives_all_writes_including_dropped_ones() {
    let disk = FaultDisk::new(2);
    let wal = with_shards(&disk, 1);
    disk.set_yields(3);
    let mut first = Box::pin(wal.append(vec![entry_record(1, 1, 1, 50)]));
    assert!(poll_once(&mut first).is_pending());
    let dropped = wal.append(vec![entry_record(1, 2, 1, 50)]);
    drop(dropped);
    drop(first);
    block_on(wal.append(vec![entry_record(1, 3, 1, 50)])).unwrap();
    let (_, recovered) = open(&disk.crash_power()).unwrap();
    assert_eq!(indexes(&recovered, 1), [(1, 1), (2, 1), (3, 1)]);
}

#[test]
fn failed_sync_poisons_the_wal_and_is_never_retried() {
    for fault in [Fault::FailedSync, Fault::TornWrite, Fault::ShortWrite, Fault::Eio, Fault::NoSpace] {
        let disk = FaultDisk::new(3);
        let wal = with_shards(&disk, 1);
        block_on(wal.append(vec![entry_record(1, 1, 1, 50)])).unwrap();
        disk.inject(Injection { path: "log".into(), skip: 0, fault });
        let result = block_on(wal.append(vec![entry_record(1, 2, 1, 50)]));
        assert!(matches!(result, Err(StorageError::Poisoned { .. })), "{fault:?}: {result:?}");
        let changes = disk.writes();
        assert!(block_on(wal.append(vec![vote_record(1, 9)])).is_err());
        assert!(block_on(wal.maintain()).is_err());
        assert!(wal.poison_error().is_some() && wal.stats().poisoned);
        assert_eq!(disk.writes(), changes, "{fault:?}: a poisoned WAL must not write");
        // Without a crash, reads may return data that is not on stable storage. Recovery must make that data durable.
        let (wal, recovered) = open(&disk).unwrap();
        let kept = indexes(&recovered, 1);
        assert!(kept.starts_with(&[(1, 1)]), "{kept:?}");
        drop(wal);
        let (_, again) = open(&disk.crash_power()).unwrap();
        assert_eq!(indexes(&again, 1), kept, "{fault:?}");
    }
}

#[test]
fn one_failure_fails_all_appends_in_flight() {
    let disk = FaultDisk::new(4);
    let wal = with_shards(&disk, 1);
    disk.set_yields(6);
    disk.inject(Injection { path: "log".into(), skip: 1, fault: Fault::FailedSync });
    let ok = RefCell::new(0);
    let failed = RefCell::new(0);
    let mut tasks = Tasks::new();
    for index in 1..=20 {
        let append = wal.append(vec![entry_record(1, index, 1, 4000)]);
        let ok = &ok;
        let failed = &failed;
        tasks.spawn(async move {
            match append.await {
                Ok(()) => *ok.borrow_mut() += 1,
                Err(_) => *failed.borrow_mut() += 1,
            }
        });
    }
    tasks.run();
    drop(tasks);
    let ok = ok.into_inner();
    let failed = failed.into_inner();
    assert_eq!(ok + failed, 20);
    assert!(ok <= 8 && failed >= 12, "{ok} acknowledged, {failed} failed");
}

#[test]
fn entry_of_16_mib_spans_batches_and_segments() {
    let disk = FaultDisk::new(5);
    let options = WalOptions { segment_bytes: 8 << 20, ..options() };
    let start = || block_on(Wal::open(disk.live_handle(), "store-0000/log", options));
    let (wal, _) = start().unwrap();
    block_on(wal.maintain()).unwrap();
    block_on(wal.append(vec![Record::ShardState(shard_state(1)), entry_record(1, 1, 1, 10)])).unwrap();
    let big = 16 << 20;
    let done = RefCell::new(false);
    let mut tasks = Tasks::new();
    let append = wal.append(vec![entry_record(1, 2, 1, big), entry_record(1, 3, 1, 10)]);
    tasks.spawn(async {
        append.await.unwrap();
        *done.borrow_mut() = true;
    });
    while !*done.borrow() {
        tasks.poll_all();
        block_on(wal.maintain()).unwrap();
    }
    let read = block_on(wal.read_entries(ShardId(1), 1, usize::MAX)).unwrap();
    assert!(read == [entry(1, 1, 1, 10), entry(1, 2, 1, big), entry(1, 3, 1, 10)]);
    let _ = disk.crash_power();
    let (_, recovered) = start().unwrap();
    assert!(recovered.shards[0].entries == read);
}

#[test]
fn invalid_records_are_rejected_without_side_effects() {
    let disk = FaultDisk::new(6);
    let wal = with_shards(&disk, 1);
    block_on(wal.append(vec![entry_record(1, 1, 1, 10), vote_record(1, 5)])).unwrap();
    let rejected = |record| block_on(wal.append(vec![record])).unwrap_err();
    assert!(matches!(rejected(entry_record(1, 3, 1, 10)), StorageError::LogGap { first: 1, next: 2, got: 3, .. }));
    assert!(matches!(rejected(entry_record(9, 1, 1, 10)), StorageError::UnknownShard { .. }));
    assert!(matches!(rejected(vote_record(1, 4)), StorageError::HardStateRegression { .. }));
    let snapshot = ShardState {
        compacted_index: 7,
        compacted_term: 5,
        hard: crate::wal::HardState { term: 5, vote: None },
        ..shard_state(1)
    };
    assert!(
        matches!(rejected(Record::ShardState(snapshot)), StorageError::HardStateRegression { .. }),
        "withdrawing a vote must be rejected"
    );
    block_on(wal.append(vec![entry_record(1, 2, 1, 10)])).unwrap();
    let (_, recovered) = open(&disk.crash_power()).unwrap();
    assert_eq!(indexes(&recovered, 1), [(1, 1), (2, 1)]);
}

#[test]
fn new_replica_needs_the_removal_of_the_old_one_and_inherits_nothing() {
    let disk = FaultDisk::new(7);
    let wal = with_shards(&disk, 1);
    block_on(wal.append(vec![entry_record(1, 1, 1, 10), vote_record(1, 5)])).unwrap();
    let state = ShardState { replica: ringkv_wire::ids::ReplicaId(9), ..shard_state(1) };
    let create = Record::ShardState(state.clone());
    let error = block_on(wal.append(vec![create.clone()])).unwrap_err();
    assert!(matches!(error, StorageError::ReplicaMismatch { .. }), "{error}");
    block_on(wal.append(vec![Record::ShardRemoved(state.shard), create])).unwrap();
    let (_, recovered) = open(&disk.crash_power()).unwrap();
    assert_eq!((&recovered.shards[0].state, indexes(&recovered, 1)), (&state, Vec::new()));
}
