//! `AUTH` in front of a secured cluster.

use super::multi_key::sees_part_of_a_write;
use crate::harness::Proxy;
use redis::Commands;
use ringkv::internal::ClientExt;
use ringkv_net::{Dialer, admin};
use ringkv_testbed::{TIMEOUT, block_on, wait_until};
use ringkv_testing::TestCluster;
use ringkv_wire::access::Token;
use ringkv_wire::ids::StoreId;
use ringkv_wire::msg::admin::Command;

fn command(cluster: &TestCluster, command: Command) {
    let dialer = Dialer::new(TIMEOUT).with_credential(cluster.credential());
    let seeds = [cluster.seeds()[0].parse().unwrap()];
    block_on(admin::call(&dialer, &seeds, rand::random(), command, TIMEOUT)).unwrap();
}

/// Creates a token, and returns its credential.
fn create_token(cluster: &TestCluster, name: &str, grant: &str) -> String {
    let token = Token::generate(rand::random());
    let grants = vec![grant.parse().unwrap()];
    command(
        cluster,
        Command::CreateToken { name: name.into(), hash: token.hash(), grants, ttl_ms: None, joins: None, origin: None },
    );
    cluster.credential().unwrap().with_token(token.to_bytes()).expose()
}

fn proxy(cluster: &TestCluster, credential: &str, flags: &[&str]) -> Proxy {
    let args = [&["--seeds", &cluster.seeds()[0], "--log-level", "trace"], flags].concat().join(" ");
    Proxy::start_with_env(&args.split(' ').collect::<Vec<_>>(), &[("RINGKV_CREDENTIAL", credential)])
}

/// Sends `commands` as one pipeline, and returns the first word of each line of the replies.
fn pipeline(proxy: &Proxy, commands: &[&str]) -> String {
    let replies = proxy.connect().request_and_quit(&commands.join("\r\n"));
    assert!(!replies.contains("ringkv1.") && !replies.contains("hunter2"), "{replies}");
    let words: Vec<&str> = replies.lines().filter_map(|line| line.split(' ').next()).collect();
    words[..words.len() - 1].join(" ")
}

#[test]
fn each_client_has_the_rights_of_its_own_token_and_none_without_one() {
    let cluster = TestCluster::start_secured(1).unwrap();
    let [writer, reader] =
        [("writer", "write:default"), ("reader", "read")].map(|it| create_token(&cluster, it.0, it.1));
    // Even a proxy that runs as the administrator lends its rights to nobody.
    let proxy = proxy(&cluster, &cluster.credential().unwrap().expose(), &[]);
    let as_writer = &*format!("AUTH {writer}");
    let as_reader = &*format!("AUTH anybody {reader}");
    let wrong = &*format!("AUTH {}", Token::generate(rand::random()).expose());
    for (commands, expected) in [
        (&["SET k 0", "GET k", "PING", "INFO", "HELLO 3", "MULTI", "FLUSHALL"][..], &*["-NOAUTH"; 7].join(" ")),
        (&[as_writer, "SET k 1", as_reader, "SET k 2", "INCR k", "GET k"], "+OK +OK +OK -NOPERM -NOPERM $1 1"),
        (
            &[as_writer, wrong, "SET k 3", "AUTH hunter2", "AUTH", "DEL k"],
            "+OK -WRONGPASS -NOAUTH -WRONGPASS -ERR -NOAUTH",
        ),
        (&[as_writer, "RESET", "SET k 4"], "+OK +RESET -NOAUTH"),
        (&[as_reader, "MULTI", as_writer, "SET k 5", "EXEC"], "+OK +OK -UNSUPPORTED +QUEUED -EXECABORT"),
        (&[as_reader, "MULTI", "SET k 6", "EXEC", "FLUSHDB"], "+OK +OK +QUEUED -NOPERM -NOPERM"),
        (&[as_writer, "SELECT 1", "SET k 7"], "+OK -NOPERM -NOPERM"),
        (&["HELLO 3 AUTH default hunter2", "HELLO 3 AUTH", "GET k"], "-WRONGPASS -ERR -NOAUTH"),
    ] {
        assert_eq!(pipeline(&proxy, commands), expected);
    }
    let hello = pipeline(&proxy, &[&format!("HELLO 3 SETNAME me AUTH default {reader}"), "CLIENT GETNAME", "MGET k x"]);
    assert!(hello.starts_with("%7") && hello.ends_with("$2 me *2 $1 1 _"), "{hello}");

    let mut open = proxy.connect();
    assert_eq!([open.request(as_writer), open.request("SET k 1")], ["+OK"; 2]);
    command(&cluster, Command::RevokeToken { name: "writer".into(), force: false });
    assert!(open.request("GET k").starts_with("-NOAUTH access denied (not applied)"));
    assert!(open.read_to_end().lines().all(|line| line.starts_with("-NOAUTH")), "the proxy ends the connection");
    wait_until("the proxy refuses the revoked token", || pipeline(&proxy, &[as_writer]) == "-WRONGPASS");
    assert_eq!(pipeline(&proxy, &[as_reader, "GET k"]), "+OK $1 1");
    let secrets = [&writer, &reader].map(|credential| &credential.rsplit('.').next().unwrap()[..16]);
    assert!(
        !proxy.process.log().contains("hunter2") && !secrets.iter().any(|secret| proxy.process.log().contains(secret))
    );
}

