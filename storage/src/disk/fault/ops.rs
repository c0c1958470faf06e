//! The [`Disk`] implementation of [`FaultDisk`]. Each operation waits for its delay, draws a fault, and takes effect.

use super::FaultDisk;
use super::content::SECTOR_BYTES;
use super::knobs::{Fault, OpKind};
use super::state::{Change, State, parent};
use super::testing::yield_once;
use crate::disk::{ALIGN, Disk, DiskBuf, Mapped, OpenMode, SECTOR_BYTES_MIN};
use crate::error::DiskError;
use std::cell::RefCell;
use std::io;
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;

/// Handle to an open file of a [`FaultDisk`].
#[derive(Clone, Debug)]
pub struct FaultFile {
    inode: u64,
    path: Rc<str>,
    boot: u64,
    writable: bool,
}

/// Returns the error that the kernel reports for a device failure.
fn eio(path: &str, what: &'static str) -> DiskError {
    DiskError::io(path, what, io::Error::from_raw_os_error(libc::EIO))
}

/// Returns the error that the kernel reports for a direct read of a bad sector.
fn unreadable(path: &str, offset: u64) -> DiskError {
    DiskError::io(path, "read", io::Error::from_raw_os_error(libc::ENODATA)).at_offset(offset)
}

fn io_error(path: &str, what: &'static str, kind: io::ErrorKind) -> DiskError {
    DiskError::Io { path: path.to_owned(), what, offset: None, source: Arc::new(io::Error::from(kind)) }
}

/// Guard for a change in flight. If the future is dropped early, the guard marks the change as abandoned. The change
/// may then still take effect, like I/O that was already submitted to the kernel.
struct InFlight {
    state: Rc<RefCell<State>>,
    boot: u64,
    change_id: u64,
}

impl Drop for InFlight {
    fn drop(&mut self) {
        let mut state = self.state.borrow_mut();
        if state.boot == self.boot {
            state.abandon(self.change_id);
        }
    }
}

impl FaultDisk {
    fn check_alive(&self, boot: u64, path: &str) -> Result<(), DiskError> {
        let state = self.state.borrow();
        if self.boot == state.boot && boot == state.boot && !state.down {
            return Ok(());
        }
        let source = Arc::new(io::Error::other("handle is from before a simulated crash"));
        Err(DiskError::Io { path: path.to_owned(), what: "crash", offset: None, source })
    }

    async fn delay(&self, kind: OpKind) {
        let (latency, yields) = {
            let mut state = self.state.borrow_mut();
            let max = u64::from(state.yields);
            let yields = if max == 0 { 0 } else { 1 + state.below(max) };
            (state.latency.clone(), yields)
        };
        match latency {
            Some(latency) => latency(kind).await,
            None => {
                for _ in 0..yields {
                    yield_once().await;
                }
            }
        }
    }

    /// Waits for the operation's delay and returns its fault, if any. Fails after a crash or on [`Fault::Eio`].
    async fn begin_op(&self, kind: OpKind, boot: u64, path: &str) -> Result<Option<Fault>, DiskError> {
        self.check_alive(boot, path)?;
        self.delay(kind).await;
        self.check_alive(boot, path)?;
        match self.state.borrow_mut().pick_fault(kind, path) {
            Some(Fault::Eio) => Err(eio(path, "operation")),
            other => Ok(other),
        }
    }

    /// Runs a modifying operation. The change is in flight during its delay, so a crash may apply it in part.
    async fn run_change(&self, kind: OpKind, boot: u64, path: &str, change: Change) -> Result<(), DiskError> {
        self.check_alive(boot, path)?;
        let change_id = self.state.borrow_mut().begin(change);
        let guard = InFlight { state: self.state.clone(), boot: self.boot, change_id };
        self.delay(kind).await;
        self.check_alive(boot, path)?;
        let mut state = self.state.borrow_mut();
        let due = state.take_change(change_id);
        let Some(change) = due else {
            drop(state);
            // The disk halted at this change, which stays in flight. The guard borrows the state when dropped.
            drop(guard);
            return self.check_alive(boot, path);
        };
        let result = apply_with_faults(&mut state, kind, path, change);
        drop(state);
        result
    }

    async fn write(&self, file: &FaultFile, offset: u64, buf: &DiskBuf) -> Result<(), DiskError> {
        assert!(offset.is_multiple_of(ALIGN as u64), "{}: write at {offset} is not aligned", file.path);
        if !file.writable {
            return Err(io_error(&file.path, "write", io::ErrorKind::PermissionDenied));
        }
        let change = Change::Write { inode: file.inode, offset, data: Rc::from(&buf[..]) };
        self.run_change(OpKind::Write, file.boot, &file.path, change).await
    }

