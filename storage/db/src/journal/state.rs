//! Journal state shared by the writer, syncing threads and the preallocator threads.
//!
//! It implements group commit and the segment life cycle: prepared, live, then recycled or removed.

use super::header::HEADER_BYTES;
use super::segment::{Segment, SyncPages};
use super::{JournalOptions, Position, SEGMENT_BYTES_MIN};
use crate::lock;
use crate::options::LOCK_FILE;
use ringkv_storage::disk::files::Root;
use ringkv_storage::error::{DiskError, StorageError};
use ringkv_wire::splitmix::mix;
use std::collections::VecDeque;
use std::fs::File;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, OnceLock, PoisonError, TryLockError};
use std::thread::Thread;
use std::thread::sleep;
use std::time::Duration;

/// Syncs count as frequent at one or more per this many bytes. Prewriting the segment's blocks then pays off.
const FREQUENT_SYNC_BYTES: usize = 64 << 10;
/// Syncs count as rare below one per this many bytes. Large folios, which make each sync write more, are then fine.
const RARE_SYNC_BYTES: usize = 1 << 20;
/// Size of one prewrite step. Syncs wait while a step runs.
const PREWRITE_CHUNK_BYTES: usize = 2 << 20;
/// Pause between prewrite steps, about as long as a step, so that waiting syncs can run.
const PREWRITE_PAUSE: Duration = Duration::from_millis(2);
/// Polling interval of a writer that waits for a segment.
const SEGMENT_POLL_INTERVAL: Duration = Duration::from_micros(100);
/// A segment's sync frequency is evaluated once 1/32 of it is written.
const SAMPLE_DIVISOR: usize = 32;
/// The journal counts as heavily used once more than 1/8 of a segment is written.
const HEAVY_USE_DIVISOR: usize = 8;
/// Size of the first segment after an open. See [`Segments::next_bytes`].
const FIRST_SEGMENT_BYTES: u64 = 64 << 10;
/// Extra prepared segments under heavy use. On a busy disk, creating one segment can take longer than filling two.
const EXTRA_PREPARED: usize = 3;
/// Distance ahead of the writer at which pages are prefaulted: about 80 ms of writes at the maximum rate.
const PREFAULT_AHEAD_BYTES: usize = 24 << 20;

/// A segment that may hold unflushed records.
pub(super) struct LiveSegment {
    pub path: String,
    pub first_seq: u64,
    /// File size.
    pub bytes: u64,
    /// `None` for a segment from before this open, which recovery has already made durable.
    pub open: Option<Arc<Segment>>,
}

/// The journal's segments by state, oldest first.
#[derive(Default)]
pub(super) struct Segments {
    /// Segments in use. The writer appends to the last one.
    pub live: VecDeque<LiveSegment>,
    /// Empty segments. The writer takes each exactly once.
    pub prepared: VecDeque<Arc<Segment>>,
    /// Released segments of the standard size, kept for recycling.
    pub spares: Vec<Segment>,
    /// Released segments whose files could not be removed yet.
    pub unremoved: Vec<String>,
    /// Total size of the segments that the writer has taken since the open.
    pub taken_bytes: u64,
    /// Whether no empty segment is kept until the writer takes its next one. See [`JournalState::remove_unused`].
    pub is_paused: bool,
}

impl Segments {
    /// Returns the writer's segment, or `None` if the last segment is a recovered one.
    fn last(&self) -> Option<&Arc<Segment>> {
        self.live.back()?.open.as_ref()
    }

    /// Returns whether syncs are rare in the newest segment that is full enough to evaluate.
    fn are_rarely_synced(&self) -> bool {
        let open = self.live.iter().rev().filter_map(|live| live.open.as_deref());
        let mut written = open.map(|open| (open, open.end.load(Ordering::Relaxed)));
        written
            .find(|(open, end)| *end >= open.bytes() / SAMPLE_DIVISOR)
            .is_some_and(|(open, end)| open.syncs.load(Ordering::Relaxed).saturating_mul(RARE_SYNC_BYTES) < end)
    }

    /// Returns whether the writer's segment has reached `standard_bytes`, and records span several segments or fill
    /// more than 1/8 of the only one.
    fn are_heavily_used(&self, standard_bytes: u64) -> bool {
        self.last().filter(|last| last.bytes() as u64 >= standard_bytes).is_some_and(|last| {
            self.live.len() > 1 || last.end.load(Ordering::Relaxed) > last.bytes() / HEAVY_USE_DIVISOR
        })
    }