#[test]
fn anonymous_clients_get_the_rights_of_the_proxy_only_on_request() {
    let cluster = TestCluster::start_secured(1).unwrap();
    let proxy = proxy(&cluster, &create_token(&cluster, "proxy", "read"), &["--allow-anonymous"]);
    let as_writer = &*format!("AUTH {}", create_token(&cluster, "writer", "write"));
    let commands = ["SET k 0", as_writer, "SET k 1", "RESET", "SET k 2", "GET k", "AUTH hunter2", "GET k"];
    assert_eq!(pipeline(&proxy, &commands), "-NOPERM +OK +OK +RESET -NOPERM $1 1 -WRONGPASS -NOAUTH");
}

#[test]
#[ignore = "run by .ci/slow"]
fn read_only_token_reads_several_keys_atomically() {
    let cluster = TestCluster::start_secured(1).unwrap();
    let [writer, reader] = [("writer", "write"), ("reader", "read")].map(|it| create_token(&cluster, it.0, it.1));
    let proxy = proxy(&cluster, &reader, &["--timeout-ms", "60000"]);
    let connect = |credential: &str| {
        let mut connection = proxy.connect_library();
        redis::cmd("AUTH").arg(credential).exec(&mut connection).unwrap();
        connection
    };
    let keys = Vec::from_iter((0..8).map(|at| format!("k{at}")));
    let counter = |name: &str| {
        let report = cluster.blocking_client().unwrap().store_status(StoreId::new(1, 0)).wait().unwrap();
        serde_json::from_str::<serde_json::Value>(&report).unwrap()["counters"][name].as_u64().unwrap()
    };
    assert_eq!(connect(&reader).exists::<_, usize>(&keys).unwrap(), 0);
    assert_eq!((counter("validations") > 0, counter("transaction_entries")), (true, 0));
    assert!(!sees_part_of_a_write([&|| connect(&writer), &|| connect(&reader)], &keys, 0));
    assert!(counter("validations_failed") > 0);
}

