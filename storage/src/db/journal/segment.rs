//! Segment files: made, used again, mapped.

use super::header::{Activation, HEADER_BYTES, SegmentHeader};
use crate::db::background::yield_now;
use crate::disk::OpenMode;
use crate::disk::files::{OpenFile, Root};
use crate::error::DiskError;
use memmap2::{Advice, MmapRaw, UncheckedAdvice};
use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

/// The log's directory, below the database's.
pub(super) const DIR: &str = "log";
const TEMP_SUFFIX: &str = ".new";
const PAGE_BYTES: usize = 4096;
/// After so many bytes that were made ready, whoever waits for the processor may have it: a writer, for milliseconds otherwise.
const YIELD_EVERY_BYTES: usize = 2 << 20;

/// Pages of the cache that are written at once lie together in memory, where the file system can. The disk takes such a piece in one go, and a
/// sync of a frame needs one or two; but a store to one page of a piece has a sync write all of it.
const FOLIO_BYTES: u64 = 16 << 10;
static ZEROS: [u8; FOLIO_BYTES as usize] = [0; FOLIO_BYTES as usize];

/// Path of a segment.
pub(super) fn path(number: u64) -> String {
    format!("{DIR}/{number:016x}.wal")
}

/// Path of a file that is not a segment yet.
pub(super) fn temp_path(number: u64) -> String {
    path(number) + TEMP_SUFFIX
}

/// The number in a file's name below [`DIR`], and whether it is finished; none when the file is not ours.
pub(super) fn parse_file_name(name: &str) -> Option<(u64, bool)> {
    let finished = name.strip_suffix(TEMP_SUFFIX);
    let digits = finished.unwrap_or(name).strip_suffix(".wal")?;
    let lower = digits.len() == 16 && digits.bytes().all(|b| b.is_ascii_digit() || (b'a'..=b'f').contains(&b));
    let number = u64::from_str_radix(digits, 16).ok().filter(|number| lower && *number > 0)?;
    Some((number, finished.is_none()))
}

/// An open segment in memory. Every block of it is reserved, durably, before it is mapped, and its file is cut only when the log closes and
/// nobody will store to it any more: so no store to it meets a full disk or the file's end, which would be a SIGBUS.
pub(crate) struct Segment {
    pub path: String,
    pub number: u64,
    pub salt: u32,
    map: MmapRaw,
    file: OpenFile,
    /// Where its frames end; only the writer moves it.
    pub end: AtomicUsize,
    /// What lies before is durable; moved under the lock of syncing.
    pub synced: AtomicUsize,
    /// How often some of it was made durable.
    pub syncs: AtomicUsize,
    /// Its blocks were written before, not only reserved: see [`Shared::prepare`](super::Shared).
    pub blocks_written: AtomicBool,
    /// Its pages are in the mapping up to here, or further where stores have brought them in.
    prefaulted: AtomicUsize,
}

/// How bytes of a segment become durable; tests put a failing one here.
pub(crate) type SyncPages = Box<dyn Fn(&Segment, Range<usize>) -> io::Result<()> + Send + Sync>;

impl Segment {
    fn from_parts(file: OpenFile, map: MmapRaw, number: u64, salt: u32, is_written: bool) -> Segment {
        Segment {
            path: file.path.clone(),
            number,
            salt,
            map,
            file,
            end: AtomicUsize::new(HEADER_BYTES),
            synced: AtomicUsize::new(0),
            syncs: AtomicUsize::new(0),
            blocks_written: AtomicBool::new(is_written),
            prefaulted: AtomicUsize::new(0),
        }
    }

    /// Makes segment `number` of `bytes` zeros, durable with its name; they are reserved, and no more on the disk: that would be a second
    /// write of all that is logged. After an error nothing is left of it.
    pub fn create(root: &Root, number: u64, salt: u32, bytes: u64) -> Result<Segment, DiskError> {
        let unfinished = temp_path(number);
        let result = Segment::create_at(root, &unfinished, number, salt, bytes);
        if result.is_err() {
            // It has one of the two names. What cannot be removed either is removed at the next opening.
            let _ = root.remove(&unfinished);
            let _ = root.remove(&path(number));
        }
        result
    }

    fn create_at(root: &Root, unfinished: &str, number: u64, salt: u32, bytes: u64) -> Result<Segment, DiskError> {
        let file = root.open_file(unfinished, OpenMode::Create)?;
        file.reserve(bytes)?;
        file.file.set_len(bytes).map_err(|e| file.error("lengthen", e))?;
        file.write_at(0, &SegmentHeader { number, salt, activation: None }.encode())?;
        file.sync()?;
        let map = map(&file)?;
        Segment::rename_into_place(root, file, map, number, salt, false)
    }

