//! Checks the events of watchers against the writes and reads of a history.
//!
//! A watcher covers every key of the history, from before the first write until after the last. Its events must
//! therefore be exactly the writes that were applied.

use crate::finding::{EventFault, Finding};
use crate::history::{Kind, Op, Outcome};
use std::collections::BTreeMap;

/// Checks the events of each client that has any.
pub(crate) fn check(history: &[Op]) -> Vec<Finding> {
    let mut watchers: BTreeMap<u64, Vec<&Op>> = BTreeMap::new();
    for event in history.iter().filter(|op| op.kind == Kind::Event) {
        watchers.entry(event.client).or_default().push(event);
    }
    let mut findings = Vec::new();
    for (watcher, mut events) in watchers {
        events.sort_by_key(|event| event.call);
        let mut report = |fault, ops: &[&Op]| {
            findings.push(Finding::Watch { watcher, fault, ops: ops.iter().map(|op| (*op).clone()).collect() });
        };
        let by_version = check_order(&events, &mut report);
        check_completeness(history, by_version, &mut report);
    }
    findings
}

/// One watcher's events by key and version.
type Events<'h> = BTreeMap<(&'h str, Option<u64>), &'h Op>;

/// Checks that versions rise within each key and never fall within a shard. The keys of one command share a version.
fn check_order<'h>(events: &[&'h Op], report: &mut impl FnMut(EventFault, &[&Op])) -> Events<'h> {
    let mut by_version = Events::new();
    // If the shard is not recorded, each key stands for a shard of its own.
    let mut latest: BTreeMap<Result<u64, &str>, &Op> = BTreeMap::new();
    for &event in events {
        if let Some(first) = by_version.insert((&event.key, event.version()), event) {
            report(EventFault::Repeated, &[first, event]);
        } else if let Some(before) = latest.insert(event.shard.ok_or(&event.key), event)
            && before.version() > event.version()
        {
            report(EventFault::OutOfOrder, &[before, event]);
        }
    }
    by_version
}

/// Returns whether `event` can be the event of `write`, apart from its version.
fn is_event_of(event: &Op, write: &Op) -> bool {
    let is_sum_unknown = write.kind == Kind::Increment && write.value.is_none();
    write.call <= event.call && if is_sum_unknown { event.value.is_some() } else { write.value == event.value }
}

/// Pairs events with writes. Every acknowledged write and every value that was read needs an event, and every event
/// needs a write of its own that may have been applied.
fn check_completeness(history: &[Op], events: Events<'_>, report: &mut impl FnMut(EventFault, &[&Op])) {
    let mut unpaired = events.clone();
    let mut unversioned: BTreeMap<&str, Vec<&Op>> = BTreeMap::new();
    for op in history.iter().filter(|op| op.kind != Kind::Event) {
        let id = (op.key.as_str(), op.version());
        let is_missing = match (op.kind, op.outcome, op.version()) {
            (Kind::Get, Outcome::Ok, Some(_)) if op.value.is_some() => {
                events.get(&id).is_none_or(|event| event.value != op.value)
            }
            (Kind::Get, ..) | (_, Outcome::Failed | Outcome::Mismatch, _) => false,
            (_, Outcome::Ok, Some(_)) => unpaired.remove(&id).is_none_or(|event| !is_event_of(event, op)),
            _ => {
                unversioned.entry(&op.key).or_default().push(op);
                false
            }
        };
        if is_missing {
            report(EventFault::Missing, &[op].into_iter().chain(events.get(&id).copied()).collect::<Vec<_>>());
        }
    }
    for event in unpaired.into_values() {
        let writes = unversioned.entry(&event.key).or_default();
        // Acknowledged writes go first, because they must have an event.
        let fitting = writes.iter().enumerate().filter(|(_, write)| is_event_of(event, write));
        match fitting.min_by_key(|(_, write)| (write.outcome != Outcome::Ok, write.value.is_none(), write.call)) {
            Some((at, _)) => drop(writes.swap_remove(at)),
            None => report(EventFault::Unexplained, &[event]),
        }
    }
    for write in unversioned.into_values().flatten().filter(|write| write.outcome == Outcome::Ok) {
        report(EventFault::Missing, &[write]);
    }
}
