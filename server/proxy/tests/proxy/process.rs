//! Tests of the proxy's standard streams and signals.

use crate::harness::fake::FakeRedis;
use crate::harness::{Client, Proxy, spawn};
use ringkv_testbed::{Port, Process, http_get, wait_until};
use rustix::fs::{OFlags, fcntl_setfl};
use rustix::process::Signal;
use std::io::Write;
use std::net::TcpStream;
use std::os::fd::AsRawFd;
use std::time::Duration;
use tempfile::NamedTempFile;

/// Starts a proxy with the shell's `redirections` of its streams, and waits until it answers.
fn start(redis: &FakeRedis, port: &Port, redirections: &str) -> (NamedTempFile, Process) {
    let [listen, redis] = [port.address(), redis.address].map(|address| address.to_string());
    let args = ["--listen", &listen, "--redis", &redis, "--log-format", "json"];
    let proxy = spawn(&format!("exec {redirections}"), &args, &[]);
    wait_until("the proxy listens", || TcpStream::connect(&listen).is_ok());
    Client::connect(port.address()).assert_reply("PING", "+PONG\r\n");
    proxy
}

#[test]
fn full_streams_block_neither_clients_nor_the_shutdown() {
    let (_reader, mut pipe) = std::io::pipe().unwrap();
    fcntl_setfl(&pipe, OFlags::NONBLOCK).unwrap();
    while pipe.write(&[b'\n'; 4096]).is_ok() {}
    let redis = FakeRedis::start();
    let port = Port::reserve().unwrap();
    // The shell opens the pipe anew, so the proxy's writes block.
    let (_log, mut process) =
        start(&redis, &port, &format!(">/proc/{}/fd/{} 2>&1", std::process::id(), pipe.as_raw_fd()));
    process.signal(Signal::TERM);
    assert_eq!(process.wait_for_exit(), Some(0));
}

#[test]
fn hangup_is_logged_as_json_and_survived() {
    let redis = FakeRedis::start();
    let port = Port::reserve().unwrap();
    let (_log, mut process) = start(&redis, &port, ">/dev/null");
    process.signal(Signal::HUP);
    process.wait_for_log("ignored SIGHUP");
    Client::connect(port.address()).assert_reply("PING", "+PONG\r\n");
    process.signal(Signal::TERM);
    assert_eq!(process.wait_for_exit(), Some(0));
    assert!(process.log().lines().all(|line| serde_json::from_str::<serde_json::Value>(line).is_ok()));
}

#[test]
fn dropped_log_lines_are_a_metric() {
    let redis = FakeRedis::start();
    let port = Port::reserve().unwrap();
    let metrics = port.address().to_string();
    let args = ["--listen", "127.0.0.1:0", "--metrics", &metrics, "--redis", &redis.address.to_string()];
    let (_log, process) = spawn("exec 2>/dev/full", &args, &[]);
    wait_until("the proxy listens", || TcpStream::connect(&metrics).is_ok());
    process.signal(Signal::HUP);
    wait_until("a line is dropped", || {
        let page = http_get(&metrics, "/metrics").unwrap();
        page.lines().any(|line| line.strip_prefix("kvproxy_log_lines_dropped_total ").is_some_and(|count| count != "0"))
    });
}

#[test]
fn burst_of_connections_fits_in_the_accept_queues() {
    let kernel_limit: usize = std::fs::read_to_string("/proc/sys/net/core/somaxconn").unwrap().trim().parse().unwrap();
    let redis = FakeRedis::start();
    let proxy = Proxy::start(&["--redis", &redis.address.to_string(), "--metrics", "127.0.0.1:0"]);
    proxy.process.signal(Signal::STOP);
    for address in [proxy.address, proxy.metrics.unwrap()] {
        // A closed connection stays in the queue until it is accepted.
        for number in 0..kernel_limit.min(500) {
            assert!(TcpStream::connect_timeout(&address, Duration::from_secs(10)).is_ok(), "connection {number}");
        }
    }
}
