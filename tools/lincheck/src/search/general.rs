//! The search for a key with compare-and-sets or increments.
//!
//! Versions are part of the state, because a condition can name one, and they must rise from write to write. If the
//! history does not give the version of a write, the search chooses one: a version that other operations name, or an
//! unnamed one just above the highest so far. Five rules prune the search:
//!
//! 1. An available get or mismatch that agrees with the state is linearized at once, because it changes nothing.
//! 2. A write must not pass a version that a remaining required operation names, because versions never return.
//! 3. Optional writes with equal actions are interchangeable, so the earliest is used.
//! 4. A put or delete never directly follows an optional write, because leaving that write out has the same effect.
//! 5. A state is skipped if it was visited before with a subset of the optional writes used.

use super::Verdict;
use super::model::{Action, State, Value};
use super::timeline::Timeline;
use crate::check::Role;
use crate::finding::Finding;
use crate::history::Op;
use std::collections::{BTreeMap, BTreeSet, HashMap};

/// The number of linearized operations that a finding shows.
const CONTEXT_OPS: usize = 4;

/// Checks the operations of `key` in at most `max_steps` steps.
pub(crate) fn check(key: &str, ops: &[&Op], max_steps: u64) -> Option<Finding> {
    let mut search = Search::new(ops);
    match search.run(max_steps) {
        Verdict::Linearizable => None,
        Verdict::Undecided => Some(Finding::Undecided { key: key.to_owned(), operations: ops.len() }),
        Verdict::Violation => {
            let DeadEnd { ordered, blocked, .. } = search.deepest;
            let [ordered, blocked] = [ordered, blocked].map(|ops| ops.into_iter().cloned().collect());
            Some(Finding::DeadEnd { key: key.to_owned(), ordered, blocked })
        }
    }
}

#[derive(Clone, Copy)]
enum Move {
    /// Linearize this required operation.
    Required(usize),
    /// Linearize the next unused write of this group.
    Optional(usize),
}

/// Optional writes with equal actions.
struct Group<'h> {
    action: Action<'h>,
    /// The writes, in the order of their calls.
    ops: Vec<&'h Op>,
}

/// A choice point: the length of the trail to backtrack to, and the untried moves with the states that they lead to.
struct Frame<'h> {
    trail_len: usize,
    moves: std::vec::IntoIter<(Move, State<'h>)>,
}

/// The point at which the longest valid order ends.
struct DeadEnd<'h> {
    remaining: usize,
    ordered: Vec<&'h Op>,
    blocked: Vec<&'h Op>,
}

/// The number of linearized writes of each group that has any.
type Used = BTreeMap<usize, usize>;
/// The state of the key, with the result of [`Timeline::linearized`].
type Position<'h> = (State<'h>, usize, Box<[u64]>);

struct Search<'h> {
    required: Vec<(Action<'h>, &'h Op)>,
    timeline: Timeline,
    groups: Vec<Group<'h>>,
    used: Used,
    /// The lowest version that each remaining required operation names, with the operation's index.
    named: BTreeSet<(u64, usize)>,
    /// The versions that operations observe or expect, and that no required write has.
    unclaimed: BTreeSet<u64>,
    /// Undo log for backtracking.
    trail: Vec<(Move, &'h Op)>,
    visited: HashMap<Position<'h>, Vec<Used>>,
    deepest: DeadEnd<'h>,
}

fn lowest_version(action: &Action<'_>) -> Option<u64> {
    action.version_before().or(action.version)
}

