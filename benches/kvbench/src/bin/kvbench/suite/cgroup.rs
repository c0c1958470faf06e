//! A memory cgroup, without which a peer would keep its data in the kernel's page cache.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::Context;

/// A cgroup with a memory limit. Dropping it removes the cgroup, whose processes must have exited.
pub struct MemoryCgroup(PathBuf);

impl MemoryCgroup {
    /// Creates the cgroup with a limit of `mib`.
    pub fn create(mib: u32) -> anyhow::Result<MemoryCgroup> {
        let version_1 = Path::new("/sys/fs/cgroup/memory");
        let (root, limit_file) = match version_1.is_dir() {
            true => (version_1, "memory.limit_in_bytes"),
            false => (Path::new("/sys/fs/cgroup"), "memory.max"),
        };
        let path = root.join(format!("kvbench-{}", std::process::id()));
        let failure = || format!("cannot create the memory cgroup {}; run as root", path.display());
        fs::create_dir(&path).with_context(failure)?;
        let cgroup = MemoryCgroup(path.clone());
        fs::write(path.join(limit_file), (u64::from(mib) << 20).to_string()).with_context(failure)?;
        Ok(cgroup)
    }

    /// Moves the process `pid` into the cgroup.
    pub fn add(&self, pid: u32) -> anyhow::Result<()> {
        fs::write(self.0.join("cgroup.procs"), pid.to_string()).context("cannot move a server into its cgroup")
    }
}

impl Drop for MemoryCgroup {
    fn drop(&mut self) {
        let _an_empty_cgroup_is_harmless = fs::remove_dir(&self.0);
    }
}
