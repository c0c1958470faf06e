//! Tests of scan pages: their contents, their bounds, and their effect on the tree.

use crate::harness::{Replica, flush_point, log_time_ms, options, table_files};
use bytes::Bytes;
use proptest::prelude::*;
use ringkv_storage::disk::fault::{FaultDisk, block_on};
use ringkv_storage::engine::EngineOptions;
use ringkv_storage::error::StorageError;
use ringkv_storage::key::{NEVER_MS, Record};
use ringkv_storage::tree::{Page, PageEnd, PageLimits, Value};
use ringkv_wire::ids::KeyspaceId;
use std::task::{Context, Waker};

const KEYSPACE: KeyspaceId = KeyspaceId(2);
const LIMITS: PageLimits =
    PageLimits { rows: 10, bytes: 1 << 20, records: 1000, keys_only: false, oversized_start: true, reverse: false };
const REVERSE: PageLimits = PageLimits { reverse: true, ..LIMITS };

type Rows = Vec<(Bytes, Value)>;

fn read(page: Page<FaultDisk>) -> Result<(Rows, Option<PageEnd>), StorageError> {
    let mut rows = Rows::new();
    let end = block_on(page.read(|key, Record { version, value, expiry_ms }| {
        let value = Bytes::copy_from_slice(value.expect("a row has a value"));
        rows.push((Bytes::copy_from_slice(key), Value { value, version, expiry_ms }));
    }))?;
    Ok((rows, end))
}

fn first_page(replica: &Replica, start: &[u8], limits: PageLimits) -> (Rows, Option<PageEnd>) {
    read(replica.tree.page(KEYSPACE, start, None, limits)).expect("no faults are injected")
}

#[derive(Clone, Debug)]
enum Step {
    /// Keyspace, key, value length (`None` deletes), and the number of writes after which the value expires.
    Write(u32, Vec<u8>, Option<usize>, Option<u64>),
    Flush,
    /// Starts a flush that never runs, which leaves a frozen memtable.
    Freeze,
    Compact,
    /// Takes a page, which is read only when the next one is taken.
    Page(Vec<u8>, Option<Vec<u8>>, PageLimits),
}

fn step() -> impl Strategy<Value = Step> {
    let key = |min| prop::collection::vec(prop::sample::select(vec![0_u8, 1, 255]), min..4);
    let bytes = prop::option::weighted(0.7, prop_oneof![50 => 0..40_usize, 1 => Just(70_000)]);
    let limits = (1..12_usize, 0..300_usize, 1..20_usize, any::<(bool, bool, bool)>()).prop_map(
        |(rows, bytes, records, (keys_only, oversized_start, reverse))| PageLimits {
            rows,
            bytes,
            records,
            keys_only,
            oversized_start,
            reverse,
        },
    );
    prop_oneof![
        40 => (prop_oneof![4 => Just(2), 1 => 1..4_u32], key(1), bytes, prop::option::weighted(0.3, 1..30_u64))
            .prop_map(|(keyspace, key, bytes, ttl)| Step::Write(keyspace, key, bytes, ttl)),
        2 => Just(Step::Flush),
        1 => Just(Step::Freeze),
        1 => Just(Step::Compact),
        10 => (key(0), prop::option::of(key(0)), limits).prop_map(|(start, end, limits)| Step::Page(start, end, limits)),
    ]
}

