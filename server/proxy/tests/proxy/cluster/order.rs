//! Tests that the commands of a connection take effect in the order sent, across shards.

use crate::harness::cluster::{Cluster, Unreplicated};
use crate::harness::{Proxy, bulk};
use redis::Commands;
use rustix::process::Signal;

#[test]
fn no_command_passes_one_whose_shard_is_stalled_or_down() {
    let mut cluster = Unreplicated::start();
    let proxy = Proxy::for_cluster(&cluster.seeds, &[]);
    let impatient = Proxy::for_cluster(&cluster.seeds, &["--timeout-ms", "1000"]);
    let stalled = cluster.key_on(3, "stalled");
    let [read, written] = ["read", "written"].map(|prefix| cluster.key_on(1, prefix));
    let [mut reader, mut writer, mut other] = [(); 3].map(|()| proxy.connect());
    cluster.nodes.node(3).signal(Signal::STOP);
    reader.send(format!("GET {stalled}\r\nGET {read}\r\n").as_bytes());
    writer.send(format!("GET {stalled}\r\nSET {written} 1\r\n").as_bytes());
    reader.expect_silence();
    other.assert_reply(&format!("SET {read} new\r\nGET {written}"), "+OK\r\n$-1\r\n");
    cluster.nodes.node(3).signal(Signal::CONT);
    reader.expect(&format!("$-1\r\n{}", bulk("new")));
    writer.expect("$-1\r\n+OK\r\n");

    cluster.nodes.kill(3);
    let flag = cluster.key_on(1, "flag");
    let lines = format!("SET {stalled} 1\r\nSET {flag} 1\r\nINCRBYFLOAT {flag} 1\r\nMULTI\r\nINCR {flag}\r\nEXEC");
    let replies = impatient.connect().request_and_quit(&lines);
    assert_eq!(replies.lines().filter(|line| line.starts_with('-')).count(), 4, "{replies}");
    other.assert_reply(&format!("GET {flag}"), "$-1\r\n");
}

#[test]
#[ignore = "run by .ci/slow"]
fn flag_is_never_visible_before_its_data() {
    let cluster = Cluster::shared();
    let proxy = cluster.proxy_for_new_keyspace("flags", &[]);
    let [mut writer, mut reader] = [(); 2].map(|()| proxy.connect_library());
    let mut early_flags = 0;
    // Only the smaller data shares a commit with its flag.
    for (round, kib) in (0..200).zip([256, 120].into_iter().cycle()) {
        let data = "x".repeat(kib << 10);
        let [data_key, flag_key] = ["data", "ready"].map(|name| format!("{name}{round}"));
        std::thread::scope(|scope| {
            let write =
                scope.spawn(|| redis::pipe().set(&data_key, &data).set(&flag_key, 1).exec(&mut writer).unwrap());
            while !write.is_finished() {
                let (is_ready, has_data): (bool, bool) =
                    redis::pipe().exists(&flag_key).exists(&data_key).query(&mut reader).unwrap();
                early_flags += usize::from(is_ready && !has_data);
            }
        });
        assert_eq!(reader.del::<_, usize>(&[data_key, flag_key]).unwrap(), 2);
    }
    assert_eq!(early_flags, 0);
}

#[test]
fn consecutive_writes_share_commits_and_fail_one_by_one() {
    // Other tests would add entries to a shared cluster.
    let cluster = Cluster::start();
    let proxy = cluster.proxy(&[]);
    let mut client = proxy.connect();
    client.assert_reply("SET mark 1", "+OK\r\n");
    let first = cluster.last_entry("default", "mark");
    let lines = String::from_iter((0..300).map(|at| format!("SET {{mark}}{at} 1\r\nINCR n{at}\r\n")));
    client.assert_reply(&(lines + "SET mark 1"), &("+OK\r\n:1\r\n".repeat(300) + "+OK\r\n"));
    let entries = cluster.last_entry("default", "mark") - first;
    assert!(entries < 100, "{entries} entries");
    let replies = "+OK\r\n-ERR value is not an integer or out of range\r\n:0\r\n:2\r\n:1\r\n";
    client.assert_reply("SET text x\r\nINCR text\r\nSETNX n0 5\r\nINCR n0\r\nDEL n1 none", replies);
}
