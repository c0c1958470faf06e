//! Exactly-once checks based on the recorded versions.
//!
//! Each operation has a version of its own. Two writes may therefore share a version only if they are part of one
//! command: concurrent writes of the same client to different keys.

use crate::finding::Finding;
use crate::history::{Kind, Op, Outcome};
use std::collections::BTreeMap;

fn has_acked_version(op: &Op) -> bool {
    op.outcome == Outcome::Ok && op.version().is_some()
}

/// Checks the versions among the operations of one key.
pub(crate) fn check_key(ops: &[&Op]) -> Vec<Finding> {
    let mut findings = Vec::new();
    let writes = ops.iter().copied().filter(|op| has_acked_version(op) && op.is_write());
    let gets = ops.iter().copied().filter(|op| has_acked_version(op) && op.kind == Kind::Get && op.value.is_some());
    let mut first: BTreeMap<Option<u64>, &Op> = BTreeMap::new();
    for write in writes {
        if let Some(other) = first.insert(write.version(), write) {
            findings.push(Finding::SharedVersion { ops: pair(other, write) });
        }
    }
    // A get must agree with the acknowledged write of its version or, if there is none, with the first such get.
    for get in gets.clone() {
        let other = *first.entry(get.version()).or_insert(get);
        if other.value != get.value && !other.may_write(&get.value) {
            findings.push(Finding::ConflictingVersion { ops: pair(other, get) });
        }
    }
    // An increment can produce a value again, so a value does not identify its write.
    if ops.iter().all(|op| op.kind != Kind::Increment) {
        find_applied_twice(ops, gets, &mut findings);
    }
    findings.dedup();
    findings
}

/// Reports values that were put exactly once but observed with different versions.
fn find_applied_twice<'o>(ops: &[&'o Op], gets: impl Iterator<Item = &'o Op>, findings: &mut Vec<Finding>) {
    let mut puts: BTreeMap<&str, Vec<&Op>> = BTreeMap::new();
    for put in ops.iter().filter(|op| op.is_write() && op.value.is_some()) {
        puts.entry(put.value.as_deref().unwrap_or_default()).or_default().push(put);
    }
    let mut first: BTreeMap<&str, &Op> = BTreeMap::new();
    for (value, put) in &puts {
        if let [put] = put[..]
            && has_acked_version(put)
        {
            first.insert(value, put);
        }
    }
    for get in gets {
        let value = get.value.as_deref().unwrap_or_default();
        if puts.get(value).is_none_or(|puts| puts.len() != 1) {
            continue;
        }
        let known = first.entry(value).or_insert(get);
        if known.version != get.version {
            findings.push(Finding::AppliedTwice { ops: pair(known, get) });
        }
    }
}

/// Checks for shared versions across the keys of each shard. Operations without a shard ID are ignored.
pub(crate) fn check_shards(history: &[Op]) -> Vec<Finding> {
    let mut first = BTreeMap::new();
    let mut findings = Vec::new();
    for write in history.iter().filter(|op| has_acked_version(op) && op.is_write() && op.shard.is_some()) {
        let other: &Op = first.entry((write.shard, write.version())).or_insert(write);
        let is_one_command = other.client == write.client && other.overlaps(write);
        // `check_key` reports pairs on the same key.
        if other.key != write.key && !is_one_command {
            findings.push(Finding::SharedVersion { ops: pair(other, write) });
        }
    }
    findings
}

fn pair(a: &Op, b: &Op) -> Box<[Op; 2]> {
    Box::new([a.clone(), b.clone()])
}
