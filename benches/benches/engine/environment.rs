//! Describes the machine and revision of a run, and reads CPU-time clocks.

use rustix::time::{ClockId, clock_gettime};
use serde_json::{Map, Value, json};
use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

/// Returns the fields added to each JSON line: date, git commit, CPU, kernel, file system of `dir`, and scale.
pub fn describe(dir: &Path, scale: f64) -> Map<String, Value> {
    let description = json!({
        "date": command_output("date", &["-u", "+%F"]),
        "commit": git_commit(),
        "cpu": cpu_model(),
        "cpus": std::thread::available_parallelism().map_or(1, usize::from),
        "kernel": fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default().trim(),
        "file_system": file_system(dir),
        "scale": scale,
    });
    description.as_object().expect("the description is a JSON object").clone()
}

/// Returns the short commit hash, followed by `+` if the working tree has changes.
fn git_commit() -> String {
    let root = concat!(env!("CARGO_MANIFEST_DIR"), "/..");
    let changed = command_output("git", &["-C", root, "status", "--porcelain"]);
    let plus = if changed.is_empty() { "" } else { "+" };
    command_output("git", &["-C", root, "rev-parse", "--short", "HEAD"]) + plus
}

/// Returns a program's trimmed standard output, or an empty string if it cannot run.
fn command_output(program: &str, arguments: &[&str]) -> String {
    let output = Command::new(program).args(arguments).output();
    output.map(|output| String::from_utf8_lossy(&output.stdout).trim().to_owned()).unwrap_or_default()
}

fn cpu_model() -> Option<String> {
    let text = fs::read_to_string("/proc/cpuinfo").ok()?;
    let line = text.lines().find(|line| line.starts_with("model name"))?;
    line.split_once(':').map(|(_, model)| model.trim().to_owned())
}

/// Returns the type of the file system that holds `dir`, found by the longest matching mount point.
fn file_system(dir: &Path) -> Option<String> {
    let dir = dir.canonicalize().ok()?;
    let mounts = fs::read_to_string("/proc/self/mounts").ok()?;
    let fields = mounts.lines().map(|line| line.split(' ').collect::<Vec<_>>());
    let above = fields.filter(|fields| fields.len() > 2 && dir.starts_with(fields[1]));
    above.max_by_key(|fields| fields[1].len()).map(|fields| fields[2].to_owned())
}

/// Returns the CPU time of this thread.
pub fn thread_cpu() -> Duration {
    cpu(ClockId::ThreadCPUTime)
}

/// Returns the CPU time of this process, including the kernel's io_uring worker threads.
pub fn process_cpu() -> Duration {
    cpu(ClockId::ProcessCPUTime)
}

fn cpu(clock: ClockId) -> Duration {
    let time = clock_gettime(clock);
    Duration::new(time.tv_sec.unsigned_abs(), time.tv_nsec as u32)
}
