//! Tests with malformed input, incomplete commands, and clients that do not read their replies.

use crate::harness::{Client, Proxy, bulk};
use ringkv_testbed::{TIMEOUT, wait_until};
use ringkv_wire::splitmix::SplitMix64;
use std::io::{ErrorKind, Write};
use std::time::{Duration, Instant};

const MEMORY_DISCONNECTS: &str = "kvproxy_disconnects_total{reason=\"memory\"}";
const BYTES_IN: &str = "kvproxy_bytes_in_total";

/// Starts a proxy with an unreachable backend. These tests use only local commands.
fn proxy(extra_args: &[&str]) -> Proxy {
    Proxy::start(&[&["--redis", "127.0.0.1:1", "--metrics", "127.0.0.1:0"], extra_args].concat())
}

#[test]
fn protocol_error_closes_only_the_offending_connection() {
    let proxy = proxy(&[]);
    let mut neighbor = proxy.connect();
    let deep = "*1\r\n".repeat(100_000);
    for (input, reply) in [
        ("*-5\r\n", "-ERR Protocol error: invalid multibulk length"),
        ("*1048577\r\n", "-ERR Protocol error: invalid multibulk length"),
        ("*99999999999999999999\r\n", "-ERR Protocol error: invalid multibulk length"),
        ("*abc\r\n", "-ERR Protocol error: invalid multibulk length"),
        ("*1\r\n$-1\r\n", "-ERR Protocol error: invalid bulk length"),
        ("*1\r\n$99999999999\r\n", "-ERR Protocol error: invalid bulk length"),
        ("*1\r\n$x\r\n", "-ERR Protocol error: invalid bulk length"),
        ("*2\r\n$3\r\nGET\r\n$01\r\na\r\n", "-ERR Protocol error: invalid bulk length"),
        ("*02\r\n$3\r\nGET\r\n$1\r\na\r\n", "-ERR Protocol error: invalid multibulk length"),
        ("POST / HTTP/1.1\r\nHost: x\r\n\r\nPING\r\n", "-ERR HTTP is not supported"),
        ("*1\r\n$3\r\nabcdef\r\n", "-ERR Protocol error: expected CRLF"),
        ("*1\r\n+PING\r\n", "-ERR Protocol error: expected '$', got '+'"),
        (deep.as_str(), "-ERR Protocol error: expected '$', got '*'"),
        ("SET a \"b\r\n", "-ERR Protocol error: unbalanced quotes in request"),
        ("PING\r\n*1\r\n$-7\r\n", "+PONG\r\n-ERR Protocol error: invalid bulk length"),
    ] {
        let mut client = proxy.connect();
        // The proxy may close the connection while a long input is still being sent.
        let sent = client.0.write_all(input.as_bytes());
        assert!(sent.is_ok() || input.len() > 1000, "{sent:?}");
        let received = client.read_to_end();
        assert!(received.starts_with(reply), "{input:.20}: {received}");
        // The log admits 5 different texts a minute, so the later connections must not overtake these two.
        if input.starts_with("POST") {
            proxy.process.wait_for_log("violated the Redis protocol (invalid multibulk length)");
            proxy.process.wait_for_log("sent an HTTP request");
        }
        neighbor.assert_reply("PING", "+PONG\r\n");
    }
    assert!(proxy.metric("kvproxy_disconnects_total{reason=\"protocol\"}") >= 11.0);
}

#[test]
fn proxy_survives_random_bytes() {
    let proxy = proxy(&[]);
    let mut rng = SplitMix64(1);
    for _ in 0..200 {
        let garbage: Vec<u8> = (0..2000).map(|_| rng.next_u64() as u8).collect();
        let mut client = proxy.connect();
        client.send(&garbage);
        client.0.shutdown(std::net::Shutdown::Write).unwrap();
        client.read_to_end();
    }
    proxy.connect().assert_reply("PING", "+PONG\r\n");
    assert!(proxy.memory_kib() < 50 << 10, "{} KiB", proxy.memory_kib());
}

#[test]
fn trickled_bytes_do_not_reset_the_idle_timeout() {
    let proxy = proxy(&["--idle-timeout-s", "2"]);
    let mut slow = proxy.connect();
    let mut active = proxy.connect();
    let started = Instant::now();
    for byte in b"*2\r\n$4\r\nECHO\r\n$1000\r\n".iter().chain(std::iter::repeat(&b'x')) {
        active.assert_reply("PING", "+PONG\r\n");
        if slow.0.write_all(&[*byte]).is_err() {
            break;
        }
        assert!(started.elapsed() < Duration::from_secs(20), "the slow client was not disconnected");
        std::thread::sleep(Duration::from_millis(200));
    }
    assert!(started.elapsed() > Duration::from_secs(1));
    assert!(proxy.metric("kvproxy_disconnects_total{reason=\"idle\"}") >= 1.0);
    proxy.process.wait_for_log("it was idle");
}

