//! Checks a whole history: linearizability and versions per key, then versions across keys, then the events.

use crate::finding::Finding;
use crate::history::{Kind, Op, Outcome};
use crate::search::register::{ABSENT, Action, Problem, RequiredOp, ValueId, decide};
use crate::search::{Verdict, general};
use crate::{events, explain, versions};
use std::collections::{BTreeMap, HashMap};

/// Default limit on the search steps per key.
const DEFAULT_MAX_STEPS: u64 = 5_000_000;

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
    for op in history.iter().filter(|op| op.kind != Kind::Event) {
        keys.entry(&op.key).or_default().push(op);
    }
    let mut report = Report { operations: history.len(), keys: keys.len(), findings: Vec::new() };
    for (key, ops) in &keys {
        report.findings.extend(versions::check_key(ops));
        let is_register = ops.iter().all(|op| matches!(op.kind, Kind::Put | Kind::Delete | Kind::Get));
        let search = if is_register { check_register } else { general::check };
        report.findings.extend(search(key, ops, max_steps));
    }
    report.findings.extend(versions::check_shards(history));
    report.findings.extend(events::check(history));
    report
}

fn check_register(key: &str, ops: &[&Op], max_steps: u64) -> Option<Finding> {
    let key = key.to_owned();
    let roles = ops.iter().map(|op| Role::of(op)).collect::<Vec<_>>();
    match decide(&build_problem(ops, &roles, false), max_steps) {
        Verdict::Linearizable => None,
        Verdict::Violation => Some(Finding::NotLinearizable { key, window: explain::minimal_window(ops, max_steps) }),
        Verdict::Undecided => Some(Finding::Undecided { key, operations: ops.len() }),
    }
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
            (Outcome::Ok | Outcome::Mismatch, _) => Role::Required,
            (Outcome::Failed, _) | (Outcome::Unknown, Kind::Get) => Role::Dropped,
            (Outcome::Unknown, _) => Role::Optional,
        }
    }
}

/// Builds the search input for a register. `roles[i]` is the role of `ops[i]`, and values are mapped to small integers.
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
