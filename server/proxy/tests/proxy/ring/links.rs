//! Tests of the shared server connections, using a fake server that the test controls.

use crate::harness::fake::FakeRedis;
use crate::harness::{Client, Proxy, command};
use ringkv_testbed::wait_until;
use std::time::Duration;

fn start_fake() -> (FakeRedis, Proxy) {
    let fake = FakeRedis::start();
    let proxy = Proxy::start(&["--redis", &fake.address.to_string(), "--metrics", "127.0.0.1:0"]);
    (fake, proxy)
}

/// Encodes the words of `line` as a RESP array.
fn array(line: &str) -> String {
    command(&Vec::from_iter(line.split(' ')))
}

/// Sends `line`, and returns the new connection on which the server has received it.
fn open_link(client: &mut Client, fake: &FakeRedis, line: &str) -> Client {
    client.send(format!("{line}\r\n").as_bytes());
    let mut link = fake.accept_link();
    expect_command(&mut link, line);
    link
}

/// Asserts that the next command that the server receives is `line`.
fn expect_command(link: &mut Client, line: &str) {
    link.expect(&array(line));
}

#[test]
fn in_flight_commands_fail_as_unknown_and_are_not_resent() {
    let (fake, proxy) = start_fake();
    let mut client = proxy.connect();
    client.send(b"INCR a\r\nINCR b\r\nGET c\r\nPING\r\n");
    let mut link = fake.accept_link();
    for line in ["INCR a", "INCR b", "GET c"] {
        expect_command(&mut link, line);
    }
    link.send(b":1\r\n$10\r\nhalf");
    client.expect(":1\r\n");
    drop(link);
    for _ in 0..2 {
        assert!(client.read_line().starts_with("-UNKNOWN connection to "));
    }
    client.expect("+PONG\r\n");
    let mut link = open_link(&mut client, &fake, "GET d");
    link.send(b"$1\r\nx\r\n");
    client.expect("$1\r\nx\r\n");
    assert!(fake.has_no_new_link());
    assert_eq!(proxy.metric("kvproxy_errors_total{kind=\"unknown\"}"), 2.0);
}

#[test]
fn client_disconnect_does_not_affect_replies_to_others() {
    let (fake, proxy) = start_fake();
    let mut leaves = proxy.connect();
    let mut stays = proxy.connect();
    leaves.send(b"GET a\r\nGET b\r\n*2\r\n$3\r\nGET\r\n$100\r\nhalf");
    let mut link = fake.accept_link();
    expect_command(&mut link, "GET a");
    expect_command(&mut link, "GET b");
    drop(leaves);
    stays.send(b"GET c\r\n");
    expect_command(&mut link, "GET c");
    link.send(b"$1\r\na\r\n$1\r\nb\r\n$1\r\nc\r\n");
    stays.expect("$1\r\nc\r\n");
    stays.assert_reply("PING", "+PONG\r\n");
}

#[test]
fn protocol_switch_waits_for_earlier_commands() {
    let (fake, proxy) = start_fake();
    let mut client = proxy.connect();
    client.send(b"SET a 1\r\nHELLO 3\r\nGET a\r\n");
    let mut two = fake.accept_link();
    expect_command(&mut two, "SET a 1");
    assert!(fake.has_no_new_link(), "a GET on another connection could overtake the SET");
    two.send(b"+OK\r\n");
    client.expect("+OK\r\n%7\r\n");
    (0..25).for_each(|_| drop(client.read_line()));
    let mut three = fake.accept_link();
    expect_command(&mut three, "HELLO 3");
    three.send(b"%0\r\n");
    expect_command(&mut three, "GET a");
    three.send(b">2\r\n+invalidate\r\n_\r\n|1\r\n+ttl\r\n:5\r\n$1\r\n1\r\n");
    client.expect("|1\r\n+ttl\r\n:5\r\n$1\r\n1\r\n");
}

#[test]
fn server_that_rejects_resp3_gets_no_commands() {
    let (fake, proxy) = start_fake();
    let mut client = proxy.connect();
    client.send(b"HELLO 3\r\nINCR a\r\n");
    (0..26).for_each(|_| drop(client.read_line()));
    let mut link = fake.accept_link();
    expect_command(&mut link, "HELLO 3");
    link.send(b"-ERR unknown command 'HELLO'\r\n");
    let reply = client.read_line();
    assert!(reply.starts_with("-NOTAPPLIED ") && reply.contains("rejected HELLO 3"), "{reply}");
    assert_eq!(link.read_to_end(), "");
}

#[test]
fn recovered_server_gets_a_new_connection() {
    let (fake, proxy) = start_fake();
    let mut client = proxy.connect();
    let mut old = open_link(&mut client, &fake, "GET a");
    old.send(b"_\r\n");
    client.expect("_\r\n");
    fake.set_probe_reply(None);
    assert_eq!(old.read_to_end(), "", "an idle connection to a down server is closed");
    wait_until("the server is down", || client.request("GET a").starts_with("-NOTAPPLIED no server is up"));
    fake.set_probe_reply(Some("+PONG"));
    wait_until("the server is up", || proxy.sees_up(fake.address));
    let mut new = open_link(&mut client, &fake, "GET a");
    new.send(b"$1\r\na\r\n");
    client.expect("$1\r\na\r\n");
}

