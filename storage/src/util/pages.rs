//! Memory in large pages, and what the processor is told ahead of its use.

use crate::throttle::yield_budget::YieldBudget;
use memmap2::{Advice, MmapMut};
use std::cell::{Cell, RefCell};
use std::ops::Range;
use zerocopy::{FromBytes, IntoBytes};

/// From here on memory is mapped by itself: one huge page of the machines we know.
const MAP_BYTES_MIN: usize = 2 << 20;

/// Bytes that are cleared in one slice.
const CLEAR_CHUNK_BYTES: usize = 512 << 10;

/// Zeroed memory that keeps its size.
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
        let bytes = words * size_of::<u64>();
        if bytes < MAP_BYTES_MIN || cfg!(miri) {
            return Pages::Heap(vec![0; words]);
        }
        match MmapMut::map_anon(bytes) {
            Ok(map) => {
                // First touches in small pages are what makes the slowest puts slow; refused is only slower.
                drop(map.advise(Advice::HugePage));
                Pages::Mapped(map)
            }
            Err(_) => Pages::Heap(vec![0; words]),
        }
    }

    /// Has the system give memory for some words that have none. Nothing is read or written.
    pub fn populate(&self, words: Range<usize>) {
        if let Pages::Mapped(map) = self {
            let (from, count) = (words.start * size_of::<u64>(), words.len() * size_of::<u64>());
            // Where the system cannot, it gives memory when it is written.
            drop(map.advise_range(Advice::PopulateWrite, from, count));
        }
    }

    pub fn words(&self) -> &[u64] {
        match self {
            Pages::Heap(words) => words,
            Pages::Mapped(map) => <[u64]>::ref_from_bytes(map).expect("a mapping is aligned, and whole words long"),
        }
    }

    pub fn words_mut(&mut self) -> &mut [u64] {
        match self {
            Pages::Heap(words) => words,
            Pages::Mapped(map) => <[u64]>::mut_from_bytes(map).expect("a mapping is aligned, and whole words long"),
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

/// Mapped pages that are used again: what the system gives anew it clears at the first touch, and looks for a huge page meanwhile,
/// which takes up to milliseconds in the middle of somebody's write.
#[derive(Debug, Default)]
pub(crate) struct PagePool {
    spare: RefCell<Vec<Pages>>,
    spare_bytes: Cell<usize>,
    max_bytes: usize,
}

impl PagePool {
    /// That keeps what nobody uses while it is at most so many bytes with what is used.
    pub fn new(max_bytes: usize) -> PagePool {
        PagePool { max_bytes, ..PagePool::default() }
    }

    /// Bytes that nobody uses.
    pub fn spare_bytes(&self) -> usize {
        self.spare_bytes.get()
    }

    /// Zeroed pages of so many words.
    pub fn take(&self, words: usize) -> Pages {
        let mut spare = self.spare.borrow_mut();
        let Some(at) = spare.iter().position(|pages| pages.words().len() == words) else { return Pages::zeroed(words) };
        let pages = spare.swap_remove(at);
        self.spare_bytes.set(self.spare_bytes.get() - pages.bytes().len());
        pages
    }

    /// Takes pages that nobody needs any more, and clears them slice by slice; those beyond the limit go back to the system.
    /// `used_bytes` are in use elsewhere.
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

/// Bytes that the processor stores past its caches at once.
const STREAMED_BYTES: usize = 16;

/// Copies to the front of memory that is not looked at soon, past the caches, which would have to read what is there first. Up to 15 bytes
/// behind the copy become zeros.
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
    // SAFETY: every x86-64 has it. Who hears of these bytes from this thread finds them so.
    unsafe {
        std::arch::x86_64::_mm_sfence();
    }
}

#[inline]
fn store_non_temporal(word: &[u8; STREAMED_BYTES], target: &mut [u8; STREAMED_BYTES]) {
    #[cfg(all(target_arch = "x86_64", not(miri)))]
    if target.as_ptr().addr().is_multiple_of(STREAMED_BYTES) {
        use std::arch::x86_64::{_mm_loadu_si128, _mm_stream_si128};
        // SAFETY: both references vouch for their 16 bytes, and the place is aligned.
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
