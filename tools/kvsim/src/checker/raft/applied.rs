//! Checks State Machine Safety (Raft §5.4.3) and exactly-once execution.
//!
//! All replicas must apply the same entry, with the same results, at each index. Each client operation must take effect
//! only once, across a shard and its descendants.

use ringkv_wire::entry::{Entry, EntryKind, Operation, Operations};
use ringkv_wire::ids::{ClientId, ShardId};
use ringkv_wire::msg::client::WriteResult;
use ringkv_wire::status::Status;
use ringkv_wire::version;
use std::collections::BTreeMap;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct AppliedEntry {
    term: u64,
    log_time_ms: u64,
    body_crc: u32,
    /// Checksum of the results of the entry's operations.
    results_crc: u32,
}

/// The entries that one Raft group has applied. The first replica to apply an index sets the expected value.
#[derive(Clone, Default)]
pub struct AppliedLog {
    /// Element `i` describes log index `i + 1`.
    entries: Vec<Option<AppliedEntry>>,
    /// The version with which each operation, identified by client and sequence number, took effect.
    applied_at: BTreeMap<(ClientId, u64), u64>,
}

impl AppliedLog {
    /// Returns the highest index that any replica has applied.
    pub fn last_index(&self) -> u64 {
        self.entries.len() as u64
    }

    /// Records that a replica applied `entry` with `results`, and returns any violations.
    pub fn on_apply(&mut self, entry: &Entry, results: &[WriteResult]) -> Vec<String> {
        let Some(at) = entry.index.checked_sub(1).and_then(|at| usize::try_from(at).ok()) else {
            return vec![format!("{} index 0 was applied", entry.shard)];
        };
        if self.entries.len() <= at {
            self.entries.resize(at + 1, None);
        }
        let term = entry.term;
        let log_time_ms = entry.log_time_ms;
        let body_crc = entry.body_crc;
        let applied = AppliedEntry { term, log_time_ms, body_crc, results_crc: results_crc(results) };
        if let Some(first) = self.entries[at] {
            let shard = entry.shard;
            let index = entry.index;
            let mismatch =
                format!("State Machine Safety: {shard} index {index} was applied as {first:?} and as {applied:?}");
            return if first == applied { Vec::new() } else { vec![mismatch] };
        }
        self.entries[at] = Some(applied);
        let mut violations: Vec<String> = self.check_monotonic(at, entry.shard).into_iter().collect();
        violations.extend(self.check_exactly_once(entry, results));
        violations
    }

    fn check_monotonic(&self, at: usize, shard: ShardId) -> Option<String> {
        let now = self.entries[at]?;
        let before = self.entries[at.checked_sub(1)?]?;
        let regressed = before.term > now.term || before.log_time_ms > now.log_time_ms;
        regressed.then(|| format!("{shard}: term or log time decreased from {before:?} to {now:?}"))
    }

    /// Checks that no operation takes effect twice. Unlike the linearizability check, this also covers operations whose
    /// reply never reached the client.
    fn check_exactly_once(&mut self, entry: &Entry, results: &[WriteResult]) -> Vec<String> {
        let mut violations = Vec::new();
        for (client, op, result) in executed_operations(entry, results) {
            let first = *self.applied_at.entry((client, op.seq)).or_insert(result.version);
            if first != result.version {
                let shard = entry.shard;
                let seq = op.seq;
                let first = version::index_of(first);
                let index = entry.index;
                violations.push(format!(
                    "Exactly-once: {shard}: {client:?} {seq} took effect at index {first} and at {index}"
                ));
            }
        }
        violations
    }
}

/// Returns the operations that took effect in `entry`, each with its client and its result.
pub fn executed_operations<'r>(
    entry: &Entry,
    results: &'r [WriteResult],
) -> Vec<(ClientId, Operation, &'r WriteResult)> {
    if entry.kind != EntryKind::Operations {
        return Vec::new();
    }
    let requests = Operations::decode_all(&entry.body).unwrap_or_default().into_iter();
    let ops = requests.flat_map(|Operations { client, ops, .. }| ops.into_iter().map(move |op| (client, op)));
    // A deduplicated retry returns the version of its first execution, so it has no effect at this position.
    let executed = ops.zip(results).enumerate().filter(|(position, (_, result))| {
        result.status == Status::Ok && result.version == version::new(entry.index, *position)
    });
    executed.map(|(_, ((client, op), result))| (client, op, result)).collect()
}

fn results_crc(results: &[WriteResult]) -> u32 {
    results.iter().fold(0, |crc, result| {
        let crc = crc32c::crc32c_append(crc, &[result.status as u8]);
        crc32c::crc32c_append(crc, &result.version.to_le_bytes())
    })
}