    /// Returns the size of the next new segment: twice that of all earlier ones together, up to `standard_bytes`. The
    /// journal's disk space and memory therefore grow with its use.
    fn next_bytes(&self, standard_bytes: u64) -> u64 {
        self.taken_bytes.saturating_mul(2).max(FIRST_SEGMENT_BYTES).min(standard_bytes)
    }

    /// Takes the prepared segments and the spares.
    fn take_unused(&mut self) -> impl Iterator<Item = Arc<Segment>> + use<> {
        let spares = std::mem::take(&mut self.spares).into_iter().map(Arc::new);
        std::mem::take(&mut self.prepared).into_iter().chain(spares)
    }
}

/// All journal state except the writer's.
///
/// Lock order: `releasing`, then `next_number` or `syncing`, then `segments`.
pub(crate) struct JournalState {
    root: Root,
    options: JournalOptions,
    sync_pages: SyncPages,
    /// Sequence number of the last appended record.
    appended: AtomicU64,
    /// All records up to this sequence number are durable.
    synced: AtomicU64,
    poison: OnceLock<Arc<DiskError>>,
    lock_file: OnceLock<Arc<File>>,
    /// The sync lock: true while a thread syncs. `sync_done` wakes all waiters at once, whereas a plain mutex would
    /// hand over from one to the next, with one wake-up latency each.
    syncing: Mutex<bool>,
    sync_done: Condvar,
    /// Number of the next segment. The lock is held during creation, so that segments become ready in number order.
    next_number: Mutex<u64>,
    /// Held while segments are released.
    releasing: Mutex<()>,
    segments: Mutex<Segments>,
    /// The threads that call [`JournalState::prepare`] and [`JournalState::prefault`] in a loop.
    preallocators: Mutex<Vec<Thread>>,
}

impl JournalState {
    /// Creates the state of a journal in `root` whose records up to `last_seq` are durable.
    pub(super) fn new(
        root: Root,
        options: JournalOptions,
        sync_pages: SyncPages,
        last_seq: u64,
        next_number: u64,
        segments: Segments,
    ) -> JournalState {
        JournalState {
            root,
            options,
            sync_pages,
            appended: AtomicU64::new(last_seq),
            synced: AtomicU64::new(last_seq),
            poison: OnceLock::new(),
            lock_file: OnceLock::new(),
            syncing: Mutex::default(),
            sync_done: Condvar::new(),
            next_number: Mutex::new(next_number),
            releasing: Mutex::default(),
            segments: Mutex::new(segments),
            preallocators: Mutex::default(),
        }
    }

    /// Registers `thread` to be unparked whenever the writer takes a segment.
    pub fn add_preallocator(&self, thread: Thread) {
        lock(&self.preallocators).push(thread);
    }

    /// Makes all records up to `position` durable, with group commit.
    ///
    /// The first caller syncs everything appended so far. Concurrent callers wait for it, and usually find that it has
    /// covered their position.
    ///
    /// # Errors
    /// [`StorageError::Poisoned`] if this or an earlier sync failed. All later syncs and appends fail too.
    pub fn sync_to(&self, position: Position) -> Result<(), StorageError> {
        while !self.is_synced(position)? {
            if let Some(_sync_guard) = self.lock_sync_unless(|| self.synced_seq() >= position.0) {
                return self.sync_appended();
            }
        }
        Ok(())
    }

