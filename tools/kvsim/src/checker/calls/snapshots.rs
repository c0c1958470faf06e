//! Checks read snapshots against the [model](crate::model).
//!
//! The pinned indexes of all shards must have been current at one instant of the call, and every read must return
//! exactly the model's rows at those indexes. A snapshot is then one state of the history, in real-time order.

use crate::model::Model;
use crate::world::cluster::KEYSPACE;
use ringkv_session::scan::{Row, ScanSpec};
use ringkv_session::snapshot::{PinLevel, PinnedShard, SnapshotHandle};
use std::time::Duration;

/// Checks the pins that a call has just returned, which began at the virtual time `start_ns`.
pub fn check_pins(model: &Model, handle: &SnapshotHandle, level: PinLevel, start_ns: u64) -> Result<(), String> {
    let current_ns = |pinned: &PinnedShard| model.shard(pinned.shard).current_ns(pinned.index);
    let last_cut_ns = handle.shards.iter().map(|pinned| current_ns(pinned).start).fold(start_ns, u64::max);
    let instant_ns = match level {
        PinLevel::Snapshot => last_cut_ns,
        PinLevel::Shard => start_ns,
        PinLevel::Stale => 0,
    };
    for pinned in &handle.shards {
        let history = model.shard(pinned.shard);
        let end_ns = current_ns(pinned).end;
        let entry_ms = history.log_time_ms(pinned.index);
        let is_on_time = pinned.log_time_ms == entry_ms || (level == PinLevel::Shard && pinned.log_time_ms > entry_ms);
        if pinned.index > history.last_index() || !is_on_time {
            return Err(format!("{pinned:?} is no state of its shard"));
        }
        if end_ns < instant_ns {
            return Err(format!("is of no single instant: {pinned:?} ended at {end_ns} ns, before {instant_ns} ns"));
        }
        // A part that was prepared before that instant may belong to an acknowledged transaction.
        let last_resolved = if level == PinLevel::Snapshot { u64::MAX } else { history.index_at(instant_ns) };
        let mut locks = history.write_locks(pinned.index).filter(|_| level != PinLevel::Stale);
        if let Some((_, key, _)) = locks.find(|&(.., since)| since <= last_resolved) {
            return Err(format!("may lack a transaction: {key:?} is locked at {pinned:?}"));
        }
    }
    Ok(())
}

/// Checks the rows of a scan. They may be only the first ones, unless the scan `is_complete`.
pub fn check_rows(
    model: &Model,
    handle: &SnapshotHandle,
    spec: &ScanSpec,
    rows: &[Row],
    is_complete: bool,
) -> Result<(), String> {
    let mut expected = Vec::new();
    for (at, &PinnedShard { shard, index, log_time_ms, .. }) in handle.shards.iter().enumerate() {
        let records = model.shard(shard).range(KEYSPACE, &spec.range, index);
        for (key, record) in records.filter(|(_, record)| record.is_live(log_time_ms)) {
            let ttl = record.expiry_ms.map(|expiry_ms| Duration::from_millis(expiry_ms - log_time_ms));
            let row = Row { key: key.clone(), value: record.value.clone(), version: record.version, ttl };
            expected.push((if spec.unordered { at } else { 0 }, row));
        }
    }
    let by_key = |a: &Row, b: &Row| if spec.reverse { b.key.cmp(&a.key) } else { a.key.cmp(&b.key) };
    expected.sort_by(|a, b| a.0.cmp(&b.0).then_with(|| by_key(&a.1, &b.1)));
    let mut pairs =
        (0..rows.len() + usize::from(is_complete)).map(|at| (rows.get(at), expected.get(at).map(|it| &it.1)));
    let brief = |row: Option<&Row>| row.map(|row| (row.key.clone(), row.version, row.value.len(), row.ttl));
    match pairs.find(|(got, wanted)| got != wanted) {
        Some((got, wanted)) => Err(format!("has the row {:?} instead of {:?}; {spec:?}", brief(got), brief(wanted))),
        None => Ok(()),
    }
}
