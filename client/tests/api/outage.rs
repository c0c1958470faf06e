//! Watches and locks that run through an outage of the cluster.

use crate::{HOUR, TestResult};
use ringkv::Advice;
use ringkv_testing::{NodeId, TestCluster};
use std::time::Duration;

const CALL_TIMEOUT: Duration = Duration::from_millis(300);

#[tokio::test]
async fn watch_goes_on_after_an_outage_and_tells_that_it_is_behind() -> TestResult {
    let cluster = TestCluster::start(1)?;
    let patient = cluster.client().await?;
    patient.set_watch_retention("default", HOUR).await?;
    let cursor = patient.watch("job/").await?.cursor();
    let hasty = cluster.builder().call_timeout(CALL_TIMEOUT).connect().await?;
    let mut watch = hasty.watch("job/").resume(&cursor).await?;
    let mut stream = hasty.typed::<u32>().watch("job/").resume(&cursor).await?;

    cluster.kill(NodeId(1))?;
    assert_eq!(watch.next_batch().await?.events, []);
    assert!(watch.is_behind());
    assert!(tokio::time::timeout(4 * CALL_TIMEOUT, stream.next()).await.is_err(), "the stream has ended");

    cluster.restart(NodeId(1))?;
    patient.put("job/1", 7).timeout(HOUR).await?;
    let mut keys = Vec::new();
    while keys.is_empty() || watch.is_behind() {
        keys.extend(watch.next_batch().await?.events.into_iter().map(|event| event.key));
    }
    assert_eq!(keys, ["job/1"]);
    assert_eq!(stream.next().await.ok_or("the stream has ended")??.value, Some(7));
    Ok(())
}

#[test]
fn watch_of_a_replaced_cluster_ends() -> TestResult {
    let cluster = TestCluster::start(1)?;
    let patient = cluster.blocking_client()?;
    patient.set_watch_retention("default", HOUR).wait()?;
    let cursor = patient.watch("job/").wait()?.cursor();
    let hasty = cluster.builder().call_timeout(CALL_TIMEOUT).connect_blocking()?;
    let watch = hasty.watch("job/").resume(&cursor).wait()?;

    cluster.kill(NodeId(1))?;
    std::fs::remove_dir_all(cluster.data_dir(NodeId(1))?)?;
    cluster.restart(NodeId(1))?;
    let advices = Vec::from_iter(watch.take(10).map(|item| item.map_err(|error| error.advice())));
    assert_eq!(advices, [Err(Advice::Reconnect)]);
    Ok(())
}

#[tokio::test]
#[ignore = "run by .ci/slow"]
async fn endless_wait_for_a_lock_outlasts_an_outage_but_not_its_cluster() -> TestResult {
    let cluster = TestCluster::start(1)?;
    let kv = cluster.client().await?;
    cluster.kill(NodeId(1))?;
    let mut waiting = kv.lock("leader", HOUR).timeout(Duration::MAX);
    assert!(tokio::time::timeout(Duration::from_secs(12), &mut waiting).await.is_err(), "the wait has ended");

    std::fs::remove_dir_all(cluster.data_dir(NodeId(1))?)?;
    cluster.restart(NodeId(1))?;
    let error = tokio::time::timeout(Duration::from_secs(45), waiting).await?.unwrap_err();
    assert_eq!(error.advice(), Advice::Reconnect);
    Ok(())
}
