//! Randomized and exhaustive crash tests, checked against the reference model.

use super::model::History;
use crate::disk::fault::{Fault, FaultDisk, FaultFile, Faults, block_on};
use crate::disk::{Disk, DiskBuf, Mapped, OpenMode};
use crate::error::{DiskError, StorageError};
use crate::wal::testing::{entry, open, segments, shard_state};
use crate::wal::{HardState, Record, ShardState, Wal};
use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::{Rng, SeedableRng};
use ringkv_wire::ids::{Generation, ShardId};
use std::future::Future;
use std::ops::Range;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};

/// Seeded RNG for the workload.
struct TestRng(ChaCha8Rng);

impl TestRng {
    fn below(&mut self, n: u64) -> u64 {
        self.0.next_u64() % n
    }
}

/// Returns a random record that is valid after all records appended so far.
fn random_record(history: &History, rng: &mut TestRng) -> Record {
    let shard = ShardId(1 + rng.below(4) as u32);
    let Some(model) = history.latest.shards.get(&shard) else { return Record::ShardState(shard_state(shard.0)) };
    let term = model.hard.term.max(model.compacted.1);
    match rng.below(100) {
        0 => Record::ShardRemoved(shard),
        1..14 => {
            let hard = HardState { term: term + 1, vote: (term % 2 == 0).then_some(crate::wal::testing::CANDIDATE) };
            Record::HardState { shard, generation: Generation(1), hard }
        }
        14..17 => {
            // A snapshot: past the end of the log, at a matching entry, or at an entry with another term. Flushed
            // entries are committed, so a snapshot is never older than the flushed index.
            let flushed = history.flushed.get(&shard).copied().unwrap_or(0).max(model.compacted.0);
            let compacted = flushed + 1 + rng.below((model.last_index() + 3).saturating_sub(flushed).max(1));
            let compacted_term = model.term_of(compacted).filter(|_| rng.below(2) == 0).unwrap_or(term + 1);
            let state = ShardState {
                compacted_index: compacted,
                compacted_term,
                flushed_index: compacted,
                ..shard_state(shard.0)
            };
            Record::ShardState(ShardState { hard: HardState { term: term + 1, vote: None }, ..state })
        }
        kind => {
            let flushed = history.flushed.get(&shard).copied().unwrap_or(0).max(model.compacted.0);
            let next = model.last_index() + 1;
            let back = if kind < 25 { rng.below(5).min(next.saturating_sub(flushed + 1)) } else { 0 };
            let bytes = [0, 10, 100, 1000, 4000, 60_000][rng.below(if kind < 30 { 6 } else { 5 }) as usize];
            Record::Entry(entry(shard.0, next - back, term, bytes))
        }
    }
}

type Pending = (usize, Pin<Box<dyn Future<Output = Result<(), StorageError>>>>);

/// Polls all pending appends and checks that they complete in order. Returns `false` if an append failed.
fn poll_pending(pending: &mut Vec<Pending>, history: &mut History) -> Result<bool, String> {
    let mut context = Context::from_waker(Waker::noop());
    let mut alive = true;
    let mut ready = 0;
    pending.retain_mut(|(upto, future)| match future.as_mut().poll(&mut context) {
        Poll::Pending => true,
        Poll::Ready(result) => {
            alive &= result.is_ok();
            ready = if result.is_ok() { *upto } else { ready };
            false
        }
    });
    history.acknowledged = history.acknowledged.max(ready);
    // Poll earlier appends again: polling a later one may have completed them.
    let mut waiting = pending.iter_mut().take_while(|(upto, _)| *upto < ready);
    if waiting.any(|(_, future)| alive && future.as_mut().poll(&mut context).is_pending()) {
        return Err("acknowledged out of order".to_owned());
    }
    pending.retain(|(upto, _)| *upto > ready);
    Ok(alive)
}

