//! The closures of updates and transactions fail with the application's error type.

use crate::TestResult;
use ringkv::transaction::Transaction;
use ringkv::{Advice, Change, Error, ErrorKind};
use ringkv_testing::{NodeId, TestCluster};
use std::time::Duration;

#[derive(Debug, PartialEq)]
enum AppError {
    SoldOut,
    Store(ErrorKind),
}

impl From<Error> for AppError {
    fn from(error: Error) -> AppError {
        AppError::Store(error.kind())
    }
}

#[test]
fn blocking_closures_return_the_enum_of_the_application() -> TestResult {
    let cluster = TestCluster::start(1)?;
    let kv = cluster.blocking_client()?;
    let sale = kv.transact(|tx| {
        tx.put("order", 1);
        tx.get("stock").wait()?.ok_or(AppError::SoldOut)
    });
    assert_eq!(sale.wait(), Err(AppError::SoldOut));
    let update = |key: &'static str| kv.update(key, |old| old.map(Change::Put).ok_or(AppError::SoldOut)).wait();
    assert_eq!(update("order"), Err(AppError::SoldOut));
    assert_eq!(update(""), Err(AppError::Store(ErrorKind::InvalidInput)));
    Ok(())
}

async fn sell(tx: &Transaction) -> anyhow::Result<()> {
    anyhow::ensure!(tx.get("stock").await?.is_some(), "sold out");
    Ok(())
}

#[tokio::test]
async fn outage_keeps_its_advice_and_its_cause_through_anyhow() -> TestResult {
    let cluster = TestCluster::start(1)?;
    let kv = cluster.client().await?;
    assert_eq!(kv.transact(async |tx| sell(&tx).await).await.unwrap_err().to_string(), "sold out");
    cluster.kill(NodeId(1))?;
    let sale = kv.transact(async |tx| sell(&tx).await).timeout(Duration::from_millis(100));
    let error: Error = sale.await.unwrap_err().downcast()?;
    assert_eq!((error.kind(), error.advice()), (ErrorKind::Timeout, Advice::Retry));
    assert!(error.to_string().contains("shard"), "{error}");
    Ok(())
}
