//! The schema of the TOML configuration file, and its conversion to configuration types.

use crate::config::{ConfigError, Cores, parse, retired};
use ringkv_core::gossip;
use ringkv_process::log;
use ringkv_shard::config::StoreLimits;
use ringkv_storage::sst::block::compression::Compression;
use serde::Deserialize;
use std::path::{Path, PathBuf};

/// The top level of the file. Every key is optional, and an unknown key is an error.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct ConfigFile {
    pub data_dir: Option<PathBuf>,
    pub listen: Option<String>,
    pub advertise: Option<String>,
    pub advertise_client: Option<String>,
    pub name: Option<String>,
    pub rack: Option<String>,
    pub weight: Option<u16>,
    pub stores: Option<u16>,
    pub cores: Option<CoresEntry>,
    pub pin: Option<String>,
    pub spin_us: Option<u64>,
    pub io_backend: Option<String>,
    pub seeds: Vec<String>,
    pub insecure: bool,
    pub log_format: Option<log::Format>,
    pub log_level: Option<log::Level>,
    pub memory: MemoryEntry,
    pub tables: TablesEntry,
    pub gossip: GossipEntry,
}

/// The `cores` key: a count (`cores = 2`) or a CPU list (`cores = "0,2"`).
#[derive(Debug, Deserialize)]
#[serde(untagged)]
pub enum CoresEntry {
    Count(usize),
    List(String),
}

/// The `[memory]` table. Sizes are in MiB per store, except `session_mib`, which is per shard.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct MemoryEntry {
    memtable_mib: Option<usize>,
    cache_mib: Option<usize>,
    session_mib: Option<usize>,
    segment_mib: Option<u64>,
    wal_retention_mib: Option<u64>,
}

/// The `[tables]` table, with SSTable settings.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct TablesEntry {
    compression: Option<CompressionEntry>,
}

/// The `[gossip]` table.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct GossipEntry {
    interval_ms: Option<u64>,
    fanout: Option<usize>,
}

/// The compression of last-level SSTables.
#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(rename_all = "lowercase")]
enum CompressionEntry {
    None,
    Lz4,
    Zstd,
}

impl GossipEntry {
    pub fn resolve(&self) -> gossip::Settings {
        let default = gossip::Settings::default();
        let interval_ms = self.interval_ms.unwrap_or(default.interval_ms);
        gossip::Settings { interval_ms, fanout: self.fanout.unwrap_or(default.fanout) }
    }
}

impl TablesEntry {
    /// Returns `limits` with the configured compression.
    pub fn apply(&self, limits: StoreLimits) -> StoreLimits {
        let compression = match self.compression {
            None => limits.compression,
            Some(CompressionEntry::None) => Compression::None,
            Some(CompressionEntry::Lz4) => Compression::Lz4,
            Some(CompressionEntry::Zstd) => Compression::Zstd,
        };
        StoreLimits { compression, ..limits }
    }
}

impl ConfigFile {
    pub fn read(path: &Path) -> Result<ConfigFile, ConfigError> {
        let path_display = path.display();
        let text =
            std::fs::read_to_string(path).map_err(|e| ConfigError(format!("cannot read {path_display}: {e}")))?;
        let invalid = |e: toml::de::Error| {
            // The error's own text has several lines, and a log entry has one.
            let before = e.span().and_then(|span| text.get(..span.start));
            let number = before.map(|before| before.matches('\n').count());
            let line = number.and_then(|at| Some(format!(", line {} (`{}`)", at + 1, text.lines().nth(at)?.trim())));
            ConfigError(format!("cannot parse {path_display}{}: {}", line.unwrap_or_default(), e.message()))
        };
        retired::reject_keys(&toml::from_str(&text).map_err(invalid)?)?;
        toml::from_str(&text).map_err(invalid)
    }
}

impl CoresEntry {
    pub fn resolve(self) -> Result<Cores, ConfigError> {
        match self {
            CoresEntry::Count(n) => parse::cores(&n.to_string()),
            CoresEntry::List(list) => parse::cores(&list),
        }
    }
}

impl MemoryEntry {
    pub fn resolve(&self) -> StoreLimits {
        let mut limits = StoreLimits::default();
        let set = |to: &mut usize, mib: Option<usize>| *to = mib.map_or(*to, |n| n << 20);
        set(&mut limits.memtable_bytes, self.memtable_mib);
        set(&mut limits.cache_bytes, self.cache_mib);
        set(&mut limits.session_bytes, self.session_mib);
        limits.segment_bytes = self.segment_mib.map_or(limits.segment_bytes, |n| n << 20);
        limits.wal_retention_bytes =
            self.wal_retention_mib.map_or(StoreLimits::wal_retention_for(limits.memtable_bytes), |n| n << 20);
        limits
    }
}