#[test]
fn by_default_only_a_client_between_commands_may_stay_silent() {
    let Some(library) = ringkv_testbed::libfaketime() else { return };
    let variables = [("LD_PRELOAD", &*library), ("FAKETIME", "+0 x500")];
    let proxy = Proxy::start_with_env(&["--redis", "127.0.0.1:1"], &variables);
    let mut silent = proxy.connect();
    silent.assert_reply("PING", "+PONG\r\n");
    for _ in 0..2 {
        let mut stalled = proxy.connect();
        stalled.send(b"*2\r\n$4\r\nECHO\r\n");
        assert_eq!(stalled.read_to_end(), "", "300 s have passed");
    }
    silent.assert_reply("PING", "+PONG\r\n");
}

#[test]
fn partial_command_allocates_only_the_bytes_received() {
    let proxy = proxy(&[]);
    proxy.connect().assert_reply("PING", "+PONG\r\n");
    let before = proxy.memory_kib();
    let mut clients: Vec<Client> = (0..200).map(|_| proxy.connect()).collect();
    let read = proxy.metric(BYTES_IN);
    let half = b"*65536\r\n$3\r\nSET\r\n$33554432\r\nabc";
    clients.iter_mut().for_each(|client| client.send(half));
    wait_until("the proxy has read all input", || proxy.metric(BYTES_IN) >= read + (200 * half.len()) as f64);
    let grown = proxy.memory_kib().saturating_sub(before);
    assert!(grown < 20 << 10, "{grown} KiB for 200 clients that announced 6 GiB");
}

#[test]
fn client_that_trickles_a_large_command_cannot_keep_the_budget() {
    let proxy = proxy(&["--total-buffer-mib", "4"]);
    let mut client = proxy.connect();
    client.send(&echo(16 << 20)[..5 << 20]);
    wait_until("the client is disconnected", || client.0.write_all(b"x").is_err());
    wait_until("all buffers are released", || proxy.buffered_bytes() == 0);
}

#[test]
#[ignore = "run by .ci/slow"]
fn client_that_only_writes_is_disconnected_when_both_buffers_are_full() {
    let proxy = proxy(&["--output-buffer-mib", "2"]);
    let mut client = proxy.connect();
    client.0.set_write_timeout(Some(TIMEOUT)).unwrap();
    let echo = echo(100_000);
    let sent = (0..5000).try_for_each(|_| client.0.write_all(&echo));
    let error = sent.expect_err("the proxy accepted 500 MB without disconnecting").kind();
    assert!(matches!(error, ErrorKind::ConnectionReset | ErrorKind::BrokenPipe), "{error}");
    assert!(proxy.memory_kib() < 50 << 10, "{} KiB", proxy.memory_kib());
    proxy.connect().assert_reply("PING", "+PONG\r\n");
    assert_eq!(proxy.metric("kvproxy_disconnects_total{reason=\"not_reading\"}"), 1.0);
    proxy.process.wait_for_log("does not read their replies");
}

/// Returns an `ECHO` command with a payload of `bytes` bytes.
fn echo(bytes: usize) -> Vec<u8> {
    format!("*2\r\n$4\r\nECHO\r\n${bytes}\r\n{}\r\n", "x".repeat(bytes)).into_bytes()
}

/// Lets 3 clients send `input` and then stall, which together exceeds the budget. A fourth must still be served.
fn check_stalled_clients_are_evicted(input: &[u8]) {
    let proxy = proxy(&["--total-buffer-mib", "24"]);
    let mut stalled: Vec<Client> = (0..3).map(|_| proxy.connect()).collect();
    stalled.iter_mut().for_each(|client| client.send(input));
    let mut active = proxy.connect();
    active.assert_reply("PING", "+PONG\r\n");
    active.send(&echo(16 << 20));
    active.expect_repeated(&bulk(&"x".repeat(16 << 20)), 1);
    assert!(proxy.metric(MEMORY_DISCONNECTS) >= 1.0);
    proxy.process.wait_for_log("while buffer memory was short");
    drop(stalled);
    wait_until("all buffers are released", || proxy.buffered_bytes() == 0);
}

#[test]
#[ignore = "run by .ci/slow"]
fn clients_that_do_not_read_are_evicted_when_the_budget_is_short() {
    check_stalled_clients_are_evicted(&echo(16 << 20));
}

#[test]
#[ignore = "run by .ci/slow"]
fn idle_scraper_does_not_block_the_next_scrape() {
    let proxy = proxy(&[]);
    let _silent = Client::connect(proxy.metrics.unwrap());
    let started = Instant::now();
    assert_eq!(proxy.metric("kvproxy_connections_total"), 0.0);
    assert!(started.elapsed() < Duration::from_secs(20), "{:?}", started.elapsed());
}

#[test]
#[ignore = "run by .ci/slow"]
fn clients_with_incomplete_commands_are_evicted_when_the_budget_is_short() {
    check_stalled_clients_are_evicted(&echo(20 << 20)[..16 << 20]);
}
