//! How a database is set up, and who has it open.

use crate::db::error::Error;
use crate::db::journal::{self, Segment, SyncPages};
use crate::db::{AsyncDb, Db};
use crate::disk::files::Root;
use crate::engine::{EngineOptions, block_cache_bytes};
use crate::sst::block::compression::Compression;
use rand::RngExt;
use std::fs::{File, OpenOptions, TryLockError};
use std::num::NonZero;
use std::path::{Path, PathBuf};

use super::background::unix_time_ms;
use super::state::MEMTABLES_MAX;

const LOCK_FILE: &str = "LOCK";
/// The least that memtables and the cache work with.
const MEMORY_BYTES_MIN: usize = 1 << 20;
/// The most: places in a memtable are counted in 32 bits.
const MEMTABLE_BYTES_MAX: usize = 64 << 30;
/// The most that reads have.
const CACHE_BYTES_MAX: usize = 1 << 40;

/// The smallest and the largest segment of the log.
const SEGMENT_BYTES: (usize, usize) = (2 << 20, 16 << 20);

/// Settings of a database. They may be other ones at each opening.
#[derive(Clone, Debug)]
pub struct Builder {
    memtable_bytes: usize,
    cache_bytes: usize,
    block_bytes: usize,
    compression: Compression,
    bottommost_compression: Compression,
    /// None: by [`Builder::memtable_bytes`].
    segment_bytes: Option<u64>,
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
            direct_io: true,
            cpus: std::thread::available_parallelism().map_or(1, NonZero::get),
        }
    }
}

impl Builder {
    /// What memtables take together, those being flushed included; 64 MiB unless said, from 1 MiB to 64 GiB. Their indexes
    /// come on top, up to a quarter of it; what snapshots and walks still look at is not counted, nor a batch that is larger.
    pub fn memtable_bytes(mut self, bytes: usize) -> Builder {
        self.memtable_bytes = bytes;
        self
    }

    /// What reads have: indexes and filters of all tables, and the block cache, which gets the rest, an eighth at least; 64 MiB
    /// unless said, from 1 MiB to 1 TiB. Indexes and filters take some 2.4 bytes a key; where they do not fit, lookups read what of
    /// them is not in memory.
    pub fn cache_bytes(mut self, bytes: usize) -> Builder {
        self.cache_bytes = bytes;
        self
    }

    /// Target size of a block, 512 to 32,768; 4,096 unless said.
    pub fn block_bytes(mut self, bytes: usize) -> Builder {
        self.block_bytes = bytes;
        self
    }

    /// How blocks are made smaller, in the last level too; LZ4 unless said. What is written stays as it is until it is merged.
    pub fn compression(mut self, compression: Compression) -> Builder {
        (self.compression, self.bottommost_compression) = (compression, compression);
        self
    }

    /// How blocks of the last level are made smaller, where most of the data is.
    pub fn bottommost_compression(mut self, compression: Compression) -> Builder {
        self.bottommost_compression = compression;
        self
    }

    /// Whether tables are read and written past the page cache where the file system can; yes unless said. Then `cache_bytes` is all
    /// the memory that reads have.
    pub fn direct_io(mut self, direct_io: bool) -> Builder {
        self.direct_io = direct_io;
        self
    }

    /// How many threads may work at once.
    #[cfg(test)]
    pub(super) fn cpus(mut self, cpus: usize) -> Builder {
        self.cpus = cpus;
        self
    }

    /// Size of the log's segments.
    #[cfg(test)]
    pub(super) fn segment_bytes(mut self, bytes: u64) -> Builder {
        self.segment_bytes = Some(bytes);
        self
    }

    /// Opens the database in a directory, made when it is not there.
    ///
    /// # Errors
    /// [`Error::Setting`]; [`Error::InUse`]; what disk, log or tables say.
    pub fn open(self, path: impl AsRef<Path>) -> Result<Db, Error> {
        self.open_with_sync(path.as_ref(), Box::new(Segment::sync_pages))
    }

