//! The history format: one JSON object per line.

use crate::lists::Transaction;
use serde::{Deserialize, Serialize};
use std::io::{self, BufRead, Write};

/// The type of an operation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Kind {
    /// Sets the key's value.
    Put,
    /// Deletes the key.
    Delete,
    /// Reads the key's value.
    #[default]
    Get,
    /// Compare-and-set: if the key meets [`Op::expect`], sets its value or, without a value, deletes it.
    Cas,
    /// Adds [`Op::delta`] to a decimal number. An absent key counts as 0.
    Increment,
    /// A watcher received the event of a write.
    Event,
}

/// The condition of a compare-and-set.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Expect {
    /// The key has no value.
    Absent,
    /// The key has this value.
    Value(String),
    /// The key has a value with this version.
    Version(u64),
}

/// The outcome that the client observed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Outcome {
    /// The operation succeeded, and its result is checked.
    #[default]
    Ok,
    /// A compare-and-set found that its condition did not hold, and changed nothing. That result is checked.
    Mismatch,
    /// The operation definitely had no effect, and says nothing about the key.
    Failed,
    /// The outcome is unknown. A write may take effect at any time after its call, or never.
    Unknown,
}

/// One operation of a history. The [crate documentation](crate) describes the fields in detail.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Op {
    /// ID of the client that issued the operation.
    pub client: u64,
    /// The key.
    pub key: String,
    /// The type of the operation.
    #[serde(rename = "op")]
    pub kind: Kind,
    /// The value written or read, or the sum of an increment. `None` for a delete, or for a get of an absent key.
    #[serde(default)]
    pub value: Option<String>,
    /// The condition of a compare-and-set.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expect: Option<Expect>,
    /// The number that an increment adds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub delta: Option<i64>,
    /// Invocation time.
    pub call: u64,
    /// Response time, if there was a response.
    #[serde(rename = "return", default, skip_serializing_if = "Option::is_none")]
    pub ret: Option<u64>,
    /// The outcome that the client observed.
    pub outcome: Outcome,
    /// Version of this write, or of the value that a get or a mismatch found.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<u64>,
    /// ID of the key's shard, if recorded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shard: Option<u64>,
}

/// All lines of a history.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct History {
    /// The operations on single keys.
    pub ops: Vec<Op>,
    /// The transactions on lists.
    pub transactions: Vec<Transaction>,
}

/// An error from reading a history.
#[derive(Debug, thiserror::Error)]
pub enum HistoryError {
    /// The input could not be read.
    #[error("cannot read the history: {0}")]
    Io(#[from] io::Error),
    /// A line is not a valid operation.
    #[error("line {line}: {cause}")]
    Line {
        /// Line number, starting at 1.
        line: usize,
        /// The reason why the line is invalid.
        cause: String,
    },
}

impl Op {
    /// Returns the reason why the fields are inconsistent, if they are.
    fn validation_error(&self) -> Option<&'static str> {
        match (self.kind, self.outcome) {
            (Kind::Put, _) if self.value.is_none() => Some("a put must have a value"),
            (Kind::Delete, _) if self.value.is_some() => Some("a delete must not have a value"),
            (kind, _) if (kind == Kind::Cas) != self.expect.is_some() => Some("a cas, and only a cas, has `expect`"),
            (kind, _) if (kind == Kind::Increment) != self.delta.is_some() => {
                Some("an increment, and only an increment, has `delta`")
            }
            (kind, Outcome::Mismatch) if kind != Kind::Cas => Some("only a cas can have the outcome `mismatch`"),
            (Kind::Event, outcome) if outcome != Outcome::Ok || self.version().is_none() => {
                Some("an event must have the outcome `ok` and a version")
            }
            _ => time_error(self.outcome, self.call, self.ret),
        }
    }

    /// Returns the version, if it was recorded. Version 0 counts as not recorded.
    pub fn version(&self) -> Option<u64> {
        self.version.filter(|&v| v != 0)
    }

    /// Returns whether the operation is a write that was applied or may have been.
    pub fn is_write(&self) -> bool {
        !matches!(self.kind, Kind::Get | Kind::Event) && matches!(self.outcome, Outcome::Ok | Outcome::Unknown)
    }

    /// Returns whether the operation may have set the key to `value`.
    pub(crate) fn may_write(&self, value: &Option<String>) -> bool {
        self.is_write() && (self.value == *value || (self.kind == Kind::Increment && self.value.is_none()))
    }

    /// Returns whether the operation had taken effect before `other` was called.
    pub(crate) fn precedes(&self, other: &Op) -> bool {
        self.outcome != Outcome::Unknown && self.ret.is_some_and(|ret| ret < other.call)
    }

    /// Returns whether the two operations were concurrent.
    pub(crate) fn overlaps(&self, other: &Op) -> bool {
        self.call <= other.ret.unwrap_or(u64::MAX) && other.call <= self.ret.unwrap_or(u64::MAX)
    }
}

fn time_error(outcome: Outcome, call: u64, ret: Option<u64>) -> Option<&'static str> {
    match (outcome, ret) {
        (Outcome::Ok | Outcome::Mismatch, None) => Some("the outcomes `ok` and `mismatch` require a return time"),
        (_, Some(ret)) if ret < call => Some("the return time is before the call time"),
        _ => None,
    }
}

/// Like [`read_all`], but returns only the operations on single keys.
///
/// # Errors
/// As for [`read_all`].
pub fn read(reader: impl BufRead) -> Result<Vec<Op>, HistoryError> {
    read_all(reader).map(|history| history.ops)
}

/// Reads a history in JSON Lines format. Blank lines are skipped.
///
/// # Errors
/// [`HistoryError::Io`] if reading fails, and [`HistoryError::Line`] for the first invalid line.
pub fn read_all(reader: impl BufRead) -> Result<History, HistoryError> {
    let mut history = History::default();
    for (number, line) in reader.lines().enumerate() {
        let line = line?;
        let number = number + 1;
        if line.trim().is_empty() {
            continue;
        }
        let line_error = |cause: String| HistoryError::Line { line: number, cause };
        let has_steps = || serde_json::from_str::<serde_json::Value>(&line).is_ok_and(|it| it.get("steps").is_some());
        let fault = match serde_json::from_str::<Op>(&line) {
            Ok(op) => history.ops.push_mut(op).validation_error(),
            Err(_) if has_steps() => {
                let it: Transaction = serde_json::from_str(&line).map_err(|e| line_error(e.to_string()))?;
                let it = history.transactions.push_mut(it);
                time_error(it.outcome, it.call, it.ret)
            }
            Err(error) => return Err(line_error(error.to_string())),
        };
        if let Some(fault) = fault {
            return Err(line_error(fault.to_owned()));
        }
    }
    Ok(history)
}

/// Writes a history in JSON Lines format and flushes `writer`.
///
/// # Errors
/// Any error from `writer`.
pub fn write(ops: &[Op], writer: impl Write) -> io::Result<()> {
    write_lines(ops, writer)
}

/// Like [`write()`], for transactions. One file may have both.
///
/// # Errors
/// Any error from `writer`.
pub fn write_transactions(transactions: &[Transaction], writer: impl Write) -> io::Result<()> {
    write_lines(transactions, writer)
}

fn write_lines(lines: &[impl Serialize], mut writer: impl Write) -> io::Result<()> {
    for line in lines {
        serde_json::to_writer(&mut writer, line)?;
        writer.write_all(b"\n")?;
    }
    writer.flush()
}
