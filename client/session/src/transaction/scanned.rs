//! Makes conflicts cheap for a run that writes the rows of its own scans, as the worker of a queue does.

use super::Run;
use crate::scan::Row;
use bytes::Bytes;
use ringkv_wire::command::{Check, Condition};
use ringkv_wire::ids::KeyspaceId;
use ringkv_wire::range::KeyRange;
use ringkv_wire::transaction::RangeCondition;

/// The most bytes of scanned keys that a run keeps.
const KEPT_BYTES_MAX: usize = 1 << 20;

/// The facts about a run's scans that its range conditions omit. No result depends on them.
#[derive(Debug, Default)]
pub(super) struct Scanned {
    /// For each range condition, the range before the scan's limit has shortened it.
    asked: Vec<KeyRange>,
    /// The first rows, each with its version.
    rows: Vec<((KeyspaceId, Bytes), u64)>,
    key_bytes: usize,
}

impl Scanned {
    /// Adds the scan of `asked`, which has found `stored` and has led to `condition`.
    pub fn add(&mut self, asked: &KeyRange, condition: &RangeCondition, stored: &[Row]) {
        self.asked.push(asked.clone());
        for row in stored.iter().filter(|row| condition.range.contains(&row.key)) {
            if self.key_bytes + row.key.len() > KEPT_BYTES_MAX {
                return;
            }
            self.key_bytes += row.key.len();
            // The copy keeps a key from holding the buffer of a whole reply.
            self.rows.push(((condition.keyspace, Bytes::copy_from_slice(&row.key)), row.version));
        }
    }
}

impl Run {
    /// Iterates over the ranges that the next run is likely to read. If runs write among the rows that they have found,
    /// a scan with a limit ends at another key each time.
    pub(super) fn expected_ranges(&self) -> impl Iterator<Item = (KeyspaceId, KeyRange)> {
        self.ranges.iter().zip(&self.scanned.asked).map(|(read, asked)| {
            let may_move = self.written_in(read.keyspace, &read.range).next().is_some();
            (read.keyspace, if may_move { asked.clone() } else { read.range.clone() })
        })
    }

    /// Returns a condition on the first scanned row that the run writes. The range implies it, but only all shards
    /// together can refute a range, under their locks. One leader refutes a version without a lock.
    pub(super) fn row_condition(&self) -> Option<(KeyspaceId, Condition)> {
        let lacks_condition = |id| self.keys.get(id).is_some_and(|state| state.is_written && state.read.is_none());
        let ((keyspace, key), version) = self.scanned.rows.iter().find(|(id, _)| lacks_condition(id))?;
        Some((*keyspace, Condition { key: key.clone(), check: Check::Version(*version) }))
    }
}
