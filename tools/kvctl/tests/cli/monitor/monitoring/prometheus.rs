//! A Prometheus server with the files of `tools/monitoring`, and `promtool`.

use std::fs;
use std::io::Write;
use std::path::Path;
use std::process::{Command, Stdio};

use ringkv_testbed::{Process, can_run, http_get};
use serde_json::Value;

const FILES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../monitoring");

/// Returns the text of a file in `tools/monitoring`.
pub fn shipped(name: &str) -> String {
    fs::read_to_string(Path::new(FILES).join(name)).unwrap()
}

/// Returns whether both programs are installed, and reports the skipped test if not.
pub fn is_installed() -> bool {
    ["prometheus", "promtool"].iter().all(|program| can_run(program, Command::new(program).arg("--version")))
}

/// Runs `promtool` in `tools/monitoring`. It must succeed.
#[track_caller]
pub fn promtool(line: &str, input: &str) {
    let mut command = Command::new("promtool");
    command.args(line.split(' ')).current_dir(FILES).stdin(Stdio::piped());
    let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    child.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();
    let output = child.wait_with_output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "promtool {line}: {text}");
}

/// A running server. Dropping it kills it.
pub struct Prometheus {
    _process: Process,
    address: String,
    _dir: tempfile::TempDir,
}

impl Prometheus {
    /// Starts a server with the shipped configuration and rules. Only the targets, the intervals and the `for`
    /// durations differ.
    pub fn start(address: String, targets: &[String]) -> Prometheus {
        let dir = tempfile::tempdir().unwrap();
        let config = with_values(&shipped("prometheus.yml"), "_interval: ", "2s");
        let config = with_values(&config, "- targets: ", &format!("{targets:?}"));
        fs::write(dir.path().join("prometheus.yml"), config).unwrap();
        fs::write(dir.path().join("alerts.yml"), with_values(&shipped("alerts.yml"), "  for: ", "1s")).unwrap();
        let mut command = Command::new("prometheus");
        command.args(["--config.file=prometheus.yml", "--storage.tsdb.path=data", "--web.listen-address", &address]);
        command.current_dir(&dir);
        Prometheus { _process: Process::spawn(command, dir.path().join("prometheus.log")).unwrap(), address, _dir: dir }
    }

    /// Calls the HTTP API, and returns its `data`. The result is null while the server starts.
    #[track_caller]
    pub fn api(&self, target: &str) -> Value {
        match http_get(&self.address, &format!("/api/v1/{target}")) {
            Ok(body) => serde_json::from_str::<Value>(&body).unwrap_or_default()["data"].take(),
            Err(error) if error.to_string().contains(r#""errorType":"bad_data""#) => panic!("{error}"),
            Err(_) => Value::Null,
        }
    }

    /// Returns the current values of the series of `query`, except those that are not a number.
    #[track_caller]
    pub fn values(&self, query: &str) -> Vec<f64> {
        let encoded: String = query.bytes().map(|byte| format!("%{byte:02X}")).collect();
        let data = self.api(&format!("query?query={encoded}"));
        let values = data["result"].as_array().into_iter().flatten().filter_map(|series| series["value"][1].as_str());
        values.map(|value| value.parse::<f64>().unwrap()).filter(|value| value.is_finite()).collect()
    }
}

/// Replaces the rest of each line after `key` with `value`.
fn with_values(yaml: &str, key: &str, value: &str) -> String {
    assert!(yaml.contains(key), "no line has {key:?}");
    let replace = |line: &str| match line.split_once(key) {
        Some((start, _)) => format!("{start}{key}{value}\n"),
        None => format!("{line}\n"),
    };
    yaml.lines().map(replace).collect()
}
