//! Batches, scans, range deletes and TTLs in eventual keyspaces.

use super::{HOUR, TestResult, kind};
use ringkv::eventual::{Context, Resolve};
use ringkv::{Bytes, ErrorKind, Result, Ttl};
use ringkv_testing::{TestCluster, with_client};
use std::time::Duration;

#[test]
fn last_writer_wins_keyspace_has_batches_scans_and_ttls() {
    with_client(async |kv| {
        kv.create_keyspace("cache").eventual(Resolve::Lww).await?;
        let cache = kv.lww("cache").await?;
        let numbers = cache.typed::<u32>();
        tokio::spawn(numbers.put_many((0..1_200).map(|n| (("n", n), n))).ttl(HOUR)).await??;
        cache.put_many([("kept", Bytes::from(vec![b'x'; 1 << 20])), ("brief", "old".into())]).await?;
        cache.put("brief", "new").ttl(Duration::from_millis(1)).await?;
        while let Some(value) = cache.get("brief").await? {
            assert_eq!(value, "new");
        }
        assert_eq!([cache.ttl("brief").await?, cache.ttl("kept").await?], [Ttl::Absent, Ttl::Never]);
        assert_eq!(numbers.get_many([("n", 7), ("n", -1)]).await?, [Some(7), None]);

        let first = cache.scan(("n",)).limit(200).next_page().await?.unwrap();
        assert!(first.rows.len() == 200 && first.rows.iter().all(|row| row.ttl.is_some()));
        let rest = numbers.scan(("n",)).resume(first.resume_token().unwrap()).collect().await?;
        assert!(rest.len() == 1_000 && first.rows.iter().all(|row| rest.iter().all(|(key, _)| *key != row.key)));

        let refused = [
            kind(cache.put("kept", "").ttl(Duration::ZERO).await),
            kind(cache.put_many([("kept", "")]).ttl(Duration::MAX).await),
            kind(cache.delete_range("").await),
            kind(cache.scan(..).reverse().collect().await),
            kind(cache.scan(..).resume(first.resume_token().unwrap()).collect().await),
            kind(cache.r(9).scan(..).collect().await),
        ];
        assert_eq!(refused, [Some(ErrorKind::InvalidInput); 6]);
        assert_eq!(cache.delete_many(["absent", ""]).await.unwrap_err().error().completed_keys(), 1);
        assert_eq!(cache.delete_range(("n",)).await?, 1_200);
        // These are more scans than a replica serves at a time.
        for rows in futures_util::future::try_join_all((0..6).map(|_| cache.scan(..).collect())).await? {
            assert!(matches!(&rows[..], [row] if row.value.len() == 1 << 20));
        }
        Ok(())
    });
}

#[test]
fn blocking_client_scans_and_deletes_siblings_sets_and_counters() -> TestResult {
    let cluster = TestCluster::start(1)?;
    let kv = cluster.blocking_client()?;
    let none = &Context::none();
    for resolve in [Resolve::Siblings, Resolve::Set, Resolve::Counter] {
        kv.create_keyspace(&resolve.to_string()).eventual(resolve).wait()?;
    }
    let carts = kv.siblings("siblings").wait()?;
    let tags = kv.set("set").wait()?;
    let likes = kv.counter("counter").wait()?;
    let pairs = [("a", "1"), ("a", "2"), ("b", "3")];
    carts.put_many(pairs.map(|(key, value)| (key, value, none))).wait()?;
    tags.add_many(pairs).wait()?;
    likes.add_many([("a", 1), ("a", -3)]).wait()?;
    for (scan, values) in [(carts.scan("a"), &["1", "2"][..]), (tags.scan("a"), &["1", "2"]), (likes.scan(..), &["-2"])]
    {
        assert_eq!(scan.limit(1).map(|row| Ok(row?.value)).collect::<Result<Vec<_>>>()?, values);
    }
    assert_eq!([carts.delete_range("a").wait()?, tags.delete_range("a").wait()?], [1, 1]);
    for found in [carts.get_many(["a", "b"]).wait()?, tags.get_many(["a", "b"]).wait()?] {
        assert!(found[0].values.is_empty() && found[1].values == ["3"]);
    }
    assert_eq!(likes.get_many(["a", "b"]).wait()?, [-2, 0]);
    Ok(())
}
