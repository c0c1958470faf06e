//! [`UringDisk`], a [`Disk`] that submits direct I/O to the io_uring instance of the calling thread.
//!
//! A durable write is a write with `RWF_DSYNC`, and succeeds only if every byte was written. A write linked to an
//! `fdatasync` would be slower: the second entry starts only after this thread has processed the first completion, and
//! on a busy machine that delay dominates.
//!
//! The [`driver`] owns every buffer in flight until its operation completes. Creating, renaming and removing files also
//! go through io_uring, because each may wait for the file system's journal. Opening a file for reading does not, so it
//! is a plain system call. Listing and creating directories, and the `mmap` call of `map`, are rare and
//! block the thread.

#![expect(unsafe_code, reason = "io_uring operations lend their buffers to the kernel")]

pub mod driver;
pub mod provided;

use crate::disk::file_cache::{Descriptor, FileHandle, extra_descriptors, make_room_after};
use crate::disk::files::{OpenFile, Root, ZERO_STEP_BYTES};
use crate::disk::mapped::{Section, UnloadedMap};
use crate::disk::private::FILE_MODE;
use crate::disk::transient::{is_transient, pauses};
use crate::disk::{ALIGN, Disk, DiskBuf, Mapped, OpenMode};
use crate::error::DiskError;
use driver::{Op, OpResult, Uring, to_result};
use io_uring::squeue::Entry;
use io_uring::types::Fd;
use io_uring::{opcode, types};
use std::ffi::CString;
use std::ops::Range;
use std::os::fd::{AsRawFd, FromRawFd};
use std::os::unix::ffi::OsStrExt;
use std::rc::Rc;
use std::sync::Arc;

/// Maximum length of one read or write entry, in bytes.
const IO_BYTES_MAX: usize = 1 << 30;

/// A [`Disk`] that uses io_uring under one root directory. Clones are cheap.
///
/// Its futures make progress only while the thread polls the [`Uring`].
#[derive(Clone)]
pub struct UringDisk {
    root: Rc<Root>,
    uring: Uring,
}

/// A descriptor, which stays open while an operation holds it.
type UringFile = Arc<OpenFile>;

type InFlight = (UringFile, DiskBuf);

impl UringDisk {
    /// Creates a disk on an already opened root.
    pub fn with_root(root: Root, uring: Uring) -> UringDisk {
        UringDisk { root: Rc::new(root), uring }
    }

    /// Returns true if files are opened with `O_DIRECT`.
    pub fn direct(&self) -> bool {
        self.root.direct()
    }

    /// Runs the operation that `submit` starts, and repeats it after a [transient](crate::disk::transient) error.
    ///
    /// io_uring adds two such errors: `ECANCELED` if it cannot start a worker thread, and `ENOMEM`. The latter is final
    /// if the operation `syncs_page_cache`, because it may then report a failed writeback.
    async fn retry<T>(&self, mut resources: T, syncs_page_cache: bool, submit: impl Fn(T) -> Op<T>) -> OpResult<T> {
        let mut pauses = pauses();
        loop {
            let done = submit(resources).await;
            let may_pass = to_result(done.result).is_err_and(|error| match error.raw_os_error() {
                Some(libc::ECANCELED) => !self.uring.is_closed(),
                Some(libc::ENOMEM) => !syncs_page_cache,
                _ => is_transient(&error),
            });
            let Some(pause) = pauses.next().filter(|_| may_pass) else { return done };
            resources = done.resources;
            self.uring.sleep(pause).await;
        }
    }

    fn read(&self, in_flight: InFlight, offset: u64, at: usize) -> Op<InFlight> {
        // SAFETY: The entry points into the buffer's memory and at the file's descriptor. The operation owns both.
        let op = unsafe {
            self.uring.op(in_flight, |(file, buf)| {
                let part = &mut buf[at..];
                let bytes = part.len().min(IO_BYTES_MAX) as u32;
                opcode::Read::new(fd(file), part.as_mut_ptr(), bytes).offset(offset + at as u64).build()
            })
        };
        self.uring.submit_if_many();
        op
    }

