//! The formats of release 0.3 (`docs/operate/upgrades.md`): the WAL, SSTables and the manifest in
//! `fixtures/release-0.3`, the WAL with end markers in `fixtures/release-0.4`, and a table with a grouped index in
//! `fixtures/release-0.5`.
//!
//! The writers must produce these files byte for byte, and the readers must accept them. Never change a fixture. A test
//! records a folder that does not exist and then fails, which is how a later release adds its own.

use crate::harness::{Replica, options, uncompressed_flushes};
use bytes::Bytes;
use ringkv_storage::disk::fault::{FaultDisk, block_on};
use ringkv_storage::disk::{Disk, DiskBuf, OpenMode};
use ringkv_storage::engine::EngineOptions;
use ringkv_storage::error::StorageError;
use ringkv_storage::key::NEVER_MS;
use ringkv_storage::sst::block::compression::Compression;
use ringkv_storage::wal::{HardState, Record, ShardState, Wal, WalOptions};
use ringkv_wire::entry::{Entry, EntryKind};
use ringkv_wire::ids::{Generation, MemberId, ShardId, StoreId};
use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

const WAL_DIR: &str = "store-0000/log";
const SHARD: ShardId = ShardId(5);
const GENERATION: Generation = Generation(2);

/// Files by their path on the disk.
type Files = BTreeMap<String, Vec<u8>>;

fn files_of(disk: &FaultDisk) -> Files {
    disk.paths().into_iter().filter_map(|path| Some((path.clone(), disk.peek(&path)?))).collect()
}

/// Returns the fixture `name`. Its files are named `<path>@<size>`, with `+` for `/`, and lack their trailing zeros.
fn fixture(name: &str, written: &FaultDisk) -> Files {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures/release-0.3").join(name);
    let Ok(entries) = fs::read_dir(&dir) else {
        fs::create_dir_all(&dir).expect("cannot create the fixture");
        for (path, bytes) in files_of(written) {
            let used = bytes.iter().rposition(|&byte| byte != 0).map_or(0, |last| last + 1);
            let name = format!("{}@{}", path.replace('/', "+"), bytes.len());
            fs::write(dir.join(name), &bytes[..used]).expect("cannot write the fixture");
        }
        panic!("{} was missing, and has been recorded", dir.display());
    };
    let read = |entry: std::io::Result<fs::DirEntry>| {
        let (mut bytes, name) = entry.and_then(|entry| Ok((fs::read(entry.path())?, entry.file_name()))).ok()?;
        let (path, size) = name.to_str()?.split_once('@')?;
        bytes.resize(size.parse().ok()?, 0);
        Some((path.replace('+', "/"), bytes))
    };
    entries.map(|entry| read(entry).expect("cannot read the fixture")).collect()
}

async fn disk_with(files: &Files) -> Result<FaultDisk, StorageError> {
    let disk = FaultDisk::new(2);
    for dir in ["store-0000", "store-0000/tables", WAL_DIR] {
        disk.create_dir(dir).await?;
    }
    for (path, bytes) in files {
        let file = disk.open(path, OpenMode::Create).await?;
        let mut buf = DiskBuf::zeroed(bytes.len());
        buf.copy_from_slice(bytes);
        disk.write_at(&file, 0, buf).await.0?;
    }
    Ok(disk)
}

fn assert_same_bytes(written: &FaultDisk, frozen: &Files) {
    let written = files_of(written);
    assert_eq!(written.keys().collect::<Vec<_>>(), frozen.keys().collect::<Vec<_>>());
    for ((path, new), old) in written.iter().zip(frozen.values()) {
        let offset = new.iter().zip(old).position(|(new, old)| new != old);
        assert!(new == old, "{path} differs from its fixture at offset {offset:?}; see docs/operate/upgrades.md");
    }
}

/// Returns a tree with a compacted table and a flushed one, which have values, tombstones and expiry times.
fn write_tree(compression: Compression) -> Replica {
    let options = EngineOptions { compression, bottommost_compression: compression, ..options(0) };
    let mut replica = Replica::with_options(FaultDisk::new(1), options);
    for round in 0..2u8 {
        for key in (0..40u8).step_by(usize::from(round) + 1) {
            let name = [b"shared prefix/".as_slice(), &[key]].concat();
            let value = vec![round ^ key; 20 + usize::from(key)];
            match key % 8 {
                0 => replica.write(1, &name, None),
                2 if round == 1 => replica.write_with_expiry(2, &name, Some(&value), 1_700_000_000_000),
                _ => replica.write(1 + u32::from(key % 3 == 0), &name, Some(&value)),
            }
        }
        replica.flush().expect("no disk faults are injected");
        if round == 0 {
            block_on(replica.tree.compact_fully()).expect("no disk faults are injected");
        }
    }
    replica
}

