//! Commands on eventual keyspaces.

use crate::harness::cluster::Cluster;
use crate::harness::{Client, Proxy, bulk, command};
use ringkv_testbed::wait_until;
use ringkv_wire::eventual::{EventualSetting, Resolve};
use ringkv_wire::msg::admin::Command;
use ringkv_wire::ring::hash::Routing;

/// Creates a keyspace with 3 replicas, R = 1 and W = 3, so that a read reflects each acknowledged write.
fn create(cluster: &Cluster, name: &str, resolve: Resolve) {
    cluster.admin(Command::CreateKeyspace {
        name: name.into(),
        routing: Routing::Whole,
        replicas: Some(3),
        shards: Some(1),
        watch_ms: None,
        eventual: Some(EventualSetting { resolve, read_quorum: Some(1), write_quorum: Some(3) }),
    });
    cluster.wait_for_keyspace(name);
}

#[test]
#[ignore = "run by .ci/slow"]
fn last_writer_wins_keyspace_serves_plain_reads_and_writes() {
    let cluster = Cluster::start();
    create(&cluster, "lww", Resolve::Lww);
    create(&cluster, "lww.db1", Resolve::Set);
    let proxy = Proxy::start(&["--seeds", &cluster.seeds.join(","), "--keyspace", "lww", "--timeout-ms", "30000"]);
    let mut client = proxy.connect();
    wait_until("all replicas serve", || client.request("SET kept 1") == "+OK");
    pipeline_keeps_its_order(&mut client);
    large_values_are_read_in_several_calls(&mut client);
    other_commands_write_nothing(&mut client);
    database_follows_a_change_of_mode(&cluster, &mut client);

    client.assert_reply("SELECT 0", "+OK\r\n");
    cluster.nodes.nodes()[1..].iter().for_each(|&node| cluster.nodes.kill(node).unwrap());
    client.send(b"SET alone 1\r\nDEL kept\r\nMGET alone kept\r\n");
    for _ in 0..2 {
        let reply = client.read_line();
        assert!(reply.starts_with("-UNDERREPLICATED "), "{reply}");
    }
    client.expect("*2\r\n$1\r\n1\r\n$-1\r\n");
}

#[test]
fn expiring_key_has_its_ttl_and_an_uncounted_delete_says_so() {
    let cluster = Cluster::start();
    let eventual = Some(EventualSetting { resolve: Resolve::Lww, read_quorum: Some(3), write_quorum: Some(1) });
    let replicas = Some(3);
    let shards = Some(1);
    let name = "brief".into();
    cluster.admin(Command::CreateKeyspace {
        name,
        routing: Routing::Whole,
        replicas,
        shards,
        watch_ms: None,
        eventual,
    });
    cluster.wait_for_keyspace("brief");
    let proxy = Proxy::start(&["--seeds", &cluster.seeds.join(","), "--keyspace", "brief", "--timeout-ms", "30000"]);
    let lww = cluster.client().lww("brief").wait().unwrap();
    lww.put("a", "1").ttl(std::time::Duration::from_secs(9000)).wait().unwrap();
    let mut connection = proxy.connect_library();
    let mut ask = |name: &str| redis::cmd(name).arg("a").query::<i64>(&mut connection).unwrap();
    let times = ["TTL", "PTTL", "EXPIRETIME"].map(&mut ask);
    assert!((8000..=9000).contains(&times[0]) && times[1] > 8_000_000 && times[2] > 1 << 30, "{times:?}");
    cluster.nodes.kill(cluster.nodes.nodes()[2]).unwrap();
    proxy.connect().assert_error("DEL none", "-UNKNOWN the command was applied");
}

/// Sends the write `line` until it has 3 copies. On a slow machine, a replica can miss the coordinator's time limit.
fn write(client: &mut Client, line: &str) {
    wait_until(line, || {
        let reply = client.request(line);
        assert!(!reply.starts_with('-') || reply.starts_with("-UNDERREPLICATED"), "{line}: {reply}");
        !reply.starts_with('-')
    });
}

