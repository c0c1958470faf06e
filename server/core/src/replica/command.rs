//! Evaluates atomic commands (`wire/PROTOCOL.md` §4.1).
//!
//! The outcome depends only on the command, the state of its keys and the entry's log time, so all replicas agree on
//! it. The caller first fetches the keys that [`reads`] lists, from memory or from disk, and then calls [`evaluate`].

use bytes::Bytes;
use ringkv_wire::command::{Abort, AbortReason, Action, Check, Command, Step, StepResult, TtlChange};
use ringkv_wire::limits::{READ_VALUE_BYTES_MAX, VALUE_BYTES_MAX};
use ringkv_wire::value::{NEVER_MS, Value, ttl_left};
use smallvec::SmallVec;
use std::collections::BTreeMap;

/// Length of the longest decimal `i64`, which is the most negative one.
const NUMBER_BYTES_MAX: usize = 20;

/// The state of an existing key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Stored {
    /// Version of the last write.
    pub version: u64,
    /// Log time at which the key expires, in ms, or [`NEVER_MS`].
    pub expiry_ms: u64,
    /// Length of the value, in bytes.
    pub len: usize,
    /// The value. It may be `None` if the value is longer than [`reads`] asks for.
    pub value: Option<Bytes>,
}

impl Stored {
    /// Creates the state of a key with the given value.
    pub fn new(version: u64, expiry_ms: u64, value: Bytes) -> Stored {
        Stored { version, expiry_ms, len: value.len(), value: Some(value) }
    }

    /// Like [`Stored::new`], but copies the value, and only if it has at most `wanted_bytes`.
    pub fn copy(version: u64, expiry_ms: u64, value: &[u8], wanted_bytes: usize) -> Stored {
        let copy = (value.len() <= wanted_bytes).then(|| Bytes::copy_from_slice(value));
        Stored { version, expiry_ms, len: value.len(), value: copy }
    }

    /// Returns the value if it has at most `wanted_bytes`. The result does not depend on what else the caller fetched.
    fn value_up_to(&self, wanted_bytes: usize) -> Option<&Bytes> {
        debug_assert!(self.value.is_some() || self.len > wanted_bytes, "a value that a command needs was not fetched");
        self.value.as_ref().filter(|_| self.len <= wanted_bytes)
    }
}

/// The effect of a command that did not abort.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Evaluation {
    /// The final state of each written key, with its value. `None` deletes the key.
    pub writes: BTreeMap<Bytes, Option<Stored>>,
    /// One result per step.
    pub results: Vec<StepResult>,
}

/// Lists the keys whose state the command needs, each with the length up to which it also needs the value's bytes.
pub fn reads(command: &Command) -> impl Iterator<Item = (&Bytes, usize)> {
    let checked = command.conditions.iter().map(|condition| match &condition.check {
        Check::Value(expected) => (&condition.key, expected.len()),
        _ => (&condition.key, 0),
    });
    checked.chain(command.steps.iter().filter_map(|step| Some((&step.key, wanted_bytes(step)?))))
}

/// Returns the length up to which a step needs the old value, or `None` if it does not depend on the key's state.
fn wanted_bytes(step: &Step) -> Option<usize> {
    match (&step.action, step.ttl) {
        (Action::Put(_), TtlChange::Clear | TtlChange::Set(_)) => None,
        (Action::Put(_) | Action::Delete, _) => Some(0),
        (Action::Increment(_), _) => Some(NUMBER_BYTES_MAX),
        (Action::Get | Action::Append(_) | Action::Touch, _) => Some(READ_VALUE_BYTES_MAX),
    }
}

/// Evaluates `command` as the operation with `version`, in an entry with the log time `log_time_ms`.
///
/// `state` returns the state of each key that [`reads`] lists. It may return a key that has expired.
///
/// # Errors
/// Returns the first condition or step that fails. The command then writes nothing.
pub fn evaluate<'s>(
    command: &Command,
    state: impl Fn(&Bytes) -> Option<&'s Stored>,
    version: u64,
    log_time_ms: u64,
) -> Result<Evaluation, Abort> {
    let live = |key: &Bytes| state(key).filter(|stored| stored.expiry_ms > log_time_ms);
    let abort = |reason, at: usize, key: &Bytes| Abort {
        reason,
        at: at as u16,
        current_version: live(key).map(|stored| stored.version),
        version,
    };
    for (at, condition) in command.conditions.iter().enumerate() {
        if !holds(&condition.check, live(&condition.key)) {
            return Err(abort(AbortReason::ConditionFailed, at, &condition.key));
        }
    }
    let mut evaluation = Evaluation { writes: BTreeMap::new(), results: Vec::with_capacity(command.steps.len()) };
    for (at, step) in command.steps.iter().enumerate() {
        let old = match evaluation.writes.get(&step.key) {
            Some(written) => written.as_ref(),
            None => wanted_bytes(step).and_then(|_| live(&step.key)),
        };
        let expiry_ms = expiry_after(step.ttl, old, log_time_ms);
        let (result, change) = run(step, old, log_time_ms).map_err(|reason| abort(reason, at, &step.key))?;
        evaluation.results.push(result);
        let new = match change {
            Change::None => continue,
            Change::Delete => None,
            Change::Put(value) => Some(Stored::new(version, expiry_ms, value)),
        };
        evaluation.writes.insert(step.key.clone(), new);
    }
    Ok(evaluation)
}

