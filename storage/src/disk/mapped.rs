//! Loads sections of immutable files into memory: as a private file mapping, or else as a copy on the heap.

#![expect(unsafe_code, reason = "maps table files")]

use crate::disk::files::OpenFile;
use crate::disk::{ALIGN, DiskBuf, Mapped};
use crate::error::DiskError;
use crate::util::page_pool::{CHUNK_BYTES_MIN, Chunk, PAGE_POOL};
use memmap2::{Advice, MmapMut, MmapOptions};
use std::mem::ManuallyDrop;
use std::ops::{Deref, Range};
use std::sync::atomic::{AtomicUsize, Ordering};

/// Maximum number of mapped sections in the process. Further sections are copied.
///
/// Linux limits the mappings of a process (`vm.max_map_count`, usually 65,530). At that limit, memory allocation and
/// thread creation fail too.
pub(super) const MAPPINGS_MAX: usize = 4096;

static MAPPINGS: AtomicUsize = AtomicUsize::new(0);

/// A private file mapping that counts toward the limit of the process.
///
/// It is writable only because loading then copies its pages. A shared page would follow another program's write to the
/// file after the verification, and a changed filter would report stored keys as absent.
#[derive(Debug)]
pub struct Mapping(ManuallyDrop<MmapMut>);

impl Mapping {
    fn new(map: MmapMut) -> Option<Mapping> {
        let mapping = Mapping(ManuallyDrop::new(map));
        (MAPPINGS.fetch_add(1, Ordering::Relaxed) < MAPPINGS_MAX).then_some(mapping)
    }
}

impl Deref for Mapping {
    type Target = MmapMut;
    fn deref(&self) -> &MmapMut {
        &self.0
    }
}

impl Drop for Mapping {
    fn drop(&mut self) {
        MAPPINGS.fetch_sub(1, Ordering::Relaxed);
        // SAFETY: The field is not used again.
        let map = unsafe { ManuallyDrop::take(&mut self.0) };
        if map.len() >= CHUNK_BYTES_MIN {
            // Unmapping takes time for each page, so the pool's thread does it.
            PAGE_POOL.free(Chunk { map, is_reusable: false });
        }
    }
}

/// A section of a file that is in memory.
#[derive(Debug)]
pub enum Section {
    /// A private mapping whose pages are loaded.
    Mapped(Mapping),
    /// A copy on the heap.
    Copied(Vec<u8>),
}

impl AsRef<[u8]> for Section {
    fn as_ref(&self) -> &[u8] {
        match self {
            Section::Mapped(map) => map,
            Section::Copied(bytes) => bytes,
        }
    }
}

/// Size of one `MADV_WILLNEED` request. The kernel reads at least this many bytes per request, regardless of the
/// device's readahead setting.
const PREFETCH_BYTES: usize = 128 << 10;

/// A file mapping whose pages have not been read yet.
pub struct UnloadedMap {
    map: Mapping,
}

impl UnloadedMap {
    /// Maps `range` of an immutable file. Returns `None` if the range is empty or out of bounds, if the process has
    /// mapped too many sections, or if `mmap` fails.
    pub fn map(file: &OpenFile, range: &Range<u64>) -> Option<UnloadedMap> {
        let map = Mapping::new(map_range(file, range)?)?;
        // Disable readahead on page faults, which could read megabytes of the surrounding data blocks. If the call
        // fails, the only cost is the extra reads.
        let _ = map.advise(Advice::Random);
        Some(UnloadedMap { map })
    }

    /// Returns the address and the length in bytes of the whole pages that cover the mapping.
    pub fn pages(&self) -> (*const u8, usize) {
        let start = self.map.as_ptr();
        let pages = whole_pages(start.addr()..start.addr() + self.map.len(), rustix::param::page_size());
        (start.with_addr(pages.start), pages.len())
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
        Some(self.assume_loaded())
    }

    /// Accepts a mapping whose pages are all private copies, as after `MADV_POPULATE_WRITE`. Like the heap, they need
    /// no lock, because the kernel never reads them from the file again.
    pub(super) fn assume_loaded(self) -> Section {
        Section::Mapped(self.map)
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

    /// Copies `range` to the heap with `pread`. Blocks the calling thread.
    pub fn load_copy(file: &OpenFile, range: Range<u64>) -> Result<Section, DiskError> {
        let size = file.size()?;
        if range.start > range.end || range.end > size {
            let got = size.saturating_sub(range.start);
            return Err(out_of_bounds(file, &range, got));
        }
        let bytes = if range.is_empty() { Vec::new() } else { copy_range(file, &range)? };
        Ok(Section::Copied(bytes))
    }

    /// Returns true if the bytes are a mapping of the file, and false if they are on the heap.
    #[cfg(test)]
    pub fn is_mapped(&self) -> bool {
        matches!(self, Section::Mapped(_))
    }

    /// Returns the bytes in a form that can be shared.
    pub fn into_mapped(self) -> Mapped {
        Mapped::new(self)
    }
}

/// Widens a range of addresses to whole pages. `madvise` refuses an address within a page.
pub(super) fn whole_pages(addresses: Range<usize>, page_bytes: usize) -> Range<usize> {
    addresses.start - addresses.start % page_bytes..addresses.end.next_multiple_of(page_bytes)
}

fn map_range(file: &OpenFile, range: &Range<u64>) -> Option<MmapMut> {
    let length = usize::try_from(range.end.checked_sub(range.start)?).ok()?;
    // Access to a page past the end of the file would raise `SIGBUS`.
    if length == 0 || range.end > file.size().ok()? {
        return None;
    }
    let mut options = MmapOptions::new();
    options.offset(range.start).len(length);
    // SAFETY: The range lies within the file, and ringkv never writes or truncates a file after mapping it. If another
    // program truncates it, this process dies from `SIGBUS`, and recovery detects the corruption on restart.
    unsafe { options.map_copy(&file.file) }.ok()
}

fn copy_range(file: &OpenFile, range: &Range<u64>) -> Result<Vec<u8>, DiskError> {
    // Read whole aligned blocks, because the file may be open with `O_DIRECT`.
    let from = range.start - range.start % ALIGN as u64;
    let skip = (range.start - from) as usize;
    let wanted = (range.end - from) as usize;
    let mut buf = DiskBuf::zeroed(wanted);
    let got = file.read_at(from, &mut buf)?;
    if got < wanted {
        return Err(out_of_bounds(file, range, got.saturating_sub(skip) as u64));
    }
    Ok(buf[skip..wanted].to_vec())
}

fn out_of_bounds(file: &OpenFile, range: &Range<u64>, got: u64) -> DiskError {
    let message =
        format!("section {}..{} extends past the end of the file: only {got} bytes exist", range.start, range.end);
    file.error("map", std::io::Error::new(std::io::ErrorKind::UnexpectedEof, message))
}
