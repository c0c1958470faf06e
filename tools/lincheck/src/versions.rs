//! Exactly-once checks based on the recorded versions.
//!
//! A version is the Raft log index at which a write was applied. All operations in one request are applied at the same
//! index. Two writes may therefore share a version only if they are concurrent writes of the same client.

use crate::check::Finding;
use crate::history::{Kind, Op, Outcome};
use std::collections::BTreeMap;

fn has_acked_version(op: &Op) -> bool {
    op.outcome == Outcome::Ok && op.version().is_some()
}

/// Checks the versions among the operations of one key.
pub(crate) fn check_key(ops: &[&Op]) -> Vec<Finding> {
    let mut findings = Vec::new();
    let writes = ops.iter().copied().filter(|op| has_acked_version(op) && op.kind != Kind::Get);
    let gets = ops.iter().copied().filter(|op| has_acked_version(op) && op.kind == Kind::Get && op.value.is_some());
    find_shared_versions(writes.clone(), &mut findings);

    let mut at: BTreeMap<u64, Vec<&Op>> = BTreeMap::new();
    for write in writes {
        at.entry(write.version().unwrap_or(0)).or_default().push(write);
    }
    // A get must agree with an acknowledged write of its version or, if there is none, with the first such get.
    let mut seen: BTreeMap<u64, &Op> = BTreeMap::new();
    for get in gets.clone() {
        let version = get.version().unwrap_or(0);
        let other = match at.get(&version) {
            Some(writes) if writes.iter().any(|w| w.value == get.value) => None,
            Some(writes) => writes.iter().copied().find(|w| !may_share_request(ops, w, get)),
            None => Some(*seen.entry(version).or_insert(get)).filter(|first| first.value != get.value),
        };
        findings.extend(other.map(|other| Finding::ConflictingVersion { ops: pair(other, get) }));
    }
    find_applied_twice(ops, gets, &mut findings);
    findings.dedup();
    findings
}

/// Returns whether the value that `get` read may have been in the same request as `write`. That requires a concurrent
/// put by the same client with an unknown outcome.
fn may_share_request(ops: &[&Op], write: &Op, get: &Op) -> bool {
    let lost = |op: &&&Op| op.kind == Kind::Put && op.outcome == Outcome::Unknown && op.value == get.value;
    ops.iter().filter(lost).any(|put| put.client == write.client && put.overlaps(write))
}

/// Reports values that were put exactly once but observed with different versions.
fn find_applied_twice<'o>(ops: &[&'o Op], gets: impl Iterator<Item = &'o Op>, findings: &mut Vec<Finding>) {
    let mut puts: BTreeMap<&str, Vec<&Op>> = BTreeMap::new();
    for put in ops.iter().filter(|op| op.kind == Kind::Put && op.outcome != Outcome::Failed) {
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
    let mut shards: BTreeMap<u64, Vec<&Op>> = BTreeMap::new();
    for op in history.iter().filter(|op| has_acked_version(op) && op.kind != Kind::Get) {
        if let Some(shard) = op.shard {
            shards.entry(shard).or_default().push(op);
        }
    }
    let mut findings = Vec::new();
    for ops in shards.into_values() {
        let mut shard_findings = Vec::new();
        find_shared_versions(ops.into_iter(), &mut shard_findings);
        // `check_key` already reports pairs on the same key.
        shard_findings.retain(|f| !matches!(f, Finding::SharedVersion { ops } if ops[0].key == ops[1].key));
        findings.append(&mut shard_findings);
    }
    findings
}

fn find_shared_versions<'o>(writes: impl Iterator<Item = &'o Op>, findings: &mut Vec<Finding>) {
    let mut at: BTreeMap<u64, &Op> = BTreeMap::new();
    for write in writes {
        let first = *at.entry(write.version().unwrap_or(0)).or_insert(write);
        let one_request = first.client == write.client && first.overlaps(write);
        if !std::ptr::eq(first, write) && !one_request {
            findings.push(Finding::SharedVersion { ops: pair(first, write) });
        }
    }
}

fn pair(a: &Op, b: &Op) -> Box<[Op; 2]> {
    Box::new([a.clone(), b.clone()])
}
