//! Blocking file and directory operations under one root directory, shared by the POSIX and io_uring disks.
//!
//! Each disk decides how and on which thread its I/O is issued.

use crate::disk::displaced::is_displaced;
use crate::disk::file_cache::with_free_descriptor;
use crate::disk::private::{self, FILE_MODE};
use crate::disk::transient::retry;
use crate::disk::{ALIGN, OpenMode, SECTOR_BYTES_MIN, WRITE_BYTES};
use crate::error::DiskError;
use rustix::fs::{AtFlags, FallocateFlags, IFlags, StatxFlags, fallocate, fstatfs, ioctl_setflags, statx};
use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// Maximum number of bytes that one [`OpenFile::zero_step`] writes.
pub const ZERO_STEP_BYTES: u64 = WRITE_BYTES as u64;

#[repr(C, align(4096))]
struct Zeros([u8; ZERO_STEP_BYTES as usize]);
static ZEROS: Zeros = Zeros([0; ZERO_STEP_BYTES as usize]);

/// The root directory of a disk. All paths are resolved inside it.
#[derive(Clone, Debug)]
pub struct Root {
    path: PathBuf,
    /// The directory itself, by which a replacement at `path` is recognized. `None` if the root is read-only.
    dir: Option<Arc<File>>,
    direct: bool,
    /// See [`Disk::sector_bytes`](crate::disk::Disk::sector_bytes).
    sector_bytes: usize,
    read_only: bool,
}

/// An open file and the path by which it was opened.
#[derive(Debug)]
pub struct OpenFile {
    /// The file, opened with `O_DIRECT` if `direct` is true.
    pub file: File,
    /// Path relative to the root, for error messages.
    pub path: String,
    /// True if I/O bypasses the page cache.
    pub direct: bool,
}

impl Root {
    /// Opens the directory `path`, creating it if necessary. Probes for `O_DIRECT` support with a real write.
    pub fn open(path: &Path) -> Result<Root, DiskError> {
        let display_path = path.display().to_string();
        private::create_dir_all(path).map_err(|e| DiskError::io(&display_path, "create directory", e))?;
        let path = path.canonicalize().map_err(|e| DiskError::io(&display_path, "resolve", e))?;
        let sector_bytes = probe_direct_io(&path);
        let direct = sector_bytes.is_some();
        let dir = with_free_descriptor(|| File::open(&path))
            .map_err(|e| DiskError::io(&display_path, "open directory", e))?;
        Ok(Root {
            path,
            dir: Some(Arc::new(dir)),
            direct,
            sector_bytes: sector_bytes.unwrap_or(ALIGN),
            read_only: false,
        })
    }

    /// Opens the existing directory `path` for inspection. Does not probe, and rejects every modification.
    ///
    /// Files are opened with `O_DIRECT` where possible, so that reads show the data on the device.
    pub fn read_only(path: &Path) -> Result<Root, DiskError> {
        let resolved = path.canonicalize().map_err(|e| DiskError::io(&path.display().to_string(), "resolve", e))?;
        Ok(Root {
            direct: has_small_blocks(&resolved),
            path: resolved,
            dir: None,
            sector_bytes: ALIGN,
            read_only: true,
        })
    }

    /// Disables `O_DIRECT`, for file systems on which it is unreliable and for tests.
    pub fn buffered(mut self) -> Root {
        self.direct = false;
        self
    }

    /// Returns true if files are opened with `O_DIRECT`.
    pub fn direct(&self) -> bool {
        self.direct
    }

    /// See [`Disk::sector_bytes`](crate::disk::Disk::sector_bytes).
    pub fn sector_bytes(&self) -> usize {
        self.sector_bytes
    }

    /// Returns the absolute path of the root.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Resolves `path` against the root. `""` is the root itself.
    ///
    /// # Errors
    /// If `path` is absolute, contains a NUL byte, or has a component that is empty, `.` or `..`.
    /// [`DiskError::Displaced`] if the root is gone. A directory that has taken its place belongs to somebody else.
    pub fn join(&self, path: &str) -> Result<PathBuf, DiskError> {
        self.check_root()?;
        if path.is_empty() {
            return Ok(self.path.clone());
        }
        let inside = path.split('/').all(|part| !matches!(part, "" | "." | "..") && !part.contains('\0'));
        if !inside {
            let e =
                io::Error::new(io::ErrorKind::InvalidInput, "not a normalized relative path inside the disk's root");
            return Err(DiskError::io(path, "open", e));
        }
        Ok(self.path.join(path))
    }

