//! Subcompactions: splits one compaction into key ranges that idle CPUs write in parallel.

use crate::background::worker::{TableInput, TableWorker};
use ringkv_storage::disk::Disk;
use ringkv_storage::disk::files::Root;
use ringkv_storage::error::StorageError;
use ringkv_storage::internals::{MergeIter, OutputOptions, Run, TableFactory, UninstalledTables, write_tables};
use ringkv_storage::key::KeyRange;
use std::sync::Arc;

/// Number of keys sampled per table, to estimate how its bytes are distributed over the key space.
const SAMPLES_PER_TABLE: usize = 32;

/// Minimum input size of a subcompaction. A smaller one would save little time and produce a small table.
const SUBCOMPACTION_BYTES_MIN: u64 = 8 << 20;

/// Merges `runs` into new tables, with up to `extra_threads` temporary worker threads.
///
/// This thread writes the first key range, and each worker writes one more. Every range covers about a whole number of
/// output tables, and at least one.
pub(super) async fn write<D: Disk>(
    factory: &TableFactory<D>,
    root: &Root,
    extra_threads: usize,
    runs: Vec<Arc<Run<D>>>,
    output: OutputOptions,
) -> Result<UninstalledTables, StorageError> {
    let bytes: u64 = runs.iter().map(|run| run.bytes()).sum();
    // Estimate the number of output tables. A table is split only when it is somewhat larger than its target size.
    let tables = bytes / (output.table_bytes / 5 * 4).max(SUBCOMPACTION_BYTES_MIN);
    let start = |_| TableWorker::start("ringkv-compact", root.clone(), factory.context.clone()).ok();
    // Each worker needs descriptors for its io_uring instance and its output.
    let extra_threads = extra_threads.min(factory.disk.extra_files_max());
    let workers: Vec<TableWorker> = (1..tables.min(1 + extra_threads as u64)).map_while(start).collect();
    let parts = 1 + workers.len() as u64;
    let split_offset = |part| part * tables / parts * bytes / tables.max(1);
    let samples = runs.iter().flat_map(|run| run.sample_keys(SAMPLES_PER_TABLE)).collect();
    let mut ranges = split_key_ranges(samples, (1..parts).map(split_offset)).into_iter();
    let own_range = ranges.next().unwrap_or_default();
    let mut pending = Vec::with_capacity(workers.len());
    for (worker, key_range) in workers.iter().zip(ranges) {
        let detached = runs.iter().map(|run| run.detach(&key_range)).collect::<Result<_, _>>()?;
        pending.push(worker.tasks().write(TableInput::Runs(detached, key_range), output.clone()));
    }
    let records = MergeIter::of_runs(&runs, own_range);
    let written = async {
        let mut written = write_tables(factory, records, &output).await?;
        for response in pending {
            written = written.concat(response.await?);
        }
        Ok(written)
    };
    // Signal all workers first, because dropping them joins them one at a time.
    written.await.inspect_err(|_| workers.iter().for_each(TableWorker::stop))
}

/// Partitions the key space at the cumulative byte offsets `split_offsets`.
///
/// Returns fewer ranges if the samples have too few distinct keys.
fn split_key_ranges(mut samples: Vec<(Vec<u8>, u64)>, split_offsets: impl Iterator<Item = u64>) -> Vec<KeyRange> {
    samples.sort();
    let mut ranges = Vec::new();
    let mut last = KeyRange::all();
    let mut bytes = 0;
    let mut split_offsets = split_offsets.peekable();
    for (key, sample_bytes) in samples {
        if key > last.start && split_offsets.next_if(|split_offsets| *split_offsets <= bytes).is_some() {
            ranges.push(KeyRange { end: Some(key.clone()), ..last });
            last = KeyRange { start: key, end: None };
        }
        bytes += sample_bytes;
    }
    ranges.push(last);
    ranges
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subcompactions_cover_all_keys_and_are_balanced() {
        let key = |number: u32| [&[0; 4][..], &number.to_be_bytes()].concat();
        // One table is spread evenly, and another lies entirely in the last quarter.
        let samples = (0..100).map(|n| (key(n), 10)).chain((75..100).map(|n| (key(n), 40))).collect::<Vec<_>>();
        let ranges = split_key_ranges(samples.clone(), [500, 1000, 1500].into_iter());
        assert_eq!(ranges.len(), 4);
        assert!(ranges[0].start.is_empty() && ranges[3].end.is_none());
        assert!(ranges.windows(2).all(|two| two[0].end.as_ref() == Some(&two[1].start)));
        for key_range in &ranges {
            let is_in = |key: &Vec<u8>| *key >= key_range.start && key_range.end.as_ref().is_none_or(|end| key < end);
            let bytes: u64 = samples.iter().filter(|(key, _)| is_in(key)).map(|(_, bytes)| bytes).sum();
            assert!((440..=560).contains(&bytes), "{bytes} in {key_range:?}");
        }
        assert_eq!(
            super::split_key_ranges(vec![(key(1), 10), (key(1), 10)], [5, 10, 15].into_iter()).len(),
            2,
            "a single distinct key allows only one split"
        );
    }
}
