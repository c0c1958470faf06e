//! A new keyspace works from its first put, or its creation is refused.

use crate::harness::{Harness, Setup};
use crate::lasting::disk_space::{fill_disks, setup};
use kvsim::workload::eventual::create_keyspace;
use ringkv_session::{Command as Call, Completion};
use ringkv_wire::eventual::Resolve;
use ringkv_wire::ids::ShardId;
use ringkv_wire::msg::admin::Command;
use ringkv_wire::ring::hash::Routing;

fn create(name: &str, replicas: u8, shards: u32) -> Command {
    let replicas = Some(replicas);
    let shards = Some(shards);
    let name = name.into();
    Command::CreateKeyspace { name, routing: Routing::Whole, replicas, shards, watch_ms: None, eventual: None }
}

#[track_caller]
fn assert_works(harness: &Harness, name: &str) {
    harness.refresh_map(&harness.caller);
    let keyspace = harness.cluster.map().keyspace(name).expect("the keyspace must exist").id;
    let pairs = (0..40).map(|n| (format!("k{n}").into(), "value".into())).collect();
    let client = harness.caller.client.clone();
    let completion = harness.run(async move { client.call(Call::PutMany { keyspace, pairs }, 5_000, None).await });
    assert!(matches!(&completion, Completion::WriteMany(all) if all.iter().all(Result::is_ok)), "{completion:?}");
}

#[test]
fn broken_pool_is_refused_with_a_remedy_that_works() {
    let harness = Setup::default().start();
    harness.admin(create("first", 1, 4));
    harness.admin(create_keyspace("cache", Resolve::Lww, 1, 4));
    harness.cluster.kill(2, true);
    for command in [create("second", 1, 4), create_keyspace("second", Resolve::Lww, 1, 4)] {
        let reason = harness.try_admin(command).unwrap_err();
        assert!(reason.contains("n3 (node3) is down") && reason.contains("--shards"), "{reason}");
    }
    harness.admin(create("second", 1, 8));
    assert_works(&harness, "second");
}

#[test]
fn new_pools_work_just_after_any_node_of_three_has_stopped() {
    for offset in 0..3 {
        let harness = Setup::default().start();
        let n = (harness.leader(ShardId::META) + offset) % 3;
        harness.cluster.kill(n, true);
        for replicas in 1..=3 {
            let name = format!("copies{replicas}");
            harness.admin(create(&name, replicas, 4));
            assert_works(&harness, &name);
        }
        harness.cluster.start(n);
        harness.verify();
    }
}

#[test]
#[ignore = "run by .ci/slow"]
fn full_cluster_refuses_new_keyspaces() {
    let (harness, _) = fill_disks(setup());
    for command in [create("a", 3, 16), create("a", 3, 2), create_keyspace("a", Resolve::Lww, 3, 2)] {
        let reason = harness.try_admin(command).unwrap_err();
        assert!(reason.contains("full disk"), "{reason}");
    }
}
