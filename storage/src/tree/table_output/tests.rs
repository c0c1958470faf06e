use super::*;
use crate::disk::fault::{FaultDisk, block_on};
use crate::engine::{Engine, EngineOptions};
use crate::key::{Direction, KeyRange, encode_key};
use crate::memtable::Memtable;
use bytes::Bytes;
use ringkv_wire::ids::KeyspaceId;
use std::sync::Arc;

type Key = (u32, &'static str);

/// A size that no table in these tests reaches.
const NEVER: u64 = 1 << 30;

/// Returns flush options that split only at `boundaries`.
pub fn output_options(boundaries: &[Key], min_table_bytes: u64) -> OutputOptions {
    let encoded = |(keyspace, key): &Key| {
        let mut encoded = Vec::new();
        encode_key((KeyspaceId(*keyspace), key.as_bytes()), &mut encoded);
        encoded
    };
    let boundaries = boundaries.iter().map(encoded).collect();
    OutputOptions {
        shard: Default::default(),
        is_flush: true,
        level: 0,
        run: 1,
        is_in_older_table: Arc::new(|_| true),
        key_filter: None,
        log_time_ms: 0,
        table_bytes: u64::MAX,
        boundaries,
        min_table_bytes,
        logs: LargeLogs::default(),
    }
}

/// Writes `keys` with values of `value_bytes` (tombstones for `None`). Returns the first and last key of each table.
fn tables(keys: &[Key], value_bytes: Option<usize>, output: &OutputOptions) -> Vec<(String, String)> {
    let block_bytes = 512;
    let compression = crate::sst::block::compression::Compression::None;
    let options =
        EngineOptions { block_bytes, compression, bottommost_compression: compression, ..EngineOptions::default() };
    let engine = block_on(Engine::open(FaultDisk::new(1), "", options)).expect("opens");
    let mut memtable = Memtable::default();
    for (keyspace, key) in keys {
        let value = value_bytes.map(|bytes| Bytes::from(vec![7; bytes]));
        memtable.write(1, (KeyspaceId(*keyspace), key.as_bytes()), value);
    }
    let records = MergeIter::new(&[Rc::new(memtable)], &[], KeyRange::all(), Direction::Forward);
    let written = block_on(write_tables(&engine.0.table_factory(), records, output)).expect("writes");
    let opened = block_on(OpenedTables::open(&engine.0, written)).expect("opens");
    let live_tables = opened.live_tables();
    assert!(live_tables.iter().all(|live| (live.entry.level, live.entry.run) == (output.level, output.run)));
    let text = |key: TreeKey<'_>| String::from_utf8(key.1.to_vec()).expect("letters");
    live_tables.iter().map(|live| (text(live.entry.bounds.smallest()), text(live.entry.bounds.largest()))).collect()
}

fn bounds(all: &[(&str, &str)]) -> Vec<(String, String)> {
    all.iter().map(|(smallest, largest)| (smallest.to_string(), largest.to_string())).collect()
}

const BOUNDARIES: [Key; 6] = [(1, "b"), (1, "c"), (1, "d"), (1, "e"), (1, "f"), (1, "g")];

#[test]
fn distant_keys_go_to_separate_tables() {
    let cut = |keys: &[Key], boundaries: &[Key]| tables(keys, Some(3), &output_options(boundaries, NEVER));
    // Like a session table and sequential user keys: all boundaries lie between them.
    assert_eq!(cut(&[(0, "sessions"), (2, "z")], &BOUNDARIES), bounds(&[("sessions", "sessions"), ("z", "z")]));
    // A gap is large if it spans at least half of the boundaries.
    assert_eq!(cut(&[(1, "a"), (1, "d")], &BOUNDARIES), bounds(&[("a", "a"), ("d", "d")]));
    assert_eq!(cut(&[(1, "a"), (1, "czz")], &BOUNDARIES), bounds(&[("a", "czz")]));
    // The gap is measured from the previous key, not from the table's first key.
    assert_eq!(
        cut(&[(1, "a"), (1, "b"), (1, "c"), (1, "d"), (1, "z")], &BOUNDARIES),
        bounds(&[("a", "d"), ("z", "z")])
    );
    // A single boundary is never a large gap.
    assert_eq!(cut(&[(1, "a"), (1, "z")], &BOUNDARIES[..1]), bounds(&[("a", "z")]));
    assert_eq!(cut(&[(1, "a"), (1, "z")], &BOUNDARIES[..2]), bounds(&[("a", "a"), ("z", "z")]));
}

#[test]
fn table_above_min_size_ends_at_next_boundary() {
    let keys = [(1, "a"), (1, "a2"), (1, "b"), (1, "b2"), (1, "c"), (1, "d2"), (1, "d3"), (1, "h")];
    // Each value fills a block, because only finished blocks count toward the table size.
    let cut = |min_table_bytes| tables(&keys, Some(600), &output_options(&BOUNDARIES, min_table_bytes));
    assert_eq!(cut(1), bounds(&[("a", "a2"), ("b", "b2"), ("c", "c"), ("d2", "d3"), ("h", "h")]));
    assert_eq!(cut(1500), bounds(&[("a", "b2"), ("c", "d3"), ("h", "h")]), "1,200 bytes are too few to split at b");
    assert_eq!(cut(NEVER), bounds(&[("a", "d3"), ("h", "h")]), "a large gap precedes h");
    assert_eq!(tables(&keys, Some(600), &output_options(&[], 0)), bounds(&[("a", "h")]), "no split without boundaries");
}

#[test]
fn boundaries_are_ordered_by_keyspace_first() {
    let cut = |boundaries: &[Key]| tables(&[(1, "x"), (1, "z"), (2, "a")], Some(600), &output_options(boundaries, 1));
    assert_eq!(cut(&[(2, "")]), bounds(&[("x", "z"), ("a", "a")]));
    assert_eq!(cut(&[(0, "zz"), (3, "a")]), bounds(&[("x", "a")]), "both boundaries are outside the keys");
}

#[test]
fn output_splits_by_size_and_drops_only_bottommost_tombstones() {
    let keys = [(1, "a"), (1, "b"), (1, "c"), (1, "d"), (1, "e")];
    let compaction = OutputOptions { is_flush: false, level: 6, run: 0, table_bytes: 1200, ..output_options(&[], 0) };
    assert_eq!(tables(&keys, Some(600), &compaction), bounds(&[("a", "b"), ("c", "d"), ("e", "e")]));
    assert_eq!(tables(&keys, None, &compaction), bounds(&[("a", "e")]));
    let bottommost = OutputOptions { is_in_older_table: Arc::new(|_| false), ..compaction };
    assert_eq!(tables(&keys, None, &bottommost), bounds(&[]), "empty output creates no table");
    assert_eq!(tables(&keys, Some(0), &bottommost), bounds(&[("a", "e")]), "an empty value is not a tombstone");
}
