//! The [`KvEngine`] trait, which every engine adapter implements, and the list of engines.

#[cfg(feature = "fjall")]
mod fjall;
#[cfg(feature = "heed")]
mod lmdb;
mod null;
mod ringkv;
#[cfg(feature = "rocksdb")]
mod rocksdb;

use crate::compare::trial::Trial;
use crate::data::Key;
use anyhow::Result;
use clap::ValueEnum;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::path::Path;
use std::time::Duration;

/// The operations that workloads run. One thread makes all calls; an engine may use background threads.
pub trait KvEngine {
    /// Writes an entry without fsync. On return it is in the page cache: it survives a process crash, but not a power
    /// failure.
    fn put(&mut self, key: &[u8], value: &[u8]) -> Result<()>;

    /// Writes `entries` as one batch, which is on stable storage when the call returns.
    fn put_synced(&mut self, entries: &[(Key, &[u8])]) -> Result<()>;

    /// Calls `on_value` with the value of `key`, if the key exists.
    fn get(&mut self, key: &[u8], on_value: &mut dyn FnMut(&[u8])) -> Result<()>;

    /// Calls `on_entry` for up to `limit` entries in key order, starting at `from` (inclusive).
    fn scan(&mut self, from: &[u8], limit: usize, on_entry: &mut dyn FnMut(&[u8], &[u8])) -> Result<()>;

    /// Writes buffered entries to the engine's data files.
    fn flush(&mut self) -> Result<()>;

    /// Returns whether a flush or compaction is running or pending.
    fn is_busy(&mut self) -> Result<bool> {
        Ok(false)
    }

    /// Returns how long [`KvEngine::is_busy`] must stay false before the engine counts as idle.
    fn quiet_period(&self) -> Duration {
        Duration::ZERO
    }

    /// Restarts the counters that [`KvEngine::close`] returns.
    fn reset_counters(&mut self) {}

    /// Closes the engine and returns the bytes that it wrote since [`KvEngine::reset_counters`].
    fn close(self: Box<Self>) -> Result<WriteCounters>;

    /// Returns whether reads return the data that was written. Results are verified only if they do.
    fn stores_data(&self) -> bool {
        true
    }
}

/// Bytes written according to the engine's own counters. A field is `None` if the engine does not report it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WriteCounters {
    /// Table bytes written by memtable flushes.
    pub flushed_bytes: Option<u64>,
    /// Table bytes written by compactions.
    pub compacted_bytes: Option<u64>,
    /// Bytes written to the WAL.
    #[serde(rename = "log_bytes")]
    pub wal_bytes: Option<u64>,
}

impl WriteCounters {
    /// Returns the total table bytes written, if both counters are known.
    pub fn tables(&self) -> Option<u64> {
        Some(self.flushed_bytes? + self.compacted_bytes?)
    }
}

/// An engine under test.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Engine {
    /// The embedded database of ringkv.
    Ringkv,
    /// An LSM tree written in Rust.
    Fjall,
    /// A copy-on-write B-tree in a memory-mapped file.
    Lmdb,
    /// The reference LSM tree, written in C++.
    Rocksdb,
    /// An engine that does no work, to measure the overhead of the harness.
    Null,
}

/// The role of a file in an engine's directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FileKind {
    /// An SSTable: written once and later deleted.
    Table,
    /// A write-ahead log.
    Wal,
    /// Any other file. Its growth is not tracked.
    Other,
}

impl Engine {
    /// Returns the display name.
    pub fn name(self) -> &'static str {
        match self {
            Engine::Ringkv => "ringkv",
            Engine::Fjall => "fjall",
            Engine::Lmdb => "LMDB",
            Engine::Rocksdb => "RocksDB",
            Engine::Null => "null",
        }
    }

    /// Returns the Cargo feature that this engine needs, if the program was built without it.
    pub fn missing_feature(self) -> Option<&'static str> {
        match self {
            Engine::Fjall if !cfg!(feature = "fjall") => Some("fjall"),
            Engine::Lmdb if !cfg!(feature = "heed") => Some("heed"),
            Engine::Rocksdb if !cfg!(feature = "rocksdb") => Some("rocksdb"),
            _ => None,
        }
    }

    /// Classifies a file by its path, to estimate the bytes written from file lengths.
    ///
    /// Only RocksDB's tables and WAL and fjall's tables are recognized.
    pub fn file_kind(self, path: &Path) -> FileKind {
        let ends = |with: &str| path.extension().is_some_and(|extension| extension == with);
        match self {
            Engine::Rocksdb if ends("sst") => FileKind::Table,
            Engine::Rocksdb if self.is_wal(path) => FileKind::Wal,
            Engine::Fjall if path.components().any(|part| part.as_os_str() == "tables") => FileKind::Table,
            _ => FileKind::Other,
        }
    }

    /// Returns whether `path` is a WAL file, active or preallocated. WAL space does not grow with the stored data, so
    /// it is reported separately.
    pub fn is_wal(self, path: &Path) -> bool {
        let ends = |with: &str| path.extension().is_some_and(|extension| extension == with);
        match self {
            Engine::Rocksdb => ends("log"),
            Engine::Fjall => ends("jnl"),
            Engine::Ringkv => ends("wal"),
            Engine::Lmdb | Engine::Null => false,
        }
    }

    /// Opens the engine in the trial's directory, which may hold the data of an earlier trial.
    pub fn open(self, trial: &Trial) -> Result<Box<dyn KvEngine>> {
        anyhow::ensure!(self.missing_feature().is_none(), "this program was built without {self}");
        match self {
            Engine::Ringkv => ringkv::open(trial),
            #[cfg(feature = "fjall")]
            Engine::Fjall => fjall::open(trial),
            #[cfg(feature = "heed")]
            Engine::Lmdb => lmdb::open(trial),
            #[cfg(feature = "rocksdb")]
            Engine::Rocksdb => rocksdb::open(trial),
            _ => Ok(null::open(trial)),
        }
    }
}

impl fmt::Display for Engine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}
