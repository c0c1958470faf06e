//! Reads the values of a batch one window at a time, at the pace at which the client takes the replies.

mod atomic;

use super::batch::KEYS_PER_CALL_MAX;
use super::databases::Database;
use super::failure::error_text;
use super::{Caller, eventual, now_ms};
use crate::budget::{Pressure, poll_delay};
use crate::commands::view::View;
use crate::commands::{Context, Op, REPLY_TOO_LARGE};
use crate::limits::{SMALL_BYTES, WINDOW_BYTES};
use crate::outbox::{Outbox, ReplySlot};
use crate::resp::write;
use atomic::{Observed, Validation};
use bytes::Bytes;
use ringkv::Error;
use ringkv::internal::{Detail, ErrorExt, get_in_place, get_without_values};
use ringkv_wire::value::Value;
use std::collections::VecDeque;
use std::ops::Range;
use std::time::Duration;

/// Size at which one call ends early, because its values are much larger than their estimate.
const CALL_BYTES_MAX: u32 = 2 * WINDOW_BYTES as u32;

/// The reads of a batch.
#[derive(Debug, Default)]
pub struct Reads<'a> {
    /// The keys to fetch.
    pub keys: Vec<&'a Bytes>,
    /// For each occurrence of a key in the commands, in order: its index in `keys`.
    pub uses: Vec<usize>,
    /// The part of `uses` of each atomic command that has no reply yet, in order.
    pub atomic: VecDeque<Range<usize>>,
    /// The end in `uses` of each command, if no command may return an older state than an earlier one.
    pub ends: Vec<usize>,
    /// Whether any command needs more than a key's existence, version and TTL.
    pub needs_values: bool,
}

/// Counts values that the backend holds against a client's memory, until it is dropped.
pub struct Charge<'a> {
    outbox: &'a Outbox,
    bytes: usize,
}

impl<'a> Charge<'a> {
    /// Charges `bytes` to `outbox`.
    pub fn new(outbox: &'a Outbox, bytes: usize) -> Charge<'a> {
        let mut charge = Charge { outbox, bytes: 0 };
        charge.set(bytes);
        charge
    }

    /// Changes the charge to `bytes`.
    pub fn set(&mut self, bytes: usize) {
        if bytes != self.bytes {
            self.outbox.update_fetched(std::mem::replace(&mut self.bytes, bytes), bytes);
        }
    }
}

impl Drop for Charge<'_> {
    fn drop(&mut self) {
        self.set(0);
    }
}

/// Waits until the client has room for a reply. Unless that `is_small`, it needs the shared budget too.
pub async fn wait_for_room(outbox: &Outbox, is_small: bool) {
    let mut waited = Duration::ZERO;
    while !(outbox.has_room_to_fetch() && (is_small || outbox.may_grow())) {
        tokio::time::sleep(poll_delay(waited)).await;
        waited += poll_delay(waited);
    }
}

/// A cursor over [`Reads::uses`] that fetches values on demand.
pub struct Reader<'a> {
    database: &'a Database,
    outbox: &'a Outbox,
    reads: Reads<'a>,
    /// Index in `reads.uses` of the next value.
    next: usize,
    /// The results of the last call, indexed like `reads.keys`.
    results: Vec<Option<Result<Option<Value>, Error>>>,
    /// The indexes of the keys of the last call.
    window: Vec<usize>,
    /// Bytes that may still be returned from `results`. A repeated key is fetched once, but fills the outbox each time.
    credit_bytes: usize,
    /// The time at which `results` arrived, in ms since the Unix epoch.
    fetched_ms: i64,
    charge: Charge<'a>,
    validation: Validation,
}

