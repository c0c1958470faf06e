//! The violations that the checker reports, and their text.

use crate::history::{Expect, Kind, Op, Outcome};
use crate::lists::{Anomaly, Transaction};
use std::fmt;

/// A violation in a history, or a key that could not be decided.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Finding {
    /// No sequential order of a register's operations is consistent with their results and times.
    NotLinearizable {
        /// The affected key.
        key: String,
        /// The smallest counterexample found, sorted by call time.
        window: Vec<Op>,
    },
    /// No sequential order of the operations of a key with compare-and-sets or increments is consistent with their
    /// results, their times and rising versions.
    DeadEnd {
        /// The affected key.
        key: String,
        /// The last operations of the longest valid order.
        ordered: Vec<Op>,
        /// The operations that would have to follow.
        blocked: Vec<Op>,
    },
    /// Two writes of one key have the same version, or two writes of a shard that cannot be part of one command.
    SharedVersion {
        /// The two writes.
        ops: Box<[Op; 2]>,
    },
    /// A value that was put only once was observed with two versions, so the put was applied twice.
    AppliedTwice {
        /// The put or get that observed the first version, and the get that observed the second.
        ops: Box<[Op; 2]>,
    },
    /// Two operations report different values for the same version of a key.
    ConflictingVersion {
        /// The two conflicting operations.
        ops: Box<[Op; 2]>,
    },
    /// A watcher's events are not the applied writes.
    Watch {
        /// The watcher's client ID.
        watcher: u64,
        /// The kind of difference.
        fault: EventFault,
        /// The operations and events that show it.
        ops: Vec<Op>,
    },
    /// Transactions on lists are not strictly serializable.
    Transactions {
        /// The kind of violation.
        anomaly: Anomaly,
        /// The transactions that show it. Those of a cycle are in its order.
        transactions: Vec<Transaction>,
    },
    /// The search reached its step limit for this key.
    Undecided {
        /// The affected key.
        key: String,
        /// Number of operations on the key.
        operations: usize,
    },
}

/// The way in which a watcher's events differ from the applied writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EventFault {
    /// A write that was acknowledged, or whose value was read, has no event with its version and value.
    Missing,
    /// An event arrived twice.
    Repeated,
    /// An event arrived after one with a higher version in the same shard.
    OutOfOrder,
    /// An event belongs to no write that may have been applied, or to a write that already has an event.
    Unexplained,
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Finding::NotLinearizable { key, window } => {
                writeln!(f, "key {key}: not linearizable: no valid order of these {} operations", window.len())?;
                if let Some(phantom) = phantom_value(window) {
                    writeln!(f, "  no operation in this window wrote {phantom}")?;
                }
                write_ops(f, window.iter())
            }
            Finding::DeadEnd { key, ordered, blocked } => {
                let count = ordered.len();
                writeln!(
                    f,
                    "key {key}: not linearizable: the longest valid order ends with the first {count} of these"
                )?;
                writeln!(f, "  operations, and the others cannot follow with their results and with rising versions")?;
                write_ops(f, ordered.iter().chain(blocked))
            }
            Finding::Watch { watcher, fault, ops } => {
                let fault = match fault {
                    EventFault::Missing => "missed the event of an applied write",
                    EventFault::Repeated => "received an event twice",
                    EventFault::OutOfOrder => "received events out of order",
                    EventFault::Unexplained => "received an event that no write explains",
                };
                writeln!(f, "key {}: watcher {watcher} {fault}", ops.last().map_or("", |op| &op.key))?;
                write_ops(f, ops.iter())
            }
            Finding::SharedVersion { ops } => {
                let key = &ops[0].key;
                let version = ops[0].version.unwrap_or(0);
                writeln!(f, "key {key}: two writes have the same version {version}")?;
                write_ops(f, ops.iter())
            }
            Finding::AppliedTwice { ops } => {
                let key = &ops[0].key;
                let value = format_value(&ops[0]);
                writeln!(f, "key {key}: {value} was put once and applied twice, with different versions")?;
                write_ops(f, ops.iter())
            }
            Finding::ConflictingVersion { ops } => {
                let key = &ops[0].key;
                let version = ops[0].version.unwrap_or(0);
                writeln!(f, "key {key}: version {version} is reported with two different values")?;
                write_ops(f, ops.iter())
            }
            Finding::Transactions { anomaly, transactions } => {
                writeln!(f, "{anomaly}")?;
                transactions.iter().enumerate().try_for_each(|(at, transaction)| match anomaly {
                    Anomaly::Cycle(edges) if at < edges.len() => writeln!(f, "  {transaction}\n    {}", edges[at]),
                    _ => writeln!(f, "  {transaction}"),
                })
            }
            Finding::Undecided { key, operations } => {
                writeln!(f, "key {key}: undecided: the search of its {operations} operations reached the step limit")
            }
        }
    }
}

/// Returns a value that is read in `window` but not put in it, if any.
fn phantom_value(window: &[Op]) -> Option<String> {
    let reads = window.iter().filter(|op| op.kind == Kind::Get && op.value.is_some());
    let mut unwritten = reads.filter(|get| !window.iter().any(|op| op.kind == Kind::Put && op.value == get.value));
    unwritten.next().map(format_value)
}

fn format_value(op: &Op) -> String {
    op.value.as_ref().map_or("nothing".to_owned(), |v| format!("{v:?}"))
}

fn write_ops<'o>(f: &mut fmt::Formatter<'_>, ops: impl Iterator<Item = &'o Op> + Clone) -> fmt::Result {
    let start = ops.clone().map(|op| op.call).min().unwrap_or(0);
    writeln!(f, "  {:>12} {:>12}  client  operation (times relative to {start})", "call", "return")?;
    for op in ops {
        let ret = op.ret.map_or("-".to_owned(), |ret| format!("{}", ret - start.min(ret)));
        let description = match op.kind {
            Kind::Put => format!("put {}", format_value(op)),
            Kind::Delete => "delete".to_owned(),
            Kind::Get => format!("get -> {}", format_value(op)),
            Kind::Cas => match &op.expect {
                Some(Expect::Value(value)) => format!("set {} if the value is {value:?}", format_value(op)),
                Some(Expect::Version(version)) => format!("set {} if the version is {version}", format_value(op)),
                Some(Expect::Absent) | None => format!("set {} if absent", format_value(op)),
            },
            Kind::Increment => format!("add {} -> {}", op.delta.unwrap_or(0), op.value.as_deref().unwrap_or("?")),
            Kind::Event => format!("event {}", format_value(op)),
        };
        let outcome = match op.outcome {
            Outcome::Ok => String::new(),
            Outcome::Mismatch => ", mismatch".to_owned(),
            Outcome::Failed => ", failed".to_owned(),
            Outcome::Unknown => ", outcome unknown".to_owned(),
        };
        let version = op.version().map_or(String::new(), |v| format!(", version {v}"));
        writeln!(f, "  {:>12} {ret:>12}  {:>6}  {description}{version}{outcome}", op.call - start, op.client)?;
    }
    Ok(())
}
