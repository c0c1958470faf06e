//! The figures of the process and of its data directory's file system. A figure that cannot be read is 0.

use crate::memory::NodeMemory;
use ringkv_process::machine::facts::count_open_files;
use rustix::process::{Resource, getrlimit};
use rustix::time::{ClockId, clock_gettime};
use std::path::Path;

#[derive(Clone, Copy, Debug, Default)]
pub struct Process {
    pub cpu_seconds: f64,
    pub resident_bytes: u64,
    pub budget_bytes: u64,
    pub is_short_of_memory: bool,
    pub open_fds: u64,
    pub max_fds: u64,
    pub disk_available_bytes: u64,
    pub disk_capacity_bytes: u64,
}

impl Process {
    pub fn read(data_dir: &Path, memory: &NodeMemory) -> Process {
        let cpu = clock_gettime(ClockId::ProcessCPUTime);
        let disk = rustix::fs::statvfs(data_dir).ok();
        let max_fds = getrlimit(Resource::Nofile).current.unwrap_or(0);
        Process {
            cpu_seconds: cpu.tv_sec as f64 + cpu.tv_nsec as f64 / 1e9,
            resident_bytes: memory.resident_bytes(),
            budget_bytes: memory.budget_bytes(),
            is_short_of_memory: memory.is_short(),
            open_fds: open_fds(max_fds),
            max_fds,
            disk_available_bytes: disk.as_ref().map_or(0, |disk| disk.f_bavail.saturating_mul(disk.f_frsize)),
            disk_capacity_bytes: disk.as_ref().map_or(0, |disk| disk.f_blocks.saturating_mul(disk.f_frsize)),
        }
    }
}

fn open_fds(max_fds: u64) -> u64 {
    count_open_files().unwrap_or_else(|error| if error.raw_os_error() == Some(libc::EMFILE) { max_fds } else { 0 })
}
