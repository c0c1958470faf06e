//! What is measured: one kind of work each.

use clap::ValueEnum;
use serde::{Deserialize, Serialize};
use std::fmt;

/// One kind of work. In this order they run, so that those that read find what the first has written.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Workload {
    /// A put each, in random order, each key once; not synced.
    LoadRandom,
    /// Gets of keys that are there, the engine's cache large enough for all of them.
    GetCached,
    /// Gets of keys that are not there.
    GetMissing,
    /// Scans of 100 entries from random keys.
    Scan,
    /// Gets of keys that are there beside a cache of 5% of the data; all else comes from the disk.
    GetDisk,
    /// Gets and puts of random keys, half of each.
    Mixed,
    /// A put each, in the order of keys; not synced.
    LoadSequential,
    /// Batches of 128 puts in random order, each batch synced.
    Synced,
    /// Puts of keys that are there, each pass over all of them in an order of its own; not synced.
    Overwrite,
    /// One such pass as no engine finds hard: so many puts a second and no more, [`STEADY_PER_MS`] of them due each millisecond. Latencies
    /// are from when a put was due.
    Steady,
}

/// Puts of [`Row::Steady`] in a millisecond.
pub const STEADY_PER_MS: u64 = 25;

impl Workload {
    /// Its name on the command line and in files.
    pub fn name(self) -> &'static str {
        match self {
            Workload::LoadRandom => "load-random",
            Workload::GetCached => "get-cached",
            Workload::GetMissing => "get-missing",
            Workload::Scan => "scan",
            Workload::GetDisk => "get-disk",
            Workload::Mixed => "mixed",
            Workload::LoadSequential => "load-sequential",
            Workload::Synced => "synced",
            Workload::Overwrite => "overwrite",
            Workload::Steady => "steady",
        }
    }

    /// Its name for people.
    pub fn title(self) -> &'static str {
        match self {
            Workload::LoadRandom => "put, random order, buffered",
            Workload::GetCached => "get, present, cached",
            Workload::GetMissing => "get, missing",
            Workload::Scan => "scan of 100",
            Workload::GetDisk => "get, present, cache of 5%, from disk",
            Workload::Mixed => "get and put, half of each, buffered",
            Workload::LoadSequential => "put, sequential order, buffered",
            Workload::Synced => "put, batches of 128, synced",
            Workload::Overwrite => "overwrite, random order, buffered",
            Workload::Steady => "overwrite, 25,000 a second, buffered",
        }
    }

    /// Whether something is written that must settle.
    pub fn writes(self) -> bool {
        !self.is_read_only()
    }

    /// Whether nothing is written.
    pub fn is_read_only(self) -> bool {
        matches!(self, Workload::GetCached | Workload::GetMissing | Workload::Scan | Workload::GetDisk)
    }

    /// Whether it works on what [`Row::LoadRandom`] has written.
    pub fn needs_data(self) -> bool {
        self.is_read_only() || self == Workload::Mixed
    }

    /// Whether it writes over what is there.
    pub fn overwrites(self) -> bool {
        matches!(self, Workload::Overwrite | Workload::Steady)
    }

    /// What its rate counts.
    pub fn rate_unit(self) -> &'static str {
        match self {
            Workload::Scan => "scans/s",
            Workload::Mixed => "calls/s",
            workload if workload.is_read_only() => "gets/s",
            _ => "entries/s",
        }
    }

    /// What its latencies are of.
    pub fn call_label(self) -> &'static str {
        match self {
            Workload::Scan => "a scan",
            Workload::Synced => "a batch",
            Workload::Mixed => "a call",
            workload if workload.is_read_only() => "a get",
            _ => "a put",
        }
    }
}

impl fmt::Display for Workload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}