fn pipeline_keeps_its_order(client: &mut Client) {
    let script = [
        ("GET a", "$-1"),
        ("SET a 1", "+OK"),
        ("SET a 22", "+OK"),
        ("GET a", "$2 22"),
        ("INCR a", "-UNSUPPORTED"),
        ("MSET b 3 c 4 b 5", "+OK"),
        ("MGET a b none a", "*4 $2 22 $1 5 $-1 $2 22"),
        ("EXISTS a none a", ":2"),
        ("STRLEN a", ":2"),
        ("TTL a", ":-1"),
        ("DEL a b b c", ":3"),
        ("GET a", "$-1"),
        ("DEL a none", ":0"),
    ];
    let lines: String = script.iter().map(|(line, _)| format!("{line}\r\n")).collect();
    // A slow machine can cause an underreplicated write, or a DEL that could not read its keys in time.
    wait_until("the pipeline gets its replies", || {
        client.send(format!("{lines}ECHO end\r\n").as_bytes());
        let replies = std::iter::repeat_with(|| client.read_line()).take_while(|line| line != "end");
        let found: Vec<String> = replies.map(|line| line.split(' ').next().unwrap().to_owned()).collect();
        let expected: Vec<&str> = script.iter().flat_map(|(_, reply)| reply.split(' ')).chain(["$3"]).collect();
        let was_slow = found.iter().any(|word| word == "-UNDERREPLICATED" || word == "-UNKNOWN");
        assert!(was_slow || found == expected, "{found:?}");
        !was_slow
    });
}

fn large_values_are_read_in_several_calls(client: &mut Client) {
    let value = "v".repeat(1 << 20);
    let keys = Vec::from_iter((0..10).map(|number| format!("large{number}")));
    for key in &keys {
        write(client, command(&["SET", key, &value]).trim_end());
    }
    // The small values open the client's window, so that one call asks for all large values.
    client.send("GET kept\r\n".repeat(300).as_bytes());
    client.expect_repeated(&bulk("1"), 300);
    client.assert_reply(&format!("MGET {}", keys.join(" ")), "*10\r\n");
    client.expect_repeated(&bulk(&value), 10);
}

fn other_commands_write_nothing(client: &mut Client) {
    let refuses = |client: &mut Client, line: &str, keyspace: &str| {
        let name = line.split(' ').next().unwrap();
        client.assert_error(line, &format!("-UNSUPPORTED {name} is not supported here: keyspace {keyspace}"));
    };
    let refusal = "lww is eventual, and offers only";
    let lines = "SET new 1 NX,SET kept 2 XX,SET kept 2 EX 9,SET kept 2 KEEPTTL,SET kept 2 GET,SETEX kept 9 2,\
        SETNX new 1,MSETNX new 1,GETDEL kept,INCR kept,APPEND kept 2,EXPIRE kept 0,RENAME kept new,SCAN 0,KEYS *,\
        DBSIZE,FLUSHDB,FLUSHALL,EVAL return 0,WATCH kept";
    lines.split(',').for_each(|line| refuses(client, line, refusal));
    client.send(b"UNWATCH\r\nMULTI\r\nSET new 1\r\n");
    client.expect("+OK\r\n+OK\r\n+QUEUED\r\n");
    refuses(client, "EXEC", refusal);
    for pair in [["k".repeat(65_528), "v".into()], ["k".into(), "v".repeat((1 << 20) + 1)]] {
        client.send(command(&["MSET", "new", "1", &pair[0], &pair[1]]).as_bytes());
        let reply = client.read_line();
        assert!(reply.starts_with("-ERR ") && reply.contains("bytes"), "{reply}");
    }
    client.assert_reply("MGET kept new", "*2\r\n$1\r\n1\r\n$-1\r\n");
    client.assert_reply("SELECT 1", "+OK\r\n");
    for line in ["GET a", "SET a 1", "DEL a", "INCR a", "DBSIZE"] {
        refuses(client, line, "lww.db1 is eventual with the type set");
    }
}

fn database_follows_a_change_of_mode(cluster: &Cluster, client: &mut Client) {
    let drop_keyspace = || cluster.admin(Command::DropKeyspace { name: "lww.db1".into(), id: None });
    drop_keyspace();
    wait_until("the proxy has created a strong keyspace", || client.request("SETEX a 900 1") == "+OK");
    // The proxy must not create the keyspace again in between, so the client is silent until its successor exists.
    drop_keyspace();
    create(cluster, "lww.db1", Resolve::Lww);
    wait_until("the proxy uses the eventual keyspace", || client.request("SETEX a 900 1").contains("is eventual"));
    write(client, "SET a 2");
    client.assert_reply("GET a", &bulk("2"));
}
