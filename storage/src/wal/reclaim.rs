//! Keeping segments coming: what nobody needs becomes the next one.

use super::index::{BatchPosition, LogMetadata};
use super::record::DiskRecord;
use super::segment::{self, SegmentFile};
use super::writer::{QueuedRecord, State};
use super::{Wal, WalStats};
use crate::disk::{ALIGN, Disk, OpenMode};
use crate::error::{DiskError, StorageError};
use ringkv_wire::ids::ShardId;
use std::borrow;
use std::collections::VecDeque;
use std::rc::Rc;

/// After a failed preparation this many calls pass before the next try, doubling up to the last.
const BACKOFF_CALLS: (u32, u32) = (4, 256);

/// Segments taken out of the log, the one that is being made, and how long to wait before the disk is asked for space again.
pub(crate) struct SegmentPool<F> {
    retired: VecDeque<Rc<SegmentFile<F>>>,
    partial: Option<PartialSegment<F>>,
    skip_calls: u32,
    backoff_calls: u32,
}

impl<F> Default for SegmentPool<F> {
    fn default() -> SegmentPool<F> {
        SegmentPool { retired: VecDeque::new(), partial: None, skip_calls: 0, backoff_calls: BACKOFF_CALLS.0 }
    }
}

impl<F> SegmentPool<F> {
    /// Zeros of the segment that is being made.
    fn zeroed_bytes(&self) -> u64 {
        self.partial.as_ref().map_or(0, |partial| partial.zeroed_bytes)
    }
}

/// The first segment that is kept when `keep` bytes are, or takes batches: older ones may go when nothing pins them.
fn first_retained<D: Disk>(state: &State<D>, retention_bytes: u64) -> u64 {
    // A full disk has no room for followers' comfort.
    let retention_bytes = if state.prepare_error.is_some() { 0 } else { retention_bytes };
    let (mut retained, mut bytes) = (state.current_sequence(), 0);
    for (sequence, segment) in state.segments.iter().rev().skip(1) {
        bytes += segment.handle.bytes;
        if bytes > retention_bytes {
            break;
        }
        retained = *sequence;
    }
    retained
}

pub(crate) fn unflushed_beyond<D: Disk>(state: &State<D>, retention_bytes: u64) -> Vec<(ShardId, u64)> {
    let retained = first_retained(state, retention_bytes);
    if is_oldest(state, retained) {
        return Vec::new();
    }
    let pins = state.metadata.shards.iter();
    pins.filter_map(|(shard, log)| log.unflushed_below(retained).map(|index| (*shard, index))).collect()
}

/// The oldest entries of a shard that are in no table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Unflushed {
    /// Whose they are.
    pub shard: ShardId,
    /// One of those that begin in the oldest batch.
    pub index: u64,
    /// Where that batch begins, as [`Log::position`] counts.
    pub position: u64,
}

pub(crate) fn position<D: Disk>(state: &State<D>, at: BatchPosition) -> u64 {
    let bytes = state.options.segment_bytes;
    at.segment.saturating_mul(bytes).saturating_add(at.offset.min(bytes))
}

pub(crate) fn oldest_unflushed<D: Disk>(state: &State<D>) -> Vec<Unflushed> {
    let pins = state.metadata.shards.iter().filter_map(|(&shard, log)| {
        let span = log.first_unflushed()?;
        Some(Unflushed { shard, index: span.last, position: position(state, span.start) })
    });
    let mut pins: Vec<_> = pins.collect();
    pins.sort_by_key(|pin| pin.position);
    pins
}

pub(crate) fn stats<D: Disk>(state: &State<D>) -> WalStats {
    let live: u64 = state.segments.values().map(|segment| segment.handle.bytes).sum();
    let prepared: u64 = state.prepared.iter().map(|handle| handle.bytes).sum();
    WalStats {
        segments: state.segments.len() as u64,
        prepared: state.prepared.len() as u64,
        bytes: live + prepared,
        disk_full: state.prepare_error.is_some(),
        ..state.stats
    }
}

/// Whether no segment is older. Asked before what looks through all that the log holds of every shard.
fn is_oldest<D: Disk>(state: &State<D>, segment: u64) -> bool {
    state.segments.keys().next().is_none_or(|first| *first >= segment)
}

/// The segment that becomes the oldest, when older ones are not needed.
fn next_oldest<D: Disk>(state: &State<D>) -> Option<u64> {
    let retained = first_retained(state, state.options.retention_bytes);
    if is_oldest(state, retained) {
        return None;
    }
    let pinned = state
        .metadata
        .shards
        .values()
        .filter_map(|log| log.pinned_segment())
        .chain(state.fragment_start_segment())
        .min();
    let oldest = retained.min(pinned.unwrap_or(u64::MAX));
    (!is_oldest(state, oldest)).then_some(oldest)
}

pub(crate) fn needs_maintenance<D: Disk>(state: &State<D>, pool: &SegmentPool<D::File>) -> bool {
    let ready =
        state.poisoned.is_none() && state.prepare_error.is_none() && preallocation_target(state) <= pool.zeroed_bytes();
    !ready || !pool.retired.is_empty() || next_oldest(state).is_some()
}

