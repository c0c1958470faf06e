//! Tests of what the packages need from `kvnode`: reports to systemd, man pages and completions.

use super::harness::{Node, NodeEnv};
use std::os::unix::net::UnixDatagram;
use std::process::Command;
use std::time::Duration;

/// Starts a node that reports to the returned socket.
fn spawn(env: &NodeEnv, args: &[&str]) -> (Node, UnixDatagram) {
    let path = env.data_dir().with_file_name("notify");
    let socket = UnixDatagram::bind(&path).unwrap();
    socket.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
    (Node::spawn_in_shell(env, &format!("export NOTIFY_SOCKET={}", path.display()), args), socket)
}

/// Returns the reports up to and including the first one that starts with `last`.
fn reports_until(socket: &UnixDatagram, last: &str) -> Vec<String> {
    let mut reports = Vec::<String>::new();
    let mut buffer = [0; 256];
    while !reports.last().is_some_and(|report| report.starts_with(last)) {
        let bytes = socket.recv(&mut buffer).unwrap();
        reports.push(String::from_utf8_lossy(&buffer[..bytes]).into_owned());
    }
    reports
}

#[test]
fn node_extends_its_start_then_reports_ready_and_stopping() {
    let env = NodeEnv::new(2);
    let (node, socket) = spawn(&env, &[]);
    let reports = reports_until(&socket, "READY=1\n");
    assert!(reports[0].starts_with("EXTEND_TIMEOUT_USEC=60000000\n"), "{reports:?}");
    let identity = std::fs::read_to_string(env.data_dir().join("identity")).unwrap();
    assert!(identity.contains("initialized = true"), "the node reported READY before its stores were open");
    env.client().put("key", "value").wait().unwrap();
    node.terminate();
    assert_eq!(reports_until(&socket, "STOPPING=1\n").len(), 1);
}

#[test]
fn node_that_waits_for_its_cluster_reports_ready() {
    let env = NodeEnv::new(1);
    let (node, socket) = spawn(&env, &["--seeds", &env.address().to_string()]);
    assert_eq!(reports_until(&socket, "READY=1\n"), ["READY=1\nSTATUS=waiting to found or join a cluster\n"]);
    node.terminate();
    assert_eq!(reports_until(&socket, "STOPPING=1\n").len(), 1);
}

#[test]
fn man_page_and_completions_list_the_flags() {
    let dir = tempfile::tempdir().unwrap();
    let run = |args: [&str; 2]| Command::new(env!("CARGO_BIN_EXE_kvnode")).args(args).current_dir(&dir).output();
    let script = run(["--completions", "bash"]).unwrap();
    assert!(script.status.success() && String::from_utf8_lossy(&script.stdout).contains("--data-dir"), "{script:?}");
    assert!(run(["--man-pages", "man"]).unwrap().status.success());
    assert!(std::fs::read_to_string(dir.path().join("man/kvnode.1")).unwrap().contains(r"\-\-data\-dir"));
    assert_eq!(run(["--man-pages", "man/kvnode.1"]).unwrap().status.code(), Some(2));
}
