//! Transactions through the public client.

#![expect(clippy::unwrap_used, reason = "test code: a panic fails the test")]

use futures_util::future::join_all;
use ringkv::eventual::Resolve;
use ringkv::internal::{ClientExt, Detail, ErrorExt};
use ringkv::{Client, ErrorKind, Outcome, ReadLevel};
use ringkv_net::{Dialer, admin, unique_id};
use ringkv_testbed::TIMEOUT;
use ringkv_testing::TestCluster;
use ringkv_wire::msg::admin::Command;
use ringkv_wire::ring::hash::Routing;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::time::Duration;

const ACCOUNTS: u64 = 12;

#[tokio::test]
async fn transactions_are_atomic_and_isolated() {
    let cluster = TestCluster::start(3).unwrap();
    let client = &cluster.client().await.unwrap();
    let map = client.map().await.unwrap();
    let keyspace = map.keyspace("default").unwrap().id;
    let shard_of = |n: u64| map.shard_of(keyspace, format!("account{n}").as_bytes()).unwrap().id;
    assert!((1..ACCOUNTS).any(|n| shard_of(n) != shard_of(0)), "the accounts must span shards");
    transfers_keep_the_total(client).await;
    prefix_never_gets_more_than_three_rows(client).await;
    reads_see_own_writes(client).await;
    failed_closures_write_nothing(client).await;
    error_of_an_outdated_read_is_not_returned(client).await;
    lost_lock_fails_the_commit(client).await;
    error_of_a_step_names_its_key(client).await;
}

async fn total(client: &Client) -> i64 {
    let audit = client.transact(async |tx| tx.get_many((0..ACCOUNTS).map(|n| format!("account{n}"))).await);
    audit.timeout(TIMEOUT).await.unwrap().iter().flatten().map(|it| it.parse::<i64>().unwrap()).sum()
}

async fn transfers_keep_the_total(client: &Client) {
    (0..ACCOUNTS).fold(client.atomic(), |open, n| open.put(format!("account{n}"), 100)).await.unwrap();
    let teller = |first: u64| {
        let client = client.clone();
        tokio::spawn(async move {
            for n in first..first + 5 {
                let [from, to] = [n, n + 1 + first].map(|n| format!("account{}", n % ACCOUNTS));
                let transfer = client.transact(async |tx| {
                    for (key, delta) in [(from.clone(), -7), (to.clone(), 7)] {
                        let balance: i64 = tx.get(key.clone()).await?.ok_or("no account")?.parse()?;
                        tx.put(key, balance + delta);
                    }
                    ringkv::ok(())
                });
                transfer.timeout(TIMEOUT).await.unwrap();
                assert_eq!(total(&client).await, 1200);
            }
        })
    };
    join_all((0..8).map(teller)).await.into_iter().for_each(Result::unwrap);

    let keys = || (0..ACCOUNTS).map(|n| format!("account{n}"));
    let index = async |key| client.get(key).with_source().await.unwrap().1.index;
    let before: u64 = join_all(keys().map(index)).await.iter().sum();
    for _ in 0..50 {
        assert_eq!(total(client).await, 1200);
    }
    // The last transfers may still add an entry that drops their commit records.
    let entries = join_all(keys().map(index)).await.iter().sum::<u64>() - before;
    assert!(entries < 50, "50 audits took {entries} entries");
}

async fn prefix_never_gets_more_than_three_rows(client: &Client) {
    let runs = &AtomicUsize::new(0);
    let book = async |guest: u64| {
        let booking = client.transact(async |tx| {
            runs.fetch_add(1, SeqCst);
            let has_room = tx.scan("seat/").limit(3).await?.len() < 3;
            if has_room {
                tx.put(format!("seat/{guest}"), "");
            }
            ringkv::ok(has_room)
        });
        booking.timeout(TIMEOUT).await.unwrap()
    };
    let booked = join_all((0..8).map(book)).await.into_iter().filter(|&has_seat| has_seat).count();
    assert_eq!((booked, client.scan("seat/").count().await.unwrap()), (3, 3));
    assert!(runs.load(SeqCst) > 8, "the bookings must have conflicted");
}

async fn reads_see_own_writes(client: &Client) {
    client.put_many(["a", "b", "c", "d", "e"].map(|name| (format!("own/{name}"), 1))).await.unwrap();
    let work = client.transact(async |tx| {
        tx.delete("own/a");
        tx.delete("own/e");
        tx.put("own/bb", 5);
        tx.increment("own/c", 2);
        let first = tx.scan("own/").limit(3).await?;
        let last = tx.scan("own/").reverse().limit(1).await?;
        let sum = tx.get("own/c").await?.ok_or("absent")?;
        ringkv::ok((
            Vec::from_iter(first.into_iter().chain(last).map(|row| (row.key, row.value))),
            sum.value,
            sum.version,
        ))
    });
    let rows = [("own/b", "1"), ("own/bb", "5"), ("own/c", "3"), ("own/d", "1")].map(|(k, v)| (k.into(), v.into()));
    assert_eq!(work.await, Ok((rows.to_vec(), "3".into(), 0)));
    let stored = client.scan("own/").read_level(ReadLevel::Bounded(Duration::from_secs(5))).collect().await.unwrap();
    assert!(stored.into_iter().map(|row| (row.key, row.value)).eq(rows), "a bounded read must see the commit");
}

