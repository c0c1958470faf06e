//! Tests that replies in flight are delivered when a connection closes: on SIGTERM, `QUIT` or a protocol error.

use crate::harness::fake::FakeRedis;
use crate::harness::{Client, Proxy};
use ringkv_testbed::wait_until;
use rustix::net::sockopt::set_socket_recv_buffer_size;
use rustix::process::Signal;
use std::net::TcpStream;

#[test]
fn sigterm_drains_pending_replies() {
    let mut proxy = Proxy::start(&["--redis", "127.0.0.1:1", "--metrics", "127.0.0.1:0"]);
    let mut busy = proxy.connect();
    let mut idle = proxy.connect();
    idle.assert_reply("PING", "+PONG\r\n");
    let text = "x".repeat(1 << 20);
    for _ in 0..8 {
        busy.send(format!("*2\r\n$4\r\nECHO\r\n${}\r\n{text}\r\n", text.len()).as_bytes());
    }
    busy.expect("$1048576\r\n");
    wait_until("the proxy has read all commands", || proxy.metric("kvproxy_commands_total") == 9.0);
    proxy.process.signal(Signal::TERM);
    assert_eq!(idle.read_to_end(), "", "an idle client is disconnected");
    busy.expect(&text);
    let rest = busy.read_to_end();
    assert!(
        rest.ends_with("x\r\n") && rest.len() % (text.len() + 12) == 2,
        "a reply was truncated: {} bytes",
        rest.len()
    );
    assert_eq!(proxy.process.wait_for_exit(), Some(0));
    assert!(TcpStream::connect(proxy.address).is_err());
}

#[test]
fn non_reading_client_does_not_block_shutdown() {
    let mut proxy = Proxy::start(&["--redis", "127.0.0.1:1", "--drain-timeout-s", "1"]);
    let mut client = proxy.connect();
    let text = "x".repeat(1 << 20);
    for _ in 0..16 {
        client.send(format!("*2\r\n$4\r\nECHO\r\n${}\r\n{text}\r\n", text.len()).as_bytes());
    }
    proxy.process.signal(Signal::TERM);
    assert_eq!(proxy.process.wait_for_exit(), Some(0));
}

/// Size of a reply that the client leaves unread. It exceeds the client's receive buffer, but fits in the proxy's send
/// buffer.
const REPLY_BYTES: usize = 1 << 20;

/// Connects with a small receive buffer, so that replies stay in the proxy's send buffer until the client reads.
fn connect_with_small_buffer(proxy: &Proxy) -> Client {
    let client = proxy.connect();
    set_socket_recv_buffer_size(&client.0, REPLY_BYTES / 16).unwrap();
    client
}

/// Asserts that the client receives `replies`, followed by a clean end of stream.
fn expect_then_eof(mut client: Client, replies: &str) {
    set_socket_recv_buffer_size(&client.0, REPLY_BYTES).unwrap();
    client.expect(replies);
    assert_eq!(client.0.peek(&mut [0]).unwrap(), 0);
}

#[test]
fn closing_client_gets_its_replies_despite_unread_input() {
    let proxy = Proxy::start(&["--redis", "127.0.0.1:1", "--metrics", "127.0.0.1:0"]);
    let text = "x".repeat(REPLY_BYTES);
    // The proxy never executes this trailing input. Closing the socket with it unread would reset the connection.
    let more = "PING\r\n".repeat(20_000);
    for (n, end, last) in [(1.0, "QUIT", "+OK"), (2.0, "*-5", "-ERR Protocol error: invalid multibulk length")] {
        let mut client = connect_with_small_buffer(&proxy);
        client.send(format!("*2\r\n$4\r\nECHO\r\n${REPLY_BYTES}\r\n{text}\r\n{end}\r\n{more}").as_bytes());
        wait_until("the proxy accepts the connection", || proxy.metric("kvproxy_connections_total") == n);
        wait_until("the proxy closes the connection", || proxy.metric("kvproxy_clients ") == 0.0);
        expect_then_eof(client, &format!("${REPLY_BYTES}\r\n{text}\r\n{last}\r\n"));
    }
}

#[test]
fn drained_client_gets_its_replies_despite_unread_input() {
    let fake = FakeRedis::start();
    let mut proxy = Proxy::start(&["--redis", &fake.address.to_string()]);
    let mut client = connect_with_small_buffer(&proxy);
    // Send more commands than the pending limit, so that the rest stays unread in the socket.
    client.send(&b"TTL a\r\n".repeat(12_000));
    let mut link = fake.accept_link();
    link.expect(&"*2\r\n$3\r\nTTL\r\n$1\r\na\r\n".repeat(1024));
    link.expect_silence();
    proxy.process.signal(Signal::TERM);
    wait_until("the proxy stops listening", || TcpStream::connect(proxy.address).is_err());
    let reply = format!("$100\r\n{}\r\n", "x".repeat(100));
    // Every command that the proxy has read must get its reply, even from a slow server.
    let count = reply_to_all(&mut link, &reply);
    assert_eq!(proxy.process.wait_for_exit(), Some(0), "the proxy exits before the client reads its replies");
    expect_then_eof(client, &reply.repeat(count));
}

/// Replies to the 1,024 pending commands, and to later ones until the proxy disconnects. Returns the number of replies.
fn reply_to_all(link: &mut Client, reply: &str) -> usize {
    let mut count = 1024;
    link.send(reply.repeat(count).as_bytes());
    let next = "*2\r\n$3\r\nTTL\r\n$1\r\na\r\n";
    let mut requests = vec![0; next.len()];
    while std::io::Read::read_exact(&mut link.0, &mut requests).is_ok() {
        assert_eq!(String::from_utf8_lossy(&requests), next);
        link.send(reply.as_bytes());
        count += 1;
    }
    count
}
