//! Checks a whole history: linearizability and versions per key, then versions across the keys of each shard.

use crate::explain;
use crate::history::{Kind, Op, Outcome};
use crate::search::{ABSENT, Action, Problem, RequiredOp, ValueId, Verdict, decide};
use crate::versions;
use std::collections::{BTreeMap, HashMap};
use std::fmt;

/// Default limit on the search steps per key.
const DEFAULT_MAX_STEPS: u64 = 5_000_000;

/// A violation in a history, or a key that could not be decided.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Finding {
    /// No sequential order of the key's operations is consistent with their results and times.
    NotLinearizable {
        /// The affected key.
        key: String,
        /// The smallest counterexample found, sorted by call time.
        window: Vec<Op>,
    },
    /// Two writes have the same version, although they cannot have been in the same request.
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
    /// The search reached its step limit for this key.
    Undecided {
        /// The affected key.
        key: String,
        /// Number of operations on the key.
        operations: usize,
    },
}

/// The result of checking a history.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// Number of operations in the history.
    pub operations: usize,
    /// Number of distinct keys in the history.
    pub keys: usize,
    /// All findings. Empty if the history passed.
    pub findings: Vec<Finding>,
}

impl Report {
    /// Returns whether the history is linearizable and its versions are consistent with exactly-once writes.
    pub fn is_ok(&self) -> bool {
        self.findings.is_empty()
    }
    /// Returns whether there is a definite violation, that is, any finding other than [`Finding::Undecided`].
    pub fn has_violation(&self) -> bool {
        self.findings.iter().any(|f| !matches!(f, Finding::Undecided { .. }))
    }
}

/// Checks a history, with a limit of 5,000,000 search steps per key. The operations may be in any order.
///
/// # Panics
/// If a successful operation returns before its call. [`read`](crate::read) rejects such input.
pub fn check(history: &[Op]) -> Report {
    check_with(history, DEFAULT_MAX_STEPS)
}

/// Like [`check`], with a limit of `max_steps` search steps per key.
pub fn check_with(history: &[Op], max_steps: u64) -> Report {
    let mut keys: BTreeMap<&str, Vec<&Op>> = BTreeMap::new();
    for op in history {
        keys.entry(&op.key).or_default().push(op);
    }
    let mut report = Report { operations: history.len(), keys: keys.len(), findings: Vec::new() };
    for (key, ops) in &keys {
        report.findings.extend(versions::check_key(ops));
        let roles: Vec<Role> = ops.iter().map(|op| Role::of(op)).collect();
        let finding = match decide(&build_problem(ops, &roles, false), max_steps) {
            Verdict::Linearizable => continue,
            Verdict::Violation => {
                Finding::NotLinearizable { key: (*key).to_owned(), window: explain::minimal_window(ops, max_steps) }
            }
            Verdict::Undecided => Finding::Undecided { key: (*key).to_owned(), operations: ops.len() },
        };
        report.findings.push(finding);
    }
    report.findings.extend(versions::check_shards(history));
    report
}

/// How an operation takes part in the search.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Role {
    /// The operation must appear in the linearization.
    Required,
    /// A write that may appear at any point after its call, or not at all.
    Optional,
    /// The operation is ignored.
    Dropped,
}

impl Role {
    pub(crate) fn of(op: &Op) -> Role {
        match (op.outcome, op.kind) {
            (Outcome::Ok, _) => Role::Required,
            (Outcome::Failed, _) | (Outcome::Unknown, Kind::Get) => Role::Dropped,
            (Outcome::Unknown, _) => Role::Optional,
        }
    }
}

/// Builds the search input for one key. `roles[i]` is the role of `ops[i]`, and values are mapped to small integers.
pub(crate) fn build_problem(ops: &[&Op], roles: &[Role], any_initial_value: bool) -> Problem {
    let mut ids: HashMap<&str, ValueId> = HashMap::new();
    let mut out = Problem { required: Vec::new(), optional: Vec::new(), value_count: 0, any_initial_value };
    for (op, role) in ops.iter().zip(roles).filter(|(_, role)| **role != Role::Dropped) {
        let fresh = ids.len() as ValueId + 1;
        let value = op.value.as_deref().map_or(ABSENT, |v| *ids.entry(v).or_insert(fresh));
        if *role == Role::Optional {
            out.optional.push((value, op.call));
            continue;
        }
        let action = if op.kind == Kind::Get { Action::Read(value) } else { Action::Write(value) };
        let ret = op.ret.unwrap_or(u64::MAX);
        out.required.push(RequiredOp { call: op.call, ret, action, priority: op.version().unwrap_or(ret) });
    }
    out.value_count = ids.len() + 1;
    out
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
            Finding::SharedVersion { ops } => {
                let (key, version) = (&ops[0].key, ops[0].version.unwrap_or(0));
                writeln!(f, "key {key}: two writes were applied at the same index {version}")?;
                write_ops(f, ops.iter())
            }
            Finding::AppliedTwice { ops } => {
                let (key, value) = (&ops[0].key, format_value(&ops[0]));
                writeln!(f, "key {key}: {value} was put once and applied twice, at different indexes")?;
                write_ops(f, ops.iter())
            }
            Finding::ConflictingVersion { ops } => {
                let (key, version) = (&ops[0].key, ops[0].version.unwrap_or(0));
                writeln!(f, "key {key}: index {version} is reported with two different values")?;
                write_ops(f, ops.iter())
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
        };
        let outcome = match op.outcome {
            Outcome::Ok => String::new(),
            Outcome::Failed => ", failed".to_owned(),
            Outcome::Unknown => ", outcome unknown".to_owned(),
        };
        let version = op.version().map_or(String::new(), |v| format!(", index {v}"));
        writeln!(f, "  {:>12} {ret:>12}  {:>6}  {description}{version}{outcome}", op.call - start, op.client)?;
    }
    Ok(())
}