    /// [`Builder::open`] as a future.
    ///
    /// # Errors
    /// As [`Builder::open`].
    pub async fn open_async(self, path: impl AsRef<Path>) -> Result<AsyncDb, Error> {
        AsyncDb::open_with(self, path.as_ref().to_path_buf()).await
    }

    /// [`Builder::open`], with `sync_pages` for the syncs of the log.
    pub(super) fn open_with_sync(self, path: &Path, sync_pages: SyncPages) -> Result<Db, Error> {
        let limits = [
            ("memtable_bytes", self.memtable_bytes, MEMTABLE_BYTES_MAX),
            ("cache_bytes", self.cache_bytes, CACHE_BYTES_MAX),
        ];
        for (what, bytes, max) in limits {
            if !(MEMORY_BYTES_MIN..=max).contains(&bytes) {
                return Err(Error::InvalidOption {
                    what: format!("{what} of {bytes}: from {MEMORY_BYTES_MIN} to {max}"),
                });
            }
        }
        if !(512..=32_768).contains(&self.block_bytes) {
            return Err(Error::InvalidOption {
                what: format!("block_bytes of {}: from 512 to 32,768", self.block_bytes),
            });
        }
        let root = Root::open(path)?;
        let lock = DirLock::acquire(root.path())?;
        let root = if self.direct_io { root } else { root.buffered() };
        let options = DbOptions { seed: rand::rng().random(), path: root.path().to_path_buf(), builder: self };
        Db::start(options, root, lock, sync_pages)
    }
}

/// Settings of an open database.
#[derive(Clone, Debug)]
pub(crate) struct DbOptions {
    builder: Builder,
    pub path: PathBuf,
    /// A secret of this opening.
    pub seed: u64,
}

impl DbOptions {
    /// What one memtable takes, bytes.
    pub fn memtable_bytes(&self) -> usize {
        self.builder.memtable_bytes / MEMTABLES_MAX
    }

    /// What blocks may take in memory when indexes and filters take so much, bytes.
    pub fn block_cache_bytes(&self, mapped_bytes: u64) -> usize {
        block_cache_bytes(self.builder.cache_bytes, mapped_bytes as usize)
    }

    /// How many threads may work at once.
    pub fn cpus(&self) -> usize {
        self.builder.cpus
    }

    /// The engine behind: it keeps neither blocks nor memtables in memory.
    pub fn engine_options(&self) -> EngineOptions {
        EngineOptions {
            cache_bytes: self.builder.cache_bytes,
            caches_blocks: false,
            memtable_bytes: 0,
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

    /// Milliseconds since 1970.
    pub fn now_ms(&self) -> u64 {
        unix_time_ms()
    }
}

/// Size of the log's segments beside such memtables: small ones are flushed often, and their log is given up as soon.
fn segment_bytes(memtable_bytes: usize) -> u64 {
    (memtable_bytes / 4).clamp(SEGMENT_BYTES.0, SEGMENT_BYTES.1).next_multiple_of(4096) as u64
}

/// Keeps others from opening the database, until it is dropped.
#[derive(Debug)]
pub(crate) struct DirLock(File);

impl Drop for DirLock {
    /// Not by closing the file alone: a child that another thread is starting has it open too, until it becomes its program.
    fn drop(&mut self) {
        let _ = self.0.unlock();
    }
}

impl DirLock {
    fn acquire(dir: &Path) -> Result<DirLock, Error> {
        let failed = |what| move |error| crate::error::DiskError::io(LOCK_FILE, what, error);
        let mut options = OpenOptions::new();
        let file =
            options.write(true).create(true).truncate(false).open(dir.join(LOCK_FILE)).map_err(failed("open"))?;
        match file.try_lock() {
            Ok(()) => Ok(DirLock(file)),
            Err(TryLockError::WouldBlock) => Err(Error::InUse { path: dir.to_path_buf() }),
            Err(TryLockError::Error(error)) => Err(failed("lock")(error).into()),
        }
    }
}
