//! Tests of flow control: large replies slow the proxy down, and cost no client its connection.

use crate::harness::cluster::Cluster;
use crate::harness::fake::FakeRedis;
use crate::harness::redis::{Redis, start_ring};
use crate::harness::{Client, Proxy, bulk, command};
use ringkv_testbed::wait_until;
use std::io::Read;
use std::time::Duration;

/// A small limit per client, so that the tests exceed it with little data.
const SMALL_LIMIT: [&str; 2] = ["--output-buffer-mib", "2"];

/// Sets the keys `k0`, `k1` and so on to values of `bytes` bytes. Returns the reply to a `GET` of one of them.
fn load(client: &mut Client, keys: usize, bytes: usize) -> String {
    let value = "x".repeat(bytes);
    for key in 0..keys {
        client.send(command(&["SET", &format!("k{key}"), &value]).as_bytes());
        client.expect("+OK\r\n");
    }
    bulk(&value)
}

fn gets(count: usize, keys: usize) -> String {
    (0..count).map(|at| format!("GET k{}\r\n", at % keys)).collect()
}

/// Reads small values until the proxy expects the next ones to be small too.
fn open_window(client: &mut Client) {
    client.send("GET none\r\n".repeat(500).as_bytes());
    client.expect_repeated("$-1\r\n", 500);
}

fn check_large_pipelines(proxy: &Proxy) {
    let mut client = proxy.connect();
    let mut other = proxy.connect();
    let reply = load(&mut client, 100, 100_000);
    // The client is slow: it reads only after the proxy has reached its limit and served another client.
    client.send(gets(700, 100).as_bytes());
    wait_until("the replies reach the limit", || proxy.buffered_bytes() >= 1 << 20);
    other.assert_reply("GET k0", &reply);
    assert!(proxy.buffered_bytes() < 24 << 20);
    client.expect_repeated(&reply, 700);
    client.send("MGET k0 k1 k2 k3 k4 k5 k6 k7 k8 k9\r\n".repeat(40).as_bytes());
    client.expect_repeated(&format!("*10\r\n{}", reply.repeat(10)), 40);
    open_window(&mut client);
    client.send((gets(250, 100) + "DEL k0\r\nGET k0\r\n").as_bytes());
    client.expect_repeated(&reply, 250);
    client.expect(":1\r\n$-1\r\n");
    assert!(proxy.peak_memory_kib() < 128 << 10, "{} KiB", proxy.peak_memory_kib());
    let reply = load(&mut client, 1, 16 << 20);
    client.send(gets(3, 1).as_bytes());
    client.expect_repeated(&reply, 3);
    wait_until("all buffers are released", || proxy.buffered_bytes() == 0);
}

#[test]
fn large_pipelines_slow_ring_mode_down() {
    let Some((_servers, proxy)) = start_ring(&SMALL_LIMIT) else { return };
    check_large_pipelines(&proxy);
}

#[test]
#[ignore = "run by .ci/slow"]
fn large_pipelines_slow_cluster_mode_down() {
    let cluster = Cluster::start();
    check_large_pipelines(&cluster.proxy(&[&["--timeout-ms", "30000"][..], &SMALL_LIMIT].concat()));
}

/// Lets 8 clients write and read values that together are several times the budget of 4 MiB.
fn check_clients_share_a_small_budget(proxy: &Proxy) {
    std::thread::scope(|scope| {
        for _ in 0..8 {
            scope.spawn(|| {
                let mut client = proxy.connect();
                let reply = load(&mut client, 1, 2 << 20);
                client.send(gets(6, 1).as_bytes());
                client.expect_repeated(&reply, 6);
            });
        }
    });
    wait_until("all buffers are released", || proxy.buffered_bytes() == 0);
}

#[test]
fn clients_share_the_budget_in_ring_mode() {
    let Some(server) = Redis::start() else { return };
    let proxy = Proxy::start(&["--redis", &server.address.to_string(), "--total-buffer-mib", "4"]);
    check_clients_share_a_small_budget(&proxy);
}

#[test]
#[ignore = "run by .ci/slow"]
fn clients_share_the_budget_in_cluster_mode() {
    let cluster = Cluster::start();
    check_clients_share_a_small_budget(&cluster.proxy(&["--total-buffer-mib", "4", "--timeout-ms", "30000"]));
}