impl<'h> Search<'h> {
    fn new(ops: &[&'h Op]) -> Search<'h> {
        let mut ops = ops.to_vec();
        ops.sort_by_key(|op| op.call);
        let mut required = Vec::new();
        let mut groups = BTreeMap::<Action<'h>, Vec<&Op>>::new();
        for op in ops {
            match Role::of(op) {
                Role::Required => required.push((Action::of(op), op)),
                Role::Optional => groups.entry(Action::of(op)).or_default().push(op),
                Role::Dropped => {}
            }
        }
        let actions = || required.iter().map(|(action, _)| action);
        let mut unclaimed: BTreeSet<u64> = actions().filter_map(Action::version_before).collect();
        unclaimed.extend(groups.keys().filter_map(Action::version_before));
        for version in actions().filter_map(|action| action.change.and(action.version)) {
            unclaimed.remove(&version);
        }
        Search {
            timeline: Timeline::new(required.iter().map(|(_, op)| (op.call, op.ret.unwrap_or(u64::MAX)))),
            groups: groups.into_iter().map(|(action, ops)| Group { action, ops }).collect(),
            used: Used::new(),
            named: actions().enumerate().filter_map(|(i, action)| Some((lowest_version(action)?, i))).collect(),
            unclaimed,
            trail: Vec::new(),
            visited: HashMap::new(),
            deepest: DeadEnd { remaining: usize::MAX, ordered: Vec::new(), blocked: Vec::new() },
            required,
        }
    }

    fn run(&mut self, max_steps: u64) -> Verdict {
        let mut stack = Vec::new();
        let mut state = State::default();
        for _ in 0..max_steps {
            self.take_matching_reads(state);
            if self.timeline.remaining() == 0 {
                return Verdict::Linearizable;
            }
            if self.mark_visited(state) {
                self.note_depth();
                stack.push(Frame { trail_len: self.trail.len(), moves: self.moves(state).into_iter() });
            }
            // Take the next untried move of the deepest choice point, backtracking past exhausted ones.
            state = loop {
                let Some(frame) = stack.last_mut() else { return Verdict::Violation };
                if let Some((chosen, after)) = frame.moves.next() {
                    self.undo(frame.trail_len);
                    self.linearize(chosen);
                    break after;
                }
                stack.pop();
            };
        }
        Verdict::Undecided
    }

    /// Linearizes every available get and mismatch that agrees with `state` (rule 1).
    fn take_matching_reads(&mut self, state: State<'h>) {
        loop {
            let matches = |action: &Action<'h>| action.change.is_none() && action.value_after(state).is_some();
            let Some(i) = self.timeline.available().find(|&i| matches(&self.required[i].0)) else { return };
            self.linearize(Move::Required(i));
        }
    }

    /// Returns the possible writes in `state`: the required ones by their return times, and then the optional ones.
    fn moves(&self, state: State<'h>) -> Vec<(Move, State<'h>)> {
        let mut available: Vec<usize> = self.timeline.available().collect();
        available.sort_by_key(|&i| self.required[i].1.ret);
        let required = available.into_iter().map(|i| (Move::Required(i), &self.required[i].0));
        let frontier = self.timeline.frontier();
        let optional = self.groups.iter().enumerate();
        let optional = optional.filter(|(g, _)| self.next_of_group(*g).is_some_and(|op| op.call <= frontier));
        let follows_optional = matches!(self.trail.last(), Some((Move::Optional(_), _)));
        let mut moves = Vec::new();
        for (chosen, action) in required.chain(optional.map(|(g, group)| (Move::Optional(g), &group.action))) {
            if action.change.is_none() || (follows_optional && action.is_blind()) {
                continue; // rule 4
            }
            let Some(value) = action.value_after(state) else { continue };
            let after = |version: Option<u64>| State {
                value,
                version: version.filter(|_| value != Value::Absent),
                highest: version.unwrap_or(state.highest),
            };
            // Rule 2.
            let mut others = self.named.iter().filter(|(_, i)| !matches!(chosen, Move::Required(own) if own == *i));
            let limit = others.next().map_or(u64::MAX, |(version, _)| *version);
            if limit <= state.highest {
                continue;
            }
            let allowed = state.highest + 1..=limit;
            if let Some(version) = action.version {
                moves.extend(allowed.contains(&version).then(|| (chosen, after(Some(version)))));
                continue;
            }
            let unclaimed = self.unclaimed.range(allowed).filter(|_| value != Value::Absent);
            moves.extend(unclaimed.map(|version| (chosen, after(Some(*version)))));
            moves.push((chosen, after(None)));
        }
        moves
    }

    /// Returns the earliest unused write of group `g` (rule 3).
    fn next_of_group(&self, g: usize) -> Option<&'h Op> {
        self.groups[g].ops.get(self.used.get(&g).copied().unwrap_or(0)).copied()
    }

    fn linearize(&mut self, chosen: Move) {
        match chosen {
            Move::Required(i) => {
                let (action, op) = self.required[i];
                self.timeline.remove(i);
                if let Some(version) = lowest_version(&action) {
                    self.named.remove(&(version, i));
                }
                self.trail.push((chosen, op));
            }
            Move::Optional(g) => {
                let used = self.used.entry(g).or_default();
                self.trail.push((chosen, self.groups[g].ops[*used]));
                *used += 1;
            }
        }
    }

    fn undo(&mut self, trail_len: usize) {
        for (chosen, _) in self.trail.drain(trail_len..).rev() {
            match chosen {
                Move::Required(i) => {
                    self.timeline.restore(i);
                    self.named.extend(lowest_version(&self.required[i].0).map(|version| (version, i)));
                }
                Move::Optional(g) => {
                    let left = self.used.remove(&g).filter(|&used| used > 1);
                    self.used.extend(left.map(|used| (g, used - 1)));
                }
            }
        }
    }

    /// Memoizes the current state, and returns whether it has to be searched (rule 5).
    fn mark_visited(&mut self, state: State<'h>) -> bool {
        let is_subset = |a: &Used, b: &Used| a.iter().all(|(g, count)| b.get(g).is_some_and(|other| count <= other));
        let (first, words) = self.timeline.linearized();
        let earlier = self.visited.entry((state, first, words.into())).or_default();
        if earlier.iter().any(|used| is_subset(used, &self.used)) {
            return false;
        }
        earlier.retain(|used| !is_subset(&self.used, used));
        earlier.push(self.used.clone());
        true
    }

    /// Remembers the current point if no earlier order had as many required operations.
    fn note_depth(&mut self) {
        if self.timeline.remaining() >= self.deepest.remaining {
            return;
        }
        // The operation with the lowest version can block all writes long before it is available (rule 2).
        let blocked: BTreeSet<usize> = self.timeline.available().chain(self.named.first().map(|(_, i)| *i)).collect();
        self.deepest = DeadEnd {
            remaining: self.timeline.remaining(),
            ordered: self.trail[self.trail.len().saturating_sub(CONTEXT_OPS)..].iter().map(|(_, op)| *op).collect(),
            blocked: blocked.into_iter().map(|i| self.required[i].1).collect(),
        };
    }
}