    /// Tries to take the sync lock. Returns `None` after waiting for another thread's sync, or if `enough` is true.
    fn lock_sync_unless(&self, enough: impl Fn() -> bool) -> Option<SyncGuard<'_>> {
        let mut syncing = lock(&self.syncing);
        if *syncing {
            drop(self.sync_done.wait(syncing).unwrap_or_else(PoisonError::into_inner));
            return None;
        }
        if enough() {
            return None;
        }
        *syncing = true;
        Some(SyncGuard(self))
    }

    /// Returns whether all records up to `position` are durable.
    ///
    /// # Errors
    /// As [`JournalState::sync_to`].
    fn is_synced(&self, position: Position) -> Result<bool, StorageError> {
        self.check_poison()?;
        Ok(self.synced_seq() >= position.0)
    }

    /// Syncs everything appended so far, including the headers of empty segments.
    pub(super) fn sync_all(&self) -> Result<(), StorageError> {
        let _sync_guard = self.lock_sync();
        self.sync_appended()
    }

    /// Blocks until it has taken the sync lock.
    fn lock_sync(&self) -> SyncGuard<'_> {
        loop {
            if let Some(sync_guard) = self.lock_sync_unless(|| false) {
                return sync_guard;
            }
        }
    }

    /// Syncs everything appended so far, oldest segment first. The caller must hold the sync lock.
    pub(super) fn sync_appended(&self) -> Result<(), StorageError> {
        // The previous sync may have failed since the caller checked. A retry could then falsely report success.
        self.check_poison()?;
        // Load this before the segment ends, so that the synced ranges cover at least all records up to it.
        let appended = self.appended.load(Ordering::Acquire);
        let open: Vec<Arc<Segment>> = lock(&self.segments).live.iter().filter_map(|live| live.open.clone()).collect();
        for segment in open {
            let from = segment.synced.load(Ordering::Relaxed);
            let to = segment.end.load(Ordering::Acquire);
            if from == to {
                continue;
            }
            assert!(from < to, "a segment's synced offset is past its end");
            let synced = (self.sync_pages)(&segment, from..to);
            synced.map_err(|e| self.poison(DiskError::io(&segment.path, "sync", e)))?;
            // A sync of a deleted segment succeeds, but makes nothing durable.
            segment.check_path(&self.root).map_err(|cause| self.poison(cause))?;
            segment.synced.store(to, Ordering::Release);
            segment.syncs.fetch_add(1, Ordering::Relaxed);
        }
        self.synced.store(appended, Ordering::Release);
        Ok(())
    }

    /// Poisons the journal if the writer's segment or the database's lock file was deleted, renamed or replaced.
    ///
    /// A buffered append makes no system call, so a background thread calls this method periodically.
    pub fn check_files(&self) -> Result<(), DiskError> {
        // The guard keeps the segment from being released and renamed during the check.
        let segment = lock(&self.segments).last().map_or(Ok(()), |last| last.check_path(&self.root));
        let lock_file = || self.lock_file.get().map_or(Ok(()), |file| self.root.check_path(LOCK_FILE, Some(file)));
        segment.and_then(|()| lock_file()).inspect_err(|cause| drop(self.poison(cause.clone())))
    }

    /// Includes the database's lock file in [`JournalState::check_files`]. Without its name, a second open succeeds.
    pub fn watch_lock_file(&self, file: Arc<File>) {
        self.lock_file.get_or_init(|| file);
    }

    /// Makes all further appends and syncs fail. After a failed sync or write the on-disk state is unknown, and a
    /// successful retry would prove nothing.
    pub(super) fn poison(&self, cause: DiskError) -> StorageError {
        let cause = Arc::clone(self.poison.get_or_init(|| Arc::new(cause)));
        StorageError::Poisoned { cause }
    }

    pub(super) fn check_poison(&self) -> Result<(), StorageError> {
        match self.poison.get() {
            None => Ok(()),
            Some(cause) => Err(StorageError::Poisoned { cause: Arc::clone(cause) }),
        }
    }

    /// Returns the number of prepared segments, and how many of them have written blocks.
    #[cfg(test)]
    pub fn prepared_counts(&self) -> (usize, usize) {
        let segments = lock(&self.segments);
        (
            segments.prepared.len(),
            segments.prepared.iter().filter(|next| next.blocks_written.load(Ordering::Relaxed)).count(),
        )
    }

    /// Returns whether the journal is poisoned and rejects writes until it is reopened.
    #[cfg(test)]
    pub fn is_poisoned(&self) -> bool {
        self.poison.get().is_some()
    }

    /// Returns the sequence number up to which all records are durable.
    pub(super) fn synced_seq(&self) -> u64 {
        self.synced.load(Ordering::Acquire)
    }

    /// Returns the position after the last appended record.
    pub fn end(&self) -> Position {
        Position(self.appended.load(Ordering::Acquire))
    }

    /// Records that all records up to `last_seq` have been appended.
    pub(super) fn publish(&self, last_seq: u64) {
        self.appended.store(last_seq, Ordering::Release);
    }

    /// Keeps the configured number of segments prepared, plus [`EXTRA_PREPARED`] under heavy use.
    ///
    /// A prepared segment reads as zeros after its header, and is durable under its final name. A preallocator thread
    /// calls this method, and its next call retries any failure, including failed removals of released segments.
    pub fn prepare(&self) -> Result<(), StorageError> {
        let unremoved = std::mem::take(&mut lock(&self.segments).unremoved);
        // The release has already reported the error.
        unremoved.into_iter().for_each(|path| drop(self.remove_released(path)));
        loop {
            let mut next_number = lock(&self.next_number);
            let is_enough = |segments: &Segments| {
                let extra = if segments.are_heavily_used(self.options.segment_bytes) { EXTRA_PREPARED } else { 0 };
                segments.is_paused || segments.prepared.len() >= self.options.prepared_segments + extra
            };
            if is_enough(&lock(&self.segments)) {
                break;
            }
            let segment = self.create_segment(&mut next_number, false)?;
            let rarely_synced = lock(&self.segments).are_rarely_synced();
            let ready = if rarely_synced && segment.defer_populate() { Ok(()) } else { segment.populate() };
            if let Err(error) = ready {
                // The writer must not use this segment. If the removal fails too, the next open removes it.
                let _ = self.root.remove(&segment.path);
                return Err(error.into());
            }
            lock(&self.segments).prepared.push_back(Arc::new(segment));
        }
        self.prewrite_blocks()
    }

    /// Prefaults the pages ahead of the writer and unmaps those of full segments.
    ///
    /// Both preallocator threads call this method, because either can be blocked by a sync or a large allocation.
    ///
    /// # Errors
    /// If a page cannot be provided. If the page is in the writer's segment, the journal is poisoned.
    pub fn prefault(&self) -> Result<(), StorageError> {
        let (last, next, full) = {
            let segments = lock(&self.segments);
            let full = segments.live.iter().rev().skip(1).filter_map(|live| live.open.as_ref());
            let present: Vec<_> = full.filter(|full| full.is_prefaulted()).cloned().collect();
            (segments.last().cloned(), segments.prepared.front().cloned(), present)
        };
        full.iter().for_each(|segment| segment.unmap_pages());
        let Some(last) = last else { return Ok(()) };
        let end = last.end.load(Ordering::Acquire) + PREFAULT_AHEAD_BYTES;
        last.prefault(end).map_err(|e| self.poison(e))?;
        let Some(next) = next else { return Ok(()) };
        next.prefault(end.saturating_sub(last.bytes())).map_err(|error| {
            let mut segments = lock(&self.segments);
            if let Some(at) = segments.prepared.iter().position(|ready| Arc::ptr_eq(ready, &next)) {
                segments.prepared.remove(at);
                drop(segments);
                // The writer has not taken it and now cannot. If the removal fails too, the next open removes it.
                let _ = self.root.remove(&next.path);
            }
            error.into()
        })
    }

    /// Writes the rest of the writer's segment to disk ahead of the writer, if syncs are frequent.
    ///
    /// The first sync of a block that is only reserved must also update the file's extent map, which makes it up to 50%
    /// slower. Prewriting avoids that, at the cost of a page fault on the next store to each page. Prepared segments
    /// are not prewritten, because many are never used, or not before a recycled one is available.
    fn prewrite_blocks(&self) -> Result<(), StorageError> {
        let live = lock(&self.segments).last().cloned();
        let Some(live) = live.filter(|live| is_synced_often(live)) else { return Ok(()) };
        if live.blocks_written.swap(true, Ordering::Relaxed) {
            return Ok(());
        }
        let mut at = 0;
        loop {
            // Skip the range that the writer has passed meanwhile. The writer's own syncs cover it.
            at = live.end.load(Ordering::Acquire).max(at);
            if at >= live.bytes() {
                return Ok(());
            }
            // Exclude concurrent syncs, because the kernel would report a write error to only one of them.
            let sync_guard = self.lock_sync();
            self.check_poison()?;
            let range = at..(at + PREWRITE_CHUNK_BYTES).min(live.bytes());
            at = range.end;
            (self.sync_pages)(&live, range).map_err(|e| self.poison(DiskError::io(&live.path, "write", e)))?;
            drop(sync_guard);
            sleep(PREWRITE_PAUSE);
        }
    }

    /// Allocates the next segment number and its salt. Salts are unique among 2^32 consecutive segments of one open.
    fn next_number_and_salt(&self, next_number: &mut u64) -> (u64, u32) {
        let number = *next_number;
        *next_number += 1;
        let seed = mix(self.options.seed);
        (number, (number as u32).wrapping_mul((seed >> 32) as u32 | 1).wrapping_add(seed as u32))
    }

    /// Creates the next segment, by recycling a spare if there is one. See [`JournalState::take_segment`].
    fn create_segment(&self, next_number: &mut u64, may_shrink: bool) -> Result<Segment, DiskError> {
        let (number, salt) = self.next_number_and_salt(next_number);
        let spare = lock(&self.segments).spares.pop();
        if let Some(old) = spare {
            return old.recycle(&self.root, number, salt);
        }
        let mut bytes = lock(&self.segments).next_bytes(self.options.segment_bytes);
        loop {
            match Segment::create(&self.root, number, salt, bytes) {
                Err(DiskError::NoSpace { .. }) if may_shrink && bytes > SEGMENT_BYTES_MIN => {
                    bytes = (bytes / 4).next_multiple_of(SEGMENT_BYTES_MIN);
                }
                created => return created,
            }
        }
    }

    /// Returns a segment of at least `bytes` for the writer. Takes a prepared one or creates one, and grows it if
    /// needed.
    ///
    /// With `may_shrink`, a nearly full disk yields a smaller segment instead of an error. Puts do not use that last
    /// space, because deletions need it.
    pub(super) fn take_segment(&self, bytes: usize, may_shrink: bool) -> Result<Arc<Segment>, StorageError> {
        let segment = self.take_or_create(may_shrink).map_err(disk_full)?;
        if segment.bytes() >= bytes {
            return Ok(segment);
        }
        let grown = segment.grown(&self.root, bytes as u64);
        if grown.is_err() {
            lock(&self.segments).prepared.push_front(segment);
        }
        grown.map(Arc::new).map_err(disk_full)
    }

    fn take_or_create(&self, may_shrink: bool) -> Result<Arc<Segment>, DiskError> {
        loop {
            if let Some(segment) = lock(&self.segments).prepared.pop_front() {
                return Ok(segment);
            }
            match self.next_number.try_lock() {
                // The preallocator is creating a segment. Poll, because it may retake the lock for several more.
                Err(TryLockError::WouldBlock) => sleep(SEGMENT_POLL_INTERVAL),
                // A segment became ready after the check above.
                Ok(_) if !lock(&self.segments).prepared.is_empty() => {}
                Ok(mut next_number) => return self.create_segment(&mut next_number, may_shrink).map(Arc::new),
                Err(TryLockError::Poisoned(poisoned)) => {
                    return self.create_segment(&mut poisoned.into_inner(), may_shrink).map(Arc::new);
                }
            }
        }
    }

    /// Records that the writer has moved to `segment`, and wakes the preallocator threads.
    pub(super) fn push_live(&self, segment: &Arc<Segment>, first_seq: u64) {
        let path = segment.path.clone();
        let bytes = segment.bytes() as u64;
        let mut segments = lock(&self.segments);
        segments.last().into_iter().for_each(|full| full.close_file());
        segments.taken_bytes += bytes;
        segments.is_paused = false;
        segments.live.push_back(LiveSegment { path, first_seq, bytes, open: Some(Arc::clone(segment)) });
        drop(segments);
        lock(&self.preallocators).iter().for_each(Thread::unpark);
    }

    /// Recycles or removes the segments that hold only records up to `flushed_seq`, which must be durable in tables.
    pub fn release(&self, flushed_seq: u64) -> Result<(), StorageError> {
        let _releasing = lock(&self.releasing);
        let count = self.releasable(flushed_seq);
        if count == 0 {
            return Ok(());
        }
        // Hold the sync lock, so that no syncing thread references a released segment and prevents its recycling.
        let sync_guard = self.lock_sync();
        self.sync_header(count)?;
        let released: Vec<LiveSegment> = lock(&self.segments).live.drain(..count).collect();
        drop(sync_guard);
        // Process all segments even if one of them fails.
        let recycled: Vec<_> = released.into_iter().map(|live| self.recycle(live)).collect();
        Ok(recycled.into_iter().collect::<Result<(), DiskError>>()?)
    }

    /// Syncs the header of the live segment at index `at`. The caller must hold the sync lock.
    ///
    /// The header of the oldest remaining segment must be durable before older segments are released. Its frames can
    /// wait for the next periodic sync.
    fn sync_header(&self, at: usize) -> Result<(), StorageError> {
        self.check_poison()?;
        let segment = lock(&self.segments).live.get(at).and_then(|live| live.open.clone());
        let Some(segment) = segment else { return Ok(()) };
        let synced = (self.sync_pages)(&segment, 0..HEADER_BYTES);
        synced.map_err(|e| self.poison(DiskError::io(&segment.path, "sync", e)))
    }

    /// Returns how many of the oldest segments hold only flushed records. The last segment never counts.
    fn releasable(&self, flushed_seq: u64) -> usize {
        let segments = lock(&self.segments);
        segments.live.iter().skip(1).take_while(|next| next.first_seq - 1 <= flushed_seq).count()
    }

    /// Keeps a released segment as a spare, or removes its file.
    fn recycle(&self, live: LiveSegment) -> Result<(), DiskError> {
        // `None` if the segment is from before this open, is still referenced by another thread, or has another size.
        let open = live.open.and_then(Arc::into_inner).filter(|_| live.bytes == self.options.segment_bytes);
        let wants_spare = |segments: &Segments| !segments.is_paused && segments.spares.len() <= EXTRA_PREPARED;
        match open.filter(|_| wants_spare(&lock(&self.segments))) {
            // Frequently synced frames are already on disk, so keep their written blocks. Discard the others.
            Some(open) if is_synced_often(&open) || open.discard_frames().is_ok() => {
                lock(&self.segments).spares.push(open);
                Ok(())
            }
            _ => self.remove_released(live.path),
        }
    }

    /// Removes the file of a released segment. After a failure, [`JournalState::prepare`] tries again.
    fn remove_released(&self, path: String) -> Result<(), DiskError> {
        match self.root.remove(&path) {
            Ok(()) | Err(DiskError::NotFound { .. }) => Ok(()),
            Err(error) => {
                lock(&self.segments).unremoved.push(path);
                Err(error)
            }
        }
    }

    /// Removes the prepared and spare segments. The next segments start small again, as after an open.
    ///
    /// Errors are ignored, because the next open removes empty segments too.
    pub fn discard_unused(&self) {
        let unused = {
            let _creating = lock(&self.next_number);
            let mut segments = lock(&self.segments);
            segments.taken_bytes = 0;
            segments.take_unused()
        };
        unused.for_each(|segment| drop(self.root.remove(&segment.path)));
    }

    /// Returns whether the journal is much larger than a new one.
    pub fn can_shrink(&self) -> bool {
        let segments = lock(&self.segments);
        let unused = segments.prepared.iter().map(Arc::as_ref).chain(&segments.spares).map(|next| next.bytes() as u64);
        segments.live.iter().map(|live| live.bytes).chain(unused).sum::<u64>() > 8 * FIRST_SEGMENT_BYTES
    }

    /// Truncates the writer's segment after its last frame, and removes prepared and spare segments.
    ///
    /// Errors are ignored, because the next open does the same cleanup.
    pub(super) fn trim_on_close(&self) {
        let _sync_guard = self.lock_sync();
        if let Some(last) = lock(&self.segments).live.back_mut() {
            // With its new size, the segment will not be recycled.
            last.bytes = last.open.as_ref().and_then(|open| open.truncate().ok()).unwrap_or(last.bytes);
        }
        self.remove_unused();
    }

    /// Removes the prepared and spare segments, and keeps none until the writer needs its next segment.
    pub fn remove_unused(&self) {
        let mut segments = lock(&self.segments);
        segments.is_paused = true;
        let unused = segments.take_unused();
        drop(segments);
        unused.for_each(|segment| drop(self.remove_released(segment.path.clone())));
    }

    /// Returns the number of segments from before this open that may hold unflushed records.
    pub fn recovered_segments(&self) -> usize {
        lock(&self.segments).live.iter().filter(|live| live.open.is_none()).count()
    }

    /// Returns the total file size of the segments that may hold unflushed records.
    pub fn bytes(&self) -> u64 {
        lock(&self.segments).live.iter().map(|live| live.bytes).sum()
    }
}

/// Returns whether `segment` has had at least one sync per [`FREQUENT_SYNC_BYTES`].
fn is_synced_often(segment: &Segment) -> bool {
    let end = segment.end.load(Ordering::Relaxed);
    let syncs = segment.syncs.load(Ordering::Relaxed);
    end >= segment.bytes() / SAMPLE_DIVISOR && syncs.saturating_mul(FREQUENT_SYNC_BYTES) >= end
}

/// Holds the sync lock. Dropping it wakes all waiting threads.
struct SyncGuard<'s>(&'s JournalState);

impl Drop for SyncGuard<'_> {
    fn drop(&mut self) {
        *lock(&self.0.syncing) = false;
        self.0.sync_done.notify_all();
    }
}

/// Maps a lack of disk space to [`StorageError::DiskFull`], an expected condition that the writer can retry.
fn disk_full(error: DiskError) -> StorageError {
    match error {
        DiskError::NoSpace { .. } => StorageError::DiskFull,
        error => error.into(),
    }
}
