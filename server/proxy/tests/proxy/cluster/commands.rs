//! Tests of the commands, pipelining and memory limits of cluster mode.

use crate::harness::cluster::Cluster;
use crate::harness::{Client, command};
use ringkv::internal::{Detail, ErrorExt};
use ringkv_testbed::wait_until;

#[test]
fn basic_commands_match_redis() {
    let cluster = Cluster::shared();
    let proxy = cluster.proxy_for_new_keyspace("basic", &["--metrics", "127.0.0.1:0"]);
    let mut client = proxy.connect();
    client.assert_reply("SET a 1", "+OK\r\n");
    client.assert_reply("GET a", "$1\r\n1\r\n");
    client.assert_reply("GET none", "$-1\r\n");
    client.assert_reply("MSET b 0 c 333\r\nMSET a 1 b 22", "+OK\r\n+OK\r\n");
    client.assert_reply("MGET c none b a c", "*5\r\n$3\r\n333\r\n$-1\r\n$2\r\n22\r\n$1\r\n1\r\n$3\r\n333\r\n");
    client.assert_reply("STRLEN c", ":3\r\n");
    client.assert_reply("EXISTS a b none a", ":3\r\n");
    client.assert_reply("DEL a none a", ":1\r\n");
    client.assert_reply("UNLINK b c a", ":2\r\n");
    client.assert_reply("EXISTS a b c", ":0\r\n");
    client.assert_reply("SET e \"\"", "+OK\r\n");
    client.assert_reply("GET e", "$0\r\n\r\n");
    assert!(client.request("SET '' 1").starts_with("-ERR key is 0 bytes long"));
    check_connection_commands(&mut client);
    assert!(client.request_and_quit("INFO").contains("mode:cluster"));
    check_pipelines(&mut proxy.connect());
    let pipelines = proxy.metric("kvproxy_pipelines_total");
    proxy.connect().assert_reply(&"GET a\r\n".repeat(64), &"$-1\r\n".repeat(64));
    assert!(proxy.metric("kvproxy_pipelines_total") - pipelines <= 2.0, "64 GETs sent together share a pipeline");
}

#[test]
fn pipelined_replies_use_the_version_active_at_each_command() {
    let cluster = Cluster::shared();
    let proxy = cluster.proxy_for_new_keyspace("versions", &[]);
    let mut client = proxy.connect();
    client.send(b"GET none\r\nHELLO 3\r\nGET none\r\nRESET\r\nGET none\r\n");
    client.expect("$-1\r\n%7\r\n");
    (0..25).for_each(|_| drop(client.read_line()));
    client.expect("_\r\n+RESET\r\n$-1\r\n");
}

#[test]
fn reply_size_is_bounded_when_keys_repeat() {
    let cluster = Cluster::start();
    let proxy = cluster.proxy(&["--output-buffer-mib", "4"]);
    let mut client = proxy.connect();
    client.send(format!("*3\r\n$3\r\nSET\r\n$1\r\na\r\n$1048576\r\n{}\r\n", "x".repeat(1 << 20)).as_bytes());
    client.expect("+OK\r\n");
    let reply = client.request(&format!("MGET {}\r\nMGET b b", "a ".repeat(1000)));
    assert!(reply.starts_with("-ERR values exceed the proxy's reply size limit"), "{reply}");
    client.expect("*2\r\n$-1\r\n$-1\r\n");
    let five = (0..5).map(|at| format!(" a{at} ")).collect::<String>();
    for key in five.split_whitespace() {
        client.send(format!("*3\r\n$3\r\nSET\r\n$2\r\n{key}\r\n$1048576\r\n{}\r\n", "x".repeat(1 << 20)).as_bytes());
        client.expect("+OK\r\n");
    }
    let more = (0..1500).map(|at| format!(" none{at}")).collect::<String>();
    client.assert_reply(&format!("EXISTS{five}{more}"), ":5\r\n");
    client.assert_reply(&format!("DEL{five}{more}"), ":5\r\n");
    assert!(proxy.memory_kib() < 100 << 10, "{} KiB", proxy.memory_kib());
}