    /// Makes segment `number` of one that is not needed any more. After an error nothing is left of either.
    pub fn recycle(self, root: &Root, number: u64, salt: u32) -> Result<Segment, DiskError> {
        let old = self.path.clone();
        let result = self.try_recycle(root, number, salt);
        if result.is_err() {
            // It has one of the two names. What cannot be removed either is removed at the next opening.
            let _ = root.remove(&old);
            let _ = root.remove(&path(number));
        }
        result
    }

    fn try_recycle(self, root: &Root, number: u64, salt: u32) -> Result<Segment, DiskError> {
        assert_ne!(salt, self.salt, "the old frames would hold");
        // The old records are void before the file has a name under which it could be taken for the new segment.
        self.write(0, &SegmentHeader { number, salt, activation: None }.encode())?;
        self.sync_pages(0..HEADER_BYTES).map_err(|e| self.file.error("sync", e))?;
        let holds_frames = self.end.load(Ordering::Relaxed) > HEADER_BYTES;
        if holds_frames {
            // They fail every check, but the values in them are a stranger's, who may have filled them with what would hold by chance once
            // in 2^32 tries.
            write_zeros(&self.file, self.map.len() as u64)?;
        }
        // Where nobody had synced it, not all: that is not worth a second write of all that is logged from then on.
        Segment::rename_into_place(root, self.file, self.map, number, salt, holds_frames)
    }

