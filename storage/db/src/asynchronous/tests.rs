//! Tests of the async API that need access to internals.

use crate::journal::{Segment, SyncPages};
use crate::tests::stall;
use crate::tree::NewValue;
use crate::{AsyncDb, AsyncTree, Db, Error};
use futures_util::future::{join_all, select_all};
use ringkv_storage::disk::blocking_thread::block_on;
use ringkv_storage::error::StorageError;
use ringkv_storage::key::{NEVER_MS, Value};
use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::channel;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};
use tempfile::TempDir;

/// Polls `future` once with a no-op waker.
fn poll_once<F: Future + ?Sized>(future: &mut Pin<Box<F>>) -> Poll<F::Output> {
    future.as_mut().poll(&mut Context::from_waker(Waker::noop()))
}

/// Returns the output of a future that must complete in its first poll.
fn expect_ready<T>(future: impl Future<Output = T>) -> T {
    match poll_once(&mut Box::pin(future)) {
        Poll::Ready(output) => output,
        Poll::Pending => panic!("the future did not complete in its first poll"),
    }
}

fn open() -> (TempDir, AsyncDb, AsyncTree) {
    open_with_sync(Box::new(Segment::sync_pages))
}

fn open_with_sync(sync_pages: SyncPages) -> (TempDir, AsyncDb, AsyncTree) {
    let dir = tempfile::tempdir().expect("temp dir");
    let builder = Db::builder().memtable_bytes(1 << 20).cache_bytes(1 << 20);
    let db = builder.open_with_sync(dir.path(), sync_pages).expect("opened").asynchronous();
    let tree = block_on(db.tree("t")).expect("open tree");
    (dir, db, tree)
}

#[test]
fn in_memory_calls_complete_in_the_first_poll() {
    let (_dir, db, tree) = open();
    expect_ready(db.tree("t")).expect("open tree");
    expect_ready(tree.put(b"k", b"v")).expect("written");
    expect_ready(tree.put_with_ttl(b"k2", b"v", std::time::Duration::from_secs(1000))).expect("written");
    expect_ready(tree.delete(b"k2")).expect("written");
    let mut batch = db.batch();
    batch.put(tree.blocking(), b"k3", b"v");
    expect_ready(db.write(batch, Default::default())).expect("written");
    let snapshot = db.snapshot();
    let check_reads = || {
        assert_eq!(expect_ready(tree.get(b"k")).expect("read").as_deref(), Some(&b"v"[..]));
        assert_eq!(expect_ready(snapshot.get(&tree, b"k")).expect("read").as_deref(), Some(&b"v"[..]));
        assert_eq!(expect_ready(tree.get(b"k2")).expect("read"), None);
        let many = expect_ready(tree.get_many(&[&b"k"[..], b"none", b"k3"])).expect("read");
        assert_eq!(many.iter().map(Option::is_some).collect::<Vec<_>>(), [true, false, true]);
    };
    check_reads();
    assert!(expect_ready(tree.compare_and_set(b"k", Some(b"v"), Some(b"v"))).expect("written"));
    assert_eq!(expect_ready(tree.increment(b"n", 7)).expect("written"), 7);
    block_on(db.sync()).expect("synced");
    expect_ready(db.sync()).expect("already durable");
    block_on(db.compact()).expect("compacted");
    // The first read of each key fills the cache from disk; `check_reads` then hits the cache.
    for key in [&b"k"[..], b"k2", b"k3"] {
        block_on(tree.get(key)).expect("read");
    }
    check_reads();
    assert_eq!(expect_ready(tree.increment(b"n", 1)).expect("written"), 8);
}

