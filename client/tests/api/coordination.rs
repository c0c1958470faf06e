//! Calls that compete for a key, or for the client's memory.

use crate::{HOUR, TestResult};
use futures_util::future::{TryFutureExt, poll_immediate, try_join_all};
use ringkv::stats::CallKind;
use ringkv::{Bytes, Change, Client};
use ringkv_testing::{TestCluster, with_client};
use std::sync::Mutex;
use std::time::Duration;

#[test]
fn delayed_acquire_does_not_return_the_lock_of_another_owner() {
    with_client(async |kv| {
        let mut delayed = kv.try_lock("lock", Duration::from_millis(50));
        assert!(poll_immediate(&mut delayed).await.is_none());
        // The acquire succeeds, but its task sees that only after the lock has expired and has a new owner.
        while kv.stats().await?.calls.completed.total() == 0 {}
        let _owner = kv.lock("lock", HOUR).timeout(HOUR).await?;
        assert_eq!(crate::kind(delayed.await), Some(ringkv::ErrorKind::LockLost));
        Ok(())
    });
}

async fn lock_waits(kv: &Client) -> ringkv::Result<u64> {
    Ok(kv.stats().await?.calls.completed.of(CallKind::LockWait))
}

#[tokio::test]
async fn contenders_of_four_clients_get_equal_shares_without_polling() -> TestResult {
    let cluster = TestCluster::start(1)?;
    let tokens = Mutex::new(Vec::new());
    let clients = try_join_all((0..4).map(|_| cluster.client())).await?;
    let contend = async |kv: &Client| -> ringkv::Result<u64> {
        let mut acquisitions = 0;
        while tokens.lock().unwrap().len() < 120 {
            let lock = kv.lock("lock", HOUR).timeout(HOUR).await?;
            tokens.lock().unwrap().push(lock.token());
            lock.release().await?;
            acquisitions += 1;
        }
        // An acquisition takes two waits, the acquire and the release.
        assert!(kv.stats().await?.calls.completed.total() <= 4 * acquisitions + 10);
        Ok(acquisitions)
    };
    // Each client connects to the lock's store first.
    try_join_all(clients.iter().map(|kv| kv.get("lock"))).await?;
    let acquisitions = try_join_all(clients.iter().map(&contend)).await?;
    assert!(acquisitions.iter().max().unwrap() * 10 <= acquisitions.iter().min().unwrap() * 11, "{acquisitions:?}");
    assert!(tokens.lock().unwrap().is_sorted_by(|a, b| a < b));
    Ok(())
}

#[test]
fn cancelled_and_timed_out_waiters_leave_the_queue() {
    with_client(async |kv| {
        let holder = kv.try_lock("lock", HOUR).await?.unwrap();
        let mut cancelled = kv.lock("lock", HOUR);
        while lock_waits(&kv).await? == 0 {
            assert!(poll_immediate(&mut cancelled).await.is_none());
        }
        let late = kv.lock("lock", HOUR).timeout(Duration::from_secs(1));
        assert_eq!(crate::kind(late.await), Some(ringkv::ErrorKind::Contended));
        drop(cancelled);
        holder.release().await?;
        let before = lock_waits(&kv).await?;
        let _next = kv.lock("lock", HOUR).await?;
        assert_eq!(lock_waits(&kv).await?, before + 1);
        Ok(())
    });
}

#[test]
fn small_calls_go_on_during_large_batches() {
    with_client(async |kv| {
        let lock = kv.lock("lock", HOUR).await?;
        let mib = Bytes::from(vec![7; 1 << 20]);
        // Unsent calls hold memory too. The first batch exceeds the limit alone, and the others do so together.
        let sizes = [300].into_iter().chain([1; 300]);
        let mut batches = Vec::from_iter(sizes.map(|keys| kv.put_many((0..keys).map(|key| (key, &mib)))));
        for batch in &mut batches {
            assert!(poll_immediate(batch).await.is_none());
        }
        tokio::try_join!(
            kv.get("lock").timeout(HOUR),
            lock.renew().timeout(HOUR),
            kv.put_many([(1, 1)]).timeout(HOUR).err_into()
        )?;
        for batch in &mut batches {
            assert!(!matches!(poll_immediate(batch).await, Some(Err(_))), "a batch is refused");
        }
        Ok(())
    });
}

#[test]
fn small_calls_go_on_during_a_large_read() {
    with_client(async |kv| {
        kv.put_many([0, 1_500, 2_999].map(|key| (key, key))).await?;
        let found = kv.get_many(0..3_000).await?.into_iter().enumerate();
        let found: Vec<_> = found.filter_map(|(at, found)| Some((at, found?.value))).collect();
        assert_eq!(found, [(0, "0".into()), (1_500, "1500".into()), (2_999, "2999".into())]);

        let lock = kv.lock("lock", HOUR).await?;
        let key = Bytes::from(vec![7; 60 << 10]);
        let mut batch = kv.get_many(std::iter::repeat_n(&key, 4_500));
        assert!(poll_immediate(&mut batch).await.is_none());
        tokio::try_join!(kv.get("lock").timeout(HOUR), lock.renew().timeout(HOUR))?;
        Ok(())
    });
}