#[test]
fn command_with_an_invalid_argument_changes_nothing() {
    let cluster = Cluster::shared();
    let proxy = cluster.proxy_for_new_keyspace("invalid", &[]);
    let mut client = proxy.connect();
    client.assert_reply("SET k old", "+OK\r\n");
    let long_key = "k".repeat(65_536);
    let long_value = "v".repeat((16 << 20) + 1);
    for (words, error) in [
        (&["MSET", "k", "new", "", "x"][..], "-ERR key is 0 bytes"),
        (&["MSET", "k", "new", &long_key, "x"], "-ERR key is 65536 bytes"),
        (&["MSET", "k", "new", "other", &long_value], "-ERR value is 16777217 bytes"),
        (&["MSET", "k", "new", "other"], "-ERR wrong number"),
        (&["DEL", "k", ""], "-ERR key is 0 bytes"),
        (&["UNLINK", "k", &long_key], "-ERR key is 65536 bytes"),
        (&["MGET", "k", ""], "-ERR key is 0 bytes"),
        (&["SET", "k", "new", "EX", "0"], "-ERR invalid expire time"),
    ] {
        client.send(command(words).as_bytes());
        let reply = client.read_line();
        assert!(reply.starts_with(error), "{}: {reply}", words[0]);
        client.assert_reply("GET k", "$3\r\nold\r\n");
    }
}

#[test]
fn refusals_have_their_own_code_and_are_logged_and_counted_by_name() {
    let cluster = Cluster::shared();
    let proxy = cluster.proxy_for_new_keyspace("refusals", &["--metrics", "127.0.0.1:0", "--no-scripts"]);
    for (line, error, name) in [
        ("hset a f 1", "-UNSUPPORTED HSET ", "HSET"),
        ("EVAL x 0", "-UNSUPPORTED EVAL is not supported by this proxy, which runs with --no-scripts", "EVAL"),
        ("SCRIPT LOAD x", "-UNSUPPORTED SCRIPT ", "SCRIPT"),
        ("SUBSCRIBE c", "-UNSUPPORTED SUBSCRIBE ", "SUBSCRIBE"),
        ("json.get a", "-ERR unknown command", "JSON.GET"),
        ("CLIENT maint_notifications ON", "-ERR unknown subcommand", "CLIENT|MAINT_NOTIFICATIONS"),
    ] {
        (0..2).for_each(|_| proxy.connect().assert_error(line, error));
        assert_eq!(proxy.metric(&format!("kvproxy_refused_commands_total{{command=\"{name}\"}}")), 2.0, "{name}");
        let logged = error.strip_prefix("-UNSUPPORTED").map(|text| format!("got \"UNSUPPORTED{text}"));
        let logged = logged.unwrap_or(format!("has sent {name}, which "));
        proxy.process.wait_for_log(&format!("a client at 127.0.0.1 {logged}"));
    }
    let invented = (0..500).map(|number: u32| {
        format!("X{}\r\n", String::from_iter(number.to_string().bytes().map(|digit| char::from(digit + 17))))
    });
    proxy.connect().request_and_quit(&(invented.collect::<String>() + "hunter2\r\nLPUSH a 1"));
    assert!(proxy.metric("kvproxy_refused_commands_total{command=\"other\"}") >= 501.0);
    assert_eq!(proxy.metric("kvproxy_refused_commands_total{command=\"LPUSH\"}"), 1.0);
    // The log's rate limit allows 5 warnings at once, and shows the last of the others at the exit.
    proxy.connect().request_and_quit("SADD a 1\r\nZADD a 1 1\r\nSPOP a");
    proxy.process.signal(rustix::process::Signal::TERM);
    proxy.process.wait_for_log("refused so far: SPOP ZADD SADD LPUSH ");
    assert!(!proxy.process.log().to_lowercase().contains("hunter2"));
}

#[test]
fn info_has_the_fields_that_tools_read() {
    let cluster = Cluster::shared();
    let proxy = cluster.proxy_for_new_keyspace("info", &[]);
    let mut client = proxy.connect();
    client.assert_reply("GET warm:1\r\nGET a\r\nGET b", "$1\r\nx\r\n$-1\r\n$-1\r\n");
    let info = client.request_and_quit("INFO");
    let port = format!("tcp_port:{}\r", proxy.address.port());
    for field in ["keyspace_hits:1\r", "keyspace_misses:2\r", "maxmemory_policy:noeviction\r", &port, "run_id:"] {
        assert!(info.contains(&format!("\n{field}")), "{field} is not in {info}");
    }
    assert!(info.contains("\nused_memory:") && !info.contains("\nused_memory:0"), "{info}");
}

#[test]
fn command_may_have_100_000_keys_only_per_key() {
    let cluster = Cluster::shared();
    let atomic = cluster.proxy_for_new_keyspace("many-keys", &[]);
    let per_key = cluster.proxy(&["--keyspace", "many-keys", "--multi-key", "per-key"]);
    let keys = Vec::from_iter((0..100_000).map(|at| format!("warm:{}", at % 300)));
    let delete = command(&Vec::from_iter(["DEL"].into_iter().chain(keys.iter().map(String::as_str))));
    atomic.connect().assert_error(delete.trim_end(), "-ERR the command exceeds 20,000 keys");
    per_key.connect().assert_reply(delete.trim_end(), ":200\r\n");
}

