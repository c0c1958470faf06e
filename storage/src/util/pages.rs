//! Large zeroed allocations, and a non-temporal copy.
//!
//! Only the embedded database gets huge pages. A node turns them off, and takes its memory from the page pool.

#![cfg_attr(
    all(target_arch = "x86_64", not(miri)),
    expect(unsafe_code, reason = "non-temporal stores are CPU intrinsics")
)]

use super::page_pool::{Chunk, PAGE_POOL};
use memmap2::{Advice, MmapMut};
use std::ops::Range;
use zerocopy::{FromBytes, IntoBytes};

/// The huge page size on x86-64, and on AArch64 with 4 KiB pages.
pub(crate) const HUGE_PAGE_BYTES: usize = 2 << 20;

/// A fixed-size, initially zeroed allocation: on the heap if small, and an anonymous mapping if large.
#[derive(Debug, Default)]
pub(crate) struct Pages(Backing);

#[derive(Debug)]
enum Backing {
    Heap(Vec<u64>),
    Mapped(Chunk),
}

impl Default for Backing {
    fn default() -> Backing {
        Backing::Heap(Vec::new())
    }
}

impl Drop for Pages {
    fn drop(&mut self) {
        if let Backing::Mapped(chunk) = std::mem::take(&mut self.0) {
            PAGE_POOL.free(chunk);
        }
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
    /// Allocates `words` words, from the page pool if it has chunks of that size.
    pub fn zeroed(words: usize) -> Pages {
        match PAGE_POOL.allocate(words * size_of::<u64>()) {
            Some(chunk) => Pages(Backing::Mapped(chunk)),
            // Page faults on small pages dominate the tail latency of puts.
            None => Pages::with_advice(words, Advice::HugePage),
        }
    }

    /// Like [`Pages::zeroed`], but only the small pages that are written take memory.
    pub fn sparse(words: usize) -> Pages {
        Pages::with_advice(words, Advice::NoHugePage)
    }

    fn with_advice(words: usize, advice: Advice) -> Pages {
        let bytes = words * size_of::<u64>();
        let is_large = bytes >= HUGE_PAGE_BYTES && !cfg!(miri);
        let Some(map) = is_large.then(|| MmapMut::map_anon(bytes).ok()).flatten() else {
            return Pages(Backing::Heap(vec![0; words]));
        };
        // A kernel without huge pages refuses the advice, which is harmless.
        drop(map.advise(advice));
        Pages(Backing::Mapped(Chunk { map, is_reusable: false }))
    }

    /// Makes a sparse allocation use huge pages for the parts that are first written from now on.
    pub fn use_huge_pages(&self) {
        if let Backing::Mapped(Chunk { map, .. }) = &self.0 {
            drop(map.advise(Advice::HugePage));
        }
    }

    /// Prefaults the range `words` without changing its contents. Does nothing for a heap allocation.
    pub fn populate(&self, words: Range<usize>) {
        if let Backing::Mapped(Chunk { map, .. }) = &self.0 {
            let from = words.start * size_of::<u64>();
            let count = words.len() * size_of::<u64>();
            // Ignore failure: the kernel then allocates the memory on the first write.
            drop(map.advise_range(Advice::PopulateWrite, from, count));
        }
    }

    pub fn words(&self) -> &[u64] {
        match &self.0 {
            Backing::Heap(words) => words,
            Backing::Mapped(Chunk { map, .. }) => {
                <[u64]>::ref_from_bytes(map).expect("mapping is word-aligned and word-sized")
            }
        }
    }

    pub fn words_mut(&mut self) -> &mut [u64] {
        match &mut self.0 {
            Backing::Heap(words) => words,
            Backing::Mapped(Chunk { map, .. }) => {
                <[u64]>::mut_from_bytes(map).expect("mapping is word-aligned and word-sized")
            }
        }
    }

    pub fn bytes(&self) -> &[u8] {
        match &self.0 {
            Backing::Heap(words) => words.as_bytes(),
            Backing::Mapped(Chunk { map, .. }) => map,
        }
    }

    pub fn bytes_mut(&mut self) -> &mut [u8] {
        match &mut self.0 {
            Backing::Heap(words) => words.as_mut_bytes(),
            Backing::Mapped(Chunk { map, .. }) => map,
        }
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