    /// Writes `buf[part]` at `offset + part.start`, with the `RWF_` bits `flags`. After an aligned partial write, the
    /// rest is retried so that the kernel reports the cause.
    async fn write_part(
        &self,
        file: &UringFile,
        offset: u64,
        mut buf: DiskBuf,
        part: Range<usize>,
        flags: i32,
    ) -> (Result<(), DiskError>, DiskBuf) {
        let syncs_page_cache = flags & libc::RWF_DSYNC != 0 && !file.direct;
        let mut at = part.start;
        while at < part.end {
            let entry = |(file, buf): &mut InFlight| write_entry(file, offset, buf, at..part.end, flags);
            // SAFETY: The entry points into the buffer's memory and at the file's descriptor. The operation owns both.
            let submit = |in_flight| unsafe { self.uring.op(in_flight, entry) };
            let done = self.retry((file.clone(), buf), syncs_page_cache, submit).await;
            buf = done.resources.1;
            match to_result(done.result) {
                Ok(n) if n == 0 || !(n as usize).is_multiple_of(ALIGN) => {
                    let got = at + n as usize - part.start;
                    return (Err(file.short_write_error(offset + part.start as u64, part.len(), got)), buf);
                }
                Ok(n) => at += n as usize,
                Err(error) => return (Err(file.error("write", error).at_offset(offset + at as u64)), buf),
            }
        }
        (Ok(()), buf)
    }

    /// Runs `entry`, which must refer to nothing but the descriptor of `file`.
    async fn run_file_op(&self, file: &UringFile, what: &'static str, entry: Entry) -> Result<(), DiskError> {
        // SAFETY: All callers pass entries that refer only to the file's descriptor, which the operation owns.
        let submit = |file| unsafe { self.uring.op(file, |_| entry.clone()) };
        let done = self.retry(file.clone(), true, submit).await;
        done.ok().map(drop).map_err(|error| file.error(what, error))
    }

    /// Runs the entry that `build` creates from the absolute paths of `names`. Errors mention the first name.
    async fn run_path_op(
        &self,
        names: [&str; 2],
        what: &'static str,
        build: impl Fn(&[CString; 2]) -> Entry,
    ) -> Result<(), DiskError> {
        let paths = [self.c_path(names[0])?, self.c_path(names[1])?];
        // SAFETY: The entry points only at the paths, which the operation owns.
        let submit = |paths: [CString; 2]| unsafe { self.uring.op(paths, |paths| build(paths)) };
        let done = self.retry(paths, false, submit).await;
        done.ok().map(drop).map_err(|error| DiskError::io(names[0], what, error))
    }

    fn c_path(&self, path: &str) -> Result<CString, DiskError> {
        let absolute = self.root.join(path)?;
        CString::new(absolute.as_os_str().as_bytes()).map_err(|error| DiskError::io(path, "convert path", error.into()))
    }

    /// Has a kernel worker read and copy a mapping's pages: requests all chunks, then waits with
    /// `MADV_POPULATE_WRITE`. Returns `None` if the pages cannot be loaded.
    async fn populate(&self, mut unloaded: UnloadedMap) -> Option<Section> {
        let all = std::iter::once((unloaded.pages(), libc::MADV_POPULATE_WRITE));
        let parts: Vec<_> = unloaded.prefetch_chunks().map(|part| (part, libc::MADV_WILLNEED)).chain(all).collect();
        let mut is_last_ok = false;
        for ((start, bytes), advice) in parts {
            let entry = opcode::Madvise::new(start.cast(), bytes as libc::off_t, advice).build();
            // SAFETY: The pages belong to the mapping, which the operation owns until it completes. Their contents do
            // not change.
            let done = unsafe { self.uring.op(unloaded, |_| entry) }.await;
            is_last_ok = done.result == 0;
            unloaded = done.resources;
        }
        if is_last_ok { Some(unloaded.assume_loaded()) } else { unloaded.lock() }
    }

    async fn open_raw(&self, path: &str, flags: i32) -> Result<OpenFile, DiskError> {
        loop {
            match self.open_once(path, flags).await {
                Err(DiskError::Io { source, .. }) if make_room_after(&source) => {}
                opened => return opened,
            }
        }
    }

    async fn open_once(&self, path: &str, flags: i32) -> Result<OpenFile, DiskError> {
        let name = self.c_path(path)?;
        // SAFETY: The entry points only at the path, which the operation owns.
        let submit = |name: CString| unsafe {
            self.uring.op_with_fd_result(name, |name| {
                opcode::OpenAt::new(Fd(libc::AT_FDCWD), name.as_ptr()).flags(flags).mode(FILE_MODE).build()
            })
        };
        let raw = self.retry(name, false, submit).await.ok().map_err(|error| DiskError::io(path, "open", error))?;
        // SAFETY: The descriptor is new and has no other owner. There is no `await` since it was received.
        let file = unsafe { std::fs::File::from_raw_fd(raw) };
        Ok(OpenFile { file, path: path.to_owned(), direct: flags & libc::O_DIRECT != 0 })
    }

