//! Tests that an outage of a Redis server neither brings old values back nor destroys current ones.

use crate::harness::redis::Redis;
use crate::harness::{Client, Proxy};
use redis::{Connection, FromRedisValue};
use ringkv_testbed::{Port, eventually, wait_until};
use rustix::process::Signal;

/// Persistent servers, and hash tags that belong to the first one.
struct Ring {
    servers: Vec<Redis>,
    tags: Vec<String>,
}

impl Ring {
    /// Starts the servers and a proxy. For each tag, it sets each of `names` to `old`.
    fn start(servers: usize, names: &[&str]) -> Option<(Ring, Proxy)> {
        let servers = (0..servers).map(|_| Redis::start_persistent()).collect::<Option<_>>()?;
        let mut ring = Ring { servers, tags: (0..60).map(|tag| format!("{{{tag}}}")).collect() };
        let proxy = ring.proxy();
        for name in names {
            ring.each::<()>(&proxy, &format!("SET #{name} old"));
        }
        ring.tags.retain(|tag| ring.servers[0].request(&format!("EXISTS {tag}{}", names[0])) == ":1");
        assert!(!ring.tags.is_empty());
        Some((ring, proxy))
    }

    fn proxy(&self) -> Proxy {
        let list = Vec::from_iter(self.servers.iter().map(|server| server.address.to_string()));
        Proxy::start(&["--redis", &list.join(","), "--metrics", "127.0.0.1:0"])
    }

    /// Runs `line` with each tag in the place of `#`, until the proxy accepts it. Returns the replies.
    #[track_caller]
    fn each<T: FromRedisValue>(&self, proxy: &Proxy, line: &str) -> Vec<T> {
        let mut connection = proxy.connect_library();
        self.tags.iter().map(|tag| eventually(|| query(&mut connection, &line.replace('#', tag)))).collect()
    }

    #[track_caller]
    fn expect(&self, proxy: &Proxy, line: &str, reply: Option<&str>) {
        let replies: Vec<Option<String>> = self.each(proxy, line);
        assert_eq!(replies, vec![reply.map(String::from); self.tags.len()], "{line}");
    }

    fn kill(&mut self, at: usize, proxy: &Proxy) {
        self.servers[at].process.kill();
        wait_until("the server is down", || !proxy.sees_up(self.servers[at].address));
    }

    fn restart(&mut self, at: usize, proxy: &Proxy) {
        self.servers[at].restart();
        wait_until("the server is up", || proxy.sees_up(self.servers[at].address));
    }
}

fn query<T: FromRedisValue>(connection: &mut Connection, line: &str) -> redis::RedisResult<T> {
    redis::Cmd::new().arg(Vec::from_iter(line.split(' '))).query(connection)
}

#[test]
fn pause_moves_no_keys() {
    let Some((ring, proxy)) = Ring::start(2, &["lock"]) else { return };
    ring.servers[0].process.signal(Signal::STOP);
    wait_until("the server is down", || !proxy.sees_up(ring.servers[0].address));
    for proxy in [&proxy, &ring.proxy()] {
        for tag in &ring.tags {
            proxy.connect().assert_error(&format!("SET {tag}lock second NX"), "-NOTAPPLIED ");
        }
    }
    ring.servers[0].process.signal(Signal::CONT);
    ring.expect(&proxy, "GET #lock", Some("old"));
}

#[test]
#[ignore = "run by .ci/slow"]
fn long_pause_moves_keys_and_brings_no_old_value_back() {
    let Some((ring, proxy)) = Ring::start(2, &["session"]) else { return };
    ring.servers[0].process.signal(Signal::STOP);
    ring.each::<()>(&proxy, "DEL #session");
    ring.expect(&proxy, "SET #lock mine NX", Some("OK"));
    ring.servers[0].process.signal(Signal::CONT);
    wait_until("the server is up", || proxy.sees_up(ring.servers[0].address));
    ring.expect(&proxy, "GET #session", None);
    ring.expect(&proxy, "GET #lock", Some("mine"));
}

