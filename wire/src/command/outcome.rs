//! The outcome of a command, which the write reply carries as the operation's output (PROTOCOL.md §6.1).

use crate::codec::{Put, Reader, WireError, decode_exact};
use crate::value::{Value, ttl_to_ms};
use bytes::Bytes;
use std::fmt;
use std::time::Duration;

/// The result of one step. The documentation of each [`Action`](super::Action) names its variant.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StepResult {
    /// A put has set the value.
    Done,
    /// Whether a delete or a change of the TTL had an effect.
    Changed(bool),
    /// The sum after an increment, or the length in bytes after an append.
    Number(i64),
    /// The value that a get has read, or `None` if the key is absent.
    Value(Option<Value>),
}

/// Encodes the results of a command's steps. It omits trailing `Done` results, so a command of puts has no output.
pub fn encode_results(results: &[StepResult]) -> Bytes {
    let count = results.iter().rposition(|result| *result != StepResult::Done).map_or(0, |last| last + 1);
    let bytes = results[..count].iter().map(|result| match result {
        StepResult::Number(_) => 9,
        StepResult::Value(Some(found)) => 21 + found.value.len(),
        _ => 1,
    });
    // Spare capacity would cost `Bytes` a second allocation.
    let mut out = Vec::with_capacity(bytes.sum());
    for result in &results[..count] {
        match result {
            StepResult::Done => out.put_u8(0),
            StepResult::Changed(changed) => out.put_u8(1 + u8::from(*changed)),
            StepResult::Number(number) => {
                out.put_u8(3);
                out.put_u64(number.cast_unsigned());
            }
            StepResult::Value(None) => out.put_u8(4),
            StepResult::Value(Some(Value { value, version, ttl })) => {
                out.put_u8(5);
                out.put_u64(*version);
                out.put_u64(ttl.map_or(0, ttl_to_ms));
                out.put_u32(value.len() as u32);
                out.put(value);
            }
        }
    }
    out.into()
}

/// Decodes the results of a command that has `steps` steps.
///
/// # Errors
/// Fails on an unknown result, truncated input, or more results than steps.
pub fn decode_results(output: Bytes, steps: usize) -> Result<Vec<StepResult>, WireError> {
    let mut r = Reader::new(output);
    let mut results = Vec::with_capacity(steps);
    for _ in 0..steps {
        results.push(match if r.remaining() == 0 { 0 } else { r.u8()? } {
            0 => StepResult::Done,
            tag @ (1 | 2) => StepResult::Changed(tag == 2),
            3 => StepResult::Number(r.u64()?.cast_signed()),
            4 => StepResult::Value(None),
            5 => {
                let version = r.u64()?;
                let ttl_ms = r.u64()?;
                let bytes = r.u32()?;
                let ttl = (ttl_ms > 0).then(|| Duration::from_millis(ttl_ms));
                StepResult::Value(Some(Value { value: r.take(bytes as usize)?, version, ttl }))
            }
            got => return Err(WireError::invalid("step result", got)),
        });
    }
    r.finish()?;
    Ok(results)
}

/// Why a command has written nothing. The outcome is final: a delayed copy of the request cannot succeed later.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Abort {
    /// The cause.
    pub reason: AbortReason,
    /// The position of the failed condition among the conditions, or else of the failed step among the steps, from 0.
    pub at: u16,
    /// The version that the key of that condition or step has, or `None` if the key is absent.
    pub current_version: Option<u64>,
    /// The version that the command's writes would have had. It orders the abort among the shard's writes. It is 0
    /// for a transaction.
    pub version: u64,
}

/// The cause of an [`Abort`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, zerocopy::TryFromBytes)]
#[repr(u8)]
pub enum AbortReason {
    /// A condition does not hold.
    ConditionFailed = 1,
    /// An increment found a value that is not a decimal `i64` in canonical form, such as `-12`.
    NotANumber = 2,
    /// The sum of an increment does not fit into an `i64`.
    Overflow = 3,
    /// A step needs an old value of more than 64 KiB, or an append would exceed 16 MiB.
    ValueTooLarge = 4,
    /// The rows of a transaction's range have changed. [`Abort::at`] is the position among the ranges.
    RangeChanged = 5,
}

impl Abort {
    /// Encodes all fields but `version`, which the write result carries.
    pub fn encode(&self) -> Bytes {
        let mut out = Vec::with_capacity(11);
        out.put_u8(self.reason as u8);
        out.put_u16(self.at);
        out.put_u64(self.current_version.unwrap_or(0));
        out.into()
    }

    /// Decodes the output of a write result that has this `version`.
    ///
    /// # Errors
    /// Fails on an unknown reason, or truncated or trailing bytes.
    pub fn decode(output: Bytes, version: u64) -> Result<Abort, WireError> {
        decode_exact(output, |r| {
            Ok(Abort {
                reason: r.variant("abort reason")?,
                at: r.u16()?,
                current_version: Some(r.u64()?).filter(|&current| current > 0),
                version,
            })
        })
    }
}

impl fmt::Display for Abort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let number = u32::from(self.at) + 1;
        match (self.reason, self.current_version) {
            (AbortReason::ConditionFailed, Some(version)) => {
                write!(f, "condition {number} does not hold: its key has version {version}")
            }
            (AbortReason::ConditionFailed, None) => write!(f, "condition {number} does not hold: its key is absent"),
            (AbortReason::NotANumber, _) => {
                write!(f, "step {number} increments a value that is not a decimal 64-bit integer")
            }
            (AbortReason::RangeChanged, _) => write!(f, "the rows of range {number} have changed"),
            (AbortReason::Overflow, _) => write!(f, "the increment in step {number} overflows a 64-bit integer"),
            (AbortReason::ValueTooLarge, _) => write!(
                f,
                "step {number} needs a value above 64 KiB or would create one above 16 MiB; get the key, and write it \
                 under a condition on its version"
            ),
        }
    }
}
