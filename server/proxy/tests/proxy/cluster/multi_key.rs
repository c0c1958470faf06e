//! Tests of commands and transactions whose keys are in several shards.

use crate::harness::cluster::Cluster;
use crate::harness::{Client, Proxy, command};
use redis::{Commands, Connection};
use ringkv::internal::ClientExt;
use ringkv_testbed::wait_until;
use std::collections::BTreeMap;

/// Creates `keyspace`, and returns a proxy for it and one key in each of 3 shards.
fn start(cluster: &Cluster, keyspace: &str, args: &[&str]) -> (Proxy, Vec<String>) {
    let proxy = cluster.proxy_for_new_keyspace(keyspace, &[&["--timeout-ms", "60000"], args].concat());
    let map = cluster.client().keyspace(keyspace).wait().unwrap().map().wait().unwrap();
    let shard_of = |key: &str| map.shard_of(map.keyspace(keyspace).unwrap().id, key.as_bytes()).unwrap().id;
    let keys: BTreeMap<_, _> = (0..100).map(|at| format!("k{at}")).map(|key| (shard_of(&key), key)).collect();
    assert!(keys.len() >= 3);
    (proxy, keys.into_values().take(3).collect())
}

/// Runs `work` on 3 connections at a time, each with its number, and returns the results.
fn concurrently<T: Send>(proxy: &Proxy, work: impl Fn(usize, Connection) -> T + Sync) -> Vec<T> {
    let work = &work;
    let connections = [(); 3].map(|()| proxy.connect_library());
    std::thread::scope(|scope| {
        let workers = Vec::from_iter((0..).zip(connections).map(|(at, own)| scope.spawn(move || work(at, own))));
        workers.into_iter().map(|worker| worker.join().unwrap()).collect()
    })
}

/// Lets two clients give all `keys` one value of at least `bytes` bytes, or delete them all, while a third reads them.
/// Returns whether that saw a part of a write before it saw 20 changes, or 3 of large values. Those may not be
/// readable until the writers pause.
pub fn sees_part_of_a_write(
    [writer, reader]: [&(dyn Fn() -> Connection + Sync); 2],
    keys: &[String],
    bytes: usize,
) -> bool {
    let write = || {
        let mut connection = writer();
        for round in 0..13 {
            let value = format!("{}{}", rand::random::<u64>(), " ".repeat(bytes));
            match round % 3 {
                2 => _ = connection.del::<_, usize>(keys).unwrap(),
                _ => connection.mset(&Vec::from_iter(keys.iter().map(|key| (key, &value)))).unwrap(),
            }
        }
    };
    let mut last = None;
    let mut changes = 0;
    let mut is_torn = false;
    let mut read = |connection: &mut Connection| {
        let (first, count, second): (Vec<Option<String>>, usize, Vec<Option<String>>) =
            redis::pipe().mget(keys).exists(keys).mget(keys).query(connection).unwrap();
        is_torn |= count % keys.len() != 0 || [&first, &second].iter().any(|all| all.iter().any(|one| *one != all[0]));
        changes += usize::from(std::mem::replace(&mut last, first[0].clone()) != first[0]);
        is_torn || changes >= if bytes == 0 { 20 } else { 3 }
    };
    wait_until("the reader has seen enough changes", || {
        std::thread::scope(|scope| {
            let writers = [(); 2].map(|()| scope.spawn(write));
            let mut is_done = false;
            while !writers.iter().all(|writer| writer.is_finished()) {
                // The proxy fetches only 4 values at a time for a new connection, and later all of them together.
                let mut connection = reader();
                (0..2).for_each(|_| is_done = read(&mut connection));
            }
            is_done
        })
    });
    is_torn
}

fn is_torn(proxy: &Proxy, keys: &[String], bytes: usize) -> bool {
    sees_part_of_a_write([&|| proxy.connect_library(); 2], keys, bytes)
}

fn tagged_keys() -> Vec<String> {
    (0..6).map(|at| format!("{{tag}}{at}")).collect()
}

