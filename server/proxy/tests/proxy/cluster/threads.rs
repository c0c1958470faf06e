//! Tests that a proxy with several threads acts as one. The listener gives each new client to the emptiest thread.

use crate::harness::cluster::Cluster;
use crate::harness::{Client, Proxy, bulk, spawn};
use ringkv_testbed::wait_until;
use rustix::process::Signal;
use std::collections::BTreeSet;

/// Starts a proxy with 3 threads, and returns it with one client on each thread.
fn start(cluster: &Cluster, keyspace: &str, args: &[&str]) -> (Proxy, [Client; 3]) {
    let proxy =
        cluster.proxy_for_new_keyspace(keyspace, &[&["--threads", "3", "--metrics", "127.0.0.1:0"], args].concat());
    wait_until("the harness's client has left", || proxy.metric("kvproxy_clients ") == 0.0);
    let mut clients = [(); 3].map(|()| proxy.connect());
    clients.iter_mut().for_each(|client| client.assert_reply("PING", "+PONG\r\n"));
    (proxy, clients)
}

fn info(client: &mut Client) -> String {
    let bytes: usize = client.request("INFO")[1..].parse().unwrap();
    let mut text = vec![0; bytes + 2];
    std::io::Read::read_exact(&mut client.0, &mut text).unwrap();
    String::from_utf8(text).unwrap()
}

#[test]
fn limits_ids_and_counters_cover_all_threads() {
    let cluster = Cluster::shared();
    let (proxy, mut clients) = start(&cluster, "threads-limits", &["--max-connections", "3"]);
    proxy.connect().expect("-ERR max number of clients reached\r\n");
    let commands = proxy.metric("kvproxy_commands_total ");
    let ids: BTreeSet<String> = clients.iter_mut().map(|client| client.request("CLIENT ID")).collect();
    assert_eq!((ids.len(), proxy.metric("kvproxy_commands_total ")), (3, commands + 3.0));

    // An incomplete command on one thread counts against the budget that the others see.
    clients[0].send(format!("*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$900000\r\n{}", "x".repeat(500_000)).as_bytes());
    let mut threads = BTreeSet::new();
    for client in &mut clients[1..] {
        wait_until("the budget shows the command", || info(client).contains("buffered_bytes:500"));
        let text = info(client);
        assert!(text.contains("connected_clients:3\r\n") && text.contains("rejected_connections:1\r\n"), "{text}");
        threads.extend(text.lines().find(|line| line.starts_with("thread_id:")).map(str::to_owned));
    }
    assert_eq!(threads.len(), 2, "the clients must be on different threads");

    let args = ["--seeds", &cluster.seeds[0], "--threads", "2", "--listen", &proxy.address.to_string()];
    assert_eq!(spawn("", &args, &[]).1.wait_for_exit(), Some(2), "the port is taken");
}

#[test]
fn scan_continues_on_another_thread() {
    let cluster = Cluster::shared();
    let (_proxy, mut clients) = start(&cluster, "threads-scan", &[]);
    clients[0].assert_reply("MSET k0 x k1 x k2 x k3 x", "+OK\r\n");
    let mut cursor = "0".to_owned();
    for (at, client) in clients.iter_mut().enumerate() {
        assert_eq!(client.request(&format!("SCAN {cursor} MATCH k* COUNT 1")), "*2");
        cursor = [client.read_line(), client.read_line()][1].clone();
        client.expect(&format!("*1\r\n{}", bulk(&format!("k{at}"))));
    }
}

#[test]
fn updates_of_one_key_on_all_threads_are_applied_and_answered_before_the_exit() {
    let cluster = Cluster::shared();
    // The 60 updates run in sequence, so the default of 10 s would make the test depend on the speed of the machine.
    let (mut proxy, mut clients) = start(&cluster, "threads-drain", &["--drain-timeout-s", "120"]);
    let commands = proxy.metric("kvproxy_commands_total ");
    clients.iter_mut().for_each(|client| client.send("INCRBYFLOAT sum 1\r\nGET sum\r\n".repeat(20).as_bytes()));
    wait_until("the proxy has read the commands", || proxy.metric("kvproxy_commands_total ") == commands + 120.0);
    proxy.process.signal(Signal::TERM);
    let replies = clients.map(|mut client| client.read_to_end());
    assert!(replies.iter().all(|text| text.matches('$').count() == 40), "{replies:?}");
    assert!(replies.iter().any(|text| text.ends_with(&bulk("60"))), "{replies:?}");
    assert_eq!(proxy.process.wait_for_exit(), Some(0));
}
