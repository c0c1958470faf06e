//! Tests of the order, the deadline and the end of a pipeline, and of many clients on one key.

use crate::harness::cluster::{Cluster, Unreplicated};
use crate::harness::{Client, bulk};
use ringkv_testbed::wait_until;
use std::sync::Arc;
use std::time::Duration;

const INCREMENT: &str = "EVAL \"return redis.call('incr', KEYS[1])\" 1";
const PER_KEY: [&str; 2] = ["--pipeline-order", "per-key"];
const NOT_SENT: &str = "-NOTAPPLIED the command was not sent";

/// Returns `commands` once for each of `count` numbers, which replace the `#`.
fn for_each_number(commands: &str, count: usize) -> String {
    (0..count).map(|number| commands.replace('#', &number.to_string()) + "\r\n").collect()
}

fn read_number(client: &mut Client) -> u64 {
    let line = client.read_line();
    let text = if line.starts_with('$') { client.read_line() } else { line[1..].to_owned() };
    text.parse().unwrap_or_else(|_| panic!("{line}"))
}

#[test]
fn interleaved_commands_on_distinct_keys_share_commits() {
    // Other tests would add entries to a shared cluster.
    let cluster = Cluster::start();
    let proxy = cluster.proxy(&PER_KEY);
    let mut client = proxy.connect();
    for (commands, replies) in [
        ("SET {t}a# 1\r\nEXPIRE {t}a# 900", "+OK\r\n:1\r\n"),
        ("GET {t}a#\r\nDEL {t}a#\r\nGET {t}a#", "$1\r\n1\r\n:1\r\n$-1\r\n"),
        ("INCRBYFLOAT {t}a# 2\r\nSET {t}a# 3", "$1\r\n2\r\n+OK\r\n"),
    ] {
        client.assert_reply("SET {t}mark 1", "+OK\r\n");
        let first = cluster.last_entry("default", "{t}mark");
        client.send(for_each_number(commands, 300).as_bytes());
        client.expect_repeated(replies, 300);
        client.assert_reply("SET {t}mark 1", "+OK\r\n");
        let entries = cluster.last_entry("default", "{t}mark") - first;
        assert!(entries < 150, "{commands}: {entries} entries");
    }
}

#[test]
#[ignore = "run by .ci/slow"]
fn large_replies_that_pass_earlier_commands_are_bounded() {
    let cluster = Cluster::shared();
    let proxy = cluster.proxy_for_new_keyspace("passing", &[PER_KEY, ["--output-buffer-mib", "2"]].concat());
    let mut client = proxy.connect();
    let value = "\0".repeat((1 << 20) - 1) + "x";
    client.assert_reply("SETRANGE large 1048575 x", ":1048576\r\n");
    let before_kib = proxy.peak_memory_kib();
    client.send(for_each_number("INCR n\r\nGET n\r\nGET large", 100).as_bytes());
    for number in 1..=100 {
        client.expect_repeated(&format!(":{number}\r\n{}{}", bulk(&number.to_string()), bulk(&value)), 1);
    }
    let grown_kib = proxy.peak_memory_kib() - before_kib;
    assert!(grown_kib < 60 << 10, "{grown_kib} KiB");
}

#[test]
fn pipeline_without_a_majority_waits_for_one_timeout() {
    let cluster = Cluster::start();
    let proxy = cluster.proxy(&["--timeout-ms", "500"]);
    let mut clients = [(); 5].map(|()| proxy.connect());
    clients.iter_mut().for_each(|client| wait_until("the key is read", || client.request("EXISTS a") == ":0"));
    cluster.nodes.nodes()[1..].iter().for_each(|node| cluster.nodes.kill(*node).unwrap());
    wait_until("the leases have ended", || {
        clients[0].send(for_each_number("EXISTS warm:#", 100).as_bytes());
        (0..100).filter(|_| clients[0].read_line().starts_with('-')).count() == 100
    });
    proxy.connect().send(b"INCR impatient\r\n");
    // A script without keys succeeds, but says nothing about the cluster.
    clients[4].send(for_each_number("EVAL 'return 1' 0\r\nSET k# 1\r\nSELECT 0", 10).as_bytes());
    // Each pipeline, its number of replies, and how many of them its first batch can have.
    let pipelines = [
        (for_each_number("SET k# 1\r\nEXPIRE k# 900", 10), 20, 20),
        (for_each_number("SET k# 1", 4000), 4000, 1024),
        (for_each_number(&format!("{INCREMENT} k\r\nGET k"), 10), 20, 1),
        (for_each_number("WATCH k#", 10), 10, 1),
    ];
    clients.iter_mut().zip(&pipelines).for_each(|(client, (lines, ..))| client.send(lines.as_bytes()));
    for (client, (lines, count, tried_max)) in clients.iter_mut().zip(pipelines) {
        let replies = Vec::from_iter((0..count).map(|_| client.read_line()));
        assert!(replies.iter().all(|reply| reply.starts_with("-NOTAPPLIED ") || reply.starts_with("-UNKNOWN ")));
        let tried = replies.iter().filter(|reply| !reply.starts_with(NOT_SENT)).count();
        assert!((1..=tried_max).contains(&tried), "{lines:.30}: {tried} commands were tried");
    }
    let replies: Vec<_> = (0..30).map(|_| clients[4].read_line()).collect();
    assert_eq!(replies.iter().skip(1).step_by(3).filter(|reply| !reply.starts_with(NOT_SENT)).count(), 1);
    assert!(!clients[0].request("SET k 1").starts_with(NOT_SENT), "the next pipeline has its own deadline");
    proxy.process.wait_for_log("a command has failed with \"");
    proxy.process.wait_for_log("it did not wait for a slow reply");
}

