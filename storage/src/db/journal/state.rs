//! What the writer, those who sync and the driver share.

use super::header::HEADER_BYTES;
use super::segment::{Segment, SyncPages};
use super::{JournalOptions, Position, SEGMENT_BYTES_MIN};
use crate::db::background::sleep;
use crate::disk::files::Root;
use crate::error::{DiskError, StorageError};
use crate::util::hash::mix;
use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, OnceLock, PoisonError, TryLockError};
use std::thread::Thread;
use std::time::Duration;

/// Where a sync comes at least every so many bytes, the blocks of a segment are written ahead of the writer: what that saves is more than
/// what it costs.
const FREQUENT_SYNC_BYTES: usize = 64 << 10;
/// Where fewer syncs come than one in so many bytes, they may have more to write each.
const RARE_SYNC_BYTES: usize = 1 << 20;
/// Bytes that are written out at once: who syncs waits for them.
const PREWRITE_CHUNK_BYTES: usize = 2 << 20;
/// Between two of these: as long again, for those who wait.
const PREWRITE_PAUSE: Duration = Duration::from_millis(2);
/// A writer who waits for a segment looks for it so often.
const SEGMENT_POLL_INTERVAL: Duration = Duration::from_micros(100);
/// The part of a segment after which that is judged.
const SAMPLE_DIVISOR: usize = 32;
/// The part of a segment that is much.
const HEAVY_USE_DIVISOR: usize = 8;
/// So many segments more are ready once much was written: while others write much to the disk, making one may take longer than filling two.
const EXTRA_PREPARED: usize = 3;
/// Pages are brought in so far ahead of the writer, bytes: what he stores in 80 ms at his fastest.
const PREFAULT_AHEAD_BYTES: usize = 24 << 20;

/// A segment with records that no table holds yet.
pub(super) struct LiveSegment {
    pub path: String,
    pub first_seq: u64,
    /// Length of the file.
    pub bytes: u64,
    /// None: from before this opening, and durable.
    pub open: Option<Arc<Segment>>,
}

/// Segments, oldest first.
#[derive(Default)]
pub(super) struct Segments {
    /// The last one is the writer's.
    pub live: VecDeque<LiveSegment>,
    /// Ready for the writer, who takes each once.
    pub prepared: VecDeque<Arc<Segment>>,
    /// Of the usual size, and not needed any more.
    pub spares: Vec<Segment>,
}

impl Segments {
    /// The writer's, unless it was found by this opening.
    fn last(&self) -> Option<&Arc<Segment>> {
        self.live.back()?.open.as_ref()
    }

    /// Whether hardly anybody syncs the newest of which enough was written to know.
    fn are_rarely_synced(&self) -> bool {
        let open = self.live.iter().rev().filter_map(|live| live.open.as_deref());
        let mut written = open.map(|open| (open, open.end.load(Ordering::Relaxed)));
        written
            .find(|(open, end)| *end >= open.bytes() / SAMPLE_DIVISOR)
            .is_some_and(|(open, end)| open.syncs.load(Ordering::Relaxed).saturating_mul(RARE_SYNC_BYTES) < end)
    }

    /// Whether there are records in several, or in a good part of the only one.
    fn are_heavily_used(&self) -> bool {
        self.live.len() > 1
            || self.last().is_some_and(|last| last.end.load(Ordering::Relaxed) > last.bytes() / HEAVY_USE_DIVISOR)
    }
}

