//! WAL maintenance: retires old segments, recycles them, and preallocates new ones (FORMAT.md §1.4).
//!
//! A segment is pinned while it holds an unflushed entry or the start of a partly written entry. Unpinned segments
//! outside the retention window are retired oldest first. Once that decision is durable and no reader holds the file,
//! it is renamed for reuse or removed. An idle WAL shrinks to the size of a new one: see [`Wal::set_idle`].

use super::index::{BatchPosition, LogMetadata};
use super::record::DiskRecord;
use super::segment::sector::Seed;
use super::segment::{self, SegmentFile};
use super::writer::{QueuedRecord, State};
use super::{Wal, WalStats};
use crate::disk::{ALIGN, Disk, OpenMode, remove_if_exists};
use crate::error::{DiskError, StorageError};
use ringkv_wire::ids::ShardId;
use std::borrow;
use std::collections::VecDeque;
use std::rc::Rc;

/// Number of attempts to skip after the first failed preallocation.
const BACKOFF_CALLS_MIN: u32 = 4;
/// That number doubles with each failure, up to this limit.
const BACKOFF_CALLS_MAX: u32 = 256;

/// Retired segments, the partly preallocated segment, and the backoff state for preallocation.
pub(crate) struct SegmentPool<F> {
    retired: VecDeque<Rc<SegmentFile<F>>>,
    /// The paths of the retired segments that are being renamed or removed, or for which that has failed.
    leftovers: Vec<String>,
    partial: Option<PartialSegment<F>>,
    skip_calls: u32,
    backoff_calls: u32,
    /// A larger segment has found no space, so the next one has the usual size.
    has_large_failed: bool,
    /// Live segments below this sequence number are open for reading only.
    read_only_below: u64,
}

impl<F> Default for SegmentPool<F> {
    fn default() -> SegmentPool<F> {
        SegmentPool {
            retired: VecDeque::new(),
            leftovers: Vec::new(),
            partial: None,
            skip_calls: 0,
            backoff_calls: BACKOFF_CALLS_MIN,
            has_large_failed: false,
            read_only_below: 0,
        }
    }
}

impl<F> SegmentPool<F> {
    /// Returns the number of bytes preallocated so far for the next segment.
    pub(super) fn zeroed_bytes(&self) -> u64 {
        self.partial.as_ref().map_or(0, |partial| partial.zeroed_bytes)
    }
}

/// Returns the oldest segment within `retention_bytes` before the current one. Older segments may be retired unless
/// pinned.
fn first_retained<D: Disk>(state: &State<D>, retention_bytes: u64) -> u64 {
    // On a full disk, retain nothing for lagging followers.
    let retention_bytes = if state.prepare_error.is_some() { 0 } else { retention_bytes };
    let mut retained = state.current_sequence();
    let mut bytes = 0;
    for (sequence, segment) in state.segments.iter().rev().skip(1) {
        bytes += segment.handle.bytes;
        if bytes > retention_bytes {
            break;
        }
        retained = *sequence;
    }
    retained
}

/// The location of a shard's oldest unflushed entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Unflushed {
    /// The shard that the entries belong to.
    pub shard: ShardId,
    /// Index of an unflushed entry that starts in the oldest batch with such entries.
    pub index: u64,
    /// Position of that batch, on the scale of [`Wal::position`].
    pub position: u64,
}

pub(crate) fn position<D: Disk>(state: &State<D>, at: BatchPosition) -> u64 {
    let bytes = state.options.segment_bytes;
    at.segment.saturating_mul(bytes).saturating_add(at.offset.min(bytes))
}

impl<D: Disk> Wal<D> {
    /// Returns whether [`Wal::maintain`] has work to do. Appends and [`Wal::set_flushed_index`] can create such work.
    pub fn needs_maintenance(&self) -> bool {
        let state = &self.shared.state.borrow();
        let pool = &self.shared.retired.borrow();
        let ready = state.poisoned.is_none()
            && state.prepare_error.is_none()
            && preallocation_target(state, pool) <= pool.zeroed_bytes();
        let has_spare = state.prepared.len() > 1 || pool.partial.is_some();
        !ready
            || !pool.retired.is_empty()
            || !pool.leftovers.is_empty()
            || next_oldest(state).is_some()
            || (may_shrink(state) && has_spare)
            || has_surplus(state)
    }

