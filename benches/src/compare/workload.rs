//! The list of workloads and their properties.

use clap::ValueEnum;
use serde::{Deserialize, Serialize};

/// A benchmark workload. Workloads run in declaration order, so that reads find the data that the first one wrote.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Workload {
    /// Unsynced puts of every key once, in random order.
    LoadRandom,
    /// Random gets of existing keys, with a cache that holds all the data.
    GetCached,
    /// Random gets of keys that do not exist.
    GetMissing,
    /// Scans of 100 entries from random keys.
    Scan,
    /// Random gets of existing keys, with a cache of 5% of the data. Cache misses go to the disk.
    GetDisk,
    /// 50% gets and 50% unsynced puts, of random keys.
    Mixed,
    /// Unsynced puts of every key once, in key order.
    LoadSequential,
    /// Synced batches of 128 puts, in random order.
    Synced,
    /// Unsynced overwrites of all keys, in a different random order in each pass.
    Overwrite,
    /// One overwrite pass at a fixed rate of 25,000 puts per second. Latency is measured from each put's scheduled
    /// time.
    Steady,
}

/// Number of puts that [`Workload::Steady`] schedules per millisecond.
pub const STEADY_PER_MS: u64 = 25;

impl Workload {
    /// Returns the title used in tables and charts.
    pub fn title(self) -> &'static str {
        match self {
            Workload::LoadRandom => "put, random order, buffered",
            Workload::GetCached => "get, present, cached",
            Workload::GetMissing => "get, missing",
            Workload::Scan => "scan of 100",
            Workload::GetDisk => "get, present, 5% cache, from disk",
            Workload::Mixed => "50% get, 50% put, buffered",
            Workload::LoadSequential => "put, sequential order, buffered",
            Workload::Synced => "put, synced batches of 128, latency per batch",
            Workload::Overwrite => "overwrite, random order, buffered",
            Workload::Steady => "overwrite, 25,000 per second, buffered",
        }
    }

    /// Returns whether the workload writes, so that the trial must wait for flushes and compactions.
    pub fn writes(self) -> bool {
        !self.is_read_only()
    }

    /// Returns whether the workload only reads.
    pub fn is_read_only(self) -> bool {
        matches!(self, Workload::GetCached | Workload::GetMissing | Workload::Scan | Workload::GetDisk)
    }

    /// Returns whether the workload uses the data that [`Workload::LoadRandom`] wrote.
    pub fn needs_data(self) -> bool {
        self.is_read_only() || self == Workload::Mixed
    }

    /// Returns whether the workload loads its own keys and then overwrites them.
    pub fn overwrites(self) -> bool {
        matches!(self, Workload::Overwrite | Workload::Steady)
    }
}
