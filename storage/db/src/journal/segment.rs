//! Journal segment files: creation, recycling and memory mapping.

#![expect(unsafe_code, reason = "the writer appends to a shared file mapping")]

use super::header::{Activation, HEADER_BYTES, SegmentHeader};
use crate::lock;
use memmap2::{Advice, MmapRaw, UncheckedAdvice};
use ringkv_storage::disk::OpenMode;
use ringkv_storage::disk::files::{OpenFile, Root};
use ringkv_storage::disk::transient::retry;
use ringkv_storage::error::DiskError;
use std::io;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::yield_now;

/// The journal's directory, relative to the database's.
pub(super) const DIR: &str = "log";
const TEMP_SUFFIX: &str = ".new";
const PAGE_BYTES: usize = 4096;
/// Yield after preparing this many bytes. A writer on the same CPU could otherwise wait for milliseconds.
const YIELD_EVERY_BYTES: usize = 2 << 20;

/// Size of the writes that populate the page cache, and therefore of its folios if the file system supports large ones.
/// The disk writes a folio in one request, and syncing a frame needs one or two. Larger folios would slow down syncs,
/// because a store to one page makes the whole folio dirty.
const FOLIO_BYTES: u64 = 16 << 10;
static ZEROS: [u8; FOLIO_BYTES as usize] = [0; FOLIO_BYTES as usize];

/// Returns the path of segment `number`.
pub(super) fn path(number: u64) -> String {
    format!("{DIR}/{number:016x}.wal")
}

/// Returns the temporary path under which segment `number` is created.
pub(super) fn temp_path(number: u64) -> String {
    path(number) + TEMP_SUFFIX
}

/// Parses a file name in [`DIR`] into its number and whether it has its final name. Returns `None` for other files.
pub(super) fn parse_file_name(name: &str) -> Option<(u64, bool)> {
    let finished = name.strip_suffix(TEMP_SUFFIX);
    let digits = finished.unwrap_or(name).strip_suffix(".wal")?;
    let lower = digits.len() == 16 && digits.bytes().all(|b| b.is_ascii_digit() || (b'a'..=b'f').contains(&b));
    let number = u64::from_str_radix(digits, 16).ok().filter(|number| lower && *number > 0)?;
    Some((number, finished.is_none()))
}

/// An open, memory-mapped segment.
///
/// All its blocks are durably reserved before it is mapped, and the file is truncated only on close, after the last
/// store. A store therefore never hits a full disk or the end of the file, which would raise SIGBUS.
pub(crate) struct Segment {
    pub path: String,
    pub number: u64,
    pub salt: u32,
    map: MmapRaw,
    root: Root,
    /// `None` after [`Segment::close_file`].
    file: Mutex<Option<Arc<OpenFile>>>,
    /// End offset of the frames. Only the writer advances it.
    pub end: AtomicUsize,
    /// Bytes before this offset are durable. It is advanced under the sync lock.
    pub synced: AtomicUsize,
    /// Number of syncs of this segment's frames.
    pub syncs: AtomicUsize,
    /// Whether the blocks have been written, not only reserved. See [`JournalState::prepare`](super::JournalState).
    pub blocks_written: AtomicBool,
    /// Pages before this offset are mapped in. Stores may have faulted in more.
    prefaulted: AtomicUsize,
}

/// The function that makes a byte range of a segment durable. Tests replace it to observe or fail syncs.
pub(crate) type SyncPages = Box<dyn Fn(&Segment, Range<usize>) -> io::Result<()> + Send + Sync>;

impl Segment {
    fn from_parts(root: &Root, file: OpenFile, map: MmapRaw, number: u64, salt: u32, is_written: bool) -> Segment {
        Segment {
            path: file.path.clone(),
            number,
            salt,
            map,
            root: root.clone(),
            file: Mutex::new(Some(Arc::new(file))),
            end: AtomicUsize::new(HEADER_BYTES),
            synced: AtomicUsize::new(0),
            syncs: AtomicUsize::new(0),
            blocks_written: AtomicBool::new(is_written),
            prefaulted: AtomicUsize::new(0),
        }
    }

