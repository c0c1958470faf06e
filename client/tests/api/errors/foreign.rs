//! A client accepts the handles of its own cluster, and of no other.

use crate::{HOUR, TestResult, kind};
use ringkv::blocking::Client;
use ringkv::eventual::{Context, Resolve};
use ringkv::internal::{ClientExt, SnapshotExt};
use ringkv::{ErrorKind, Result};
use ringkv_testing::TestCluster;

/// Gives both clusters the same keyspace IDs.
fn prepare(kv: &Client) -> Result<()> {
    kv.create_keyspace("archive").wait()?;
    kv.create_keyspace("carts").eventual(Resolve::Siblings).wait()?;
    kv.set_watch_retention("default", HOUR).wait()?;
    kv.put_many([("row1", 1), ("row2", 2)]).wait()?;
    kv.siblings("carts").wait()?.put("k", "old", &Context::none()).wait().map(drop)
}

/// Passes each kind of handle of `other` to `kv`.
fn use_handles(kv: &Client, other: &Client) -> Result<[Option<ErrorKind>; 9], Box<dyn std::error::Error>> {
    let archive = other.keyspace("archive").wait()?;
    let lock = other.lock("lock", HOUR).wait()?;
    let page = other.scan("row").page_size(1).next_page().wait()?.ok_or("no page")?;
    let token = page.resume_token().ok_or("no token")?;
    let cursor = other.watch("row").wait()?.cursor();
    let context = other.siblings("carts").wait()?.get("k").wait()?.context;
    let snapshot = other.snapshot().wait()?;
    let transact = |how: u8| -> Result<()> {
        let work = kv.transact(|tx| {
            tx.put("k", 1);
            match how {
                0 => tx.keyspace(&archive).put("k", 1),
                1 => drop(tx.keyspace(&archive).get("k").wait()?),
                _ => tx.if_held(&lock),
            }
            Ok(())
        });
        work.wait()
    };
    Ok([
        kind(kv.atomic().put("k", 1).keyspace(&archive).put("k", 1).wait()),
        kind(kv.atomic().if_held(&lock).put("k", 1).wait()),
        kind(transact(0)),
        kind(transact(1)),
        kind(transact(2)),
        kind(kv.scan("row").resume(token).next_page().wait()),
        kind(kv.watch("row").resume(&cursor).wait()),
        kind(kv.siblings("carts").wait()?.put("k", "new", &context).wait()),
        kind(kv.open_snapshot(snapshot.handle().clone()).wait()),
    ])
}

#[test]
fn handles_work_only_in_their_own_cluster() -> TestResult {
    let own = TestCluster::start(1)?;
    let foreign = TestCluster::start(1)?;
    let kv = own.blocking_client()?;
    let other = foreign.blocking_client()?;
    prepare(&kv)?;
    prepare(&other)?;
    assert_eq!(use_handles(&kv, &other)?, [Some(ErrorKind::InvalidInput); 9]);
    assert_eq!(kv.get("k").wait()?, None);
    assert_eq!(kv.keyspace("archive").wait()?.get("k").wait()?, None);
    assert_eq!(kv.siblings("carts").wait()?.get("k").wait()?.values, ["old"]);
    assert_eq!(use_handles(&kv, &own.blocking_client()?)?, [None; 9]);
    Ok(())
}
