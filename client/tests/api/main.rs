//! Tests of the public API against a real node.

mod coordination;
mod errors;
mod eventual;
mod isolation;
mod lazy;
mod outage;
mod settings;
mod snapshot;
mod typed;
mod typed_conditions;

use futures_util::future::{join_all, poll_immediate, try_join_all};
use ringkv::eventual::Resolve;
use ringkv::{Advice, Change, Error, ErrorKind, Outcome, Result, Ttl};
use ringkv_testing::{TestCluster, with_client};
use std::collections::BTreeMap;
use std::time::Duration;

const HOUR: Duration = Duration::from_secs(3600);

type TestResult = Result<(), Box<dyn std::error::Error>>;

fn kind<T>(result: Result<T, impl Into<Error>>) -> Option<ErrorKind> {
    result.err().map(|error| error.into().kind())
}

#[test]
fn ordinary_use_compiles_inside_a_spawned_task() {
    with_client(async |kv| {
        let task = tokio::spawn(async move {
            let keys = vec!["a", "b"];
            try_join_all(keys.iter().map(|key| kv.put(key, 41).ttl(HOUR))).await?;
            assert!(join_all(keys.iter().map(|key| kv.get(key))).await.iter().all(Result::is_ok));
            let (a, b) = tokio::join!(kv.get("a"), tokio::time::timeout(HOUR, kv.increment("b", 1)));
            assert_eq!(b, Ok(Ok(42)));
            let a = a?.expect("written");
            kv.put(&a, &a).await?;
            kv.put("copy", a).await?;
            kv.update("copy", |old| ringkv::ok(old.map_or(Change::Keep, Change::Put))).await?;
            kv.with_lock("lock", HOUR, async |lock| kv.put("token", lock.token()).await).await?;
            let pairs = vec![("a".to_owned(), 7.to_string())];
            kv.put_many(&pairs).await?;
            assert_eq!(kv.get(&pairs[0].0).await?.expect("written").parse::<u8>()?, 7);
            kv.put("a", 8).if_value(7).if_present().await?;
            assert_eq!(kv.scan("a").next().await.expect("written")?.value, "8");
            assert_eq!(kv.scan("a"..="b").page_size(1).count().await?, 2);
            assert_eq!(kind(kv.scan("z".."a").count().await), Some(ErrorKind::InvalidInput));
            kv.delete_many(&keys).await?;
            assert_eq!(kv.get_many(&keys).await?, [None, None]);
            kv.scan(..).collect().await
        });
        assert!(task.await??.iter().map(|row| &row.key).eq(["41", "copy", "token"]));
        Ok(())
    });
}

#[test]
fn failed_condition_has_one_shape() {
    with_client(async |kv| {
        let version = kv.put("k", "1").ttl(HOUR).if_absent().await?.version;
        let errors = [
            kv.put("k", "2").if_absent().await.err(),
            kv.put("k", "2").if_version(version + 1).await.err(),
            kv.delete("k").if_version(version + 1).await.err(),
            kv.put("k", "2").if_value("0").if_present().await.err(),
            kv.delete("k").if_value("0").await.err(),
            kv.atomic().if_absent("k").delete("k").await.err(),
        ];
        for error in errors.map(Option::unwrap) {
            assert_eq!((error.outcome(), error.advice()), (Outcome::NotApplied, Advice::StartOver));
            assert_eq!(error.failed_condition().map(|f| (f.index, f.current_version)), Some((0, Some(version))));
        }
        assert_eq!(kind(kv.delete("absent").if_present().await), Some(ErrorKind::ConditionFailed));
        assert_eq!(kind(kv.atomic().delete("k").ttl(HOUR).await), Some(ErrorKind::InvalidInput));
        assert!(matches!(kv.ttl("k").await?, Ttl::Remaining(_)));
        Ok(())
    });
}

#[test]
fn partly_written_batch_is_not_reported_as_not_applied() {
    with_client(async |kv| {
        for (first, outcome, done) in [("a", Outcome::Unknown, 1), ("", Outcome::NotApplied, 0)] {
            let error = Error::from(kv.put_many([(first, "1"), ("", "2")]).await.unwrap_err());
            assert_eq!((error.outcome(), error.completed_keys()), (outcome, done));
        }
        assert_eq!(kv.get_many(["a", ""]).await.unwrap_err().error().outcome(), Outcome::NotApplied);
        Ok(())
    });
}