/// Runs 300 random steps, or stops early when an append fails.
fn run_workload<D: Disk>(
    wal: &Wal<D>,
    disk: &FaultDisk,
    faults: &Faults,
    history: &mut History,
    rng: &mut TestRng,
) -> Result<(), String> {
    let mut pending: Vec<Pending> = Vec::new();
    let mut maintain: Option<Pin<Box<dyn Future<Output = _>>>> = None;
    for _ in 0..300 {
        if pending.len() < 12 && rng.below(3) > 0 {
            let mut records = Vec::new();
            for _ in 0..1 + rng.below(3) {
                let record = random_record(history, rng);
                history.push(std::slice::from_ref(&record));
                records.push(record);
            }
            pending.push((history.len(), Box::pin(wal.append(records))));
        }
        if pending.is_empty() {
            rewrite_random_entries(wal, history, rng);
        }
        if rng.below(10) == 0 {
            // Only acknowledged entries may be flushed, so flush only when no append is pending.
            flush(wal, history, rng, pending.is_empty());
        }
        // Run maintenance without faults, so that segment preparation succeeds and the WAL stays a prefix of the
        // history.
        disk.set_faults(Faults::default());
        let mut context = Context::from_waker(Waker::noop());
        let future = maintain.get_or_insert_with(|| Box::pin(wal.maintain()));
        if future.as_mut().poll(&mut context).is_ready() {
            maintain = None;
        }
        disk.set_faults(faults.clone());
        if !poll_pending(&mut pending, history)? {
            break;
        }
    }
    Ok(())
}

/// Requests a rewrite of a random shard's last entries, which must not change the recovered state.
fn rewrite_random_entries<D: Disk>(wal: &Wal<D>, history: &History, rng: &mut TestRng) {
    let shard = ShardId(1 + rng.below(4) as u32);
    let Some(model) = history.latest.shards.get(&shard) else { return };
    let from = model.last_index().saturating_sub(rng.below(9)).max(model.compacted.0 + 1);
    let entries = model.entries.iter().zip(model.compacted.0 + 1..).filter(|(_, index)| *index >= from);
    let Some(term) = model.term_of(model.last_index()).filter(|_| model.last_index() >= from) else { return };
    let entries = || entries.map(|((term, bytes), index)| entry(shard.0, index, *term, *bytes)).collect();
    wal.rewrite_entries(shard, (model.last_index(), term), entries);
}

fn flush<D: Disk>(wal: &Wal<D>, history: &mut History, rng: &mut TestRng, idle: bool) {
    if !idle {
        return;
    }
    for (shard, model) in &history.latest.shards {
        let index = model.last_index().saturating_sub(rng.below(4)).max(model.compacted.0);
        let flushed = history.flushed.entry(*shard).or_default();
        *flushed = index.max(*flushed);
        wal.set_flushed_index(*shard, index);
    }
}

/// Returns a random set of faults that the disk reports as errors.
fn reported_faults(rng: &mut TestRng) -> Faults {
    let kinds = [Fault::FailedSync, Fault::TornWrite, Fault::ShortWrite, Fault::Eio];
    let kind = kinds[rng.below(4) as usize];
    Faults { path: String::new(), rates: vec![(kind, 0.02), (Fault::FailedSync, 0.02)] }
}

