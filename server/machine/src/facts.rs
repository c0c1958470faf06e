//! The facts about a machine and a process that `kvctl doctor` checks.
//!
//! A node reports them in the `host` field of each store's status. `kvctl doctor --local` collects the same facts for
//! its own process. A fact that cannot be found is `None`, and collecting never fails.

mod disk;

pub use disk::Disk;

use crate::probe::Probes;
use crate::{Machine, field, read};
use rustix::process::{Resource, getrlimit};
use serde::{Deserialize, Serialize};
use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};

/// The facts about one process and its machine.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Facts {
    /// How the node runs. It is `None` if the process is not a node.
    pub node: Option<Node>,
    /// The kernel's random ID of this boot. Processes with the same ID share a machine, even across containers.
    pub boot_id: Option<String>,
    /// The kernel's release, as `uname -r` prints it.
    pub kernel: Option<String>,
    /// The reason why the process cannot use io_uring, if it cannot.
    pub io_uring_error: Option<String>,
    /// The CPUs that the process can keep busy, within its affinity mask and its cgroup's quota.
    pub cpus: Option<u64>,
    /// The resource limits.
    pub limits: Limits,
    /// The memory.
    pub memory: Memory,
    /// The file system of the data directory.
    pub disk: Disk,
    /// The wall clock.
    pub clock: Clock,
}

/// How a node runs.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Node {
    /// The ringkv release, such as `0.1.0`.
    pub release: String,
    /// The number of stores.
    pub stores: u64,
    /// The number of core threads.
    pub cores: u64,
    /// `glommio`, or `epoll` if any core uses that.
    pub io_backend: String,
    /// The reason why the node has chosen epoll. It is `None` if the operator has.
    pub fallback_reason: Option<String>,
    /// Whether the node has begun to shut down.
    pub is_stopping: bool,
}

/// The soft resource limits of a process. A limit of `None` means that there is none.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Limits {
    /// The most open files (`ulimit -n`).
    pub open_files: Option<u64>,
    /// The files that are open now, if that is known.
    pub open_files_used: Option<u64>,
    /// The most locked memory (`ulimit -l`). `CAP_IPC_LOCK` lifts this limit.
    pub locked_bytes: Option<u64>,
    /// The largest file (`ulimit -f`).
    pub file_bytes: Option<u64>,
    /// The lower of the limits on the address space (`ulimit -v`) and on the data segment (`ulimit -d`).
    pub address_space_bytes: Option<u64>,
}

/// The memory of a machine, as one process sees it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Memory {
    /// The size of the RAM.
    pub ram_bytes: u64,
    /// See [`Machine::cgroup_limit_bytes`].
    pub cgroup_limit_bytes: Option<u64>,
    /// See [`Machine::spare_bytes`].
    pub spare_bytes: Option<i64>,
    /// The memory of the process that is in swap space.
    pub swapped_bytes: Option<u64>,
}

/// The wall clock of a machine.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Clock {
    /// The time, in ms since 1970.
    pub wall_ms: u64,
    /// The kernel's clock source, such as `tsc`.
    pub source: Option<String>,
    /// Whether a daemon such as chrony has told the kernel that the clock is synchronized.
    pub is_synchronized: Option<bool>,
}

impl Facts {
    /// Collects the facts of this process, without those of a [`Node`] and without [`Disk::measure_fsync`].
    ///
    /// The call writes nothing, but blocks for as long as the file system of `data_dir` does.
    ///
    /// ```
    /// use ringkv_machine::{Machine, facts::Facts, probe::Probes};
    /// let dir = std::env::temp_dir();
    /// let facts = Facts::collect(&Machine::detect(), &dir, &Probes::run(&dir));
    /// assert!(facts.memory.ram_bytes > 0);
    /// ```
    pub fn collect(machine: &Machine, data_dir: &Path, probes: &Probes) -> Facts {
        let line = |path| Some(read(&machine.root, path).trim().to_owned()).filter(|text| !text.is_empty());
        let limit = |resource| getrlimit(resource).current;
        let status = read(&machine.root, "proc/self/status");
        Facts {
            node: None,
            boot_id: line("proc/sys/kernel/random/boot_id"),
            kernel: kernel_release(),
            io_uring_error: probes.uring.clone().err(),
            cpus: std::thread::available_parallelism().ok().map(|cpus| cpus.get() as u64),
            limits: Limits {
                open_files: limit(Resource::Nofile),
                open_files_used: count_open_files(),
                locked_bytes: probes.lockable_bytes,
                file_bytes: limit(Resource::Fsize),
                address_space_bytes: limit(Resource::As).into_iter().chain(limit(Resource::Data)).min(),
            },
            memory: Memory {
                ram_bytes: machine.ram_bytes(),
                cgroup_limit_bytes: machine.cgroup_limit_bytes(),
                spare_bytes: machine.spare_bytes(),
                swapped_bytes: field(&status, "VmSwap:").map(|kib| kib << 10),
            },
            disk: Disk::collect(data_dir, probes.direct_io),
            clock: Clock {
                wall_ms: wall_ms(),
                source: line("sys/devices/system/clocksource/clocksource0/current_clocksource"),
                // A seccomp filter, such as systemd's `@system-service`, may kill a process that calls `adjtimex`.
                is_synchronized: (field(&status, "Seccomp:") == Some(0)).then(is_clock_synchronized).flatten(),
            },
        }
    }
}

/// Returns the time in ms since 1970, or 0 if the clock is set to an earlier time.
pub fn wall_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64)
}

fn kernel_release() -> Option<String> {
    // SAFETY: `utsname` consists of byte arrays, for which zeros are valid.
    let mut names: libc::utsname = unsafe { std::mem::zeroed() };
    // SAFETY: the pointer refers to a live `utsname`.
    let is_filled = unsafe { libc::uname(&mut names) } == 0;
    let release = names.release.iter().flat_map(|byte| byte.to_ne_bytes()).take_while(|&byte| byte != 0);
    is_filled.then(|| release.map(char::from).collect())
}

fn is_clock_synchronized() -> Option<bool> {
    // SAFETY: `timex` consists of integers, for which zeros are valid.
    let mut state: libc::timex = unsafe { std::mem::zeroed() };
    // SAFETY: the pointer refers to a live `timex`. Its `modes` is 0, so the call only reads the clock's state.
    let is_filled = unsafe { libc::adjtimex(&mut state) } >= 0;
    is_filled.then_some(state.status & libc::STA_UNSYNC == 0)
}

fn count_open_files() -> Option<u64> {
    // Since Linux 6.2 the size of the directory is the count, which saves listing many thousands of connections.
    match std::fs::metadata("/proc/self/fd").ok()?.len() {
        0 => Some(std::fs::read_dir("/proc/self/fd").ok()?.count() as u64),
        count => Some(count),
    }
}
