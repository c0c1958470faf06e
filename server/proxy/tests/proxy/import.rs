//! `kvproxy import`, from a real Redis server.

use crate::harness::Client;
use crate::harness::cluster::Cluster;
use crate::harness::redis::Redis;
use ringkv_testbed::{Port, wait_until};
use std::process::Command;

/// Returns the exit code and the output of an import with the words of `arguments`.
fn run_import(cluster: &Cluster, arguments: &str, password: &str) -> (i32, String) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_kvproxy"));
    command.args(["import", "--seeds", &cluster.seeds[0]]).args(arguments.split_whitespace());
    let output = command.env("KVPROXY_REDIS_PASSWORD", password).output().unwrap();
    (output.status.code().unwrap(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
}

#[test]
fn import_refuses_a_server_that_may_lack_keys() {
    let dir = tempfile::tempdir().unwrap();
    let start = |flags: &str| {
        let flags = format!("--dir {} {flags}", dir.path().display());
        Redis::start_with(&Vec::from_iter(flags.split(' ')))
    };
    let ports = Port::reserve_block(2).unwrap();
    let Some(primary) = start("--repl-diskless-sync-delay 0") else { return };
    let replica = start(&format!("--replicaof 127.0.0.1 {}", ports[0].number())).unwrap();
    let node = start(&format!("--cluster-enabled yes --cluster-port {}", ports[1].number())).unwrap();
    let cluster = Cluster::shared();
    let _proxy = cluster.proxy_for_new_keyspace("partial", &[]);
    let import = |server: &Redis, rest: &str| {
        run_import(&cluster, &format!("--keyspace partial --redis redis://{}{rest}", server.address), "")
    };
    for (server, remedy) in [(&node, "for each primary"), (&replica, "from its primary")] {
        for database in ["", "/0"] {
            let (code, text) = import(server, database);
            assert!(code == 2 && text.contains(remedy), "{text}");
        }
        assert_eq!(import(server, " --allow-partial").0, 0);
    }
    primary.request("SET key value");
    replica.request(&format!("REPLICAOF 127.0.0.1 {}", primary.address.port()));
    wait_until("the replica is synchronized", || replica.request("EXISTS key") == ":1");
    assert_eq!(import(&replica, ""), (0, "copied 1 strings, 0 of them with a TTL\n".into()));
}

#[test]
fn import_copies_strings_with_their_ttls_and_lists_the_other_keys() {
    let Some(redis) = Redis::start_with(&["--requirepass", "secret", "--databases", "20"]) else { return };
    let cluster = Cluster::shared();
    let proxy = cluster.proxy_for_new_keyspace("import", &[]);
    let import_from =
        |source: &str, password: &str| run_import(&cluster, &format!("--keyspace import --redis {source}"), password);
    let import = |password: &str| import_from(&redis.address.to_string(), password);
    let change = |lines: &str| Client::connect(redis.address).request_and_quit(&format!("AUTH secret\r\n{lines}"));
    let many: String = (0..2500).map(|number| format!("SET n{number} {number}\r\n")).collect();
    change(&format!(
        "{many}SET \"\\x00\\xff\" \"a\\r\\nb\" EX 5000\r\nSET empty ''\r\nSELECT 3\r\nSETRANGE large 5000000 x"
    ));
    assert_eq!(import("secret"), (0, "copied 2503 strings, 1 of them with a TTL\n".into()));
    let mut client = proxy.connect();
    client.assert_reply("MGET n2499 \"\\x00\\xff\" empty", "*3\r\n$4\r\n2499\r\n$4\r\na\r\nb\r\n$0\r\n\r\n");
    assert!((4000..=5000).contains(&client.request("TTL \"\\x00\\xff\"")[1..].parse().unwrap()));
    client.assert_reply("TTL n1\r\nDBSIZE\r\nSELECT 3\r\nSTRLEN large", ":-1\r\n:2702\r\n+OK\r\n:5000001\r\n");
    // The `INFO` of a proxy lists no database.
    let (code, text) = import_from(&proxy.address.to_string(), "");
    assert!(code == 2 && text.contains("does not list its databases"), "{text}");
    let only_one = import_from(&format!("redis://{}/3", proxy.address), "");
    assert_eq!(only_one, (0, "copied 1 strings, 0 of them with a TTL\n".into()));

    change(
        "FLUSHALL\r\nSET a 1\r\nHSET h f 1\r\nRPUSH l 1\r\nSET '' 1\r\nSETRANGE huge 16777216 x\r\nSELECT 17\r\nSET far 1",
    );
    let (code, text) = import("secret");
    for line in ["0, hash: h", "0, list: l", "0, value above 16 MiB: huge", "17, database above 15: far"] {
        assert!(text.contains(&format!("not copied: database {line}\n")), "{text}");
    }
    assert!(code == 1 && text.contains("copied 1 strings") && text.matches("skipped 1 keys").count() == 5, "{text}");
    let only_first = import_from(&format!("redis://{}/0", redis.address), "secret").1;
    assert!(only_first.contains("copied 1 strings") && !only_first.contains("far"), "{only_first}");
    let (code, text) = import("wrong");
    assert!(code == 2 && text.contains("WRONGPASS"), "{text}");
}
