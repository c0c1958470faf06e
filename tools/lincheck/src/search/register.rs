//! The search for a register: a key with only puts, deletes and gets. Its state is the register's value.
//!
//! Four rules for registers prune the search:
//!
//! 1. An available read of the current value is linearized at once, because doing so cannot invalidate another
//!    operation.
//! 2. An optional write matters only if a read of its value directly follows it, so the two are linearized together.
//!    Optional writes of the same value are interchangeable, so the earliest is used.
//! 3. A required write whose value has no remaining reads is linearized just before another write, or on its own.
//! 4. A value that has remaining reads and no remaining writes must not be overwritten.

use super::Verdict;
use super::timeline::Timeline;
use std::collections::HashSet;

/// Index of a distinct value within one problem. 0 means absent.
pub(crate) type ValueId = u32;
pub(crate) const ABSENT: ValueId = 0;

#[derive(Clone, Copy, Debug)]
pub(crate) enum Action {
    Write(ValueId),
    Read(ValueId),
}

/// An operation that must appear in the linearization.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RequiredOp {
    pub call: u64,
    pub ret: u64,
    pub action: Action,
    /// Search heuristic: lower priorities are tried first. It is the version if recorded, and otherwise the return
    /// time.
    pub priority: u64,
}

/// The history of one register.
pub(crate) struct Problem {
    pub required: Vec<RequiredOp>,
    /// Optional writes, as (value, call time).
    pub optional: Vec<(ValueId, u64)>,
    /// Exclusive upper bound of the value IDs.
    pub value_count: usize,
    /// Whether the register may start with any value, instead of absent.
    pub any_initial_value: bool,
}

/// Decides whether `problem` is linearizable, in at most `max_steps` steps.
pub(crate) fn decide(problem: &Problem, max_steps: u64) -> Verdict {
    Search::new(problem).run(max_steps)
}

#[derive(Clone, Copy)]
enum Move {
    /// Linearize this required write.
    Write(usize),
    /// Linearize an optional write, followed by this read of its value.
    Optional(usize),
    /// Linearize only the writes whose values have no remaining reads.
    Unread,
    /// Assume that the register started with this value.
    Assume(ValueId),
}

enum UndoEntry {
    Linearized(usize),
    Optional(ValueId),
}

/// A choice point: the state to backtrack to, and the moves to try from it.
struct Frame {
    trail_len: usize,
    state: ValueId,
    moves: Vec<Move>,
    next: usize,
}

struct Search<'p> {
    problem: &'p Problem,
    timeline: Timeline,
    /// Number of remaining reads of each value.
    readers: Vec<u32>,
    /// Number of remaining writes of each value, including optional writes.
    writers: Vec<u32>,
    /// For each value: the call times of its optional writes in ascending order, and the number already used.
    optional: Vec<(Vec<u64>, usize)>,
    /// Undo log for backtracking.
    trail: Vec<UndoEntry>,
    visited: HashSet<Box<[u64]>>,
}

