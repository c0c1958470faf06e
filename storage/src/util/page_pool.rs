//! The process-wide pool of zeroed, prefaulted memory for memtables and block caches.
//!
//! The first write to a page makes the kernel find and zero it, which adds up to milliseconds for a large allocation.
//! One thread therefore maps, touches, zeroes and unmaps memory for all others, which only move finished *chunks* in
//! and out of the pool.
//!
//! The pool is off until the process gives it a thread with [`PagePool::serve`]. An allocation never waits for that
//! thread and never fails for lack of a chunk, so the pool affects only timing.

use crate::util::lock;
use memmap2::MmapMut;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Condvar, Mutex, MutexGuard};

/// The smallest page size of any machine. A touch at this stride reaches every page.
const PAGE_BYTES: usize = 4096;
/// The size of the smallest chunk. A smaller allocation has too few pages to stall its thread.
pub(crate) const CHUNK_BYTES_MIN: usize = 256 << 10;
/// The number of size classes. The chunks of each are twice as large as those of the previous one.
const CLASSES: usize = 8;
/// The classes up to this size keep a *reserve* of chunks. The larger ones only reuse returned chunks.
const RESERVED_BYTES_MAX: usize = 2 << 20;
const RESERVED_CLASSES: usize = (RESERVED_BYTES_MAX / CHUNK_BYTES_MIN).ilog2() as usize + 1;
/// The most chunks in the reserve of one class.
const RESERVE_CHUNKS_MAX: usize = 16;
/// The most returned memory that may wait for the pool's thread. Beyond it, the caller unmaps a chunk itself.
const RETURNED_BYTES_MAX: usize = 64 << 20;

/// The pool that all engines of this process use.
pub static PAGE_POOL: PagePool = PagePool::new();

/// A memory mapping.
#[derive(Debug)]
pub(crate) struct Chunk {
    pub map: MmapMut,
    /// Whether the pool may hand the mapping out again. It never does so with that of a file.
    pub is_reusable: bool,
}

/// A pool of prefaulted memory. See the [module documentation](self).
#[derive(Debug)]
pub struct PagePool {
    is_served: AtomicBool,
    /// No thread touches or unmaps a chunk while it holds this lock.
    state: Mutex<State>,
    has_work: Condvar,
}

#[derive(Debug)]
struct State {
    /// The zeroed and touched chunks of each class.
    ready: [Vec<MmapMut>; CLASSES],
    returned: Vec<Chunk>,
    limit_bytes: usize,
    /// The number of allocations since the pool was last idle.
    allocations: usize,
    /// Whether there was an allocation since the last call of [`PagePool::release_if_idle`].
    was_used: bool,
}

/// One unit of work for the pool's thread.
#[derive(Clone, Copy, Debug)]
enum Step {
    /// Zeroes or unmaps a returned chunk.
    Recycle,
    /// Adds a chunk to this class.
    Map(usize),
    /// Removes a chunk from this class.
    Unmap(usize),
}

fn chunk_bytes(class: usize) -> usize {
    CHUNK_BYTES_MIN << class
}

fn class_of(bytes: usize) -> Option<usize> {
    (0..CLASSES).find(|&class| chunk_bytes(class) == bytes)
}

impl State {
    fn ready_bytes(&self) -> usize {
        self.ready.iter().enumerate().map(|(class, chunks)| chunks.len() * chunk_bytes(class)).sum()
    }

    fn returned_bytes(&self) -> usize {
        self.returned.iter().map(|chunk| chunk.map.len()).sum()
    }

    fn allowed_bytes(&self) -> usize {
        if self.allocations == 0 { 0 } else { self.limit_bytes }
    }

    /// Returns the number of chunks that `class` should have ready. The reserves grow with the demand to about a
    /// quarter of the limit, which leaves the rest for the chunks of flushed memtables.
    fn reserve(&self, class: usize) -> usize {
        if class >= RESERVED_CLASSES {
            return 0;
        }
        // One chunk of each reserved class adds up to less than twice the largest.
        let fitting = self.limit_bytes / (2 * RESERVED_BYTES_MAX);
        fitting.div_ceil(4).min(self.allocations).min(RESERVE_CHUNKS_MAX)
    }

    fn next_step(&self) -> Option<Step> {
        if !self.returned.is_empty() {
            return Some(Step::Recycle);
        }
        let count = |class: usize| self.ready[class].len();
        let short = (0..CLASSES).filter(|&class| count(class) < self.reserve(class));
        let neediest = short.min_by_key(|&class| count(class));
        if self.ready_bytes() + neediest.map_or(0, chunk_bytes) <= self.allowed_bytes() {
            return neediest.map(Step::Map);
        }
        let with_surplus = (0..CLASSES).filter(|&class| count(class) > self.reserve(class));
        with_surplus.max_by_key(|&class| count(class) * chunk_bytes(class)).map(Step::Unmap)
    }
}