#[test]
fn bad_values_and_failed_closures_change_nothing() {
    with_client(async |kv| {
        let numbers = kv.typed::<u32>();
        let version = kv.put("k", "text").await?.version;
        let kinds = [
            kind(numbers.get("k").await),
            kind(numbers.get_many(["k"]).await),
            kind(numbers.scan(..).collect().await),
            kind(numbers.update("k", |_| ringkv::ok(Change::Delete)).await),
            kind(ringkv::key::decode::<(u32,)>(b"k")),
        ];
        assert_eq!(kinds, [Some(ErrorKind::InvalidData); 5]);
        // The keys of a JSON object are strings.
        let maps = kv.typed::<BTreeMap<(u8, u8), u8>>();
        let bad = BTreeMap::from([((1, 2), 3)]);
        assert_eq!(kind(maps.put("k", &bad).ttl(HOUR).await), Some(ErrorKind::InvalidInput));
        assert_eq!(kind(maps.put_many([("k", BTreeMap::new()), ("l", bad)]).await), Some(ErrorKind::InvalidInput));
        let error = kv.update("k", |_| Err::<Change<i64>, Error>("no".into())).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Application);
        assert_eq!(kv.get("k").await?.unwrap().version, version);
        kv.update("k", |_| ringkv::ok(Change::<&str>::Delete)).ttl(HOUR).await?;
        assert_eq!(kv.get("k").await?, None);
        Ok(())
    });
}

#[test]
fn typed_values_round_trip_and_errors_name_the_key_but_not_the_value() {
    with_client(async |kv| {
        let floats = kv.typed::<Vec<f64>>();
        let exact = Vec::from_iter((0..1_000).map(|n| f64::from(n) / 7.0 * 0.1));
        floats.put("k", &exact).await?;
        for bad in [f64::NAN, f64::INFINITY] {
            assert_eq!(kind(floats.put("k", vec![bad]).await), Some(ErrorKind::InvalidInput));
        }
        assert_eq!(floats.get("k").await?, Some(exact));
        kv.typed::<Option<f64>>().put("none", None).await?;
        kv.put("token", "\"secret\"").await?;
        let text = floats.scan("t").collect().await.unwrap_err().to_string();
        assert!(text.contains("token") && !text.contains("secret"), "{text}");
        Ok(())
    });
}

#[test]
fn tuples_sort_and_match_by_whole_parts() {
    with_client(async |kv| {
        let numbers = kv.typed::<i64>();
        let sorted = [i64::MIN, -256, -1, 0, 9, 10, 256, i64::MAX];
        numbers.put_many(sorted.map(|number| (("a", number), number))).await?;
        numbers.put_many([(("a\0", 1), 1), (("ab", 1), 1)]).await?;
        assert!(numbers.scan(("a",)).collect().await?.iter().map(|row| row.1).eq(sorted));
        let last = numbers.scan(("a", -1)..("a", 256)).reverse().page_size(2).limit(3).collect().await?;
        assert!(last.iter().map(|row| row.1).eq([10, 9, 0]));
        assert_eq!(numbers.get(("a", 9u32)).await?, Some(9));
        assert_eq!(kv.delete_range(("a", -1)..=("a", 10)).await?, 4);
        Ok(())
    });
}

#[tokio::test]
async fn range_delete_refuses_all_keys_and_reports_its_progress() -> TestResult {
    let cluster = TestCluster::start(1)?;
    let kv = cluster.client().await?;
    let interrupted = cluster.client().await?;
    kv.put_many((0..5_000).map(|n| (format!("k{n}"), "")).chain([("other".into(), "")])).await?;
    for refused in [kv.delete_range(""), kv.delete_range(..), kv.delete_range(""..), kv.delete_range("z".."a")] {
        assert_eq!(kind(refused.await), Some(ErrorKind::InvalidInput));
    }
    let mut delete = interrupted.delete_range("k");
    while kv.get("k0").await?.is_some() {
        assert_eq!(poll_immediate(&mut delete).await, None);
    }
    interrupted.close().await?;
    let error = delete.await.unwrap_err();
    assert_eq!((error.kind(), error.outcome()), (ErrorKind::Closed, Outcome::Unknown));
    assert_eq!(error.completed_keys() + kv.delete_range("k").await?, 5_000);
    assert_eq!(kv.scan(..).collect().await?.len(), 1);
    Ok(())
}

