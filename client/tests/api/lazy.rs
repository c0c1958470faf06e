//! Clients that start while their cluster is down.

use crate::{HOUR, TestResult, kind};
use futures_util::future::poll_immediate;
use ringkv::eventual::Resolve;
use ringkv::{Advice, Client, ErrorKind};
use ringkv_testing::TestCluster;
use std::time::Duration;

const MOMENT: Duration = Duration::from_millis(20);

#[tokio::test]
async fn lazy_client_starts_while_the_cluster_is_down() -> TestResult {
    let cluster = TestCluster::start_secured(1)?;
    cluster.create_keyspace("shop")?;
    cluster.create_eventual_keyspace("likes", Resolve::Counter)?;
    let node = cluster.nodes()[0];
    let builder = cluster.builder().keyspace("shop");
    cluster.stop(node)?;

    let shop = builder.clone().connect_lazy()?;
    let blocking = builder.connect_lazy_blocking()?;
    let likes = shop.counter("likes").await?;
    assert_eq!(shop.put("lost", 1).timeout(MOMENT).await.unwrap_err().advice(), Advice::Retry);
    assert_eq!(kind(shop.scan(..).timeout(MOMENT).collect().await), Some(ErrorKind::Timeout));
    assert_eq!(kind(blocking.increment("lost", 1).timeout(MOMENT).wait()), Some(ErrorKind::Timeout));
    let mut waiting = shop.put("k", 1).timeout(HOUR);
    assert!(poll_immediate(&mut waiting).await.is_none());

    cluster.restart(node)?;
    waiting.await?;
    likes.add("k", 2).await?;
    assert_eq!(likes.get("k").await?, 2);
    assert_eq!(blocking.increment("k", 1).wait()?, 2);
    assert_eq!(cluster.client().await?.keyspace("shop").await?.scan(..).count().await?, 1);
    Ok(())
}

#[tokio::test]
async fn any_call_can_be_the_first_of_a_lazy_handle() -> TestResult {
    let cluster = TestCluster::start(1)?;
    let kv = cluster.client().await?;
    let lazy = || cluster.builder().keyspace("shop").connect_lazy();
    let shop = lazy()?;
    assert_eq!(kind(shop.get("k").await), Some(ErrorKind::NoKeyspace));
    shop.create_keyspace("shop").await?;
    shop.put("k", 1).await?;
    assert_eq!(kind(shop.lww("shop").await?.get("k").await), Some(ErrorKind::InvalidInput));

    kv.atomic().keyspace(&lazy()?).increment("k", 1).await?;
    let lock = kv.lock("lock", HOUR).await?;
    lazy()?.atomic().if_held(&lock).increment("k", 1).await?;
    let other = lazy()?.typed::<u32>();
    kv.transact(async |tx| {
        let old = tx.with(&other).get("k").await?.ok_or("absent")?;
        tx.with(&other).put("k", old + 1)
    })
    .await?;
    assert_eq!(lazy()?.scan(..).next().await.unwrap()?.value, "4");
    assert_eq!(lazy()?.delete_range("k").await?, 1);

    let elsewhere = TestCluster::start(1)?;
    let foreign = elsewhere.builder().connect_lazy()?;
    assert_eq!(kind(kv.atomic().keyspace(&foreign).put("k", 1).await), Some(ErrorKind::InvalidInput));
    let foreign = elsewhere.builder().connect_lazy()?.typed::<u32>();
    assert_eq!(kind(kv.transact(async |tx| tx.with(&foreign).put("k", 1)).await), Some(ErrorKind::InvalidInput));
    assert_eq!(kv.get("k").await?, None);
    Ok(())
}

#[test]
fn lazy_client_accepts_a_name_that_does_not_resolve() -> TestResult {
    assert_eq!(kind(Client::builder().connect_lazy_blocking()), Some(ErrorKind::InvalidInput));
    let kv = Client::builder().seeds(["db.invalid:7400"]).call_timeout(MOMENT).connect_lazy_blocking()?;
    assert_eq!(kv.get("k").wait().unwrap_err().advice(), Advice::Retry);
    kv.close().timeout(HOUR).wait()?;
    Ok(())
}

#[tokio::test]
async fn client_accepts_handles_that_are_newer_than_its_map() -> TestResult {
    let cluster = TestCluster::start(1)?;
    let old = cluster.client().await?;
    let creator = cluster.client().await?;
    for call in ["atomic", "lock", "write", "read", "fence", "snapshot"] {
        creator.create_keyspace(call).await?;
        let new = creator.keyspace(call).await?;
        let lock = new.lock("lock", HOUR).await?;
        let work = async |tx: ringkv::transaction::Transaction| {
            match call {
                "write" => tx.keyspace(&new).put("k", 1),
                "read" => assert!(tx.keyspace(&new).get("k").await?.is_none()),
                _ => tx.if_held(&lock),
            }
            ringkv::ok(())
        };
        match call {
            "atomic" => _ = old.atomic().keyspace(&new).put("k", 1).await?,
            "lock" => _ = old.atomic().if_held(&lock).put("k", 1).await?,
            "snapshot" => assert!(old.snapshot().await?.keyspace(call).await?.get("k").await?.is_none()),
            _ => old.transact(work).await?,
        }
    }
    Ok(())
}