/// What the log says before segments below `oldest` go: the floors that rise with them, then the new oldest segment.
pub(crate) fn retire_records(metadata: &LogMetadata, oldest: u64) -> VecDeque<QueuedRecord> {
    let compactions = metadata.shards.iter().filter_map(|(&shard, log)| {
        let (index, term) = log.last_entry_below(oldest)?;
        Some(QueuedRecord::Internal(DiskRecord::Compacted { shard, index, term }))
    });
    compactions.chain([QueuedRecord::Internal(DiskRecord::OldestSegment(oldest))]).collect()
}

pub(crate) async fn maintain<D: Disk>(wal: Wal<D>) -> Result<(), StorageError> {
    let none_prepared = {
        let state = wal.shared.state.borrow();
        if let Some(error) = state.poison_error() {
            return Err(error);
        }
        state.prepared.is_empty()
    };
    if none_prepared {
        // What follows may itself need a segment to be logged in.
        prepare_and_wake(&wal).await?;
    }
    let oldest = next_oldest(&wal.shared.state.borrow());
    if let Some(oldest) = oldest {
        // Durable before any of the files changes: recovery then misses nothing that it needs.
        match wal.retire_segments(oldest).await {
            // Not even for that: there may be space by now.
            Err(StorageError::DiskFull) => return prepare_and_wake(&wal).await,
            other => other?,
        }
        let mut state = wal.shared.state.borrow_mut();
        let live = state.segments.split_off(&oldest);
        let obsolete = std::mem::replace(&mut state.segments, live);
        wal.shared.retired.borrow_mut().retired.extend(obsolete.into_values().map(|segment| segment.handle));
    }
    prepare_and_wake(&wal).await
}

/// Commits may have waited for a segment, or for the news that there is none.
async fn prepare_and_wake<D: Disk>(wal: &Wal<D>) -> Result<(), StorageError> {
    let result = prepare_segments(wal).await;
    wal.shared.waiters.wake_all();
    result
}

/// Segments that stand ready at most.
const PREPARED_MAX: usize = 2;

/// A segment that is being made grows by such a part of it.
const GROWTH_STEPS: u64 = 16;

/// How much of the next segment is to be there. One is always held in reserve; a second one stands ready when the current one is half
/// full, and grows with it until then: while the zeros of a whole segment are written, commits wait behind them (three logs on one disk:
/// 100 to 180 ms every three seconds).
fn preallocation_target<D: Disk>(state: &State<D>) -> u64 {
    let ((free_bytes, total_bytes), bytes) = (state.segment_space(), state.options.segment_bytes);
    match state.prepared.len() {
        0 => bytes,
        1 => {
            let step = (bytes / GROWTH_STEPS).next_multiple_of(ALIGN as u64);
            let target_bytes = 2 * (total_bytes - free_bytes);
            if target_bytes >= bytes { bytes } else { target_bytes - target_bytes % step }
        }
        _ => 0,
    }
}

async fn prepare_segments<D: Disk>(wal: &Wal<D>) -> Result<(), StorageError> {
    loop {
        let (target_bytes, can_reuse) = {
            let state = wal.shared.state.borrow();
            (preallocation_target(&state), state.prepared.len() < PREPARED_MAX)
        };
        // A segment that is there already is taken early: it costs nothing, a new one is written twice.
        if recycle(wal, can_reuse).await? {
            continue;
        }
        if target_bytes <= wal.shared.retired.borrow().zeroed_bytes() || !preallocate(wal, target_bytes).await? {
            return Ok(());
        }
    }
}

fn next_sequence<D: Disk>(state: &State<D>) -> u64 {
    state.prepared.back().map_or(state.current_sequence(), |handle| handle.sequence) + 1
}

fn add_prepared<D: Disk>(wal: &Wal<D>, handle: SegmentFile<D::File>) {
    let mut state = wal.shared.state.borrow_mut();
    state.prepare_error = None;
    state.prepared.push_back(Rc::new(handle));
    let mut pool = wal.shared.retired.borrow_mut();
    (pool.skip_calls, pool.backoff_calls) = (0, BACKOFF_CALLS.0);
}

