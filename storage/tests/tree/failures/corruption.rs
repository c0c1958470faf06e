//! Corruption tests. A flipped bit must be harmless or cause an error with its location, never a panic or wrong data.

mod fields;
mod regions;

use crate::harness::{DIR, Replica, SHARD, open, open_with, options, scan_all, table_files};
use crate::levels::{footer_of, read_footer};
use ringkv_storage::disk::fault::{Fault, FaultDisk, Injection, block_on};
use ringkv_storage::engine::{Engine, EngineOptions};
use ringkv_storage::error::StorageError;
use ringkv_storage::sst::footer::{FOOTER_BYTES, Footer};
use ringkv_storage::tree::Tree;
use std::collections::BTreeSet;

/// Builds 2 tables with several blocks each, tombstones, and at least one filter.
fn store() -> Replica {
    store_with(options(0))
}

fn store_with(options: EngineOptions) -> Replica {
    let mut replica = Replica::with_options(FaultDisk::new(5), options);
    for round in 0..2u8 {
        for key in 0..30u8 {
            let value = [round; 60];
            replica.write(1, &[key, key], (key % 9 != round).then_some(value.as_slice()));
        }
        replica.flush().expect("flush failed");
    }
    replica
}

#[track_caller]
fn assert_corruption(error: &StorageError) {
    assert!(matches!(error, StorageError::Corruption { .. }), "{error}");
}

/// Opens the store and reads all keys, including absent ones. Returns the first error. Panics on wrong data.
fn read_all(disk: &FaultDisk, intact: &Replica) -> Option<StorageError> {
    let expected = intact.expected(intact.index());
    let tree = match open_with(disk, EngineOptions { seed: 9, ..intact.options.clone() }) {
        Ok(engine) => engine.tree(SHARD),
        Err(error) => {
            assert_corruption(&error);
            return Some(error);
        }
    };
    let mut first_error = None;
    match scan_all(&tree) {
        Ok(map) => assert!(map == expected, "wrong data"),
        Err(error) => {
            assert_corruption(&error);
            first_error = Some(error);
        }
    }
    let written: BTreeSet<_> = intact.log.iter().map(|write| (write.keyspace, write.key.to_vec())).collect();
    for (keyspace, key) in written {
        for key in [key.clone(), [key, vec![1]].concat()] {
            let want = expected.get(&(keyspace, key.clone().into()));
            match block_on(tree.get(keyspace, &key)) {
                Ok(got) => assert!(got.as_ref() == want, "key {key:?}: got {got:?}, expected {want:?}"),
                Err(error) => assert_corruption(&error),
            }
        }
    }
    first_error
}

/// Flips a bit in every `step`-th byte of `from..to`, each on a fresh fork. Returns the detected and the total flips.
fn flip_all(intact: &Replica, path: &str, from: u64, to: u64, step: usize) -> (usize, usize) {
    let mut detected = 0;
    let mut flips = 0;
    for offset in (from..to).step_by(step) {
        let disk = intact.disk.fork(offset);
        assert!(disk.flip_bit(path, offset, (offset % 8) as u8));
        flips += 1;
        detected += usize::from(read_all(&disk, intact).is_some());
    }
    (detected, flips)
}

#[test]
#[ignore = "run by .ci/slow"]
fn bit_flips_in_a_table_are_detected_or_harmless() {
    let intact = store();
    assert!(read_all(&intact.disk.fork(0), &intact).is_none(), "the store must start out intact");
    for (path, step) in table_files(&intact.disk).into_iter().zip([2, 11]) {
        let bytes = intact.disk.peek(&path).expect("must exist");
        // A flip is harmless in the padding, in the filter (bypassed) and in the index (rebuilt). A full read must
        // detect all others.
        let (detected, flips) = flip_all(&intact, &path, 0, bytes.len() as u64, step);
        let footer = footer_of(&bytes);
        let padding = padding_bytes(&bytes) + (footer.filter.range.end - footer.index.range.start) as usize;
        assert_eq!(flips, bytes.len().div_ceil(step));
        assert!(detected + padding / step + 4 >= flips, "detected {detected} of {flips} flips, {padding} bytes exempt");
    }
}

/// Without memory to pin indexes, iterators read the whole index and lookups read its pages. Filters are not used.
#[test]
fn bit_flips_in_an_unpinned_table_are_detected_or_harmless() {
    let intact = store_with(EngineOptions { cache_bytes: 0, ..options(0) });
    assert!(read_all(&intact.disk.fork(0), &intact).is_none(), "the store must start out intact");
    let path = table_files(&intact.disk).swap_remove(0);
    let footer = read_footer(&intact.disk, &path);
    let index = footer.index.range;
    let filter = footer.filter.range;
    let (detected, _) = flip_all(&intact, &path, index.start, index.end, 1);
    assert_eq!(detected, 0, "flips in the index");
    let (detected, _) = flip_all(&intact, &path, filter.start, filter.end, 3);
    assert_eq!(detected, 0, "flips in the filter");
    flip_all(&intact, &path, 0, index.start, 13);
    let (detected, flips) = flip_all(&intact, &path, footer.properties.range.start, footer.properties.range.end, 1);
    assert_eq!(detected, flips, "flips in the properties");
}

