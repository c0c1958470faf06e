//! Each call ends at its timeout, and thus before a concurrent get with a longer one.

use crate::{HOUR, TestResult, kind};
use ringkv::{Advice, Change, Client, ErrorKind, Result};
use ringkv_testing::{NodeId, TestCluster};
use std::time::Duration;

const SHORT: Duration = Duration::from_millis(30);
/// It is below the attempt timeout.
const LONG: Duration = Duration::from_millis(900);

async fn assert_ends_first<T>(kv: &Client, name: &str, call: impl Future<Output = Result<T>>) {
    let advice = tokio::select! {
        biased;
        result = call => result.err().map(|error| error.advice()),
        _ = kv.get("timer").timeout(LONG) => None,
    };
    assert_eq!(advice, Some(Advice::Retry), "{name}");
}

#[tokio::test]
async fn calls_keep_their_deadline_in_an_outage() -> TestResult {
    let cluster = TestCluster::start(1)?;
    let kv = &cluster.client().await?;
    kv.set_watch_retention("default", HOUR).await?;
    cluster.kill(NodeId(1))?;
    assert_ends_first(kv, "lock", kv.lock("k", HOUR).timeout(SHORT)).await;
    assert_ends_first(kv, "try_lock", kv.try_lock("k", HOUR).timeout(SHORT)).await;
    assert_ends_first(kv, "update", kv.update("k", |_| Ok(Change::Put(1))).timeout(SHORT)).await;
    let many_reads = kv.transact(async |tx| {
        for key in 0..100 {
            let _ignored = tx.get(key).timeout(HOUR).await;
        }
        tx.put("k", 1);
        Ok(())
    });
    assert_ends_first(kv, "reads", many_reads.timeout(SHORT)).await;
    let hanging = kv.transact(async |_| Ok(std::future::pending::<u8>().await));
    assert_ends_first(kv, "closure", hanging.timeout(SHORT)).await;
    assert_ends_first(kv, "count", kv.scan("k").count().timeout(SHORT)).await;
    assert_ends_first(kv, "delete_range", kv.delete_range("k").timeout(SHORT)).await;
    assert_ends_first(kv, "snapshot", kv.snapshot().timeout(SHORT)).await;
    assert_ends_first(kv, "watch", kv.watch("k").timeout(SHORT)).await;
    Ok(())
}

#[tokio::test]
async fn start_of_a_watch_keeps_the_timeout_of_the_builder() -> TestResult {
    let cluster = TestCluster::start(1)?;
    let patient = cluster.client().await?;
    patient.set_watch_retention("default", HOUR).await?;
    let kv = &cluster.builder().connect_timeout(HOUR).call_timeout(8 * SHORT).connect().await?;
    cluster.kill(NodeId(1))?;
    assert_ends_first(kv, "watch", kv.watch("k")).await;
    Ok(())
}

#[test]
fn blocking_calls_clean_up_in_the_background() -> TestResult {
    let cluster = TestCluster::start(1)?;
    let kv = cluster.blocking_client()?;
    let held = kv.lock("held", HOUR).wait()?;
    cluster.kill(NodeId(1))?;
    std::thread::scope(|scope| {
        // A drop by the application blocks for 2 s, and these are two drops.
        let timer = scope.spawn(|| kv.get("timer").timeout(3 * LONG).wait());
        assert_eq!(kind(kv.lock("k", HOUR).timeout(SHORT).wait()), Some(ErrorKind::Timeout));
        assert_eq!(kind(held.release().timeout(SHORT).wait()), Some(ErrorKind::Timeout));
        assert!(!timer.is_finished());
    });
    Ok(())
}

#[test]
fn closure_that_outlasts_the_timeout_writes_nothing() -> TestResult {
    let cluster = TestCluster::start(1)?;
    let kv = cluster.blocking_client()?;
    let slow = kv.transact(|tx| {
        std::thread::sleep(2 * SHORT);
        tx.put("k", 1);
        Ok(())
    });
    let result: Result<()> = slow.timeout(SHORT).wait();
    assert_eq!(result.unwrap_err().advice(), Advice::Retry);
    assert_eq!(kv.get("k").wait()?, None);
    Ok(())
}

#[tokio::test]
#[ignore = "run by .ci/slow"]
async fn default_timeout_cancels_a_closure_that_hangs() -> TestResult {
    let cluster = TestCluster::start(1)?;
    let kv = &cluster.client().await?;
    let hang = |how: u8| async move {
        let work = kv.transact(async |tx| {
            match how {
                0 => tx.put("k", 1),
                1 => drop(tx.get("k").await?),
                _ => drop(futures_util::future::poll_immediate(tx.get("k")).await),
            }
            ringkv::ok(std::future::pending::<u8>().await)
        });
        kind(work.await)
    };
    let kinds = futures_util::future::join_all((0..3).map(hang));
    assert_eq!(tokio::time::timeout(Duration::from_secs(60), kinds).await?, [Some(ErrorKind::Timeout); 3]);
    assert_eq!(kv.get("k").await?, None);
    Ok(())
}
