//! End-to-end tests of `kvbench suite`. They need `kvnode` and `kvctl` beside `kvbench`.

use std::fs;
use std::io::{BufRead, BufReader};
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::{Command, Stdio};

use rustix::process::{Pid, Signal, kill_process};

/// Returns a quick run of `groups`, with its data in `dir`/data and its peers in `dir`.
fn suite(dir: &Path, groups: &str) -> Command {
    for program in ["kvnode", "kvctl"] {
        ringkv_testbed::fresh_program(program, env!("CARGO_BIN_EXE_kvbench"));
    }
    fs::create_dir(dir.join("data")).unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_kvbench"));
    command.args(["suite", "--quick", "--groups", groups, "--dir", "data"]).current_dir(dir).env("PATH", dir);
    command
}

/// Returns the number of processes whose command line names `dir`.
fn count_servers(dir: &Path) -> usize {
    let name = dir.file_name().unwrap().to_str().unwrap();
    let lines = fs::read_dir("/proc").unwrap().filter_map(|entry| fs::read(entry.ok()?.path().join("cmdline")).ok());
    lines.filter(|line| String::from_utf8_lossy(line).contains(name)).count()
}

fn assert_nothing_is_left(dir: &Path) {
    assert_eq!((count_servers(dir), fs::read_dir(dir.join("data")).unwrap().count()), (0, 0));
}

#[test]
#[ignore = "run by .ci/slow"]
fn a_failing_peer_is_reported_and_the_other_rows_survive() {
    let dir = tempfile::tempdir().unwrap();
    // kvbench has a version, but refuses the arguments of a Valkey server.
    symlink(env!("CARGO_BIN_EXE_kvbench"), dir.path().join("valkey-server")).unwrap();
    let output = suite(dir.path(), "goals")
        .args(["--seconds", "0.1", "--json", "run.json", "--svg", "run.svg"])
        .output()
        .unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    let log = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{log}");
    for expected in [
        "- Kvrocks was skipped: `kvrocks` is not on PATH.",
        "| **Goal** | **1.00 M** | **1.00 ms** | **100 K** | **10.0 ms** |",
        "s | **failed** |",
        "Valkey-0 exited unexpectedly (exit status: 2); last log lines: error: unexpected argument '--bind'",
        "| 95/5 mix against gets alone | CPU per key |",
    ] {
        assert!(text.contains(expected), "{expected}\n{text}");
    }
    let json: serde_json::Value = serde_json::from_slice(&fs::read(dir.path().join("run.json")).unwrap()).unwrap();
    let own: Vec<_> = json["measurements"].as_array().unwrap().iter().filter(|row| row["system"] == "ringkv").collect();
    assert_eq!(own.len(), 8);
    for row in own {
        let sample = &row["outcome"]["Ok"];
        let kind = &row["load"]["kind"];
        assert!(sample["keys_per_s"].is_number(), "{row}");
        assert!(kind != "get" || sample["write_p99_us"].is_null(), "{row}");
        assert!(kind != "put" || sample["read_p99_us"].is_null(), "{row}");
    }
    assert!(fs::read_to_string(dir.path().join("run.svg")).unwrap().contains("(Valkey failed)"));
    assert_nothing_is_left(dir.path());
}

#[test]
#[ignore = "run by .ci/slow"]
fn a_failing_experiment_is_reported_and_the_next_one_runs() {
    let dir = tempfile::tempdir().unwrap();
    let args = ["--baseline-kvnode", "./absent-kvnode", "--seconds", "0.1"];
    let output = suite(dir.path(), "cpu,tls").args(args).output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    assert!(text.contains("- Two builds: the servers did not start: cannot start ./absent-kvnode"), "{text}");
    assert_eq!(text.matches("| TLS | plaintext | TLS / plaintext | Target |").count(), 3, "{text}");
    assert!(!text.contains("- TLS:"), "{text}");
    assert_nothing_is_left(dir.path());
}

#[test]
#[ignore = "run by .ci/slow"]
fn chosen_targets_and_the_stalls_are_reported() {
    let dir = tempfile::tempdir().unwrap();
    let args = ["--rows", "client-cpu,single-calls", "--seconds", "0.1"];
    let output = suite(dir.path(), "targets,stalls").args(args).output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    assert_eq!(output.status.code(), Some(0), "{output:?}");
    for expected in ["| Client CPU per get", "| at least 0.800: ", "| at most 0.0500: ", "| Write p99 | ms |"] {
        assert!(text.contains(expected), "{expected}\n{text}");
    }
    assert!(!text.contains("at most 0.500"), "a row without its baseline must have no verdict: {text}");
    assert!(!text.contains("YCSB"), "{text}");
    assert_nothing_is_left(dir.path());
}

#[test]
fn an_interrupt_stops_the_servers_and_deletes_their_data() {
    let dir = tempfile::tempdir().unwrap();
    let mut command = suite(dir.path(), "goals");
    let mut child = command.args(["--seconds", "600"]).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut log = BufReader::new(child.stderr.take().unwrap()).lines();
    let first_row = log.find(|line| line.as_ref().unwrap().contains("get, 512 callers"));
    let servers = count_servers(dir.path());
    kill_process(Pid::from_child(&child), Signal::INT).unwrap();
    let output = child.wait_with_output().unwrap();
    assert!(first_row.is_some(), "no row has started");
    assert_eq!((servers, output.status.code()), (3, Some(1)));
    assert!(String::from_utf8_lossy(&output.stdout).contains("interrupted"));
    assert_nothing_is_left(dir.path());
}

#[test]
#[ignore = "run by .ci/long processes"]
fn group_memory_reports_the_costs_of_each_load_without_fio() {
    let dir = tempfile::tempdir().unwrap();
    let output = suite(dir.path(), "memory").args(["--data", "compressible", "--seconds", "0.1"]).output().unwrap();
    let [text, log] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
    assert!(output.status.success() && log.contains("`fio` is not on PATH"), "{log}");
    for row in [
        "load in key order: write amplification",
        "overwrites in batches: peak space amplification",
        "gets: bytes read",
        "2,000 gets/s: p99",
        "scans of 50 rows: CPU time",
        "puts: rate",
    ] {
        assert!(text.contains(&format!("| {row} |")), "{row}\n{text}");
    }
    assert_nothing_is_left(dir.path());
}