    fn check_root(&self) -> Result<(), DiskError> {
        if self.dir.as_deref().is_some_and(|dir| is_displaced(&self.path, Some(dir))) {
            return Err(DiskError::Displaced { path: self.path.clone() });
        }
        Ok(())
    }

    /// Checks a path as specified by [`crate::disk::Disk::check_path`].
    pub fn check_path(&self, path: &str, file: Option<&File>) -> Result<(), DiskError> {
        let path = self.path.join(path);
        if !is_displaced(&path, file) {
            return Ok(());
        }
        self.check_root()?;
        // Name the outermost directory that is missing.
        let missing = path.ancestors().take_while(|dir| is_displaced(dir, None)).last();
        Err(DiskError::Displaced { path: missing.unwrap_or(&path).to_owned() })
    }

    /// Like [`Root::join`], but fails if the root is read-only.
    fn join_writable(&self, path: &str, what: &'static str) -> Result<PathBuf, DiskError> {
        if self.read_only {
            return Err(DiskError::io(path, what, io::ErrorKind::ReadOnlyFilesystem.into()));
        }
        self.join(path)
    }

    /// Opens a file as specified by [`crate::disk::Disk::open`]. Fails if the file is a symbolic link.
    pub fn open_file(&self, path: &str, mode: OpenMode) -> Result<OpenFile, DiskError> {
        let full_path = if mode == OpenMode::Read { self.join(path)? } else { self.join_writable(path, "open")? };
        let mut options = OpenOptions::new();
        options.read(true).write(mode != OpenMode::Read).create_new(mode == OpenMode::Create).mode(FILE_MODE);
        let mut open = |direct: bool| {
            options.custom_flags(libc::O_NOFOLLOW | if direct { libc::O_DIRECT } else { 0 });
            with_free_descriptor(|| options.open(&full_path))
        };
        let opened = match open(self.direct) {
            // A read-only root could not probe for `O_DIRECT`, so fall back to buffered I/O here.
            Err(e) if self.read_only && e.raw_os_error() == Some(libc::EINVAL) => open(false).map(|file| (file, false)),
            opened => opened.map(|file| (file, self.direct)),
        };
        let (file, direct) = opened.map_err(|e| DiskError::io(path, "open", e))?;
        Ok(OpenFile { file, path: path.to_owned(), direct })
    }

    /// Makes a directory's entries durable. `""` is the root.
    pub fn sync_dir(&self, path: &str) -> Result<(), DiskError> {
        sync_path(&self.join(path)?).map_err(|e| DiskError::io(path, "sync directory", e))
    }

    /// Creates a directory and any missing parents. Succeeds if the directory exists.
    pub fn create_dir(&self, path: &str) -> Result<(), DiskError> {
        private::create_dir_all(&self.join_writable(path, "create directory")?)
            .map_err(|e| DiskError::io(path, "create directory", e))
    }

    /// Renames a file, replacing `to` atomically.
    pub fn rename(&self, from: &str, to: &str) -> Result<(), DiskError> {
        let old = self.join_writable(from, "rename")?;
        let new = self.join_writable(to, "rename")?;
        retry(|| std::fs::rename(&old, &new)).map_err(|e| DiskError::io(from, "rename", e))
    }

    /// Creates a hard link, or a durable copy if the file system has no hard links.
    pub fn link(&self, from: &str, to: &str) -> Result<(), DiskError> {
        let old = self.join(from)?;
        let new = self.join_writable(to, "link")?;
        let linked = match retry(|| std::fs::hard_link(&old, &new)) {
            Err(error) if matches!(error.raw_os_error(), Some(libc::EPERM | libc::EOPNOTSUPP | libc::EMLINK)) => {
                std::fs::copy(&old, &new).and_then(|_| sync_path(&new))
            }
            linked => linked,
        };
        linked.map_err(|e| DiskError::io(from, "link", e))
    }

