//! The locks of both clients.

use std::cell::{Cell, RefCell};
use std::pin::pin;

use futures_util::future::{join_all, poll_immediate};
use ringkv::internal::Detail;
use ringkv::{Client, Error, blocking};
use ringkv_testbed::wait_until;

use super::{HOUR, MOMENT};

pub async fn holders_exclude_each_other(client: &Client) {
    let is_held = Cell::new(false);
    let tokens = RefCell::new(Vec::new());
    let holder = async |_| {
        let lock = client.lock("{mutex}lock", HOUR).await.unwrap();
        assert!(!is_held.replace(true));
        tokens.borrow_mut().push(lock.token());
        client.atomic().if_held(&lock).increment("{mutex}count", 1).await.unwrap();
        is_held.set(false);
        lock.release().await.unwrap();
    };
    join_all((0..6).map(holder)).await;
    assert!(tokens.borrow().is_sorted_by(|earlier, later| earlier < later), "{tokens:?}");
}

pub async fn dropped_and_cancelled_locks_are_released(client: &Client) {
    drop(client.lock("dropped", HOUR).await.unwrap());
    client.lock("dropped", HOUR).await.unwrap().release().await.unwrap();
    {
        // The acquire is applied, but its future never sees the reply.
        let mut acquire = pin!(client.try_lock("cancelled", HOUR));
        assert!(poll_immediate(&mut acquire).await.is_none());
        while client.get("cancelled").await.unwrap().is_none() {}
    }
    client.lock("cancelled", HOUR).await.unwrap().release().await.unwrap();

    fn assert_send(_: impl Send) {}
    assert_send(async { client.lock("key", HOUR).await.unwrap().keep_alive().await });
    assert_send(async {
        (client.update("key", |_| ringkv::ok(ringkv::Change::Put("1"))).await, client.append("key", "1").await)
    });
}

pub fn blocking_lock_is_renewed_released_and_lost(client: &blocking::Client) {
    let key = "{blocking}lock";
    let first = client.lock(key, HOUR).wait().unwrap();
    first.renew().wait().unwrap();
    let stored = client.get(key).wait().unwrap().unwrap();
    assert!(stored.value == first.owner() && stored.version > first.token() && stored.ttl.is_some());
    assert!(client.try_lock(key, HOUR).wait().unwrap().is_none());
    wait_until("the wait times out", || {
        client.lock(key, HOUR).timeout(MOMENT).wait().unwrap_err() == Error::from(Detail::LockHeld)
    });
    first.release().wait().unwrap();
    // On a slow machine, the release of a dropped lock may time out.
    wait_until("a dropped lock is released", || {
        client.delete("dropped").wait().unwrap();
        drop(client.lock("dropped", HOUR).wait().unwrap());
        client.get("dropped").wait().unwrap().is_none()
    });

    let expired = client.lock(key, HOUR).wait().unwrap();
    assert!(client.expire(key, MOMENT).wait().unwrap());
    let current = client.lock(key, HOUR).wait().unwrap();
    assert!(current.token() > expired.token());
    let guarded = |lock: &ringkv::Lock<_>| client.atomic().if_held(lock).put("{blocking}a", "1").wait();
    assert!(guarded(&expired).unwrap_err().is_condition_failed());
    assert_eq!(expired.renew().wait(), Err(Detail::LockLost.into()));
    assert!(expired.remaining().is_zero() && !current.remaining().is_zero());
    assert_eq!(expired.release().wait(), Err(Detail::LockLost.into()));
    guarded(&current).unwrap();
    current.release().wait().unwrap();
    assert_eq!(client.get(key).wait(), Ok(None));
}