#[test]
fn uncached_blocks_are_read_on_the_pool() {
    let (_dir, db, tree) = open();
    let keys: Vec<[u8; 4]> = (0..20u32).map(u32::to_be_bytes).collect();
    block_on(join_all(keys.iter().map(|key| tree.put(key, &[7; 4000]))));
    block_on(db.compact()).expect("compacted");
    let (_, misses) = db.0.core().cache.hits_and_misses();
    let mut waited = 0;
    for key in &keys {
        let mut get = Box::pin(tree.get(key));
        let found = match poll_once(&mut get) {
            Poll::Ready(found) => found,
            Poll::Pending => {
                waited += 1;
                block_on(get)
            }
        };
        assert_eq!(found.expect("read").as_deref(), Some(&[7; 4000][..]));
    }
    // A pool thread can finish before the poll checks for its reply, but not every time.
    assert!(waited > 0, "uncached reads blocked the polling thread");
    assert_eq!(db.0.core().cache.hits_and_misses().1, misses + 20, "each read must count exactly one cache miss");
    expect_ready(tree.get(&keys[0])).expect("block is cached");
    // A newer tombstone hides the value in the table.
    block_on(tree.delete(&keys[0])).expect("written");
    assert_eq!(expect_ready(tree.get(&keys[0])).expect("read"), None);
}

/// The test holds the writer lock, as a writer that waits for memtable memory would.
#[test]
fn busy_writer_or_large_value_does_not_block_the_executor() {
    let (_dir, db, tree) = open();
    expect_ready(tree.put(b"k", b"v")).expect("written");
    let busy = db.0.core().writer();
    let keys: Vec<[u8; 4]> = (0..100u32).map(u32::to_be_bytes).collect();
    let mut puts: Vec<_> = keys.iter().map(|key| Box::pin(tree.put(key, b"v"))).collect();
    assert!(puts.iter_mut().all(|put| poll_once(put).is_pending()));
    let mut add = Box::pin(tree.increment(b"n", 1));
    assert!(poll_once(&mut add).is_pending());
    assert_eq!(expect_ready(tree.get(b"k")).expect("read").as_deref(), Some(&b"v"[..]));
    drop(busy);
    block_on(join_all(puts)).into_iter().collect::<Result<Vec<()>, Error>>().expect("written");
    assert_eq!(block_on(add).expect("written"), 1);
    block_on(db.flush()).expect("flushed");
    for (bytes, inline) in [(1 << 10, true), (300 << 10, false)] {
        let value = vec![7; bytes];
        let op = tree.blocking().op(b"large", Some(&value), NEVER_MS).expect("valid size");
        assert_eq!(db.0.core().try_write(&[op], None).expect("no error").is_some(), inline, "{bytes} bytes");
    }
    assert_eq!(tree.blocking().range(..).count(), 103);
}

/// With memtable memory exhausted and flushes stalled, a write waits on the pool. Cached and disk reads still work.
#[test]
fn full_memtable_does_not_block_the_executor() {
    let (_dir, db, tree) = open();
    block_on(async {
        tree.put(b"on disk", b"v").await.expect("written");
        db.compact().await.expect("compacted");
    });
    let resume = stall(&db.0);
    let mut written = 0u32;
    let value = [7; 1000];
    let mut waiting = loop {
        let key = written.to_be_bytes();
        let tree = tree.clone();
        let mut put: Pin<Box<dyn Future<Output = Result<(), Error>> + Send>> =
            Box::pin(async move { tree.put(&key, &value).await });
        // Rotation is fast while memory is free, so a write that is pending for 1 s is waiting for a flush.
        let mut polls = 0;
        while poll_once(&mut put).is_pending() && polls < 200 {
            std::thread::park_timeout(std::time::Duration::from_millis(5));
            polls += 1;
        }
        if polls == 200 {
            break put;
        }
        written += 1;
    };
    assert!(written > 500, "writes blocked before memory was full, after {written} puts");
    let mut more: Vec<_> = (0..50u32).map(|n| Box::pin(tree_put(&tree, n))).collect();
    assert!(more.iter_mut().all(|put| poll_once(put).is_pending()));
    assert_eq!(expect_ready(tree.get(&7u32.to_be_bytes())).expect("read").as_deref(), Some(&value[..]));
    assert_eq!(block_on(tree.get(b"on disk")).expect("read").as_deref(), Some(&b"v"[..]));
    assert!(poll_once(&mut waiting).is_pending());
    drop(resume);
    block_on(waiting).expect("written");
    block_on(join_all(more)).into_iter().collect::<Result<Vec<()>, Error>>().expect("written");
    assert_eq!(tree.blocking().range(..).count() as u32, written + 52);
}

