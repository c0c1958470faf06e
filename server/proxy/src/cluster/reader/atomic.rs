//! Makes `MGET` and `EXISTS` atomic, and keeps concurrent reads in order, by optimistic concurrency control.
//!
//! The reader writes the reply as usual, and then has the shards confirm that no key has changed since it was read.
//! That needs no lock and no log entry. One validation also covers the later commands whose values are at hand.

use super::{Reader, Reads};
use crate::cluster::Caller;
use crate::cluster::batch::KEYS_PER_CALL_MAX;
use crate::cluster::block::Attempts;
use crate::cluster::databases::Database;
use crate::cluster::failure::error_text;
use crate::commands::Op;
use crate::commands::plan::{Existence, Plan, plan};
use ringkv::internal::{Detail, ErrorExt, commit_commands, validate_reads};
use ringkv::{Error, Outcome};
use ringkv_session::transaction::{Read, Run};
use ringkv_session::{MultiGetResults, ReadLevel, ReadSource};
use ringkv_wire::command::Command;
use ringkv_wire::limits::{READ_VALUE_BYTES_MAX, VALUE_READS_MAX};
use std::ops::Range;

/// One read of a key.
pub(super) struct Observed {
    /// The key's index in [`Reads::keys`].
    at: usize,
    read: Read,
    value_bytes: usize,
}

/// The part of a reader's state that only atomic or ordered commands need.
pub(super) struct Validation {
    /// The source of each key's last read, indexed like [`Reads::keys`]. It is empty without such commands.
    sources: Vec<Option<ReadSource>>,
    /// The atomic commands within this part of [`Reads::uses`] are confirmed for the values at hand.
    pub confirmed: Range<usize>,
    /// The index in [`Reads::uses`] from which on the values at hand may be too old.
    pub usable_end: usize,
    /// The number of values that several ordered commands may fetch together. It halves after a conflict.
    ordered_uses_max: usize,
    /// Whether a validation has failed. Each atomic command then goes alone, because more keys mean more conflicts.
    is_contended: bool,
}

impl Validation {
    pub fn new(reads: &Reads<'_>) -> Validation {
        let keys = if reads.atomic.is_empty() && reads.ends.is_empty() { 0 } else { reads.keys.len() };
        Validation {
            sources: vec![None; keys],
            confirmed: 0..0,
            usable_end: usize::MAX,
            ordered_uses_max: usize::MAX,
            is_contended: false,
        }
    }

    /// Records that the keys with the indexes `window` were read as `found`.
    pub fn record_sources(&mut self, window: &[usize], found: &MultiGetResults) {
        if !self.sources.is_empty() {
            window.iter().enumerate().for_each(|(offset, at)| self.sources[*at] = found.source(offset));
        }
    }
}

