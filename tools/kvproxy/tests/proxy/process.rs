//! Tests of the proxy's standard streams and signals.

use crate::harness::fake::FakeRedis;
use crate::harness::{Process, free_ports, wait_until};
use rustix::fs::{OFlags, fcntl_setfl};
use rustix::process::Signal;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::process::{Command, Stdio};

/// Starts a proxy with the given streams, and waits until it answers.
fn start(redis: &FakeRedis, stdout: impl Into<Stdio>, stderr: impl Into<Stdio>) -> (Process, SocketAddr) {
    let address = SocketAddr::from(([127, 0, 0, 1], free_ports(1)));
    let mut command = Command::new(env!("CARGO_BIN_EXE_kvproxy"));
    command.args(["--listen", &address.to_string(), "--redis", &redis.address.to_string(), "--log-format", "json"]);
    let process = Process::start(command.env_remove("RUST_LOG").stdout(stdout).stderr(stderr));
    wait_until("the proxy listens", || TcpStream::connect(address).is_ok());
    assert_answers(address);
    (process, address)
}

fn assert_answers(address: SocketAddr) {
    let (mut stream, mut reply) = (TcpStream::connect(address).unwrap(), [0; 7]);
    stream.set_read_timeout(Some(crate::harness::TIMEOUT)).unwrap();
    stream.write_all(b"PING\r\n").and_then(|()| stream.read_exact(&mut reply)).unwrap();
    assert_eq!(&reply, b"+PONG\r\n");
}

#[test]
fn full_streams_block_neither_clients_nor_the_shutdown() {
    let (_reader, mut pipe) = std::io::pipe().unwrap();
    fcntl_setfl(&pipe, OFlags::NONBLOCK).unwrap();
    while pipe.write(&[b'\n'; 4096]).is_ok() {}
    fcntl_setfl(&pipe, OFlags::empty()).unwrap();
    let redis = FakeRedis::start();
    let (mut process, _) = start(&redis, pipe.try_clone().unwrap(), pipe);
    process.signal(Signal::TERM);
    assert_eq!(process.wait(), Some(0));
}

#[test]
fn hangup_is_logged_as_json_and_survived() {
    let (redis, log) = (FakeRedis::start(), tempfile::NamedTempFile::new().unwrap());
    let (mut process, address) = start(&redis, Stdio::null(), log.reopen().unwrap());
    let text = || std::fs::read_to_string(log.path()).unwrap();
    process.signal(Signal::HUP);
    wait_until("the signal is logged", || text().contains("ignored SIGHUP"));
    assert_answers(address);
    process.signal(Signal::TERM);
    assert_eq!(process.wait(), Some(0));
    assert!(text().lines().all(|line| serde_json::from_str::<serde_json::Value>(line).is_ok()), "{}", text());
}

#[test]
fn dropped_log_lines_are_a_metric() {
    let redis = FakeRedis::start();
    let metrics = format!("127.0.0.1:{}", free_ports(1));
    let mut command = Command::new(env!("CARGO_BIN_EXE_kvproxy"));
    command.args(["--listen", "127.0.0.1:0", "--metrics", &metrics, "--redis", &redis.address.to_string()]);
    let full_disk = std::fs::File::options().write(true).open("/dev/full").unwrap();
    let process = Process::start(command.stdout(Stdio::null()).stderr(full_disk).env_remove("RUST_LOG"));
    wait_until("the proxy listens", || TcpStream::connect(&metrics).is_ok());
    process.signal(Signal::HUP);
    wait_until("a line is dropped", || {
        let (mut stream, mut page) = (TcpStream::connect(&metrics).unwrap(), String::new());
        stream.write_all(b"GET /metrics HTTP/1.1\r\nHost: x\r\n\r\n").unwrap();
        stream.read_to_string(&mut page).unwrap();
        page.lines().any(|line| line.strip_prefix("kvproxy_log_lines_dropped_total ").is_some_and(|count| count != "0"))
    });
}
