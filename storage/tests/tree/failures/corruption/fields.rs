//! Flips bits in every field of every file of a multi-level store, and checks the reported file and offset.

use super::read_all;
use super::regions::{Regions, of_current, of_edit, of_table};
use crate::harness::{DIR, Replica, table_files};
use crate::levels::{self, KEYS, key};
use ringkv_storage::disk::fault::{FaultDisk, block_on};
use ringkv_storage::engine::EngineOptions;
use ringkv_storage::error::StorageError;
use ringkv_storage::sst::block::compression::Compression;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

/// Maximum number of flips per field, spread over all its occurrences.
const FLIPS: usize = 12;

/// Returns a value that compresses to about 50%.
fn value(n: u8, round: u8) -> Vec<u8> {
    let mut state = u32::from(n) << 8 | u32::from(round);
    let mut noise = || {
        state = state.wrapping_mul(1_103_515_245).wrapping_add(12_345);
        (state >> 16) as u8
    };
    let bytes = if n.is_multiple_of(3) { 60 } else { 3600 };
    (0..bytes).map(|at| if at % 100 < 50 { noise() } else { n }).collect()
}

/// Builds a store with tables in levels 0 and 4 to 6, and with tombstones.
fn store(compression: Compression) -> Replica {
    let options = EngineOptions { compression, bottommost_compression: compression, ..levels::options(0) };
    let mut replica = Replica::with_options(FaultDisk::new(1), options);
    for round in 0..2 {
        for n in 0..KEYS {
            replica.write(1, &key(n), Some(&value(n, round)));
        }
        replica.flush_and_compact_fully();
    }
    for round in 2..5u8 {
        for n in 0..3 {
            replica.write(1, &key(round * 20 + n), (n != 1).then(|| value(n, round)).as_deref());
        }
        replica.flush().expect("flush failed");
        while round < 4 && replica.tree.compactor().needs_compaction() {
            block_on(replica.tree.compact()).expect("compaction failed");
        }
    }
    let used_levels: BTreeSet<u8> = levels::levels(&replica.disk).into_values().collect();
    assert_eq!(used_levels, [0, 4, 5, 6].into(), "levels in use");
    replica
}

/// The file index and offset of every byte that belongs to each field.
type OffsetsByField = BTreeMap<&'static str, Vec<(usize, usize)>>;

fn add(offsets: &mut OffsetsByField, file: usize, regions: &Regions) {
    for (name, range) in &regions.list {
        offsets.entry(name).or_default().extend(range.clone().map(|at| (file, at)));
    }
}

/// Flips bits in each field. Each flip must be reported in its file, at an offset that `is_reported_at` accepts.
fn flip(
    intact: &Replica,
    files: &[String],
    offsets: &OffsetsByField,
    is_reported_at: impl Fn(&str, usize, u64) -> bool,
) {
    for (name, all) in offsets {
        for (n, (file, at)) in all.iter().step_by(all.len().div_ceil(FLIPS).max(1)).enumerate() {
            let disk = intact.disk.fork(n as u64);
            assert!(disk.flip_bit(&files[*file], *at as u64, (n % 8) as u8));
            match read_all(&disk, intact) {
                Some(StorageError::Corruption { path, offset, .. }) => {
                    assert_eq!(path, files[*file], "{name}: byte {at}");
                    assert!(is_reported_at(name, *at, offset), "{name}: byte {at} reported at {offset}");
                }
                // A corrupt filter is bypassed, and a corrupt index is rebuilt.
                None if name.starts_with("filter") || name.starts_with("index") => {}
                other => panic!("{name}: byte {at} of {}: {other:?}", files[*file]),
            }
        }
    }
}

/// Returns the ranges of a file that belong to no field.
fn gaps(regions: &Regions, bytes: usize) -> Vec<Range<usize>> {
    let mut sorted: Vec<_> = regions.list.iter().map(|(_, range)| range.clone()).collect();
    sorted.sort_by_key(|range| range.start);
    let mut gaps = Vec::new();
    let mut end = 0;
    for range in sorted.into_iter().chain(std::iter::once(bytes..bytes)) {
        assert!(range.start >= end, "fields overlap");
        gaps.push(end..range.start);
        end = range.end;
    }
    gaps.retain(|gap| !gap.is_empty());
    gaps
}

fn check_every_table_field(compression: Compression, kinds: usize) {
    let intact = store(compression);
    let mut offsets = OffsetsByField::new();
    assert!(read_all(&intact.disk.fork(0), &intact).is_none(), "the store must start out intact");
    let files = table_files(&intact.disk);
    for (file, path) in files.iter().enumerate() {
        let bytes = intact.disk.peek(path).expect("must exist");
        let regions = of_table(&bytes);
        add(&mut offsets, file, &regions);
        for gap in gaps(&regions, bytes.len()) {
            assert!(bytes[gap.clone()].iter().all(|byte| *byte == 0), "{path}: nonzero gap at {gap:?}");
            // A flip in the padding must not affect reads.
            let disk = intact.disk.fork(gap.start as u64);
            assert!(disk.flip_bit(path, gap.start as u64, 1));
            assert!(read_all(&disk, &intact).is_none(), "{path}: {gap:?}");
        }
    }
    offsets.retain(|_, all| !all.is_empty());
    assert_eq!(offsets.len(), kinds, "{:?}", offsets.keys());
    // Corruption in a block is reported at the block's offset. Other corruption is reported at its section's offset.
    flip(&intact, &files, &offsets, |name, at, offset| match name.split_once(':') {
        Some(("block", _)) => offset <= at as u64 && at as u64 - offset < 4096,
        _ => offset > 0,
    });
}

#[test]
#[ignore = "run by .ci/slow"]
fn bit_flips_in_every_field_of_lz4_tables_are_detected() {
    check_every_table_field(Compression::Lz4, 56);
}

#[test]
#[ignore = "run by .ci/slow"]
fn bit_flips_in_every_field_of_zstd_tables_are_detected() {
    check_every_table_field(Compression::Zstd, 56);
}

#[test]
fn bit_flips_in_every_manifest_and_current_field_are_detected() {
    let intact = store(Compression::Lz4);
    let mut offsets = OffsetsByField::new();
    let manifest = intact.disk.paths().into_iter().find(|path| path.contains("/MANIFEST-")).expect("must exist");
    let files = [manifest, format!("{DIR}/CURRENT")];
    let bytes = intact.disk.peek(&files[0]).expect("must exist");
    let mut at = 0;
    let mut edits = 0;
    while bytes[at..at + 4] == *b"RKME" {
        let (regions, end) = of_edit(&bytes, at);
        let inside = gaps(&regions, end).into_iter().find(|gap| gap.end > at && gap.start >= at);
        assert_eq!(inside, None, "every byte of an edit must belong to a field");
        add(&mut offsets, 0, &regions);
        at = end;
        edits += 1;
    }
    assert!(edits > 6, "{edits} edits");
    offsets.entry("after the last edit").or_default().extend((at..bytes.len()).map(|at| (0, at)));
    add(&mut offsets, 1, &of_current());
    offsets.retain(|_, all| !all.is_empty());
    assert_eq!(offsets.len(), 41, "{:?}", offsets.keys());
    flip(&intact, &files, &offsets, |_, at, offset| offset <= at as u64);
}
