//! The output of a run: tables on standard output, progress on standard error, and JSON lines.

use anyhow::Context;
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressFinish, ProgressStyle};
use kvbench::HostInfo;
use kvbench::report::figures::{Figure, tables};
use serde_json::{Map, Value, json};
use std::fs::File;
use std::io::{self, Write};
use std::path::Path;
use std::process::Command;

/// Collects figures, and writes them out.
pub struct Report {
    /// The figures that are not printed yet.
    pub figures: Vec<Figure>,
    json: Option<File>,
    /// The fields that every JSON line has.
    conditions: Value,
}

impl Report {
    /// Prints a description of the machine and of the file system of `dir`. Opens the file `json` for appending.
    pub fn open(json: Option<&Path>, dir: &Path) -> anyhow::Result<Report> {
        let open = |path: &Path| {
            let file = File::options().create(true).append(true).open(path);
            file.with_context(|| format!("cannot open {}", path.display()))
        };
        let host = HostInfo::detect(Some(dir));
        writeln!(io::stdout(), "{host}.\n")?;
        let conditions = json!({
            "date": command_output("date", &["-u", "+%F"]),
            "commit": command_output("git", &["describe", "--always", "--exclude=*", "--dirty=+"]),
            "cpu": host.cpu,
            "cpus": host.cpus.len(),
            "kernel": host.kernel,
            "file_system": host.file_system,
        });
        Ok(Report { figures: Vec::new(), json: json.map(open).transpose()?, conditions })
    }

    /// Appends one line with the fields of all `objects` to the JSON file, if there is one.
    pub fn append_json(&self, objects: &[Value]) -> anyhow::Result<()> {
        let Some(mut file) = self.json.as_ref() else { return Ok(()) };
        let objects = objects.iter().chain([&self.conditions]).filter_map(Value::as_object);
        let line: Map<_, _> = objects.flat_map(Map::clone).collect();
        writeln!(file, "{}", Value::Object(line)).context("cannot write to the file of --json")
    }

    /// Prints the figures and removes them.
    pub fn print(&mut self) -> io::Result<()> {
        tables(&std::mem::take(&mut self.figures)).iter().try_for_each(|table| writeln!(io::stdout(), "{table}"))
    }
}

/// Runs `program` in the source tree. Returns its trimmed output, or an empty string if it cannot run.
fn command_output(program: &str, arguments: &[&str]) -> String {
    let output = Command::new(program).args(arguments).current_dir(env!("CARGO_MANIFEST_DIR")).output();
    output.map(|output| String::from_utf8_lossy(&output.stdout).trim().to_owned()).unwrap_or_default()
}

/// Returns a progress bar that draws only on a terminal, and disappears when it is dropped.
pub fn progress(label: &str, steps: u64) -> ProgressBar {
    let style = ProgressStyle::with_template("{msg} {wide_bar} {percent}% {eta}").expect("the template is valid");
    let bar = ProgressBar::with_draw_target(Some(steps), ProgressDrawTarget::stderr_with_hz(4));
    bar.with_style(style).with_message(label.to_owned()).with_finish(ProgressFinish::AndClear)
}
