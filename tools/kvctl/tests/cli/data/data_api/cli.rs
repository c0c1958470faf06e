//! The key commands of kvctl, `kvctl atomic` and `kvctl lock`.

use std::io::{BufRead, BufReader};
use std::process::{Child, Stdio};

use ringkv::blocking::Client;
use ringkv_testbed::wait_until;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;

use super::HOUR;
use crate::harness::{Cluster, column};

pub fn key_commands_report_their_outcome(cluster: &Cluster) {
    let version = cluster.json("put n -5 --if-absent --ttl 1h")["version"].clone();
    let found = cluster.json("get n");
    assert!(found["value"] == "-5" && found["version"] == version && found["ttl_ms"].as_u64() > Some(0), "{found}");
    let refused = cluster.run("put n 1 --if-absent --json");
    assert_eq!((refused.code, &refused.json()["current_version"]), (4, &version));
    cluster.fails("put n 1 --if-value 7", 4, &["if-value n"]);
    cluster.fails("delete n --if-version 1", 4, &["if-version n"]);
    cluster.ok(&format!("put n 10 --if-version {version}"));
    assert_eq!(cluster.ok("ttl n"), "no TTL\n");
    assert_eq!(cluster.ok("increment n -12 --ttl 1h"), "-2\n");
    cluster.fails("increment n -9223372036854775808", 1, &["increment n"]);
    assert_eq!(cluster.json("persist n"), json!({"changed": true}));
    assert_eq!(cluster.json("append n x"), json!({"length": 3}));
    cluster.fails("increment n", 1, &["increment n"]);
    cluster.ok("expire n 1h");
    assert!(cluster.json("ttl n")["ttl_ms"].as_u64() > Some(0));
    cluster.ok("delete n --if-value=-2x");
    ["ttl n", "persist n", "expire n 1h"].iter().for_each(|line| cluster.fails(line, 1, &["not found"]));
}

pub fn atomic_applies_all_steps_or_none(cluster: &Cluster) {
    let applied =
        cluster.json("atomic if-absent {c}a put {c}a 100 increment {c}a -30 expire {c}a 1h delete {c}b get {c}b");
    assert_eq!(column(&applied["results"], "result"), [json!(true), json!(70), json!(true), json!(false), json!(null)]);
    cluster.fails("atomic if-present {c}a if-present {c}b delete {c}a", 4, &["if-present {c}b"]);
    cluster.fails("atomic delete {c}a put {c}b x increment {c}b 1", 1, &["increment {c}b"]);
    cluster.fails("atomic if-present {d}a delete {c}a", 4, &["if-present {d}a"]);
    assert!(cluster.ok("atomic if-present {c}a increment {d}a 2").ends_with("increment {d}a: 2\n"));
    assert_eq!(cluster.ok("atomic get {c}a get {c}b"), "read\nget {c}a: \"70\"\nget {c}b: not found\n");
}

/// Starts `kvctl lock` with a shell script, and returns the first line that the script prints.
fn start_lock(cluster: &Cluster, arguments: &str, script: &str) -> (Child, String) {
    let mut command = cluster.command(&format!("lock {arguments} -- sh -c"));
    let mut child = command.arg(script).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut line = String::new();
    BufReader::new(child.stdout.as_mut().unwrap()).read_line(&mut line).unwrap();
    (child, line.trim().to_owned())
}

/// Prints the token, and then waits for a child that keeps standard output open.
const WAITING_SCRIPT: &str = "sleep 100 & echo $RINGKV_LOCK_TOKEN; wait";

pub fn lock_runs_a_program(cluster: &Cluster, client: &Client) {
    let (mut child, _) = start_lock(cluster, "job --ttl 1h", "exit 42");
    assert_eq!(child.wait().unwrap().code(), Some(42));
    cluster.fails("lock job --ttl 1h -- /no/such/program", 127, &["/no/such/program"]);

    let (child, token) = start_lock(cluster, "job --ttl 1h --wait 0s", WAITING_SCRIPT);
    assert_eq!(client.get("job").wait().unwrap().unwrap().version.to_string(), token);
    cluster.fails("lock job --wait 0s -- true", 4, &["cannot lock job"]);
    kill_process(Pid::from_child(&child), Signal::TERM).unwrap();
    assert_eq!(child.wait_with_output().unwrap().status.code(), Some(128 + 15));
    assert!(client.try_lock("job", HOUR).wait().unwrap().is_some());
}

pub fn lock_is_renewed_and_its_loss_stops_the_program(cluster: &Cluster, client: &Client) {
    // A slow machine may lose the lock before the first renewal.
    wait_until("a renewal is seen", || {
        let (child, token) = start_lock(cluster, "renewed --ttl 1s", WAITING_SCRIPT);
        let version = || client.get("renewed").wait().unwrap().map(|found| found.version.to_string());
        wait_until("the key changes", || version().as_ref() != Some(&token));
        let is_renewed = version().is_some();
        client.delete("renewed").wait().unwrap();
        let output = child.wait_with_output().unwrap();
        assert_eq!(output.status.code(), Some(6), "{output:?}");
        is_renewed
    });
}