#[test]
fn made_up_tokens_do_not_delay_a_valid_login() {
    let cluster = TestCluster::start_secured(1).unwrap();
    let valid = create_token(&cluster, "valid", "read");
    let proxy = proxy(&cluster, &create_token(&cluster, "proxy", "monitor"), &["--threads", "1"]);
    // A store cannot tell such a token from one that it has not heard of yet.
    let mut strangers = Vec::from_iter((0..256).map(|_| proxy.connect()));
    for stranger in &mut strangers {
        stranger.send(format!("AUTH {}\r\n", Token::generate(rand::random()).with_epoch(1 << 30).expose()).as_bytes());
    }
    assert_eq!(pipeline(&proxy, &[&format!("AUTH {valid}"), "GET k"]), "+OK $-1");
    strangers.iter_mut().for_each(|stranger| stranger.expect("-WRONGPASS"));
    let report = cluster.blocking_client().unwrap().store_status(StoreId::new(1, 0)).wait().unwrap();
    let counters = &serde_json::from_str::<serde_json::Value>(&report).unwrap()["counters"];
    // A client dials a second time if its first connection is slow. A retried token would not count at all.
    let denied = counters["access_denied"].as_u64().unwrap();
    assert!((256..=2 * 256).contains(&denied), "each token must be refused at once, but {denied} were");
}

#[test]
fn connections_without_a_login_or_of_one_token_keep_no_other_token_out() {
    let cluster = TestCluster::start_secured(1).unwrap();
    let [hog, victim] = ["hog", "victim"].map(|name| format!("AUTH {}", create_token(&cluster, name, "read")));
    let proxy = proxy(&cluster, &create_token(&cluster, "proxy", "monitor"), &["--max-connections", "4"]);
    let log_in = |auth: &str| {
        let mut client = proxy.connect();
        (client.request(auth), client)
    };
    let silent = Vec::from_iter((0..100).map(|_| proxy.connect()));
    let hogs = [(); 5].map(|()| log_in(&hog));
    let victims = [(); 3].map(|()| log_in(&victim));
    let replies = Vec::from_iter(hogs.iter().chain(&victims).map(|(reply, _)| &reply[..]));
    let full = "-ERR max number of clients reached";
    assert_eq!(replies, ["+OK", "+OK", "+OK", "+OK", full, "+OK", "+OK", full]);
    for displaced in [&silent[0], &hogs[0].1, &hogs[1].1] {
        assert_eq!(displaced.0.peek(&mut [0]).unwrap(), 0);
    }
}