async fn failed_closures_write_nothing(client: &Client) {
    let fail = async |client: Client, how: &str| {
        let work = client.transact(async |tx| {
            tx.put("failed", "");
            tx.get("account0").await?;
            assert_ne!(how, "panic");
            if how == "hang" {
                std::future::pending::<()>().await;
            }
            Err::<(), Box<dyn std::error::Error + Send + Sync>>(std::fmt::Error.into())
        });
        work.await
    };
    assert!(fail(client.clone(), "error").await.unwrap_err().downcast_ref::<std::fmt::Error>().is_some());
    assert!(tokio::spawn(fail(client.clone(), "panic")).await.unwrap_err().is_panic());
    assert!(tokio::time::timeout(Duration::from_millis(50), fail(client.clone(), "hang")).await.is_err());
    assert_eq!(client.get("failed").await, Ok(None));
}

async fn error_of_an_outdated_read_is_not_returned(client: &Client) {
    let runs = AtomicUsize::new(0);
    let work = client.transact(async |tx| {
        let left = tx.get("left").await?;
        if runs.fetch_add(1, SeqCst) == 0 {
            client.atomic().put("left", "").put("right", "").await?;
        }
        if left.is_some() == tx.get("right").await?.is_some() { ringkv::ok(()) } else { Err("torn".into()) }
    });
    assert_eq!(work.await, Ok(()));
    assert!(runs.load(SeqCst) >= 2);
}

async fn error_of_a_step_names_its_key(client: &Client) {
    client.put("word", "text").await.unwrap();
    for reads in [false, true] {
        let work = client.transact(async |tx| {
            tx.put("first", 1);
            tx.increment("word", 1);
            ringkv::ok(if reads { tx.get("word").await? } else { None })
        });
        let error = work.await.unwrap_err();
        assert!(error.kind() == ErrorKind::InvalidData && error.to_string().starts_with("key \"word\": "), "{error}");
    }
}

async fn lost_lock_fails_the_commit(client: &Client) {
    let lock = client.lock("fence", TIMEOUT).await.unwrap();
    let fenced = || {
        client.transact(async |tx| {
            tx.if_held(&lock);
            tx.get("account0").await?;
            tx.increment("fenced", 1);
            ringkv::ok(())
        })
    };
    fenced().await.unwrap();
    client.delete("fence").await.unwrap();
    assert_eq!(fenced().await.unwrap_err().failed_condition().map(|failed| failed.index), Some(0));
    assert_eq!(client.get("fenced").await.unwrap().unwrap().value, "1");
}

#[test]
fn transactions_span_the_strong_keyspaces_of_one_pool_within_limits() {
    let cluster = TestCluster::start(1).unwrap();
    cluster.create_keyspace("other").unwrap();
    cluster.create_eventual_keyspace("carts", Resolve::Lww).unwrap();
    let client = cluster.blocking_client().unwrap();
    let [other, carts] = ["other", "carts"].map(|name| client.keyspace(name).wait().unwrap());
    let write = || client.atomic().put("first", "");
    let too_many = client.transact(|tx| {
        tx.put("first", "");
        (0..20_000).for_each(|n| tx.put(("row", n), ""));
        ringkv::ok(())
    });
    let errors = [
        too_many.wait().unwrap_err(),
        (0..20_000).fold(write(), |write, n| write.put(("row", n), "")).wait().unwrap_err(),
        write().keyspace(&carts).put("second", "").wait().unwrap_err(),
    ];
    assert!(errors.iter().all(|it| (it.kind(), it.outcome()) == (ErrorKind::InvalidInput, Outcome::NotApplied)));
    assert!(matches!(errors[2].detail(), Some(Detail::WrongMode { .. })), "{errors:?}");
    assert_eq!(client.scan("").count().wait(), Ok(0));

    let commit = write().keyspace(&other).increment("second", 4).wait().unwrap();
    assert_eq!((commit.number(1), other.get("second").wait().unwrap().unwrap().value), (Some(4), "4".into()));
}

#[tokio::test]
async fn transaction_on_two_pools_is_refused_even_if_it_only_reads() {
    let cluster = TestCluster::start(1).unwrap();
    let name = "apart".into();
    let routing = Routing::Whole;
    let shards = Some(32);
    let create = Command::CreateKeyspace { name, routing, replicas: None, shards, watch_ms: None, eventual: None };
    let seeds = [cluster.seeds()[0].parse().unwrap()];
    admin::call(&Dialer::new(TIMEOUT), &seeds, unique_id(), create, TIMEOUT).await.unwrap();
    let client = cluster.client().await.unwrap();
    let apart = client.keyspace("apart").await.unwrap();
    let write = client.atomic().put("key", "").keyspace(&apart).put("key", "").await;
    let read =
        client.transact(async |tx| ringkv::ok((tx.get("key").await?, tx.keyspace(&apart).get("key").await?))).await;
    assert!(matches!((write.detail(), read.detail()), (Some(Detail::CrossPool(_)), Some(Detail::CrossPool(_)))));
    assert_eq!((client.get("key").await, apart.get("key").await), (Ok(None), Ok(None)));
}

#[test]
#[ignore = "run by .ci/long processes"]
fn largest_transactions_commit_and_reach_a_watch() {
    let cluster = TestCluster::start(3).unwrap();
    let client = cluster.blocking_client().unwrap();
    client.set_watch_retention("default", Duration::from_secs(3600)).wait().unwrap();
    let watch = client.watch("row").wait().unwrap();
    (0..10_000).fold(client.atomic(), |write, n| write.put(format!("row{n}"), n)).timeout(TIMEOUT).wait().unwrap();
    let keys = std::collections::BTreeSet::from_iter(watch.take(10_000).map(|event| event.unwrap().key));
    assert_eq!((keys.len(), client.scan("row").count().wait()), (10_000, Ok(10_000)));

    client.atomic().put("small", "").put("large", vec![7; 16 << 20]).timeout(TIMEOUT).wait().unwrap();
    assert_eq!(client.get("large").timeout(TIMEOUT).wait().unwrap().unwrap().len(), 16 << 20);
}
