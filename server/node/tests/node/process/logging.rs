//! Tests of the log: blocked and closed streams, the rate limit, the formats and the levels.

use super::harness::{IO_BACKENDS, Node, NodeEnv};
use ringkv::internal::ClientExt;
use ringkv_testbed::{RawConn, TIMEOUT, eventually};
use ringkv_wire::frame::Kind;
use ringkv_wire::hello::Hello;
use ringkv_wire::ids::{ClusterId, StoreId};
use ringkv_wire::msg::client::STATUS_HEADER_BYTES;
use ringkv_wire::store_status::StoreStatus;
use rustix::fs::{Mode, OFlags};
use std::fs::File;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;

/// Starts a node whose standard error is a full pipe, and returns it with the pipe.
fn start_with_full_pipe(env: &NodeEnv, setup: &str, args: &[&str]) -> (Node, File) {
    let path = env.data_dir().with_file_name("pipe");
    rustix::fs::mkfifoat(rustix::fs::CWD, &path, Mode::RWXU).unwrap();
    let mut pipe =
        File::from(rustix::fs::open(&path, OFlags::RDWR | OFlags::NONBLOCK | OFlags::CLOEXEC, Mode::empty()).unwrap());
    while pipe.write(&[b'\n'; 4096]).is_ok() {}
    rustix::fs::fcntl_setfl(&pipe, OFlags::empty()).unwrap();
    (Node::spawn_in_shell(env, &format!("{setup} exec 2>{}", path.display()), args).wait_ready(env), pipe)
}

/// Sends `bytes` on a new connection, and waits until the node closes it.
fn send(env: &NodeEnv, bytes: &[u8]) {
    let mut socket = TcpStream::connect(env.address()).unwrap();
    socket.write_all(bytes).unwrap();
    let _ = socket.read_to_end(&mut Vec::new());
}

fn hello_of_another_cluster() -> Vec<u8> {
    Hello { cluster: ClusterId([7; 16]), ..Hello::client(Default::default(), StoreId::new(1, 0)) }.encode().to_vec()
}

fn dropped_lines(env: &NodeEnv) -> u64 {
    let hello = Hello::client(Default::default(), StoreId::new(1, 0));
    let reply = eventually(|| RawConn::connect(env.address(), hello, TIMEOUT)).request(Kind::Status, &[]).unwrap();
    let status: StoreStatus = serde_json::from_slice(&reply.body[STATUS_HEADER_BYTES..]).unwrap();
    status.counters["log_lines_dropped"]
}

#[test]
fn full_stderr_blocks_neither_a_store_nor_the_shutdown() {
    let env = NodeEnv::new(1);
    let (node, _pipe) = start_with_full_pipe(&env, "", &["--io-backend", IO_BACKENDS[1]]);
    send(&env, &hello_of_another_cluster());
    env.client().put("key", "value").wait().unwrap();
    node.terminate();
}

#[test]
fn dropped_lines_are_counted_in_the_status_and_reported_once_the_pipe_drains() {
    let env = NodeEnv::new(1);
    let (_node, pipe) = start_with_full_pipe(&env, "export RUST_LOG=debug;", &[]);
    // Each connection causes a debug line, which has no rate limit.
    let overflows = (0..100).any(|_| {
        (0..200).for_each(|_| send(&env, b"junk"));
        dropped_lines(&env) > 0
    });
    assert!(overflows);
    assert!(BufReader::new(pipe).lines().any(|line| line.unwrap().contains("log lines, because standard error was")));
}

#[test]
fn closed_or_failing_streams_do_not_stop_the_node() {
    for setup in ["exec <&- >&- 2>&-", "exec >/dev/full 2>&1"] {
        let env = NodeEnv::new(1);
        let node = Node::spawn_in_shell(&env, setup, &[]).wait_ready(&env);
        env.client().put("key", "value").wait().unwrap();
        node.terminate();
    }
}