fn check_tree(name: &str, compression: Compression) {
    let mut replica = write_tree(compression);
    let frozen = fixture(name, &replica.disk);
    // A compression library may change its output, as long as it reads the earlier one.
    if compression == Compression::None {
        assert_same_bytes(&replica.disk, &frozen);
    }
    replica.reopen(block_on(disk_with(&frozen)).expect("cannot copy the fixture")).expect("cannot open the fixture");
    assert_eq!(replica.tree.levels().flushed_index(), replica.index(), "no key may come from the replay of the log");
    replica.check();
}

#[test]
fn tables_and_manifest_are_written_and_read_as_in_release_0_3() {
    check_tree("tree", Compression::None);
}

#[test]
fn lz4_tables_of_release_0_3_are_read() {
    check_tree("tree-lz4", Compression::Lz4);
}

#[test]
fn zstd_tables_of_release_0_3_are_read() {
    check_tree("tree-zstd", Compression::Zstd);
}

#[test]
fn grouped_index_is_written_and_read_as_in_release_0_5() {
    let mut replica = Replica::with_options(FaultDisk::new(1), uncompressed_flushes(0));
    for key in 0..40u8 {
        let value = vec![key; if key == 35 { 20_000 } else { 300 }];
        let expiry_ms = if key % 5 == 0 { 1_700_000_000_000 } else { NEVER_MS };
        replica.write_with_expiry(1 + u32::from(key / 20), &[b'k', key / 8, key], Some(&value), expiry_ms);
    }
    replica.flush().expect("no disk faults are injected");
    let frozen = fixture("../release-0.5/tree", &replica.disk);
    assert_same_bytes(&replica.disk, &frozen);
    let (_, table) = frozen.iter().find(|(path, _)| path.ends_with(".sst")).unwrap();
    assert_eq!(table[table.len() - 128..][..6], *b"RKST\x05\0");
    replica.reopen(block_on(disk_with(&frozen)).expect("cannot copy the fixture")).expect("cannot open the fixture");
    replica.check();
}

fn entry(index: u64) -> Entry {
    let body = Bytes::from(vec![index as u8; 300 * index as usize]);
    let shard = SHARD;
    let generation = GENERATION;
    let kind = EntryKind::Operations;
    let body_crc = ringkv_wire::checksum(&body);
    Entry { shard, generation, term: 3, index, log_time_ms: 1000 + index, kind, body, body_crc }
}

#[test]
fn wal_is_written_with_end_markers_and_also_read_without() {
    let options = || WalOptions { segment_bytes: 128 << 10, ..WalOptions::new([7; 16]) };
    let hard = HardState { term: 3, vote: Some(MemberId::initial(StoreId::new(2, 1))) };
    let states = [SHARD, ShardId(6)].map(|shard| Record::ShardState(ShardState::new_voter(shard, GENERATION)));
    let batches = [
        states.into(),
        vec![Record::HardState { shard: SHARD, generation: GENERATION, hard }, Record::Entry(entry(1))],
        vec![Record::Entry(entry(2)), Record::Entry(entry(3)), Record::Committed { shard: SHARD, index: 2 }],
        vec![Record::ShardRemoved(ShardId(6))],
    ];
    block_on(async {
        let disk = FaultDisk::new(1);
        let (wal, _) = Wal::open(disk.clone(), WAL_DIR, options()).await.unwrap();
        for batch in batches {
            wal.append(batch).await.unwrap();
        }
        let marked = fixture("../release-0.4/wal", &disk);
        assert_same_bytes(&disk, &marked);
        // Without a marker, a segment counts as cut short below the smallest size that a node can have.
        let mut unmarked = fixture("wal", &disk);
        unmarked.values_mut().for_each(|bytes| bytes.resize(4 << 20, 0));
        for frozen in [unmarked, marked] {
            let (_, recovered) = Wal::open(disk_with(&frozen).await.unwrap(), WAL_DIR, options()).await.unwrap();
            let [shard] = &recovered.shards[..] else { panic!("expected one shard") };
            assert_eq!((shard.state.hard, shard.state.committed_index), (hard, 2));
            assert_eq!(shard.entries, [1, 2, 3].map(entry));
            let short = frozen.into_iter().map(|(path, bytes)| (path, bytes[..12 << 10].to_vec())).collect();
            let opened = Wal::open(disk_with(&short).await.unwrap(), WAL_DIR, options()).await;
            assert!(opened.is_err_and(|error| error.is_corruption()));
        }
    });
}
