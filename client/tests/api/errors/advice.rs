//! No advice leads into a loop without an end.

use crate::TestResult;
use futures_util::future::poll_immediate;
use ringkv::{Advice, Error, ErrorKind, Outcome};
use ringkv_testing::{NodeId, TestCluster, with_client};
use std::time::Duration;

#[test]
fn batch_with_an_invalid_key_is_not_repeated() {
    with_client(async |kv| {
        let error = Error::from(kv.put_many([("good", 1), ("", 2)]).await.unwrap_err());
        assert_eq!((error.outcome(), error.advice()), (Outcome::Unknown, Advice::FixRequest));
        assert_eq!(error.completed_keys(), 1);
        Ok(())
    });
}

#[test]
fn lock_with_a_ttl_below_its_acquire_is_not_repeated() {
    with_client(async |kv| {
        let mut acquire = kv.try_lock("lock", Duration::from_millis(1));
        let result = loop {
            if let Some(result) = poll_immediate(&mut acquire).await {
                break result;
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        };
        let error = result.unwrap_err();
        assert_eq!((error.kind(), error.advice()), (ErrorKind::LockLost, Advice::FixRequest));
        Ok(())
    });
}

#[test]
fn client_of_a_replaced_cluster_is_told_to_reconnect() -> TestResult {
    let cluster = TestCluster::start(1)?;
    let kv = cluster.blocking_client()?;
    let node = NodeId(1);
    cluster.kill(node)?;
    let advice = || kv.get("k").timeout(Duration::from_millis(200)).wait().unwrap_err().advice();
    assert_eq!(advice(), Advice::Retry);
    std::fs::remove_dir_all(cluster.data_dir(node)?)?;
    cluster.restart(node)?;
    let mut advices = std::iter::repeat_with(advice).take(100);
    assert_eq!(advices.find(|advice| *advice != Advice::Retry), Some(Advice::Reconnect));
    Ok(())
}

#[test]
fn lazy_client_without_a_credential_is_not_told_to_retry() -> TestResult {
    let cluster = TestCluster::start_secured(1)?;
    let kv = ringkv::Client::builder().seeds(cluster.seeds()).connect_lazy_blocking()?;
    let errors = std::iter::repeat_with(|| kv.get("k").timeout(Duration::from_millis(200)).wait().unwrap_err());
    let error = errors.take(25).find(|error| error.advice() != Advice::Retry).ok_or("each advice is to retry")?;
    assert_eq!(error.advice(), Advice::FixRequest);
    assert!(error.to_string().contains("?credential_file="), "{error}");
    Ok(())
}
