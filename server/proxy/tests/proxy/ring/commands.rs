//! Tests of command routing in ring mode: forwarding, splitting and rejection.

use crate::harness::Proxy;
use crate::harness::redis::{Redis, start_ring};

#[test]
fn split_commands_return_one_combined_reply() {
    let Some((servers, proxy)) = start_ring(&[]) else { return };
    let mut client = proxy.connect();
    let pairs: Vec<String> = (0..30).map(|key| format!("k{key} v{key}")).collect();
    let names: Vec<String> = (0..30).map(|key| format!("k{key}")).collect();
    client.assert_reply(&format!("MSET {}", pairs.join(" ")), "+OK\r\n");
    assert!(servers.iter().all(|server| server.key_count() > 0), "every server should have some keys");
    let values: String = (0..30).map(|key| format!("${}\r\nv{key}\r\n", format!("v{key}").len())).collect();
    client.assert_reply(&format!("MGET {} none", names.join(" ")), &format!("*31\r\n{values}$-1\r\n"));
    client.assert_reply(&format!("EXISTS {} none k0", names.join(" ")), ":31\r\n");
    client.assert_reply(&format!("TOUCH {}", names.join(" ")), ":30\r\n");
    client.assert_reply("DEL k0 k1 k2 k3 k4 none", ":5\r\n");
    client.assert_reply(&format!("UNLINK {}", names.join(" ")), ":25\r\n");
    assert_eq!(servers.each_ref().map(Redis::key_count), [0, 0, 0]);
    client.assert_reply("MSET a", "-ERR wrong number of arguments for 'mset' command\r\n");
    let odd = format!("MSET {} odd", pairs.join(" "));
    client.assert_reply(&odd, "-ERR wrong number of arguments for 'mset' command\r\n");
    assert_eq!(servers.each_ref().map(Redis::key_count), [0, 0, 0]);
}

#[test]
fn pipeline_replies_keep_their_order_across_servers() {
    let Some((_servers, proxy)) = start_ring(&[]) else { return };
    let mut client = proxy.connect();
    let mut requests = String::new();
    let mut replies = String::new();
    for n in 0..3000 {
        let key = format!("key:{n}");
        let value = format!("value {n}");
        requests += &format!("*3\r\n$3\r\nSET\r\n${}\r\n{key}\r\n${}\r\n{value}\r\n", key.len(), value.len());
        requests += &format!("GET {key}\r\nMGET {key} other{n}\r\nECHO {n}\r\n");
        let bulk = format!("${}\r\n{value}\r\n", value.len());
        replies += &format!("+OK\r\n{bulk}*2\r\n{bulk}$-1\r\n${}\r\n{n}\r\n", n.to_string().len());
    }
    let mut writer = client.0.try_clone().unwrap();
    let sender = std::thread::spawn(move || std::io::Write::write_all(&mut writer, requests.as_bytes()).unwrap());
    client.expect(&replies);
    sender.join().unwrap();
}

#[test]
fn keyed_commands_are_forwarded_and_unroutable_ones_rejected() {
    let Some((_servers, proxy)) = start_ring(&[]) else { return };
    let mut client = proxy.connect();
    client.assert_reply("INCR n", ":1\r\n");
    client.assert_reply("LPUSH l a b", ":2\r\n");
    client.assert_reply("LRANGE l 0 -1", "*2\r\n$1\r\nb\r\n$1\r\na\r\n");
    client.assert_reply("INCR l", "-WRONGTYPE Operation against a key holding the wrong kind of value\r\n");
    client.assert_reply("SADD {t}a 1 2", ":2\r\n");
    client.assert_reply("SADD {t}b 2 3", ":2\r\n");
    client.assert_reply("SINTER {t}a {t}b", "*1\r\n$1\r\n2\r\n");
    client.assert_reply("RENAME {t}a {t}c", "+OK\r\n");
    let keys: Vec<String> = (0..20).map(|key| format!("s{key}")).collect();
    assert!(client.request(&format!("SUNION {}", keys.join(" "))).starts_with("-CROSSSLOT "));
    for unsupported in
        ["KEYS *", "WATCH l", "BLPOP l 0", "PUBLISH c m", "EVAL x 0", "FLUSHALL", "WAIT 1 0", "XREAD STREAMS a 0"]
    {
        let reply = client.request(unsupported);
        assert!(reply.starts_with("-UNSUPPORTED "), "{unsupported}: {reply}");
    }
    assert!(client.request("NONSENSE a").starts_with("-ERR unknown command 'NONSENSE'"));
    assert!(client.request("GET").starts_with("-ERR wrong number of arguments"));
    client.assert_reply("GET n", "$1\r\n1\r\n");
}