#[test]
fn shard_that_is_down_fails_only_its_own_keys_of_a_pipeline() {
    let mut cluster = Unreplicated::start();
    let args = [PER_KEY, ["--timeout-ms", "1500"], ["--threads", "1"]].concat();
    let proxy = crate::harness::Proxy::for_cluster(&cluster.seeds, &args);
    cluster.nodes.kill(3);
    let mut client = proxy.connect();
    client.send(for_each_number("SET k# 1\r\nINCR k#", 60).as_bytes());
    let is_down = |number: &usize| {
        let replies = [client.read_line(), client.read_line()];
        let is_down = cluster.is_on(3, &format!("k{number}"));
        assert!(if is_down { replies[1].starts_with(NOT_SENT) } else { replies == ["+OK", ":2"] }, "{replies:?}");
        is_down
    };
    assert!((1..60).contains(&(0..60).filter(is_down).count()));
}

#[test]
fn pipeline_ends_with_its_connection() {
    let cluster = Cluster::shared();
    let proxy = cluster.proxy_for_new_keyspace("broken", &["--metrics", "127.0.0.1:0"]);
    let mut broken = proxy.connect();
    broken.send(for_each_number("INCR n\r\nGET n", 500).as_bytes());
    broken.expect(":1\r\n");
    rustix::net::sockopt::set_socket_linger(&broken.0, Some(Duration::ZERO)).unwrap();
    drop(broken);
    wait_until("the proxy has closed the connection", || proxy.metric("kvproxy_clients ") == 0.0);
    let mut client = proxy.connect();
    let counts = [(); 20].map(|()| client.request("INCRBY n 0")[1..].parse::<u32>().unwrap());
    assert!(counts[0] < 490 && counts[19] <= counts[0] + 1, "{counts:?}");
}

#[test]
fn updates_of_a_hot_key_share_commits_and_each_counts_once() {
    let cluster = Cluster::start();
    let proxy = cluster.proxy(&[]);
    let mut clients = Vec::from_iter((0..50).map(|_| proxy.connect()));
    for line in ["INCRBYFLOAT hot 1".to_owned(), format!("{INCREMENT} hot")] {
        clients[0].assert_reply("SET hot 0", "+OK\r\n");
        let first = cluster.last_entry("default", "hot");
        let mut counts = Vec::new();
        for round in 0..6 {
            clients.iter_mut().for_each(|client| client.send(format!("{line}\r\n").as_bytes()));
            counts.extend(clients.iter_mut().map(read_number).inspect(|count| assert!(*count > 50 * round)));
        }
        counts.sort_unstable();
        assert_eq!(counts, Vec::from_iter(1..=300));
        let entries = cluster.last_entry("default", "hot") - first;
        assert!(entries < 150, "{line}: {entries} entries");
    }
}

#[test]
fn writes_that_need_no_read_do_not_starve_those_that_do() {
    let cluster = Cluster::shared();
    let proxy = cluster.proxy_for_new_keyspace("starved", &[]);
    // The writers end when `running` is dropped, also by a panic.
    let running = Arc::new(());
    let mut client = proxy.connect();
    let watcher = Arc::downgrade(&running);
    let count_up = || {
        let mut client = proxy.connect();
        std::iter::repeat_with(|| client.request("INCR hot")).take_while(|_| watcher.strong_count() > 0).count() as u64
            + 1
    };
    client.assert_reply("SET hot 0 EX 900", "+OK\r\n");
    let (replies, increments) = std::thread::scope(|scope| {
        let writers = [(); 20].map(|()| scope.spawn(count_up));
        wait_until("all writers run", || client.request("INCRBY hot 0")[1..].parse::<u32>().unwrap() > 200);
        let lines = for_each_number("GET hot\r\nEXPIRE hot 1#000 GT", 10) + "GET hot";
        let replies = client.request_and_quit(&lines);
        drop(running);
        (replies, writers.map(|writer| writer.join().unwrap()).iter().sum::<u64>())
    });
    assert_eq!(replies.matches(":1\r\n").count(), 10, "{replies}");
    let counts = Vec::from_iter(replies.lines().filter_map(|line| line.parse::<u64>().ok()));
    assert!((1..20 * 10 * 10).contains(&(counts[10] - counts[0])), "{counts:?}");
    proxy.connect().assert_reply("GET hot", &bulk(&increments.to_string()));
}