    /// Returns the space of the file system that an unprivileged user may fill, in bytes.
    pub fn free_bytes(&self) -> Option<u64> {
        disk_bytes(&self.path).map(|[free_bytes, _]| free_bytes)
    }

    /// Returns the size of the file system, in bytes.
    pub fn total_bytes(&self) -> Option<u64> {
        disk_bytes(&self.path).map(|[_, total_bytes]| total_bytes)
    }

    /// Removes a file.
    pub fn remove(&self, path: &str) -> Result<(), DiskError> {
        let full_path = self.join_writable(path, "remove")?;
        retry(|| std::fs::remove_file(&full_path)).map_err(|e| DiskError::io(path, "remove", e))
    }

    /// Removes an empty directory.
    pub fn remove_dir(&self, path: &str) -> Result<(), DiskError> {
        let full_path = self.join_writable(path, "remove directory")?;
        retry(|| std::fs::remove_dir(&full_path)).map_err(|e| DiskError::io(path, "remove directory", e))
    }

    /// Returns the names in a directory, sorted. Names that are not UTF-8 cannot be ringkv's and are skipped.
    pub fn list(&self, path: &str) -> Result<Vec<String>, DiskError> {
        let failed = |e| DiskError::io(path, "list", e);
        let full_path = self.join(path)?;
        let mut names = Vec::new();
        for entry in with_free_descriptor(|| std::fs::read_dir(&full_path)).map_err(failed)? {
            names.extend(entry.map_err(failed)?.file_name().into_string().ok());
        }
        names.sort_unstable();
        Ok(names)
    }
}

/// Returns true if `dir` supports `O_DIRECT`, by writing and reading a temporary file.
pub fn supports_direct_io(dir: &Path) -> bool {
    probe_direct_io(dir).is_some()
}

/// Returns the unit of direct reads in `dir`, or `None` if it has no direct I/O.
fn probe_direct_io(dir: &Path) -> Option<usize> {
    static NEXT: AtomicU64 = AtomicU64::new(0);
    let name = format!(".probe-{}-{}", std::process::id(), NEXT.fetch_add(1, Ordering::Relaxed));
    let path = dir.join(name);
    let mut options = OpenOptions::new();
    options.read(true).write(true).create_new(true).mode(FILE_MODE).custom_flags(libc::O_NOFOLLOW | libc::O_DIRECT);
    let works = with_free_descriptor(|| options.open(&path)).and_then(|file| {
        let mut buf = crate::disk::DiskBuf::zeroed(ALIGN);
        retry(|| file.write_at(&buf, 0))?;
        Ok((retry(|| file.read_at(&mut buf, 0))? == ALIGN).then(|| sector_bytes_of(&file)))
    });
    // Some file systems accept the flag and fail later, so the file may exist even after an error.
    let _ = retry(|| std::fs::remove_file(&path));
    match works {
        Ok(sector_bytes) => sector_bytes,
        // On a full disk the probe is inconclusive. Assume support, which most file systems have.
        Err(error) => (is_full(&error) && has_small_blocks(dir)).then_some(ALIGN),
    }
}

/// Returns the alignment that direct reads of `file` need. Linux tells it from version 6.1 on, for most file systems.
fn sector_bytes_of(file: &File) -> usize {
    let status = statx(file, "", AtFlags::EMPTY_PATH, StatxFlags::DIOALIGN);
    let told = status.map_or(0, |status| status.stx_dio_offset_align as usize);
    if told.is_power_of_two() { told.clamp(SECTOR_BYTES_MIN, ALIGN) } else { ALIGN }
}

fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// Returns whether the blocks of the file system of `dir` have at most [`ALIGN`] bytes. Its sectors, to which direct
/// I/O must be aligned, are then no larger either.
fn has_small_blocks(dir: &Path) -> bool {
    rustix::fs::statvfs(dir).is_ok_and(|disk| disk.f_bsize <= ALIGN as u64)
}

/// Makes the file, or the entries of the directory, at `path` durable.
pub fn sync_path(path: &Path) -> io::Result<()> {
    let file = with_free_descriptor(|| File::open(path))?;
    retry(|| file.sync_all())
}