#[test]
fn many_clients_that_repeat_a_key_and_do_not_read_stay_within_the_budget() {
    let cluster = Cluster::start();
    let proxy = cluster.proxy(&["--total-buffer-mib", "8", "--timeout-ms", "30000"]);
    let mut other = proxy.connect();
    let reply = load(&mut other, 1, 60_000);
    let mut idle: Vec<Client> = (0..60).map(|_| proxy.connect()).collect();
    idle.iter_mut().for_each(|client| client.send(gets(300, 1).as_bytes()));
    wait_until("the replies fill the budget", || proxy.buffered_bytes() >= 4 << 20);
    (0..20).for_each(|_| other.assert_reply("GET k0", &reply));
    assert!(proxy.peak_memory_kib() < 100 << 10, "{} KiB", proxy.peak_memory_kib());
}

#[test]
fn client_may_write_its_whole_pipeline_before_it_reads() {
    let proxy = Proxy::start(&["--redis", "127.0.0.1:1", "--output-buffer-mib", "40"]);
    let mut client = proxy.connect();
    let text = "x".repeat(100_000);
    client.send(command(&["ECHO", &text]).repeat(750).as_bytes());
    client.expect_repeated(&bulk(&text), 750);
}

/// Makes a client request 64 replies of 512 KiB that the proxy expects to be small, and a second client queue one
/// command behind them. Returns both clients, the server's side of their connection, and the large reply.
fn queue_behind_unexpected_replies(fake: &FakeRedis, proxy: &Proxy) -> (Client, Client, Client, String) {
    let mut slow = proxy.connect();
    let mut other = proxy.connect();
    let get = command(&["GET", "a"]);
    slow.send(get.repeat(40 + 64).as_bytes());
    let mut link = fake.accept_link();
    for _ in 0..40 {
        link.expect(&get);
        link.send(b"$-1\r\n");
    }
    link.expect(&get.repeat(64));
    slow.expect_repeated("$-1\r\n", 40);
    other.send(b"GET b\r\n");
    link.expect(&command(&["GET", "b"]));
    (slow, other, link, bulk(&"x".repeat(512 << 10)))
}

#[test]
fn slow_client_is_left_alone_on_its_server_connection() {
    let fake = FakeRedis::start();
    let proxy = Proxy::start(&[&["--redis", &fake.address.to_string()][..], &SMALL_LIMIT].concat());
    let (mut slow, mut other, mut old, reply) = queue_behind_unexpected_replies(&fake, &proxy);
    old.send(reply.repeat(63).as_bytes());
    wait_until("the replies exceed the limit", || proxy.buffered_bytes() > 16 << 20);
    other.send(b"INCR c\r\n");
    assert!(fake.has_no_new_link(), "the INCR could overtake the GET");
    old.send((reply.clone() + "+b\r\n").as_bytes());
    other.expect("+b\r\n");
    let mut new = fake.accept_link();
    new.expect(&command(&["INCR", "c"]));
    new.send(b":1\r\n");
    other.expect(":1\r\n");
    slow.expect_repeated(&reply, 64);
    assert_eq!(old.read_to_end(), "");
}

#[test]
#[ignore = "run by .ci/slow"]
fn slow_client_cannot_hold_up_others_when_the_budget_is_short() {
    let fake = FakeRedis::start();
    let proxy = Proxy::start(&["--redis", &fake.address.to_string(), "--total-buffer-mib", "16"]);
    let (mut slow, mut other, mut link, reply) = queue_behind_unexpected_replies(&fake, &proxy);
    let received = std::thread::scope(|scope| {
        let served = scope.spawn(|| {
            link.send((reply.repeat(64) + "+b\r\n").as_bytes());
            other.expect("+b\r\n");
        });
        // The client reads at most 640 KiB per second, until the other client has its reply.
        let mut received = Vec::new();
        while !served.is_finished() {
            (&slow.0).take(32 << 10).read_to_end(&mut received).unwrap();
            std::thread::sleep(Duration::from_millis(50));
        }
        String::from_utf8(received).unwrap() + &slow.request_and_quit("PING")
    });
    let values = received.matches("$524288\r\n").count();
    let dropped = received.matches("-UNKNOWN ").count();
    assert!(values + dropped == 64 && dropped > 0, "{values} values, {dropped} errors");
    assert!(received.ends_with("+PONG\r\n+OK\r\n"), "a client that reads keeps its connection");
    proxy.process.wait_for_log("replaced a large reply by an error");
}
