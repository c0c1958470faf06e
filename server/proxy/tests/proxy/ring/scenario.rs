//! Failover tests: only a failed server's keys move to other servers, and they move back when it recovers.

use crate::harness::redis::{Redis, start_ring};
use crate::harness::{Client, Proxy};
use ringkv_testbed::{eventually, wait_until};
use rustix::process::Signal;

const KEYS: usize = 100;

/// Sets and reads every key through the proxy, retrying on errors.
///
/// Errors are expected until the proxy detects a failed server. Each must be `UNKNOWN` or `NOTAPPLIED`.
fn set_and_get_all(client: &mut Client) {
    for key in 0..KEYS {
        for line in [format!("SET key:{key} {key}"), format!("GET key:{key}")] {
            let reply = eventually(|| match client.request(&line) {
                reply if reply.starts_with("-UNKNOWN ") || reply.starts_with("-NOTAPPLIED ") => Err(reply),
                reply => Ok(reply),
            });
            if reply != "+OK" {
                assert!(reply.starts_with('$') && reply != "$-1", "{line}: {reply}");
                assert_eq!(client.read_line(), key.to_string());
            }
        }
    }
}

/// Returns the number of commands that each server has executed since the counts in `before`.
fn served_since(servers: &[Redis; 3], before: [u64; 3]) -> [u64; 3] {
    std::array::from_fn(|at| servers[at].commands_served() - before[at])
}

#[test]
fn failover_moves_only_the_dead_servers_keys_and_reverts() {
    let Some((mut servers, proxy)) = start_ring(&["--metrics", "127.0.0.1:0"]) else { return };
    let mut client = proxy.connect();
    set_and_get_all(&mut client);
    let key_counts = servers.each_ref().map(Redis::key_count);
    assert_eq!(key_counts.iter().sum::<usize>(), KEYS);
    assert!(key_counts.iter().all(|keys| *keys > 10), "100 keys over three servers: {key_counts:?}");
    let before = servers.each_ref().map(Redis::commands_served);
    assert_eq!(before.map(|served| served as usize), key_counts.map(|keys| 2 * keys));

    servers[0].process.kill();
    set_and_get_all(&mut client);
    assert!(!proxy.sees_up(servers[0].address));
    let after = [1, 2].map(|at| servers[at].key_count());
    assert_eq!(after[0] + after[1], KEYS, "only the dead server's {} keys should move", key_counts[0]);
    assert!(after[0] >= key_counts[1] && after[1] >= key_counts[2]);

    servers[0].restart();
    wait_until("the restarted server is up", || proxy.sees_up(servers[0].address));
    let before = servers.each_ref().map(Redis::commands_served);
    set_and_get_all(&mut client);
    let served = served_since(&servers, before);
    assert_eq!(
        served.map(|served| served as usize),
        key_counts.map(|keys| 2 * keys),
        "each key should return to its original server"
    );
}

#[test]
fn hung_server_is_marked_down_and_its_commands_fail_as_unknown() {
    let Some((servers, proxy)) = start_ring(&["--metrics", "127.0.0.1:0"]) else { return };
    let mut client = proxy.connect();
    set_and_get_all(&mut client);
    servers[1].process.signal(Signal::STOP);
    let all: String = (0..KEYS).map(|key| format!("SET key:{key} again\r\n")).collect();
    client.send(all.as_bytes());
    let replies: Vec<String> = (0..KEYS).map(|_| client.read_line()).collect();
    let unknown = replies.iter().filter(|reply| reply.starts_with("-UNKNOWN ")).count();
    let done = replies.iter().filter(|reply| *reply == "+OK").count();
    assert!(unknown > 10 && done > 10 && unknown + done == KEYS, "{replies:?}");
    assert!(!proxy.sees_up(servers[1].address));
    servers[1].process.signal(Signal::CONT);
    wait_until("the resumed server is up", || proxy.sees_up(servers[1].address));
    set_and_get_all(&mut client);
}

#[test]
fn keys_of_a_down_server_fail_instead_of_moving_if_so_configured() {
    let Some((mut servers, proxy)) = start_ring(&["--metrics", "127.0.0.1:0", "--on-server-down", "fail"]) else {
        return;
    };
    let mut client = proxy.connect();
    set_and_get_all(&mut client);
    let key_counts = servers.each_ref().map(Redis::key_count);
    servers[0].process.kill();
    wait_until("the server is down", || !proxy.sees_up(servers[0].address));
    let error = format!("-NOTAPPLIED server {} is down: ", servers[0].address);
    let pairs: String = (0..KEYS).map(|key| format!(" key:{key} new")).collect();
    assert!(client.request(&format!("MSET{pairs}")).starts_with(&error));
    let mut failed = 0;
    for key in 0..KEYS {
        match client.request(&format!("GETSET key:{key} newer")) {
            reply if reply.starts_with(&error) => failed += 1,
            _ => assert_eq!(client.read_line(), key.to_string(), "no part of the MSET may run"),
        }
    }
    assert_eq!([failed, servers[1].key_count(), servers[2].key_count()], key_counts);
    servers[0].restart();
    set_and_get_all(&mut client);
    assert_eq!(servers.each_ref().map(Redis::key_count), key_counts);
}

#[test]
fn commands_are_rejected_when_no_server_is_up() {
    let Some(mut server) = Redis::start() else { return };
    let address = server.address.to_string();
    let proxy = Proxy::start(&["--redis", &address]);
    let mut client = proxy.connect();
    client.assert_reply("SET a 1", "+OK\r\n");
    server.process.kill();
    wait_until("commands are rejected", || client.request("SET a 2").starts_with("-NOTAPPLIED no server is up"));
    client.assert_reply("PING", "+PONG\r\n");
}