    /// Closes the descriptor of a full segment, so that a long journal does not hold one per segment.
    ///
    /// No sync error is lost: syncs go through the mapping, which keeps the kernel's open file alive.
    pub fn close_file(&self) {
        lock(&self.file).take();
    }

    /// Returns the descriptor, or a temporary one after [`Segment::close_file`].
    fn file(&self) -> Result<Arc<OpenFile>, DiskError> {
        let open = lock(&self.file).clone();
        open.map_or_else(|| self.root.open_file(&self.path, OpenMode::Write).map(Arc::new), Ok)
    }

    /// Creates segment `number` with a size of `bytes`, and syncs it and its name. On error the file is removed.
    ///
    /// The blocks are reserved but not written, because writing zeros would double the journal's disk traffic.
    pub fn create(root: &Root, number: u64, salt: u32, bytes: u64) -> Result<Segment, DiskError> {
        let unfinished = temp_path(number);
        let result = Segment::create_at(root, &unfinished, number, salt, bytes);
        if result.is_err() {
            // The file has one of these two names. If the removal fails too, the next open removes it.
            let _ = root.remove(&unfinished);
            let _ = root.remove(&path(number));
        }
        result
    }

    fn create_at(root: &Root, unfinished: &str, number: u64, salt: u32, bytes: u64) -> Result<Segment, DiskError> {
        let file = root.open_file(unfinished, OpenMode::Create)?;
        file.reserve(bytes)?;
        file.set_size(bytes)?;
        file.write_at(0, &SegmentHeader { number, salt, activation: None }.encode())?;
        file.sync()?;
        let map = map(&file)?;
        Segment::rename_into_place(root, file, map, number, salt, false)
    }

    /// Turns this released segment into the prepared segment `number`. On error the file is removed.
    pub fn recycle(self, root: &Root, number: u64, salt: u32) -> Result<Segment, DiskError> {
        let old = self.path.clone();
        let result = self.try_recycle(root, number, salt);
        if result.is_err() {
            // The file has one of these two names. If the removal fails too, the next open removes it.
            let _ = root.remove(&old);
            let _ = root.remove(&path(number));
        }
        result
    }

    fn try_recycle(self, root: &Root, number: u64, salt: u32) -> Result<Segment, DiskError> {
        assert_ne!(salt, self.salt, "reusing the salt would keep the old frames valid");
        // Invalidate the old records durably before the rename, so that they cannot pass as the new segment's.
        let file = root.open_file(&self.path, OpenMode::Write)?;
        file.write_at(0, &SegmentHeader { number, salt, activation: None }.encode())?;
        self.sync_pages(0..HEADER_BYTES).map_err(|e| file.error("sync", e))?;
        let holds_frames = self.end.load(Ordering::Relaxed) > HEADER_BYTES;
        if holds_frames {
            // The old frames fail their checksums. But their values are untrusted input and could contain forged
            // frames, each with a 1 in 2^32 chance of matching the new salt.
            write_zeros(&file, self.map.len() as u64)?;
        }
        // If the old frames were not all synced, some blocks are still unwritten. Writing them is not worth the I/O.
        Segment::rename_into_place(root, file, self.map, number, salt, holds_frames)
    }

    /// Zeroes the frames of a released segment without disk writes, if the file system supports that.
    ///
    /// Otherwise a system-wide `sync` would write these dirty pages, and stall this process and the disk meanwhile.
    pub fn discard_frames(&self) -> Result<(), DiskError> {
        let file = self.file()?;
        if file.zero_range(PAGE_BYTES as u64, (self.bytes() - PAGE_BYTES) as u64)? {
            write_zeros(&file, PAGE_BYTES as u64)?;
            self.end.store(HEADER_BYTES, Ordering::Relaxed);
        }
        Ok(())
    }

    fn rename_into_place(
        root: &Root,
        mut file: OpenFile,
        map: MmapRaw,
        number: u64,
        salt: u32,
        is_written: bool,
    ) -> Result<Segment, DiskError> {
        let path = path(number);
        root.rename(&file.path, &path)?;
        root.sync_dir(DIR)?;
        file.path = path;
        Ok(Segment::from_parts(root, file, map, number, salt, is_written))
    }