async fn tree_put(tree: &AsyncTree, n: u32) -> Result<(), Error> {
    tree.put(&(1 << 20 | n).to_be_bytes(), &[1; 1000]).await
}

/// A sync hook that counts its calls, delays each by 2 ms, and fails call number `failing` (0 is the open's sync).
fn counting_sync(calls: &Arc<AtomicUsize>, failing: usize) -> SyncPages {
    let calls = calls.clone();
    Box::new(move |segment: &Segment, range| {
        let call = calls.fetch_add(1, Ordering::SeqCst);
        std::thread::park_timeout(std::time::Duration::from_millis(2));
        if call == failing { Err(std::io::Error::from_raw_os_error(5)) } else { segment.sync_pages(range) }
    })
}

#[test]
fn synced_writes_share_syncs_and_return_only_when_durable() {
    let calls = Arc::new(AtomicUsize::new(0));
    let (_dir, db, tree) = open_with_sync(counting_sync(&calls, usize::MAX));
    let before = calls.load(Ordering::SeqCst);
    let put = |n: u32| {
        let db = &db;
        let tree = &tree;
        async move {
            tree.put_synced(&n.to_be_bytes(), b"v").await.expect("synced");
            let core = db.0.core();
            let newest = core.super_version.load().get(&core.cache, lookup_key(tree, &n.to_be_bytes()), u64::MAX);
            let version = newest.expect("read").expect("written").version;
            assert!(
                core.journal.is_synced(crate::journal::Position(version)).expect("no error"),
                "returned before its sync"
            );
        }
    };
    block_on(join_all((0..200).map(put)));
    let syncs = calls.load(Ordering::SeqCst) - before;
    assert!((1..=50).contains(&syncs), "{syncs} syncs for 200 writes");
    assert_eq!(tree.blocking().range(..).count(), 200);
}

fn lookup_key<'k>(tree: &AsyncTree, key: &'k [u8]) -> ringkv_storage::tree::LookupKey<'k> {
    ringkv_storage::tree::LookupKey::new(tree.blocking().keyspace(), key)
}

#[test]
fn failed_sync_is_reported_to_all_waiters() {
    let calls = Arc::new(AtomicUsize::new(0));
    let (_dir, db, tree) = open_with_sync(counting_sync(&calls, 1));
    assert_eq!(calls.load(Ordering::SeqCst), 1, "opening syncs once");
    let keys: Vec<[u8; 4]> = (0..50u32).map(u32::to_be_bytes).collect();
    let results = block_on(join_all(keys.iter().map(|key| tree.put_synced(key, b"v"))));
    let poisoned = |result: &Result<(), Error>| matches!(result, Err(Error::Storage(StorageError::Poisoned { .. })));
    assert!(results.iter().all(poisoned), "{results:?}");
    assert!(poisoned(&block_on(db.sync())) && poisoned(&expect_ready(tree.put(b"k", b"v"))));
    // The write became visible before its sync failed.
    assert_eq!(expect_ready(tree.get(&keys[0])).expect("read").as_deref(), Some(&b"v"[..]));
}

