//! Read snapshots. The simulator tests their protocol.

use crate::{HOUR, TestResult, kind};
use ringkv::eventual::Resolve;
use ringkv::internal::{ClientExt, PinLevel, PinSpec, SnapshotExt, SnapshotHandle};
use ringkv::stats::CallKind;
use ringkv::{Advice, ErrorKind, KeyRange};
use ringkv_testing::{TestCluster, with_client};

#[test]
fn snapshot_reads_one_instant_until_it_is_released() {
    with_client(async |kv| {
        kv.create_keyspace("other").await?;
        kv.create_keyspace("carts").eventual(Resolve::Set).await?;
        kv.put_many([("a", "1"), ("b", "2")]).ttl(HOUR).await?;
        let snapshot = tokio::spawn(kv.snapshot()).await??;
        let a = snapshot.get("a").await?;
        assert!(a.as_ref().is_some_and(|a| a.value == "1" && a.ttl.is_some()));
        kv.put_many([("a", "3"), ("c", "4")]).await?;
        kv.keyspace("other").await?.put("a", "5").await?;
        assert_eq!(snapshot.get_many(["c", "a"]).await?, [None, a]);
        assert_eq!(snapshot.keyspace("other").await?.get("a").await?, None);
        assert!(snapshot.scan(..).reverse().collect().await?.iter().map(|row| &row.value).eq(["2", "1"]));

        let token = snapshot.scan(..).page_size(1).next_page().await?.and_then(|page| page.resume_token()).unwrap();
        assert_eq!(snapshot.scan(..).resume(token.clone()).collect().await?.len(), 1);
        let misuses = [
            kind(kv.scan(..).resume(token).collect().await),
            kind(snapshot.get("").await),
            kind(snapshot.keyspace("carts").await?.get("a").await),
            kind(kv.keyspace("carts").await?.snapshot().await),
        ];
        assert_eq!(misuses, [Some(ErrorKind::InvalidInput); 4]);

        snapshot.release().await?;
        let error = snapshot.get("a").await.unwrap_err();
        assert_eq!((error.kind(), error.advice()), (ErrorKind::SnapshotLost, Advice::StartOver));
        Ok(())
    });
}

#[test]
fn blocking_client_renews_releases_and_hands_over_its_pins() -> TestResult {
    let cluster = TestCluster::start(1)?;
    let kv = ringkv::blocking::connect(format!("ringkv://{}", cluster.seeds().join(",")))?;
    kv.put("a", "1").wait()?;
    let map = kv.map().wait()?;
    let keyspace = map.keyspace("default").unwrap().id;
    let unit = map.shard_of(keyspace, b"a").unwrap().id;

    let pin = kv.pin(PinSpec::unit(PinLevel::Shard, unit)).wait()?;
    // Two calls have taken the pin, and the third renews it in the background.
    while kv.stats().wait()?.calls.completed.of(CallKind::Snapshot) < 3 {
        std::thread::yield_now();
    }
    let text = pin.handle().to_string();
    pin.keep_on_drop();
    drop(pin);
    assert!(text[1..].parse::<SnapshotHandle>().is_err());
    let opened = kv.open_snapshot(text.parse()?).wait()?;
    let read = || opened.scan_unit(keyspace, unit, KeyRange::all()).next().transpose();
    assert!(read()?.is_some());
    opened.release_unit(unit).wait()?;
    assert_eq!(kind(read()), Some(ErrorKind::SnapshotLost));

    let mut scan = kv.snapshot().wait()?.scan(..);
    kv.delete("a").wait()?;
    assert_eq!(scan.next().transpose()?.map(|row| row.value), Some("1".into()), "a scan keeps its snapshot");
    let dropped = kv.snapshot().wait()?.handle().clone();
    // The release has a connection of its own, so a read can overtake it. The renewals rule out an expiry.
    let renewed = kv.open_snapshot(dropped).wait()?;
    let mut errors = std::iter::repeat_with(|| kind(renewed.get("a").wait())).take(100_000).flatten();
    assert_eq!(errors.next(), Some(ErrorKind::SnapshotLost));
    Ok(())
}