/// Runs 8 cycles of recovery, workload and crash. Recovery may crash too. Returns the number of rewritten entries.
fn run_seed<D: Disk>(seed: u64, wrap: impl Fn(FaultDisk) -> D) -> Result<u64, String> {
    let mut rng = TestRng(ChaCha8Rng::seed_from_u64(seed));
    let mut disk = FaultDisk::new(seed);
    disk.set_yields(rng.below(4) as u32);
    let mut history = History::default();
    for _ in 0..8 {
        disk.heal();
        let faults = if rng.below(3) == 0 { reported_faults(&mut rng) } else { Faults::default() };
        disk.set_faults(faults.clone());
        if rng.below(2) == 0 {
            disk.crash_after_writes(rng.below(15));
        }
        match open(&wrap(disk.clone())) {
            Ok((wal, recovered)) => {
                history.check(&recovered).map_err(|e| format!("seed {seed}: {e}"))?;
                let limit = rng.below(200);
                disk.crash_after_writes(limit);
                run_workload(&wal, &disk, &faults, &mut history, &mut rng).map_err(|e| format!("seed {seed}: {e}"))?;
                history.rewritten += wal.stats().rewritten;
            }
            Err(_) if disk.is_down() => {}
            Err(StorageError::Disk(_)) => {}
            Err(error) => return Err(format!("seed {seed}: {error}")),
        }
        disk = match rng.below(6) {
            0 | 1 => disk.crash_process(),
            // Reopen in the same process, with writes of the previous instance still in flight.
            2 if !disk.is_down() => disk,
            _ => disk.crash_power(),
        };
    }
    Ok(history.rewritten)
}

#[test]
fn any_crash_recovers_a_prefix_with_all_acknowledged_records() {
    let runs: Vec<Result<u64, String>> = (0..40).map(|seed| run_seed(seed, |disk| disk)).collect();
    let failed: Vec<&String> = runs.iter().filter_map(|run| run.as_ref().err()).collect();
    assert!(failed.is_empty(), "{failed:#?}");
    let rewritten: u64 = runs.iter().flatten().sum();
    assert!(rewritten > 100, "only {rewritten} entries were rewritten");
}

/// The process dies before the first segment header is synced, dies again during recovery, and then power fails. Only 2
/// uninitialized segments remain, which must open as an empty WAL and not as corruption.
#[test]
fn first_boot_interrupted_twice_yields_an_empty_wal() {
    let mut uninitialized = 0;
    for crash_point in 0..400 {
        let disk = FaultDisk::new(crash_point);
        disk.crash_after_writes(crash_point % 16);
        let _ = open(&disk);
        let disk = disk.crash_process();
        disk.crash_after_writes(crash_point / 16);
        let _ = open(&disk);
        let disk = disk.crash_power();
        uninitialized += usize::from(segments(&disk).len() > 1);
        let (_, recovered) = open(&disk).unwrap();
        assert!(recovered.shards.is_empty());
    }
    assert!(uninitialized > 5, "{uninitialized}");
}

#[test]
fn canary_disk_that_skips_syncs_fails_the_crash_test() {
    assert!((0..60).any(|seed| run_seed(seed, NoSync).is_err()));
}

/// Crashes a fixed script at each disk mutation, and then crashes its recovery at each disk mutation.
#[test]
fn survives_a_crash_at_every_write_including_during_recovery() {
    for n in 0.. {
        let disk = FaultDisk::new(n);
        let mut history = History::default();
        disk.crash_after_writes(n);
        run_script(&disk, &mut history);
        if !disk.is_down() {
            assert!(n > 50, "the script makes only {n} disk mutations");
            return;
        }
        // Crashing recovery at each mutation is slow, so do it only for every third `n`.
        for kind in 0..2 {
            let crash = |disk: &FaultDisk| if kind == 0 { disk.crash_power() } else { disk.crash_process() };
            let crashed = crash(&disk.fork(n));
            for m in 0.. {
                let again = crashed.fork(m);
                again.crash_after_writes(if n % 3 == 0 { m } else { u64::MAX / 2 });
                let done = open(&again).is_ok();
                let again = crash(&again);
                let (_, recovered) = open(&again).unwrap_or_else(|e| panic!("crash at {n}, then {m}: {e}"));
                history.clone().check(&recovered).unwrap_or_else(|e| panic!("crash at {n}, then {m}: {e}"));
                if done {
                    break;
                }
            }
        }
    }
}