/// A future that is no longer polled must not block other calls, whether or not it is dropped.
#[test]
fn dropped_or_unpolled_futures_do_not_block_others() {
    let calls = Arc::new(AtomicUsize::new(0));
    let (dir, db, tree) = open_with_sync(counting_sync(&calls, usize::MAX));
    let keys: Vec<[u8; 4]> = (0..40u32).map(u32::to_be_bytes).collect();
    let mut futures: Vec<_> = keys.iter().map(|key| Box::pin(tree.put_synced(key, b"v"))).collect();
    futures.retain_mut(|future| poll_once(future).is_pending());
    futures.truncate(20);
    let busy = db.0.core().writer();
    let mut puts: Vec<_> = keys.iter().map(|key| Box::pin(tree.put(key, b"newer"))).collect();
    assert!(puts.iter_mut().all(|put| poll_once(put).is_pending()));
    puts.truncate(10);
    drop(busy);
    block_on(tree.put_synced(b"k", b"v")).expect("completes while other futures are not polled");
    // Queued writes are applied before a later request, even if their futures were dropped.
    block_on(select_all([Box::pin(db.flush())])).0.expect("flushed");
    assert!(keys.iter().all(|key| tree.blocking().get(key).expect("read").as_deref() == Some(&b"newer"[..])));
    block_on(join_all(futures)).into_iter().collect::<Result<Vec<()>, Error>>().expect("synced");
    drop(puts);
    drop((tree, db));
    let db = Db::open(dir.path()).expect("database was closed");
    assert_eq!(db.tree("t").expect("open tree").range(..).count(), 41);
}

#[test]
fn panicking_job_fails_only_its_own_future() {
    let (_dir, db, tree) = open();
    let queues = &db.0.0.queues;
    let (resume, resume_rx) = channel::<()>();
    let first = queues.writes.run(move || resume_rx.recv().is_err());
    let panics = queues.writes.run(|| panic!("intentional panic"));
    let next = queues.writes.run(|| 7);
    drop(resume);
    assert_eq!((block_on(first), block_on(panics), block_on(next)), (Some(true), None::<()>, Some(7)));
    assert_eq!(block_on(super::pool::run(|| panic!("intentional panic"))), None::<()>);
    block_on(tree.put_synced(b"k", b"v")).expect("written");
}

#[test]
fn handles_and_futures_are_send() {
    fn assert_send<T: Send>(_: &T) {}
    fn assert_send_sync<T: Send + Sync>() {}
    assert_send_sync::<(Db, crate::Tree, crate::Snapshot, crate::Batch)>();
    assert_send_sync::<(AsyncDb, AsyncTree, crate::AsyncSnapshot)>();
    fn assert_type_is_send<T: Send>() {}
    assert_type_is_send::<(crate::Range, crate::AsyncRange)>();
    let (_dir, db, tree) = open();
    let snapshot = db.snapshot();
    let mut range = tree.range(..);
    assert_send(&AsyncDb::open("path"));
    assert_send(&Db::builder().open_async("path"));
    assert_send(&db.tree("t"));
    assert_send(&db.write(db.batch(), Default::default()));
    assert_send(&(db.sync(), db.flush(), db.wait_for_compaction(), db.compact(), db.checkpoint("path")));
    assert_send(&db.clone().close());
    assert_send(&(tree.get(b"k"), tree.get_many(&[b"k"]), tree.put(b"k", b"v"), tree.put_synced(b"k", b"v")));
    assert_send(&(tree.put_with_ttl(b"k", b"v", std::time::Duration::ZERO), tree.delete(b"k")));
    assert_send(&(tree.compare_and_set(b"k", None, None), tree.increment(b"k", 1)));
    assert_send(&snapshot.get(&tree, b"k"));
    assert_send(&range.next());
}

