//! The schema of the TOML configuration file, and its conversion to configuration types.

use crate::config::{ConfigError, StoreSettings};
use ringkv_core::gossip;
use ringkv_process::log;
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
    pub meta_only: Option<bool>,
    pub stores: Option<u16>,
    pub cores: Option<CoresEntry>,
    pub pin: Option<String>,
    pub spin_us: Option<u64>,
    pub io_backend: Option<String>,
    pub seeds: Vec<String>,
    pub tls: bool,
    pub tls_dir: Option<PathBuf>,
    pub join_token_file: Option<PathBuf>,
    pub insecure: bool,
    pub log_format: Option<log::Format>,
    pub log_level: Option<log::Level>,
    pub memory: Option<String>,
    pub max_protocol_version: Option<u16>,
    pub store: StoreEntry,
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

/// The `[store]` table. Sizes are in MiB per store.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct StoreEntry {
    memtable_mib: Option<u64>,
    segment_mib: Option<u64>,
    wal_retention_mib: Option<u64>,
    disk_reserve_mib: Option<u64>,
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
        toml::from_str(&text).map_err(invalid)
    }
}

impl CoresEntry {
    /// Returns the entry as the flag `--cores` would have it.
    pub fn into_text(self) -> String {
        match self {
            CoresEntry::Count(n) => n.to_string(),
            CoresEntry::List(list) => list,
        }
    }
}

impl StoreEntry {
    pub fn resolve(&self, tables: &TablesEntry) -> Result<StoreSettings, ConfigError> {
        let bytes = |key: &str, mib: Option<u64>, min: u64, max: u64| match mib {
            Some(mib) if !(min..=max).contains(&mib) => {
                Err(ConfigError(format!("store.{key} must be {min} to {max}, not {mib}")))
            }
            mib => Ok(mib.map(|mib| mib << 20)),
        };
        Ok(StoreSettings {
            memtable_bytes: bytes("memtable_mib", self.memtable_mib, 1, 8 << 10)?.map(|bytes| bytes as usize),
            segment_bytes: bytes("segment_mib", self.segment_mib, 4, 1 << 10)?,
            wal_retention_bytes: bytes("wal_retention_mib", self.wal_retention_mib, 0, 1 << 20)?,
            disk_reserve_bytes: bytes("disk_reserve_mib", self.disk_reserve_mib, 0, 1 << 30)?,
            compression: tables.compression.map(|compression| match compression {
                CompressionEntry::None => Compression::None,
                CompressionEntry::Lz4 => Compression::Lz4,
                CompressionEntry::Zstd => Compression::Zstd,
            }),
        })
    }
}
