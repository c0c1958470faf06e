//! The file cache: a bounded, process-wide cache of read-only file descriptors, with second-chance eviction.
//!
//! A process can have many more tables than descriptors. A [`FileHandle`] that was opened for reading is therefore a
//! virtual descriptor, as in PostgreSQL's `fd.c`: the cache may close it, and the next read opens the path again. All
//! stores and databases of a process share the cache, because they share `RLIMIT_NOFILE`.
//!
//! A file that is open for writing keeps its descriptor. The kernel reports a writeback error only to descriptors that
//! were open at the time, and a durable write must not fail for lack of a descriptor.

use crate::disk::OpenMode;
use crate::disk::files::{OpenFile, Root};
use crate::disk::transient::retry;
use crate::error::{DiskError, is_exhausted};
use crate::util::lock;
use rustix::fs::OFlags;
use rustix::process::{Resource, getrlimit};
use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

/// The cache uses at most this fraction of the process's descriptors. Sockets and the application need the rest.
const CACHE_DIVISOR: u64 = 4;
/// A background job may use one extra descriptor per this many that the process may have.
const DESCRIPTORS_PER_EXTRA: u64 = 256;

static PROCESS_CACHE: FileCache = FileCache::new(|| capacity(open_files_limit()));

/// Returns the maximum number of descriptors that the cache holds in a process whose soft limit is `open_files`.
///
/// ```
/// assert_eq!(ringkv_storage::disk::file_cache::capacity(1024), 256);
/// ```
pub fn capacity(open_files: u64) -> u64 {
    (open_files / CACHE_DIVISOR).max(1)
}

/// Returns the soft `RLIMIT_NOFILE`. The value is not cached, because the application may change it at any time.
fn open_files_limit() -> u64 {
    getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)
}

/// Returns how many descriptors a flush or compaction may use to run faster, beyond the one that it needs.
pub(crate) fn extra_descriptors() -> usize {
    usize::try_from(open_files_limit() / DESCRIPTORS_PER_EXTRA).unwrap_or(usize::MAX)
}

/// Closes a cached descriptor if `error` reports a lack of descriptors. Returns whether a retry may now succeed.
pub(crate) fn make_room_after(error: &io::Error) -> bool {
    is_exhausted(error) && PROCESS_CACHE.evict()
}

/// Runs `open`, which creates a descriptor. While none is free, closes cached descriptors and tries again.
pub fn with_free_descriptor<T>(mut open: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    loop {
        match retry(&mut open) {
            Err(error) if make_room_after(&error) => {}
            opened => return opened,
        }
    }
}

/// Handle to an open file on a real file system. Clones are cheap, and any thread can use them.
#[derive(Clone)]
pub struct FileHandle(Kind);

#[derive(Clone)]
enum Kind {
    Held(Arc<OpenFile>),
    Cached(Arc<CachedFile>),
}

/// The descriptor for one operation. The cache does not close it while it is referenced.
pub(crate) struct Descriptor {
    pub file: Arc<OpenFile>,
    /// Whether the descriptor exceeds the cache's capacity, because all cached ones are in use. The caller must then
    /// drop it before it starts another operation.
    pub is_excess: bool,
}

impl FileHandle {
    /// Opens a file as specified by [`crate::disk::Disk::open`]. Blocks the calling thread.
    pub fn open(root: &Root, path: &str, mode: OpenMode) -> Result<FileHandle, DiskError> {
        match mode {
            OpenMode::Read => PROCESS_CACHE.open(root, path),
            OpenMode::Write | OpenMode::Create => root.open_file(path, mode).map(FileHandle::held),
        }
    }

    /// Returns a handle that keeps `file` open.
    pub(crate) fn held(file: OpenFile) -> FileHandle {
        FileHandle(Kind::Held(Arc::new(file)))
    }

    /// Returns the path by which the file was opened, relative to the disk's root.
    pub fn path(&self) -> &str {
        match &self.0 {
            Kind::Held(file) => &file.path,
            Kind::Cached(file) => &file.path,
        }
    }

    /// Panics unless `offset` is a multiple of `alignment`, as direct I/O needs.
    pub(super) fn check_aligned(&self, offset: u64, alignment: usize) {
        assert!(offset.is_multiple_of(alignment as u64), "{}: offset {offset} is not aligned", self.path());
    }

    /// Returns the file if it is open for writing. A read-only file has no fixed descriptor.
    pub(crate) fn held_file(&self) -> Option<&File> {
        match &self.0 {
            Kind::Held(open) => Some(&open.file),
            Kind::Cached(_) => None,
        }
    }

    /// Returns the descriptor. If the cache has closed it, blocks the calling thread while it opens the file again.
    pub(crate) fn descriptor(&self) -> Result<Descriptor, DiskError> {
        match &self.0 {
            Kind::Held(file) => Ok(Descriptor { file: file.clone(), is_excess: false }),
            Kind::Cached(file) => file.descriptor(),
        }
    }

