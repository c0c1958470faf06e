//! Tests with a low limit on open files. Each runs in its own process, because the limit applies to all threads.

use super::child::is_own_process;
use bytes::Bytes;
use futures_util::future::join_all;
use pollster::block_on;
use ringkv_db::{Db, Tree};
use ringkv_storage::disk::Disk;
use ringkv_storage::disk::files::Root;
use ringkv_storage::disk::posix::PosixDisk;
use ringkv_storage::disk::uring::UringDisk;
use ringkv_storage::disk::uring::driver::{Uring, UringOptions};
use ringkv_storage::engine::{Engine, EngineOptions};
use ringkv_storage::manifest::FlushPoint;
use ringkv_storage::wal::{Record, ShardState, Wal, WalOptions};
use ringkv_testbed::or_skip;
use ringkv_wire::entry::{Entry, EntryKind};
use ringkv_wire::ids::{Generation, KeyspaceId, ShardId};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::fs::File;

const KEYSPACE: KeyspaceId = KeyspaceId(1);

fn limit_open_files(files: u64) {
    setrlimit(Resource::Nofile, Rlimit { current: Some(files), ..getrlimit(Resource::Nofile) }).unwrap();
}

fn put(tree: &Tree, keys: std::ops::Range<u32>) {
    keys.for_each(|key| tree.put(&key.to_be_bytes(), &[key as u8; 100]).unwrap());
}

fn check(tree: &Tree, keys: u32) {
    assert_eq!(tree.range(..).map(Result::unwrap).count(), keys as usize);
    for key in (0..keys).step_by(97) {
        assert_eq!(tree.get(&key.to_be_bytes()).unwrap().as_deref(), Some(&[key as u8; 100][..]));
    }
}

/// The snapshots keep every table that the flushes wrote, also after compaction has replaced it.
#[test]
#[ignore = "run by .ci/slow"]
fn databases_have_more_tables_than_descriptors() {
    if !is_own_process() {
        return;
    }
    limit_open_files(64);
    let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let dbs = dirs.each_ref().map(|dir| Db::open(dir.path()).unwrap());
    let mut snapshots = Vec::new();
    for round in 0..40 {
        for db in &dbs {
            put(&db.tree("t").unwrap(), round * 200..(round + 1) * 200);
            db.flush().unwrap();
            snapshots.push((db.tree("t").unwrap(), db.snapshot(), (round + 1) * 200));
        }
    }
    dbs.iter().for_each(|db| db.compact().unwrap());
    for (tree, snapshot, keys) in snapshots {
        assert_eq!(snapshot.range(&tree, ..).map(Result::unwrap).count(), keys as usize);
    }
    drop(dbs);
    dirs.iter().for_each(|dir| check(&Db::open(dir.path()).unwrap().tree("t").unwrap(), 8_000));
    assert_eq!(getrlimit(Resource::Nofile).current, Some(64), "a library must not change the limit");
}

#[test]
fn database_recovers_when_descriptors_are_free_again() {
    if !is_own_process() {
        return;
    }
    limit_open_files(64);
    let dir = tempfile::tempdir().unwrap();
    let db = Db::open(dir.path()).unwrap();
    let tree = db.tree("t").unwrap();
    put(&tree, 0..100);
    // A background thread may hold a descriptor for a moment, so take the free ones again before each attempt.
    let mut hoard = Vec::new();
    let mut keys = 100;
    let error = loop {
        hoard.extend(std::iter::from_fn(|| File::open("/dev/null").ok()));
        put(&tree, keys..keys + 1);
        keys += 1;
        if let Err(error) = db.flush() {
            break error;
        }
    };
    assert!(error.to_string().contains("ulimit -n"), "{error}");
    drop(hoard);
    put(&tree, keys..5_000);
    db.sync().unwrap();
    // The first call may still receive the error of a retry that was already running.
    db.compact().or_else(|_| db.compact()).unwrap();
    check(&tree, 5_000);
}

/// Writes 80 overlapping tables, reopens them, reads all of them concurrently, and compacts them in one job.
async fn use_many_tables<D: Disk>(disk: D) {
    const TABLES: u64 = 80;
    let options = |seed| EngineOptions { seed, ..EngineOptions::default() };
    let engine = Engine::open(disk.clone(), "", options(1)).await.unwrap();
    for index in 1..=TABLES {
        let tree = engine.tree(ShardId(1));
        for key in (0..4).map(|step| step * TABLES + index) {
            tree.put(index, KEYSPACE, &key.to_be_bytes(), Bytes::from(vec![index as u8; 3_000]));
        }
        tree.flush(FlushPoint { index, ..FlushPoint::default() }, Vec::new()).await.unwrap();
    }
    drop(engine);
    let tree = Engine::open(disk, "", options(2)).await.unwrap().tree(ShardId(1));
    assert_eq!(tree.levels().table_count() as u64, TABLES);
    let keys: Vec<_> = (1..=TABLES).map(u64::to_be_bytes).collect();
    for _ in 0..2 {
        let found = join_all(keys.iter().map(|key| tree.get(KEYSPACE, key))).await;
        assert!((1..).zip(found).all(|(index, found)| found.unwrap().unwrap().value == vec![index; 3_000]));
        tree.compact_fully().await.unwrap();
    }
    assert_eq!(tree.levels().table_count(), 1);
}

#[test]
fn engine_has_more_tables_than_descriptors() {
    if !is_own_process() {
        return;
    }
    limit_open_files(32);
    let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
    block_on(use_many_tables(PosixDisk::open(dirs[0].path()).unwrap()));
    let Some(uring) = or_skip("io_uring", Uring::new(UringOptions::default())) else { return };
    uring.block_on(use_many_tables(UringDisk::with_root(Root::open(dirs[1].path()).unwrap(), uring.clone()))).unwrap();
    uring.shutdown().unwrap();
}

#[test]
fn wal_has_more_segments_than_descriptors() {
    if !is_own_process() {
        return;
    }
    limit_open_files(24);
    let dir = tempfile::tempdir().unwrap();
    let disk = PosixDisk::open(dir.path()).unwrap();
    let shard = ShardId(1);
    let generation = Generation(1);
    let options = WalOptions { segment_bytes: 128 << 10, ..WalOptions::new([7; 16]) };
    let body = Bytes::from(vec![7; 30_000]);
    let entry = |index| {
        let kind = EntryKind::Operations;
        let body_crc = crc32c::crc32c(&body);
        let body = body.clone();
        Record::Entry(Entry { shard, generation, term: 1, index, log_time_ms: index, kind, body_crc, body })
    };
    block_on(async {
        let (wal, _) = Wal::open(disk.clone(), "log", options).await.unwrap();
        let state = Record::ShardState(ShardState::new_voter(shard, generation));
        for record in std::iter::once(state).chain((1..=120).map(entry)) {
            wal.maintain().await.unwrap();
            wal.append(vec![record]).await.unwrap();
        }
        assert!(wal.stats().segments > 24, "{:?}", wal.stats());
        drop(wal);
        let (_, recovered) = Wal::open(disk, "log", options).await.unwrap();
        assert_eq!(recovered.shards[0].entries.len(), 120);
    });
}