/// Asserts that a page has exactly the `expected` rows before its end, keeps its limits, and makes progress.
/// `start` is the first key that its range allows, or empty.
fn check(page: Page<FaultDisk>, start: &[u8], limits: PageLimits, mut expected: Rows) {
    if limits.reverse {
        expected.reverse();
    }
    let (rows, end) = read(page).expect("no faults are injected");
    expected.iter_mut().filter(|_| limits.keys_only).for_each(|(_, value)| value.value.clear());
    let bytes = |(key, value): &(Bytes, Value)| key.len() + value.value.len();
    if let Some(PageEnd { next_key, next_row_bytes }) = &end {
        assert_eq!(*next_row_bytes, expected.iter().find(|(key, _)| key == next_key).map_or(0, bytes));
        assert!(
            (if limits.reverse { next_key != start } else { &next_key[..] > start })
                || (!limits.oversized_start && *next_row_bytes > limits.bytes)
        );
        expected.retain(|(key, _)| if limits.reverse { key > next_key } else { key < next_key });
    }
    assert_eq!(rows, expected);
    let is_oversized = limits.oversized_start && rows.len() == 1 && rows[0].0 == start;
    assert!(rows.len() <= limits.rows && (is_oversized || rows.iter().map(bytes).sum::<usize>() <= limits.bytes));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(100))]

    #[test]
    fn page_matches_an_ordered_map_as_of_its_creation(steps in prop::collection::vec(step(), 1..200)) {
        let mut replica = Replica::new(FaultDisk::new(1));
        let mut taken = None;
        for step in steps.into_iter().chain([Step::Page(Vec::new(), None, LIMITS)]) {
            match step {
                Step::Write(keyspace, key, bytes, ttl) => {
                    let value = bytes.map(|bytes| vec![replica.index() as u8; bytes]);
                    let expiry_ms = ttl.map_or(NEVER_MS, |ttl| log_time_ms(replica.index() + ttl));
                    replica.write_with_expiry(keyspace, &key, value.as_deref(), expiry_ms);
                }
                Step::Flush => replica.flush()?,
                Step::Freeze => drop(replica.tree.flush(flush_point(replica.index()), Vec::new())),
                Step::Compact => drop(block_on(replica.tree.compact())?),
                Step::Page(start, end, limits) => {
                    let end = end.filter(|end| *end >= start);
                    let all = replica.expected(0).into_iter().filter(|((keyspace, _), _)| *keyspace == KEYSPACE);
                    let in_range = |(key, _): &(Bytes, Value)| *key >= start && end.as_ref().is_none_or(|end| key < end);
                    let expected = all.map(|((_, key), value)| (key, value)).filter(in_range).collect();
                    let page = replica.tree.page(KEYSPACE, &start, end.as_deref(), limits);
                    let last = end.as_ref().and_then(|end| end.strip_suffix(&[0])).unwrap_or_default();
                    let start = if limits.reverse { last.to_vec() } else { start };
                    if let Some((page, start, limits, expected)) = taken.replace((page, start, limits, expected)) {
                        check(page, &start, limits, expected);
                    }
                }
            }
        }
    }
}

fn scattered(number: u64) -> [u8; 8] {
    number.wrapping_mul(0x9e37_79b9_7f4a_7c15).to_be_bytes()
}

#[test]
fn ten_thousand_pages_under_writes_freeze_no_memtable() {
    let mut replica = Replica::new(FaultDisk::new(1));
    let mut keys = std::collections::BTreeSet::new();
    for number in 0..10_000 {
        // The second write outgrows an older record, which the key order must then replace.
        for (key, bytes) in [(scattered(number), 20), (scattered(number / 2), 30 + number as usize % 2)] {
            replica.write(KEYSPACE.0, &key, Some(&[7; 31][..bytes]));
            keys.insert(key);
        }
        let start = scattered(3 * number);
        assert!(!replica.tree.needs_ordering());
        let (rows, _) = first_page(&replica, &start, LIMITS);
        assert!(rows.iter().map(|(key, _)| &key[..]).eq(keys.range(start..).take(10).map(|key| &key[..])));
        let (rows, _) = read(replica.tree.page(KEYSPACE, b"", Some(&start), REVERSE)).unwrap();
        assert!(rows.iter().map(|(key, _)| &key[..]).eq(keys.range(..start).rev().take(10).map(|key| &key[..])));
    }
    assert!(replica.tree.memtable_bytes() > 1 << 20);
    assert_eq!(replica.tree.frozen_count(), 0);
}

#[test]
fn ordering_yields_and_ends_under_heavy_writes() {
    let mut replica = Replica::new(FaultDisk::new(1));
    let tree = replica.tree.clone();
    let mut polls = 1;
    let mut write =
        |count| (0..count).for_each(|_| replica.write(KEYSPACE.0, &scattered(replica.index()), Some(b"value")));
    write(2560);
    assert!(tree.needs_ordering());
    let mut ordering = std::pin::pin!(tree.order_memtables());
    while ordering.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending() {
        write(1000);
        polls += 1;
    }
    assert_eq!((polls, tree.needs_ordering()), (10, false));
}

