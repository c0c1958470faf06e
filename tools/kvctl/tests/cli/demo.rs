//! Tests of `kvctl demo cart` and `kvctl demo --ui`, which start their own nodes.

mod page;
mod ui;

use std::fs;
use std::io::{BufRead, BufReader};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};

use rustix::process::{Pid, Signal, kill_process_group, test_kill_process_group};
use serde_json::Value;

use crate::harness::{column, kvctl_with_fresh_kvnode};

/// Returns the command that runs the demo in a process group of its own, which its nodes inherit.
fn demo(dir: &Path) -> Command {
    let mut command = Command::new(kvctl_with_fresh_kvnode());
    command.args(["demo", "cart", "--io-backend", "epoll", "--data-dir"]).arg(dir.join("demo"));
    command.process_group(0).stdout(Stdio::piped());
    command
}

#[track_caller]
fn assert_nothing_is_left(group: Pid, dir: &Path) {
    assert!(test_kill_process_group(group).is_err(), "a node is still running");
    assert_eq!(fs::read_dir(dir).unwrap().count(), 0);
}

#[test]
fn cart_demo_passes_and_cleans_up_also_after_ctrl_c() {
    let dir = tempfile::tempdir().unwrap();
    let child = demo(dir.path()).args(["--json", "-"]).stderr(Stdio::piped()).spawn().unwrap();
    let group = Pid::from_child(&child);
    let output = child.wait_with_output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    assert_nothing_is_left(group, dir.path());
    let report: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(report["passed"], true);
    let results = column(&report["steps"], "result");
    for expected in ["refused: n1", "2 siblings: eggs, milk", "2 elements: eggs, milk", "n1 has 1 value: eggs+milk"] {
        assert!(results.iter().any(|result| result.as_str().unwrap().starts_with(expected)), "{expected}: {report:#}");
    }

    let mut child = demo(dir.path()).spawn().unwrap();
    let group = Pid::from_child(&child);
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
    assert!(lines.any(|line| line.unwrap().contains("Three nodes")));
    kill_process_group(group, Signal::INT).unwrap();
    // A test that is descheduled for seconds finds the demo finished.
    assert!(matches!(child.wait().unwrap().code(), Some(130 | 0)));
    assert_nothing_is_left(group, dir.path());
}
