//! Tests with malformed input, incomplete commands, and clients that do not read their replies.

use crate::harness::{Client, Proxy, TIMEOUT, wait_until};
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
        neighbor.assert_reply("PING", "+PONG\r\n");
    }
    assert!(proxy.metric("kvproxy_disconnects_total{reason=\"protocol\"}") >= 11.0);
}

#[test]
fn proxy_survives_random_bytes() {
    let proxy = proxy(&[]);
    let mut state = 1u64;
    for _ in 0..200 {
        let garbage: Vec<u8> = (0..2000)
            .map(|_| {
                state = state.wrapping_mul(6364136223846793005).wrapping_add(1442695040888963407);
                (state >> 56) as u8
            })
            .collect();
        let mut client = proxy.connect();
        client.send(&garbage);
        client.0.shutdown(std::net::Shutdown::Write).unwrap();
        client.read_to_end();
    }
    proxy.connect().assert_reply("PING", "+PONG\r\n");
    assert!(proxy.process.memory_kib() < 50 << 10, "{} KiB", proxy.process.memory_kib());
}

#[test]
fn trickled_bytes_do_not_reset_the_idle_timeout() {
    let proxy = proxy(&["--idle-timeout-s", "2"]);
    let (mut slow, mut active) = (proxy.connect(), proxy.connect());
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
}

#[test]
fn partial_command_allocates_only_the_bytes_received() {
    let proxy = proxy(&[]);
    proxy.connect().assert_reply("PING", "+PONG\r\n");
    let before = proxy.process.memory_kib();
    let mut clients: Vec<Client> = (0..200).map(|_| proxy.connect()).collect();
    let (read, half) = (proxy.metric(BYTES_IN), b"*65536\r\n$3\r\nSET\r\n$33554432\r\nabc");
    clients.iter_mut().for_each(|client| client.send(half));
    wait_until("the proxy has read all input", || proxy.metric(BYTES_IN) >= read + (200 * half.len()) as f64);
    let grown = proxy.process.memory_kib().saturating_sub(before);
    assert!(grown < 20 << 10, "{grown} KiB for 200 clients that announced 6 GiB");
}

#[test]
fn non_reading_client_is_disconnected_at_its_output_limit() {
    let proxy = proxy(&["--output-buffer-mib", "2"]);
    let mut client = proxy.connect();
    client.0.set_write_timeout(Some(TIMEOUT)).unwrap();
    let echo = echo(100_000);
    let sent = (0..5000).try_for_each(|_| client.0.write_all(&echo));
    let error = sent.expect_err("the proxy accepted 500 MB without disconnecting").kind();
    assert!(matches!(error, ErrorKind::ConnectionReset | ErrorKind::BrokenPipe), "{error}");
    assert!(proxy.process.memory_kib() < 50 << 10, "{} KiB", proxy.process.memory_kib());
    proxy.connect().assert_reply("PING", "+PONG\r\n");
    wait_until("the disconnect is counted", || proxy.metric(MEMORY_DISCONNECTS) >= 1.0);
}

/// Returns an `ECHO` command with a payload of `bytes` bytes.
fn echo(bytes: usize) -> Vec<u8> {
    format!("*2\r\n$4\r\nECHO\r\n${bytes}\r\n{}\r\n", "x".repeat(bytes)).into_bytes()
}

#[test]
fn unread_replies_count_against_the_shared_budget() {
    let proxy = proxy(&["--total-buffer-mib", "24"]);
    let mut clients: Vec<Client> = Vec::new();
    let echo = echo(8 << 20);
    for _ in 0..40 {
        let mut client = proxy.connect();
        // Ignore write errors: the client may be disconnected while it is still sending.
        let _ = client.0.write_all(&echo);
        clients.push(client);
    }
    wait_until("most clients are disconnected", || proxy.metric(MEMORY_DISCONNECTS) >= 36.0);
    assert!(proxy.process.memory_kib() < 128 << 10, "{} KiB", proxy.process.memory_kib());
    proxy.connect().assert_reply("PING", "+PONG\r\n");
    drop(clients);
    wait_until("all buffers are released", || {
        proxy.connect().request_and_quit("INFO").contains("buffered_bytes:0\r\n")
    });
}

#[test]
fn idle_scraper_does_not_block_the_next_scrape() {
    let proxy = proxy(&[]);
    let _silent = Client::connect(proxy.metrics.unwrap());
    let started = Instant::now();
    assert_eq!(proxy.metric("kvproxy_connections_total"), 0.0);
    assert!(started.elapsed() < Duration::from_secs(20), "{:?}", started.elapsed());
}

#[test]
fn request_buffers_count_against_the_shared_budget() {
    let proxy = proxy(&["--total-buffer-mib", "8"]);
    let header = b"*2\r\n$4\r\nECHO\r\n$30000000\r\n";
    let mut clients: Vec<Client> = (0..10).map(|_| proxy.connect()).collect();
    let mut disconnected = 0;
    for client in &mut clients {
        let sent = client.0.write_all(header).and_then(|()| client.0.write_all(&vec![b'x'; 4 << 20]));
        disconnected += usize::from(sent.is_err());
    }
    assert!(proxy.process.memory_kib() < 100 << 10, "{} KiB", proxy.process.memory_kib());
    wait_until("some clients are disconnected", || proxy.metric(MEMORY_DISCONNECTS) + disconnected as f64 >= 5.0);
    proxy.connect().assert_reply("PING", "+PONG\r\n");
}
