//! Collects the facts about a machine and a process that `kvctl doctor` checks.
//!
//! A node reports them in the `host` field of each store's status. `kvctl doctor --local` collects the same facts for
//! its own process. A fact that cannot be found is `None`, and collecting never fails.

#![expect(unsafe_code, reason = "queries the kernel through libc")]

mod disk;

pub use disk::measure_fsync;

use super::probe::Probes;
use super::{Machine, field, read};
use ringkv_wire::store_status::host::{Clock, Facts, Limits, Memory};
use rustix::process::{Resource, getrlimit};
use std::path::Path;
use std::sync::LazyLock;
use std::time::UNIX_EPOCH;

/// Whether the seccomp filter lets `adjtimex` return. One such as systemd's `@system-service` may kill the caller, so a
/// child process tries it first.
static SURVIVES_ADJTIMEX: LazyLock<bool> = LazyLock::new(|| {
    let mut status = -1;
    // SAFETY: the child makes only system calls, which is allowed after the fork of a threaded process. `status` is a
    // live integer.
    unsafe {
        match libc::fork() {
            0 => {
                // A killed child must leave no core dump.
                libc::prctl(libc::PR_SET_DUMPABLE, 0);
                is_clock_synchronized();
                libc::_exit(0)
            }
            child => child > 0 && libc::waitpid(child, &mut status, 0) == child && status == 0,
        }
    }
});

/// Collects the facts of this process, without those of a node and without [`measure_fsync`].
///
/// The call writes nothing, but blocks for as long as the file system of `data_dir` does.
///
/// ```
/// use ringkv_process::machine::{Machine, facts, probe::Probes};
/// let dir = std::env::temp_dir();
/// let facts = facts::collect(&Machine::detect(), &dir, &Probes::run(false));
/// assert!(facts.memory.ram_bytes > 0);
/// ```
pub fn collect(machine: &Machine, data_dir: &Path, probes: &Probes) -> Facts {
    let line = |path| Some(read(&machine.root, path).trim().to_owned()).filter(|text| !text.is_empty());
    let limit = |resource| getrlimit(resource).current;
    let status = read(&machine.root, "proc/self/status");
    let may_query_clock = field(&status, "Seccomp:") == Some(0) || *SURVIVES_ADJTIMEX;
    Facts {
        node: None,
        boot_id: line("proc/sys/kernel/random/boot_id"),
        kernel: kernel_release(),
        io_uring_error: probes.uring.clone().err(),
        cpus: std::thread::available_parallelism().ok().map(|cpus| cpus.get() as u64),
        limits: Limits {
            open_files: limit(Resource::Nofile),
            open_files_used: count_open_files().ok(),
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
        disk: disk::collect(data_dir, probes.direct_io),
        clock: Clock {
            wall_ms: wall_ms(),
            source: line("sys/devices/system/clocksource/clocksource0/current_clocksource"),
            is_synchronized: may_query_clock.then(is_clock_synchronized).flatten(),
        },
    }
}

/// Returns the time in ms since 1970, or 0 if the clock is set to an earlier time.
pub fn wall_ms() -> u64 {
    UNIX_EPOCH.elapsed().map_or(0, |since| since.as_millis() as u64)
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

/// Returns the number of this process's open descriptors.
///
/// # Errors
/// Fails if `/proc` is unreadable, or if the count needs a descriptor and none is free.
pub fn count_open_files() -> std::io::Result<u64> {
    // Since Linux 6.2 the size of the directory is the count, which saves listing many thousands of connections.
    match std::fs::metadata("/proc/self/fd")?.len() {
        0 => Ok(std::fs::read_dir("/proc/self/fd")?.count() as u64),
        count => Ok(count),
    }
}
