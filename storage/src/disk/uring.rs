//! The fast disk: files past the page cache, through the core's own io_uring ring.
//!
//! A commit is one write with `RWF_DSYNC`, which completes when the data is durable: of a write linked to an fdatasync the second
//! half only starts once this thread has run and heard of the first, which on a busy machine is most of its time. It counts only
//! when it took every byte. Every buffer in flight belongs to the ring until its completion ([`ring`]). Names are made, renamed and
//! removed through the ring too, because each may wait for the file system's journal; listing, making directories and mapping
//! are rare and block.

pub mod driver;
pub mod provided;

use crate::disk::files::{OpenFile, Root, ZERO_STEP_BYTES};
use crate::disk::mapped::{Section, UnloadedMap};
use crate::disk::{ALIGN, Disk, DiskBuf, Mapped, OpenMode};
use crate::error::DiskError;
use driver::{Op, Uring, to_result};
use io_uring::squeue::Entry;
use io_uring::types::Fd;
use io_uring::{opcode, types};
use std::ffi::CString;
use std::io;
use std::ops::Range;
use std::os::fd::{AsRawFd, FromRawFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::rc::Rc;

/// Most bytes of one read or write entry.
const IO_BYTES_MAX: usize = 1 << 30;

/// A disk below one directory, on one thread's ring. Cheap to clone. Its futures complete while somebody turns the ring.
#[derive(Clone)]
pub struct UringDisk {
    root: Rc<Root>,
    uring: Uring,
}

/// An open file of a [`UringDisk`].
pub type UringFile = Rc<OpenFile>;

type InFlight = (UringFile, DiskBuf);

impl UringDisk {
    /// The disk rooted at `dir`, made when it is not there.
    pub fn open(dir: &Path, uring: Uring) -> Result<UringDisk, DiskError> {
        Ok(UringDisk::with_root(Root::open(dir)?, uring))
    }

    /// The disk over a root that was opened before.
    pub fn with_root(root: Root, uring: Uring) -> UringDisk {
        UringDisk { root: Rc::new(root), uring }
    }

    /// Whether files go past the page cache.
    pub fn direct(&self) -> bool {
        self.root.direct()
    }

    fn read(&self, file: &UringFile, offset: u64, buf: DiskBuf, at: usize) -> Op<InFlight> {
        // SAFETY: `at` lies in the buffer, whose heap memory the operation owns, as it owns the descriptor.
        let op = unsafe {
            self.uring.op((file.clone(), buf), |(file, buf)| {
                let part = &mut buf[at..];
                let bytes = part.len().min(IO_BYTES_MAX) as u32;
                opcode::Read::new(fd(file), part.as_mut_ptr(), bytes).offset(offset + at as u64).build()
            })
        };
        self.uring.submit_if_many();
        op
    }

    fn write(&self, file: &UringFile, offset: u64, buf: DiskBuf, part: Range<usize>) -> Op<InFlight> {
        // SAFETY: as in `read`.
        unsafe { self.uring.op((file.clone(), buf), |(file, buf)| write_entry(file, offset, buf, part, 0)) }
    }

    /// Writes `part` of the buffer at `offset` + its start; what the system leaves over is tried again to learn why.
    async fn write_part(
        &self,
        file: &UringFile,
        offset: u64,
        mut buf: DiskBuf,
        part: Range<usize>,
    ) -> (Result<(), DiskError>, DiskBuf) {
        let mut at = part.start;
        while at < part.end {
            let done = self.write(file, offset, buf, at..part.end).await;
            buf = done.resources.1;
            match to_result(done.result) {
                Ok(n) if n == 0 || !(n as usize).is_multiple_of(ALIGN) => {
                    let got = at + n as usize - part.start;
                    return (Err(file.short_write_error(offset + part.start as u64, part.len(), got)), buf);
                }
                Ok(n) => at += n as usize,
                Err(error) if is_retryable(&error) => {}
                Err(error) => return (Err(file.error("write", error).at_offset(offset + at as u64)), buf),
            }
        }
        (Ok(()), buf)
    }

    /// Runs an entry over an open file.
    async fn run_file_op(&self, file: &UringFile, what: &'static str, entry: Entry) -> Result<(), DiskError> {
        // SAFETY: the callers build entries that point at nothing but the file's descriptor, which the operation owns.
        let done = unsafe { self.uring.op(file.clone(), |_| entry) }.await;
        done.ok().map(drop).map_err(|error| file.error(what, error))
    }

    /// Runs an entry over one or two absolute names.
    async fn run_path_op(
        &self,
        names: [&str; 2],
        what: &'static str,
        build: impl FnOnce(&[CString; 2]) -> Entry,
    ) -> Result<(), DiskError> {
        let paths = [self.c_path(names[0])?, self.c_path(names[1])?];
        // SAFETY: the names' bytes are on the heap, owned by the operation.
        let done = unsafe { self.uring.op(paths, |paths| build(paths)) }.await;
        done.ok().map(drop).map_err(|error| DiskError::io(names[0], what, error))
    }

    fn c_path(&self, path: &str) -> Result<CString, DiskError> {
        let absolute = self.root.join(path)?;
        CString::new(absolute.as_os_str().as_bytes()).map_err(|error| DiskError::io(path, "name", error.into()))
    }

    /// Brings a mapping's pages into memory: asks for all of them, then waits. What cannot be read is told when they are locked.
    async fn populate(&self, mut unloaded: UnloadedMap) -> UnloadedMap {
        let all = std::iter::once((unloaded.pages(), libc::MADV_POPULATE_READ));
        let parts: Vec<_> = unloaded.prefetch_chunks().map(|part| (part, libc::MADV_WILLNEED)).chain(all).collect();
        for ((start, bytes), advice) in parts {
            let entry = opcode::Madvise::new(start.cast(), bytes as libc::off_t, advice).build();
            // SAFETY: the pages are those of a mapping that the operation owns, however it ends; it is only read.
            unloaded = unsafe { self.uring.op(unloaded, |_| entry) }.await.resources;
        }
        unloaded
    }

    async fn open_raw(&self, path: &str, flags: i32) -> Result<OpenFile, DiskError> {
        let name = self.c_path(path)?;
        // SAFETY: the name's bytes are on the heap, owned by the operation.
        let opened = unsafe {
            self.uring.op_with_fd_result(name, |name| {
                opcode::OpenAt::new(Fd(libc::AT_FDCWD), name.as_ptr()).flags(flags).mode(0o644).build()
            })
        };
        let raw = opened.await.ok().map_err(|error| DiskError::io(path, "open", error))?;
        // SAFETY: the descriptor is new and nobody else's; there was no await since it was taken.
        let file = unsafe { std::fs::File::from_raw_fd(raw) };
        Ok(OpenFile { file, path: path.to_owned(), direct: flags & libc::O_DIRECT != 0 })
    }

    /// Has the system write what is in the page cache, without waiting: else a sync finds all of a table there at once, and those of the
    /// log wait behind it. It proves nothing; an error is the sync's to tell.
    async fn start_writeback(&self, file: &UringFile, offset: u64, bytes: usize) {
        let range = opcode::SyncFileRange::new(fd(file), bytes as u32).offset(offset);
        let writeback = self.run_file_op(file, "begin to write out", range.flags(libc::SYNC_FILE_RANGE_WRITE).build());
        drop(writeback.await);
    }

    async fn zero_fill(&self, file: &UringFile, bytes: u64) -> Result<(), DiskError> {
        let mut at = file.reserve(bytes)?;
        let mut zeros = DiskBuf::for_writing(ZERO_STEP_BYTES as usize);
        while at < bytes {
            let step = (bytes.next_multiple_of(ALIGN as u64) - at).min(ZERO_STEP_BYTES);
            let (written, returned) = self.write_part(file, at, zeros, 0..step as usize).await;
            written?;
            zeros = returned;
            at += step;
        }
        self.sync(file).await
    }
}

impl Disk for UringDisk {
    type File = UringFile;

    async fn open(&self, path: &str, mode: OpenMode) -> Result<UringFile, DiskError> {
        let access = match mode {
            OpenMode::Read => libc::O_RDONLY,
            OpenMode::Write => libc::O_RDWR,
            OpenMode::Create => libc::O_RDWR | libc::O_CREAT | libc::O_EXCL,
        };
        let direct = if self.direct() { libc::O_DIRECT } else { 0 };
        let flags = access | direct | libc::O_CLOEXEC | libc::O_NOFOLLOW;
        // Reads that tell the file system when they were cost it some; only a file's owner may leave that out.
        match self.open_raw(path, flags | libc::O_NOATIME).await {
            Err(DiskError::Io { source, .. }) if source.raw_os_error() == Some(libc::EPERM) => {
                Ok(Rc::new(self.open_raw(path, flags).await?))
            }
            opened => Ok(Rc::new(opened?)),
        }
    }

    async fn size(&self, file: &UringFile) -> Result<u64, DiskError> {
        file.size()
    }

    async fn read_at(&self, file: &UringFile, offset: u64, mut buf: DiskBuf) -> (Result<usize, DiskError>, DiskBuf) {
        check_aligned(file, offset);
        let mut at = 0;
        while at < buf.len() {
            let done = self.read(file, offset, buf, at).await;
            buf = done.resources.1;
            match to_result(done.result) {
                Ok(0) => break,
                Ok(n) => at += n as usize,
                Err(error) if is_retryable(&error) => {}
                Err(error) => return (Err(file.error("read", error).at_offset(offset + at as u64)), buf),
            }
            // A direct read that ends inside a block has met the file's end; going on from there would be refused.
            if file.direct && !at.is_multiple_of(ALIGN) {
                break;
            }
        }
        (Ok(at), buf)
    }

    async fn write_at(&self, file: &UringFile, offset: u64, buf: DiskBuf) -> (Result<(), DiskError>, DiskBuf) {
        check_aligned(file, offset);
        let bytes = buf.len();
        let (written, buf) = self.write_part(file, offset, buf, 0..bytes).await;
        if written.is_ok() && !file.direct {
            self.start_writeback(file, offset, bytes).await;
        }
        (written, buf)
    }

    async fn write_durable(&self, file: &UringFile, offset: u64, buf: DiskBuf) -> (Result<(), DiskError>, DiskBuf) {
        check_aligned(file, offset);
        let wanted = buf.len();
        assert!(wanted <= IO_BYTES_MAX, "{}: a commit of {wanted} bytes is not one write", file.path);
        // SAFETY: as in `read`.
        let op = unsafe {
            self.uring.op((file.clone(), buf), |(file, buf)| write_entry(file, offset, buf, 0..wanted, libc::RWF_DSYNC))
        };
        let done = op.await;
        (check_durable_write(file, offset, wanted, done.result), done.resources.1)
    }

    async fn sync(&self, file: &UringFile) -> Result<(), DiskError> {
        self.run_file_op(file, "sync", opcode::Fsync::new(fd(file)).build()).await
    }

    async fn allocate(&self, file: &UringFile, bytes: u64) -> Result<(), DiskError> {
        let size = file.size()?;
        let zeroed = self.zero_fill(file, bytes).await;
        if zeroed.is_err() {
            file.undo_allocation(size);
        }
        zeroed
    }

    async fn sync_dir(&self, path: &str) -> Result<(), DiskError> {
        let dir = Rc::new(self.open_raw(path, libc::O_RDONLY | libc::O_DIRECTORY | libc::O_CLOEXEC).await?);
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

    async fn remove(&self, path: &str) -> Result<(), DiskError> {
        let removed = self.run_path_op([path, path], "remove", |[path, _]| {
            opcode::UnlinkAt::new(Fd(libc::AT_FDCWD), path.as_ptr()).build()
        });
        removed.await
    }

    async fn list(&self, path: &str) -> Result<Vec<String>, DiskError> {
        self.root.list(path)
    }

    async fn map(
        &self,
        file: &UringFile,
        range: Range<u64>,
        verify: &dyn Fn(&[u8]) -> bool,
    ) -> Result<Mapped, DiskError> {
        // A worker of the kernel reads the pages, not this thread when it touches them.
        let read = match UnloadedMap::map(file, &range) {
            Some(unloaded) => self.populate(unloaded).await.lock(),
            None => None,
        };
        match read {
            Some(section) => section,
            None => Section::load_copy(file, range)?,
        }
        .verify(verify)
    }
}

/// What a commit's two results mean: durable only when the write took every byte and the sync succeeded.
fn check_durable_write(file: &OpenFile, offset: u64, wanted: usize, result: i32) -> Result<(), DiskError> {
    let got = to_result(result).map_err(|error| file.error("write", error).at_offset(offset))? as usize;
    if got == wanted { Ok(()) } else { Err(file.short_write_error(offset, wanted, got)) }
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

fn is_retryable(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::EINTR | libc::EAGAIN))
}

fn check_aligned(file: &OpenFile, offset: u64) {
    assert!(offset.is_multiple_of(ALIGN as u64), "{}: offset {offset} is not aligned", file.path);
}

#[cfg(test)]
mod tests;
