//! Checks scans against the [model](crate::model), at two levels.
//!
//! A page of one shard is a read at one index. It must equal the model's range there, and the index must respect real
//! time. The merged scan is no snapshot, so [`ScanLedger`] checks the weaker promise that the application gets.

use super::replies::LOG_TIME_LAG_MS;
use crate::checker::Checker;
use crate::model::{HashRange, Location, Model, Record, ShardModel, VIOLATION};
use crate::world::clock::true_wall_ms;
use crate::world::cluster::KEYSPACE;
use bytes::Bytes;
use ringkv_session::QueryReply;
use ringkv_session::scan::{Fetch, Row, ScanSpec};
use ringkv_session::{ReadLevel, Value};
use ringkv_wire::ids::ShardId;
use ringkv_wire::msg::scan::{ScanReply, ScanRequest, ScanRow};
use ringkv_wire::range::KeyRange;
use ringkv_wire::ring::topology::{ClusterMap, DEFAULT_POOL, ShardState};
use ringkv_wire::version::index_of;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// The oldest state that may answer a read.
#[derive(Clone, Copy)]
pub struct Freshness {
    index: u64,
    /// The lowest log time by which TTLs may be judged, in ms, if the clocks are right.
    time_ms: u64,
    is_linearizable: bool,
    /// Whether the read may cover a key that a prepared transaction may write.
    ignores_locks: bool,
}

impl Checker {
    /// Returns the oldest state of `shard` that may answer a read that starts now.
    pub fn freshness(&self, shard: ShardId, level: ReadLevel) -> Freshness {
        let bound = match level {
            ReadLevel::Any => return Freshness { index: 0, time_ms: 0, is_linearizable: false, ignores_locks: true },
            ReadLevel::Bounded(bound) => bound,
            _ => Duration::ZERO,
        };
        let since_ns = self.exec.now_ns().saturating_sub(u64::try_from(bound.as_nanos()).unwrap_or(u64::MAX));
        let model = self.model();
        // A child has no history until its parent is sealed.
        let ancestors = std::iter::successors(self.state.borrow().maps.range_of(shard), |range| range.parent());
        let history = ancestors.map(|range| model.shard(range.shard())).find(|history| history.last_index() > 0);
        let index = history.map_or(0, |history| history.index_at(since_ns));
        let time_ms = true_wall_ms(since_ns) - LOG_TIME_LAG_MS;
        Freshness { index, time_ms, is_linearizable: !level.allows_stale(), ignores_locks: false }
    }

    /// Checks the page that answers `fetch`. `oldest` is the [freshness](Checker::freshness) at the start of the query.
    pub fn check_page(&self, fetch: &Fetch, mut oldest: Freshness, reply: &QueryReply) {
        // The session completes the query of a shard that has split with an empty payload.
        let is_split = || self.newest_map().shard(fetch.shard).is_none_or(|it| it.state == ShardState::Splitting);
        if reply.payload.is_empty() && is_split() {
            return self.count("scans_across_splits");
        }
        let mut model = self.model.borrow_mut();
        let index = reply.header.index;
        if self.replies.borrow().has_wrong_clocks {
            oldest.time_ms = 0;
        }
        match compare_page(model.shard(fetch.shard), fetch, oldest, reply) {
            Ok(()) if oldest.is_linearizable => model.publish(fetch.shard, index, self.exec.now_ns()),
            Ok(()) => {}
            Err(problem) => {
                let Fetch { shard, request, .. } = fetch;
                self.report_violation(format!("{VIOLATION} {shard}: the page at index {index} {problem}; {request:?}"));
            }
        }
    }
}

fn compare_page(shard: &ShardModel, fetch: &Fetch, oldest: Freshness, reply: &QueryReply) -> Result<(), String> {
    let index = reply.header.index;
    let request = &fetch.request;
    if !(oldest.index..=shard.last_index()).contains(&index) {
        return Err(format!("is outside the indexes {} to {} of its call", oldest.index, shard.last_index()));
    }
    let page = ScanReply::decode(reply.payload.clone()).map_err(|error| format!("is malformed: {error}"))?;
    if exceeds_limits(&page.rows, request) {
        return Err(format!("exceeds its limits with {} rows", page.rows.len()));
    }
    let covered = |key: &Bytes| page.next.as_ref().is_none_or(|next| precedes(key, &next.key, request.reverse));
    let mut locks = shard.write_locks(index).filter(|lock| !oldest.ignores_locks && lock.0 == fetch.keyspace);
    if let Some((_, key, _)) = locks.find(|(_, key, _)| request.range.contains(key) && covered(key)) {
        return Err(format!("covers {key:?}, which a prepared transaction may write"));
    }
    let mut rows = page.rows.iter().peekable();
    let mut records: Vec<_> =
        shard.range(fetch.keyspace, &request.range, index).filter(|(key, _)| covered(key)).collect();
    if request.reverse {
        records.reverse();
    }
    for (key, record) in records {
        let row = rows
            .next_if(|row| !precedes(key, &row.key, request.reverse))
            .ok_or_else(|| format!("lacks the key {key:?}"))?;
        if row.key != key {
            return Err(format!("has the extra key {:?}", row.key));
        }
        let ttl = (row.ttl_ms > 0).then(|| Duration::from_millis(row.ttl_ms));
        let found = Value { value: row.value.clone(), version: row.version, ttl };
        let expected = Record { value: row_value(record, request.keys_only), ..*record };
        let is_overdue = record.expiry_ms.is_some_and(|ms| ms.saturating_sub(row.ttl_ms) < oldest.time_ms);
        if is_overdue || !expected.matches(&found, shard.log_time_ms(index)) {
            let got = (row.version, row.value.len(), ttl);
            let expected = (record.version, record.value.len(), record.expiry_ms);
            let time_ms = shard.log_time_ms(index);
            return Err(format!(
                "has (version, bytes, TTL) {got:?} for {key:?}, but the model has (version, bytes, expiry) \
                 {expected:?} at log time {time_ms}, and the read must be at {} or later",
                oldest.time_ms
            ));
        }
    }
    rows.next().map_or(Ok(()), |row| Err(format!("has the extra key {:?}", row.key)))
}

