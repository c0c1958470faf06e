//! Database settings and the directory lock.

use crate::Db;
use crate::error::Error;
use crate::journal::{self, Segment, SyncPages};
use rand::RngExt;
use ringkv_storage::disk::file_cache::with_free_descriptor;
use ringkv_storage::disk::files::Root;
use ringkv_storage::disk::private::{self, FILE_MODE};
use ringkv_storage::engine::{EngineOptions, block_cache_bytes};
use ringkv_storage::sst::block::compression::Compression;
use std::fs::{File, OpenOptions, TryLockError};
use std::io;
use std::num::NonZero;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use super::state::MEMTABLES_MAX;

pub(crate) const LOCK_FILE: &str = "LOCK";
/// Minimum memtable budget and minimum cache budget.
const MEMORY_BYTES_MIN: usize = 1 << 20;
/// Maximum memtable budget, because positions within a memtable are 32 bits wide.
const MEMTABLE_BYTES_MAX: usize = 64 << 30;
/// Maximum cache budget.
const CACHE_BYTES_MAX: usize = 1 << 40;

/// Minimum size of a journal segment.
const SEGMENT_BYTES_MIN: usize = 2 << 20;
/// Maximum size of a journal segment.
const SEGMENT_BYTES_MAX: usize = 16 << 20;

/// A write is durable after at most this pause and two syncs, which makes 100 ms on a disk that syncs in 30 ms.
const SYNC_PAUSE: Duration = Duration::from_millis(40);

/// Settings for opening a database. They are not persisted and may differ between opens.
#[derive(Clone, Debug)]
pub struct Builder {
    memtable_bytes: usize,
    cache_bytes: usize,
    block_bytes: usize,
    compression: Compression,
    bottommost_compression: Compression,
    /// `None` derives the size from [`Builder::memtable_bytes`].
    segment_bytes: Option<u64>,
    /// The pause between two background syncs of the journal.
    pub(crate) sync_pause: Duration,
    direct_io: bool,
    cpus: usize,
}

impl Default for Builder {
    fn default() -> Builder {
        Builder {
            memtable_bytes: 64 << 20,
            cache_bytes: 64 << 20,
            block_bytes: 4096,
            compression: Compression::Lz4,
            bottommost_compression: Compression::Lz4,
            segment_bytes: None,
            sync_pause: SYNC_PAUSE,
            direct_io: false,
            cpus: std::thread::available_parallelism().map_or(1, NonZero::get),
        }
    }
}

impl Builder {
    /// Sets the memory budget of all memtables, including those being flushed: 1 MiB to 64 GiB, 64 MiB by default.
    ///
    /// Memtable indexes add up to 25%. Oversized batches, and memtables that snapshots or ranges retain, do not count
    /// toward the budget.
    pub fn memtable_bytes(mut self, bytes: usize) -> Builder {
        self.memtable_bytes = bytes;
        self
    }

    /// Sets the memory budget for table indexes, filters and the block cache: 1 MiB to 1 TiB, 64 MiB by default.
    ///
    /// Indexes and filters take about 2.6 bytes per key. The block cache gets the remainder, and at least 12.5%.
    /// Lookups read from disk any index or filter that does not fit.
    pub fn cache_bytes(mut self, bytes: usize) -> Builder {
        self.cache_bytes = bytes;
        self
    }

    /// Sets the target size of a table block: 512 to 32,768 bytes, 4,096 by default.
    pub fn block_bytes(mut self, bytes: usize) -> Builder {
        self.block_bytes = bytes;
        self
    }

    /// Sets the block compression of all levels, including the last. The default is LZ4.
    ///
    /// Existing tables keep their compression until compaction rewrites them.
    pub fn compression(mut self, compression: Compression) -> Builder {
        self.compression = compression;
        self.bottommost_compression = compression;
        self
    }

    /// Sets the block compression of the last level, which holds most of the data.
    ///
    /// Call this after [`Builder::compression`], which overwrites it.
    pub fn bottommost_compression(mut self, compression: Compression) -> Builder {
        self.bottommost_compression = compression;
        self
    }

    /// Sets whether table I/O bypasses the page cache (`O_DIRECT`) if the file system supports it.
    ///
    /// The default is false, so the kernel keeps tables in the machine's free memory, and takes that memory back when
    /// a program needs it. With direct I/O, `cache_bytes` is the only cache that reads have, so raise it as well.
    pub fn direct_io(mut self, direct_io: bool) -> Builder {
        self.direct_io = direct_io;
        self
    }

    /// Overrides the number of CPUs.
    #[cfg(test)]
    pub(crate) fn cpus(mut self, cpus: usize) -> Builder {
        self.cpus = cpus;
        self
    }

    /// Overrides the journal segment size.
    #[cfg(test)]
    pub(crate) fn segment_bytes(mut self, bytes: u64) -> Builder {
        self.segment_bytes = Some(bytes);
        self
    }

    /// Opens the database in the directory `path`, and creates it if it is missing.
    ///
    /// # Errors
    /// [`Error::InvalidOption`] if a setting is out of range. [`Error::InUse`] if the database is already open.
    /// [`Error::Storage`] on an I/O error or corruption.
    pub fn open(self, path: impl AsRef<Path>) -> Result<Db, Error> {
        self.open_with_sync(path.as_ref(), Box::new(Segment::sync_pages))
    }

