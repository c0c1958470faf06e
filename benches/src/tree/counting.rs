//! A `Disk` wrapper that counts I/O and space, to measure amplification independently of the engine's statistics.

use ringkv_storage::disk::{Disk, DiskBuf, Mapped, OpenMode};
use ringkv_storage::error::DiskError;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;

/// The category of a file, derived from its path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileKind {
    /// SSTables.
    Table,
    /// Manifests and the `CURRENT` file.
    Manifest,
    /// The WAL and all other files.
    Other,
}

impl FileKind {
    fn from_path(path: &str) -> FileKind {
        if path.contains("tables/") {
            return FileKind::Table;
        }
        let name = path.rsplit('/').next().unwrap_or_default();
        if name.starts_with("MANIFEST") || name.starts_with("CURRENT") { FileKind::Manifest } else { FileKind::Other }
    }
}

/// I/O and space counters for one file category.
#[derive(Clone, Copy, Debug, Default)]
pub struct Counts {
    /// Bytes written, including the zeros written by `allocate`.
    pub bytes_written: u64,
    /// Number of `read_at` calls.
    pub reads: u64,
    /// Current total size of the files that have not been removed.
    pub bytes_now: u64,
    /// Maximum of `bytes_now` since [`CountingDisk::reset_peaks`].
    pub bytes_peak: u64,
}

impl Counts {
    fn resize(&mut self, from: u64, to: u64) {
        self.bytes_now = self.bytes_now - from + to;
        self.bytes_peak = self.bytes_peak.max(self.bytes_now);
    }
}

#[derive(Default)]
struct State {
    counts: [Counts; 3],
    /// Size of each existing file that was created through this disk.
    sizes: BTreeMap<String, u64>,
}

impl State {
    fn counts_mut(&mut self, path: &str) -> &mut Counts {
        &mut self.counts[FileKind::from_path(path) as usize]
    }

    /// Extends the recorded size of a file to at least `end` and returns the growth in bytes.
    fn grow_to(&mut self, path: &str, end: u64) -> u64 {
        let Some(size) = self.sizes.get_mut(path) else { return 0 };
        let from = *size;
        let to = end.max(*size);
        *size = to;
        self.counts_mut(path).resize(from, to);
        to - from
    }

    fn on_removed(&mut self, path: &str) {
        if let Some(size) = self.sizes.remove(path) {
            self.counts_mut(path).resize(size, 0);
        }
    }
}

/// Counts operations and forwards them to the inner disk. Clones share the counters.
#[derive(Clone)]
pub struct CountingDisk<D> {
    disk: D,
    state: Rc<RefCell<State>>,
}

/// An open file and its path.
#[derive(Clone)]
pub struct CountedFile<F> {
    file: F,
    path: Rc<str>,
}

impl<D: Disk> CountingDisk<D> {
    /// Wraps `disk` with zeroed counters. Existing files do not count as used space.
    pub fn new(disk: D) -> CountingDisk<D> {
        CountingDisk { disk, state: Rc::default() }
    }

    /// Returns the counters for `kind`.
    pub fn counts(&self, kind: FileKind) -> Counts {
        self.state.borrow().counts[kind as usize]
    }

    /// Resets each peak to the current size.
    pub fn reset_peaks(&self) {
        self.state.borrow_mut().counts.iter_mut().for_each(|counts| counts.bytes_peak = counts.bytes_now);
    }

    fn on_write(&self, path: &str, offset: u64, bytes: usize) {
        let mut state = self.state.borrow_mut();
        state.counts_mut(path).bytes_written += bytes as u64;
        state.grow_to(path, offset + bytes as u64);
    }
}

impl<D: Disk> Disk for CountingDisk<D> {
    type File = CountedFile<D::File>;

    async fn open(&self, path: &str, mode: OpenMode) -> Result<Self::File, DiskError> {
        let file = self.disk.open(path, mode).await?;
        if mode == OpenMode::Create {
            self.state.borrow_mut().sizes.insert(path.to_owned(), 0);
        }
        Ok(CountedFile { file, path: path.into() })
    }

    async fn size(&self, file: &Self::File) -> Result<u64, DiskError> {
        self.disk.size(&file.file).await
    }

    async fn read_at(&self, file: &Self::File, offset: u64, buf: DiskBuf) -> (Result<usize, DiskError>, DiskBuf) {
        self.state.borrow_mut().counts_mut(&file.path).reads += 1;
        self.disk.read_at(&file.file, offset, buf).await
    }

    async fn write_at(&self, file: &Self::File, offset: u64, buf: DiskBuf) -> (Result<(), DiskError>, DiskBuf) {
        self.on_write(&file.path, offset, buf.len());
        self.disk.write_at(&file.file, offset, buf).await
    }

    async fn write_durable(&self, file: &Self::File, offset: u64, buf: DiskBuf) -> (Result<(), DiskError>, DiskBuf) {
        self.on_write(&file.path, offset, buf.len());
        self.disk.write_durable(&file.file, offset, buf).await
    }

    async fn sync(&self, file: &Self::File) -> Result<(), DiskError> {
        self.disk.sync(&file.file).await
    }

    async fn allocate(&self, file: &Self::File, bytes: u64) -> Result<(), DiskError> {
        self.disk.allocate(&file.file, bytes).await?;
        let mut state = self.state.borrow_mut();
        let zeros = state.grow_to(&file.path, bytes);
        state.counts_mut(&file.path).bytes_written += zeros;
        Ok(())
    }

    async fn sync_dir(&self, path: &str) -> Result<(), DiskError> {
        self.disk.sync_dir(path).await
    }

    async fn create_dir(&self, path: &str) -> Result<(), DiskError> {
        self.disk.create_dir(path).await
    }

    async fn rename(&self, from: &str, to: &str) -> Result<(), DiskError> {
        self.disk.rename(from, to).await?;
        let mut state = self.state.borrow_mut();
        let size = state.sizes.get(from).copied();
        state.on_removed(from);
        state.on_removed(to);
        if let Some(size) = size {
            state.sizes.insert(to.to_owned(), 0);
            state.grow_to(to, size);
        }
        Ok(())
    }

    async fn link(&self, from: &str, to: &str) -> Result<(), DiskError> {
        self.disk.link(from, to).await
    }

    async fn remove(&self, path: &str) -> Result<(), DiskError> {
        self.disk.remove(path).await?;
        self.state.borrow_mut().on_removed(path);
        Ok(())
    }

    async fn remove_dir(&self, path: &str) -> Result<(), DiskError> {
        self.disk.remove_dir(path).await
    }

    async fn list(&self, path: &str) -> Result<Vec<String>, DiskError> {
        self.disk.list(path).await
    }

    async fn map(
        &self,
        file: &Self::File,
        range: Range<u64>,
        verify: &dyn Fn(&[u8]) -> bool,
    ) -> Result<Mapped, DiskError> {
        self.disk.map(&file.file, range, verify).await
    }
}
