//! Tests of `ringkv-admin` against real nodes.

use ringkv_admin::doctor::Check;
use ringkv_admin::health::{Cause, Verdict};
use ringkv_admin::stop::Danger;
use ringkv_admin::wait::{Compaction, CompactionState, Split, SplitTarget, Wait};
use ringkv_admin::{Admin, AdminError, Credential, KeyspaceOptions, NodeId, StoreId, WaitError};
use ringkv_testbed::TIMEOUT;
use ringkv_testing::{Resolve, TestCluster};
use ringkv_wire::access::{Grant, Right, Token};
use ringkv_wire::msg::admin::Command;
use std::time::Duration;

const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

/// Runs `test` as a task, which also proves that the futures of the library are `Send`.
async fn spawn(test: impl Future<Output = ()> + Send + 'static) {
    tokio::spawn(test).await.expect("the test passes");
}

#[tokio::test]
#[ignore = "run by .ci/slow"]
async fn health_can_stop_and_outcomes_follow_the_loss_of_nodes() {
    spawn(async {
        let cluster = TestCluster::start(3).unwrap();
        let [first, second, third] = NODES;
        let mut admin = cluster.admin().await.unwrap();
        let survey = admin.wait_until_can_stop(&[first], TIMEOUT).await.unwrap();
        assert!(survey.can_stop(&[first, second]).unwrap().risks.iter().any(|risk| risk.danger == Danger::NoMajority));
        assert!(matches!(survey.can_stop(&[NodeId(9)]), Err(AdminError::Refused(_))));

        // The handle outlasts its only seed.
        cluster.kill(first).unwrap();
        let survey = admin.wait_until_can_stop(&[first], TIMEOUT).await.unwrap();
        assert_eq!(survey.health.verdict(), Verdict::Degraded);
        assert_eq!(survey.health.problems[&Cause::NoAnswer].stores, [StoreId::new(1, 0)].into());
        assert!(!survey.can_stop(&[second]).unwrap().is_yes());
        let late = admin.wait_until_healthy(Duration::ZERO).await.unwrap_err();
        assert!(matches!(&late, WaitError::TimedOut(state) if state.contains("no answer (n1/0)")), "{late}");
        assert!(admin.diagnose().await.unwrap().findings.all.iter().any(|found| found.check == Check::Reachability));
        admin.create_keyspace("orders", KeyspaceOptions::default()).await.unwrap();

        let mut hasty =
            Admin::builder().seeds(cluster.seeds()).timeout(Duration::from_secs(4)).connect().await.unwrap();
        cluster.kill(second).unwrap();
        assert!(hasty.drop_keyspace("orders").await.unwrap_err().may_be_applied());
        cluster.kill(third).unwrap();
        assert!(!hasty.drop_keyspace("orders").await.unwrap_err().may_be_applied());
        NODES.into_iter().for_each(|node| cluster.restart(node).unwrap());
        admin.wait_until_healthy(TIMEOUT).await.unwrap();
    })
    .await;
}

#[tokio::test]
async fn keyspaces_change_and_a_node_is_drained_and_removed() {
    spawn(async {
        let cluster = TestCluster::start(4).unwrap();
        cluster.create_eventual_keyspace("likes", Resolve::Counter).unwrap();
        let mut admin = cluster.admin().await.unwrap();
        let options = KeyspaceOptions { replicas: Some(1), shards: Some(1), ..KeyspaceOptions::default() };
        admin.create_keyspace("cache", options).await.unwrap();
        assert!(matches!(admin.create_keyspace("cache", options).await, Err(AdminError::Refused(_))));
        admin.set_replicas("cache", 2).await.unwrap();
        admin.wait_until_at_rest(TIMEOUT).await.unwrap();
        assert_eq!(admin.map.shard_of(admin.map.keyspace("cache").unwrap().id, b"k").unwrap().replicas.len(), 2);
        admin.drop_keyspace("cache").await.unwrap();
        assert_eq!(admin.map.keyspace("cache"), None);

        let node = admin.node("n4").unwrap().id;
        let mut compaction = Compaction::new(&admin, &[node]).unwrap();
        assert_eq!(Wait::new(TIMEOUT).run(&mut compaction).await, Ok(true));
        assert_eq!(Vec::from_iter(compaction.nodes().iter().map(|it| it.state)), [CompactionState::Done]);

        let not_draining = admin.wait_until_removable(node, TIMEOUT).await;
        assert!(matches!(not_draining, Err(WaitError::Failed(AdminError::Refused(_)))));
        admin.drain(node).await.unwrap();
        admin.wait_until_removable(node, TIMEOUT).await.unwrap();
        admin.remove(node).await.unwrap();
        assert!(admin.map.is_removed(node));
    })
    .await;
}

#[tokio::test]
async fn a_wait_ends_if_the_credential_lacks_a_right() {
    let cluster = TestCluster::start_secured(1).unwrap();
    let connect = async |name: &str, grant: Grant| {
        let token = Token::generate(rand::random());
        let create = Command::CreateToken {
            name: name.to_owned(),
            hash: token.hash(),
            grants: vec![grant],
            ttl_ms: None,
            joins: None,
            origin: None,
        };
        cluster.admin().await.unwrap().apply(create).await.unwrap();
        let credential = Credential::new(cluster.credential().unwrap().pins().to_vec(), token.to_bytes());
        Admin::builder().seeds(cluster.seeds()).credential(credential).timeout(TIMEOUT).connect().await.unwrap()
    };
    let mut reader = connect("reader", Grant::keyspace(Right::Read, "default")).await;
    let mut monitor = connect("monitor", Grant::cluster(Right::Monitor)).await;
    let target = SplitTarget::pool(&monitor.map, "default", None).unwrap();
    for result in [
        reader.wait_until_healthy(TIMEOUT).await.map(drop),
        reader.wait_until_at_rest(TIMEOUT).await,
        Wait::new(TIMEOUT).run(&mut Split::new(&mut monitor, &target)).await,
    ] {
        std::assert_matches!(result, Err(WaitError::Failed(AdminError::Denied(_))));
    }
}
