//! Command-line arguments, and the trial parameters derived from them.

use crate::compare::engine::Engine;
use crate::compare::trial::{Compression, Trial};
use crate::compare::workload::Workload;
use crate::data::USER_BYTES;
use clap::{Parser, ValueEnum};
use std::path::{Path, PathBuf};

/// Runs the same workloads on several embedded key-value stores and reports medians and ratios.
///
/// Each trial (one workload on one engine) runs in its own process, so that CPU time, memory and I/O are attributed to
/// that engine alone.
#[derive(Debug, Parser)]
pub struct Args {
    /// Engines to compare [default: all that are compiled in, except null]. The first, in the order of the possible
    /// values, is compared with each of the others.
    #[arg(long, value_enum, value_delimiter = ',')]
    pub engines: Vec<Engine>,
    /// Workloads to run [default: all].
    #[arg(long, value_enum, value_delimiter = ',')]
    pub workloads: Vec<Workload>,
    /// Number of distinct keys. Keys are 16 bytes and values 100 bytes.
    #[arg(long, default_value_t = 1_000_000, value_parser = clap::value_parser!(u64).range(1_000..1 << 32))]
    pub entries: u64,
    /// Number of distinct keys in the `overwrite` and `steady` workloads.
    #[arg(long, default_value_t = 2_000_000, value_parser = clap::value_parser!(u64).range(1_000..1 << 32))]
    pub overwrite_entries: u64,
    /// Number of times that the `overwrite` workload overwrites each key.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=100))]
    pub overwrites: u64,
    /// Number of calls in the get and mixed workloads [default: the number of entries, at most 1,000,000]. The `scan`
    /// workload makes 5% as many.
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
    pub gets: Option<u64>,
    /// Number of times to repeat every trial. Engines are interleaved within each run.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..))]
    pub runs: u64,
    /// Table compression, for all engines that have it. With LZ4, half of each value is zeros.
    #[arg(long, value_enum, default_value_t = Compression::None)]
    pub compression: Compression,
    /// Write buffer (memtable) size of each engine.
    #[arg(long, default_value_t = 64, value_name = "MIB", value_parser = clap::value_parser!(u64).range(1..=65_536))]
    pub write_buffer_mib: u64,
    /// Block cache size of each engine. The `get-cached` and `get-disk` workloads choose their own size.
    #[arg(long, default_value_t = 64, value_name = "MIB", value_parser = clap::value_parser!(u64).range(1..=65_536))]
    pub cache_mib: u64,
    /// Write one SVG chart per metric to this directory.
    #[arg(long, value_name = "DIR")]
    pub svg: Option<PathBuf>,
}

/// Cache size of the `get-disk` workload, as a percentage of the data size.
const SMALL_CACHE_PERCENT: u64 = 5;
/// Cache size of the `get-cached` workload, as a multiple of the data size. It allows for per-entry overhead.
const LARGE_CACHE_FACTOR: u64 = 4;
const GETS_MAX: u64 = 1_000_000;
/// Lower bound on the cache size: an engine needs some cache to work at all.
const CACHE_BYTES_MIN: u64 = 1 << 20;

impl Args {
    /// Returns the selected engines, sorted and deduplicated. The default is every compiled-in engine except `null`.
    pub fn engines(&self) -> anyhow::Result<Vec<Engine>> {
        if let Some(feature) = self.engines.iter().find_map(|engine| engine.missing_feature()) {
            anyhow::bail!("this program was built without `--features {feature}`; see benches/README.md");
        }
        let is_default = |engine: &Engine| engine.missing_feature().is_none() && *engine != Engine::Null;
        let is_selected =
            |engine: &Engine| self.engines.contains(engine) || self.engines.is_empty() && is_default(engine);
        Ok(Engine::value_variants().iter().copied().filter(is_selected).collect())
    }

    /// Returns the selected workloads in execution order.
    pub fn workloads(&self) -> Vec<Workload> {
        let all = Workload::value_variants().iter().copied();
        all.filter(|workload| self.workloads.is_empty() || self.workloads.contains(workload)).collect()
    }

    /// Returns the parameters for running `workload` on `engine` with its data in `dir`.
    pub fn trial(&self, engine: Engine, workload: Workload, dir: &Path) -> Trial {
        let entries = if workload.overwrites() { self.overwrite_entries } else { self.entries };
        let data = entries * USER_BYTES;
        let cache_bytes = match workload {
            Workload::GetCached => data * LARGE_CACHE_FACTOR,
            Workload::GetDisk => data * SMALL_CACHE_PERCENT / 100,
            _ => self.cache_mib << 20,
        };
        Trial {
            engine,
            workload,
            dir: dir.to_owned(),
            entries,
            passes: if workload == Workload::Steady { 1 } else { self.overwrites },
            gets: self.gets.unwrap_or(entries.min(GETS_MAX)),
            compression: self.compression,
            write_buffer_bytes: self.write_buffer_mib << 20,
            cache_bytes: cache_bytes.max(CACHE_BYTES_MIN),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(words: &[&str]) -> Args {
        Args::try_parse_from([&["compare"], words].concat()).unwrap()
    }

    #[test]
    fn workloads_and_engines_are_sorted_and_deduplicated() {
        let args = parsed(&["--workloads", "mixed,load-random,mixed", "--engines", "null"]);
        assert_eq!(args.workloads(), [Workload::LoadRandom, Workload::Mixed]);
        assert_eq!(args.engines().unwrap(), [Engine::Null]);
    }

    #[test]
    fn cache_size_depends_on_the_workload() {
        let args = parsed(&["--entries", "1000000", "--cache-mib", "32"]);
        let cache = |workload| args.trial(Engine::Null, workload, Path::new("/x")).cache_bytes;
        assert_eq!(cache(Workload::Scan), 32 << 20);
        assert_eq!(cache(Workload::GetDisk), 5_800_000);
        assert_eq!(cache(Workload::GetCached), 464_000_000);
        assert_eq!(args.trial(Engine::Null, Workload::Overwrite, Path::new("/x")).calls(), 20_000_000);
    }
}