#[test]
fn each_mistake_gets_one_sentence_and_a_count() {
    let env = NodeEnv::new(1);
    let node = Node::start(&env, &[]);
    for _ in 0..50 {
        send(&env, &hello_of_another_cluster());
        send(&env, &b"*1\r\n\x1b[2J\nERROR forged in a Redis command\r\n".repeat(3));
    }
    let log = node.terminate();
    for words in [["a client at 127.0.0.1", "belongs to cluster 0707", "correct"], ["127.0.0.1", "Redis", "kvproxy"]] {
        let lines: Vec<&str> = log.lines().filter(|line| words.iter().all(|word| line.contains(word))).collect();
        let count = |line: &str| line.rsplit_once(" (")?.1.split_once(" similar")?.0.parse::<u64>().ok();
        // A test that takes minutes gets more than one count.
        assert!(lines.len() < 10 && lines.iter().map(|line| count(line).unwrap_or(1)).sum::<u64>() == 50, "{log}");
    }
    assert!(!log.contains(['\x1b', '{']) && !log.contains("forged"), "{log}");
}

#[test]
fn healthy_node_logs_a_few_json_lines_although_rust_log_is_invalid() {
    let env = NodeEnv::new(2);
    let file = env.data_dir().with_file_name("node.toml");
    std::fs::write(&file, "log_format = 'json'\n").unwrap();
    let node = Node::spawn_in_shell(&env, "export RUST_LOG=debgu", &["--config", file.to_str().unwrap()]);
    node.wait_for_log("all stores are open");
    let log = node.terminate();
    let lines: Vec<serde_json::Value> = log.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let infos = lines.iter().filter(|line| line["level"] == "INFO").count();
    assert!(
        (1..=12).contains(&infos) && lines[0]["message"].as_str().unwrap().contains("`debgu` in RUST_LOG"),
        "{log}"
    );
    assert_eq!(lines.last().unwrap()["message"], "shutdown complete");
}

#[test]
fn last_error_is_logged_at_any_level_and_in_the_requested_format() {
    let env = NodeEnv::new(1);
    let file = env.data_dir().with_file_name("node.toml");
    std::fs::write(&file, "\nlog_level = 'loud'\n").unwrap();
    let args = ["--log-format", "json", "--config", file.to_str().unwrap()];
    let (code, log) = Node::spawn_in_shell(&env, "export RUST_LOG=off", &args).wait();
    let line: serde_json::Value = serde_json::from_str(&log).unwrap();
    assert!(code == 2 && line["level"] == "ERROR" && log.contains("line 2 (`log_level = 'loud'`)"), "{log}");
    assert_eq!(Node::start(&env, &["--log-level", "error"]).terminate(), "");
}

#[test]
fn clients_that_close_right_after_their_hello_cause_no_warning() {
    for backend in IO_BACKENDS {
        let env = NodeEnv::new(1);
        let node = Node::start(&env, &["--io-backend", backend]);
        let hello = Hello::client(Default::default(), StoreId::new(1, 0)).encode();
        (0..200).for_each(|_| TcpStream::connect(env.address()).unwrap().write_all(&hello).unwrap());
        env.client().map().wait().unwrap();
        let log = node.terminate();
        assert!(!log.contains("credential"), "{log}");
    }
}

#[test]
fn journal_gets_priorities_and_no_timestamps_and_another_stream_is_not_taken_for_it() {
    let as_journal = "export JOURNAL_STREAM=$(stat -L -c %d:%i /proc/$$/fd/2)";
    let env = NodeEnv::new(1);
    let node = Node::spawn_in_shell(&env, as_journal, &[]).wait_ready(&env);
    send(&env, &hello_of_another_cluster());
    let log = node.terminate();
    assert!(log.contains("\n<4>WARN rejected a client") && log.contains("\n<6>INFO shutdown complete"), "{log}");

    let first_line = |setup, args: &[&str]| Node::spawn_in_shell(&NodeEnv::new(1), setup, args).wait().1;
    assert!(first_line(as_journal, &["--advertise", "x"]).starts_with("<3>ERROR invalid configuration"));
    assert!(first_line(as_journal, &["--no-such-flag"]).starts_with("<3>error: unexpected argument"));
    assert!(first_line("export JOURNAL_STREAM=1:1", &["--advertise", "x"]).starts_with("20"));
}
