//! A fixed array of atomic 64-bit words, which one thread can write while other threads read it.

#![expect(unsafe_code, reason = "gives atomic and plain access to the same memory")]

use crate::util::pages::Pages;
use std::ops::Range;
use std::ptr::NonNull;
use std::sync::atomic::AtomicU64;

/// An array of atomic words at a stable address, with unsafe byte access to ranges that are not being raced on.
pub(crate) struct AtomicWords {
    /// Owns the memory. While `self` lives, the contents are accessed only through `start`.
    pages: Pages,
    start: NonNull<AtomicU64>,
    count: usize,
}

// SAFETY: All access is atomic, or goes through `bytes` and `bytes_mut`, whose callers guarantee that there is no data
// race.
unsafe impl Send for AtomicWords {}
// SAFETY: The argument for `Send` applies here too.
unsafe impl Sync for AtomicWords {}

impl AtomicWords {
    /// Takes ownership of `pages`, keeping their contents.
    pub fn new(mut pages: Pages) -> AtomicWords {
        let words = pages.words_mut();
        let start = NonNull::from(&mut *words).cast();
        let count = words.len();
        AtomicWords { pages, start, count }
    }

    /// Returns all words.
    #[inline]
    pub fn words(&self) -> &[AtomicU64] {
        // SAFETY: The pages hold `count` aligned, initialized words, and their memory is neither moved nor freed while
        // `self` lives. `AtomicU64` has the same layout as `u64`, and the pages are reachable only through `self`.
        unsafe { std::slice::from_raw_parts(self.start.as_ptr(), self.count) }
    }

    /// Returns `bytes` bytes starting at word index `word`.
    ///
    /// # Safety
    /// No thread may write these words while the result lives. All earlier writes to them must happen before this call.
    ///
    /// # Panics
    /// If the range is out of bounds.
    #[inline]
    pub unsafe fn bytes(&self, word: usize, bytes: usize) -> &[u8] {
        let words = &self.words()[word..word + bytes.div_ceil(size_of::<u64>())];
        // SAFETY: `words` covers `bytes` initialized bytes, and the caller guarantees that they do not change.
        unsafe { std::slice::from_raw_parts(words.as_ptr().cast(), bytes) }
    }

    /// Returns `bytes` mutable bytes starting at word index `word`.
    ///
    /// # Safety
    /// No other code may read or write these words while the result lives.
    ///
    /// # Panics
    /// If the range is out of bounds.
    #[inline]
    #[expect(clippy::mut_from_ref, reason = "interior mutability; the caller guarantees exclusive access")]
    pub unsafe fn bytes_mut(&self, word: usize, bytes: usize) -> &mut [u8] {
        let words = &self.words()[word..word + bytes.div_ceil(size_of::<u64>())];
        // SAFETY: `words` covers `bytes` initialized bytes inside `UnsafeCell`s, and the caller guarantees exclusive
        // access.
        unsafe { std::slice::from_raw_parts_mut(words.as_ptr().cast_mut().cast(), bytes) }
    }

    /// Prefaults the range `words`, so that a later write takes no page fault. Other threads may use it meanwhile.
    ///
    /// This is best effort. If it fails, the kernel allocates the memory on the first write.
    pub fn populate(&self, words: Range<usize>) {
        self.pages.populate(words);
    }

    /// See [`Pages::use_huge_pages`].
    pub fn use_huge_pages(&self) {
        self.pages.use_huge_pages();
    }

    /// Returns the underlying pages for reuse.
    pub fn into_pages(self) -> Pages {
        self.pages
    }
}
