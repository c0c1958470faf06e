//! Tests of scan pages: their contents, their bounds, and their effect on the tree.

use crate::harness::{Replica, flush_point, log_time_ms, options, table_files};
use bytes::Bytes;
use proptest::prelude::*;
use ringkv_storage::disk::fault::{FaultDisk, block_on};
use ringkv_storage::engine::EngineOptions;
use ringkv_storage::error::StorageError;
use ringkv_storage::key::{NEVER_MS, Record};
use ringkv_storage::tree::{InPlaceReader, NeedsTask, Page, PageEnd, PageLimits, Value};
use ringkv_wire::ids::KeyspaceId;
use std::cell::Cell;
use std::task::{Context, Waker};

const KEYSPACE: KeyspaceId = KeyspaceId(2);
const LIMITS: PageLimits =
    PageLimits { rows: 10, bytes: 1 << 20, records: 1000, keys_only: false, oversized_start: true, reverse: false };
const REVERSE: PageLimits = PageLimits { reverse: true, ..LIMITS };

type Rows = Vec<(Bytes, Value)>;

fn row(key: &[u8], record: Record<'_>) -> (Bytes, Value) {
    (Bytes::copy_from_slice(key), record.to_value().expect("a row has a value"))
}

fn read(page: Page<FaultDisk>) -> Result<(Rows, Option<PageEnd>), StorageError> {
    let mut rows = Rows::new();
    let end = block_on(page.read(|key, record| rows.push(row(key, record))))?;
    Ok((rows, end))
}

/// Reads a page in place, with a full budget.
fn read_in_place(
    replica: &Replica,
    range: (&[u8], Option<&[u8]>),
    limits: PageLimits,
) -> Result<(Rows, Option<PageEnd>), NeedsTask> {
    let mut reader = InPlaceReader::default();
    reader.refill();
    let mut rows = Rows::new();
    let end = reader.read(&replica.tree, KEYSPACE, range, limits, |key, record| rows.push(row(key, record)))?;
    Ok((rows, end))
}

fn first_page(replica: &Replica, start: &[u8], limits: PageLimits) -> (Rows, Option<PageEnd>) {
    read(replica.tree.reader().page(KEYSPACE, start, None, limits)).expect("no faults are injected")
}