/// The log but for its writer. Locks are taken in this order: `releasing`, `next_number` or `syncing`, then `segments`.
pub(crate) struct JournalState {
    root: Root,
    options: JournalOptions,
    sync_pages: SyncPages,
    /// The last record that was written.
    appended: AtomicU64,
    /// Every record up to this one is durable.
    synced: AtomicU64,
    poison: OnceLock<Arc<DiskError>>,
    /// Whether somebody syncs, and for those who wait for that: all hear of its end at once, for one handing it to the next would
    /// take each a wake-up.
    syncing: Mutex<bool>,
    sync_done: Condvar,
    /// Number of the next segment; held while one is made, so that they get ready in order.
    next_number: Mutex<u64>,
    /// Held while segments are given up.
    releasing: Mutex<()>,
    segments: Mutex<Segments>,
    /// Who calls [`Shared::prepare`] and [`Shared::follow`] over and over.
    preallocators: Mutex<Vec<Thread>>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // Nothing is left half changed by a panic under these locks.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl JournalState {
    /// A log in `root` whose records up to `last_seq` are durable.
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
            syncing: Mutex::default(),
            sync_done: Condvar::new(),
            next_number: Mutex::new(next_number),
            releasing: Mutex::default(),
            segments: Mutex::new(segments),
            preallocators: Mutex::default(),
        }
    }

    /// From now on this thread is woken when a segment was taken.
    pub fn add_preallocator(&self, thread: Thread) {
        lock(&self.preallocators).push(thread);
    }

    /// Makes everything before `position` durable. Who comes first syncs all that was appended; the others wait for it and
    /// mostly find their position synced.
    ///
    /// # Errors
    /// [`StorageError::Poisoned`] once a sync failed: this and every later one, and every append.
    pub fn sync_to(&self, position: Position) -> Result<(), StorageError> {
        while !self.is_synced(position)? {
            if let Some(_sync_guard) = self.lock_sync_unless(|| self.synced_seq() >= position.0) {
                return self.sync_appended();
            }
        }
        Ok(())
    }

    /// The right to sync, nobody else's meanwhile; none when somebody else's sync ended, or `enough` holds.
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

    /// Whether everything before `position` is durable.
    ///
    /// # Errors
    /// As [`Shared::sync_to`].
    pub fn is_synced(&self, position: Position) -> Result<bool, StorageError> {
        self.check_poison()?;
        Ok(self.synced_seq() >= position.0)
    }

    /// Makes all that was appended durable, the heads of segments without records too.
    pub(super) fn sync_all(&self) -> Result<(), StorageError> {
        let _sync_guard = self.lock_sync();
        self.sync_appended()
    }

    /// The right to sync, when nobody else has it.
    fn lock_sync(&self) -> SyncGuard<'_> {
        loop {
            if let Some(sync_guard) = self.lock_sync_unless(|| false) {
                return sync_guard;
            }
        }
    }

    /// One sync of all that was appended, segment by segment, oldest first, by whoever has the turn.
    pub(super) fn sync_appended(&self) -> Result<(), StorageError> {
        // The turn before this one may have failed since its taker last looked: asking the system again would prove nothing.
        self.check_poison()?;
        // Read before the segments' ends: what is behind this record may become durable too, what is before it must.
        let appended = self.appended.load(Ordering::Acquire);
        let open: Vec<Arc<Segment>> = lock(&self.segments).live.iter().filter_map(|live| live.open.clone()).collect();
        for segment in open {
            let (from, to) = (segment.synced.load(Ordering::Relaxed), segment.end.load(Ordering::Acquire));
            if from == to {
                continue;
            }
            assert!(from < to, "a segment shrank");
            let synced = (self.sync_pages)(&segment, from..to);
            synced.map_err(|e| self.poison(DiskError::io(&segment.path, "sync", e)))?;
            segment.synced.store(to, Ordering::Release);
            segment.syncs.fetch_add(1, Ordering::Relaxed);
        }
        self.synced.store(appended, Ordering::Release);
        Ok(())
    }

    /// Ends the log: nobody knows what a failed sync, or write, left on the disk, and asking again proves nothing.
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

    /// How many segments are ready, and how many of them have written blocks.
    #[cfg(test)]
    pub fn prepared_counts(&self) -> (usize, usize) {
        let segments = lock(&self.segments);
        (
            segments.prepared.len(),
            segments.prepared.iter().filter(|next| next.blocks_written.load(Ordering::Relaxed)).count(),
        )
    }

    /// Whether a sync failed: the log takes nothing until it is opened again.
    #[cfg(test)]
    pub fn is_poisoned(&self) -> bool {
        self.poison.get().is_some()
    }

    /// Every record up to this one is durable.
    pub(super) fn synced_seq(&self) -> u64 {
        self.synced.load(Ordering::Acquire)
    }

    /// Says that all records up to `last_seq` were written.
    pub(super) fn publish(&self, last_seq: u64) {
        self.appended.store(last_seq, Ordering::Release);
    }

    /// Keeps `ahead` segments ready, and [`MORE_AHEAD`] once much was written. They are files of the usual size, which read as zeros,
    /// durable with their names. Called by the driver; what fails is tried again by the next call.
    pub fn prepare(&self) -> Result<(), StorageError> {
        loop {
            let mut next_number = lock(&self.next_number);
            let is_enough = |segments: &Segments| {
                let wanted =
                    self.options.prepared_segments + if segments.are_heavily_used() { EXTRA_PREPARED } else { 0 };
                segments.prepared.len() >= wanted
            };
            if is_enough(&lock(&self.segments)) {
                break;
            }
            let segment = self.create_segment(&mut next_number)?;
            let rarely_synced = lock(&self.segments).are_rarely_synced();
            let ready = if rarely_synced && segment.defer_populate() { Ok(()) } else { segment.populate() };
            if let Err(error) = ready {
                // Nobody is to write there. What cannot be removed either goes with the next opening.
                let _ = self.root.remove(&segment.path);
                return Err(error.into());
            }
            lock(&self.segments).prepared.push_back(Arc::new(segment));
        }
        self.prewrite_blocks()
    }

    /// Has pages present where the writer stores next, and no others. Called by each of the driver's threads that make something ready: one
    /// of them may wait for a sync, or for much memory.
    ///
    /// # Errors
    /// Some page is not to be had: the log takes nothing more when the writer was to store there.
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
                // No writer has it, nor is one to. What cannot be removed either goes with the next opening.
                let _ = self.root.remove(&next.path);
            }
            error.into()
        })
    }

    /// Where the writer's segment is synced often, writes out what is left of it and was only reserved, as it is in memory: the first sync
    /// of such a block changes the file's map too, and takes up to half as long again as one of blocks that were written before. Stores to the
    /// pages fault from then on. Not the segments that are ready: many are never needed, or only when they can be used again.
    fn prewrite_blocks(&self) -> Result<(), StorageError> {
        let live = lock(&self.segments).live.back().and_then(|live| live.open.clone());
        let Some(live) = live.filter(|live| is_synced_often(live)) else { return Ok(()) };
        if live.blocks_written.swap(true, Ordering::Relaxed) {
            return Ok(());
        }
        let mut at = 0;
        loop {
            // What the writer has passed meanwhile its syncs have written.
            at = live.end.load(Ordering::Acquire).max(at);
            if at >= live.bytes() {
                return Ok(());
            }
            // Nobody else's sync meanwhile: of two, the system would tell but one that a write failed.
            let sync_guard = self.lock_sync();
            self.check_poison()?;
            let range = at..(at + PREWRITE_CHUNK_BYTES).min(live.bytes());
            at = range.end;
            (self.sync_pages)(&live, range).map_err(|e| self.poison(DiskError::io(&live.path, "write", e)))?;
            drop(sync_guard);
            sleep(PREWRITE_PAUSE);
        }
    }

    /// The next segment's number and salt, which no other of 2^32 segments of this opening has.
    fn next_number_and_salt(&self, next_number: &mut u64) -> (u64, u32) {
        let number = *next_number;
        *next_number += 1;
        let seed = mix(self.options.seed);
        (number, (number as u32).wrapping_mul((seed >> 32) as u32 | 1).wrapping_add(seed as u32))
    }

    /// Makes the smallest segment there may be, where the disk has no room for a usual one.
    pub(super) fn create_min_segment(&self) -> Result<Arc<Segment>, StorageError> {
        let (number, salt) = self.next_number_and_salt(&mut lock(&self.next_number));
        Segment::create(&self.root, number, salt, SEGMENT_BYTES_MIN).map(Arc::new).map_err(disk_full)
    }

    /// Makes the next segment, of a spare file when there is one.
    fn create_segment(&self, next_number: &mut u64) -> Result<Segment, DiskError> {
        let (number, salt) = self.next_number_and_salt(next_number);
        let spare = lock(&self.segments).spares.pop();
        match spare {
            Some(old) => old.recycle(&self.root, number, salt),
            None => Segment::create(&self.root, number, salt, self.options.segment_bytes),
        }
    }

    /// A segment for the writer with at least `bytes`: a prepared one, or one made now; grown when it is too small.
    pub(super) fn take_segment(&self, bytes: usize) -> Result<Arc<Segment>, StorageError> {
        let segment = self.take_or_create().map_err(disk_full)?;
        if segment.bytes() >= bytes {
            return Ok(segment);
        }
        let grown = segment.grown(&self.root, bytes as u64);
        if grown.is_err() {
            lock(&self.segments).prepared.push_front(segment);
        }
        grown.map(Arc::new).map_err(disk_full)
    }

    fn take_or_create(&self) -> Result<Arc<Segment>, DiskError> {
        loop {
            if let Some(segment) = lock(&self.segments).prepared.pop_front() {
                return Ok(segment);
            }
            match self.next_number.try_lock() {
                // The driver makes one right now, and goes on with the next: who waited for the lock would wait for all of them.
                Err(TryLockError::WouldBlock) => sleep(SEGMENT_POLL_INTERVAL),
                // One may have become ready since.
                Ok(_) if !lock(&self.segments).prepared.is_empty() => {}
                Ok(mut next_number) => return self.create_segment(&mut next_number).map(Arc::new),
                Err(TryLockError::Poisoned(poisoned)) => {
                    return self.create_segment(&mut poisoned.into_inner()).map(Arc::new);
                }
            }
        }
    }

    /// Hears that the writer is in `segment` now.
    pub(super) fn push_live(&self, segment: &Arc<Segment>, first_seq: u64) {
        let (path, bytes) = (segment.path.clone(), segment.bytes() as u64);
        lock(&self.segments).live.push_back(LiveSegment { path, first_seq, bytes, open: Some(Arc::clone(segment)) });
        lock(&self.preallocators).iter().for_each(Thread::unpark);
    }

    /// Gives up the segments whose records are all at or below `flushed_seq`, which must be durable elsewhere: their files
    /// are kept for later segments, or removed.
    pub fn release(&self, flushed_seq: u64) -> Result<(), StorageError> {
        let _releasing = lock(&self.releasing);
        let count = self.releasable(flushed_seq);
        if count == 0 {
            return Ok(());
        }
        // Under the right to sync: nobody who syncs looks at what is given up, so that it can be used again.
        let sync_guard = self.lock_sync();
        self.sync_header(count)?;
        let released: Vec<LiveSegment> = lock(&self.segments).live.drain(..count).collect();
        drop(sync_guard);
        // One that cannot be removed does not keep the others.
        let recycled: Vec<_> = released.into_iter().map(|live| self.recycle(live)).collect();
        Ok(recycled.into_iter().collect::<Result<(), DiskError>>()?)
    }

    /// Makes the head of a live segment durable: the oldest one that stays must be known by it on the disk before those in front of it
    /// go. Not what is behind the head: nobody asked for that, and it would be a second write of all that is logged. By whoever has the
    /// right to sync.
    fn sync_header(&self, at: usize) -> Result<(), StorageError> {
        self.check_poison()?;
        let segment = lock(&self.segments).live.get(at).and_then(|live| live.open.clone());
        let Some(segment) = segment else { return Ok(()) };
        let synced = (self.sync_pages)(&segment, 0..HEADER_BYTES);
        synced.map_err(|e| self.poison(DiskError::io(&segment.path, "sync", e)))
    }

    /// How many segments at the front are not needed. Never the last one.
    fn releasable(&self, flushed_seq: u64) -> usize {
        let segments = lock(&self.segments);
        segments.live.iter().skip(1).take_while(|next| next.first_seq - 1 <= flushed_seq).count()
    }

    /// Keeps a segment for later, or removes it.
    fn recycle(&self, live: LiveSegment) -> Result<(), DiskError> {
        // None: from before this opening, or somebody writes it out right now.
        let open = live.open.and_then(Arc::into_inner).filter(|_| live.bytes == self.options.segment_bytes);
        match open.filter(|_| lock(&self.segments).spares.len() <= EXTRA_PREPARED) {
            // Where syncs are many the blocks were written, and so was what stands in them.
            Some(open) if is_synced_often(&open) || open.discard_frames().is_ok() => {
                lock(&self.segments).spares.push(open);
                Ok(())
            }
            _ => self.root.remove(&live.path),
        }
    }

    /// Cuts the writer's segment at its end, behind which nobody writes any more, and removes what holds nothing: what is ready, and what is
    /// kept to be used again. Where that fails, the next opening does it.
    pub(super) fn trim_on_close(&self) {
        let _sync_guard = self.lock_sync();
        let unused = {
            let mut segments = lock(&self.segments);
            if let Some(last) = segments.live.back_mut() {
                // Of this length it is not used again.
                last.bytes = last.open.as_ref().and_then(|open| open.truncate().ok()).unwrap_or(last.bytes);
            }
            let spares = std::mem::take(&mut segments.spares).into_iter().map(Arc::new);
            std::mem::take(&mut segments.prepared).into_iter().chain(spares)
        };
        unused.for_each(|segment| drop(self.root.remove(&segment.path)));
    }

    /// Bytes of the files that hold records which no table does: what a flush would give back.
    pub fn bytes(&self) -> u64 {
        lock(&self.segments).live.iter().map(|live| live.bytes).sum()
    }
}

/// Whether somebody syncs this segment after every few bytes.
fn is_synced_often(segment: &Segment) -> bool {
    let (end, syncs) = (segment.end.load(Ordering::Relaxed), segment.syncs.load(Ordering::Relaxed));
    end >= segment.bytes() / SAMPLE_DIVISOR && syncs.saturating_mul(FREQUENT_SYNC_BYTES) >= end
}

/// The right to sync.
struct SyncGuard<'s>(&'s JournalState);

impl Drop for SyncGuard<'_> {
    fn drop(&mut self) {
        *lock(&self.0.syncing) = false;
        self.0.sync_done.notify_all();
    }
}

/// A full disk is an answer to the writer, not an accident.
fn disk_full(error: DiskError) -> StorageError {
    match error {
        DiskError::NoSpace { .. } => StorageError::DiskFull,
        error => error.into(),
    }
}