#[test]
fn server_returns_with_the_writes_that_it_missed_and_keeps_its_other_keys() {
    let Some((mut ring, proxy)) = Ring::start(3, &["changed", "deleted", "read"]) else { return };
    let other = ring.proxy();
    let counts = [1, 2].map(|at| ring.servers[at].key_count());
    ring.kill(0, &proxy);
    ring.each::<()>(&proxy, "MSET #changed new 1 a 2 b 3 c 4 d 5 e 6 f");
    ring.each::<()>(&other, "DEL #deleted 1 2 3 4 5 6");
    ring.expect(&other, "SET #lock mine NX EX 1000", Some("OK"));
    ring.each::<()>(&proxy, "HSET #hash field value");
    ring.expect(&proxy, "GET #read", None);
    ring.expect(&proxy, "GETEX #read EX 1000", None);
    ring.each::<()>(&proxy, "PERSIST #read");
    ring.each::<()>(&proxy, "COPY #read #copy");
    proxy.connect().assert_error(&format!("GET {}read too many", ring.tags[0]), "-ERR wrong number of arguments");
    let replies = proxy.connect().request_and_quit(&format!("HELLO 3\r\nHGETALL {}hash", ring.tags[0]));
    assert!(replies.ends_with("%1\r\n$5\r\nfield\r\n$5\r\nvalue\r\n+OK\r\n"), "{replies}");

    ring.restart(0, &proxy);
    for proxy in [&other, &proxy] {
        ring.expect(proxy, "GET #changed", Some("new"));
        ring.expect(proxy, "GET #deleted", None);
        ring.expect(proxy, "SET #lock second NX", None);
        ring.expect(proxy, "HGET #hash field", Some("value"));
    }
    ring.expect(&proxy, "GET #read", Some("old"));
    assert!(ring.each::<i64>(&proxy, "TTL #lock").iter().all(|ttl| (1..=1000).contains(ttl)));
    assert_eq!([1, 2].map(|at| ring.servers[at].key_count()), counts);

    // A second failure finds no copies of the first.
    ring.each::<()>(&proxy, "DEL #changed");
    ring.kill(0, &proxy);
    ring.expect(&proxy, "GET #changed", None);
}

#[test]
fn new_proxy_knows_of_an_earlier_outage() {
    let Some((mut ring, proxy)) = Ring::start(2, &["changed", "deleted"]) else { return };
    ring.kill(0, &proxy);
    ring.each::<()>(&proxy, "SET #changed new");
    ring.each::<()>(&proxy, "DEL #deleted");
    drop(proxy);
    ring.servers[0].restart();
    let proxy = ring.proxy();
    ring.expect(&proxy, "GET #changed", Some("new"));
    ring.expect(&proxy, "GET #deleted", None);
}

#[test]
fn failure_of_a_stand_in_brings_no_old_value_back() {
    let Some((mut ring, proxy)) = Ring::start(3, &["twice", "once"]) else { return };
    ring.kill(0, &proxy);
    ring.each::<()>(&proxy, "MSET #twice first #once first");
    ring.kill(1, &proxy);
    ring.each::<()>(&proxy, "SET #twice second");
    ring.restart(1, &proxy);
    ring.expect(&proxy, "GET #twice", Some("second"));

    // The first server must wait for the one that has its missed writes.
    ring.kill(1, &proxy);
    ring.servers[0].restart();
    drop(proxy);
    let proxy = ring.proxy();
    assert!(!ring.each::<Option<String>>(&proxy, "GET #once").contains(&Some("old".into())));
    ring.restart(1, &proxy);
    wait_until("the first server is up", || proxy.sees_up(ring.servers[0].address));
    ring.expect(&proxy, "GET #twice", Some("second"));
    ring.expect(&proxy, "GET #once", Some("first"));
}

#[test]
fn keys_stay_while_another_proxy_reaches_their_server() {
    let Some((ring, proxy)) = Ring::start(2, &["lock"]) else { return };
    // The server keeps its connections, and refuses new ones at its address.
    let port = Port::reserve().unwrap();
    assert_eq!(ring.servers[0].request(&format!("CONFIG SET port {}", port.number())), "+OK");
    let cut_off = ring.proxy();
    let mut client = cut_off.connect();
    wait_until("the proxy learns of the other", || {
        let reply = client.request(&format!("SET {}lock second NX", ring.tags[0]));
        assert!(reply.starts_with("-NOTAPPLIED "), "{reply}");
        reply.contains("another proxy")
    });
    ring.expect(&proxy, "GET #lock", Some("old"));
}

#[test]
fn stand_in_refuses_the_commands_of_a_proxy_that_has_missed_a_return() {
    let Some((mut ring, late)) = Ring::start(2, &["other"]) else { return };
    ring.kill(0, &late);
    ring.expect(&late, "SET #lock mine NX", Some("OK"));
    let mut client: Client = late.connect();
    client.assert_reply("PING", "+PONG\r\n");
    late.process.signal(Signal::STOP);
    ring.servers[0].restart();
    let proxy = ring.proxy();
    ring.expect(&proxy, "GET #lock", Some("mine"));
    client.send(format!("SET {}lock second NX\r\n", ring.tags[0]).as_bytes());
    late.process.signal(Signal::CONT);
    assert_ne!(client.read_line(), "+OK");
    ring.expect(&proxy, "GET #lock", Some("mine"));
}

#[test]
fn keys_do_not_move_to_a_server_that_cannot_record_them() {
    let Some((mut ring, proxy)) = Ring::start(2, &["key"]) else { return };
    assert_eq!(ring.servers[1].request("ACL SETUSER default resetkeys ~{*"), "+OK");
    ring.kill(0, &proxy);
    let mut client = proxy.connect();
    wait_until("the client learns the cause", || {
        let reply = client.request(&format!("DEL {}key", ring.tags[0]));
        assert!(reply.starts_with("-NOTAPPLIED "), "{reply}");
        reply.contains("NOPERM")
    });
    ring.restart(0, &proxy);
    ring.expect(&proxy, "GET #key", Some("old"));
}
