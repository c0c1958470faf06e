//! Counters, TTLs and locks across the death of a leader and a restart of all nodes.

use ringkv::internal::ClientExt;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use ringkv::blocking::Client;
use ringkv_testbed::{eventually, wait_until};
use ringkv_wire::store_status::Role;

use super::HOUR;
use crate::harness::Cluster;

/// The only shard of the keyspace `tag`.
const SHARD: &str = "s2.0";

/// Returns the number of the node that leads [`SHARD`].
fn leader(cluster: &Cluster, client: &Client) -> u32 {
    let map = client.map().wait().unwrap();
    let leads = |node: &&ringkv_wire::ring::topology::NodeInfo| {
        let status = ringkv_admin::parse_status(
            &client.store_status(ringkv_wire::ids::StoreId::new(node.id.0, 0)).wait().unwrap(),
        )
        .unwrap();
        status.shard(SHARD.parse().unwrap()).is_some_and(|shard| shard.role == Role::Leader)
    };
    let found = eventually(|| map.nodes.iter().find(leads).ok_or("the shard has no leader"));
    (1..=3).find(|&node| cluster.address(node) == found.address.to_string()).unwrap()
}

pub fn increments_and_ttls_survive_a_failover_and_a_restart(cluster: &mut Cluster) {
    let client = cluster.client_builder().keyspace("tag").connect_blocking().unwrap();
    let lock = client.lock("lock", HOUR).wait().unwrap();
    client.put("in a table", "1").ttl(HOUR).wait().unwrap();
    cluster.wait("compact", 0, |_| true);
    client.put("in the log", "1").ttl(HOUR).wait().unwrap();
    let check_ttls = |short: &str| {
        wait_until("the short TTL ends", || client.get(short).wait().unwrap().is_none());
        // The end of the short TTL proves that the log time has advanced.
        for key in ["in a table", "in the log"] {
            let ttl = client.ttl(key).wait().unwrap().remaining().unwrap();
            assert!(HOUR / 2 < ttl && ttl < HOUR, "{key}: {ttl:?}");
        }
    };

    let sums = Mutex::new(Vec::new());
    let is_done = AtomicBool::new(false);
    let victim = leader(cluster, &client);
    let count = || sums.lock().unwrap().len();
    std::thread::scope(|scope| {
        let increment_until_done = || {
            while !is_done.load(Ordering::Relaxed) {
                let sum = client.increment("counter", 1).wait().unwrap();
                sums.lock().unwrap().push(sum);
            }
        };
        let _stop = SetOnDrop(&is_done);
        (0..8).for_each(|_| drop(scope.spawn(increment_until_done)));
        wait_until("increments succeed", || count() > 50);
        client.put("short 1", "1").ttl(Duration::from_millis(500)).wait().unwrap();
        cluster.kill(victim);
        let before = count();
        wait_until("increments succeed again", || count() > before + 50);
    });
    let mut sums = sums.into_inner().unwrap();
    sums.sort_unstable();
    let total = sums.len() as i64;
    assert!(sums.into_iter().eq(1..=total), "an increment was lost or repeated");
    check_ttls("short 1");

    client.put("short 2", "1").ttl(Duration::from_millis(500)).wait().unwrap();
    (1..=3).filter(|&node| node != victim).for_each(|node| cluster.kill(node));
    (1..=3).for_each(|node| cluster.start(node));
    check_ttls("short 2");
    assert_eq!(client.increment("counter", 0).wait(), Ok(total));
    assert_eq!(lock.release().wait(), Ok(()));
}

/// Stops the callers even if the test panics.
struct SetOnDrop<'a>(&'a AtomicBool);

impl Drop for SetOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}