#[derive(Clone, Debug)]
enum Step {
    /// Keyspace, key, value length (`None` deletes), and the number of writes after which the value expires.
    Write(u32, Vec<u8>, Option<usize>, Option<u64>),
    Flush,
    /// Starts a flush that never runs, which leaves a frozen memtable.
    Freeze,
    Compact,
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
fn check((rows, end): (Rows, Option<PageEnd>), start: &[u8], limits: PageLimits, mut expected: Rows) {
    if limits.reverse {
        expected.reverse();
    }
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

/// Runs `steps` on a new replica. `on_page` gets the range and the limits of each page, the first key that its range
/// allows, and all rows of the range.
fn run_steps(steps: Vec<Step>, mut on_page: impl FnMut(&Replica, (&[u8], Option<&[u8]>), PageLimits, &[u8], Rows)) {
    let mut replica = Replica::new(FaultDisk::new(1));
    for step in steps.into_iter().chain([Step::Page(Vec::new(), None, LIMITS)]) {
        match step {
            Step::Write(keyspace, key, bytes, ttl) => {
                let value = bytes.map(|bytes| vec![replica.index() as u8; bytes]);
                let expiry_ms = ttl.map_or(NEVER_MS, |ttl| log_time_ms(replica.index() + ttl));
                replica.write_with_expiry(keyspace, &key, value.as_deref(), expiry_ms);
            }
            Step::Flush => replica.flush().expect("no faults are injected"),
            Step::Freeze => drop(replica.tree.flush(flush_point(replica.index()), Vec::new())),
            Step::Compact => block_on(replica.tree.compact()).expect("no faults are injected"),
            Step::Page(start, end, limits) => {
                let end = end.filter(|end| *end >= start);
                let all = replica.expected(0).into_iter().filter(|((keyspace, _), _)| *keyspace == KEYSPACE);
                let in_range = |(key, _): &(Bytes, Value)| *key >= start && end.as_ref().is_none_or(|end| key < end);
                let expected = all.map(|((_, key), value)| (key, value)).filter(in_range).collect();
                let last = end.as_ref().and_then(|end| end.strip_suffix(&[0])).unwrap_or_default();
                let first_key = if limits.reverse { last } else { &start };
                on_page(&replica, (&start, end.as_deref()), limits, first_key, expected);
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(100))]

    #[test]
    fn page_matches_an_ordered_map_as_of_its_creation(steps in prop::collection::vec(step(), 1..200)) {
        // Each page is read only when the next one is taken.
        let mut taken = None;
        run_steps(steps, |replica, (start, end), limits, first_key, expected| {
            let next = (replica.tree.reader().page(KEYSPACE, start, end, limits), first_key.to_vec(), limits, expected);
            if let Some((page, first_key, limits, expected)) = taken.replace(next) {
                check(read(page).expect("no faults are injected"), &first_key, limits, expected);
            }
        });
    }
}

#[test]
fn page_in_place_equals_the_page_of_a_task() {
    let pages_with_tables = Cell::new(0);
    proptest!(ProptestConfig::with_cases(60), |(steps in prop::collection::vec(step(), 100..200))| {
        run_steps(steps, |replica, range, limits, first_key, expected| {
            let in_place = read_in_place(replica, range, limits);
            let (rows, end) = read(replica.tree.reader().page(KEYSPACE, range.0, range.1, limits)).unwrap();
            let Ok(in_place) = in_place else { return };
            assert_eq!(in_place.0, rows);
            // A task's page that has reached its byte limit may end at a dead key, which the other page skips.
            let is_full = rows.iter().map(|(key, value)| key.len() + value.value.len()).sum::<usize>() >= limits.bytes;
            if !is_full || end.as_ref().is_none_or(|end| end.next_row_bytes > 0) {
                assert_eq!(in_place.1, end);
            }
            check(in_place, first_key, limits, expected);
            pages_with_tables.update(|pages| pages + usize::from(replica.tree.levels().run_count() > 0 && !rows.is_empty()));
        });
    });
    assert!(pages_with_tables.get() >= 50, "{pages_with_tables:?}");
}

#[test]
fn page_in_place_never_reads_the_disk() {
    let mut replica = Replica::with_options(FaultDisk::new(1), EngineOptions { cache_bytes: 8 << 20, ..options(0) });
    (0..100_u8).for_each(|number| replica.write(KEYSPACE.0, &[number], Some(&[7; 100])));
    replica.flush().unwrap();
    replica.reopen(replica.disk.crash_process()).unwrap();
    assert_eq!(read_in_place(&replica, (&[50], None), LIMITS), Err(NeedsTask));
    let page = first_page(&replica, &[50], LIMITS);
    assert!(table_files(&replica.disk).iter().all(|file| replica.disk.set_bad_range(file, 0..1 << 20)));
    assert_eq!(read_in_place(&replica, (&[50], None), LIMITS), Ok(page));
    // This page misses the cache after its first rows.
    assert_eq!(read_in_place(&replica, (&[50], None), PageLimits { rows: 40, ..LIMITS }), Err(NeedsTask));
    assert!(replica.tree.levels().corruption().is_none());
}

#[test]
fn page_in_place_leaves_long_work_to_a_task() {
    let mut replica = Replica::new(FaultDisk::new(1));
    (0..2000_u64).for_each(|number| replica.write(KEYSPACE.0, &number.to_be_bytes(), None));
    replica.write(KEYSPACE.0, b"before", Some(b"value"));
    replica.write(KEYSPACE.0, b"large", Some(&vec![7; 512 << 10]));
    replica.write(KEYSPACE.0, b"small", Some(b"value"));
    let limits = PageLimits { records: 8192, ..LIMITS };
    assert_eq!(read_in_place(&replica, (b"small", None), limits), Err(NeedsTask));
    assert!(replica.tree.reader().needs_ordering());
    block_on(replica.tree.reader().order_memtables());
    assert!(read_in_place(&replica, (b"small", None), limits).is_ok());
    assert_eq!(read_in_place(&replica, (b"", Some(b"a")), limits), Err(NeedsTask), "tombstones");
    assert_eq!(read_in_place(&replica, (b"before", None), limits), Err(NeedsTask), "a large value");
}

#[test]
fn pages_in_place_share_a_budget_but_no_range() {
    let mut replica = Replica::new(FaultDisk::new(1));
    (0..10_u8).for_each(|number| replica.write(KEYSPACE.0, &[number], Some(&[7; 100])));
    let mut reader = InPlaceReader::default();
    for (start, end, expected_rows) in [([2], Some(&[9][..]), 7), ([0], None, 10)] {
        reader.refill();
        let count_rows = |_| {
            let mut rows = 0;
            reader.read(&replica.tree, KEYSPACE, (&start, end), LIMITS, |_, _| rows += 1).ok().map(|_| rows)
        };
        let pages: Vec<_> = (0..1000).filter_map(count_rows).collect();
        assert!((16..64).contains(&pages.len()) && pages.iter().all(|rows| *rows == expected_rows), "{pages:?}");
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
        assert!(!replica.tree.reader().needs_ordering());
        let (rows, _) = first_page(&replica, &start, LIMITS);
        assert!(rows.iter().map(|(key, _)| &key[..]).eq(keys.range(start..).take(10).map(|key| &key[..])));
        let (rows, _) = read(replica.tree.reader().page(KEYSPACE, b"", Some(&start), REVERSE)).unwrap();
        assert!(rows.iter().map(|(key, _)| &key[..]).eq(keys.range(..start).rev().take(10).map(|key| &key[..])));
    }
    assert!(replica.tree.memtables().bytes() > 1 << 20);
    assert_eq!(replica.tree.memtables().frozen_count(), 0);
}

#[test]
fn ordering_yields_and_ends_under_heavy_writes() {
    let mut replica = Replica::new(FaultDisk::new(1));
    let tree = replica.tree.clone();
    let mut polls = 1;
    let mut write =
        |count| (0..count).for_each(|_| replica.write(KEYSPACE.0, &scattered(replica.index()), Some(b"value")));
    write(2560);
    assert!(tree.reader().needs_ordering());
    let mut ordering = std::pin::pin!(tree.reader().order_memtables());
    while ordering.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending() {
        write(1000);
        polls += 1;
    }
    assert_eq!((polls, tree.reader().needs_ordering()), (10, false));
}

#[test]
fn concurrent_orderings_share_a_slice() {
    let mut replica = Replica::new(FaultDisk::new(1));
    (0..2560).for_each(|_| replica.write(KEYSPACE.0, &scattered(replica.index()), Some(b"value")));
    let mut tasks = [(); 8].map(|()| Box::pin(replica.tree.reader().order_memtables()));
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
    scan_until(&replica, &|replica| replica.tree.memtables().needs_flush_for_scans());
    replica.flush().expect("no faults are injected");
    scan_until(&replica, &|replica| replica.tree.compactor().needs_compaction());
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
    assert!(replica.tree.levels().corruption().is_none());
    let error =
        read(replica.tree.reader().page(KEYSPACE, b"", None, PageLimits { rows: 200, ..LIMITS })).expect_err("no page");
    assert!(error.is_corruption() && replica.tree.levels().corruption().is_some(), "{error}");
}

/// Bug: a salvage read a corrupt block twice for each of the thousands of ranges that the block spans.
#[test]
fn pages_do_not_read_a_corrupt_block_again_until_a_recheck_has_passed() {
    let mut replica = Replica::new(FaultDisk::new(1));
    (0..200_u64).for_each(|number| replica.write(KEYSPACE.0, &number.to_be_bytes(), Some(&scattered(number))));
    replica.flush().expect("no faults are injected");
    let file = table_files(&replica.disk).remove(0);
    let flip = |replica: &Replica| [10, 2000].map(|offset| assert!(replica.disk.flip_bit(&file, offset, 0)));
    flip(&replica);
    replica.reopen(replica.disk.crash_process()).expect("the metadata is intact");
    let row_at = |number: u64| {
        let end = (number + 1).to_be_bytes();
        read(replica.tree.reader().page(KEYSPACE, &number.to_be_bytes(), Some(&end), LIMITS))
    };
    let failed = Vec::from_iter((0..200).filter(|&number| row_at(number).is_err()));
    assert!(failed.first() == Some(&0) && failed.len() < 200, "{failed:?}");
    let last = *failed.last().expect("a page has failed");
    // The bytes are right again, so only a page that does not read them still fails.
    flip(&replica);
    assert!(row_at(last).is_err());
    block_on(replica.tree.scrubber().recheck()).expect("the table is intact");
    assert!(failed.iter().all(|&number| row_at(number).is_ok()));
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
    assert!(read(replica.tree.reader().page(KEYSPACE, b"", None, LIMITS)).is_err());
}
