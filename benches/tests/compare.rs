//! Runs the program `enginebench` on a few entries.

use std::process::Command;

#[test]
fn comparison_runs_its_workloads() {
    let dir = tempfile::tempdir().unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_enginebench"));
    command.args("compare --entries 2000 --overwrite-entries 2000 --overwrites 1 --runs 1".split(' '));
    command.args(["--workloads", "load-random,get-cached,scan,get-disk,mixed,overwrite"]);
    let output = command.arg("--dir").arg(dir.path()).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    assert!(String::from_utf8_lossy(&output.stdout).contains("ringkv"), "{output:?}");
}