/// Turns one retired segment into the next prepared one, or removes it. `false`: there was none that no reader holds.
async fn recycle<D: Disk>(wal: &Wal<D>, can_reuse: bool) -> Result<bool, StorageError> {
    let (disk, dir) = (&wal.shared.disk, &wal.shared.dir);
    let (old, sequence, bytes) = {
        let mut pool = wal.shared.retired.borrow_mut();
        let Some(at) = pool.retired.iter().position(|handle| Rc::strong_count(handle) == 1) else {
            return Ok(false);
        };
        let Some(old) = pool.retired.remove(at) else { return Ok(false) };
        let state = wal.shared.state.borrow();
        (old, next_sequence(&state), state.options.segment_bytes)
    };
    if !can_reuse || old.bytes != bytes {
        remove(disk, old).await?;
        disk.sync_dir(dir).await?;
        wal.shared.state.borrow_mut().stats.removed += 1;
        return Ok(true);
    }
    let path = format!("{dir}/{}", segment::file_name(sequence));
    let partial = wal.shared.retired.borrow_mut().partial.take();
    if let Some(partial) = partial {
        remove(disk, partial.handle).await?;
    }
    disk.rename(&old.path, &path).await?;
    disk.sync_dir(dir).await?;
    let file = disk.open(&path, OpenMode::Write).await?;
    add_prepared(wal, SegmentFile { file, sequence, path, bytes });
    wal.shared.state.borrow_mut().stats.recycled += 1;
    Ok(true)
}

/// Closes a segment before its name goes. Else it is closing that frees its blocks, on this thread: tens of milliseconds where the file
/// system tells the disk of them.
async fn remove<D: Disk>(disk: &D, handle: impl borrow::Borrow<SegmentFile<D::File>>) -> Result<(), DiskError> {
    let path = handle.borrow().path.clone();
    drop(handle);
    disk.remove(&path).await
}

/// Makes a new segment file up to `due` bytes; it stands ready when these are all. `false`: there is no space, or it is too early to ask
/// again.
async fn preallocate<D: Disk>(wal: &Wal<D>, target_bytes: u64) -> Result<bool, StorageError> {
    let (sequence, bytes, partial) = {
        let state = wal.shared.state.borrow();
        let mut pool = wal.shared.retired.borrow_mut();
        if pool.skip_calls > 0 {
            pool.skip_calls -= 1;
            return Ok(false);
        }
        (next_sequence(&state), state.options.segment_bytes, pool.partial.take())
    };
    match grow_segment(&wal.shared.disk, &wal.shared.dir, partial, (sequence, bytes), target_bytes).await {
        Ok(partial) if partial.zeroed_bytes < bytes => {
            wal.shared.retired.borrow_mut().partial = Some(partial);
            Ok(true)
        }
        Ok(partial) => {
            add_prepared(wal, partial.handle);
            wal.shared.state.borrow_mut().stats.created += 1;
            Ok(true)
        }
        // It is early, and tried again before it matters.
        Err(_) if target_bytes < bytes => Ok(false),
        Err(error) => {
            let no_space = matches!(error, DiskError::NoSpace { .. });
            tracing::warn!(%error, "no further log segment");
            wal.shared.state.borrow_mut().prepare_error = Some(error.clone());
            let mut pool = wal.shared.retired.borrow_mut();
            pool.skip_calls = pool.backoff_calls;
            pool.backoff_calls = (pool.backoff_calls * 2).min(BACKOFF_CALLS.1);
            if no_space { Ok(false) } else { Err(error.into()) }
        }
    }
}

/// A segment of which only the first bytes are there, zeros and durable.
struct PartialSegment<F> {
    handle: SegmentFile<F>,
    zeroed_bytes: u64,
}

/// Makes a zero-filled segment, durable with its name.
pub(crate) async fn create_segment<D: Disk>(
    disk: &D,
    dir: &str,
    sequence: u64,
    bytes: u64,
) -> Result<SegmentFile<D::File>, DiskError> {
    Ok(grow_segment(disk, dir, None, (sequence, bytes), bytes).await?.handle)
}

/// Writes zeros up to `due`, into a new segment of this sequence and length when there is none; its name is durable with the last of them.
/// After an error it is gone.
async fn grow_segment<D: Disk>(
    disk: &D,
    dir: &str,
    partial: Option<PartialSegment<D::File>>,
    (sequence, bytes): (u64, u64),
    target_bytes: u64,
) -> Result<PartialSegment<D::File>, DiskError> {
    let handle = match partial {
        Some(partial) => partial.handle,
        None => create_empty_segment(disk, dir, sequence, bytes).await?,
    };
    let mut result = disk.allocate(&handle.file, target_bytes).await;
    if result.is_ok() && target_bytes == bytes {
        result = disk.sync_dir(dir).await;
    }
    if let Err(error) = result {
        // What was taken of the space goes back to tables and to whoever filled the disk.
        remove(disk, handle).await?;
        return Err(error);
    }
    Ok(PartialSegment { handle, zeroed_bytes: target_bytes })
}

/// An empty segment file. One of that name goes first: nothing in it is part of the log, and writes of a process that died may still be on
/// their way to it.
async fn create_empty_segment<D: Disk>(
    disk: &D,
    dir: &str,
    sequence: u64,
    bytes: u64,
) -> Result<SegmentFile<D::File>, DiskError> {
    let path = format!("{dir}/{}", segment::file_name(sequence));
    match disk.remove(&path).await {
        Ok(()) | Err(DiskError::NotFound { .. }) => {}
        Err(error) => return Err(error),
    }
    let file = disk.open(&path, OpenMode::Create).await?;
    Ok(SegmentFile { file, sequence, path, bytes })
}