    /// Like [`Builder::open`], but syncs the journal with `sync_pages`.
    pub(crate) fn open_with_sync(self, path: &Path, sync_pages: SyncPages) -> Result<Db, Error> {
        let limits = [
            ("memtable_bytes", self.memtable_bytes, MEMTABLE_BYTES_MAX),
            ("cache_bytes", self.cache_bytes, CACHE_BYTES_MAX),
        ];
        for (what, bytes, max) in limits {
            if !(MEMORY_BYTES_MIN..=max).contains(&bytes) {
                return Err(Error::InvalidOption {
                    what: format!("invalid {what} of {bytes}: must be {MEMORY_BYTES_MIN} to {max}"),
                });
            }
        }
        if !(512..=32_768).contains(&self.block_bytes) {
            return Err(Error::InvalidOption {
                what: format!("invalid block_bytes of {}: must be 512 to 32768", self.block_bytes),
            });
        }
        let root = Root::open(path)?;
        let lock = DirLock::acquire(root.path())?;
        private::restrict_dir(root.path(), is_database_entry);
        let root = if self.direct_io { root } else { root.buffered() };
        let options = DbOptions { seed: rand::rng().random(), path: root.path().to_path_buf(), builder: self };
        Db::start(options, root, lock, sync_pages)
    }
}

/// Validated settings of an open database.
#[derive(Clone, Debug)]
pub(crate) struct DbOptions {
    builder: Builder,
    pub path: PathBuf,
    /// A random secret, generated for each open, that seeds hashes, salts and IDs.
    pub seed: u64,
}

impl DbOptions {
    /// Returns the pause between two background syncs.
    pub fn sync_pause(&self) -> Duration {
        self.builder.sync_pause
    }

    /// Returns the size of one memtable.
    pub fn memtable_bytes(&self) -> usize {
        self.builder.memtable_bytes / MEMTABLES_MAX
    }

    /// Returns the block cache's budget when indexes and filters take `mapped_bytes`.
    pub fn block_cache_bytes(&self, mapped_bytes: u64) -> usize {
        block_cache_bytes(self.builder.cache_bytes, mapped_bytes as usize)
    }

    /// Returns the number of CPUs that the database may use.
    pub fn cpus(&self) -> usize {
        self.builder.cpus
    }

    /// Returns the engine's options. Its block cache is disabled, because the database has its own.
    pub fn engine_options(&self) -> EngineOptions {
        EngineOptions {
            cache_bytes: self.builder.cache_bytes,
            caches_blocks: false,
            block_bytes: self.builder.block_bytes,
            compression: self.builder.compression,
            bottommost_compression: self.builder.bottommost_compression,
            seed: self.seed,
            ..EngineOptions::default()
        }
    }

    pub fn journal_options(&self) -> journal::JournalOptions {
        let segment_bytes = self.builder.segment_bytes.unwrap_or_else(|| segment_bytes(self.builder.memtable_bytes));
        journal::JournalOptions { segment_bytes, prepared_segments: 1, seed: self.seed }
    }
}

/// Returns the journal segment size. Small memtables flush often, and small segments can be released as often.
fn segment_bytes(memtable_bytes: usize) -> u64 {
    (memtable_bytes / 4).clamp(SEGMENT_BYTES_MIN, SEGMENT_BYTES_MAX).next_multiple_of(4096) as u64
}

/// Returns whether a database creates an entry called `name` in its directory.
fn is_database_entry(name: &str) -> bool {
    matches!(name, LOCK_FILE | "log" | "tables") || name.starts_with("CURRENT") || name.starts_with("MANIFEST-")
}

/// Fails if new files in `dir` would get another owner than its `lock` file has, who could then not read them.
///
/// A probe tells their owner, because some file systems give all files to one user.
fn check_owner(dir: &Path, lock: &File) -> io::Result<()> {
    let owner = lock.metadata()?.uid();
    if owner == rustix::process::geteuid().as_raw() {
        return Ok(());
    }
    let probe = dir.join(format!(".probe-{:016x}", rand::rng().random::<u64>()));
    let created = File::create_new(&probe)?;
    std::fs::remove_file(&probe)?;
    if created.metadata()?.uid() == owner {
        return Ok(());
    }
    Err(io::Error::other(format!(
        "the database belongs to user {owner}, who could not read the files of this process; open it as that user, or \
         take it over with `chown -R`"
    )))
}

/// An exclusive lock on the database directory, released on drop.
#[derive(Debug)]
pub(crate) struct DirLock(Arc<File>);

impl Drop for DirLock {
    /// Unlocks explicitly. Closing is not enough, because a forked child shares the descriptor until it calls `exec`.
    fn drop(&mut self) {
        let _ = self.0.unlock();
    }
}

impl DirLock {
    pub fn file(&self) -> Arc<File> {
        self.0.clone()
    }

    fn acquire(dir: &Path) -> Result<DirLock, Error> {
        let failed = |what| move |error| ringkv_storage::error::DiskError::io(LOCK_FILE, what, error);
        let mut options = OpenOptions::new();
        options.write(true).create(true).truncate(false).mode(FILE_MODE);
        let file = with_free_descriptor(|| options.open(dir.join(LOCK_FILE))).map_err(failed("open"))?;
        check_owner(dir, &file).map_err(failed("open"))?;
        match file.try_lock() {
            Ok(()) => Ok(DirLock(Arc::new(file))),
            Err(TryLockError::WouldBlock) => Err(Error::InUse { path: dir.to_path_buf() }),
            Err(TryLockError::Error(error)) => Err(failed("lock")(error).into()),
        }
    }
}
