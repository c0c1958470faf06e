//! Tests of the async API with concurrent tasks and cancelled futures. The `model` tests cover both APIs.

use super::harness::small;
use futures_util::future::{join_all, try_join_all};
use futures_util::{StreamExt, TryStreamExt};
use ringkv_db::{AsyncDb, AsyncTree, Error};
use ringkv_storage::disk::blocking_thread::block_on;
use std::task::{Context, Poll, Waker};

async fn open(dir: &tempfile::TempDir) -> (AsyncDb, AsyncTree) {
    let db = small().open_async(dir.path()).await.unwrap();
    let tree = db.tree("t").await.unwrap();
    (db, tree)
}

/// On a multi-threaded runtime, no put and no counter increment is lost.
#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
async fn tasks_do_not_lose_each_others_writes() {
    let dir = tempfile::tempdir().unwrap();
    let (db, tree) = open(&dir).await;
    let run_task = |task: u32| {
        let db = db.clone();
        let tree = tree.clone();
        async move {
            for n in 0..1000u32 {
                let key = (task * 10_000 + n).to_be_bytes();
                match n % 100 {
                    0 => tree.put_synced(&key, &[1; 200]).await?,
                    1 => db.sync().await?,
                    2 => {
                        assert_eq!(tree.get(&(task * 10_000).to_be_bytes()).await?.map(|value| value.len()), Some(200))
                    }
                    _ => tree.put(&key, &[1; 200]).await?,
                }
                tree.increment(b"count", 1).await?;
            }
            Ok::<(), Error>(())
        }
    };
    let tasks: Vec<_> = (0..8).map(|task| tokio::spawn(run_task(task))).collect();
    for task in tasks {
        task.await.unwrap().unwrap();
    }
    for _ in 0..2 {
        assert_eq!(tree.get(b"count").await.unwrap().as_deref(), Some(&8000i64.to_le_bytes()[..]));
        assert_eq!(tree.range(..).count().await, 8 * (1000 - 20) + 1);
        db.compact().await.unwrap();
    }
}

/// Dropping a pending `next` future loses no entry, and the `Stream` interface yields the same entries.
#[test]
fn range_next_is_cancel_safe() {
    let dir = tempfile::tempdir().unwrap();
    block_on(async {
        let (db, tree) = open(&dir).await;
        let keys: Vec<[u8; 4]> = (0..5000u32).map(u32::to_be_bytes).collect();
        try_join_all(keys.iter().map(|key| tree.put(key, &[7; 300]))).await.unwrap();
        db.compact().await.unwrap();
        let mut range = tree.prefix(b"").reverse();
        for key in keys.iter().rev() {
            // Poll the future once and drop it.
            let cancelled = Box::pin(range.next()).as_mut().poll(&mut Context::from_waker(Waker::noop()));
            let item = match cancelled {
                Poll::Ready(item) => item,
                Poll::Pending => range.next().await,
            };
            assert_eq!(item.unwrap().unwrap().0, key[..]);
        }
        assert!(range.next().await.is_none());
        let all: Vec<_> = tree.range(..).map_ok(|(key, _)| key).try_collect().await.unwrap();
        assert!(all.iter().zip(&keys).all(|(found, key)| found == &key[..]) && all.len() == 5000);
        let firsts = join_all((0..20).map(|_| async { tree.range(..).next().await.is_some() })).await;
        assert_eq!(firsts, [true; 20]);
    });
}
