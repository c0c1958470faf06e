//! Commands that read before they commit make progress beside writers that do not use the proxy.

use crate::harness::cluster::Cluster;
use crate::harness::command;
use ringkv_testbed::{TIMEOUT, wait_until};
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

#[test]
#[ignore = "run by .ci/slow"]
fn slow_script_and_large_read_succeed_beside_a_stream_of_puts() {
    let cluster = Cluster::shared();
    let proxy = cluster.proxy_for_new_keyspace("contention", &[]);
    let writer = cluster.client().keyspace("contention").wait().unwrap();
    let mut client = proxy.connect();
    let keys = &Vec::from_iter((0..5_000).map(|n| format!("row{n}")));
    let batches = &AtomicUsize::new(0);
    std::thread::scope(|scope| {
        let commands = scope.spawn(move || {
            wait_until("the puts have begun", || batches.load(SeqCst) > 0);
            let script = "redis.call('get', KEYS[1]) for _ = 1, 1e7 do end return redis.call('set', KEYS[2], 1)";
            for target in ["row0", "other"] {
                client.send(command(&["EVAL", script, "2", "row0", target]).as_bytes());
                assert_eq!(client.read_line(), "+OK");
            }
            let exists = Vec::from_iter(["EXISTS"].into_iter().chain(keys.iter().map(String::as_str)));
            client.send(command(&exists).as_bytes());
            assert_eq!(client.read_line(), ":16");
        });
        while !commands.is_finished() {
            writer.put_many(keys[..16].iter().map(|key| (key.clone(), "new"))).timeout(TIMEOUT).wait().unwrap();
            batches.fetch_add(1, SeqCst);
        }
    });
}
