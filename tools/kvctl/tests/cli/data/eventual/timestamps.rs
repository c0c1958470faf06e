//! A last-writer-wins put takes its time neither from its last attempt, nor from another key.

use std::time::Duration;

use ringkv::eventual::Resolve;
use ringkv_testbed::{libfaketime, wait_until};

use crate::harness::Cluster;

#[test]
fn puts_whose_replies_are_lost_do_not_undo_the_deletes_of_another_client() {
    let (cluster, relays, _runtime) = Cluster::relayed(true);
    cluster.client().create_keyspace("cache").eventual(Resolve::Lww).wait().unwrap();
    let seeds = [cluster.node(1).relay.unwrap()];
    let mut round = 0;
    wait_until("the deletes have come before the retries", || {
        round += 1;
        let keys = Vec::from_iter((0..16).map(|n| format!("{round}/{n}")));
        let builder = ringkv::Client::builder().seeds(seeds).call_timeout(ringkv_testbed::TIMEOUT);
        // The deletes must fit into one attempt, so a slow machine gets a longer one in each round.
        let writer = builder.attempt_timeout(Duration::from_secs(2 * round)).connect_blocking().unwrap();
        // The reads open the connection that the puts will use.
        let writer = writer.lww("cache").wait().unwrap().via(1);
        keys.iter().for_each(|key| assert_eq!(writer.get(key.clone()).wait(), Ok(None)));
        relays.drop_replies();
        let deleter = cluster.client().lww("cache").wait().unwrap();
        let has_overlapped = std::thread::scope(|scope| {
            let writer = &writer;
            let puts = Vec::from_iter(keys.iter().map(|key| scope.spawn(move || writer.put(key.clone(), "v").wait())));
            for key in &keys {
                wait_until("the put is visible", || deleter.get(key.clone()).wait().unwrap().is_some());
                deleter.delete(key.clone()).wait().unwrap();
            }
            let has_overlapped = puts.iter().any(|put| !put.is_finished());
            puts.into_iter().for_each(|put| _ = put.join().unwrap().unwrap());
            has_overlapped
        });
        keys.iter().for_each(|key| assert_eq!(deleter.r(3).get(key.clone()).wait(), Ok(None), "{key}"));
        has_overlapped
    });
}

#[test]
fn delete_under_a_wrong_clock_makes_no_put_of_another_key_lose() {
    let Some(library) = libfaketime() else { return };
    let mut cluster = Cluster::founded(3, "--shards 1");
    cluster.ok("keyspace create cache --mode eventual --resolve lww --shards 1");
    let cache = cluster.client().lww("cache").wait().unwrap();
    cache.w(3).put("deleted", "v").wait().unwrap();
    (1..=3).for_each(|node| _ = cluster.stop(node));

    // Each write goes to the only running node, so only the timestamps order the writes. The node would ignore a clock
    // that is 10 minutes ahead.
    let preload = format!("LD_PRELOAD={library}");
    cluster.start_under(&[&preload, "FAKETIME=+8m", "FAKETIME_DONT_FAKE_MONOTONIC=1"], 1, &[]);
    cache.w(1).delete("deleted").wait().unwrap();
    cluster.stop(1);
    for (node, value) in [(1, "older"), (2, "newer")] {
        cluster.start(node);
        cache.w(1).put("other", value).wait().unwrap();
        cluster.stop(node);
    }
    (1..=3).for_each(|node| cluster.start(node));
    assert_eq!(ringkv_testbed::eventually(|| cache.r(3).get("other").wait()).unwrap(), "newer");
}