#[test]
fn scripts_are_loaded_everywhere_and_run_on_the_server_of_their_keys() {
    let Some((servers, proxy)) = start_ring(&[]) else { return };
    let mut client = proxy.connect();
    let script = "\"return redis.call('incr', KEYS[1])\"";
    assert_eq!(client.request(&format!("SCRIPT LOAD {script}")), "$40");
    let hash = client.read_line();
    for key in 0..40 {
        let lines = format!("EVALSHA {hash} 1 k{key}\r\nEVAL {script} 1 k{key} argument\r\nINCR k{key}");
        client.assert_reply(&lines, ":1\r\n:2\r\n:3\r\n");
    }
    let keys: String = (0..40).map(|key| format!(" k{key}")).collect();
    assert!(client.request(&format!("EVALSHA {hash} 40{keys}")).starts_with("-CROSSSLOT "));
    client.assert_reply("EVAL x 2 a", "-ERR Number of keys can't be greater than number of args\r\n");
    assert!(client.request("SCRIPT LOAD (").starts_with("-ERR Error compiling script"));
    client.assert_reply(&format!("SCRIPT EXISTS {hash} none"), "*2\r\n:1\r\n:0\r\n");
    assert_eq!(servers[1].request("SCRIPT FLUSH"), "+OK");
    client.assert_reply(&format!("SCRIPT EXISTS {hash}\r\nSCRIPT FLUSH"), "*1\r\n:0\r\n+OK\r\n");
    assert!(client.request(&format!("EVALSHA {hash} 1 k0")).starts_with("-NOSCRIPT "));
}

#[test]
fn resp2_and_resp3_clients_work_concurrently() {
    let Some((_servers, proxy)) = start_ring(&[]) else { return };
    let mut two = proxy.connect();
    let mut three = proxy.connect();
    assert_eq!(three.request("HELLO 3"), "%7");
    (0..25).for_each(|_| drop(three.read_line()));
    three.assert_reply("PING", "+PONG\r\n");
    three.assert_reply("HSET h a 1", ":1\r\n");
    three.assert_reply("HGETALL h", "%1\r\n$1\r\na\r\n$1\r\n1\r\n");
    two.assert_reply("HGETALL h", "*2\r\n$1\r\na\r\n$1\r\n1\r\n");
    three.assert_reply("GET none", "_\r\n");
    two.assert_reply("GET none", "$-1\r\n");
    three.assert_reply("MGET none1 none2 none3 none4", "*4\r\n_\r\n_\r\n_\r\n_\r\n");
}

#[test]
fn keys_are_distributed_by_weight() {
    let Some(first) = Redis::start() else { return };
    let servers = [first, Redis::start().unwrap()];
    let list = format!("{}*300,{}", servers[0].address, servers[1].address);
    let proxy = Proxy::start(&["--redis", &list]);
    let pairs: String = (0..1000).map(|key| format!(" key:{key} x")).collect();
    proxy.connect().assert_reply(&format!("MSET{pairs}"), "+OK\r\n");
    let [heavy, light] = servers.each_ref().map(Redis::key_count);
    assert!((650..850).contains(&heavy) && heavy + light == 1000, "{heavy} and {light}");
}