fn precedes(a: &Bytes, b: &Bytes, reverse: bool) -> bool {
    if reverse { a > b } else { a < b }
}

fn exceeds_limits(rows: &[ScanRow], request: &ScanRequest) -> bool {
    let bytes: usize = rows.iter().map(|row| row.key.len() + row.value.len()).sum();
    let may_be_oversized = request.oversized_start && matches!(rows, [row] if request.starts_at(&row.key));
    rows.len() > request.rows as usize || (bytes > request.bytes as usize && !may_be_oversized)
}

fn row_value(record: &Record, keys_only: bool) -> Bytes {
    if keys_only { Bytes::new() } else { record.value.clone() }
}

/// The rows that an application has got from one scan of the workload's keyspace, across all its resumptions.
///
/// An unordered scan must return the initial shards one after the other, and the keys of each current shard in order.
pub struct ScanLedger {
    map: Arc<ClusterMap>,
    range: KeyRange,
    keys_only: bool,
    unordered: bool,
    reverse: bool,
    /// The oldest index that the scan may see, for each shard at its start. It holds for the shard's descendants too.
    oldest: Vec<(HashRange, u64)>,
    /// The keys in the order of their arrival.
    seen: Vec<(Location, Bytes)>,
}

impl ScanLedger {
    /// Records the start of a scan.
    pub fn new(checker: &Checker, spec: &ScanSpec, level: ReadLevel) -> ScanLedger {
        let map = checker.newest_map();
        let shards = checker.model().pool_owners(&map, DEFAULT_POOL).into_iter();
        let oldest = shards.map(|range| (range, checker.freshness(range.shard(), level).index)).collect();
        let ScanSpec { keys_only, unordered, reverse, .. } = *spec;
        ScanLedger { map, range: spec.range.clone(), keys_only, unordered, reverse, oldest, seen: Vec::new() }
    }

    /// Returns whether the order of the scan puts `key` of the shard `owner` no later than a row that has arrived.
    fn has_passed(&self, owner: HashRange, key: &Bytes) -> bool {
        if self.unordered && self.seen.last().is_some_and(|(location, _)| owner.root() < location.initial) {
            return true;
        }
        let last = self.seen.iter().rfind(|(location, _)| !self.unordered || owner.contains(*location));
        last.is_some_and(|(_, last)| !precedes(last, key, self.reverse))
    }

    /// Checks that `row` follows the earlier rows, and that its key had its value during the scan.
    pub fn on_row(&mut self, model: &Model, row: &Row) -> Result<(), String> {
        let Row { key, version, .. } = row;
        let location = Location::of(&self.map, KEYSPACE, key).expect("the keyspace is never dropped");
        let owner = model.owner(location);
        if !self.range.contains(key) {
            return Err(format!("returned {key:?}, which is outside its range"));
        }
        if let Some((_, last)) = self.seen.last().filter(|_| self.has_passed(owner, key)) {
            return Err(format!("returned {key:?} after {last:?}"));
        }
        self.seen.push((location, key.clone()));
        let (_, oldest) = self.oldest.iter().find(|(range, _)| range.contains(location)).expect("each key has a shard");
        // A record that was current at any index of the scan was also current at the first one at which it existed.
        let index = index_of(*version).max(*oldest);
        let record = model.shard(owner.shard()).get(KEYSPACE, key, index).filter(|record| record.version == *version);
        let is_equal = |record: &Record| {
            row.value == row_value(record, self.keys_only) && row.ttl.is_some() == record.expiry_ms.is_some()
        };
        if !record.is_some_and(is_equal) {
            return Err(format!("returned {key:?} at version {version}, with a value that it did not have meanwhile"));
        }
        Ok(())
    }

    /// Checks that the scan has returned every key that existed throughout: in the whole range if it `is_complete`, and
    /// otherwise up to its last row.
    pub fn finish(&self, model: &Model, is_complete: bool) -> Result<(), String> {
        let seen: BTreeSet<&Bytes> = self.seen.iter().map(|(_, key)| key).collect();
        for &(range, oldest) in &self.oldest {
            for owner in model.owners(range) {
                let shard = model.shard(owner.shard());
                let keys = shard.range(KEYSPACE, &self.range, oldest).map(|(key, _)| key);
                let missing = keys.filter(|key| !seen.contains(key));
                for key in missing.filter(|key| is_complete || self.has_passed(owner, key)) {
                    if (oldest..=shard.last_index()).all(|index| shard.get(KEYSPACE, key, index).is_some()) {
                        return Err(format!("missed {key:?} of {}, which existed throughout", owner.shard()));
                    }
                }
            }
        }
        Ok(())
    }
}