/// Returns the free and the total size of the file system of `dir`, if it tells them.
pub fn disk_bytes(dir: &Path) -> Option<[u64; 2]> {
    let disk = rustix::fs::statvfs(dir).ok().filter(|disk| disk.f_blocks > 0)?;
    Some([disk.f_bavail, disk.f_blocks].map(|blocks| blocks.saturating_mul(disk.f_frsize)))
}

impl OpenFile {
    /// Wraps `e` with this file's path and the name of the operation, `what`.
    pub fn error(&self, what: &'static str, e: io::Error) -> DiskError {
        DiskError::io(&self.path, what, e)
    }

    /// Returns the error for a write at `offset` that stored only `got` of `wanted` bytes.
    pub fn short_write_error(&self, offset: u64, wanted: usize, got: usize) -> DiskError {
        DiskError::ShortWrite { path: self.path.clone(), offset, wanted, got }
    }

    /// Returns the file's size in bytes.
    pub fn size(&self) -> Result<u64, DiskError> {
        Ok(self.file.metadata().map_err(|e| self.error("size", e))?.len())
    }

    /// Truncates the file to `bytes`, or extends it with a hole.
    pub fn set_size(&self, bytes: u64) -> Result<(), DiskError> {
        retry(|| self.file.set_len(bytes)).map_err(|e| self.error("resize", e))
    }

    /// Fills `buf` from `offset` with `pread`. Returns the number of bytes read, which is short only at end of file.
    pub fn read_at(&self, offset: u64, buf: &mut [u8]) -> Result<usize, DiskError> {
        let mut done = 0;
        while done < buf.len() {
            match retry(|| self.file.read_at(&mut buf[done..], offset + done as u64)) {
                Ok(0) => break,
                Ok(n) => done += n,
                Err(e) => return Err(self.error("read", e).at_offset(offset + done as u64)),
            }
            // An unaligned count from a direct read means end of file. A read from there would be rejected.
            if self.direct && !done.is_multiple_of(ALIGN) {
                break;
            }
        }
        Ok(done)
    }

    /// Writes all of `buf` at `offset` with `pwrite`.
    ///
    /// After a partial write, the rest is retried so that the kernel reports the cause. If nothing was written, or the
    /// rest of a direct write is unaligned, the result is [`DiskError::ShortWrite`].
    pub fn write_at(&self, offset: u64, buf: &[u8]) -> Result<(), DiskError> {
        let mut done = 0;
        while done < buf.len() {
            match retry(|| self.file.write_at(&buf[done..], offset + done as u64)) {
                Ok(n) if n == 0 || (self.direct && !n.is_multiple_of(ALIGN)) => {
                    return Err(self.short_write_error(offset, buf.len(), done + n));
                }
                Ok(n) => done += n,
                Err(e) => return Err(self.error("write", e).at_offset(offset + done as u64)),
            }
        }
        Ok(())
    }

    /// Makes completed writes and the file's size durable (`fsync`).
    pub fn sync(&self) -> Result<(), DiskError> {
        retry(|| self.file.sync_all()).map_err(|e| self.error("sync", e))
    }

    /// Makes completed writes within the file's size durable (`fdatasync`).
    pub fn sync_data(&self) -> Result<(), DiskError> {
        retry(|| self.file.sync_data()).map_err(|e| self.error("sync", e))
    }

    /// Starts extending the file to `bytes`: reserves the blocks, so that a full disk is detected at once.
    ///
    /// Returns the aligned offset at which zero-filling starts, or `bytes` if there is nothing to fill. Call
    /// [`OpenFile::zero_step`] until it returns at least `bytes`, then [`OpenFile::sync`]. After any error, call
    /// [`OpenFile::undo_allocation`].
    pub fn reserve(&self, bytes: u64) -> Result<u64, DiskError> {
        let Some((from, length)) = self.prepare_extension(bytes)? else { return Ok(bytes) };
        self.reserve_blocks(from, length).map(|()| from)
    }