#[test]
#[ignore = "run by .ci/slow"]
fn no_reader_sees_part_of_an_mset_or_a_del() {
    let cluster = Cluster::shared();
    let (proxy, keys) = start(&cluster, "whole", &[]);
    assert!(!is_torn(&proxy, &keys, 0));
    assert!(!is_torn(&proxy, &tagged_keys(), 0));
    assert!(!is_torn(&proxy, &keys, 64 << 10), "a transaction cannot get such values");
}

/// The canary of the test above.
#[test]
fn readers_see_part_of_a_write_in_per_key_mode() {
    let cluster = Cluster::shared();
    let (proxy, keys) = start(&cluster, "torn", &["--multi-key", "per-key", "--pipeline-order", "per-key"]);
    wait_until("a read across shards is torn", || is_torn(&proxy, &keys, 0));
    wait_until("a read of one hash tag is torn", || is_torn(&proxy, &tagged_keys(), 0));
    let script = format!("MSETNX a 1 b 2\r\nMULTI\r\nRENAME a {0}\r\nINCR {0}\r\nEXEC", keys[0]);
    proxy.connect().assert_reply(&script, ":1\r\n+OK\r\n+QUEUED\r\n+QUEUED\r\n*2\r\n+OK\r\n:2\r\n");
}

#[test]
#[ignore = "run by .ci/slow"]
fn watched_transfers_keep_the_total() {
    let cluster = Cluster::shared();
    let (proxy, keys) = start(&cluster, "bank", &[]);
    let () = proxy.connect_library().mset(&Vec::from_iter(keys.iter().map(|key| (key, 100)))).unwrap();
    concurrently(&proxy, |at, mut connection| {
        let pair = [&keys[at], &keys[(at + 1) % 3]];
        for _ in 0..10 {
            let () = redis::transaction(&mut connection, &pair, |connection, transfer| {
                let from: usize = connection.get(pair[0])?;
                let to: usize = connection.get(pair[1])?;
                transfer.set(pair[0], from - (at + 1)).ignore().set(pair[1], to + at + 1).ignore().query(connection)
            })
            .unwrap();
            assert_eq!(connection.mget::<_, Vec<usize>>(&keys).unwrap().iter().sum::<usize>(), 300);
        }
    });
    assert_eq!(proxy.connect_library().mget::<_, Vec<usize>>(&keys).unwrap(), [120, 90, 90]);
    check_watches(&cluster, [proxy.connect(), proxy.connect()], &keys);
}

fn check_watches(cluster: &Cluster, [mut client, mut other]: [Client; 2], keys: &[String]) {
    let exec = |client: &mut Client, reply: &str| {
        client.assert_reply("SELECT 0\r\nMULTI\r\nINCR runs\r\nEXEC", &format!("+OK\r\n+OK\r\n+QUEUED\r\n{reply}\r\n"));
    };
    for key in keys {
        client.assert_reply(&format!("WATCH {}", keys.join(" ")), "+OK\r\n");
        other.assert_reply(&format!("SET {key} 1"), "+OK\r\n");
        exec(&mut client, "*-1");
    }
    // The watched key is in another database than the transaction.
    let mut watch = |meanwhile: &mut dyn FnMut(), reply: &str| {
        client.assert_reply("SELECT 1\r\nWATCH far", "+OK\r\n+OK\r\n");
        meanwhile();
        exec(&mut client, reply);
    };
    watch(&mut || (), "*1\r\n:1");
    watch(&mut || other.assert_reply("SELECT 1\r\nSET far 1", "+OK\r\n+OK\r\n"), "*-1");
    watch(&mut || (), "*1\r\n:2");
    let mut drop_database = || {
        cluster.client().drop_keyspace("bank.db1").wait().unwrap();
        wait_until("the database is empty", || other.request("EXISTS far") == ":0");
    };
    watch(&mut drop_database, "*-1");
}