fn check_connection_commands(client: &mut Client) {
    client.assert_reply("PING", "+PONG\r\n");
    client.assert_reply("PING hi", "$2\r\nhi\r\n");
    client.assert_reply("ECHO hi", "$2\r\nhi\r\n");
    client.assert_reply("SELECT 0", "+OK\r\n");
    assert!(client.request("SELECT 16").starts_with("-ERR DB index is out of range"));
    client.assert_reply("SELECT 0", "+OK\r\n");
    client.assert_reply("CLIENT GETNAME", "$-1\r\n");
    client.assert_reply("CLIENT SETNAME me", "+OK\r\n");
    assert!(client.request(&format!("CLIENT SETNAME {}", "n".repeat(257))).starts_with("-ERR invalid client name"));
    assert!(client.request("CLIENT SETNAME 'a b'").starts_with("-ERR invalid client name"));
    client.assert_reply("CLIENT GETNAME", "$2\r\nme\r\n");
    client.assert_reply("CLIENT SETINFO LIB-NAME x", "+OK\r\n");
    assert!(client.request("CLIENT ID").starts_with(':'));
    assert!(client.request("CLIENT KILL x").starts_with("-ERR unknown subcommand"));
    client.assert_reply("COMMAND COUNT", ":0\r\n");
    client.assert_reply("COMMAND DOCS", "*0\r\n");
    client.assert_reply("CONFIG GET save none", "*2\r\n$4\r\nsave\r\n$0\r\n\r\n");
    client.assert_reply("CONFIG GET none", "*0\r\n");
    assert_eq!(client.request("CONFIG GET *"), "*10");
    (0..20).for_each(|_| drop(client.read_line()));
    assert!(client.request("CONFIG SET a b").starts_with("-ERR "));
    assert_eq!(client.request("HELLO 4"), "-NOPROTO unsupported protocol version");
    assert!(client.request("HELLO 3 FAST").starts_with("-ERR HELLO"));
    assert_eq!(client.request("HELLO 3"), "%7");
    (0..25).for_each(|_| drop(client.read_line()));
    client.assert_reply("GET none", "_\r\n");
    client.assert_reply("RESET", "+RESET\r\n");
    client.assert_reply("GET none", "$-1\r\n");
}

/// Checks that pipelined commands on the same key get the same replies as if they were sent one at a time.
fn check_pipelines(client: &mut Client) {
    let mut requests = String::new();
    let mut replies = String::new();
    for n in 0..200 {
        requests += &format!(
            "SET p{n} {n}\r\nGET p{n}\r\nPING\r\nSET p{n} again\r\nMGET p{n} none\r\nDEL p{n}\r\nDEL p{n}\r\n"
        );
        let length = n.to_string().len();
        replies += &format!("+OK\r\n${length}\r\n{n}\r\n+PONG\r\n+OK\r\n*2\r\n$5\r\nagain\r\n$-1\r\n:1\r\n:0\r\n");
    }
    client.send(requests.as_bytes());
    client.expect(&replies);
    let large = "x".repeat(3 << 20);
    client
        .send(format!("*3\r\n$3\r\nSET\r\n$1\r\nl\r\n${}\r\n{large}\r\nSTRLEN l\r\nGET l\r\n", large.len()).as_bytes());
    client.expect(&format!("+OK\r\n:{0}\r\n${0}\r\n{large}\r\n", large.len()));
}

#[test]
fn proxy_follows_a_keyspace_that_is_dropped_and_created_again() {
    let cluster = Cluster::start();
    let proxy = cluster.proxy(&[]);
    let mut client = proxy.connect();
    let connect = || ringkv::Client::builder().seeds(&cluster.seeds).connect_blocking().unwrap();
    let old = connect();
    client.assert_reply("SET a 1", "+OK\r\n");
    old.drop_keyspace("default").wait().unwrap();
    assert!(matches!(old.drop_keyspace("default").wait().admin(), Some(ringkv_net::admin::AdminError::Refused(_))));
    wait_until("the keyspace is gone", || {
        client.request("SET a 2").starts_with("-ERR the proxy's keyspace was dropped")
    });
    connect().create_keyspace("default").wait().unwrap();
    wait_until("the keyspace is back", || client.request("SET b 3") == "+OK");
    client.assert_reply("MGET a b", "*2\r\n$-1\r\n$1\r\n3\r\n");
    assert!(
        matches!(old.get("b").wait().detail(), Some(Detail::KeyspaceDropped { .. })),
        "a handle must keep its keyspace"
    );
    assert_eq!(old.keyspace("default").wait().unwrap().get("b").wait().unwrap().as_deref(), Some(&b"3"[..]));
}