#[test]
fn large_command_before_auth_closes_the_connection() {
    let cluster = TestCluster::start_secured(1).unwrap();
    let proxy = proxy(&cluster, &create_token(&cluster, "proxy", "monitor"), &[]);
    let mut client = proxy.connect();
    client.send(&[b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$10000000\r\n", &[b'x'; 70_000][..]].concat());
    proxy.process.wait_for_log("a large command without authentication");
}

#[test]
fn absolute_expiries_follow_the_clocks_of_the_nodes_with_any_token() {
    let Some(library) = ringkv_testbed::libfaketime() else { return };
    let cluster = TestCluster::start_secured(1).unwrap();
    let credential = create_token(&cluster, "proxy", "write:default");
    for offset in ["+2h", "-20m"] {
        let variables = [
            ("LD_PRELOAD", &*library),
            ("FAKETIME", offset),
            ("FAKETIME_DONT_FAKE_MONOTONIC", "1"),
            ("RINGKV_CREDENTIAL", &credential),
        ];
        let proxy = Proxy::start_with_env(&["--seeds", &cluster.seeds()[0], "--allow-anonymous"], &variables);
        let mut client = proxy.connect();
        let expiry = std::time::UNIX_EPOCH.elapsed().unwrap().as_secs() + 3600;
        wait_until("the proxy has the cluster's time", || {
            assert_eq!(client.request(&format!("SET key 1 EXAT {expiry}")), "+OK");
            (3000..3700).contains(&client.request("TTL key")[1..].parse::<i64>().unwrap())
        });
    }
}

#[test]
fn read_only_token_runs_transactions_and_scripts_that_only_read() {
    let cluster = TestCluster::start_secured(1).unwrap();
    let [writer, reader] = [("writer", "write"), ("reader", "read")].map(|it| create_token(&cluster, it.0, it.1));
    let proxy = proxy(&cluster, &reader, &[]);
    let as_writer = &*format!("AUTH {writer}");
    let as_reader = &*format!("AUTH {reader}");
    assert_eq!(pipeline(&proxy, &[as_writer, "MSET {t}a 1 {t}b 2"]), "+OK +OK");
    for (commands, expected) in [
        ("MULTI\r\nGET {t}a\r\nEXEC", "+OK +QUEUED *1 $1 1"),
        ("MULTI\r\nGET {t}a\r\nTTL {t}b\r\nEXEC", "+OK +QUEUED +QUEUED *2 $1 1 :-1"),
        (
            "WATCH {t}a\r\nMULTI\r\nGET {t}a\r\nEXEC\r\nWATCH {t}a\r\nMULTI\r\nEXEC",
            "+OK +OK +QUEUED *1 $1 1 +OK +OK *0",
        ),
        ("EVAL \"return redis.call('mget', unpack(KEYS))\" 2 {t}a {t}b", "*2 $1 1 $1 2"),
        ("EVAL \"return redis.call('incr', KEYS[1])\" 1 {t}a\r\nGET {t}a", "-NOPERM $1 1"),
        // These commands join one block.
        ("EVAL 'return 5' 1 {t}a\r\nINCR {t}a\r\nEVAL \"return redis.call('get', KEYS[1])\" 1 {t}a", ":5 -NOPERM $1 1"),
    ] {
        assert_eq!(pipeline(&proxy, &[as_reader, commands]), format!("+OK {expected}"));
    }
}

#[test]
fn tokens_share_no_scripts_and_no_commits() {
    let cluster = TestCluster::start_secured(1).unwrap();
    cluster.create_keyspace("db1").unwrap();
    let logins = [("writer", "write"), ("reader", "read:default")].map(|it| create_token(&cluster, it.0, it.1));
    let proxy = proxy(&cluster, &logins[1], &[]);
    let [as_writer, as_reader] = &logins.map(|credential| format!("AUTH {credential}"));
    let digest = "e0e1f9fabfc9d4800c877a703b823ac0578ff8db";
    let exists = &*format!("SCRIPT EXISTS {digest}");
    let run = &*format!("EVALSHA {digest} 0");
    assert_eq!(pipeline(&proxy, &[as_writer, "EVAL 'return 1' 0", exists]), "+OK :1 *1 :1");
    assert_eq!(pipeline(&proxy, &[as_reader, exists, run, "SCRIPT FLUSH"]), "+OK *1 :0 -NOSCRIPT +OK");
    assert_eq!(pipeline(&proxy, &[as_writer, run]), "+OK :1");
    let increment = "EVAL \"return redis.call('incr', KEYS[1])\" 1 hot";
    assert!(pipeline(&proxy, &[as_reader, "SELECT 1", increment]).ends_with(" -NOPERM"));
    let select = [0, 1].map(|number| format!("EVAL \"return redis.pcall('select', {number})\" 0"));
    assert_eq!(pipeline(&proxy, &[as_writer, "SELECT 1", &select[0], &select[1]]), "+OK +OK -UNSUPPORTED +OK");

    let mut clients = Vec::from_iter([as_writer, as_reader].repeat(4).into_iter().map(|login| {
        let mut client = proxy.connect();
        client.assert_reply(login, "+OK\r\n");
        client
    }));
    for _ in 0..10 {
        clients.iter_mut().for_each(|client| client.send(format!("{increment}\r\n").as_bytes()));
        for (client, start) in clients.iter_mut().zip([":", "-NOPERM"].repeat(4)) {
            assert!(client.read_line().starts_with(start));
        }
    }
    assert_eq!(pipeline(&proxy, &[as_writer, "GET hot", "SELECT 1", "EXISTS hot"]), "+OK $2 40 +OK :0");
}