#[test]
fn client_waiting_for_a_reply_is_not_idle() {
    let fake = FakeRedis::start();
    let proxy = Proxy::start(&["--redis", &fake.address.to_string(), "--idle-timeout-s", "1"]);
    let mut client = proxy.connect();
    let mut link = open_link(&mut client, &fake, "GET a");
    std::thread::sleep(Duration::from_millis(2500));
    link.send(b"$1\r\na\r\n");
    client.expect("$1\r\na\r\n");
}

#[test]
fn stalled_connection_to_a_healthy_server_is_dropped() {
    let (fake, proxy) = start_fake();
    let mut client = proxy.connect();
    let _dead = open_link(&mut client, &fake, "GET a");
    assert!(client.read_line().starts_with("-UNKNOWN connection to "));
    assert!(proxy.sees_up(fake.address));
    let mut link = open_link(&mut client, &fake, "GET b");
    link.send(b"$1\r\nb\r\n");
    client.expect("$1\r\nb\r\n");
}

#[test]
#[ignore = "run by .ci/slow"]
fn slow_reply_is_not_treated_as_a_stall() {
    let (fake, proxy) = start_fake();
    let mut client = proxy.connect();
    let mut link = open_link(&mut client, &fake, "GET a");
    link.send(b"$20\r\n");
    for _ in 0..20 {
        std::thread::sleep(Duration::from_millis(400));
        link.send(b"x");
    }
    link.send(b"\r\n");
    client.expect(&format!("$20\r\n{}\r\n", "x".repeat(20)));
}

#[test]
fn large_commands_wait_for_earlier_replies() {
    let (fake, proxy) = start_fake();
    let mut client = proxy.connect();
    let set = array(&format!("SET a {}", "x".repeat(5 << 20)));
    let mut writer = client.0.try_clone().unwrap();
    let sets = set.repeat(3);
    let sender = std::thread::spawn(move || std::io::Write::write_all(&mut writer, sets.as_bytes()).unwrap());
    let mut link = fake.accept_link();
    link.expect(&set.repeat(2));
    link.expect_silence();
    link.send(b"+OK\r\n");
    link.expect_silence();
    link.send(b"+OK\r\n");
    link.expect(&set);
    link.send(b"+OK\r\n");
    client.expect("+OK\r\n+OK\r\n+OK\r\n");
    sender.join().unwrap();
}

#[test]
fn loading_server_gets_no_commands() {
    let (fake, proxy) = start_fake();
    fake.set_probe_reply(Some("-LOADING Redis is loading the dataset in memory"));
    wait_until("the server is down", || !proxy.sees_up(fake.address));
    assert!(proxy.connect().request("GET a").starts_with("-NOTAPPLIED no server is up"));
    fake.set_probe_reply(Some("+PONG"));
    wait_until("the server is up", || proxy.sees_up(fake.address));
}

#[test]
fn malformed_reply_closes_only_the_server_connection() {
    let (fake, proxy) = start_fake();
    let mut client = proxy.connect();
    let deep = "*1\r\n".repeat(100_000);
    for garbage in ["?\r\n", "$5\r\nabcdefgh\r\n", "*-7\r\n", "$99999999999999999999\r\n", "\0\0\r\n", &deep] {
        let mut link = open_link(&mut client, &fake, "GET a");
        // Ignore write errors: the proxy may close the connection before all bytes are sent.
        let _ = std::io::Write::write_all(&mut link.0, garbage.as_bytes());
        assert!(client.read_line().starts_with("-UNKNOWN "), "{garbage:.20}");
        link.read_to_end();
    }
    let mut link = open_link(&mut client, &fake, "GET a");
    link.send(b"$1\r\na\r\n:5\r\n");
    client.expect("$1\r\na\r\n");
    assert_eq!(link.read_to_end(), "", "an unsolicited reply closes the connection");
}

/// Returns the reply to split command `line` when one server sends `reply` and the other's connection is lost.
fn reply_with_one_part_lost(line: &str, reply: &str) -> String {
    let one = FakeRedis::start();
    let two = FakeRedis::start();
    let proxy = Proxy::start(&["--redis", &format!("{},{}", one.address, two.address), "--on-server-down", "fail"]);
    let mut client = proxy.connect();
    client.send(format!("{line}\r\nPING\r\n").as_bytes());
    let mut surviving = one.accept_link();
    let dies = two.accept_link();
    surviving.send(reply.as_bytes());
    drop(dies);
    let received = client.read_line();
    client.expect("+PONG\r\n");
    received
}

#[test]
fn split_command_reports_a_lost_part() {
    let words = |of: &str| (0..40).map(|key| format!(" k{key}{of}")).collect::<String>();
    for (line, reply) in [(format!("MSET{}", words(" v")), "+OK\r\n"), (format!("DEL{}", words("")), ":1\r\n")] {
        let received = reply_with_one_part_lost(&line, reply);
        let half_done = "-UNKNOWN applied on 1 of 2 servers, possibly on others: ";
        assert!(received.starts_with(half_done), "{line}: {received}");
    }
    let received = reply_with_one_part_lost(&format!("EXISTS{}", words("")), ":1\r\n");
    assert!(received.starts_with("-UNKNOWN connection to "), "a read returns the part's error: {received}");
}
