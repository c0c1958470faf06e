//! Tests of the proxy's standard streams and signals.

use crate::harness::fake::FakeRedis;
use crate::harness::spawn;
use ringkv_testbed::{Port, Process, TIMEOUT, wait_until};
use rustix::fs::{OFlags, fcntl_setfl};
use rustix::process::Signal;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::fd::AsRawFd;
use tempfile::NamedTempFile;

/// Starts a proxy with the shell's `redirections` of its streams, and waits until it answers.
fn start(redis: &FakeRedis, port: &Port, redirections: &str) -> (NamedTempFile, Process) {
    let [listen, redis] = [port.address(), redis.address].map(|address| address.to_string());
    let args = ["--listen", &listen, "--redis", &redis, "--log-format", "json"];
    let proxy = spawn(&format!("exec {redirections}"), &args, &[]);
    wait_until("the proxy listens", || TcpStream::connect(&listen).is_ok());
    assert_answers(port.address());
    proxy
}

fn assert_answers(address: SocketAddr) {
    let (mut stream, mut reply) = (TcpStream::connect(address).unwrap(), [0; 7]);
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    stream.write_all(b"PING\r\n").and_then(|()| stream.read_exact(&mut reply)).unwrap();
    assert_eq!(&reply, b"+PONG\r\n");
}

#[test]
fn full_streams_block_neither_clients_nor_the_shutdown() {
    let (_reader, mut pipe) = std::io::pipe().unwrap();
    fcntl_setfl(&pipe, OFlags::NONBLOCK).unwrap();
    while pipe.write(&[b'\n'; 4096]).is_ok() {}
    let (redis, port) = (FakeRedis::start(), Port::reserve().unwrap());
    // The shell opens the pipe anew, so the proxy's writes block.
    let (_log, mut process) =
        start(&redis, &port, &format!(">/proc/{}/fd/{} 2>&1", std::process::id(), pipe.as_raw_fd()));
    process.signal(Signal::TERM);
    assert_eq!(process.wait_for_exit(), Some(0));
}

#[test]
fn hangup_is_logged_as_json_and_survived() {
    let (redis, port) = (FakeRedis::start(), Port::reserve().unwrap());
    let (_log, mut process) = start(&redis, &port, ">/dev/null");
    process.signal(Signal::HUP);
    process.wait_for_log("ignored SIGHUP");
    assert_answers(port.address());
    process.signal(Signal::TERM);
    assert_eq!(process.wait_for_exit(), Some(0));
    assert!(process.log().lines().all(|line| serde_json::from_str::<serde_json::Value>(line).is_ok()));
}

#[test]
fn dropped_log_lines_are_a_metric() {
    let (redis, port) = (FakeRedis::start(), Port::reserve().unwrap());
    let metrics = port.address().to_string();
    let args = ["--listen", "127.0.0.1:0", "--metrics", &metrics, "--redis", &redis.address.to_string()];
    let (_log, process) = spawn("exec 2>/dev/full", &args, &[]);
    wait_until("the proxy listens", || TcpStream::connect(&metrics).is_ok());
    process.signal(Signal::HUP);
    wait_until("a line is dropped", || {
        let (mut stream, mut page) = (TcpStream::connect(&metrics).unwrap(), String::new());
        stream.write_all(b"GET /metrics HTTP/1.1\r\nHost: x\r\n\r\n").unwrap();
        stream.read_to_string(&mut page).unwrap();
        page.lines().any(|line| line.strip_prefix("kvproxy_log_lines_dropped_total ").is_some_and(|count| count != "0"))
    });
}