    /// Aligns the size of a file that is shorter than `bytes`. Returns the offset and the length of the missing part.
    pub(crate) fn prepare_extension(&self, bytes: u64) -> Result<Option<(u64, u64)>, DiskError> {
        let size = self.size()?;
        if size >= bytes {
            return Ok(None);
        }
        if size == 0 {
            self.disable_copy_on_write()?;
        }
        let from = size.next_multiple_of(ALIGN as u64);
        if from > size {
            self.set_size(from)?;
        }
        let length = bytes.next_multiple_of(ALIGN as u64).saturating_sub(from);
        Ok((length > 0).then_some((from, length)))
    }

    /// Reserves blocks for `length` bytes at offset `from` with `fallocate`. The file's size and data do not change.
    ///
    /// Fails only if the disk is full or the quota is exceeded. Does nothing on file systems without `fallocate`.
    pub fn reserve_blocks(&self, from: u64, length: u64) -> Result<(), DiskError> {
        self.fail_if_full(retry(|| fallocate(&self.file, FallocateFlags::KEEP_SIZE, from, length)))
    }

    /// Makes btrfs overwrite this empty file in place (`chattr +C`). Each write to the allocated blocks would otherwise
    /// need new ones, and fail on a full disk.
    fn disable_copy_on_write(&self) -> Result<(), DiskError> {
        if !fstatfs(&self.file).is_ok_and(|disk| disk.f_type == libc::BTRFS_SUPER_MAGIC) {
            return Ok(());
        }
        // The first call clears an inherited compression flag, with which btrfs would refuse the second.
        let set = |flags| self.fail_if_full(retry(|| ioctl_setflags(&self.file, flags)));
        set(IFlags::empty())?;
        set(IFlags::NOCOW)
    }

    /// Ignores the failure of a call that a file system need not support, unless the cause is a lack of space.
    fn fail_if_full(&self, result: io::Result<()>) -> Result<(), DiskError> {
        result.or_else(|e| if is_full(&e) { Err(self.error("allocate", e)) } else { Ok(()) })
    }

    /// Makes `length` bytes at offset `from` read as zeros, with `FALLOC_FL_ZERO_RANGE`.
    ///
    /// The blocks stay reserved, and dirty pages in the range are discarded without being written. Returns false if
    /// nothing was done. Only ext4 is supported: other file systems lack the call or write the dirty pages first.
    pub fn zero_range(&self, from: u64, length: u64) -> Result<bool, DiskError> {
        if !fstatfs(&self.file).is_ok_and(|disk| disk.f_type == libc::EXT4_SUPER_MAGIC) {
            return Ok(false);
        }
        match retry(|| fallocate(&self.file, FallocateFlags::ZERO_RANGE | FallocateFlags::KEEP_SIZE, from, length)) {
            Ok(()) => Ok(true),
            // Not supported on ext2, ext3, or files without extents.
            Err(e) if e.raw_os_error() == Some(libc::EOPNOTSUPP) => Ok(false),
            Err(e) => Err(self.error("zero range", e)),
        }
    }

    /// Writes up to [`ZERO_STEP_BYTES`] zeros at `from` and returns the next offset.
    ///
    /// The write does not go past `bytes` rounded up to a multiple of [`ALIGN`].
    pub fn zero_step(&self, from: u64, bytes: u64) -> Result<u64, DiskError> {
        let left = bytes.next_multiple_of(ALIGN as u64).saturating_sub(from);
        let step = left.min(ZERO_STEP_BYTES) as usize;
        self.write_at(from, &ZEROS.0[..step])?;
        Ok(from + step as u64)
    }

    /// Truncates the file to `size` after a failed allocation, to free the blocks. A failure is only logged.
    pub fn undo_allocation(&self, size: u64) {
        if let Err(e) = self.set_size(size) {
            tracing::warn!("cannot free the space of a failed allocation: {e}; check the disk");
        }
    }

    /// Performs all steps of [`crate::disk::Disk::allocate`] in one blocking call.
    pub fn allocate(&self, bytes: u64) -> Result<(), DiskError> {
        let size = self.size()?;
        let zeroed = self.reserve(bytes).and_then(|mut at| {
            while at < bytes {
                at = self.zero_step(at, bytes)?;
            }
            self.sync()
        });
        if zeroed.is_err() {
            self.undo_allocation(size);
        }
        zeroed
    }
}

#[cfg(test)]
mod tests;
