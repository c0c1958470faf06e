//! The model's interpreter of atomic commands (`wire/PROTOCOL.md` §4.1).

use super::Record;
use bytes::Bytes;
use ringkv_wire::command::{Abort, AbortReason, Action, Check, Command, Step, StepResult, TtlChange};
use ringkv_wire::limits::{READ_VALUE_BYTES_MAX, VALUE_BYTES_MAX};
use ringkv_wire::value::Value;
use std::collections::BTreeMap;
use std::time::Duration;

/// The new state of each key that a command writes. `None` is a deletion.
pub(crate) type Changes = BTreeMap<Bytes, Option<Record>>;

/// Runs one command, as the operation with `version` in an entry with the log time `now_ms`.
pub(super) struct Interpreter<'m> {
    /// Returns a key's live record before the command.
    pub(super) before: &'m dyn Fn(&[u8]) -> Option<Record>,
    pub(super) version: u64,
    pub(super) now_ms: u64,
}

impl Interpreter<'_> {
    /// Returns the command's results and changes, or the first condition or step that fails.
    pub(super) fn run(&self, command: &Command) -> Result<(Vec<StepResult>, Changes), Abort> {
        for (at, condition) in command.conditions.iter().enumerate() {
            let record = (self.before)(&condition.key);
            let holds = match &condition.check {
                Check::Version(version) => record.is_some_and(|record| record.version == *version),
                Check::Value(value) => record.is_some_and(|record| record.value == *value),
                Check::Absent | Check::AbsentSince(_) => record.is_none(),
                Check::Present => record.is_some(),
                Check::Turn(_) => true,
            };
            if !holds {
                return Err(self.abort(AbortReason::ConditionFailed, at, &condition.key));
            }
        }
        let mut results = Vec::new();
        let mut changes = Changes::new();
        for (at, step) in command.steps.iter().enumerate() {
            let old = changes.get(&step.key).cloned().unwrap_or_else(|| (self.before)(&step.key));
            results.push(self.step(step, old, &mut changes).map_err(|reason| self.abort(reason, at, &step.key))?);
        }
        Ok((results, changes))
    }

    fn abort(&self, reason: AbortReason, at: usize, key: &[u8]) -> Abort {
        let current_version = (self.before)(key).map(|record| record.version);
        Abort { reason, at: at as u16, current_version, version: self.version }
    }

    fn step(&self, step: &Step, old: Option<Record>, changes: &mut Changes) -> Result<StepResult, AbortReason> {
        let old_expiry_ms = old.as_ref().and_then(|old| old.expiry_ms);
        let expiry_ms = match step.ttl {
            TtlChange::Keep => old_expiry_ms,
            TtlChange::Clear => None,
            TtlChange::Set(ttl_ms) => Some(self.now_ms + ttl_ms),
            TtlChange::SetIfNone(ttl_ms) => old_expiry_ms.or(Some(self.now_ms + ttl_ms)),
        };
        let (result, value) = match (&step.action, old) {
            (Action::Get, None) => return Ok(StepResult::Value(None)),
            (Action::Get, Some(old)) => {
                let ttl = old_expiry_ms.map(|expiry_ms| Duration::from_millis(expiry_ms - self.now_ms));
                return Ok(StepResult::Value(Some(Value { version: old.version, value: readable(old)?, ttl })));
            }
            (Action::Delete | Action::Touch, None) => return Ok(StepResult::Changed(false)),
            (Action::Delete, Some(_)) => (StepResult::Changed(true), None),
            // Setting a TTL counts as a change even if the expiry happens to stay the same.
            (Action::Touch, Some(_)) if expiry_ms == old_expiry_ms && !matches!(step.ttl, TtlChange::Set(_)) => {
                return Ok(StepResult::Changed(false));
            }
            (Action::Touch, Some(old)) => (StepResult::Changed(true), Some(readable(old)?)),
            (Action::Put(value), _) => (StepResult::Done, Some(value.clone())),
            (Action::Increment(delta), old) => {
                let number = old.map_or(Ok(0), |old| number(&old.value))?;
                let sum = i64::try_from(i128::from(number) + i128::from(*delta)).map_err(|_| AbortReason::Overflow)?;
                (StepResult::Number(sum), Some(sum.to_string().into()))
            }
            (Action::Append(suffix), old) => {
                let value = [old.map_or(Ok(Bytes::new()), readable)?, suffix.clone()].concat();
                if value.len() > VALUE_BYTES_MAX {
                    return Err(AbortReason::ValueTooLarge);
                }
                (StepResult::Number(value.len() as i64), Some(value.into()))
            }
        };
        changes.insert(step.key.clone(), value.map(|value| Record { value, version: self.version, expiry_ms }));
        Ok(result)
    }
}

/// Returns the value, unless it is too long for a step to read.
fn readable(record: Record) -> Result<Bytes, AbortReason> {
    if record.value.len() <= READ_VALUE_BYTES_MAX { Ok(record.value) } else { Err(AbortReason::ValueTooLarge) }
}

/// Parses a number. A value is canonical if its number prints as the same bytes.
fn number(value: &[u8]) -> Result<i64, AbortReason> {
    let parsed = std::str::from_utf8(value).ok().and_then(|text| text.parse::<i64>().ok());
    parsed.filter(|number| number.to_string().as_bytes() == value).ok_or(AbortReason::NotANumber)
}