#[test]
fn concurrent_orderings_share_a_slice() {
    let mut replica = Replica::new(FaultDisk::new(1));
    (0..2560).for_each(|_| replica.write(KEYSPACE.0, &scattered(replica.index()), Some(b"value")));
    let mut tasks = [(); 8].map(|()| Box::pin(replica.tree.order_memtables()));
    let mut rounds = 1;
    while tasks.iter_mut().all(|task| task.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending()) {
        rounds += 1;
    }
    assert_eq!(rounds, 9);
}

#[test]
fn pages_stop_among_tombstones_and_ask_for_their_removal() {
    let mut replica = Replica::with_options(FaultDisk::new(1), EngineOptions::default());
    (0..4001_u64).for_each(|number| replica.write(KEYSPACE.0, &number.to_be_bytes(), Some(b"value")));
    replica.flush().expect("no faults are injected");
    (0..4000_u64).for_each(|number| replica.write(KEYSPACE.0, &number.to_be_bytes(), None));
    let scan_until = |replica: &Replica, is_due: &dyn Fn(&Replica) -> bool| {
        let end = Some(PageEnd { next_key: 1000_u64.to_be_bytes().into(), next_row_bytes: 0 });
        assert!(!is_due(replica));
        assert!((0..500).any(|_| first_page(replica, b"", LIMITS) == (Vec::new(), end.clone()) && is_due(replica)));
    };
    scan_until(&replica, &|replica| replica.tree.needs_flush_for_scans());
    replica.flush().expect("no faults are injected");
    scan_until(&replica, &|replica| replica.tree.needs_compaction());
    block_on(replica.tree.compact()).expect("no faults are injected");
    assert_eq!(first_page(&replica, b"", LIMITS).0.len(), 1);
}

#[test]
fn repeated_page_is_served_from_the_block_cache() {
    let mut replica = Replica::with_options(FaultDisk::new(1), EngineOptions { cache_bytes: 8 << 20, ..options(0) });
    (0..100_u8).for_each(|number| replica.write(KEYSPACE.0, &[number], Some(&[7; 100])));
    replica.flush().expect("no faults are injected");
    let first = first_page(&replica, &[50], LIMITS);
    assert!(table_files(&replica.disk).iter().all(|file| replica.disk.set_bad_range(file, 0..1 << 20)));
    assert_eq!(first_page(&replica, &[50], LIMITS), first);
}

#[test]
fn corrupt_block_fails_the_page_and_marks_the_tree() {
    let mut replica = Replica::new(FaultDisk::new(1));
    (0..200).for_each(|number| replica.write(KEYSPACE.0, &scattered(number), Some(&scattered(!number))));
    replica.flush().expect("no faults are injected");
    let file = table_files(&replica.disk).remove(0);
    assert!(replica.disk.flip_bit(&file, 2000, 0));
    replica.reopen(replica.disk.crash_process()).expect("the metadata is intact");
    assert!(replica.tree.corruption().is_none());
    let error = read(replica.tree.page(KEYSPACE, b"", None, PageLimits { rows: 200, ..LIMITS })).expect_err("no page");
    assert!(error.is_corruption() && replica.tree.corruption().is_some(), "{error}");
}

#[test]
fn descending_page_reads_only_the_end_of_its_range() {
    let mut replica = Replica::with_options(FaultDisk::new(1), EngineOptions::default());
    (0..20_000_u64).for_each(|number| replica.write(KEYSPACE.0, &number.to_be_bytes(), Some(&scattered(number))));
    replica.flush().unwrap();
    replica.reopen(replica.disk.crash_process()).unwrap();
    assert!(table_files(&replica.disk).iter().all(|file| replica.disk.set_bad_range(file, 0..100_000)));
    let (rows, end) = first_page(&replica, b"", REVERSE);
    assert_eq!((rows.len(), end.unwrap().next_key), (10, 19_989_u64.to_be_bytes().into()));
    assert!(read(replica.tree.page(KEYSPACE, b"", None, LIMITS)).is_err());
}