/// A filter only saves reads, so a table works without it. Compaction builds a new one.
#[test]
fn corrupt_filter_is_bypassed_until_compaction() {
    let intact = store();
    let path = table_files(&intact.disk).swap_remove(0);
    let footer = read_footer(&intact.disk, &path);
    assert!(footer.filter_partitions > 0);
    let without_filter = |engine: &Engine<FaultDisk>| engine.stats().tables_without_filter;
    let before = without_filter(&open(&intact.disk, 1).expect("open failed"));
    assert!(intact.disk.flip_bit(&path, footer.filter.range.start + 5, 0));
    let engine = open(&intact.disk, 2).expect("open failed");
    let tree = engine.tree(SHARD);
    assert!(tree.levels().corruption().is_none());
    assert_eq!(without_filter(&engine), before + 1);
    for _ in 0..2 {
        assert_eq!(scan_all(&tree).expect("read failed"), intact.expected(intact.index()));
        for write in &intact.log {
            block_on(tree.get(write.keyspace, &write.key)).expect("read failed");
        }
        assert_eq!(tree.compactor().needs_compaction(), without_filter(&engine) > before);
        block_on(tree.compact()).expect("compaction failed");
    }
    assert_eq!(without_filter(&engine), before);
}

/// An index can be rebuilt from the data blocks. An engine that already holds it or its pages in memory keeps working.
#[test]
fn corrupt_index_is_rebuilt_and_the_table_rewritten() {
    for cache_bytes in [0, 64 << 10] {
        let intact = store_with(EngineOptions { cache_bytes, ..options(0) });
        let path = table_files(&intact.disk).swap_remove(0);
        let footer = read_footer(&intact.disk, &path);
        let reads = |tree: &Tree<FaultDisk>| {
            assert_eq!(scan_all(tree).expect("read failed"), intact.expected(intact.index()));
            for write in &intact.log {
                block_on(tree.get(write.keyspace, &write.key)).expect("read failed");
            }
            assert!(tree.levels().corruption().is_none());
        };
        // Corrupt the index under an open engine, then open another engine on the corrupt file.
        let before = open_with(&intact.disk, intact.options.clone()).expect("open failed");
        reads(&before.tree(SHARD));
        assert!(intact.disk.flip_bit(&path, footer.index.range.start + 5, 0));
        reads(&before.tree(SHARD));
        let engine = open_with(&intact.disk, intact.options.clone()).expect("open failed");
        let tree = engine.tree(SHARD);
        reads(&tree);
        assert!(tree.compactor().needs_compaction(), "the table must be scheduled for a rewrite");
        while tree.compactor().needs_compaction() {
            block_on(tree.compact()).expect("compaction failed");
        }
        reads(&tree);
        assert!(!table_files(&intact.disk).contains(&path));
    }
}

/// Compaction verifies its output before it deletes its inputs, even if the output's metadata is not pinned.
#[test]
fn compaction_with_corrupt_output_changes_nothing() {
    for cache_bytes in [0, 64 << 10] {
        let intact = store_with(EngineOptions { cache_bytes, ..options(0) });
        let compacted = intact.fork(9);
        block_on(compacted.tree.compact_fully()).expect("compaction failed");
        let output = table_files(&compacted.disk).into_iter().next().expect("compaction must write a table");
        assert!(!table_files(&intact.disk).contains(&output));
        // The output is read back in 4 reads: footer, properties, index and filter.
        for skip in 0..4 {
            let replica = intact.fork(skip);
            replica.disk.inject(Injection { path: output.clone(), skip, fault: Fault::BitFlip });
            // The first 2 reads cover whole pages, so the flip may hit padding.
            assert!(block_on(replica.tree.compact_fully()).is_err() || skip < 2, "flip in read {skip} not detected");
            replica.check();
        }
    }
}

/// Counts the bytes in runs of more than 16 zeros, as an estimate of the padding.
fn padding_bytes(bytes: &[u8]) -> usize {
    bytes.chunk_by(|a, b| *a == 0 && *b == 0).map(|run| run.len()).filter(|run| *run > 16).sum()
}

#[test]
fn bit_flips_in_the_manifest_and_current_are_detected() {
    let intact = store();
    let current = format!("{DIR}/CURRENT");
    let (detected, flips) = flip_all(&intact, &current, 0, 4096, 5);
    assert_eq!(detected, flips, "CURRENT");
    let manifest = intact.disk.paths().into_iter().find(|path| path.contains("MANIFEST")).expect("must exist");
    // Sample the 3 edits, of one page each, densely, and the unwritten zeros after them sparsely.
    let bytes = intact.disk.peek(&manifest).expect("must exist").len() as u64;
    let (detected, flips) = flip_all(&intact, &manifest, 0, 3 * 4096, 3);
    assert_eq!(detected, flips, "edits");
    let (detected, flips) = flip_all(&intact, &manifest, 3 * 4096, bytes, 501);
    assert_eq!(detected, flips, "flips after the last edit, which no crash can cause");
}

