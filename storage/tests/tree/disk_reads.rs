//! The disk reads of gets and scans, in trees that are far larger than their memory.

use crate::harness::{Replica, log_time_ms};
use ringkv_storage::disk::fault::{FaultDisk, block_on};
use ringkv_storage::engine::EngineOptions;
use ringkv_storage::sst::block::compression::Compression;
use ringkv_storage::tree::{PageEnd, PageLimits};
use ringkv_wire::ids::KeyspaceId;

const KEYSPACE: KeyspaceId = KeyspaceId(1);
const ALL: PageLimits =
    PageLimits { rows: 999, bytes: 1 << 30, records: 999, keys_only: false, oversized_start: true, reverse: false };

fn key(number: usize) -> Vec<u8> {
    format!("user/{number:08}").into_bytes()
}

fn replica(cache_bytes: usize) -> Replica {
    let defaults = EngineOptions { caches_blocks: false, cache_bytes, ..EngineOptions::default() };
    let uncompressed = Compression::None;
    let options = EngineOptions { compression: uncompressed, bottommost_compression: uncompressed, ..defaults };
    Replica::with_options(FaultDisk::new(1), options)
}

/// Returns the number of reads that `work` causes, and their bytes.
fn reads_of(replica: &Replica, work: impl FnOnce()) -> (u64, u64) {
    let before = replica.disk.reads();
    work();
    let after = replica.disk.reads();
    (after.0 - before.0, after.1 - before.1)
}

#[test]
fn get_costs_one_read_of_about_4_kib_with_memory_for_half_a_percent_of_the_data() {
    for value_bytes in [100, 1024] {
        let keys = (8 << 20) / value_bytes;
        let filter_bytes = 2 * keys;
        let mut replica = replica((8 << 20) / 200 + filter_bytes);
        for run in 0..4 {
            (run..keys).step_by(4).for_each(|number| replica.write(1, &key(2 * number), Some(&vec![7; value_bytes])));
            replica.flush().unwrap();
            if run == 1 {
                block_on(replica.tree.compact_fully()).unwrap();
            }
        }
        let get_all = |first: usize| {
            let found = (0..1_000).filter_map(|n| block_on(replica.tree.get(KEYSPACE, &key(14 * n + first))).unwrap());
            assert_eq!(found.count(), if first == 0 { 1_000 } else { 0 });
        };
        let (reads, bytes) = reads_of(&replica, || get_all(0));
        assert!(reads < 1_020 && bytes < 1_000 * 4_608, "values of {value_bytes}: {reads} reads, {bytes} bytes");
        let (reads, _) = reads_of(&replica, || get_all(1));
        assert!(reads < 30, "values of {value_bytes}: {reads} reads for absent keys");
    }
}

#[test]
fn scan_reads_only_the_large_values_that_it_returns() {
    const VALUE_BYTES: u64 = 200 << 10;
    let mut replica = replica(64 << 20);
    for run in 0..3 {
        for number in 0..20 {
            let expiry_ms = log_time_ms(if number < 15 { 60 } else { 1_000 });
            replica.write_with_expiry(1, &key(number), Some(&vec![run; VALUE_BYTES as usize]), expiry_ms);
        }
        replica.flush().unwrap();
    }
    for reverse in [false, true] {
        for keys_only in [false, true] {
            let mut rows = Vec::new();
            let page = replica.tree.reader().page(KEYSPACE, b"", None, PageLimits { keys_only, reverse, ..ALL });
            let read = page.read(|_, record| rows.push(record.value.unwrap().last().copied()));
            let (_, bytes) = reads_of(&replica, || assert_eq!(block_on(read).unwrap(), None));
            assert_eq!(rows, [(!keys_only).then_some(2); 5]);
            assert_eq!(bytes / VALUE_BYTES, if keys_only { 0 } else { 5 });
        }
    }
}

#[test]
fn page_does_not_read_the_large_value_at_which_it_ends() {
    const VALUE_BYTES: usize = 200 << 10;
    let mut replica = replica(64 << 20);
    (0..5).for_each(|number| replica.write(1, &key(number), Some(&vec![7; VALUE_BYTES])));
    replica.flush().unwrap();
    let few_bytes = PageLimits { bytes: 1_000, ..ALL };
    for (limits, rows) in [
        (PageLimits { rows: 2, ..ALL }, 2),
        (PageLimits { records: 3, ..ALL }, 3),
        (PageLimits { bytes: 2 * VALUE_BYTES, ..ALL }, 1),
        (few_bytes, 1),
        (PageLimits { oversized_start: false, ..few_bytes }, 0),
    ] {
        let page = replica.tree.reader().page(KEYSPACE, &key(0), None, limits);
        let read = page.read(|_, record| assert_eq!(record.value.unwrap().len(), VALUE_BYTES));
        let end = PageEnd { next_key: key(rows), next_row_bytes: key(rows).len() + VALUE_BYTES };
        let (_, bytes) = reads_of(&replica, || assert_eq!(block_on(read).unwrap(), Some(end)));
        assert_eq!(bytes as usize / VALUE_BYTES, rows, "{limits:?}");
    }
}
