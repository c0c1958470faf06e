//! Backward compatibility with format version 1 (FORMAT.md §2.7, §3.2), using the files in `fixtures/version-1`.

use crate::harness::{CachedLookup, DIR, Replica, SHARD, get_cached, open, scan_all, table_files};
use ringkv_storage::disk::fault::{FaultDisk, block_on};
use ringkv_storage::disk::{Disk, DiskBuf, OpenMode};
use ringkv_storage::error::StorageError;
use ringkv_wire::ids::KeyspaceId;

const FILES: [(&str, &[u8]); 4] = [
    ("CURRENT", include_bytes!("../../fixtures/version-1/CURRENT")),
    ("MANIFEST-0000000000000001", include_bytes!("../../fixtures/version-1/MANIFEST-0000000000000001")),
    ("tables/0000000000000001.sst", include_bytes!("../../fixtures/version-1/tables_0000000000000001.sst")),
    ("tables/0000000000000002.sst", include_bytes!("../../fixtures/version-1/tables_0000000000000002.sst")),
];

/// Repeats the writes that produced the fixtures.
fn write_history(replica: &mut Replica) {
    for round in 0..2u8 {
        for key in 0..120u8 {
            let value = vec![round.wrapping_mul(31) ^ key; 20 + usize::from(key)];
            let name = [b"a shared beginning/".as_slice(), &[key % 90, key]].concat();
            replica.write(1 + u32::from(key % 3 == 0), &name, (key % 9 != round).then_some(value.as_slice()));
        }
        replica.write(2, b"large", Some(&vec![round; 9000]));
    }
}

async fn copy_fixtures(disk: &FaultDisk) -> Result<(), StorageError> {
    for dir in [DIR.to_owned(), format!("{DIR}/tables")] {
        disk.create_dir(&dir).await?;
    }
    for (name, bytes) in FILES {
        let file = disk.open(&format!("{DIR}/{name}"), OpenMode::Create).await?;
        let mut buf = DiskBuf::zeroed(bytes.len());
        buf.copy_from_slice(bytes);
        disk.write_at(&file, 0, buf).await.0?;
        disk.sync(&file).await?;
    }
    for dir in ["", DIR, &format!("{DIR}/tables")] {
        disk.sync_dir(dir).await?;
    }
    Ok(())
}

/// Returns a replica that has the fixtures on its disk and the matching log.
fn v1_replica() -> Replica {
    let mut replica = Replica::new(FaultDisk::new(1));
    write_history(&mut replica);
    replica.acknowledged = replica.index();
    let disk = FaultDisk::new(2);
    block_on(copy_fixtures(&disk)).expect("cannot copy the fixtures");
    replica.reopen(disk).expect("cannot open the version 1 store");
    replica
}

#[test]
fn v1_store_is_readable_and_upgraded_by_compaction() {
    let mut replica = v1_replica();
    replica.check();
    assert_eq!((replica.engine.stats().tables_without_filter, replica.tree.corruption().is_none()), (0, true));
    assert_eq!(get_cached(&replica.tree, KeyspaceId(1), b"a shared beginning/x"), CachedLookup::Absent);
    let version = |path: &str| replica.disk.peek(path).map(|bytes| bytes[bytes.len() - 124]);
    assert!(table_files(&replica.disk).iter().all(|path| version(path) == Some(1)));
    replica.write(1, b"new", Some(b"value"));
    replica.flush().expect("flush failed");
    block_on(replica.tree.compact_fully()).expect("compaction failed");
    replica.check();
    let version = |path: &str| replica.disk.peek(path).map(|bytes| bytes[bytes.len() - 124]);
    assert!(table_files(&replica.disk).iter().all(|path| version(path) == Some(2)));
    replica.reopen(replica.disk.crash_power()).expect("open failed");
    replica.check();
}

#[test]
fn corruption_in_a_v1_table_is_detected() {
    let intact = v1_replica();
    let expected = intact.expected(intact.index());
    let path = table_files(&intact.disk).remove(0);
    for offset in (0..20_000).step_by(97) {
        let disk = intact.disk.fork(offset);
        assert!(disk.flip_bit(&path, offset, 3));
        let tree = open(&disk, 900 + offset).expect("the manifest must be intact").tree(SHARD);
        match scan_all(&tree) {
            Ok(map) => assert!(map == expected, "wrong data after a flip at {offset}"),
            Err(error) => assert!(error.is_corruption(), "{error}"),
        }
    }
}