    /// Returns the position of each shard's oldest unflushed entries, oldest first. Fully flushed shards are omitted.
    pub fn oldest_unflushed(&self) -> Vec<Unflushed> {
        let state = &self.shared.state.borrow();
        let pins = state.metadata.shards.iter().filter_map(|(&shard, log)| {
            let span = log.first_unflushed()?;
            Some(Unflushed { shard, index: span.last, position: position(state, span.start) })
        });
        let mut pins: Vec<_> = pins.collect();
        pins.sort_by_key(|pin| pin.position);
        pins
    }

    /// Returns the shards that pin segments older than the newest `retention_bytes` of the WAL.
    ///
    /// Each shard comes with the index up to which it must be flushed to release those segments. On a full disk, every
    /// segment except the current one counts as too old.
    pub fn unflushed_beyond(&self, retention_bytes: u64) -> Vec<(ShardId, u64)> {
        let state = &self.shared.state.borrow();
        let retained = first_retained(state, retention_bytes);
        if is_oldest(state, retained) {
            return Vec::new();
        }
        let pins = state.metadata.shards.iter();
        pins.filter_map(|(shard, log)| log.unflushed_below(retained).map(|index| (*shard, index))).collect()
    }

    /// Returns the current statistics.
    pub fn stats(&self) -> WalStats {
        let state = &self.shared.state.borrow();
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
}

/// Returns whether no live segment is older than `segment`. This cheap check often avoids a scan of all shards.
fn is_oldest<D: Disk>(state: &State<D>, segment: u64) -> bool {
    state.segments.keys().next().is_none_or(|first| *first >= segment)
}

/// Returns the oldest segment that is still needed, or `None` if no segment can be retired.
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

fn may_shrink<D: Disk>(state: &State<D>) -> bool {
    state.is_idle && state.options.retention_bytes == 0
}

fn has_surplus<D: Disk>(state: &State<D>) -> bool {
    !state.is_idle && state.prepared.len() > prepared_max(state)
}

/// Returns whether the WAL is idle and its current segment is less than half full, so that it needs only the reserve.
fn needs_only_reserve<D: Disk>(state: &State<D>) -> bool {
    let (free_bytes, total_bytes) = state.segment_space();
    state.is_idle && 2 * free_bytes > total_bytes && !has_unneeded_large_segment(state)
}

/// Returns whether the WAL may shrink, and would otherwise keep a current or prepared segment above the usual size.
fn has_unneeded_large_segment<D: Disk>(state: &State<D>) -> bool {
    let mut sizes = state.prepared.iter().map(|handle| handle.bytes).chain([state.segment_space().1]);
    may_shrink(state)
        && sizes.any(|bytes| bytes > state.options.segment_bytes)
        && state.rewrites.needed_segment(&state.metadata).is_none()
}

/// Gets rid of the second prepared segment of an idle WAL.
///
/// If the current segment is half full, appends would soon need that segment. The WAL then switches to it at once, so
/// that the current one can be retired instead, unless the retention would keep it. It leaves a segment above
/// the usual size in the same way.
async fn shrink<D: Disk>(wal: &Wal<D>) -> Result<(), StorageError> {
    // A lower retention also allows fewer spares.
    if has_surplus(&wal.shared.state.borrow()) {
        wal.shared.state.borrow_mut().prepared.pop_back();
        return remove_unprepared(wal).await;
    }
    let (only_reserve, has_second, may_shrink, oldest) = {
        let state = wal.shared.state.borrow();
        (needs_only_reserve(&state), state.prepared.len() > 1, may_shrink(&state), state.oldest)
    };
    if may_shrink && only_reserve {
        if has_second || wal.shared.retired.borrow().partial.is_some() {
            wal.shared.state.borrow_mut().prepared.truncate(1);
            remove_unprepared(wal).await?;
        }
    } else if may_shrink && has_second {
        // Only an append switches segments. This one repeats the last retirement, which changes nothing.
        wal.shared.state.borrow_mut().should_switch = true;
        wal.retire_segments(oldest).await?;
    }
    Ok(())
}

/// Removes the files after the last prepared segment.
async fn remove_unprepared<D: Disk>(wal: &Wal<D>) -> Result<(), StorageError> {
    wal.shared.retired.borrow_mut().partial = None;
    let first = next_sequence(&wal.shared.state.borrow());
    Ok(remove_from(&wal.shared.disk, &wal.shared.dir, first).await?)
}

/// Removes the unused segments from the sequence number `first` on.
///
/// Recovery takes a gap in the numbers for a lost segment. The newest file therefore goes first, and each removal is
/// durable before the next.
async fn remove_from<D: Disk>(disk: &D, dir: &str, first: u64) -> Result<(), DiskError> {
    let files = segment::list(disk, dir).await?;
    for sequence in files.into_iter().rev().take_while(|sequence| *sequence >= first) {
        disk.sync_dir(dir).await?;
        disk.remove(&segment::path(dir, sequence)).await?;
    }
    Ok(())
}

/// Builds the records that retire the segments below `oldest`: the new compacted indexes, then the new oldest segment.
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
        // The retirement records below may themselves need a new segment.
        prepare_and_wake(&wal).await?;
    }
    shrink(&wal).await?;
    let oldest = next_oldest(&wal.shared.state.borrow());
    if let Some(oldest) = oldest {
        // The records must be durable before any file changes, or recovery would report a missing segment.
        match wal.retire_segments(oldest).await {
            // Even the retirement records do not fit. Retry preallocation, since space may have been freed.
            Err(StorageError::DiskFull) => return prepare_and_wake(&wal).await,
            other => other?,
        }
        let mut state = wal.shared.state.borrow_mut();
        let live = state.segments.split_off(&oldest);
        let obsolete = std::mem::replace(&mut state.segments, live);
        wal.shared.retired.borrow_mut().retired.extend(obsolete.into_values().map(|segment| segment.handle));
    }
    release_descriptors(&wal).await;
    prepare_and_wake(&wal).await?;
    Ok(remove_leftovers(&wal).await?)
}