impl<'p> Search<'p> {
    fn new(problem: &'p Problem) -> Search<'p> {
        let timeline = Timeline::new(problem.required.iter().map(|op| (op.call, op.ret)));
        // The 2 extra slots are for `unread_value` and `any_value`.
        let mut readers = vec![0; problem.value_count + 2];
        let mut writers = vec![0; problem.value_count + 2];
        for item in &problem.required {
            match item.action {
                Action::Write(v) => writers[v as usize] += 1,
                Action::Read(v) => readers[v as usize] += 1,
            }
        }
        let mut optional = vec![(Vec::new(), 0); problem.value_count];
        for &(v, call) in problem.optional.iter().filter(|(v, _)| readers[*v as usize] > 0) {
            writers[v as usize] += 1;
            optional[v as usize].0.push(call);
        }
        optional.iter_mut().for_each(|(calls, _)| calls.sort_unstable());
        let trail = Vec::new();
        let visited = HashSet::new();
        Search { problem, timeline, readers, writers, optional, trail, visited }
    }

    /// Returns the pseudo-value that stands for all values without remaining reads.
    fn unread_value(&self) -> ValueId {
        self.problem.value_count as ValueId
    }
    /// Returns the pseudo-value that stands for an unknown initial value.
    fn any_value(&self) -> ValueId {
        self.problem.value_count as ValueId + 1
    }

    fn run(mut self, max_steps: u64) -> Verdict {
        let mut stack: Vec<Frame> = Vec::new();
        let mut state = if self.problem.any_initial_value { self.any_value() } else { ABSENT };
        for _ in 0..max_steps {
            self.take_matching_reads(state);
            if self.timeline.remaining() == 0 {
                return Verdict::Linearizable;
            }
            if self.mark_visited(state) {
                let moves = self.moves(state);
                stack.push(Frame { trail_len: self.trail.len(), state, moves, next: 0 });
            }
            // Take the next untried move of the deepest choice point, backtracking past exhausted ones.
            state = loop {
                let Some(frame) = stack.last_mut() else { return Verdict::Violation };
                self.undo(frame.trail_len);
                let Some(&chosen) = frame.moves.get(frame.next) else {
                    stack.pop();
                    continue;
                };
                frame.next += 1;
                if let Some(state) = self.apply_move(chosen, frame.state) {
                    break state;
                }
            };
        }
        Verdict::Undecided
    }

    /// Linearizes every available read of the value `state` (rule 1).
    fn take_matching_reads(&mut self, state: ValueId) {
        self.take_all(|_, action| matches!(action, Action::Read(v) if v == state));
    }

    fn take_all(&mut self, wanted: impl Fn(&Self, Action) -> bool) {
        loop {
            let found = self.timeline.available().find(|&i| wanted(self, self.problem.required[i].action));
            let Some(i) = found else { return };
            self.linearize(i);
        }
    }

    /// Returns the possible moves from `state`, in priority order.
    fn moves(&self, state: ValueId) -> Vec<Move> {
        let frontier = self.timeline.frontier();
        let mut moves: Vec<(u64, Move)> = Vec::new();
        let mut tried: Vec<ValueId> = Vec::new();
        let mut unread: Option<u64> = None;
        for i in self.timeline.available() {
            let item = &self.problem.required[i];
            match item.action {
                Action::Write(v) if self.readers[v as usize] > 0 => moves.push((item.priority, Move::Write(i))),
                Action::Write(_) => unread = Some(unread.unwrap_or(u64::MAX).min(item.priority)),
                Action::Read(v) if !tried.contains(&v) => {
                    tried.push(v);
                    let (calls, used) = &self.optional[v as usize];
                    if calls.get(*used).is_some_and(|&call| call <= frontier) {
                        moves.push((item.priority, Move::Optional(i)));
                    }
                    if state == self.any_value() {
                        moves.push((0, Move::Assume(v)));
                    }
                }
                Action::Read(_) => {}
            }
        }
        moves.extend(unread.map(|priority| (priority, Move::Unread)));
        moves.sort_by_key(|m| m.0);
        moves.into_iter().map(|m| m.1).collect()
    }

    /// Applies a move and returns the register's new value, or `None` if the move is a dead end.
    fn apply_move(&mut self, chosen: Move, from: ValueId) -> Option<ValueId> {
        let to = match chosen {
            Move::Assume(v) => return Some(v),
            Move::Unread => self.unread_value(),
            Move::Write(i) | Move::Optional(i) => match self.problem.required[i].action {
                Action::Write(v) | Action::Read(v) => v,
            },
        };
        let overwritten = self.readers[from as usize] > 0 && self.writers[from as usize] == 0;
        if to != from && overwritten {
            return None; // rule 4
        }
        self.take_unread_writes();
        match chosen {
            Move::Write(i) => self.linearize(i),
            Move::Optional(i) => {
                self.optional[to as usize].1 += 1;
                self.writers[to as usize] -= 1;
                self.trail.push(UndoEntry::Optional(to));
                self.linearize(i);
            }
            Move::Unread | Move::Assume(_) => {}
        }
        Some(to)
    }

    /// Linearizes every available write whose value has no remaining reads (rule 3).
    fn take_unread_writes(&mut self) {
        self.take_all(|s, action| matches!(action, Action::Write(v) if s.readers[v as usize] == 0));
    }

    fn linearize(&mut self, i: usize) {
        self.timeline.remove(i);
        *self.counter(i) -= 1;
        self.trail.push(UndoEntry::Linearized(i));
    }

    fn counter(&mut self, i: usize) -> &mut u32 {
        match self.problem.required[i].action {
            Action::Write(v) => &mut self.writers[v as usize],
            Action::Read(v) => &mut self.readers[v as usize],
        }
    }

    fn undo(&mut self, trail_len: usize) {
        while self.trail.len() > trail_len {
            match self.trail.pop() {
                Some(UndoEntry::Linearized(i)) => {
                    self.timeline.restore(i);
                    *self.counter(i) += 1;
                }
                Some(UndoEntry::Optional(v)) => {
                    self.optional[v as usize].1 -= 1;
                    self.writers[v as usize] += 1;
                }
                None => return,
            }
        }
    }

    /// Memoizes the current state, and returns whether it is new.
    ///
    /// The key consists of the register's value, the linearized operations, and the counts of used optional writes.
    fn mark_visited(&mut self, state: ValueId) -> bool {
        let (first, words) = self.timeline.linearized();
        let mut key = Vec::with_capacity(words.len() + 4);
        key.push(u64::from(state) << 32 | first as u64);
        key.extend_from_slice(words);
        key.push(u64::MAX);
        let used = self.optional.iter().enumerate().filter(|(_, (_, used))| *used > 0);
        key.extend(used.map(|(v, (_, used))| (v as u64) << 32 | *used as u64));
        self.visited.insert(key.into())
    }
}
