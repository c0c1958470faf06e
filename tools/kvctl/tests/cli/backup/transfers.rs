//! Backups beside transactions across shards.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::time::Duration;

use ringkv::KeyRange;
use ringkv_testbed::wait_until;

use super::location::Location;
use crate::harness::Cluster;

const CLIENTS: u64 = 16;
const ACCOUNTS: u32 = 100;

/// Creates `count` backups with `delay_ms` between the nodes, and restores each one.
fn back_up_beside_transfers(delay_ms: u64, count: usize) {
    let (cluster, relays, runtime) = Cluster::relayed(false);
    let target = Cluster::founded(1, "--shards 1");
    let location = Location::under(cluster.dir());
    relays.set_delay(Duration::from_millis(delay_ms));
    let transfers = Arc::new(AtomicU64::new(0));
    for _ in 0..CLIENTS {
        let client = runtime.block_on(cluster.client_builder().connect()).unwrap();
        let transfers = transfers.clone();
        runtime.spawn(async move {
            loop {
                let [from, to] = [(); 2].map(|()| rand::random_range(0..ACCOUNTS).to_string());
                client.atomic().increment(from, -1).increment(to, 1).await.unwrap();
                transfers.fetch_add(1, SeqCst);
            }
        });
    }
    for _ in 0..count {
        let before = transfers.load(SeqCst);
        wait_until("the transfers go on", || transfers.load(SeqCst) > before + 2 * CLIENTS);
        assert_eq!(location.json(&cluster, "create")["level"], "snapshot");
        location.json(&target, "restore --keyspace default --as restored");
        let rows = target.client().keyspace("restored").wait().unwrap().scan(KeyRange::all());
        let balances = Vec::from_iter(rows.map(|row| String::from_utf8(row.unwrap().value.into()).unwrap()));
        assert!(balances.iter().any(|balance| balance != "0"));
        assert_eq!(balances.iter().map(|balance| balance.parse::<i64>().unwrap()).sum::<i64>(), 0);
        target.ok("keyspace drop restored --yes");
    }
}

#[test]
#[ignore = "run by .ci/slow"]
fn backup_of_a_slow_cluster_gets_its_snapshot() {
    back_up_beside_transfers(100, 1);
}

#[test]
#[ignore = "run by .ci/long backups"]
fn ten_backups_in_a_row_get_their_snapshots() {
    for delay_ms in [2, 100] {
        back_up_beside_transfers(delay_ms, 10);
    }
}

#[test]
fn backup_that_may_have_torn_a_transaction_does_not_count_as_a_good_one() {
    let cluster = Cluster::founded(1, "--shards 2");
    let location = Location::under(cluster.dir());
    let is_recorded = || !cluster.run("doctor --json").stdout.contains("has no backup");
    assert_eq!(location.exits(&cluster, "create --no-snapshot", 8)["state"], "degraded");
    assert!(!is_recorded());
    let good = location.json(&cluster, "create");
    assert!(is_recorded());
    location.exits(&cluster, "create --no-snapshot", 8);
    assert_eq!(location.json(&cluster, "prune --keep 1")["kept"][0], good["id"]);
}
