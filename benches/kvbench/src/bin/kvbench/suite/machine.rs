//! The resources of a run: its two CPUs, its temporary folder and the server programs.

use std::env;
use std::path::PathBuf;

use anyhow::{Context, ensure};
use kvbench::HostInfo;
use tempfile::TempDir;

use super::SuiteArgs;
use super::external::External;
use super::plan::System;
use super::process::run_to_end;

/// Disk space per byte of a dataset: 3 replicas, each with its tables, the output of a compaction, and its WAL.
/// The peers together need as much again.
const DISK_BYTES_PER_BYTE: u64 = 18;
/// Disk space for empty WALs, and for the writes of the measured rows.
const DISK_RESERVE_BYTES: u64 = 2 << 30;

/// The machine that runs the suite. Dropping it deletes the temporary folder.
pub struct Machine {
    pub dir: TempDir,
    pub server_cpu: usize,
    /// The same as `server_cpu` if there is only one CPU.
    pub load_cpu: usize,
    pub host: HostInfo,
    pub baseline_kvnode: Option<PathBuf>,
    /// The cluster of `--url`, which replaces the local ringkv nodes.
    pub external: Option<External>,
    bin_dir: PathBuf,
}

impl Machine {
    /// Creates a folder in `--dir`. Fails if its file system cannot hold a dataset of `dataset_bytes`.
    pub fn prepare(args: &SuiteArgs, dataset_bytes: u64, external: Option<External>) -> anyhow::Result<Machine> {
        let unusable = || format!("cannot create a folder in {}; choose another --dir", args.dir.display());
        let parent = args.dir.canonicalize().with_context(unusable)?;
        let space = rustix::fs::statvfs(&parent).with_context(unusable)?;
        if external.is_none() || !args.systems.is_empty() {
            check_space(space.f_bavail.saturating_mul(space.f_frsize), dataset_bytes)?;
        }
        let dir = tempfile::Builder::new().prefix("kvbench-suite-").tempdir_in(&parent).with_context(unusable)?;
        let bin_dir = match &args.bin_dir {
            Some(bin_dir) => bin_dir.to_owned(),
            None => env::current_exe().context("cannot locate kvbench; pass --bin-dir")?.with_file_name(""),
        };
        let host = HostInfo::detect(Some(&parent));
        // Neighboring CPUs are often threads of one core, so the load takes the last one.
        let [server_cpu, load_cpu] = [host.cpus.first(), host.cpus.last()].map(|cpu| *cpu.unwrap_or(&0));
        Ok(Machine {
            dir,
            server_cpu,
            load_cpu,
            host,
            baseline_kvnode: args.baseline_kvnode.clone(),
            external,
            bin_dir,
        })
    }

    /// Returns the path of one of ringkv's programs.
    pub fn own_program(&self, name: &str) -> anyhow::Result<PathBuf> {
        let path = self.bin_dir.join(name);
        ensure!(path.is_file(), "{} does not exist; build it with `-p {name}`, or pass --bin-dir", path.display());
        Ok(path)
    }

    /// Returns the path of the server program of `system`.
    pub fn server_program(&self, system: System) -> anyhow::Result<PathBuf> {
        let name = match system {
            System::Ringkv => return self.own_program("kvctl").and(self.own_program("kvnode")),
            System::Valkey | System::ValkeyGroups => "valkey-server",
            System::Kvrocks => "kvrocks",
            System::Etcd => "etcd",
        };
        let mut candidates: Vec<_> = env::split_paths(&env::var_os("PATH").unwrap_or_default()).collect();
        candidates.iter_mut().for_each(|dir| dir.push(name));
        let path = candidates.into_iter().find(|path| path.is_file());
        let path = path.with_context(|| format!("`{name}` is not on PATH"))?;
        ensure!(system != System::Etcd || cfg!(feature = "etcd"), "kvbench was built without `--features etcd`");
        Ok(path)
    }

    /// Returns the version of `system`, or the reason why it cannot be measured.
    pub async fn version(&self, system: System) -> anyhow::Result<String> {
        if let (System::Ringkv, Some(external)) = (system, &self.external) {
            return Ok(external.description.clone());
        }
        let text = run_to_end(&self.server_program(system)?, &["--version"]).await?;
        let mut words = text.split([' ', '=', '\n']);
        let version = words.find(|word| word.starts_with(|c: char| c.is_ascii_digit()) && word.contains('.'));
        Ok(version.unwrap_or("of unknown version").to_owned())
    }
}

fn check_space(free_bytes: u64, dataset_bytes: u64) -> anyhow::Result<()> {
    let needed = dataset_bytes * DISK_BYTES_PER_BYTE + DISK_RESERVE_BYTES;
    let [free_gib, needed_gib] = [free_bytes, needed].map(|bytes| bytes as f64 / f64::from(1 << 30));
    ensure!(
        free_bytes >= needed,
        "the suite needs {needed_gib:.1} GiB of disk space, but only {free_gib:.1} GiB are free; choose another \
         --dir, fewer --groups, or --quick"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::suite::experiments::memory::Data;
    use crate::suite::plan::{Group, largest_dataset_bytes};

    #[test]
    fn disk_space_must_suffice_for_the_largest_dataset() {
        let refusal = check_space(5 << 30, largest_dataset_bytes(&[Group::Keys], &[], false)).unwrap_err();
        assert!(refusal.to_string().contains("needs 21.4 GiB"), "{refusal}");
        assert!(check_space(5 << 30, largest_dataset_bytes(&[Group::Keys], &[], true)).is_ok());
        let fits = |data| check_space(30 << 30, largest_dataset_bytes(&[Group::Memory], &[data], false)).is_ok();
        assert!(fits(Data::Medium) && !fits(Data::Deep));
    }
}
