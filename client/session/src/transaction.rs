//! The client's side of an interactive transaction: optimistic concurrency control, as a pure state machine.
//!
//! A [`Run`] is the read set and the write set of one run of an application's closure. Its writes stay in memory, and
//! its reads become the conditions of its commit. A driver uses it like this:
//!
//! 1. For a get, it runs the call of [`Run::fetch`], passes the completion to [`Run::on_fetched`], and then calls
//!    [`Run::get`]. For a scan, it runs [`Run::scan_spec`] to its end, and passes the rows to [`Run::on_scanned`].
//! 2. After the closure, it takes an [`Ending`] from [`Run::commit`]. If that or the closure has failed, it takes one
//!    from [`Run::validation`], because reads of different moments may have caused the error.
//! 3. It runs [`Ending::calls`] at the same time, and passes their completions to [`Ending::judge`]. After a
//!    [`Verdict::Conflict`] it takes a [turn](TurnState), and starts a new run.

mod ending;
mod footprint;
mod own_writes;
mod scanned;
mod turn;

pub use ending::{Ending, Verdict};
pub use footprint::Footprint;
pub use turn::TurnState;

use crate::scan::{Row, ScanSpec};
use crate::{Call, Command, Completion, Error, Keys, ReadLevel, ReadSource};
use bytes::Bytes;
use own_writes::View;
use ringkv_wire::command::{Action, Check, Condition, Step};
use ringkv_wire::ids::KeyspaceId;
use ringkv_wire::limits;
use ringkv_wire::range::KeyRange;
use ringkv_wire::transaction::{RangeCondition, RowDigest};
use ringkv_wire::value::Value;
use scanned::Scanned;
use std::collections::{BTreeMap, BTreeSet};

/// The most bytes of values that the gets of one run return. The run keeps them for repeated gets.
pub const READ_BYTES_MAX: usize = 64 << 20;

const TOO_MANY_ITEMS: Error = Error::CommandSize("it reads and writes more than 20,000 keys; split it");
const TOO_MANY_BYTES: Error = Error::CommandSize("its keys and values exceed 16.5 MiB; split it");
const READS_TOO_MUCH: Error = Error::CommandSize("it gets more than 64 MiB of values; read less, or read a snapshot");
const SCANS_TOO_MUCH: Error =
    Error::CommandSize("it scans more than 256 ranges or 10,000 rows; scan less, or read a snapshot");
const NOT_FETCHED: Error = Error::CommandSize("it uses a key that it has not read");

/// The first read of a key.
#[derive(Clone, Copy, Debug)]
pub struct Read {
    /// The key's version, or `None` if the key was absent.
    pub version: Option<u64>,
    /// Whether the key had a TTL.
    pub has_ttl: bool,
    /// The state that has served the read.
    pub source: ReadSource,
}

#[derive(Debug, Default)]
struct KeyState {
    read: Option<Read>,
    view: View,
    is_written: bool,
}

/// The reads and the buffered writes of one run of a transaction's closure. Its memory is bounded by the limits of a
/// transaction and by [`READ_BYTES_MAX`].
#[derive(Debug, Default)]
pub struct Run {
    level: ReadLevel,
    keys: BTreeMap<(KeyspaceId, Bytes), KeyState>,
    ranges: Vec<RangeCondition>,
    scanned: Scanned,
    required: Vec<(KeyspaceId, Condition)>,
    steps: Vec<(KeyspaceId, Step)>,
    /// The number of conditions and steps of the commit, and the bytes of their keys and values.
    items: usize,
    bytes: usize,
    read_bytes: usize,
    has_fetched: bool,
    /// The reason that a step or a condition was dropped. The run then cannot commit.
    refusal: Option<Error>,
}

/// The keys that a get must read from the cluster.
#[derive(Clone, Debug)]
pub struct Fetch {
    keyspace: KeyspaceId,
    keys: Vec<Bytes>,
    level: ReadLevel,
    bytes_max: usize,
}

impl Fetch {
    /// Returns the call that reads the keys.
    pub fn call(&self) -> Call {
        let command = Command::GetMany { keyspace: self.keyspace, keys: Keys::from_iter(&self.keys) };
        Call { level: Some(self.level), max_result_bytes: Some(self.bytes_max as u32), ..Call::new(command) }
    }
}

impl Run {
    /// Starts a run. Its reads are linearizable, and use ReadIndex if the client's `default_level` does.
    pub fn new(default_level: ReadLevel) -> Run {
        Run {
            level: if default_level == ReadLevel::ReadIndex { default_level } else { ReadLevel::Linearizable },
            ..Run::default()
        }
    }

    /// Returns the level that the queries of a scan must have.
    pub fn level(&self) -> ReadLevel {
        self.level
    }

    /// Returns whether the cluster has served a read of the run.
    pub fn has_read(&self) -> bool {
        self.has_fetched || !self.ranges.is_empty()
    }