    /// Starts writeback of a buffered write without waiting for it to finish.
    ///
    /// Otherwise the final sync would write a whole table at once and delay the syncs of the WAL. This gives no
    /// durability. Errors are ignored, because the sync reports them.
    async fn start_writeback(&self, file: &UringFile, offset: u64, bytes: usize) {
        let range = opcode::SyncFileRange::new(fd(file), bytes as u32).offset(offset);
        let writeback = self.run_file_op(file, "start writeback", range.flags(libc::SYNC_FILE_RANGE_WRITE).build());
        drop(writeback.await);
    }

    async fn zero_fill(&self, file: &UringFile, bytes: u64) -> Result<(), DiskError> {
        let Some((mut at, length)) = file.prepare_extension(bytes)? else { return self.fsync(file).await };
        // The system call would block the core for milliseconds. Not every file system supports it.
        let reserve = opcode::Fallocate::new(fd(file), length).offset(at).mode(libc::FALLOC_FL_KEEP_SIZE);
        if let Err(error @ DiskError::NoSpace { .. }) = self.run_file_op(file, "allocate", reserve.build()).await {
            return Err(error);
        }
        let mut zeros = DiskBuf::zeroed(bytes.saturating_sub(at).min(ZERO_STEP_BYTES) as usize);
        while at < bytes {
            let step = (bytes.next_multiple_of(ALIGN as u64) - at).min(ZERO_STEP_BYTES);
            let (written, returned) = self.write_part(file, at, zeros, 0..step as usize, 0).await;
            written?;
            zeros = returned;
            at += step;
        }
        self.fsync(file).await
    }

    async fn fsync(&self, file: &UringFile) -> Result<(), DiskError> {
        self.run_file_op(file, "sync", opcode::Fsync::new(fd(file)).build()).await
    }
}

impl Disk for UringDisk {
    type File = FileHandle;

    async fn open(&self, path: &str, mode: OpenMode) -> Result<FileHandle, DiskError> {
        let access = match mode {
            OpenMode::Read => return FileHandle::open(&self.root, path, mode),
            OpenMode::Write => libc::O_RDWR,
            OpenMode::Create => libc::O_RDWR | libc::O_CREAT | libc::O_EXCL,
        };
        let direct = if self.direct() { libc::O_DIRECT } else { 0 };
        let flags = access | direct | libc::O_CLOEXEC | libc::O_NOFOLLOW;
        // `O_NOATIME` saves the access-time update on reads, but only the file's owner may use it.
        match self.open_raw(path, flags | libc::O_NOATIME).await {
            Err(DiskError::Io { source, .. }) if source.raw_os_error() == Some(libc::EPERM) => {
                self.open_raw(path, flags).await.map(FileHandle::held)
            }
            opened => opened.map(FileHandle::held),
        }
    }

    async fn size(&self, file: &FileHandle) -> Result<u64, DiskError> {
        file.file()?.size()
    }

    fn sector_bytes(&self) -> usize {
        self.root.sector_bytes()
    }

    async fn read_at(&self, file: &FileHandle, offset: u64, mut buf: DiskBuf) -> (Result<usize, DiskError>, DiskBuf) {
        file.check_aligned(offset, self.sector_bytes());
        let file = &match file.descriptor() {
            Ok(Descriptor { file, is_excess: false }) => file,
            // Reads in flight hold all cached descriptors. A blocking read needs only one more, and cannot deadlock
            // with a readahead whose future is not being polled.
            Ok(Descriptor { file, is_excess: true }) => return (file.read_at(offset, &mut buf), buf),
            Err(error) => return (Err(error), buf),
        };
        let mut at = 0;
        while at < buf.len() {
            let done = self.retry((file.clone(), buf), false, |in_flight| self.read(in_flight, offset, at)).await;
            buf = done.resources.1;
            match to_result(done.result) {
                Ok(0) => break,
                Ok(n) => at += n as usize,
                Err(error) => return (Err(file.error("read", error).at_offset(offset + at as u64)), buf),
            }
            // An unaligned count from a direct read means end of file. A read from there would be rejected.
            if file.direct && !at.is_multiple_of(ALIGN) {
                break;
            }
        }
        (Ok(at), buf)
    }