#[test]
fn misplaced_block_or_table_is_detected() {
    let intact = store();
    let files = table_files(&intact.disk);
    let disk = intact.disk.fork(1);
    let block = disk.peek(&files[0]).expect("must exist")[512..1024].to_vec();
    disk.poke(&files[0], 0, &block);
    assert!(read_all(&disk, &intact).is_some(), "misplaced block was not detected");
    let disk = intact.disk.fork(2);
    let whole = disk.peek(&files[0]).expect("must exist");
    disk.poke(&files[1], 0, &whole);
    assert!(read_all(&disk, &intact).is_some(), "misplaced table was not detected");
}

#[test]
fn missing_file_is_corruption() {
    let intact = store();
    for path in intact.disk.paths() {
        let disk = intact.disk.fork(3);
        block_on(ringkv_storage::disk::Disk::remove(&disk, &path)).expect("remove failed");
        let corruption = match open(&disk, 9) {
            Ok(engine) => engine.tree(SHARD).levels().corruption(),
            Err(error) => Some(error),
        };
        assert!(matches!(corruption, Some(StorageError::Corruption { .. })), "{path}: {corruption:?}");
    }
}

#[test]
fn manifest_of_another_version_is_refused() {
    let intact = store();
    let path = format!("{DIR}/CURRENT");
    let open_as = |version| {
        let mut bytes = intact.disk.peek(&path).expect("must exist");
        bytes[4] = version;
        let crc = crc32c::crc32c(&bytes[..4092]);
        bytes[4092..].copy_from_slice(&crc.to_le_bytes());
        intact.disk.poke(&path, 0, &bytes);
        open(&intact.disk, 9)
    };
    assert!(matches!(open_as(1), Err(StorageError::ObsoleteVersion { got: 1, known: 2, .. })));
    assert!(matches!(open_as(3), Err(StorageError::UnsupportedVersion { got: 3, known: 2, .. })));
}

/// The engine must not treat the table as corrupt, because a repair would then discard it.
#[test]
fn version_1_table_is_refused_and_kept() {
    let intact = store();
    let files = table_files(&intact.disk);
    let footer = read_footer(&intact.disk, &files[0]);
    intact.disk.poke(&files[0], footer.file_bytes - FOOTER_BYTES as u64, &Footer { version: 1, ..footer }.encode());
    let Err(error) = open(&intact.disk, 9) else { panic!("the engine opened") };
    assert!(error.to_string().starts_with(&format!("{}: format version 1 is obsolete", files[0])), "{error}");
    assert_eq!(table_files(&intact.disk), files);
}

/// After a fault that the disk does not report, recovery finds either corruption or the state of some flush.
///
/// A single replica cannot detect that the disk acknowledged and dropped the last manifest edit (FORMAT.md §3.4).
#[test]
fn silent_disk_faults_are_detected_or_harmless() {
    let faults = [Fault::LostWrite, Fault::LostSync, Fault::MisdirectedWrite, Fault::BitFlip, Fault::MisdirectedRead];
    let mut corrupt = 0;
    let mut rolled_back = 0;
    for fault in faults {
        for path in ["MANIFEST", "CURRENT", ".sst"] {
            for skip in 0..12 {
                let mut replica = Replica::new(FaultDisk::new(skip));
                replica.disk.inject(Injection { path: path.into(), skip, fault });
                let mut history = || -> Result<(), StorageError> {
                    for round in 0..4u8 {
                        for key in 0..20u8 {
                            replica.write(1, &[key % 11, round / 2], (key % 9 != round).then_some(&[key; 60]));
                        }
                        replica.flush()?;
                        if round == 2 {
                            block_on(replica.tree.compact_fully())?;
                        }
                    }
                    Ok(())
                };
                let detected = history().is_err();
                let disk = replica.disk.crash_power();
                disk.heal();
                let engine = match open(&disk, 9) {
                    Ok(engine) => engine,
                    Err(error) => {
                        assert_corruption(&error);
                        corrupt += 1;
                        continue;
                    }
                };
                let tree = engine.tree(SHARD);
                let index = tree.levels().flushed_index();
                assert!(index.is_multiple_of(20), "flushed at {index}");
                replica.log.truncate(index as usize);
                match scan_all(&tree) {
                    Ok(map) => assert!(map == replica.expected(index), "{fault:?} {path} {skip}: wrong data"),
                    Err(error) => {
                        assert_corruption(&error);
                        corrupt += 1;
                    }
                }
                let lost = index < replica.acknowledged;
                assert!(!lost || detected || path == "MANIFEST" || path == "CURRENT", "{fault:?} {path} {skip}");
                rolled_back += usize::from(lost);
            }
        }
    }
    assert!(corrupt > 8, "only {corrupt} runs found corruption");
    assert!(rolled_back < 12, "{rolled_back} runs recovered an older state");
}