/// Removes the retired segments that an I/O error has left. This comes last, so that a lasting error blocks no append.
async fn remove_leftovers<D: Disk>(wal: &Wal<D>) -> Result<(), DiskError> {
    let paths = wal.shared.retired.borrow().leftovers.clone();
    for path in paths {
        remove_if_exists(&wal.shared.disk, &path).await?;
        wal.shared.retired.borrow_mut().leftovers.remove(0);
    }
    Ok(())
}

/// Number of the newest live segments that stay open for writing.
const WRITABLE_SEGMENTS: u64 = 2;

/// Reopens the older live segments for reading only, so that a long WAL does not hold one descriptor per segment.
///
/// No sync error can be lost, because each write to a segment is durable by itself. A later call retries a segment that
/// is in use or cannot be opened.
async fn release_descriptors<D: Disk>(wal: &Wal<D>) {
    loop {
        let (sequence, path, bytes) = {
            let state = wal.shared.state.borrow();
            let next = state.segments.range(wal.shared.retired.borrow().read_only_below..).next();
            match next.filter(|(sequence, _)| **sequence + WRITABLE_SEGMENTS <= state.current_sequence()) {
                Some((sequence, segment)) => (*sequence, segment.handle.path.clone(), segment.handle.bytes),
                None => return,
            }
        };
        let Ok(file) = wal.shared.disk.open(&path, OpenMode::Read).await else { return };
        let mut state = wal.shared.state.borrow_mut();
        let unused = state.segments.get_mut(&sequence).and_then(|segment| Rc::get_mut(&mut segment.handle));
        let Some(handle) = unused else { return };
        *handle = SegmentFile { file, sequence, path, bytes };
        wal.shared.retired.borrow_mut().read_only_below = sequence + 1;
    }
}

/// Prepares segments, then wakes the appends that may be waiting for a segment or for a preallocation error.
async fn prepare_and_wake<D: Disk>(wal: &Wal<D>) -> Result<(), StorageError> {
    let result = prepare_segments(wal).await;
    wal.shared.waiters.wake_all();
    result
}

/// Number of prepared segments that the WAL needs: the next one and the reserve.
const PREPARED_NEEDED: usize = 2;
/// Maximum number of spare segments, which are recycled beyond that need.
const SPARES_MAX: u64 = 3;

/// Returns the number of prepared segments up to which retired ones are recycled instead of removed.
///
/// One flush can retire several segments. Without spares, the WAL would remove those and soon zero-fill new ones. The
/// spares take less space than the retention, and an idle WAL removes them.
fn prepared_max<D: Disk>(state: &State<D>) -> usize {
    let spares = (state.options.retention_bytes / state.options.segment_bytes).saturating_sub(1).min(SPARES_MAX);
    match state.is_idle {
        true if needs_only_reserve(state) => 1,
        true => PREPARED_NEEDED,
        false => PREPARED_NEEDED + spares as usize,
    }
}

/// Number of steps in which a new segment is preallocated.
const GROWTH_STEPS: u64 = 16;