    /// Returns the read that [`Run::get`] needs for `keys`, or `None` if the run knows all their values.
    ///
    /// # Errors
    /// [`Error::CommandSize`] if the run would exceed 20,000 reads, conditions and steps.
    pub fn fetch(&self, keyspace: KeyspaceId, keys: &[Bytes]) -> Result<Option<Fetch>, Error> {
        let is_known = |key: &Bytes| self.keys.get(&(keyspace, key.clone())).is_some_and(|it| it.view.is_known());
        let keys = BTreeSet::from_iter(keys.iter().filter(|key| !is_known(key)));
        if self.items + keys.len() > limits::TRANSACTION_ITEMS_MAX {
            return Err(TOO_MANY_ITEMS);
        }
        let keys = Vec::from_iter(keys.into_iter().cloned());
        let bytes_max = READ_BYTES_MAX - self.read_bytes;
        Ok((!keys.is_empty()).then_some(Fetch { keyspace, keys, level: self.level, bytes_max }))
    }

    /// Takes the completion of [`Fetch::call`], and adds its keys to the read set.
    ///
    /// # Errors
    /// The error of the first key that has failed, and [`Error::CommandSize`] if the run would exceed a limit.
    pub fn on_fetched(&mut self, fetch: Fetch, completion: Completion) -> Result<(), Error> {
        let Completion::GetMany(results) = completion else { return Err(NOT_FETCHED) };
        for (at, key) in fetch.keys.into_iter().enumerate() {
            let found = results.get(at).ok_or(NOT_FETCHED)?.map_err(|error| match error {
                Error::ResultLimit => READS_TOO_MUCH,
                error => error.clone(),
            })?;
            let id = (fetch.keyspace, key);
            let source = results.source(at).ok_or(NOT_FETCHED)?;
            if self.keys.get(&id).is_some_and(|state| state.view.is_known()) {
                continue;
            }
            let value_bytes = found.map_or(0, |found| found.len());
            if self.read_bytes + value_bytes > READ_BYTES_MAX {
                return Err(READS_TOO_MUCH);
            }
            self.reserve(id.1.len())?;
            self.read_bytes += value_bytes;
            self.has_fetched = true;
            // The copy keeps a small value from holding the buffer of a whole reply.
            let value = found.map(|it| Value { value: Bytes::copy_from_slice(&it), ..it.to_value() });
            let version = found.map(|it| it.version());
            let has_ttl = found.is_some_and(|it| it.ttl().is_some());
            let state = self.keys.entry(id).or_default();
            state.read = Some(Read { version, has_ttl, source });
            state.view = View::Known(state.view.over(value, &self.steps));
        }
        Ok(())
    }

    /// Adds a linearizable read to the read set, for a caller that keeps the value and observes the limits itself.
    ///
    /// Returns false if an earlier read of the key has found another version, which is a conflict.
    pub fn observe(&mut self, keyspace: KeyspaceId, key: Bytes, read: Read) -> bool {
        self.keys.entry((keyspace, key)).or_default().read.get_or_insert(read).version == read.version
    }

    /// Returns the value of a [fetched](Run::fetch) key: its first read, changed by the buffered steps. A value that
    /// the run has written has version 0.
    ///
    /// # Errors
    /// [`Error::Aborted`] if a buffered step fails on the key, and the error of a step that exceeded a limit.
    pub fn get(&self, keyspace: KeyspaceId, key: &Bytes) -> Result<Option<Value>, Error> {
        self.refusal.clone().map_or(Ok(()), Err)?;
        match self.keys.get(&(keyspace, key.clone())).map(|state| &state.view) {
            Some(View::Known(value)) => value.clone().map_err(Error::Aborted),
            _ => Err(NOT_FETCHED),
        }
    }

    /// Returns the scan that finds the first `limit` rows of `range`, or with `reverse` the last ones. It reads one
    /// more row for each key that the run has deleted. The driver must buffer no step until [`Run::on_scanned`].
    pub fn scan_spec(&self, keyspace: KeyspaceId, range: KeyRange, limit: u64, reverse: bool) -> ScanSpec {
        let deleted = self.written_in(keyspace, &range).filter(|(_, view)| view.is_absent()).count();
        let limit = limit.saturating_add(deleted as u64).min(limits::TRANSACTION_ROWS_MAX as u64 + 1);
        ScanSpec { limit, reverse, ..ScanSpec::new(range) }
    }

