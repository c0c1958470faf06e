//! An end-to-end test of `kvbench fleet`. It needs `kvnode` and `kvctl` beside `kvbench`.

use std::fs;
use std::process::Command;

use serde_json::Value;

/// The fleet fails on any election that it has not caused. Other tests can take nearly all of the meta leader's CPU
/// time, and the followers then rightly replace it. This test therefore runs alone.
#[test]
#[ignore = "run by .ci/slow, alone"]
fn small_fleet_grows_answers_the_tools_and_replaces_its_meta_leader() {
    for program in ["kvnode", "kvctl"] {
        ringkv_testbed::fresh_program(program, env!("CARGO_BIN_EXE_kvbench"));
    }
    let dir = tempfile::tempdir().unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_kvbench"));
    command.args(["fleet", "--nodes=9", "--stores=2", "--json=fleet.json", "--svg=fleet.svg"]).current_dir(&dir);
    let output = command.arg("--steps=keyspaces,join,rebalance,snapshot,status,can-stop,kill-leader").output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&[output.stdout, output.stderr].concat()));

    let report: Value = serde_json::from_slice(&fs::read(dir.path().join("fleet.json")).unwrap()).unwrap();
    let steps = report["runs"][0]["steps"].as_array().unwrap();
    let figure = |step: &str, name: &str| steps.iter().find(|row| row["step"] == step).unwrap()[name].as_u64().unwrap();
    assert_eq!(figure("found", "confirmed_stores"), 18);
    assert!(figure("join", "data_node_cpu_ms") > 0);
    assert_eq!(figure("keyspaces", "succeeded"), 8);
    assert!(figure("rebalance", "emptiest_node_percent") >= 80);
    assert!(figure("snapshot", "rounds") > 0);
    assert!(figure("status", "status_bytes_per_store") > 0);
    assert_eq!(figure("kill-leader", "elections"), 1);
    assert_eq!(figure("kill-leader", "confirmed_stores"), 24);
    assert_eq!(fs::read_dir(&dir).unwrap().count(), 2, "only the results stay");
}
