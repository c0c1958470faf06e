//! Counterexample minimization: reduces the non-linearizable history of a register to a small window of operations.
//!
//! The history is cut at its end, then at its start, and then thinned one operation at a time. Each step only relaxes
//! constraints, so a violation in the window is also a violation in the original history.

use crate::check::{Role, build_problem};
use crate::history::{Kind, Op};
use crate::search::Verdict;
use crate::search::register::decide;

/// A window with more required operations than this is not thinned, because each operation costs one search.
const MINIMIZE_OPS_MAX: usize = 2_000;

struct WindowSearch<'o> {
    ops: &'o [&'o Op],
    max_steps: u64,
}

/// Returns a small counterexample, sorted by call time. `ops` must belong to one key and must not be linearizable.
pub(crate) fn minimal_window(ops: &[&Op], max_steps: u64) -> Vec<Op> {
    let w = WindowSearch { ops, max_steps };
    let mut roles = w.shortest_prefix();
    let any_start = w.trim_start(&mut roles);
    w.minimize(&mut roles, any_start);
    // Show an optional write only if a remaining read returned its value.
    let read = |value: &Option<String>| {
        let mut gets = ops.iter().zip(&roles).filter(|(op, r)| op.kind == Kind::Get && **r == Role::Required);
        gets.any(|(get, _)| get.value == *value)
    };
    let shown = |op: &Op, role: &Role| match role {
        Role::Required => true,
        Role::Optional => read(&op.value),
        Role::Dropped => false,
    };
    let mut out: Vec<Op> =
        ops.iter().zip(&roles).filter(|(op, role)| shown(op, role)).map(|(op, _)| (*op).clone()).collect();
    out.sort_by_key(|op| (op.call, op.ret));
    out
}

impl WindowSearch<'_> {
    fn is_violation(&self, roles: &[Role], any_start: bool) -> bool {
        decide(&build_problem(self.ops, roles, any_start), self.max_steps) == Verdict::Violation
    }

    /// Returns the roles for the history as observed up to time `end`. An operation in flight at `end` may or may not
    /// have taken effect.
    fn roles_until(&self, end: u64) -> Vec<Role> {
        let role = |op: &&Op| match Role::of(op) {
            _ if op.call > end => Role::Dropped,
            Role::Required if op.ret.is_none_or(|ret| ret > end) => relaxed_role(op),
            role => role,
        };
        self.ops.iter().map(role).collect()
    }

    /// Returns the roles for the shortest non-linearizable prefix. Every prefix of a linearizable history is
    /// linearizable, so binary search applies.
    fn shortest_prefix(&self) -> Vec<Role> {
        let mut ends: Vec<u64> = self.ops.iter().filter_map(|op| op.ret).collect();
        ends.sort_unstable();
        let at = ends.partition_point(|&end| !self.is_violation(&self.roles_until(end), false));
        ends.get(at).map_or_else(|| self.ops.iter().map(|op| Role::of(op)).collect(), |&end| self.roles_until(end))
    }

    /// Removes the longest prefix without which the rest is still a violation for any initial value. Returns whether
    /// `roles` was trimmed, in which case later searches must allow any initial value.
    fn trim_start(&self, roles: &mut Vec<Role>) -> bool {
        let mut starts: Vec<u64> = self.ops.iter().filter_map(|op| op.ret).collect();
        starts.sort_unstable();
        let since = |start: u64| -> Vec<Role> {
            let kept = |op: &Op| op.ret.is_none_or(|ret| ret >= start);
            let first = self.ops.iter().filter(|op| kept(op)).map(|op| op.call).min().unwrap_or(start);
            let role = |(op, role): (&&Op, &Role)| match role {
                Role::Required if kept(op) => Role::Required,
                Role::Required if op.ret.is_some_and(|ret| ret < first) => Role::Dropped,
                Role::Required => relaxed_role(op),
                role => *role,
            };
            self.ops.iter().zip(roles.iter()).map(role).collect()
        };
        let at = starts.partition_point(|&start| self.is_violation(&since(start), true));
        let Some(&start) = at.checked_sub(1).and_then(|at| starts.get(at)) else { return false };
        let shorter = since(start);
        let holds = self.is_violation(&shorter, true);
        if holds {
            *roles = shorter;
        }
        holds
    }

    /// Relaxes the required operations one at a time, reads first, and keeps each change that preserves the violation.
    fn minimize(&self, roles: &mut [Role], any_start: bool) {
        let mut required: Vec<usize> = (0..roles.len()).filter(|&i| roles[i] == Role::Required).collect();
        required.sort_by_key(|&i| self.ops[i].kind != Kind::Get);
        if required.len() > MINIMIZE_OPS_MAX {
            return;
        }
        for i in required {
            roles[i] = relaxed_role(self.ops[i]);
            if !self.is_violation(roles, any_start) {
                roles[i] = Role::Required;
            }
        }
    }
}

/// Returns the role of an operation that is no longer required: a read is dropped, and a write becomes optional.
fn relaxed_role(op: &Op) -> Role {
    if op.kind == Kind::Get { Role::Dropped } else { Role::Optional }
}
