//! Tests, with both backends, that no command runs in a state other than the one that the client asked for.

use crate::harness::Proxy;
use crate::harness::cluster::Cluster;
use crate::harness::redis::Redis;

#[test]
fn cluster_mode_runs_commands_only_in_the_requested_state() {
    let cluster = Cluster::start();
    check_all(&cluster.proxy(&[]), &[]);
}

#[test]
fn ring_mode_runs_commands_only_in_the_requested_state() {
    let Some(server) = Redis::start() else { return };
    check_all(
        &Proxy::start(&["--redis", &server.address.to_string()]),
        &[
            ("MULTI", "DISCARD", "+OK"),
            ("multi", "EXEC", "-EXECABORT "),
            ("MULTI", "RESET", "+RESET"),
            ("WATCH k\r\nMULTI\r\nMULTI\r\nPING\r\nDISCARD now", "EXEC", "-EXECABORT "),
            ("SELECT 1", "SELECT 0", "+OK"),
        ],
    );
}

/// The commands that enter a refused state, those that leave it, and the start of the latter's reply.
type Refusal = (&'static str, &'static str, &'static str);

fn check_all(proxy: &Proxy, further_refusals: &[Refusal]) {
    check_refused_states(proxy, further_refusals);
    check_harmless_commands(proxy);
    check_muted_replies(proxy);
    for request in ["POST / HTTP/1.1", "PUT / HTTP/1.1\r\nhost:x", "MULTI\r\nHost: x\r\nDISCARD"] {
        let replies = proxy.connect().request_and_quit(&format!("{request}\r\nSET k 1"));
        assert!(replies.ends_with("-ERR HTTP is not supported on this port\r\n"), "{request}: {replies}");
    }
    proxy.connect().assert_reply("GET k", "$-1\r\n");
}

fn check_refused_states(proxy: &Proxy, further_refusals: &[Refusal]) {
    let refusals = [
        ("SELECT 16", "SELECT 0", "+OK"),
        ("SELECT x\r\nEXEC", "RESET", "+RESET"),
        ("AUTH secret", "RESET", "+RESET"),
        ("HELLO 2 SETNAME me AUTH me secret", "RESET", "+RESET"),
        ("HELLO 4", "HELLO 2", "*14"),
        ("HELLO 3 SETNAME 'a b'", "HELLO 2", "*14"),
        ("SUBSCRIBE c", "UNSUBSCRIBE", "*3\r\n$11\r\nunsubscribe\r\n$-1\r\n:0"),
        ("PSUBSCRIBE c*", "RESET", "+RESET"),
        ("MONITOR", "RESET", "+RESET"),
        ("CLIENT TRACKING on BCAST", "CLIENT TRACKING OFF", "+OK"),
        ("CLIENT NO-TOUCH on", "CLIENT NO-TOUCH off", "+OK"),
    ];
    for (enter, leave, left) in refusals.iter().chain(further_refusals) {
        let lines = format!("{enter}\r\nSET k 1\r\nGET k\r\n{leave}\r\nEXISTS k");
        let replies = proxy.connect().request_and_quit(&lines);
        let mut lines = replies.splitn(enter.lines().count() + 3, "\r\n").collect::<Vec<_>>();
        let rest = lines.pop().unwrap();
        assert!(lines.iter().all(|reply| reply.starts_with('-')), "{enter}: {replies}");
        assert!(rest.starts_with(left) && rest.ends_with(":0\r\n+OK\r\n"), "{enter}: {replies}");
        assert!(!replies.contains("secret"), "{replies}");
    }
    // Leaving one state does not leave another.
    let replies = proxy.connect().request_and_quit("SELECT 16\r\nMULTI\r\nSELECT 0\r\nDISCARD\r\nSET k 1");
    assert!(replies.ends_with("send SELECT 0 first\r\n+OK\r\n"), "{replies}");
}

/// Client libraries send these commands when they connect or release a connection, and ignore their errors.
fn check_harmless_commands(proxy: &Proxy) {
    let mut client = proxy.connect();
    for (line, reply) in [
        ("CLIENT MAINT_NOTIFICATIONS ON", "-ERR "),
        ("CLIENT NO-EVICT ON", "-ERR "),
        ("CLUSTER INFO", "-ERR "),
        ("READONLY", "+OK"),
        ("UNWATCH", "+OK"),
        ("DISCARD", "-ERR DISCARD without MULTI"),
    ] {
        assert!(client.request(line).starts_with(reply), "{line}");
        client.assert_reply("GET k", "$-1\r\n");
    }
}

fn check_muted_replies(proxy: &Proxy) {
    let mut client = proxy.connect();
    client.assert_reply("CLIENT REPLY SKIP\r\nSET m 1\r\nGET m", "$1\r\n1\r\n");
    client.assert_reply("CLIENT REPLY OFF\r\nSET m 2\r\nGET m\r\nNONSENSE\r\nCLIENT REPLY ON", "+OK\r\n");
    client.assert_reply("CLIENT REPLY OFF\r\nPING\r\nRESET\r\nGET m", "+RESET\r\n$1\r\n2\r\n");
}