/// Syncs occupy only one pool thread, regardless of how many futures wait for them.
#[test]
fn pending_syncs_do_not_starve_reads() {
    let (resume, resume_rx) = channel();
    let resume_rx = Mutex::new(resume_rx);
    let calls = AtomicUsize::new(0);
    let stalling_sync = Box::new(move |segment: &Segment, range| {
        // Call 0 is the open's sync. Call 1, the first sync for a write, stalls.
        if calls.fetch_add(1, Ordering::SeqCst) == 1 {
            let _: Result<(), _> = resume_rx.lock().expect("no panic").recv();
        }
        segment.sync_pages(range)
    });
    let (_dir, db, tree) = open_with_sync(stalling_sync);
    block_on(tree.put(b"on disk", b"v")).expect("written");
    block_on(db.compact()).expect("compacted");
    let keys: Vec<[u8; 4]> = (0..200u32).map(u32::to_be_bytes).collect();
    let mut puts: Vec<_> = keys.iter().map(|key| Box::pin(tree.put_synced(key, b"v"))).collect();
    assert!(puts.iter_mut().all(|put| poll_once(put).is_pending()));
    assert_eq!(block_on(tree.get(b"on disk")).expect("read").as_deref(), Some(&b"v"[..]));
    assert!(puts.iter_mut().all(|put| poll_once(put).is_pending()));
    drop(resume);
    block_on(join_all(puts)).into_iter().collect::<Result<Vec<()>, Error>>().expect("synced");
}

/// A throttled write serves its delay on the pool, not in the poll. The write is visible before the delay ends.
#[test]
fn write_delay_is_served_on_the_pool() {
    let (_dir, db, tree) = open();
    let mut waited = 0;
    for n in 0..50u32 {
        // Set the delay in every iteration, because the background thread periodically resets it.
        db.0.core().write_delay_ns_per_byte.store(1e5_f64.to_bits(), Ordering::Relaxed);
        let key = n.to_be_bytes();
        let mut put = Box::pin(tree.put(&key, b"v"));
        if poll_once(&mut put).is_pending() {
            waited += 1;
            assert_eq!(expect_ready(tree.get(&key)).expect("read").as_deref(), Some(&b"v"[..]));
            block_on(put).expect("written");
        }
    }
    assert!(waited > 0, "no write was delayed");
}

/// A caller that takes only the first item of a long range causes few block reads.
#[test]
fn first_range_item_reads_few_blocks() {
    let (_dir, db, tree) = open();
    let keys: Vec<[u8; 4]> = (0..2000u32).map(u32::to_be_bytes).collect();
    block_on(join_all(keys.iter().map(|key| tree.put(key, &[7; 300]))));
    block_on(db.compact()).expect("compacted");
    let lookups = || {
        let (hits, misses) = db.0.core().cache.hits_and_misses();
        hits + misses
    };
    let before = lookups();
    assert_eq!(block_on(tree.range(..).next()).expect("next item").expect("read").0, keys[0][..]);
    assert!((1..=4).contains(&(lookups() - before)), "{} blocks for one item", lookups() - before);
    let mut range = tree.range(..);
    for key in &keys {
        assert_eq!(block_on(range.next()).expect("next item").expect("read").0, key[..]);
    }
}

/// Another write changes the key between the read and the write. Covers an inline write and a large one on the pool.
#[test]
fn update_retries_after_a_concurrent_write() {
    let (_dir, _db, tree) = open();
    for bytes in [4, 300 << 10] {
        let mut attempts = 0;
        let new_value = vec![7; bytes];
        let change = |found: Option<&Value>| {
            attempts += 1;
            if attempts == 1 {
                tree.blocking().put(b"k", b"concurrent")?;
            } else {
                assert_eq!(found.map(|found| &found.value[..]), Some(&b"concurrent"[..]));
            }
            Ok(Some(NewValue { value: Some(bytes::Bytes::copy_from_slice(&new_value)), expiry_ms: NEVER_MS }))
        };
        block_on(tree.update(b"k", change)).expect("written");
        assert_eq!(attempts, 2, "{bytes} bytes");
        assert_eq!(block_on(tree.get(b"k")).expect("read").as_deref(), Some(&new_value[..]));
    }
}
