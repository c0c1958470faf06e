//! Loads sections of immutable files into memory: as a locked file mapping, or as a copy if `mlock` fails.

use crate::disk::files::OpenFile;
use crate::disk::{ALIGN, Mapped};
use crate::error::DiskError;
use memmap2::{Advice, Mmap, MmapMut, MmapOptions};
use std::ops::Range;

/// A section of a file that is in memory but not yet verified. Only [`Section::verify`] gives access to the bytes.
#[derive(Debug)]
pub struct Section {
    bytes: Pages,
    path: String,
    offset: u64,
}

#[derive(Debug)]
struct Pages {
    map: Option<Mmap>,
    skip: usize,
    length: usize,
    locked: bool,
}

impl AsRef<[u8]> for Pages {
    fn as_ref(&self) -> &[u8] {
        self.map.as_deref().map_or(&[], |map| &map[self.skip..self.skip + self.length])
    }
}

/// Size of one `MADV_WILLNEED` request. The kernel reads at least this many bytes per request, regardless of the
/// device's readahead setting.
const PREFETCH_BYTES: usize = 128 << 10;

/// A file mapping whose pages have not been read yet.
pub struct UnloadedMap {
    map: Mmap,
    path: String,
    offset: u64,
}

impl UnloadedMap {
    /// Maps `range` of an immutable file. Returns `None` if the range is empty or out of bounds, or if `mmap` fails.
    pub fn map(file: &OpenFile, range: &Range<u64>) -> Option<UnloadedMap> {
        let map = map_range(file, range)?;
        // Disable readahead on page faults, which could read megabytes of the surrounding data blocks. If the call
        // fails, the only cost is the extra reads.
        let _ = map.advise(Advice::Random);
        Some(UnloadedMap { map, path: file.path.clone(), offset: range.start })
    }

    /// Returns the address and the length in bytes of the whole pages that cover the mapping.
    pub fn pages(&self) -> (*const u8, usize) {
        let skip = self.map.as_ptr().addr() % ALIGN;
        (self.map.as_ptr().wrapping_sub(skip), (skip + self.map.len()).next_multiple_of(ALIGN))
    }

    /// Splits [`UnloadedMap::pages`] into chunks of at most 128 KiB, one per `MADV_WILLNEED` request.
    pub fn prefetch_chunks(&self) -> impl Iterator<Item = (*const u8, usize)> + use<> {
        let (start, bytes) = self.pages();
        let part = move |from: usize| (start.wrapping_add(from), PREFETCH_BYTES.min(bytes - from));
        (0..bytes).step_by(PREFETCH_BYTES).map(part)
    }

    /// Asks the kernel to start reading the pages.
    fn prefetch(self) -> UnloadedMap {
        let parts = (0..self.map.len()).step_by(PREFETCH_BYTES);
        // If the call fails, `mlock` reads the pages one at a time.
        parts.for_each(|at| drop(self.map.advise_range(Advice::WillNeed, at, PREFETCH_BYTES.min(self.map.len() - at))));
        self
    }

    /// Locks the pages in memory, reading any that are missing. Returns `None` if that is not permitted or a read
    /// fails.
    pub fn lock(self) -> Option<Section> {
        self.map.lock().ok()?;
        let length = self.map.len();
        let bytes = Pages { map: Some(self.map), skip: 0, length, locked: true };
        Some(Section { bytes, path: self.path, offset: self.offset })
    }
}

impl Section {
    /// Loads `range` of an immutable file into memory. Blocks the calling thread.
    ///
    /// The preferred method is a file mapping locked with `mlock`. Locking reads all pages and reports a disk failure
    /// as an error, whereas access to an unlocked page would raise `SIGBUS`. It also prevents a page from being evicted
    /// and reread after verification. If locking fails, for example because of `RLIMIT_MEMLOCK`, this falls back to
    /// [`Section::load_copy`].
    pub fn load(file: &OpenFile, range: Range<u64>) -> Result<Section, DiskError> {
        UnloadedMap::map(file, &range)
            .and_then(|unloaded| unloaded.prefetch().lock())
            .map_or_else(|| Section::load_copy(file, range), Ok)
    }

    /// Copies `range` into a read-only anonymous mapping with `pread`. Blocks the calling thread.
    pub fn load_copy(file: &OpenFile, range: Range<u64>) -> Result<Section, DiskError> {
        let size = file.size()?;
        if range.start > range.end || range.end > size {
            let got = size.saturating_sub(range.start);
            return Err(out_of_bounds(file, &range, got));
        }
        let (path, offset) = (file.path.clone(), range.start);
        if range.is_empty() {
            let bytes = Pages { map: None, skip: 0, length: 0, locked: false };
            return Ok(Section { bytes, path, offset });
        }
        let bytes = copy_range(file, &range)?;
        Ok(Section { bytes, path, offset })
    }

    /// Returns true if the bytes are locked pages of the file, and false if they are a copy.
    pub fn is_locked(&self) -> bool {
        self.bytes.locked
    }

    /// Returns the bytes if `check` accepts them, and [`DiskError::Section`] otherwise.
    pub fn verify(self, check: &dyn Fn(&[u8]) -> bool) -> Result<Mapped, DiskError> {
        if check(self.bytes.as_ref()) {
            return Ok(Mapped::new(self.bytes));
        }
        Err(DiskError::Section { path: self.path, offset: self.offset, bytes: self.bytes.length as u64 })
    }
}

fn map_range(file: &OpenFile, range: &Range<u64>) -> Option<Mmap> {
    let length = usize::try_from(range.end.checked_sub(range.start)?).ok()?;
    // Access to a page past the end of the file would raise `SIGBUS`.
    if length == 0 || range.end > file.size().ok()? {
        return None;
    }
    let mut options = MmapOptions::new();
    options.offset(range.start).len(length);
    // SAFETY: The range lies within the file, and ringkv never writes or truncates a file after mapping it. If another
    // program truncates it, this process dies from `SIGBUS`, and recovery detects the corruption on restart.
    unsafe { options.map(&file.file) }.ok()
}

fn copy_range(file: &OpenFile, range: &Range<u64>) -> Result<Pages, DiskError> {
    // Read whole aligned blocks, because the file may be open with `O_DIRECT`.
    let from = range.start - range.start % ALIGN as u64;
    let skip = (range.start - from) as usize;
    let wanted = (range.end - from) as usize;
    let mut map = MmapMut::map_anon(wanted.next_multiple_of(ALIGN)).map_err(|e| file.error("map", e))?;
    let got = file.read_at(from, &mut map)?;
    if got < wanted {
        return Err(out_of_bounds(file, range, got.saturating_sub(skip) as u64));
    }
    let map = map.make_read_only().map_err(|e| file.error("map", e))?;
    Ok(Pages { map: Some(map), skip, length: wanted - skip, locked: false })
}

fn out_of_bounds(file: &OpenFile, range: &Range<u64>, got: u64) -> DiskError {
    let message =
        format!("section {}..{} extends past the end of the file: only {got} bytes exist", range.start, range.end);
    file.error("map", std::io::Error::new(std::io::ErrorKind::UnexpectedEof, message))
}