    async fn write_at(&self, file: &FileHandle, offset: u64, buf: DiskBuf) -> (Result<(), DiskError>, DiskBuf) {
        file.check_aligned(offset, ALIGN);
        let file = &match file.file() {
            Ok(file) => file,
            Err(error) => return (Err(error), buf),
        };
        let bytes = buf.len();
        let (written, buf) = self.write_part(file, offset, buf, 0..bytes, 0).await;
        if written.is_ok() && !file.direct {
            self.start_writeback(file, offset, bytes).await;
        }
        (written, buf)
    }

    async fn write_durable(&self, file: &FileHandle, offset: u64, buf: DiskBuf) -> (Result<(), DiskError>, DiskBuf) {
        file.check_aligned(offset, ALIGN);
        let file = &match file.file() {
            Ok(file) => file,
            Err(error) => return (Err(error), buf),
        };
        let bytes = buf.len();
        self.write_part(file, offset, buf, 0..bytes, libc::RWF_DSYNC).await
    }

    async fn sync(&self, file: &FileHandle) -> Result<(), DiskError> {
        self.fsync(&file.file()?).await
    }

    async fn allocate(&self, file: &FileHandle, bytes: u64) -> Result<(), DiskError> {
        let file = &file.file()?;
        let size = file.size()?;
        let zeroed = self.zero_fill(file, bytes).await;
        if zeroed.is_err() {
            file.undo_allocation(size);
        }
        zeroed
    }

    async fn sync_dir(&self, path: &str) -> Result<(), DiskError> {
        let dir = Arc::new(self.open_raw(path, libc::O_RDONLY | libc::O_DIRECTORY | libc::O_CLOEXEC).await?);
        self.run_file_op(&dir, "sync directory", opcode::Fsync::new(fd(&dir)).build()).await
    }

    async fn create_dir(&self, path: &str) -> Result<(), DiskError> {
        self.root.create_dir(path)
    }

    async fn rename(&self, from: &str, to: &str) -> Result<(), DiskError> {
        let cwd = Fd(libc::AT_FDCWD);
        let renamed = self.run_path_op([from, to], "rename", |[from, to]| {
            opcode::RenameAt::new(cwd, from.as_ptr(), cwd, to.as_ptr()).build()
        });
        renamed.await
    }

    async fn link(&self, from: &str, to: &str) -> Result<(), DiskError> {
        self.root.link(from, to)
    }

    fn total_bytes(&self) -> Option<u64> {
        self.root.total_bytes()
    }

    fn free_bytes(&self) -> Option<u64> {
        self.root.free_bytes()
    }

    async fn remove(&self, path: &str) -> Result<(), DiskError> {
        let removed = self.run_path_op([path, path], "remove", |[path, _]| {
            opcode::UnlinkAt::new(Fd(libc::AT_FDCWD), path.as_ptr()).build()
        });
        removed.await
    }

    async fn remove_dir(&self, path: &str) -> Result<(), DiskError> {
        self.root.remove_dir(path)
    }

    async fn list(&self, path: &str) -> Result<Vec<String>, DiskError> {
        self.root.list(path)
    }

    fn check_path(&self, path: &str, file: Option<&FileHandle>) -> Result<(), DiskError> {
        self.root.check_path(path, file.and_then(FileHandle::held_file))
    }

    async fn map(&self, file: &FileHandle, range: Range<u64>) -> Result<Mapped, DiskError> {
        // Let a kernel worker read the pages, so that this thread does not block on page faults.
        let unloaded = UnloadedMap::map(&*file.file()?, &range);
        let read = match unloaded {
            Some(unloaded) => self.populate(unloaded).await,
            None => None,
        };
        match read {
            Some(section) => Ok(section.into_mapped()),
            None => Section::load_copy(&*file.file()?, range).map(Section::into_mapped),
        }
    }

    fn extra_files_max(&self) -> usize {
        extra_descriptors()
    }
}

fn write_entry(file: &OpenFile, offset: u64, buf: &DiskBuf, part: Range<usize>, flags: i32) -> Entry {
    let at = offset + part.start as u64;
    let part = &buf[part];
    let bytes = part.len().min(IO_BYTES_MAX) as u32;
    opcode::Write::new(fd(file), part.as_ptr(), bytes).offset(at).rw_flags(flags).build()
}

fn fd(file: &OpenFile) -> types::Fd {
    Fd(file.file.as_raw_fd())
}

#[cfg(test)]
mod tests;
