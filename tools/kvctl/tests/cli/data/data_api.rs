//! Commands, TTLs and locks, through both clients and kvctl. The checks share one cluster, which saves CPU time.

mod cli;
mod commands;
mod eventual;
mod failover;
mod locks;

use std::time::Duration;

use ringkv_testbed::{block_on, wait_until};

use crate::harness::{Cluster, column, table_bytes};

/// A TTL that no test outlasts.
const HOUR: Duration = Duration::from_secs(3600);
/// A TTL whose end a test waits for.
const MOMENT: Duration = Duration::from_millis(50);

#[test]
#[ignore = "run by .ci/slow"]
fn commands_ttls_and_locks_work_on_three_nodes() {
    let mut cluster = Cluster::founded(3, "");
    // These keyspaces share a pool with a single shard.
    for (name, routing) in [("tag", "hash-tag"), ("prefix", "prefix:/"), ("whole", "whole")] {
        cluster.ok(&format!("keyspace create {name} --shards 1 --routing {routing}"));
    }
    block_on(async {
        let client = cluster.client_builder().connect().await.unwrap();
        commands::concurrent_increments_are_exact_and_share_entries(&client).await;
        commands::concurrent_updates_lose_no_write(&client).await;
        locks::holders_exclude_each_other(&client).await;
        locks::dropped_and_cancelled_locks_are_released(&client).await;
    });
    let client = cluster.client();
    commands::conditions_compare_versions(&client);
    commands::bad_input_gets_a_typed_error_and_writes_nothing(&client);
    commands::commands_take_any_keys_and_related_ones_share_a_version(&client);
    commands::ttl_and_append_work_for_values_of_any_size(&client);
    locks::blocking_lock_is_renewed_released_and_lost(&client);
    eventual::handles_offer_the_calls_of_their_type(&client);
    eventual::calls_of_another_mode_or_type_are_refused(&client);
    block_on(async {
        let client = cluster.client_builder().connect().await.unwrap();
        eventual::concurrent_writes_of_one_client_keep_their_order(&client).await;
    });
    cli::key_commands_report_their_outcome(&cluster);
    cli::atomic_applies_all_steps_or_none(&cluster);
    cli::lock_runs_a_program(&cluster, &client);
    cli::lock_is_renewed_and_its_loss_stops_the_program(&cluster, &client);
    failover::increments_and_ttls_survive_a_failover_and_a_restart(&mut cluster);
}

/// Starts one node whose tables hold 4 MB of values, which have just expired.
fn node_with_expired_tables() -> Cluster {
    let cluster = Cluster::founded(1, "--replicas 1");
    let client = cluster.client();
    client.put("lasting", "1").wait().unwrap();
    // On a slow machine the values may expire before they are flushed, so each try has a longer TTL.
    let mut ttl = Duration::from_secs(1);
    wait_until("the tables hold the values", || {
        ttl *= 2;
        let value = || std::iter::repeat_with(rand::random::<[u8; 32]>).take(1_250).flatten().collect::<Vec<u8>>();
        let pairs: Vec<_> = (0..100).map(|key| (format!("{{expiring}}{key}"), value())).collect();
        client.put_many(pairs).ttl(ttl).wait().expect("put");
        cluster.ok("compact");
        table_bytes(&cluster.data_dir(1)) > 3_000_000
    });
    // A read of an expired key would advance the log time for the store.
    std::thread::sleep(ttl);
    cluster
}

#[test]
fn compact_frees_expired_values() {
    let cluster = node_with_expired_tables();
    cluster.ok("compact");
    // The status shows the effect at once, whereas the files are deleted in the background.
    let shards = cluster.run("status --json").json()["stores"][0]["shards"].clone();
    let sizes: Vec<u64> = column(&shards, "table_bytes").iter().map(|bytes| bytes.as_u64().unwrap()).collect();
    assert!(!sizes.is_empty() && sizes.iter().sum::<u64>() < 200_000, "{sizes:?}");
    wait_until("the tables are deleted", || table_bytes(&cluster.data_dir(1)) < 200_000);
    assert_eq!(cluster.ok("get lasting"), "1");
}

#[test]
#[ignore = "run by .ci/long processes"]
fn idle_store_frees_expired_values() {
    let cluster = node_with_expired_tables();
    wait_until("the tables are deleted", || table_bytes(&cluster.data_dir(1)) < 200_000);
    assert_eq!(cluster.ok("get lasting"), "1");
}

#[test]
fn increment_whose_reply_is_lost_is_retried_and_applied_once() {
    let (cluster, relays, _runtime) = Cluster::relayed(true);
    let seeds = [cluster.node(1).relay.unwrap()];
    let builder = ringkv::Client::builder().seeds(seeds).call_timeout(ringkv_testbed::TIMEOUT);
    let client = builder.connect_blocking().unwrap();
    // The first call opens the connection that the second will use.
    assert_eq!(client.increment("visits", 1).wait(), Ok(1));
    let lost_before = client.stats().wait().unwrap().lost;
    relays.drop_replies();
    assert_eq!(client.increment("visits", 1).wait(), Ok(2));
    assert!(client.stats().wait().unwrap().lost > lost_before, "no reply was lost");
    assert_eq!(client.increment("visits", 1).wait(), Ok(3));
}