/// Returns the size of the next new segment: the configured size, or a multiple of it for a large rewrite.
///
/// The entries must pin at least that size beyond the retention, so a rewrite never writes more than it frees.
fn next_segment_bytes<D: Disk>(state: &State<D>, pool: &SegmentPool<D::File>) -> u64 {
    if let Some(partial) = &pool.partial {
        return partial.handle.bytes;
    }
    let usual_bytes = state.options.segment_bytes;
    let is_due = |&(pinned, bytes): &(u64, u64)| {
        state.prepared.iter().all(|handle| handle.bytes < bytes)
            && pinned < first_retained(state, state.options.retention_bytes.saturating_add(bytes))
    };
    let needed = state.rewrites.needed_segment(&state.metadata).filter(|_| !pool.has_large_failed);
    needed.filter(is_due).map_or(usual_bytes, |(_, bytes)| bytes.max(1).next_multiple_of(usual_bytes))
}

/// Returns the number of bytes of the next new segment that should be preallocated by now.
///
/// One prepared segment is always held in reserve. A second one grows at twice the rate of the current segment, so it
/// is ready when the current segment is half full. Growth is gradual because appends would stall while the disk writes
/// a whole segment of zeros.
fn preallocation_target<D: Disk>(state: &State<D>, pool: &SegmentPool<D::File>) -> u64 {
    let (free_bytes, total_bytes) = state.segment_space();
    let bytes = state.options.segment_bytes;
    let usual_target_bytes = match state.prepared.len() {
        0 => bytes,
        1 if needs_only_reserve(state) => 0,
        1 if has_unneeded_large_segment(state) => bytes,
        1 => {
            let step = (bytes / GROWTH_STEPS).next_multiple_of(ALIGN as u64);
            let target_bytes = 2 * (total_bytes - free_bytes);
            if target_bytes >= bytes { bytes } else { target_bytes - target_bytes % step }
        }
        _ => 0,
    };
    usual_target_bytes * (next_segment_bytes(state, pool) / bytes)
}

