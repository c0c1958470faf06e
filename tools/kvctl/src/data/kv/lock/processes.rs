//! Finds and reaps the descendants of this process.
//!
//! A process group would miss those that leave it. A *subreaper* instead adopts every orphan below it, so that all
//! descendants stay in its tree in `/proc`.

use rustix::io::Errno;
use rustix::process::{Pid, Signal, WaitOptions, WaitStatus, getpid, kill_process, wait};

/// The fields of `/proc/PID/stat` that `kvctl lock` needs.
pub struct Process {
    pub pid: Pid,
    pub is_stopped: bool,
    pub parent: i32,
    pub group: i32,
    pub session: i32,
}

impl Process {
    /// Returns `None` if the process does not exist.
    pub fn read(pid: Pid) -> Option<Process> {
        let stat = std::fs::read(format!("/proc/{}/stat", pid.as_raw_pid())).ok()?;
        // The name before the fields may contain any bytes.
        let mut fields = str::from_utf8(stat.rsplit(|&byte| byte == b')').next()?).ok()?.split_whitespace();
        let is_stopped = fields.next()? == "T";
        let mut number = || fields.next()?.parse().ok();
        Some(Process { pid, is_stopped, parent: number()?, group: number()?, session: number()? })
    }
}

/// Returns the descendants of this process, parents first, without the processes `spared` and their descendants.
pub fn descendants(spared: &[Process]) -> Vec<Process> {
    let entries = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    let pids = entries.filter_map(|entry| Pid::from_raw(entry.file_name().to_str()?.parse().ok()?));
    let pids = pids.filter(|&pid| spared.iter().all(|process| process.pid != pid));
    let mut others = Vec::from_iter(pids.filter_map(Process::read));
    let mut found = Vec::new();
    let mut parents = vec![getpid()];
    while let Some(parent) = parents.pop() {
        for child in others.extract_if(.., |process| process.parent == parent.as_raw_pid()) {
            parents.push(child.pid);
            found.push(child);
        }
    }
    found
}

/// Sends `signal` to the [`descendants`], and returns whether there was one.
pub fn signal_descendants(signal: Signal, spared: &[Process]) -> bool {
    let found = descendants(spared);
    for process in &found {
        let _already_exited = kill_process(process.pid, signal);
    }
    !found.is_empty()
}

/// Passes each child that has ended to `on_exit`, and returns whether a child is left.
pub fn reap(mut on_exit: impl FnMut(Pid, WaitStatus)) -> bool {
    loop {
        match wait(WaitOptions::NOHANG) {
            Ok(Some((pid, status))) => on_exit(pid, status),
            rest => return !matches!(rest, Err(Errno::CHILD)),
        }
    }
}
