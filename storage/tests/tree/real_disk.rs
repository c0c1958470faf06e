//! Tests of the engine on real files, with the POSIX and io_uring disks.

mod same_bytes;

use crate::harness::{DIR, SHARD, flush_point, options};
use bytes::Bytes;
use pollster::block_on;
use ringkv_storage::disk::Disk;
use ringkv_storage::disk::files::Root;
use ringkv_storage::disk::posix::PosixDisk;
use ringkv_storage::disk::uring::UringDisk;
use ringkv_storage::disk::uring::driver::{Uring, UringOptions};
use ringkv_storage::engine::Engine;
use ringkv_testbed::or_skip;
use ringkv_wire::ids::KeyspaceId;

const K: KeyspaceId = KeyspaceId(1);

async fn write_and_reopen<D: Disk>(disk: D) {
    let big = vec![5; 300_000];
    let mut tables = 0;
    for boot in 1..=3u64 {
        let engine = Engine::open(disk.clone(), DIR, options(boot)).await.expect("open failed");
        let tree = engine.tree(SHARD);
        for key in 0..500 * (boot - 1) {
            let got = tree.get(K, &key.to_be_bytes()).await.expect("read failed").expect("must exist");
            assert_eq!((got.value.len() as u64, got.version), (key % 300, key + 1));
        }
        for key in 500 * (boot - 1)..500 * boot {
            tree.put(key + 1, K, &key.to_be_bytes(), Bytes::copy_from_slice(&big[..(key % 300) as usize]));
        }
        tree.put(500 * boot, KeyspaceId(2), b"big", Bytes::copy_from_slice(&big));
        tree.flush(flush_point(500 * boot), vec![]).await.expect("flush failed");
        if boot == 2 {
            tree.compact_fully().await.expect("compaction failed");
        }
        assert_eq!(tree.levels().run_count(), [1, 1, 2][boot as usize - 1]);
        tables = tree.levels().table_count();
        let mut iter = tree.iter();
        let mut keys = 0;
        while iter.next().await.expect("read failed").is_some() {
            keys += 1;
        }
        assert_eq!(keys, 500 * boot + 1);
        let got = tree.get(KeyspaceId(2), b"big").await.expect("read failed").expect("must exist");
        assert_eq!(got.value, big);
    }
    assert_eq!(disk.list(&format!("{DIR}/tables")).await.expect("list failed").len(), tables);
    let names = disk.list(DIR).await.expect("list failed");
    assert_eq!(names, ["CURRENT", "MANIFEST-0000000000000003", "tables"]);
}

#[test]
fn scrub_detects_a_table_that_was_deleted_while_it_is_open() {
    let dir = tempfile::tempdir().unwrap();
    block_on(async {
        let engine = Engine::open(PosixDisk::open(dir.path()).unwrap(), DIR, options(1)).await.unwrap();
        let tree = engine.tree(SHARD);
        tree.put(1, K, b"key", Bytes::from("value"));
        tree.flush(flush_point(1), vec![]).await.unwrap();
        tree.scrubber().scrub(Default::default(), u64::MAX).await;
        assert!(tree.levels().corruption().is_none());

        let table = std::fs::read_dir(dir.path().join(DIR).join("tables")).unwrap().next().unwrap().unwrap();
        std::fs::remove_file(table.path()).unwrap();
        tree.scrubber().scrub(Default::default(), u64::MAX).await;
        assert!(tree.levels().corruption().is_some() && tree.scrubber().recheck().await.is_err());
    });
}

#[test]
fn engine_works_on_the_posix_disk() {
    let dir = tempfile::tempdir().unwrap();
    block_on(write_and_reopen(PosixDisk::open(dir.path()).unwrap()));
}

#[test]
fn engine_works_on_the_uring_disk() {
    let Some(uring) = or_skip("io_uring", Uring::new(UringOptions { submissions: 16, completions: 64 })) else {
        return;
    };
    let dir = tempfile::tempdir().unwrap();
    uring.block_on(write_and_reopen(UringDisk::with_root(Root::open(dir.path()).unwrap(), uring.clone()))).unwrap();
    uring.shutdown().unwrap();
}