#[test]
fn read_of_large_values_is_sliced_by_their_measured_size() {
    with_client(async |kv| {
        kv.put_many([("large", vec![7; 1 << 20]), ("small", vec![7])]).await?;
        // The first read knows no size, and the last one expects small values.
        for (key, bytes, calls) in
            [("large", 1 << 20, 5..30), ("small", 1, 1..30), ("small", 1, 1..2), ("large", 1 << 20, 10..30)]
        {
            let before = kv.stats().await?.calls.completed.total();
            let found = kv.get_many([key; 70]).timeout(HOUR).await?;
            assert_eq!(found.iter().flatten().filter(|value| value.len() == bytes).count(), 70);
            let made = kv.stats().await?.calls.completed.total() - before;
            assert!(calls.contains(&made), "{made} calls for {key}");
        }
        Ok(())
    });
}

#[test]
fn lock_does_not_wait_for_a_key_without_a_ttl() {
    with_client(async |kv| {
        kv.put("data", 1).await?;
        assert_eq!(crate::kind(kv.lock("data", HOUR).await), Some(ringkv::ErrorKind::InvalidData));
        Ok(())
    });
}

#[test]
fn updates_of_one_client_run_in_order() {
    with_client(async |kv| {
        let counters = kv.typed::<u32>();
        let runs = &Mutex::new(Vec::new());
        let update = |task| {
            counters.update("k", move |old| {
                runs.lock().unwrap().push(task);
                ringkv::ok(Change::Put(old.unwrap_or(0) + 1))
            })
        };
        try_join_all((0..32).map(|task| update(task).timeout(HOUR))).await?;
        assert_eq!(*runs.lock().unwrap(), Vec::from_iter(0..32));
        // An update that waits in the queue has a timeout, and a cancelled one leaves the queue.
        let mut stalled = update(0);
        assert!(poll_immediate(&mut stalled).await.is_none());
        assert_eq!(crate::kind(update(0).timeout(Duration::ZERO).await), Some(ringkv::ErrorKind::Timeout));
        drop(stalled);
        update(0).await?;
        assert_eq!(counters.get("k").await?, Some(33));
        Ok(())
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn slow_update_gets_its_turn_beside_a_busy_client() -> TestResult {
    let cluster = TestCluster::start(1)?;
    let slow = cluster.client().await?.typed::<u32>();
    let busy = cluster.client().await?.typed::<u32>();
    let (sender, finished) = std::sync::mpsc::channel();
    tokio::spawn(async move {
        while busy.update("k", |old| ringkv::ok(Change::Put(old.unwrap_or(0) + 1))).await.is_ok()
            && sender.send(()).is_ok()
        {}
    });
    let mut runs = 0;
    let counted = &mut runs;
    let update = slow.update("k", move |_| {
        *counted += 1;
        // The closure returns after 2 further updates of the other client, unless that client waits.
        let patience = if *counted == 1 { HOUR } else { Duration::from_millis(300) };
        finished.try_iter().count();
        (0..2).for_each(|_| _ = finished.recv_timeout(patience));
        if *counted > 10 { Err("the update starves".into()) } else { ringkv::ok(Change::Put(0)) }
    });
    update.timeout(HOUR).await?;
    assert!(runs > 1, "the first attempt must have had a conflict");
    Ok(())
}

#[test]
fn small_values_do_not_hold_the_buffers_of_large_ones() {
    with_client(async |kv| {
        kv.set_watch_retention("default", Some(HOUR)).await?;
        let mut watch = kv.watch("{a}").await?;
        let mut kept = Vec::new();
        for bytes in [1, 513, 5_000].repeat(10) {
            kv.atomic().put("{a}small", vec![1; bytes]).put("{a}large", vec![2; 32 << 10]).await?;
            kept.extend(watch.next_batch().await?.events.remove(1).value);
            kept.extend(kv.scan("{a}").next_page().await?.into_iter().flat_map(|page| page.rows).map(|row| row.key));
            kept.extend(kv.get("{a}small").await?.map(|found| found.value));
            kept.extend(kv.get_many(["{a}large", "{a}small"]).await?.remove(1).map(|found| found.value));
            kept.push(kv.scan("{a}").collect().await?.remove(1).value);
        }
        // The last owner of each buffer can reclaim it, which reveals its size.
        let buffers = kept.into_iter().filter_map(|value| value.try_into_mut().ok());
        let large = buffers.filter_map(|mut buffer| buffer.try_reclaim(16 << 10).then_some(()));
        assert_eq!(large.count(), 0);
        Ok(())
    });
}

#[test]
fn lock_without_a_wait_tries_once() {
    with_client(async |kv| {
        let lock = kv.lock("lock", HOUR).timeout(Duration::ZERO).await?;
        assert_eq!(
            crate::kind(kv.lock("lock", HOUR).timeout(Duration::ZERO).await),
            Some(ringkv::ErrorKind::Contended)
        );
        lock.release().await?;
        assert!(kv.try_lock("lock", HOUR).timeout(Duration::ZERO).await?.is_some());
        Ok(())
    });
}
