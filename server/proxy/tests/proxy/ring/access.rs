//! Tests of credentials, and of the reports about servers that turn the proxy away.

use crate::harness::Proxy;
use crate::harness::fake::FakeRedis;
use crate::harness::redis::Redis;
use ringkv_testbed::wait_until;
use std::process::Command;

fn protected_redis() -> Option<Redis> {
    Redis::start_with(&["--requirepass", "s3cret", "--user", "app", "on", ">s3cret,2", "~*", "+@all"])
}

#[test]
fn credentials_come_from_a_url_a_variable_or_a_file() {
    let Some(server) = protected_redis() else { return };
    let address = server.address.to_string();
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, "s3cret,2\n").unwrap();
    let url = format!("redis://app:s3cret%2C2@{address}");
    let from_file =
        ["--redis", &address, "--redis-user", "app", "--redis-password-file", file.path().to_str().unwrap()];
    for (args, variables) in [
        (&["--redis", &url][..], &[("KVPROXY_REDIS_PASSWORD", "overridden")][..]),
        (&["--redis", &address], &[("KVPROXY_REDIS_PASSWORD", "s3cret")]),
        (&["--redis", &address], &[("KVPROXY_REDIS_USER", "app"), ("KVPROXY_REDIS_PASSWORD", "s3cret,2")]),
        (&from_file, &[("KVPROXY_REDIS_PASSWORD", "overridden")]),
    ] {
        let proxy = Proxy::start_with_env(args, &[variables, &[("RUST_LOG", "trace")]].concat());
        wait_until("the server is up", || proxy.connect().request("SET a 1") == "+OK");
        let replies = proxy.connect().request_and_quit("HELLO 3\r\nINFO\r\nGET none");
        assert!(replies.ends_with("_\r\n+OK\r\n"), "{replies}");
        proxy.process.wait_for_log("is up");
        assert!(!(replies + &proxy.process.log()).contains("s3cret"));
    }
}

#[test]
fn server_that_denies_access_keeps_its_keys_and_is_quoted() {
    let Some(server) = protected_redis() else { return };
    let open = Redis::start().unwrap();
    let pairs: String = (0..100).map(|key| format!(" key:{key} x")).collect();
    for (user_info, answer) in [("", "NOAUTH"), (":s3cret-not@", "WRONGPASS")] {
        let proxy = Proxy::start(&["--redis", &format!("redis://{user_info}{},{}", server.address, open.address)]);
        proxy.process.wait_for_log(answer);
        let reply = proxy.connect().request(&format!("MSET{pairs}"));
        assert!(reply.starts_with("-NOTAPPLIED ") && reply.contains(answer), "{reply}");
        assert!(!(reply + &proxy.process.log()).contains("s3cret"));
    }
    assert_eq!(open.key_count(), 0);
}

#[test]
fn answer_to_a_probe_reaches_the_log_and_the_client() {
    let fake = FakeRedis::start();
    let proxy = Proxy::start(&["--redis", &fake.address.to_string()]);
    for answer in ["-LOADING Redis is loading", "-DENIED protected mode", "-ERR max number of clients reached"] {
        fake.set_probe_reply(Some(answer));
        proxy.process.wait_for_log(&answer[1..]);
        wait_until("the client gets the answer", || proxy.connect().request("GET a").contains(&answer[1..]));
    }
}

#[test]
fn commands_on_a_connection_that_is_turned_away_are_not_applied() {
    let fake = FakeRedis::start();
    let proxy = Proxy::start(&["--redis", &fake.address.to_string()]);
    let mut client = proxy.connect();
    client.send(b"INCR a\r\nINCR b\r\n");
    fake.accept_link().send(b"-ERR max number of clients reached\r\n");
    for reply in [client.read_line(), client.read_line()] {
        assert!(reply.starts_with("-NOTAPPLIED ") && reply.contains("max number of clients"), "{reply}");
    }
    proxy.process.wait_for_log("max number of clients");
}

#[test]
fn command_line_output_never_shows_a_password() {
    for (args, code) in [
        (&["ring", "--redis", "redis://:s3cret@a:1,b:1", "--join", "redis://:s3cret@c:1", "--tokens"][..], 0),
        (&["ring", "--redis", "redis://:s3cret@a:1", "--json"], 0),
        (&["ring", "--redis", "redis://:s3cret@a:1,a:1"], 2),
        (&["ring", "--redis", "a:1", "--join", "redis://:s3cret@a:x"], 2),
        (&["--redis", "redis://:x,s3cret,y@a:1"], 2),
        (&["--redis", "rediss://:s3cret@a:1"], 2),
        (&["--redis", "redis://:s3cret@a:1", "--seeds", "b:1"], 2),
        (&["--redis", "redis://:s3cret@a:1", "--redis-password-file", "/dev/zero"], 2),
    ] {
        let output = Command::new(env!("CARGO_BIN_EXE_kvproxy")).args(args).output().unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert!(output.status.code() == Some(code) && !text.contains("s3cret"), "{args:?}: {text}");
    }
}