#[test]
fn racing_clients_all_create_a_keyspace_if_absent() {
    with_client(async |kv| {
        try_join_all((0..4).map(|_| kv.create_keyspace("shop").if_absent())).await?;
        for other in [kv.create_keyspace("shop").eventual(Resolve::Set), kv.create_keyspace("no name")] {
            assert_eq!(kind(other.if_absent().await), Some(ErrorKind::InvalidInput));
        }
        Ok(())
    });
}

#[tokio::test]
async fn close_finishes_writes_and_ends_watches() -> TestResult {
    let cluster = TestCluster::start(1)?;
    let kv = cluster.client().await?;
    kv.set_watch_retention("default", HOUR).await?;
    let mut watch = kv.watch("quiet").await?;
    assert_eq!(watch.next_batch().timeout(Duration::ZERO).await?.events, []);
    drop(kv.lock("lock", HOUR).await?);
    tokio::try_join!(biased; kv.put("k", "1"), kv.close())?;
    assert_eq!(kv.put("k", "2").await.unwrap_err().advice(), Advice::Reconnect);
    assert_eq!(kind(watch.next().await.unwrap()), Some(ErrorKind::Closed));
    kv.close().await?;
    let found = cluster.client().await?.get_many(["k", "lock"]).await?;
    assert!(matches!(&found[..], [Some(found), None] if found.value == "1"));
    Ok(())
}

#[test]
fn with_lock_releases_after_an_error_and_cancels_after_a_loss() {
    with_client(async |kv| {
        assert_eq!(kind(kv.with_lock("lock", HOUR, async |_| kv.get("").await).await), Some(ErrorKind::InvalidInput));
        assert_eq!(kv.get("lock").await?, None);
        let lost = kv.with_lock("lock", HOUR, async |_| kv.delete("lock").await);
        let lost = lost.await.unwrap_err();
        let endless = kv.with_lock("lock", Duration::from_secs(6), async |_| {
            kv.delete("lock").await?;
            std::future::pending::<Result<()>>().await
        });
        let endless = endless.await.unwrap_err();
        // The renewals fail for a reason other than a loss.
        let closed = kv.with_lock("lock", HOUR, async |_| {
            kv.close().await?;
            std::future::pending::<Result<()>>().await
        });
        for error in [lost, endless, closed.await.unwrap_err()] {
            assert_eq!((error.kind(), error.outcome()), (ErrorKind::LockLost, Outcome::Unknown));
        }
        Ok(())
    });
}

#[test]
fn blocking_closures_may_use_the_client() -> TestResult {
    let cluster = TestCluster::start(1)?;
    let kv = cluster.blocking_client()?;
    kv.typed::<i64>().update("k", |_| ringkv::ok(Change::Put(kv.increment("other", 7).wait()?))).wait()?;
    kv.with_lock("lock", Duration::from_secs(6), |lock| -> Result<()> {
        // A renewal changes the version.
        while kv.get("lock").wait()?.expect("the lock is renewed").version == lock.token() {
            std::thread::sleep(Duration::from_millis(50));
        }
        Ok(())
    })?;
    assert_eq!(kv.typed::<i64>().scan(..).collect().wait()?, [("k".into(), 7), ("other".into(), 7)]);
    assert_eq!(kv.scan(..).count().wait()?, 2);
    let lost = kv.with_lock("lock", HOUR, |_| kv.delete("lock").wait());
    assert_eq!(lost.unwrap_err().outcome(), Outcome::Unknown);
    kv.set_watch_retention("default", Some(HOUR)).wait()?;
    let mut watch = kv.watch("k").wait()?;
    assert_eq!(kv.delete_range("k").wait()?, 1);
    assert_eq!(watch.next().unwrap()?.value, None);
    kv.close().wait()?;
    assert_eq!(kind(kv.get("k").wait()), Some(ErrorKind::Closed));
    Ok(())
}