impl Reader<'_> {
    /// Returns the read for the index `position` in [`Reads::uses`], if its value is at hand.
    pub(super) fn observed_at(&self, position: usize) -> Option<Observed> {
        let at = *self.reads.uses.get(position)?;
        let found = self.results.get(at)?.as_ref()?.as_ref().ok()?.as_ref();
        let version = found.map(|value| value.version);
        let has_ttl = found.is_some_and(|value| value.ttl.is_some());
        let read = Read { version, has_ttl, source: (*self.validation.sources.get(at)?)? };
        Some(Observed { at, read, value_bytes: found.map_or(0, |value| value.len()) })
    }

    /// Returns the applied index of the shard at which the next value was read, if that is at hand.
    pub fn next_index(&self) -> Option<u64> {
        Some(self.observed_at(self.next)?.read.source.index)
    }

    /// Returns the end in [`Reads::uses`] of the current command, or `usize::MAX` if the commands are not ordered.
    fn command_end(&self) -> usize {
        let ends = &self.reads.ends;
        ends.get(ends.partition_point(|end| *end <= self.next)).copied().unwrap_or(usize::MAX)
    }

    /// Returns the number of values that the next fetch may have in view of the earlier conflicts.
    pub(super) fn contended_uses(&self) -> usize {
        match self.reads.atomic.front() {
            Some(uses) if self.validation.is_contended && uses.contains(&self.next) => uses.end - self.next,
            _ => self.validation.ordered_uses_max.max(self.command_end() - self.next),
        }
    }

    /// Lets the later commands use the next `uses` values, which were just fetched, only if all held at one instant.
    /// The current command can use its values in any case, so the reader makes progress.
    pub(super) async fn confirm_order(&mut self, uses: usize) {
        let window = self.next..self.next + uses;
        self.validation.usable_end = self.command_end();
        if window.end > self.validation.usable_end {
            let observed = Vec::from_iter(window.clone().filter_map(|position| self.observed_at(position)));
            if self.held_together(&observed, 0).await != Ok(true) {
                self.validation.ordered_uses_max = uses / 2;
                return;
            }
            self.validation.usable_end = usize::MAX;
            self.validation.confirmed = window;
        }
        self.validation.ordered_uses_max = self.validation.ordered_uses_max.max(2 * uses);
    }

    /// Like [`Reader::write_reply`], for the atomic command that has these `uses`.
    pub(super) async fn write_validated(
        &mut self,
        op: &Op,
        caller: Caller<'_>,
        uses: Range<usize>,
        out: &mut Vec<u8>,
    ) -> Result<(), String> {
        let mut attempts = Attempts::new(self.database, caller.cluster.settings.timeout);
        let mut conflicts = 0;
        loop {
            let mut observed = Vec::with_capacity(uses.len());
            self.write_values(op, caller, Some(&mut observed), out).await?;
            let fits_transaction =
                uses.len() <= VALUE_READS_MAX && observed.iter().all(|read| read.value_bytes <= READ_VALUE_BYTES_MAX);
            let confirmed = &self.validation.confirmed;
            let is_confirmed = confirmed.start <= uses.start && uses.end <= confirmed.end;
            if is_confirmed || self.validate(observed, uses.end, conflicts).await? {
                return Ok(());
            }
            // Later commands must not return older values than this one will.
            self.drop_window();
            self.next = uses.start;
            self.validation.is_contended = true;
            out.clear();
            conflicts += 1;
            // A second plain read is cheaper than locks or a turn, and often succeeds.
            if conflicts == 1 {
                continue;
            }
            if fits_transaction && let Some(reply) = self.read_with_locks(op, caller).await? {
                *out = reply;
                return Ok(());
            }
            attempts.conflict(op.read_keys()).await.map_err(|failure| failure.text())?;
        }
    }

    /// Returns whether the keys had the `observed` values at one instant. Their command's uses end at `end`,
    /// and `conflicts` of its validations have failed.
    async fn validate(&mut self, mut observed: Vec<Observed>, mut end: usize, conflicts: u32) -> Result<bool, String> {
        let uses_max = if self.validation.is_contended { 0 } else { KEYS_PER_CALL_MAX };
        for later in self.reads.atomic.iter().skip(1) {
            if observed.len() + later.len() > uses_max {
                break;
            }
            let reads = later.clone().map(|position| self.observed_at(position));
            let Some(reads) = reads.collect::<Option<Vec<_>>>() else { break };
            observed.extend(reads);
            end = later.end;
        }
        let holds = self.held_together(&observed, conflicts).await.map_err(|error| error_text(&error))?;
        self.validation.confirmed = 0..if holds { end } else { 0 };
        Ok(holds)
    }

    async fn held_together(&self, observed: &[Observed], conflicts: u32) -> Result<bool, Error> {
        let mut run = Run::new(ReadLevel::Linearizable);
        let Database { client, id, .. } = self.database;
        Ok(observed.iter().all(|it| run.observe(*id, self.reads.keys[it.at].clone(), it.read))
            && validate_reads(client, &run, conflicts).await?)
    }

    /// Returns the reply to `op` from a transaction of gets, which waits for writers and so meets no conflict. Returns
    /// `None` if a value has become too large for it, or its result is lost.
    async fn read_with_locks(&self, op: &Op, caller: Caller<'_>) -> Result<Option<Vec<u8>>, String> {
        let Some(Plan { conditions, steps, answers }) = plan(&[op], &Existence::new(), 0) else { return Ok(None) };
        match commit_commands(&self.database.client, vec![(self.database.id, Command { conditions, steps })]).await {
            Ok(results) => Ok(answers.first().map(|answer| answer.reply(&results, caller.context()))),
            Err(error) if let Some(Detail::Aborted(_) | Detail::ResultEvicted(_)) = error.detail() => Ok(None),
            Err(error) if error.outcome() == Outcome::NotApplied => Err(error_text(&error)),
            Err(error) => Err(format!("NOTAPPLIED the transaction that only reads the keys has failed: {error}")),
        }
    }
}