fn holds(check: &Check, stored: Option<&Stored>) -> bool {
    match (check, stored) {
        // The leader adds the key's history to its vote, because the replicas remember different parts of it.
        (Check::Absent | Check::AbsentSince(_), None) | (Check::Present, Some(_)) | (Check::Turn(_), _) => true,
        (Check::Version(expected), Some(stored)) => stored.version == *expected,
        (Check::Value(expected), Some(stored)) => stored.value_up_to(expected.len()) == Some(expected),
        _ => false,
    }
}

fn expiry_after(change: TtlChange, old: Option<&Stored>, log_time_ms: u64) -> u64 {
    match (change, old.map_or(NEVER_MS, |old| old.expiry_ms)) {
        (TtlChange::Clear, _) => NEVER_MS,
        (TtlChange::Set(ttl_ms), _) | (TtlChange::SetIfNone(ttl_ms), NEVER_MS) => log_time_ms.saturating_add(ttl_ms),
        (TtlChange::Keep | TtlChange::SetIfNone(_), old_ms) => old_ms,
    }
}

/// The effect of one step on its key's value.
enum Change {
    None,
    Delete,
    Put(Bytes),
}

fn run(step: &Step, old: Option<&Stored>, log_time_ms: u64) -> Result<(StepResult, Change), AbortReason> {
    let value_of = |old: &Stored| old.value_up_to(READ_VALUE_BYTES_MAX).cloned().ok_or(AbortReason::ValueTooLarge);
    Ok(match (&step.action, old) {
        (Action::Get, None) => (StepResult::Value(None), Change::None),
        (Action::Get, Some(old)) => {
            let ttl = ttl_left(old.expiry_ms, log_time_ms);
            (StepResult::Value(Some(Value { value: value_of(old)?, version: old.version, ttl })), Change::None)
        }
        (Action::Put(value), _) => (StepResult::Done, Change::Put(value.clone())),
        (Action::Delete | Action::Touch, None) => (StepResult::Changed(false), Change::None),
        (Action::Delete, Some(_)) => (StepResult::Changed(true), Change::Delete),
        (Action::Increment(delta), _) => {
            let number = old.map_or(Some(0), parse_number).ok_or(AbortReason::NotANumber)?;
            let sum = number.checked_add(*delta).ok_or(AbortReason::Overflow)?;
            (StepResult::Number(sum), Change::Put(format_number(sum)))
        }
        (Action::Append(suffix), _) => {
            let prefix = old.map(value_of).transpose()?.unwrap_or_default();
            let bytes = prefix.len() + suffix.len();
            if bytes > VALUE_BYTES_MAX {
                return Err(AbortReason::ValueTooLarge);
            }
            (StepResult::Number(bytes as i64), Change::Put([&prefix[..], suffix].concat().into()))
        }
        (Action::Touch, Some(old)) => match (step.ttl, old.expiry_ms != NEVER_MS) {
            (TtlChange::Keep, _) | (TtlChange::Clear, false) | (TtlChange::SetIfNone(_), true) => {
                (StepResult::Changed(false), Change::None)
            }
            _ => (StepResult::Changed(true), Change::Put(value_of(old)?)),
        },
    })
}

/// Formats `number` in decimal, with a single allocation.
fn format_number(number: i64) -> Bytes {
    let mut digits = SmallVec::<u8, NUMBER_BYTES_MAX>::new();
    let mut rest = number.unsigned_abs();
    while rest > 0 || digits.is_empty() {
        digits.push(b'0' + (rest % 10) as u8);
        rest /= 10;
    }
    digits.extend((number < 0).then_some(b'-'));
    digits.reverse();
    Bytes::copy_from_slice(&digits)
}

/// Parses a decimal `i64` in canonical form: no sign but a leading `-`, no leading zeros and no spaces, as in Redis.
fn parse_number(stored: &Stored) -> Option<i64> {
    let text = std::str::from_utf8(stored.value_up_to(NUMBER_BYTES_MAX)?).ok()?;
    let is_canonical = text == "0" || text.trim_prefix('-').starts_with(|c| matches!(c, '1'..='9'));
    text.parse().ok().filter(|_| is_canonical)
}

#[cfg(test)]
mod tests;