impl<'a> Reader<'a> {
    /// Creates a reader whose values count against the limits of `outbox`.
    pub fn new(database: &'a Database, outbox: &'a Outbox, reads: Reads<'a>) -> Reader<'a> {
        let results = vec![None; reads.keys.len()];
        let charge = Charge::new(outbox, 0);
        let window = Vec::new();
        let validation = Validation::new(&reads);
        Reader { database, outbox, reads, next: 0, results, window, credit_bytes: 0, fetched_ms: 0, charge, validation }
    }

    /// Returns whether a key of the last call failed because the keyspace was dropped.
    pub fn found_keyspace_dropped(&self) -> bool {
        self.results.iter().flatten().any(|result| matches!(result.detail(), Some(Detail::KeyspaceDropped { .. })))
    }

    /// Returns whether there is a next value, and it is not at hand.
    pub fn needs_fetch(&self) -> bool {
        let is_missing = |at: &usize| self.credit_bytes == 0 || self.results.get(*at).is_some_and(Option::is_none);
        self.reads.uses.get(self.next).is_some_and(|at| is_missing(at) || self.next >= self.validation.usable_end)
    }

    /// Fetches the next window of values, unless the next value is at hand or there is none.
    ///
    /// The value is for a reply of which the caller holds `reply_bytes`.
    pub async fn fill(&mut self, reply_bytes: usize) {
        while self.needs_fetch() {
            // Boxing keeps the futures of the callers small.
            Box::pin(self.fetch(reply_bytes)).await;
        }
    }

    /// Writes the next value to the output as the reply to the `GET` in `slot`, if the value is at hand and the reply
    /// is due. Returns whether it did.
    pub fn try_complete_get(&mut self, slot: ReplySlot) -> bool {
        let result = self.reads.uses.get(self.next).and_then(|at| self.results.get(*at)?.as_ref());
        let Some(Ok(Some(found))) = result.filter(|_| self.credit_bytes > 0) else { return false };
        self.outbox.try_complete_bulk(slot, &found.value) && self.take().is_ok()
    }

    /// Returns the next value, which [`Reader::fill`] must have fetched.
    pub fn take(&mut self) -> Result<Option<&Value>, &Error> {
        let result = self.reads.uses.get(self.next).and_then(|at| self.results.get(*at)?.as_ref());
        self.next += 1;
        let value = result.map_or(Ok(None), |result| result.as_ref().map(Option::as_ref))?;
        self.credit_bytes = self.credit_bytes.saturating_sub(value.map_or(0, |value| value.len()));
        Ok(value)
    }

    fn drop_window(&mut self) {
        self.window.drain(..).for_each(|at| self.results[at] = None);
        self.validation.confirmed = 0..0;
    }

    /// Drops the values at hand, waits until there is memory for the next window, and makes one call.
    async fn fetch(&mut self, reply_bytes: usize) {
        self.drop_window();
        self.charge.set(reply_bytes);
        let sizes = self.outbox.value_sizes.get();
        let uses_max = sizes.window_values().min(KEYS_PER_CALL_MAX).min(self.contended_uses());
        self.window.extend(self.reads.uses.iter().skip(self.next).take(uses_max));
        let uses = self.window.len();
        self.window.sort_unstable();
        self.window.dedup();
        let expected_bytes = self.window.len() * sizes.latest_bytes();
        wait_for_room(self.outbox, reply_bytes + expected_bytes <= SMALL_BYTES).await;
        self.charge.set(reply_bytes + expected_bytes);
        let values = self.get_window().await;
        let lengths = values.iter().flatten().flatten().map(|value| value.len());
        let (bytes, largest) = lengths.fold((0, 0), |(sum, largest), bytes| (sum + bytes, bytes.max(largest)));
        // If the cluster does not answer, open the window: each further call would take another timeout.
        let has_failed = values.iter().all(Result::is_err);
        self.outbox.record_values(if has_failed { KEYS_PER_CALL_MAX } else { uses }, largest);
        self.outbox.metrics.record_lookups(values.iter().flatten().map(Option::is_some));
        // Values that are unexpectedly large were not admitted by the budget. They are read again once they are.
        if bytes > SMALL_BYTES + 2 * expected_bytes && !self.outbox.may_grow() {
            return;
        }
        for (at, result) in self.window.iter().zip(values) {
            self.results[*at] = Some(result).filter(|result| !matches!(result.detail(), Some(Detail::ResultLimit)));
        }
        // The copies of a repeated key are not charged in advance, so they need a budget that has plenty of room.
        self.credit_bytes = if self.outbox.pressure() == Pressure::Low { bytes + WINDOW_BYTES } else { bytes.max(1) };
        self.charge.set(reply_bytes + bytes);
        self.fetched_ms = now_ms();
        self.confirm_order(uses).await;
    }

    async fn get_window(&mut self) -> Vec<Result<Option<Value>, Error>> {
        let keys = self.window.iter().map(|at| self.reads.keys[*at]);
        if let Some(lww) = &self.database.lww {
            return Box::pin(eventual::get_many(lww, &keys.collect::<Vec<_>>(), CALL_BYTES_MAX as usize)).await;
        }
        let found = match self.reads.needs_values {
            true => get_in_place(&self.database.client, keys, None, Some(CALL_BYTES_MAX)).await,
            false => get_without_values(&self.database.client, keys, CALL_BYTES_MAX).await,
        };
        self.validation.record_sources(&self.window, &found);
        found.into_iter().map(|found| Ok(found?)).collect()
    }

    /// Writes the reply to `op`, the batch's next read command, into the empty buffer `out`.
    ///
    /// # Errors
    /// The text of the error reply, if a key cannot be read, the values are too large, or every attempt of an atomic
    /// command meets a conflict.
    pub async fn write_reply(&mut self, op: &Op, caller: Caller<'_>, out: &mut Vec<u8>) -> Result<(), String> {
        let Some(uses) = self.reads.atomic.front().filter(|uses| uses.start == self.next).cloned() else {
            return self.write_values(op, caller, None, out).await;
        };
        let written = Box::pin(self.write_validated(op, caller, uses.clone(), out)).await;
        self.next = uses.end;
        self.reads.atomic.pop_front();
        written
    }

    /// Like [`Reader::write_reply`], but each key may be of another moment. Adds the reads to `observed`.
    async fn write_values(
        &mut self,
        op: &Op,
        caller: Caller<'_>,
        mut observed: Option<&mut Vec<Observed>>,
        out: &mut Vec<u8>,
    ) -> Result<(), String> {
        let version = caller.version;
        let max_bytes = caller.cluster.settings.max_reply_bytes;
        let end = self.next + op.read_keys().len();
        let mut found = 0;
        let mut bytes = 0;
        if let Op::Mget(keys) = op {
            write::array(out, keys.len());
        }
        while self.next < end {
            self.fill(out.len()).await;
            observed.iter_mut().for_each(|observed| observed.extend(self.observed_at(self.next)));
            let context = Context { version, now_ms: self.fetched_ms };
            let value = self.take();
            found += i64::from(matches!(value, Ok(Some(_))));
            bytes += value.ok().flatten().map_or(0, |value| value.len());
            let error = match (op, value) {
                (_, Err(error)) => error_text(error),
                (Op::Exists(_), _) => continue,
                _ if bytes > max_bytes => REPLY_TOO_LARGE.into(),
                (_, Ok(value)) => {
                    let view = if let Op::Read(_, view) = op { *view } else { View::Value };
                    view.write(value.map(|found| (&found.value[..], found.ttl)), context, out);
                    continue;
                }
            };
            self.next = end;
            return Err(error);
        }
        if let Op::Exists(_) = op {
            write::integer(out, found);
        }
        Ok(())
    }
}
