//! Tests of `WATCH` on an absent key, which has no version.

use crate::harness::cluster::Cluster;
use ringkv_testbed::wait_until;

const TRANSACTION: &str = "MULTI\r\nSET {k}done 1\r\nEXEC";
const ABORTED: &str = "+OK\r\n+QUEUED\r\n*-1\r\n";
const COMMITTED: &str = "+OK\r\n+QUEUED\r\n*1\r\n+OK\r\n";

#[test]
fn watch_sees_a_key_that_came_and_went_and_ignores_other_keys() {
    let cluster = Cluster::shared();
    let proxy = cluster.proxy_for_new_keyspace("came-and-went", &[]);
    let native = cluster.client().keyspace("came-and-went").wait().unwrap();
    let [mut client, mut other] = [(); 2].map(|()| proxy.connect());
    for lines in [
        "SET k 1\r\nGET k\r\nDEL k",
        "SET k 1\r\nDEL k",
        "SET k 1 PX 1",
        "SET k 1\r\nRENAME k far",
        "MULTI\r\nMSET k 1 far 1\r\nDEL k\r\nEXEC",
        "EVAL \"redis.call('set', KEYS[1], 1) redis.call('del', KEYS[1])\" 1 k",
    ] {
        client.assert_reply("WATCH k", "+OK\r\n");
        proxy.connect().request_and_quit(lines);
        wait_until("the key is gone", || other.request("EXISTS k") == ":0");
        assert_eq!(client.request(TRANSACTION), "+OK");
        assert_eq!([client.read_line(), client.read_line()], ["+QUEUED", "*-1"], "{lines}");
    }
    client.assert_reply("WATCH k", "+OK\r\n");
    native.put("k", "1").wait().unwrap();
    native.delete("k").wait().unwrap();
    client.assert_reply(TRANSACTION, ABORTED);
    other.assert_reply("EXISTS {k}done", ":0\r\n");

    // These keys are in the shard of the watched one, and outnumber its groups of keys.
    client.assert_reply("WATCH k", "+OK\r\n");
    native.delete_many((0..8000).map(|at| format!("{{k}}{at}"))).wait().unwrap();
    other.assert_reply("DEL k", ":0\r\n");
    client.assert_reply(TRANSACTION, COMMITTED);
}

#[test]
#[ignore = "run by .ci/slow"]
fn watch_sees_a_key_that_comes_and_goes_during_the_exec() {
    let cluster = Cluster::shared();
    let proxy = cluster.proxy_for_new_keyspace("during-exec", &[]);
    let [mut writer, mut connection] = [(); 2].map(|()| proxy.connect_library());
    let mut change = redis::pipe();
    change.atomic().set("k", 1).incr("{k}count", 1).del("k");
    for _ in 0..100 {
        let mut watch = redis::pipe();
        let (before,): (Option<u32>,) =
            watch.cmd("WATCH").arg("k").ignore().get("{k}count").query(&mut connection).unwrap();
        std::thread::scope(|scope| {
            scope.spawn(|| change.exec(&mut writer).unwrap());
            let during: Option<(Option<u32>,)> = redis::pipe().atomic().get("{k}count").query(&mut connection).unwrap();
            assert!(during.is_none_or(|(count,)| count == before), "{before:?} became {during:?}");
        });
    }
}
