//! Large zeroed allocations backed by huge pages, a pool that reuses them, and a non-temporal copy.

#![cfg_attr(
    all(target_arch = "x86_64", not(miri)),
    expect(unsafe_code, reason = "non-temporal stores are CPU intrinsics")
)]

use crate::throttle::yield_budget::YieldBudget;
use memmap2::{Advice, MmapMut};
use std::cell::{Cell, RefCell};
use std::ops::Range;
use zerocopy::{FromBytes, IntoBytes};

/// Allocations of at least this size get their own memory mapping. It is the usual huge page size.
const MAP_BYTES_MIN: usize = 2 << 20;

/// Number of bytes that [`PagePool::recycle`] zeroes between yields.
const CLEAR_CHUNK_BYTES: usize = 512 << 10;

/// A fixed-size, initially zeroed allocation: on the heap if small, and an anonymous mapping if large.
#[derive(Debug)]
pub(crate) enum Pages {
    Heap(Vec<u64>),
    Mapped(MmapMut),
}

impl Default for Pages {
    fn default() -> Pages {
        Pages::Heap(Vec::new())
    }
}

impl Clone for Pages {
    fn clone(&self) -> Pages {
        let mut copy = Pages::zeroed(self.words().len());
        copy.words_mut().copy_from_slice(self.words());
        copy
    }
}

impl Pages {
    pub fn zeroed(words: usize) -> Pages {
        // Page faults on small pages dominate the tail latency of puts.
        Pages::with_advice(words, Advice::HugePage)
    }

    /// Like [`Pages::zeroed`], but only the 4 KiB pages that are written take memory.
    pub fn sparse(words: usize) -> Pages {
        Pages::with_advice(words, Advice::NoHugePage)
    }

    fn with_advice(words: usize, advice: Advice) -> Pages {
        let bytes = words * size_of::<u64>();
        if bytes < MAP_BYTES_MIN || cfg!(miri) {
            return Pages::Heap(vec![0; words]);
        }
        match MmapMut::map_anon(bytes) {
            Ok(map) => {
                // A kernel without huge pages refuses the advice, which is harmless.
                drop(map.advise(advice));
                Pages::Mapped(map)
            }
            Err(_) => Pages::Heap(vec![0; words]),
        }
    }

    /// Makes a sparse allocation use huge pages for the parts that are first written from now on.
    pub fn use_huge_pages(&self) {
        if let Pages::Mapped(map) = self {
            drop(map.advise(Advice::HugePage));
        }
    }

    /// Prefaults the range `words` without changing its contents. Does nothing for a heap allocation.
    pub fn populate(&self, words: Range<usize>) {
        if let Pages::Mapped(map) = self {
            let from = words.start * size_of::<u64>();
            let count = words.len() * size_of::<u64>();
            // Ignore failure: the kernel then allocates the memory on the first write.
            drop(map.advise_range(Advice::PopulateWrite, from, count));
        }
    }

    pub fn words(&self) -> &[u64] {
        match self {
            Pages::Heap(words) => words,
            Pages::Mapped(map) => <[u64]>::ref_from_bytes(map).expect("mapping is word-aligned and word-sized"),
        }
    }

    pub fn words_mut(&mut self) -> &mut [u64] {
        match self {
            Pages::Heap(words) => words,
            Pages::Mapped(map) => <[u64]>::mut_from_bytes(map).expect("mapping is word-aligned and word-sized"),
        }
    }

    pub fn bytes(&self) -> &[u8] {
        match self {
            Pages::Heap(words) => words.as_bytes(),
            Pages::Mapped(map) => map,
        }
    }

    pub fn bytes_mut(&mut self) -> &mut [u8] {
        match self {
            Pages::Heap(words) => words.as_mut_bytes(),
            Pages::Mapped(map) => map,
        }
    }
}

/// A pool of memory mappings for reuse.
///
/// On the first touch of a new mapping, the kernel must find and zero a huge page, which can stall a write for
/// milliseconds. A reused mapping avoids that stall.
#[derive(Debug, Default)]
pub(crate) struct PagePool {
    spare: RefCell<Vec<Pages>>,
    spare_bytes: Cell<usize>,
    max_bytes: usize,
}

impl PagePool {
    /// Creates a pool that retains mappings only while spare plus in-use memory is at most `max_bytes`.
    pub fn new(max_bytes: usize) -> PagePool {
        PagePool { max_bytes, ..PagePool::default() }
    }