async fn prepare_segments<D: Disk>(wal: &Wal<D>) -> Result<(), StorageError> {
    loop {
        let can_reuse = {
            let state = wal.shared.state.borrow();
            state.prepared.len() < prepared_max(&state)
        };
        // Prefer recycling, even ahead of need: a rename is cheap, whereas a new segment is written twice (zeros, then
        // data).
        if recycle(wal, can_reuse).await? {
            continue;
        }
        let target_bytes = preallocation_target(&wal.shared.state.borrow(), &wal.shared.retired.borrow());
        if target_bytes <= wal.preallocating_bytes() || !preallocate(wal, target_bytes).await? {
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
    pool.skip_calls = 0;
    pool.backoff_calls = BACKOFF_CALLS_MIN;
    pool.has_large_failed = false;
}

/// Turns one retired segment into a prepared one, or removes it. Returns `false` if no retired segment is free of
/// readers.
async fn recycle<D: Disk>(wal: &Wal<D>, can_reuse: bool) -> Result<bool, StorageError> {
    let disk = &wal.shared.disk;
    let dir = &wal.shared.dir;
    let (old, sequence, bytes) = {
        let mut pool = wal.shared.retired.borrow_mut();
        let Some(at) = pool.retired.iter().position(|handle| Rc::strong_count(handle) == 1) else {
            return Ok(false);
        };
        let Some(old) = pool.retired.remove(at) else { return Ok(false) };
        pool.leftovers.push(old.path.clone());
        let state = wal.shared.state.borrow();
        (old, next_sequence(&state), state.options.segment_bytes)
    };
    if !can_reuse || old.bytes != bytes {
        remove(disk, old).await?;
        wal.shared.retired.borrow_mut().leftovers.pop();
        disk.sync_dir(dir).await?;
        wal.shared.state.borrow_mut().stats.removed += 1;
        return Ok(true);
    }
    let path = segment::path(dir, sequence);
    // A partly preallocated segment has the same name, and the recycled file replaces it.
    let partial = wal.shared.retired.borrow_mut().partial.take();
    if let Some(partial) = partial {
        remove(disk, partial.handle).await?;
    }
    disk.rename(&old.path, &path).await?;
    wal.shared.retired.borrow_mut().leftovers.pop();
    let file = disk.open(&path, OpenMode::Write).await?;
    let handle = SegmentFile { file, sequence, path, bytes };
    let seed = wal.shared.state.borrow().stream.seed;
    handle.finish_preparing(disk, dir, seed).await?;
    add_prepared(wal, handle);
    wal.shared.state.borrow_mut().stats.recycled += 1;
    Ok(true)
}

/// Closes a segment, then removes it.
///
/// In the opposite order, the close would free the file's blocks on this thread. That takes tens of milliseconds on a
/// file system that issues discards.
async fn remove<D: Disk>(disk: &D, handle: impl borrow::Borrow<SegmentFile<D::File>>) -> Result<(), DiskError> {
    let path = handle.borrow().path.clone();
    drop(handle);
    disk.remove(&path).await
}

/// Grows the next segment to `target_bytes`, and marks it prepared once it has its full size.
///
/// Returns `false` if the disk has no space, an early step failed, or the backoff after a failure is still running.
async fn preallocate<D: Disk>(wal: &Wal<D>, target_bytes: u64) -> Result<bool, StorageError> {
    let (sequence, bytes, partial) = {
        let state = wal.shared.state.borrow();
        let mut pool = wal.shared.retired.borrow_mut();
        if pool.skip_calls > 0 {
            pool.skip_calls -= 1;
            return Ok(false);
        }
        (next_sequence(&state), next_segment_bytes(&state, &pool), pool.partial.take())
    };
    let new_bytes = target_bytes.saturating_sub(partial.as_ref().map_or(0, |partial| partial.zeroed_bytes));
    wal.shared.state.borrow_mut().stats.zeroed_bytes += new_bytes;
    let seed = wal.shared.state.borrow().stream.seed;
    match grow_segment(&wal.shared.disk, &wal.shared.dir, seed, partial, (sequence, bytes), target_bytes).await {
        Ok(partial) if partial.zeroed_bytes < bytes => {
            wal.shared.retired.borrow_mut().partial = Some(partial);
            Ok(true)
        }
        Ok(partial) => {
            add_prepared(wal, partial.handle);
            wal.shared.state.borrow_mut().stats.created += 1;
            Ok(true)
        }
        Err(_) if bytes > wal.shared.state.borrow().options.segment_bytes => {
            wal.shared.retired.borrow_mut().has_large_failed = true;
            Ok(true)
        }
        // The segment is not needed yet, and a later call retries in time.
        Err(_) if target_bytes < bytes => Ok(false),
        Err(error) => {
            let no_space = matches!(error, DiskError::NoSpace { .. });
            tracing::warn!("the store rejects writes until it can create its next WAL segment: {error}");
            wal.shared.state.borrow_mut().prepare_error = Some(error.clone());
            let mut pool = wal.shared.retired.borrow_mut();
            pool.skip_calls = pool.backoff_calls;
            pool.backoff_calls = (pool.backoff_calls * 2).min(BACKOFF_CALLS_MAX);
            if no_space { Ok(false) } else { Err(error.into()) }
        }
    }
}

/// A segment file whose first `zeroed_bytes` are zero-filled and durable.
struct PartialSegment<F> {
    handle: SegmentFile<F>,
    zeroed_bytes: u64,
}

/// Creates a zero-filled segment, and makes both its contents and its directory entry durable.
pub(crate) async fn create_segment<D: Disk>(
    disk: &D,
    dir: &str,
    seed: Seed,
    sequence: u64,
    bytes: u64,
) -> Result<SegmentFile<D::File>, DiskError> {
    Ok(grow_segment(disk, dir, seed, None, (sequence, bytes), bytes).await?.handle)
}

/// Zero-fills a segment up to `target_bytes`, creating the file if `partial` is `None`.
///
/// The segment is ready for use when it reaches its full size of `bytes`. After a failure, the file is removed.
async fn grow_segment<D: Disk>(
    disk: &D,
    dir: &str,
    seed: Seed,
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
        result = handle.finish_preparing(disk, dir, seed).await;
    }
    if let Err(error) = result {
        // Release the allocated space, which SSTables or other users of the disk may need.
        remove(disk, handle).await?;
        return Err(error);
    }
    Ok(PartialSegment { handle, zeroed_bytes: target_bytes })
}

/// Creates an empty segment file with a new inode.
///
/// Existing files with that number or a higher one are removed first. They hold no live data, and a dead process may
/// still have writes to them in flight.
async fn create_empty_segment<D: Disk>(
    disk: &D,
    dir: &str,
    sequence: u64,
    bytes: u64,
) -> Result<SegmentFile<D::File>, DiskError> {
    let path = segment::path(dir, sequence);
    remove_from(disk, dir, sequence).await?;
    let file = disk.open(&path, OpenMode::Create).await?;
    Ok(SegmentFile { file, sequence, path, bytes })
}