    /// Returns the open file, and reopens it if the cache has closed it. The caller must run one operation at a time.
    pub fn file(&self) -> Result<Arc<OpenFile>, DiskError> {
        self.descriptor().map(|descriptor| descriptor.file)
    }
}

/// A read-only file whose descriptor the cache may close.
struct CachedFile {
    cache: &'static FileCache,
    slot: Arc<Slot>,
    root: Root,
    path: String,
}

/// The part of a [`CachedFile`] that the cache shares.
#[derive(Default)]
struct Slot {
    file: Mutex<Option<Arc<OpenFile>>>,
    /// The slot's key in the queue, or 0 if it was never queued. It changes only under the queue's lock.
    position: AtomicU64,
    /// Whether the descriptor was used since the slot was queued.
    was_used: AtomicBool,
}

impl CachedFile {
    fn descriptor(&self) -> Result<Descriptor, DiskError> {
        let mut cached = lock(&self.slot.file);
        if let Some(file) = &*cached {
            self.slot.was_used.store(true, Ordering::Relaxed);
            return Ok(Descriptor { file: file.clone(), is_excess: false });
        }
        let is_admitted = self.cache.admit(&self.slot);
        let file = self.root.open_file(&self.path, OpenMode::Read).inspect_err(|_| self.cache.forget(&self.slot))?;
        // `O_NOATIME` saves the access-time update on reads. Only the file's owner may set it, so errors are ignored.
        let direct = if file.direct { OFlags::DIRECT } else { OFlags::empty() };
        let _ = rustix::fs::fcntl_setfl(&file.file, direct | OFlags::NOATIME);
        let file = Arc::new(file);
        *cached = is_admitted.then(|| file.clone());
        Ok(Descriptor { file, is_excess: !is_admitted })
    }
}

impl Drop for CachedFile {
    fn drop(&mut self) {
        self.cache.forget(&self.slot);
    }
}

/// The slots that hold a descriptor.
///
/// A thread may lock the queue while it holds a slot's lock. In the other order it only tries the slot's lock.
struct FileCache {
    queue: Mutex<Queue>,
    capacity: fn() -> u64,
}

/// Slots in the order of their insertion. Unlike a deque, the map can remove the slot of a dropped handle quickly.
struct Queue {
    slots: BTreeMap<u64, Arc<Slot>>,
    last_position: u64,
}

impl FileCache {
    const fn new(capacity: fn() -> u64) -> FileCache {
        FileCache { queue: Mutex::new(Queue { slots: BTreeMap::new(), last_position: 0 }), capacity }
    }

    fn open(&'static self, root: &Root, path: &str) -> Result<FileHandle, DiskError> {
        let file = CachedFile { cache: self, slot: Arc::default(), root: root.clone(), path: path.to_owned() };
        file.descriptor()?;
        Ok(FileHandle(Kind::Cached(Arc::new(file))))
    }

    /// Adds `slot`, after evicting others as needed. Returns false if the cache is full of descriptors that are in use.
    fn admit(&self, slot: &Arc<Slot>) -> bool {
        let capacity = (self.capacity)();
        loop {
            let mut queue = lock(&self.queue);
            if (queue.slots.len() as u64) < capacity {
                queue.push(slot.clone());
                return true;
            }
            drop(queue);
            if !self.evict() {
                return false;
            }
        }
    }

    /// Closes one descriptor that no operation uses. Returns false if there is none.
    fn evict(&self) -> bool {
        // The victim is closed after the lock is released.
        let victim = lock(&self.queue).take_victim();
        victim.is_some()
    }

    fn forget(&self, slot: &Slot) {
        let mut queue = lock(&self.queue);
        queue.slots.remove(&slot.position.load(Ordering::Relaxed));
    }
}

impl Queue {
    fn push(&mut self, slot: Arc<Slot>) {
        self.last_position += 1;
        slot.position.store(self.last_position, Ordering::Relaxed);
        self.slots.insert(self.last_position, slot);
    }

    fn take_victim(&mut self) -> Option<Arc<OpenFile>> {
        let count = self.slots.len();
        for step in 0..2 * count {
            let (_, slot) = self.slots.pop_first()?;
            // A slot gets one second chance, even if other threads keep using it.
            let is_spared = slot.was_used.swap(false, Ordering::Relaxed) && step < count;
            if !is_spared
                && let Ok(mut file) = slot.file.try_lock()
                && let Some(file) = file.take_if(|file| Arc::strong_count(file) == 1)
            {
                return Some(file);
            }
            self.push(slot);
        }
        None
    }
}

#[cfg(test)]
mod tests;