    /// Extends this unused segment to at least `bytes` and maps it again. On error its size is unchanged.
    pub fn grown(&self, root: &Root, bytes: u64) -> Result<Segment, DiskError> {
        let file = root.open_file(&self.path, OpenMode::Write)?;
        file.allocate(bytes.next_multiple_of(4096))?;
        let map = map(&file)?;
        Ok(Segment::from_parts(root, file, map, self.number, self.salt, false))
    }

    /// Populates the page cache of an unused segment with small folios, which suit frequent syncs, and prefaults it.
    pub fn populate(&self) -> Result<(), DiskError> {
        if !self.blocks_written.load(Ordering::Relaxed) {
            write_zeros(&*self.file()?, self.map.len() as u64)?;
        }
        self.prefault(self.bytes())
    }

    /// Leaves the population of an unused segment to [`Segment::prefault`]. Returns false if that is not possible.
    ///
    /// The kernel then chooses large folios. They take the least CPU, but a sync has to write whole folios.
    pub fn defer_populate(&self) -> bool {
        !self.blocks_written.load(Ordering::Relaxed) && self.map.advise(Advice::Normal).is_ok()
    }

    /// Prefaults the pages before `end` for writing, because a page fault in an append can wait for file-system
    /// writeback.
    ///
    /// This is only an optimization. If the kernel does not support it, appends take the faults.
    ///
    /// # Errors
    /// If a page cannot be provided. A store to that page would kill the process with SIGBUS.
    pub fn prefault(&self, end: usize) -> Result<(), DiskError> {
        let end = end.min(self.bytes()).next_multiple_of(PAGE_BYTES);
        let mut at = self.prefaulted.load(Ordering::Relaxed);
        while at < end {
            let step = YIELD_EVERY_BYTES.min(end - at);
            match self.map.advise_range(Advice::PopulateWrite, at, step) {
                Ok(()) => yield_now(),
                Err(e) if matches!(e.raw_os_error(), Some(libc::EFAULT | libc::EHWPOISON)) => {
                    return Err(DiskError::io(&self.path, "prefault", e));
                }
                Err(e) => tracing::debug!(path = self.path, error = %e, "cannot prefault segment pages"),
            }
            at += step;
            self.prefaulted.fetch_max(at, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Returns whether any page has been mapped in since the last [`Segment::unmap_pages`].
    pub fn is_prefaulted(&self) -> bool {
        self.prefaulted.load(Ordering::Relaxed) > 0
    }

    /// Removes the pages of a full segment from the mapping.
    ///
    /// Before the kernel writes back a mapped page, it interrupts every CPU that runs this process (TLB shootdown).
    pub fn unmap_pages(&self) {
        if self.prefaulted.swap(0, Ordering::Relaxed) > 0 {
            // SAFETY: the mapping is shared, so the pages keep their contents, and the next access faults them in.
            let result = unsafe { self.map.unchecked_advise(UncheckedAdvice::DontNeed) };
            result.unwrap_or_else(|error| tracing::debug!(path = self.path, %error, "cannot unmap segment pages"));
        }
    }

    /// Truncates the file after its last frame, as recovery would, and returns its size. No store may follow.
    pub fn truncate(&self) -> Result<u64, DiskError> {
        let bytes = self.end.load(Ordering::Acquire).next_multiple_of(PAGE_BYTES) as u64;
        self.file()?.set_size(bytes)?;
        Ok(bytes)
    }

    /// Writes `frame` at offset `at` with `pwrite`.
    ///
    /// This dirties no page through the mapping, so the next sync need not write-protect any, which would interrupt
    /// every CPU that runs this process.
    fn write(&self, at: usize, frame: &[u8]) -> Result<(), DiskError> {
        assert!(at + frame.len() <= self.bytes(), "write exceeds the segment");
        self.file()?.write_at(at as u64, frame)
    }

    /// Checks that the segment's path under `root` still leads to its file, or to any file if it is closed.
    pub fn check_path(&self, root: &Root) -> Result<(), DiskError> {
        let open = lock(&self.file).clone();
        root.check_path(&self.path, open.as_ref().map(|open| &open.file))
    }

    /// Returns the file size.
    pub fn bytes(&self) -> usize {
        self.map.len()
    }

    /// Syncs only `range`, with `msync`. An `fdatasync` would also write all the zeroed, dirty pages after it.
    pub fn sync_pages(&self, range: Range<usize>) -> io::Result<()> {
        retry(|| self.map.flush_range(range.start, range.len()))
    }
}

/// Writes zeros from the end of the header up to offset `bytes`, which populates the page cache one folio at a time.
fn write_zeros(file: &OpenFile, bytes: u64) -> Result<(), DiskError> {
    let mut at = HEADER_BYTES as u64;
    while at < bytes {
        let end = (at + 1).next_multiple_of(FOLIO_BYTES).min(bytes);
        file.write_at(at, &ZEROS[..(end - at) as usize])?;
        at = end;
        if at.is_multiple_of(YIELD_EVERY_BYTES as u64) {
            yield_now();
        }
    }
    Ok(())
}

/// Syncs only the header, and not the old records after it, which the kernel may never have written.
pub(super) fn sync_header(file: &OpenFile) -> Result<(), DiskError> {
    let map = MmapRaw::map_raw(&file.file).map_err(|e| file.error("map", e))?;
    retry(|| map.flush_range(0, HEADER_BYTES)).map_err(|e| file.error("sync", e))
}

/// Maps the whole segment file.
fn map(file: &OpenFile) -> Result<MmapRaw, DiskError> {
    let map = MmapRaw::map_raw(&file.file).map_err(|e| file.error("map", e))?;
    assert!(map.len() >= HEADER_BYTES, "segment is smaller than its header");
    // Prevent large folios, because the kernel syncs and write-protects a folio as a whole.
    drop(map.advise(Advice::Random));
    Ok(map)
}

/// Exclusive write access to a segment. Each segment has at most one.
pub(super) struct SegmentWriter {
    pub segment: Arc<Segment>,
    /// Offset of the next frame.
    pub offset: usize,
}

impl SegmentWriter {
    /// Activates a prepared segment. This must happen only once per segment.
    ///
    /// The header is written with a system call, because a process killed during a memory copy would leave it torn.
    pub fn activate(segment: Arc<Segment>, activation: Activation) -> Result<SegmentWriter, DiskError> {
        let header = SegmentHeader { number: segment.number, salt: segment.salt, activation: Some(activation) };
        segment.write(0, &header.encode())?;
        // Stores will fault in pages from now on, so mark the segment as needing `unmap_pages` later.
        segment.prefaulted.fetch_max(PAGE_BYTES, Ordering::Relaxed);
        Ok(SegmentWriter { segment, offset: HEADER_BYTES })
    }

    /// Returns the number of free bytes.
    pub fn remaining(&self) -> usize {
        self.segment.bytes() - self.offset
    }

    /// Returns `range` of the mapping for writing.
    pub fn slice(&mut self, range: Range<usize>) -> &mut [u8] {
        assert!(range.start <= range.end && range.end <= self.segment.bytes(), "range exceeds the segment");
        // SAFETY: the range lies in the mapping, which lives as long as the segment that `self` holds. `activate`
        // receives each segment once, so this is its only `SegmentWriter`, and the slice borrows it mutably. No other
        // code in this process accesses these bytes: syncing and prefaulting only pass their address to the kernel. The
        // file is truncated only after the writer has no space left in it. Another process could write the file only by
        // ignoring the directory lock.
        unsafe { std::slice::from_raw_parts_mut(self.segment.map.as_mut_ptr().add(range.start), range.len()) }
    }

    /// Writes `frame` at the current offset without using the mapping. See [`Segment::write`].
    pub fn write(&mut self, frame: &[u8]) -> Result<(), DiskError> {
        self.segment.write(self.offset, frame)
    }

    /// Advances past a frame of `bytes` that was just written, and publishes the new end to syncing threads.
    pub fn advance(&mut self, bytes: usize) {
        self.offset += bytes;
        self.segment.end.store(self.offset, Ordering::Release);
    }
}