    /// Makes zeros of its frames, which nobody needs any more, without writing any, where the file system can. Whenever somebody has the
    /// system write all that is only in memory (`sync`), it would write them too, and this process and the disk would stand still for it.
    pub fn discard_frames(&self) -> Result<(), DiskError> {
        if self.file.zero_range(PAGE_BYTES as u64, (self.bytes() - PAGE_BYTES) as u64)? {
            write_zeros(&self.file, PAGE_BYTES as u64)?;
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
        Ok(Segment::from_parts(file, map, number, salt, is_written))
    }

    /// The same segment, unused yet, with at least `bytes`. After an error it is as long as before.
    pub fn grown(&self, root: &Root, bytes: u64) -> Result<Segment, DiskError> {
        let file = root.open_file(&self.path, OpenMode::Write)?;
        file.allocate(bytes.next_multiple_of(4096))?;
        let map = map(&file)?;
        Ok(Segment::from_parts(file, map, self.number, self.salt, false))
    }

    /// Brings its pages into memory, where a sync writes them a few at a time. Of a segment that nobody has written.
    pub fn populate(&self) -> Result<(), DiskError> {
        if !self.blocks_written.load(Ordering::Relaxed) {
            write_zeros(&self.file, self.map.len() as u64)?;
        }
        self.prefault(self.bytes())
    }

    /// Leaves it to [`Segment::bring_in`] to bring its pages into memory, in pieces as large as the system likes: that is the least work, but
    /// for a sync, which writes whole ones. Of a segment that nobody has written; whether that can be.
    pub fn defer_populate(&self) -> bool {
        !self.blocks_written.load(Ordering::Relaxed) && self.map.advise(Advice::Normal).is_ok()
    }

    /// Makes the pages up to `upto` present and writable, so that appends do not fault: who meets a fault may have to wait for what the file
    /// system writes at that moment. Only a matter of speed, where the system cannot: then they fault.
    ///
    /// # Errors
    /// There is no such page: who stores there ends the process by SIGBUS.
    pub fn prefault(&self, end: usize) -> Result<(), DiskError> {
        let end = end.min(self.bytes()).next_multiple_of(PAGE_BYTES);
        let mut at = self.prefaulted.load(Ordering::Relaxed);
        while at < end {
            let step = YIELD_EVERY_BYTES.min(end - at);
            match self.map.advise_range(Advice::PopulateWrite, at, step) {
                Ok(()) => yield_now(),
                Err(e) if matches!(e.raw_os_error(), Some(libc::EFAULT | libc::EHWPOISON)) => {
                    return Err(self.file.error("bring into memory", e));
                }
                Err(e) => tracing::debug!(path = self.path, error = %e, "the pages of a segment are not populated"),
            }
            at += step;
            self.prefaulted.fetch_max(at, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Whether any of its pages was brought in and not left.
    pub fn is_prefaulted(&self) -> bool {
        self.prefaulted.load(Ordering::Relaxed) > 0
    }

    /// Takes its pages out of the mapping, since nobody stores to them any more: of a page that is there, the system interrupts each
    /// processor that runs a thread of this process before it writes it.
    pub fn unmap_pages(&self) {
        if self.prefaulted.swap(0, Ordering::Relaxed) > 0 {
            // SAFETY: the mapping is shared, so the pages keep what was stored to them, and the next touch brings them in again.
            let result = unsafe { self.map.unchecked_advise(UncheckedAdvice::DontNeed) };
            result.unwrap_or_else(|error| tracing::debug!(path = self.path, %error, "pages stay in the mapping"));
        }
    }

    /// Cuts the file behind its last frame, as a recovery would: nobody writes there any more. Answers its length.
    pub fn truncate(&self) -> Result<u64, DiskError> {
        let bytes = self.end.load(Ordering::Acquire).next_multiple_of(PAGE_BYTES) as u64;
        self.file.file.set_len(bytes).map_err(|e| self.file.error("cut", e))?;
        Ok(bytes)
    }

    /// Writes a frame by a system call: no page of the mapping is touched, so a sync has none to take the right to write away from, which
    /// interrupts every processor that runs a thread of this process.
    fn write(&self, at: usize, frame: &[u8]) -> Result<(), DiskError> {
        assert!(at + frame.len() <= self.bytes(), "outside of the segment");
        self.file.write_at(at as u64, frame)
    }

    /// Length of the file.
    pub fn bytes(&self) -> usize {
        self.map.len()
    }

    /// Makes `range` durable, and nothing else: pages ahead of it are dirty too since they were cleared, and an
    /// fdatasync would write them all.
    pub fn sync_pages(&self, range: Range<usize>) -> io::Result<()> {
        self.map.flush_range(range.start, range.len())
    }
}

/// Writes zeros behind the head, into the page cache, up to `bytes`: they bring in its pages by the piece.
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

/// Makes the head durable, but not the old records behind it, which the system may never have written.
pub(super) fn sync_header(file: &OpenFile) -> Result<(), DiskError> {
    let map = MmapRaw::map_raw(&file.file).map_err(|e| file.error("map", e))?;
    map.flush_range(0, HEADER_BYTES).map_err(|e| file.error("sync", e))
}

/// All of a segment's file.
fn map(file: &OpenFile) -> Result<MmapRaw, DiskError> {
    let map = MmapRaw::map_raw(&file.file).map_err(|e| file.error("map", e))?;
    assert!(map.len() >= HEADER_BYTES, "a segment without room for its head");
    // Else the system brings in folios as large as it likes, and it syncs, and write-protects, folios as a whole.
    drop(map.advise(Advice::Random));
    Ok(map)
}

/// The right to write a segment. There is one for each.
pub(super) struct SegmentWriter {
    pub segment: Arc<Segment>,
    /// Where the next frame begins.
    pub offset: usize,
}

impl SegmentWriter {
    /// Puts a prepared segment into use, once, by a system call: a process that is killed while it copies would leave half a head.
    pub fn activate(segment: Arc<Segment>, activation: Activation) -> Result<SegmentWriter, DiskError> {
        let header = SegmentHeader { number: segment.number, salt: segment.salt, activation: Some(activation) };
        segment.write(0, &header.encode())?;
        // From now on stores bring pages in too.
        segment.prefaulted.fetch_max(PAGE_BYTES, Ordering::Relaxed);
        Ok(SegmentWriter { segment, offset: HEADER_BYTES })
    }

    /// Bytes left.
    pub fn remaining(&self) -> usize {
        self.segment.bytes() - self.offset
    }

    /// Bytes of the segment, to be written.
    pub fn slice(&mut self, range: Range<usize>) -> &mut [u8] {
        assert!(range.start <= range.end && range.end <= self.segment.bytes(), "outside of the segment");
        // SAFETY: the range lies in the mapping, which lives as long as the segment that `self` holds. `Tail::begin` is given
        // each segment once, so there is one tail for each, and the slice borrows it mutably: nobody else in this process
        // reads or writes these bytes (who syncs, or brings pages in, passes their address to the kernel only). The file is cut
        // only when no tail has room left in it; another process that writes it breaks the lock of the directory.
        unsafe { std::slice::from_raw_parts_mut(self.segment.map.as_mut_ptr().add(range.start), range.len()) }
    }

    /// Writes a frame where the next one begins, past the mapping: see [`Segment::write`].
    pub fn write(&mut self, frame: &[u8]) -> Result<(), DiskError> {
        self.segment.write(self.offset, frame)
    }

    /// Moves behind a frame of `bytes` that was written at `at`.
    pub fn advance(&mut self, bytes: usize) {
        self.offset += bytes;
        self.segment.end.store(self.offset, Ordering::Release);
    }
}
