//! Tests of the test cluster: faults, misuse, its effects on the process, and the client's examples.

mod access;
mod admin;
mod contention;
mod examples;
mod process;
mod transactions;

use ringkv::blocking::Client;
use ringkv_testbed::TIMEOUT;
use ringkv_testing::{Error, NodeId, Resolve, TestCluster};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// Returns a client whose calls outlast any election on a slow machine.
fn patient_client(cluster: &TestCluster) -> Client {
    cluster.builder().connect_timeout(TIMEOUT).call_timeout(TIMEOUT).connect_blocking().expect("the cluster serves")
}

#[track_caller]
fn assert_fails<T: std::fmt::Debug>(result: Result<T, Error>, expected: &str) {
    let message = format!("{:?}", result.expect_err("the call must fail"));
    assert!(message.contains(expected), "{message}");
}

#[test]
fn acknowledged_writes_survive_kills_stops_and_restarts() {
    let cluster = TestCluster::start(3).unwrap();
    let client = patient_client(&cluster);
    let is_done = AtomicBool::new(false);
    let counted = std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            let mut counted = 0;
            while counted == 0 || !is_done.load(Ordering::Relaxed) {
                counted += 1;
                assert_eq!(client.increment("count", 1).wait(), Ok(counted));
                std::thread::sleep(Duration::from_millis(10));
            }
            counted
        });
        let faults = scope.spawn(|| {
            let leader = cluster.leader("count").unwrap();
            cluster.kill(leader).unwrap();
            assert!(!cluster.is_running(leader));
            let successor = cluster.leader("count").unwrap();
            assert_ne!(successor, leader);
            cluster.wait_until_healthy().unwrap();
            cluster.create_eventual_keyspace("likes", Resolve::Counter).unwrap();

            cluster.stop(successor).unwrap();
            assert_fails(cluster.wait_until_healthy(), "needs 2 of its 3 replicas, but has 1; `restart`");
            assert_fails(cluster.leader("count"), "needs 2 of its 3 replicas");
            assert_fails(cluster.create_keyspace("late"), "needs 2 of its 3 replicas");
            [leader, successor].into_iter().try_for_each(|node| cluster.restart(node)).unwrap();
            cluster.wait_until_healthy().unwrap();
        });
        let faults = faults.join();
        is_done.store(true, Ordering::Relaxed);
        faults.unwrap();
        writer.join().unwrap()
    });

    cluster.nodes().into_iter().try_for_each(|node| cluster.kill(node)).unwrap();
    cluster.nodes().into_iter().try_for_each(|node| cluster.restart(node)).unwrap();
    cluster.wait_until_healthy().unwrap();
    assert_eq!(client.increment("count", 0).wait(), Ok(counted));
    assert_eq!(client.counter("likes").wait().unwrap().get("post").wait(), Ok(0));
}

#[test]
fn one_node_keeps_a_value_of_the_maximum_size_and_explains_misuse() {
    assert_fails(TestCluster::start(0), "1 to 12 nodes, not 0");
    assert_fails(TestCluster::start(usize::MAX), "1 to 12 nodes");
    let cluster = TestCluster::start(1).unwrap();
    let node = NodeId(1);
    assert_fails(cluster.stop(NodeId(0)), "has no node 0; its IDs are 1 to 1");
    assert_fails(cluster.restart(NodeId(2)), "has no node 2");
    assert_fails(cluster.create_keyspace("default"), "exists already");
    assert_fails(cluster.create_keyspace("a b"), "invalid keyspace name");
    assert_fails(cluster.leader_in("users", "key"), "does not exist");
    cluster.create_eventual_keyspace("tags", Resolve::Set).unwrap();
    assert_fails(cluster.leader_in("tags", "key"), "is eventual");
    assert_eq!(cluster.leader("").unwrap(), node);

    let client = patient_client(&cluster);
    let value = vec![7; 16 << 20];
    client.put("large", value.clone()).wait().unwrap();
    cluster.kill(node).unwrap();
    assert_fails(cluster.stop(node), "node n1 is stopped already");
    assert_fails(cluster.blocking_client(), "no node is running");
    assert_fails(cluster.wait_until_healthy(), "no node is running");
    cluster.restart(node).unwrap();
    // The second call restarts a running node.
    cluster.restart(node).unwrap();
    assert!(client.get("large").wait().unwrap().is_some_and(|found| *found == *value));
}