/// Writes about 2 segments, including a truncation, a snapshot, a fragmented entry and a recycled segment.
fn run_script(disk: &FaultDisk, history: &mut History) {
    let Ok((wal, _)) = open(disk) else { return };
    let append = |history: &mut History, records: Vec<Record>| {
        history.push(&records);
        let done = block_on(wal.append(records)).is_ok();
        if done {
            history.acknowledged = history.len();
        }
        done
    };
    if !append(history, vec![Record::ShardState(shard_state(1)), Record::ShardState(shard_state(2))]) {
        return;
    }
    for index in 1..=8 {
        let records = vec![
            Record::Entry(entry(1, index, 1, 9_000)),
            Record::HardState {
                shard: ShardId(1),
                generation: Generation(1),
                hard: HardState { term: index, vote: None },
            },
            Record::Entry(entry(2, index, 1, if index == 4 { 60_000 } else { 3_000 })),
        ];
        if !append(history, records) || block_on(wal.maintain()).is_err() {
            return;
        }
        for shard in [1, 2] {
            wal.set_flushed_index(ShardId(shard), index);
            history.flushed.insert(ShardId(shard), index);
        }
    }
    let snapshot = ShardState { compacted_index: 20, compacted_term: 2, flushed_index: 20, ..shard_state(2) };
    let records = vec![
        Record::Entry(entry(1, 9, 1, 10)),
        Record::Entry(entry(1, 10, 1, 10)),
        Record::Entry(entry(1, 9, 2, 10)),
        Record::ShardState(snapshot),
        Record::Entry(entry(2, 21, 2, 10)),
    ];
    let _ = append(history, records) && block_on(wal.maintain()).is_ok();
}

/// A disk that skips all file syncs.
#[derive(Clone)]
struct NoSync(FaultDisk);

impl Disk for NoSync {
    type File = FaultFile;
    async fn open(&self, path: &str, mode: OpenMode) -> Result<FaultFile, DiskError> {
        self.0.open(path, mode).await
    }
    async fn size(&self, file: &FaultFile) -> Result<u64, DiskError> {
        self.0.size(file).await
    }
    async fn read_at(&self, file: &FaultFile, offset: u64, buf: DiskBuf) -> (Result<usize, DiskError>, DiskBuf) {
        self.0.read_at(file, offset, buf).await
    }
    async fn write_at(&self, file: &FaultFile, offset: u64, buf: DiskBuf) -> (Result<(), DiskError>, DiskBuf) {
        self.0.write_at(file, offset, buf).await
    }
    async fn write_durable(&self, file: &FaultFile, offset: u64, buf: DiskBuf) -> (Result<(), DiskError>, DiskBuf) {
        self.0.write_at(file, offset, buf).await
    }
    async fn sync(&self, _: &FaultFile) -> Result<(), DiskError> {
        Ok(())
    }
    async fn allocate(&self, file: &FaultFile, bytes: u64) -> Result<(), DiskError> {
        self.0.allocate(file, bytes).await
    }
    async fn sync_dir(&self, path: &str) -> Result<(), DiskError> {
        self.0.sync_dir(path).await
    }
    async fn create_dir(&self, path: &str) -> Result<(), DiskError> {
        self.0.create_dir(path).await
    }
    async fn rename(&self, from: &str, to: &str) -> Result<(), DiskError> {
        self.0.rename(from, to).await
    }
    async fn link(&self, from: &str, to: &str) -> Result<(), DiskError> {
        self.0.link(from, to).await
    }

    async fn remove(&self, path: &str) -> Result<(), DiskError> {
        self.0.remove(path).await
    }
    async fn remove_dir(&self, path: &str) -> Result<(), DiskError> {
        self.0.remove_dir(path).await
    }
    async fn list(&self, path: &str) -> Result<Vec<String>, DiskError> {
        self.0.list(path).await
    }
    async fn map(&self, file: &FaultFile, range: Range<u64>) -> Result<Mapped, DiskError> {
        self.0.map(file, range).await
    }
}
