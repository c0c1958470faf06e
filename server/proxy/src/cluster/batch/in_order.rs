//! Forms batches whose commands take effect in the order sent.
//!
//! Commands that take effect at one instant are in any order, including the right one. Consecutive writes therefore
//! share one [`Block`], and consecutive reads share a fetch that the reader validates.

use super::{Batch, JOINED_MAX, KEYS_PER_CALL_MAX, Rules, can_join, next};
use crate::cluster::block::Block;
use crate::cluster::{Job, Queued, Stage};
use crate::commands::plan::needs_values;
use crate::commands::{Op, Update};

/// Maximum size of the keys and values of consecutive writes in one block. Larger writes gain little from a shared
/// commit, and their keys would stay locked while they travel.
const BLOCK_BYTES_MAX: usize = 128 << 10;

/// Like [`next`], for a strong keyspace, but no command passes an earlier one.
pub fn next_in_order(jobs: &[Queued], rules: Rules) -> (Batch<'_>, &[Queued]) {
    let ops = jobs.iter().map_while(|queued| match &queued.job {
        Job::Op(op) if queued.stage.get() != Stage::Answered => Some(op),
        _ => None,
    });
    let writes = leading_writes(ops.clone());
    if writes.len() > 1 {
        let jobs = &jobs[..writes.len()];
        jobs.iter().for_each(|queued| queued.stage.set(Stage::Batched));
        let places = (0..jobs.len()).map(|at| (0, at)).collect();
        return (Batch { blocks: vec![Block { ops: writes, watches: &[] }], places, ..Batch::default() }, jobs);
    }
    let mut ends = Vec::new();
    for read in ops.clone().take_while(|op| op.is_lookup()) {
        ends.push(ends.last().unwrap_or(&0) + read.read_keys().len());
    }
    // Updates that read first share a block only with others of the same keys.
    let updates = ops.take_while(|op| can_join(op) && op.keys().eq(jobs[0].job.keys())).take(JOINED_MAX).count();
    let (mut batch, jobs) = next(&jobs[..ends.len().max(updates).max(1)], Rules { may_pass: false, ..rules });
    if ends.len() > 1 {
        batch.reads.ends = ends;
    }
    (batch, jobs)
}

/// Returns the first of `ops` that fit into one block which reads nothing beforehand.
fn leading_writes<'a>(ops: impl Iterator<Item = &'a Op>) -> Vec<&'a Op> {
    let mut weight = 0;
    let mut bytes = 0;
    let fits = |op: &&Op| {
        // A store keeps only small results for a retry, and the reply to a set needs none.
        let is_set = match op {
            Op::Update(_, update) => matches!(**update, Update::Set { must_exist: None, .. }),
            _ => matches!(op, Op::Set(_)),
        };
        weight += op.keys().count() * if is_set { 1 } else { KEYS_PER_CALL_MAX / JOINED_MAX };
        bytes += op.argument_bytes();
        op.values_returned() == 0 && !needs_values(op) && weight <= KEYS_PER_CALL_MAX && bytes <= BLOCK_BYTES_MAX
    };
    ops.take_while(fits).collect()
}
