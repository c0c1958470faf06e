//! Predicts the effect of buffered steps on a key, so that a transaction reads its own writes. It follows the rules by
//! which a replica evaluates a command (`wire/PROTOCOL.md` §4.1).

use bytes::Bytes;
use ringkv_wire::command::{Abort, AbortReason, Action, Step, TtlChange};
use ringkv_wire::ids::KeyspaceId;
use ringkv_wire::limits::{READ_VALUE_BYTES_MAX, VALUE_BYTES_MAX};
use ringkv_wire::value::Value;
use std::time::Duration;

/// The value of a key after some steps, or the first of them that fails.
type Prediction = Result<Option<Value>, Abort>;

/// A key as a run sees it.
#[derive(Debug)]
pub(super) enum View {
    /// The value depends on the stored one, which the run has not read. Holds the positions of the key's steps.
    Unread(Vec<usize>),
    Known(Prediction),
}

impl Default for View {
    fn default() -> View {
        View::Unread(Vec::new())
    }
}

impl View {
    pub fn is_known(&self) -> bool {
        matches!(self, View::Known(_))
    }

    pub fn is_absent(&self) -> bool {
        matches!(self, View::Known(Ok(None)))
    }

    /// Adds the step at position `at`.
    pub fn add(&mut self, at: usize, step: &Step) {
        let overwrites = matches!(
            (&step.action, step.ttl),
            (Action::Delete, _) | (Action::Put(_), TtlChange::Clear | TtlChange::Set(_))
        );
        match self {
            View::Known(value) => *value = value.clone().and_then(|old| apply(old, at, step)),
            View::Unread(_) if overwrites => *self = View::Known(apply(None, at, step)),
            View::Unread(pending) => pending.push(at),
        }
    }

    /// Returns the value that the key has if the cluster holds `stored`.
    pub fn over(&self, stored: Option<Value>, steps: &[(KeyspaceId, Step)]) -> Prediction {
        match self {
            View::Known(value) => value.clone(),
            View::Unread(pending) => pending.iter().try_fold(stored, |old, &at| apply(old, at, &steps[at].1)),
        }
    }
}

fn apply(old: Option<Value>, at: usize, step: &Step) -> Prediction {
    let current_version = old.as_ref().map(|old| old.version).filter(|&version| version > 0);
    let abort = |reason| Abort { reason, at: at as u16, current_version, version: 0 };
    let old_bytes = old.as_deref().unwrap_or_default();
    let old_ttl = old.as_ref().and_then(|old| old.ttl);
    let ttl = match (step.ttl, old_ttl) {
        (TtlChange::Clear, _) => None,
        (TtlChange::Set(ms), _) | (TtlChange::SetIfNone(ms), None) => Some(Duration::from_millis(ms)),
        (TtlChange::Keep | TtlChange::SetIfNone(_), _) => old_ttl,
    };
    let keeps_ttl = ttl == old_ttl && !matches!(step.ttl, TtlChange::Set(_));
    let value = match &step.action {
        Action::Delete => return Ok(None),
        Action::Touch if old.is_none() || keeps_ttl => return Ok(old),
        action if action.reads_value() && old_bytes.len() > READ_VALUE_BYTES_MAX => {
            return Err(abort(AbortReason::ValueTooLarge));
        }
        Action::Append(suffix) if old_bytes.len() + suffix.len() > VALUE_BYTES_MAX => {
            return Err(abort(AbortReason::ValueTooLarge));
        }
        Action::Get => return Ok(old),
        Action::Touch => Bytes::copy_from_slice(old_bytes),
        Action::Put(value) => value.clone(),
        Action::Append(suffix) => [old_bytes, suffix].concat().into(),
        Action::Increment(delta) => {
            let number = old.as_deref().map_or(Some(0), parse_number).ok_or(abort(AbortReason::NotANumber))?;
            number.checked_add(*delta).ok_or(abort(AbortReason::Overflow))?.to_string().into()
        }
    };
    Ok(Some(Value { value, version: 0, ttl }))
}

/// Parses a decimal `i64` in canonical form.
fn parse_number(text: &[u8]) -> Option<i64> {
    std::str::from_utf8(text).ok()?.parse().ok().filter(|number: &i64| number.to_string().as_bytes() == text)
}
