//! Tests reads that wait for the expiry of a key.

use crate::harness::{CALL_MS, MS, Setup};
use futures_util::future::join;
use kvsim::world::cluster::KEYSPACE;
use ringkv_session::{Call, Command, Completion};

/// The entry that expires the first value is the second put. That put's own TTL runs out while the disks hang.
#[test]
fn read_does_not_return_a_key_that_expired_while_its_entry_waited_for_the_disks() {
    let harness = Setup::static_map().start();
    // The first entries of the group would expire the first value too.
    harness.sleep(500);
    let put = || {
        let command = Command::Put { keyspace: KEYSPACE, key: "lease".into(), value: "holder".into() };
        Call { ttl_ms: Some(5), timeout_ms: Some(CALL_MS), ..Call::new(command) }
    };
    let client = harness.caller.client.clone();
    let cluster = harness.cluster.clone();
    let (written, read) = harness.run(async move {
        let exec = &cluster.exec;
        // The first read of a connection would wait for a ReadIndex round instead.
        client.call(Command::Get { keyspace: KEYSPACE, key: "lease".into() }, CALL_MS, None).await;
        client.submit(put()).await;
        exec.sleep(10 * MS).await;
        cluster.nodes.iter().for_each(|node| node.latency.hang_until(exec.now_ns() + 150 * MS));
        let get = async {
            exec.sleep(100 * MS).await;
            client.call(Command::Get { keyspace: KEYSPACE, key: "lease".into() }, CALL_MS, None).await
        };
        join(client.submit(put()), get).await
    });
    std::assert_matches!(written, Completion::Write(Ok(_)));
    std::assert_matches!(read, Completion::Get(Ok(None)));
    assert_eq!(harness.cluster.running_counter("reads_awaiting_expiry"), 2);
}
