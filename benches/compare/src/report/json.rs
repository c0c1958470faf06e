//! JSON Lines output: one object per trial, with its parameters, its measurements and a description of the host.

use crate::error::Error;
use crate::metrics::TrialMetrics;
use crate::trial::Trial;
use serde_json::{Map, Value, json};
use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;

/// A JSON Lines file that is open for appending.
pub struct JsonLines {
    path: PathBuf,
    file: File,
    host: Map<String, Value>,
}

impl JsonLines {
    /// Opens or creates `path`. `dir` is the data directory, whose file system type is recorded.
    pub fn open(path: &Path, dir: &Path) -> Result<JsonLines, Error> {
        let file = File::options().create(true).append(true).open(path).map_err(Error::file("open", path))?;
        Ok(JsonLines { path: path.to_owned(), file, host: host(dir) })
    }

    /// Appends the result of one trial. `run` starts at 1.
    pub fn add(&mut self, run: u64, trial: &Trial, metrics: &TrialMetrics) -> Result<(), Error> {
        let mut line = json!({
            "run": run,
            "entries": trial.entries,
            "compression": trial.compression,
            "write_buffer_bytes": trial.write_buffer_bytes,
            "cache_bytes": trial.cache_bytes,
        });
        let metrics = serde_json::to_value(metrics).expect("trial metrics serialize to JSON");
        if let (Value::Object(line), Value::Object(metrics)) = (&mut line, metrics) {
            line.extend(metrics);
            line.extend(self.host.clone());
        }
        writeln!(self.file, "{line}").map_err(Error::file("write", &self.path))
    }
}

/// Collects the date, Git revision, CPU, kernel version and the file system type of `dir`.
fn host(dir: &Path) -> Map<String, Value> {
    let facts = json!({
        "date": command_output("date", &["-u", "+%F"]),
        "commit": git_commit(),
        "cpu": cpu_model(),
        "cpus": std::thread::available_parallelism().map_or(1, usize::from),
        "kernel": fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default().trim(),
        "file_system": command_output("stat", &["-f", "-c", "%T", &dir.to_string_lossy()]),
    });
    facts.as_object().cloned().unwrap_or_default()
}

/// Returns the short Git revision, followed by `+` if the working tree has changes.
fn git_commit() -> String {
    let root = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");
    let changed = command_output("git", &["-C", root, "status", "--porcelain"]);
    let plus = if changed.is_empty() { "" } else { "+" };
    command_output("git", &["-C", root, "rev-parse", "--short", "HEAD"]) + plus
}

/// Returns the trimmed standard output of `program`, or an empty string if it cannot be run.
fn command_output(program: &str, arguments: &[&str]) -> String {
    let output = Command::new(program).args(arguments).output();
    output.map(|output| String::from_utf8_lossy(&output.stdout).trim().to_owned()).unwrap_or_default()
}

fn cpu_model() -> Option<String> {
    let text = fs::read_to_string("/proc/cpuinfo").ok()?;
    let line = text.lines().find(|line| line.starts_with("model name"))?;
    line.split_once(':').map(|(_, model)| model.trim().to_owned())
}