    /// Takes all rows of the scan `spec`, and returns the first `limit` rows as the buffered steps leave them.
    ///
    /// The range joins the read set. If the result has `limit` rows, the range ends at the last of them. A scan that
    /// contradicts another read makes the run end in a conflict, because both conditions cannot hold at once.
    ///
    /// # Errors
    /// [`Error::CommandSize`] if the run would exceed 256 ranges or 10,000 rows, and the errors of [`Run::get`].
    pub fn on_scanned(
        &mut self,
        keyspace: KeyspaceId,
        spec: &ScanSpec,
        limit: u64,
        stored: Vec<Row>,
    ) -> Result<Vec<Row>, Error> {
        self.refusal.clone().map_or(Ok(()), Err)?;
        let as_value = |row: &Row| Value { value: row.value.clone(), version: row.version, ttl: row.ttl };
        let mut merged = BTreeMap::from_iter(stored.iter().map(|row| (&row.key, Ok(Some(as_value(row))))));
        for (key, view) in self.written_in(keyspace, &spec.range) {
            let base = merged.remove(key).and_then(Result::ok).flatten();
            merged.insert(key, view.over(base, &self.steps));
        }
        let mut merged = Vec::from_iter(merged);
        if spec.reverse {
            merged.reverse();
        }
        // A key whose step has failed counts as a row, so that the read set covers the cause of the error.
        merged.retain(|(_, value)| *value != Ok(None));
        merged.truncate(usize::try_from(limit).unwrap_or(usize::MAX));
        let KeyRange { start, end } = spec.range.clone();
        let range = match merged.last().filter(|_| merged.len() as u64 == limit) {
            None if limit == 0 => return Ok(Vec::new()),
            None => KeyRange { start, end },
            Some((last, _)) if spec.reverse => KeyRange { start: Bytes::copy_from_slice(last), end },
            Some((last, _)) => KeyRange { start, end: KeyRange::key(last).end },
        };
        let rows = merged.into_iter().filter_map(|(key, value)| {
            let row = |Value { value, version, ttl }| Row { key: key.clone(), value, version, ttl };
            value.map(|value| value.map(row)).map_err(Error::Aborted).transpose()
        });
        let rows = rows.collect();
        self.add_range(keyspace, &spec.range, range, &stored).and(rows)
    }

    /// Buffers a step. A step that exceeds a limit is dropped, and later gets, scans and [`Run::commit`] fail.
    pub fn write(&mut self, keyspace: KeyspaceId, step: Step) {
        let value_bytes = if let Action::Put(data) | Action::Append(data) = &step.action { data.len() } else { 0 };
        if value_bytes > limits::VALUE_BYTES_MAX {
            return self.refuse(Error::ValueSize { bytes: value_bytes });
        }
        if let Err(error) = self.reserve(step.key.len() + value_bytes) {
            return self.refuse(error);
        }
        let state = self.keys.entry((keyspace, step.key.clone())).or_default();
        state.is_written = true;
        state.view.add(self.steps.len(), &step);
        self.steps.push((keyspace, step));
    }

    /// Adds a condition on the state before the transaction. If it does not hold, that is an error and no conflict.
    /// Limits apply as for [`Run::write`].
    pub fn require(&mut self, keyspace: KeyspaceId, condition: Condition) {
        let value_bytes = if let Check::Value(data) = &condition.check { data.len() } else { 0 };
        match self.reserve(condition.key.len() + value_bytes) {
            Ok(()) => self.required.push((keyspace, condition)),
            Err(error) => self.refuse(error),
        }
    }

    fn refuse(&mut self, error: Error) {
        self.refusal.get_or_insert(error);
    }

    /// Counts one condition or step of `bytes` toward the limits.
    fn reserve(&mut self, bytes: usize) -> Result<(), Error> {
        if self.items >= limits::TRANSACTION_ITEMS_MAX {
            return Err(TOO_MANY_ITEMS);
        }
        if self.bytes + bytes > limits::COMMAND_BYTES_MAX {
            return Err(TOO_MANY_BYTES);
        }
        self.items += 1;
        self.bytes += bytes;
        Ok(())
    }

    fn rows_left(&self) -> usize {
        limits::TRANSACTION_ROWS_MAX - self.ranges.iter().map(|range| range.rows.count as usize).sum::<usize>()
    }

    fn add_range(
        &mut self,
        keyspace: KeyspaceId,
        asked: &KeyRange,
        range: KeyRange,
        stored: &[Row],
    ) -> Result<(), Error> {
        let mut rows = RowDigest::default();
        stored.iter().filter(|row| range.contains(&row.key)).for_each(|row| rows.add(&row.key, row.version));
        let condition = RangeCondition { keyspace, range, rows };
        if condition.range.end.as_ref() == Some(&condition.range.start) || self.ranges.contains(&condition) {
            return Ok(());
        }
        if self.ranges.len() >= limits::TRANSACTION_RANGES_MAX || rows.count as usize > self.rows_left() {
            return Err(SCANS_TOO_MUCH);
        }
        self.scanned.add(asked, &condition, stored);
        self.ranges.push(condition);
        Ok(())
    }

    /// Iterates over the keys in `range` that have buffered steps.
    fn written_in<'a>(
        &'a self,
        keyspace: KeyspaceId,
        range: &'a KeyRange,
    ) -> impl Iterator<Item = (&'a Bytes, &'a View)> {
        let from_start = self.keys.range((keyspace, range.start.clone())..);
        let in_range = from_start.take_while(move |((id, key), _)| *id == keyspace && range.contains(key));
        in_range.filter(|(_, state)| state.is_written).map(|((_, key), state)| (key, &state.view))
    }
}