    /// Returns the size in bytes of the mappings that the pool holds.
    pub fn spare_bytes(&self) -> usize {
        self.spare_bytes.get()
    }

    /// Returns `words` zeroed words, from the pool if it has a mapping of exactly that size.
    pub fn take(&self, words: usize) -> Pages {
        let mut spare = self.spare.borrow_mut();
        let Some(at) = spare.iter().position(|pages| pages.words().len() == words) else { return Pages::zeroed(words) };
        let pages = spare.swap_remove(at);
        self.spare_bytes.set(self.spare_bytes.get() - pages.bytes().len());
        pages
    }

    /// Frees spare mappings while they and `used_bytes` exceed the limit. Large values, which take no mapping from the
    /// pool, would otherwise add to a full pool.
    #[inline]
    pub fn trim(&self, used_bytes: usize) {
        while used_bytes + self.spare_bytes.get() > self.max_bytes {
            let Some(pages) = self.spare.borrow_mut().pop() else { return };
            self.spare_bytes.set(self.spare_bytes.get() - pages.bytes().len());
        }
    }

    /// Zeroes `pages` incrementally and adds them to the pool. `used_bytes` is the memory in use outside the pool.
    ///
    /// Heap allocations, and mappings that would exceed the limit, are freed instead.
    pub async fn recycle(&self, mut pages: Pages, used_bytes: usize, yielder: &mut YieldBudget) {
        let all = used_bytes + self.spare_bytes.get() + pages.bytes().len();
        if matches!(pages, Pages::Heap(_)) || all > self.max_bytes {
            drop(pages);
            return yielder.yield_now().await;
        }
        self.spare_bytes.set(self.spare_bytes.get() + pages.bytes().len());
        for part in pages.bytes_mut().chunks_mut(CLEAR_CHUNK_BYTES) {
            part.fill(0);
            yielder.yield_now().await;
        }
        self.spare.borrow_mut().push(pages);
    }
}

/// Size of one non-temporal store in bytes.
const STREAMED_BYTES: usize = 16;

/// Copies `from` to the start of `to` with non-temporal stores, for data that is not read again soon.
///
/// Bypassing the CPU caches avoids loading the old contents of `to`. The copy is padded with zeros to a multiple of 16
/// bytes, and `to` must be long enough for that padding.
pub(crate) fn copy_non_temporal(from: &[u8], to: &mut [u8]) {
    let (words, rest) = from.as_chunks::<STREAMED_BYTES>();
    let (targets, _) = to.as_chunks_mut::<STREAMED_BYTES>();
    let mut last = [0; STREAMED_BYTES];
    last[..rest.len()].copy_from_slice(rest);
    let last = (!rest.is_empty()).then_some(&last);
    let targets = &mut targets[..words.len() + last.iter().len()];
    for (word, target) in words.iter().chain(last).zip(targets) {
        store_non_temporal(word, target);
    }
    #[cfg(all(target_arch = "x86_64", not(miri)))]
    // SAFETY: Every x86-64 CPU has SSE. The fence orders the non-temporal stores before any later store that publishes
    // the bytes to another thread.
    unsafe {
        std::arch::x86_64::_mm_sfence();
    }
}

#[inline]
fn store_non_temporal(word: &[u8; STREAMED_BYTES], target: &mut [u8; STREAMED_BYTES]) {
    #[cfg(all(target_arch = "x86_64", not(miri)))]
    if target.as_ptr().addr().is_multiple_of(STREAMED_BYTES) {
        use std::arch::x86_64::{_mm_loadu_si128, _mm_stream_si128};
        // SAFETY: Both references are valid for 16 bytes, and `target` is 16-byte aligned.
        return unsafe { _mm_stream_si128(target.as_mut_ptr().cast(), _mm_loadu_si128(word.as_ptr().cast())) };
    }
    *target = *word;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn non_temporal_copy_is_correct_at_any_alignment() {
        let from: Vec<u8> = (1..=100).collect();
        for (len, at) in (0..=80).flat_map(|len| [0, 1, 16].map(|at| (len, at))) {
            let mut to = [255; 100];
            copy_non_temporal(&from[at..at + len], &mut to[at..]);
            assert_eq!(to[at..at + len], from[at..at + len], "{len} bytes at {at}");
            assert!(
                to[..at].iter().chain(&to[at + len.next_multiple_of(16)..]).all(|byte| *byte == 255),
                "{len} at {at}"
            );
        }
    }
}