impl PagePool {
    const fn new() -> PagePool {
        let ready = [const { Vec::new() }; CLASSES];
        let state = State { ready, returned: Vec::new(), limit_bytes: 0, allocations: 0, was_used: false };
        PagePool { is_served: AtomicBool::new(false), state: Mutex::new(state), has_work: Condvar::new() }
    }

    /// Turns the pool on, and does its work on the calling thread until the process ends.
    pub fn serve(&self) -> ! {
        self.is_served.store(true, Relaxed);
        loop {
            drop(self.has_work.wait_while(self.lock(), |state| state.next_step().is_none()));
            self.step();
        }
    }

    /// Returns the memory that the pool holds, in bytes.
    pub fn bytes(&self) -> usize {
        let state = self.lock();
        state.ready_bytes() + state.returned_bytes()
    }

    /// Sets the most memory that the pool keeps ready, which is 0 at first. The pool's thread unmaps any excess.
    pub fn set_limit(&self, limit_bytes: usize) {
        self.update(|state| state.limit_bytes = limit_bytes);
    }

    /// Sets the limit to 0, and unmaps all chunks on the calling thread, for a caller that needs the memory at once.
    pub fn purge(&self) {
        drop(self.update(|state| {
            state.limit_bytes = 0;
            (std::mem::take(&mut state.ready), std::mem::take(&mut state.returned))
        }));
    }

    /// Empties the pool until the next allocation, if there was none since the previous call.
    pub fn release_if_idle(&self) {
        self.update(|state| {
            if !std::mem::take(&mut state.was_used) {
                state.allocations = 0;
            }
        });
    }

    /// Returns `bytes` of zeroed memory. Returns `None` if the pool is off, has no such class, or cannot map memory.
    pub(crate) fn allocate(&self, bytes: usize) -> Option<Chunk> {
        let class = self.served_class(bytes)?;
        let ready = self.update(|state| {
            state.allocations = state.allocations.saturating_add(1);
            state.was_used = true;
            state.ready[class].pop()
        });
        Some(Chunk { map: ready.or_else(|| MmapMut::map_anon(bytes).ok())?, is_reusable: true })
    }

    /// Passes `chunk` to the pool's thread, or unmaps it if there is no such thread or it is far behind.
    pub(crate) fn free(&self, chunk: Chunk) {
        if !self.is_served.load(Relaxed) {
            return;
        }
        let refused = self.update(|state| {
            if state.returned_bytes() >= RETURNED_BYTES_MAX {
                return Some(chunk);
            }
            state.returned.push(chunk);
            None
        });
        drop(refused);
    }

    fn served_class(&self, bytes: usize) -> Option<usize> {
        if self.is_served.load(Relaxed) { class_of(bytes) } else { None }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    /// Changes the state, and wakes the pool's thread if it then has work.
    fn update<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.lock();
        let result = change(&mut state);
        let has_work = state.next_step().is_some();
        drop(state);
        if has_work {
            self.has_work.notify_one();
        }
        result
    }

    /// Takes the next step. Returns false if there is none.
    fn step(&self) -> bool {
        let Some(step) = self.lock().next_step() else { return false };
        match step {
            Step::Recycle => self.recycle(),
            Step::Map(class) => match map_prefaulted(chunk_bytes(class)) {
                Some(map) => self.lock().ready[class].push(map),
                // The pool becomes idle, so that it tries again only after the next allocation.
                None => self.lock().allocations = 0,
            },
            Step::Unmap(class) => {
                let map = self.lock().ready[class].pop();
                drop(map);
            }
        }
        true
    }

    fn recycle(&self) {
        let mut state = self.lock();
        let Some(Chunk { mut map, is_reusable }) = state.returned.pop() else { return };
        let has_room = state.ready_bytes() + map.len() <= state.allowed_bytes();
        drop(state);
        if let Some(class) = class_of(map.len()).filter(|_| is_reusable && has_room) {
            map.fill(0);
            self.lock().ready[class].push(map);
        }
    }
}

fn map_prefaulted(bytes: usize) -> Option<MmapMut> {
    let mut map = MmapMut::map_anon(bytes).ok()?;
    // `MADV_POPULATE_WRITE` would hold the process's mapping lock, and so block each `mmap` of another thread. Since
    // Linux 6.4, a page fault locks only its own mapping.
    map.iter_mut().step_by(PAGE_BYTES).for_each(|byte| *byte = std::hint::black_box(0));
    Some(map)
}

#[cfg(test)]
#[cfg(not(miri))]
mod tests;
