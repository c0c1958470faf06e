//! A stalled batch blocks no other caller, and a lock does not wait behind its client's data.

use crate::{HOUR, TestResult};
use futures_util::future::{poll_immediate, try_join_all};
use ringkv::eventual::Resolve;
use ringkv::stats::CallKind;
use ringkv::{Bytes, Change, Client, Lock};
use ringkv_testing::with_client;

const LOCK: &str = "{job}:lock";

/// Polls each of `calls` once.
async fn start<F: Future + Unpin>(calls: impl IntoIterator<Item = F>) -> Vec<F> {
    let mut calls = Vec::from_iter(calls);
    for call in &mut calls {
        assert!(poll_immediate(call).await.is_none());
    }
    calls
}

#[test]
fn stalled_reads_block_nobody_and_can_resume() {
    with_client(async |kv| {
        // A new client expects large values. Some batches therefore fill the window, and the others queue for it.
        let mut stalled = start((0..40).map(|_| kv.get_many(0..100))).await;
        std::mem::forget(stalled.split_off(20));
        assert_eq!(kv.get_many(0..20).await?.len(), 20);
        let slices = kv.stats().await?.calls.completed.total();
        assert!(slices <= 42, "a stalled batch must start no further slice, but {slices} have ended");
        assert!(try_join_all(stalled).await?.iter().all(|found| found.len() == 100));
        Ok(())
    });
}

#[test]
fn leaked_writes_block_nobody() {
    with_client(async |kv| {
        kv.create_keyspace("cache").eventual(Resolve::Lww).await?;
        let cache = kv.lww("cache").await?;
        // A pair with an empty key takes its room in the window, but costs the node nothing.
        let mib = Bytes::from(vec![7; 1 << 20]);
        let value = mib.slice(..100 << 10);
        for (batches, pairs) in [(1, 100), (100, 1)] {
            std::mem::forget(start((0..batches).map(|_| kv.put_many(vec![("", mib.clone()); pairs]))).await);
            cache.put_many([("key", &value)]).await?;
            std::mem::forget(start((0..batches).map(|_| cache.put_many(vec![("", mib.clone()); pairs]))).await);
            kv.put_many([("key", &value)]).await?;
        }
        Ok(())
    });
}

#[test]
fn stalled_updates_block_nobody_and_can_resume() {
    with_client(async |kv| {
        let grow = || kv.update("key", |old| Ok(Change::Put(vec![7; old.map_or(0, |old| old.len()) + 1])));
        let mut stalled = start((0..100).map(|_| grow().timeout(HOUR))).await;
        std::mem::forget(stalled.split_off(3));
        let updated: ringkv::Result<_> = grow().await;
        updated?;
        try_join_all(stalled).await?;
        assert_eq!(kv.get("key").await?.map(|value| value.len()), Some(4));
        Ok(())
    });
}

#[test]
fn dropped_batch_is_not_sent() {
    with_client(async |kv| {
        drop(start([kv.put_many([("key", vec![7; 100 << 10])])]).await);
        kv.put("{key}:later", "").await?;
        assert_eq!(kv.get("key").await?, None);
        Ok(())
    });
}

/// Renews `lock`, and returns the version of that write.
async fn renew(kv: &Client, lock: &Lock) -> ringkv::Result<u64> {
    lock.renew().timeout(HOUR).await?;
    Ok(kv.get(LOCK).timeout(HOUR).await?.expect("the lock is held").version)
}

async fn check_renewal_overtakes_batch(kv: &Client, values: usize, value_bytes: usize) -> TestResult {
    let lock = kv.lock(LOCK, HOUR).await?;
    let value = Bytes::from(vec![7; value_bytes]);
    let batch = start([kv.put_many((0..values).map(|n| (format!("{{job}}:{n}"), &value))).timeout(HOUR)]).await;
    let renewal = renew(kv, &lock).await?;
    let acks = try_join_all(batch).await?.concat();
    assert!(acks.iter().any(|ack| ack.version > renewal), "the renewal has waited for {values} values");
    Ok(lock.release().await?)
}

#[test]
#[ignore = "run by .ci/slow"]
fn renewal_overtakes_batches_in_its_shard() {
    with_client(async |kv| {
        for (values, value_bytes) in [(20_000, 1), (4_000, 4 << 10), (16, 1 << 20)] {
            check_renewal_overtakes_batch(&kv, values, value_bytes).await?;
        }
        Ok(())
    });
}

#[test]
fn renewal_overtakes_single_puts_in_its_shard() {
    with_client(async |kv| {
        let lock = kv.lock(LOCK, HOUR).await?;
        let puts = start((0..12_000).map(|n| kv.put(format!("{{job}}:{n}"), "").timeout(HOUR))).await;
        let renewal = renew(&kv, &lock).await?;
        assert!(try_join_all(puts).await?.iter().any(|ack| ack.version > renewal));
        assert_eq!(kv.stats().await?.calls.completed.of(CallKind::Put), 12_000);
        Ok(())
    });
}