    async fn read(&self, kind: OpKind, file: &FaultFile, offset: u64, out: &mut [u8]) -> Result<usize, DiskError> {
        let fault = self.begin_op(kind, file.boot, &file.path).await?;
        let mut state = self.state.borrow_mut();
        state.reads = (state.reads.0 + 1, state.reads.1 + out.len() as u64);
        let random = state.random_u64();
        let inside = state.below(out.len() as u64);
        let inode = state.inodes.entry(file.inode).or_default();
        let end = offset + out.len() as u64;
        if overlaps(&inode.bad_range, offset..end) {
            return Err(unreadable(&file.path, offset));
        }
        let from = match fault {
            Some(Fault::BitFlip) => {
                inode.flip(offset + inside, (random % 8) as u8);
                offset
            }
            Some(Fault::MisdirectedRead) => misdirected_offset(random, offset, inode.visible.size),
            _ => offset,
        };
        Ok(inode.visible.read(from, out))
    }
}

fn overlaps(a: &Range<u64>, b: Range<u64>) -> bool {
    a.start < b.end && b.start < a.end
}

/// Picks another aligned offset in a file of `size` bytes. Returns `offset` if the file has fewer than 2 pages.
fn misdirected_offset(random: u64, offset: u64, size: u64) -> u64 {
    let pages = size / ALIGN as u64;
    let page = offset / ALIGN as u64;
    if pages < 2 {
        return offset;
    }
    (page + 1 + random % (pages - 1)) % pages * ALIGN as u64
}

fn apply_with_faults(state: &mut State, kind: OpKind, path: &str, change: Change) -> Result<(), DiskError> {
    if state.fail_at.is_some_and(|at| state.changes > at) {
        if let Change::Sync { inode } = change {
            state.fail_sync(inode);
        }
        return Err(eio(path, "write"));
    }
    let fault = state.pick_fault(kind, path);
    match (fault, change) {
        (Some(Fault::Eio), _) => Err(eio(path, "operation")),
        (Some(Fault::NoSpace), _) => Err(DiskError::NoSpace { path: path.to_owned() }),
        (Some(Fault::LostWrite | Fault::LostSync), _) => Ok(()),
        (Some(Fault::FailedSync), Change::Sync { inode }) => {
            state.fail_sync(inode);
            Err(eio(path, "sync"))
        }
        (Some(Fault::TornWrite), Change::Write { inode, offset, data }) => {
            state.torn_write(inode, offset, &data);
            Err(eio(path, "write"))
        }
        (Some(Fault::ShortWrite), Change::Write { inode, offset, data }) => {
            // Round down, because sectors are atomic.
            let wanted = data.len();
            let got = (state.below(data.len() as u64) / SECTOR_BYTES * SECTOR_BYTES) as usize;
            state.apply(Change::Write { inode, offset, data: data[..got].into() }, path)?;
            Err(DiskError::ShortWrite { path: path.to_owned(), offset, wanted, got })
        }
        (Some(Fault::MisdirectedWrite), Change::Write { inode, offset, data }) => {
            let size = state.inodes.get(&inode).map_or(0, |i| i.visible.size);
            let random = state.random_u64();
            state.apply(Change::Write { inode, offset: misdirected_offset(random, offset, size), data }, path)
        }
        (_, Change::Write { inode, offset, data })
            if state.inodes.get(&inode).is_some_and(|i| overlaps(&i.bad_range, offset..offset + data.len() as u64)) =>
        {
            Err(eio(path, "write"))
        }
        (_, change) => state.apply(change, path),
    }
}

impl Disk for FaultDisk {
    type File = FaultFile;

    async fn open(&self, path: &str, mode: OpenMode) -> Result<FaultFile, DiskError> {
        self.begin_op(OpKind::Open, self.boot, path).await?;
        let file = |inode| FaultFile { inode, path: path.into(), boot: self.boot, writable: mode != OpenMode::Read };
        if mode != OpenMode::Create {
            let inode = self.state.borrow().names.get(path).copied();
            return inode.map(file).ok_or_else(|| DiskError::NotFound { path: path.to_owned() });
        }
        let inode = {
            let mut state = self.state.borrow_mut();
            if state.names.contains_key(path) || state.has_dir(path) {
                return Err(io_error(path, "create", io::ErrorKind::AlreadyExists));
            }
            if !state.has_dir(parent(path)) {
                return Err(DiskError::NotFound { path: path.to_owned() });
            }
            state.new_inode()
        };
        // The creation is a second step with its own delay, so another task may create the file after the check above.
        self.run_change(OpKind::Open, self.boot, path, Change::Create { path: path.to_owned(), inode }).await?;
        Ok(file(inode))
    }

    async fn size(&self, file: &FaultFile) -> Result<u64, DiskError> {
        self.begin_op(OpKind::Size, file.boot, &file.path).await?;
        Ok(self.state.borrow().inodes.get(&file.inode).map_or(0, |inode| inode.visible.size))
    }

    fn sector_bytes(&self) -> usize {
        SECTOR_BYTES_MIN
    }

