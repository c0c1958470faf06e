//! Compaction on open, for a database that is never open long enough for its background compactions to finish.
//!
//! Closing abandons a running compaction. A program that opens the database, flushes and exits would otherwise add a
//! table on every run, without limit.

use ringkv_storage::disk::Disk;
use ringkv_storage::tree::Tree;

/// A tree may have this many tables, plus one per [`BYTES_PER_TABLE`] of data.
const TABLES_MIN: u64 = 16;
const BYTES_PER_TABLE: u64 = 1 << 20;
/// A tree may have this many sorted runs. A bulk load leaves fewer.
const RUNS_MAX: usize = 128;

/// Runs the compactions that are due while `tree` has too many tables for its size.
///
/// An error only ends the attempt, because a database on a full disk must still open. The scheduler retries later.
pub(super) async fn compact_while_fragmented<D: Disk>(tree: &Tree<D>) {
    while is_fragmented(tree) && tree.compactor().needs_compaction() && tree.compact().await.is_ok() {}
}

fn is_fragmented<D: Disk>(tree: &Tree<D>) -> bool {
    tree.levels().run_count() > RUNS_MAX
        || tree.levels().table_count() as u64 > TABLES_MIN + tree.levels().table_bytes() / BYTES_PER_TABLE
}