#[test]
#[ignore = "run by .ci/slow"]
fn renames_keep_each_value_once_and_msetnx_has_one_winner() {
    let cluster = Cluster::shared();
    let (proxy, keys) = start(&cluster, "names", &[]);
    for (name, values) in [("RENAME", &[7][..]), ("RENAMENX", &[7, 8])] {
        let mut first = proxy.connect_library();
        let () = redis::pipe().del(&keys).mset(&Vec::from_iter(keys.iter().zip(values))).query(&mut first).unwrap();
        let moves = concurrently(&proxy, |at, mut connection| {
            let rename = |round: &usize| {
                let from = &keys[(at + round) % 3];
                let to = &keys[(at + round + 1) % 3];
                let reply = redis::cmd(name).arg(from).arg(to).query::<bool>(&mut connection);
                assert!(reply.as_ref().err().is_none_or(|error| error.detail() == Some("no such key")), "{reply:?}");
                let mut found =
                    Vec::from_iter(connection.mget::<_, Vec<Option<u8>>>(&keys).unwrap().into_iter().flatten());
                found.sort_unstable();
                assert_eq!(found, values);
                reply.is_ok_and(|has_moved| has_moved)
            };
            (0..15).filter(rename).count()
        });
        assert!(moves.iter().sum::<usize>() >= 5, "{moves:?}");
    }
    // Each pair of clients has one key in common.
    let key = |round: usize, at: usize| format!("{{{}}}{round}", keys[at % 3]);
    let wins = concurrently(&proxy, |at, mut connection| {
        let set = |round| connection.mset_nx(&[(key(round, at), at), (key(round, at + 1), at)]).unwrap();
        (0..15).map(set).collect::<Vec<bool>>()
    });
    let mut reader = proxy.connect_library();
    let winners = (0..15).map(|round| Vec::from_iter((0..3).filter(|&at| wins[at][round])));
    for (round, winners) in winners.enumerate() {
        let [at] = winners[..] else { panic!("round {round} has the winners {winners:?}") };
        let found: Vec<Option<usize>> = reader.mget(&[0, 1, 2].map(|next| key(round, at + next))).unwrap();
        assert_eq!(found, [Some(at), Some(at), None]);
    }
}

#[test]
#[ignore = "run by .ci/slow"]
fn commands_that_cannot_be_atomic_write_nothing() {
    let cluster = Cluster::shared();
    let (proxy, _) = start(&cluster, "limits", &[]);
    let mut client = proxy.connect();
    let mut request = |name: &str, keys: usize, value: Option<&str>| {
        let keys = Vec::from_iter((0..keys).map(|at| at.to_string()));
        let words = keys.iter().flat_map(|key| [Some(&key[..]), value]).flatten();
        client.send(command(&Vec::from_iter([name].into_iter().chain(words))).as_bytes());
        client.read_line()
    };
    let large = "x".repeat(9 << 20);
    for (name, keys, value, limit) in [
        ("MSETNX", 10_001, Some("x"), "20,000"),
        ("MSETNX", 20_001, Some("x"), "20,000"),
        ("MSETNX", 2, Some(&large[..]), "16.5 MiB"),
        ("MSET", 20_001, Some("x"), "--multi-key per-key"),
        ("MSET", 2, Some(&large[..]), "--multi-key per-key"),
    ] {
        let reply = request(name, keys, value);
        assert!(reply.starts_with("-ERR ") && reply.contains(limit), "{name}: {reply}");
    }
    assert_eq!(request("EXISTS", 20_000, None), ":0");
    assert_eq!(request("MSETNX", 10_000, Some("x")), ":1");
    for name in ["DEL", "UNLINK", "MGET", "EXISTS", "TOUCH"] {
        assert!(request(name, 20_001, None).starts_with("-ERR the command exceeds 20,000 keys"), "{name}");
    }
    assert_eq!(request("EXISTS", 20_000, None), ":10000");
    assert_eq!(request("DEL", 20_000, None), ":10000");
}