    async fn read_at(&self, file: &FaultFile, offset: u64, mut buf: DiskBuf) -> (Result<usize, DiskError>, DiskBuf) {
        let is_aligned = offset.is_multiple_of(SECTOR_BYTES_MIN as u64) && buf.len().is_multiple_of(SECTOR_BYTES_MIN);
        assert!(is_aligned, "{}: read at {offset} is not aligned", file.path);
        let result = self.read(OpKind::Read, file, offset, &mut buf).await;
        (result, buf)
    }

    async fn write_at(&self, file: &FaultFile, offset: u64, buf: DiskBuf) -> (Result<(), DiskError>, DiskBuf) {
        let result = self.write(file, offset, &buf).await;
        (result, buf)
    }

    async fn write_durable(&self, file: &FaultFile, offset: u64, buf: DiskBuf) -> (Result<(), DiskError>, DiskBuf) {
        let mut result = self.write(file, offset, &buf).await;
        if result.is_ok() {
            result = self.sync(file).await;
        }
        (result, buf)
    }

    async fn sync(&self, file: &FaultFile) -> Result<(), DiskError> {
        self.run_change(OpKind::Sync, file.boot, &file.path, Change::Sync { inode: file.inode }).await
    }

    async fn allocate(&self, file: &FaultFile, bytes: u64) -> Result<(), DiskError> {
        let change = Change::Grow { inode: file.inode, bytes };
        self.run_change(OpKind::Allocate, file.boot, &file.path, change).await?;
        self.sync(file).await
    }

    async fn sync_dir(&self, path: &str) -> Result<(), DiskError> {
        if !self.state.borrow().has_dir(path) {
            return Err(DiskError::NotFound { path: path.to_owned() });
        }
        self.run_change(OpKind::SyncDir, self.boot, path, Change::SyncDir { path: path.to_owned() }).await
    }

    async fn create_dir(&self, path: &str) -> Result<(), DiskError> {
        self.run_change(OpKind::CreateDir, self.boot, path, Change::CreateDir { path: path.to_owned() }).await
    }

    async fn rename(&self, from: &str, to: &str) -> Result<(), DiskError> {
        if !self.state.borrow().has_dir(parent(to)) {
            return Err(DiskError::NotFound { path: to.to_owned() });
        }
        let change = Change::Rename { from: from.to_owned(), to: to.to_owned() };
        self.run_change(OpKind::Rename, self.boot, from, change).await
    }

    async fn link(&self, from: &str, to: &str) -> Result<(), DiskError> {
        let inode = self.state.borrow().names.get(from).copied();
        let inode = inode.ok_or_else(|| DiskError::NotFound { path: from.to_owned() })?;
        self.run_change(OpKind::Rename, self.boot, to, Change::Link { path: to.to_owned(), inode }).await
    }

    fn total_bytes(&self) -> Option<u64> {
        self.state.borrow().knobs.size
    }

    fn free_bytes(&self) -> Option<u64> {
        let mut state = self.state.borrow_mut();
        let bytes = state.free_bytes();
        state.least_free_bytes = state.least_free_bytes.min(bytes);
        Some(bytes).filter(|&bytes| bytes != u64::MAX)
    }

    async fn remove(&self, path: &str) -> Result<(), DiskError> {
        if self.state.borrow().has_dir(path) {
            return Err(io_error(path, "remove", io::ErrorKind::IsADirectory));
        }
        self.run_change(OpKind::Remove, self.boot, path, Change::Remove { path: path.to_owned() }).await
    }

    async fn remove_dir(&self, path: &str) -> Result<(), DiskError> {
        if self.state.borrow().has_entries(path) {
            return Err(io_error(path, "remove directory", io::ErrorKind::DirectoryNotEmpty));
        }
        self.run_change(OpKind::Remove, self.boot, path, Change::RemoveDir { path: path.to_owned() }).await
    }

    async fn list(&self, path: &str) -> Result<Vec<String>, DiskError> {
        self.begin_op(OpKind::List, self.boot, path).await?;
        let state = self.state.borrow();
        if !state.has_dir(path) {
            return Err(DiskError::NotFound { path: path.to_owned() });
        }
        let all = state.names.keys().chain(state.dirs.iter());
        let mut names: Vec<String> = all
            .filter(|name| parent(name) == path)
            .map(|name| name[path.len()..].trim_start_matches('/').to_owned())
            .collect();
        names.sort();
        Ok(names)
    }

    async fn map(&self, file: &FaultFile, range: Range<u64>) -> Result<Mapped, DiskError> {
        let bytes = range.end.saturating_sub(range.start);
        let mut section = vec![0; bytes as usize];
        let got = self.read(OpKind::Map, file, range.start, &mut section).await?;
        if got as u64 == bytes {
            return Ok(Mapped::new(section));
        }
        Err(DiskError::Section { path: file.path.to_string(), offset: range.start, bytes })
    }
}
