//! Canaries for the checker: mutations that make a valid history invalid by falsifying a result or an event.
//!
//! A checker that accepts a mutated history has a bug.

use crate::history::{Expect, Kind, Op, Outcome};
use crate::lists::{Step, Transaction};
use std::collections::BTreeMap;

/// A way to falsify a history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mutation {
    /// A get returns a value that had been overwritten before its call.
    Stale,
    /// A get finds no value after an acknowledged write, and no delete can explain that.
    Lost,
    /// A get returns a value that was never written.
    Phantom,
    /// Two non-overlapping writes report the same version.
    SharedVersion,
    /// Two compare-and-sets succeed with the same expected version.
    LostUpdate,
    /// An increment returns the same sum as an earlier one, although the counter only rises.
    LostIncrement,
    /// A lock has two holders: a key is created twice, and its removals in between are gone.
    TwoHolders,
    /// A lock's fencing token falls: two creations of a key swap their versions.
    FallingToken,
    /// A watcher misses the event of an acknowledged write.
    MissingEvent,
    /// A watcher receives an event twice.
    RepeatedEvent,
    /// A watcher receives two events of a key in the wrong order.
    SwappedEvents,
    /// A watcher receives an event for a write that was definitely not applied.
    UnappliedEvent,
}

/// Replacements of operations, by their indexes in the history. `None` removes the operation, and the index after the
/// last adds one.
type Edits = Vec<(usize, Option<Op>)>;
/// An operation with its index in the history.
type Indexed<'h> = (usize, &'h Op);

impl Mutation {
    /// All mutations.
    pub const ALL: [Mutation; 12] = [
        Mutation::Stale,
        Mutation::Lost,
        Mutation::Phantom,
        Mutation::SharedVersion,
        Mutation::LostUpdate,
        Mutation::LostIncrement,
        Mutation::TwoHolders,
        Mutation::FallingToken,
        Mutation::MissingEvent,
        Mutation::RepeatedEvent,
        Mutation::SwappedEvents,
        Mutation::UnappliedEvent,
    ];

    /// Returns a copy of `history` with this mutation applied, or `None` if no operation is suitable.
    ///
    /// A mutation of the clients' results also removes all events, so that only the check of the results can reject it.
    pub fn apply(self, history: &[Op]) -> Option<Vec<Op>> {
        use Mutation::{MissingEvent, RepeatedEvent, SwappedEvents, UnappliedEvent};
        let keeps_events = matches!(self, MissingEvent | RepeatedEvent | SwappedEvents | UnappliedEvent);
        let mut keys: BTreeMap<&str, Vec<Indexed<'_>>> = BTreeMap::new();
        for (at, op) in history.iter().enumerate() {
            keys.entry(&op.key).or_default().push((at, op));
        }
        let edits = keys.values().find_map(|ops| {
            ops.iter().filter(|(_, op)| op.outcome == Outcome::Ok).find_map(|&op| {
                if keeps_events { self.edit_event(op, ops, history.len()) } else { self.edit_result(op, ops) }
            })
        })?;
        let mut mutated: Vec<Option<Op>> = history.iter().cloned().map(Some).chain([None]).collect();
        for (at, op) in edits {
            *mutated.get_mut(at)? = op;
        }
        Some(mutated.into_iter().flatten().filter(|op| keeps_events || op.kind != Kind::Event).collect())
    }

    /// Falsifies the result of `op` if it is suitable. `ops` are all operations of its key.
    fn edit_result(self, (at, op): Indexed<'_>, ops: &[Indexed<'_>]) -> Option<Edits> {
        let all = || ops.iter().map(|(_, op)| *op);
        let last_before = |time: u64, wanted: &dyn Fn(&Op) -> bool| {
            let before = ops.iter().filter(|(_, op)| op.outcome == Outcome::Ok && op.ret.is_some_and(|ret| ret < time));
            before.filter(|(_, op)| wanted(op)).max_by_key(|(_, op)| op.call).copied()
        };
        let sets = |op: &Op| op.is_write() && op.value.is_some();
        let removes = |op: &Op| op.is_write() && op.kind != Kind::Increment && op.value.is_none();
        let creates = |op: &Op| sets(op) && op.expect == Some(Expect::Absent) && op.version().is_some();
        let by_version = |op: &Op| matches!(op.expect, Some(Expect::Version(_)));
        let is_found = op.kind == Kind::Get && op.value.is_some();
        let mut edited = op.clone();
        match self {
            Mutation::Stale if is_found => {
                let (_, older) = last_before(last_before(op.call, &sets)?.1.call, &sets)?;
                // If the older value may have been written again, reading it could be valid.
                let once = all().filter(|write| write.may_write(&older.value)).count() == 1;
                (edited.value, edited.version) = once.then(|| (older.value.clone(), older.version))?;
            }
            Mutation::Lost if is_found => {
                let (_, write) = last_before(op.call, &sets)?;
                // Every delete that may have taken effect must end before the write or start after the get.
                let disjoint = |delete: &Op| delete.precedes(write) || op.precedes(delete);
                (edited.value, edited.version) =
                    all().filter(|op| removes(op)).all(disjoint).then_some((None, None))?;
            }
            Mutation::Phantom if is_found => (edited.value, edited.version) = (Some("never written".to_owned()), None),
            Mutation::SharedVersion if sets(op) && op.version().is_some() => {
                edited.version = Some(last_before(op.call, &sets)?.1.version()?);
            }
            Mutation::LostUpdate if by_version(op) => {
                edited.expect.clone_from(&last_before(op.call, &by_version)?.1.expect)
            }
            Mutation::LostIncrement if op.kind == Kind::Increment => {
                let only_rises = all().filter(|op| op.is_write()).all(|write| write.delta > Some(0));
                edited.value = last_before(op.call, &sets).filter(|_| only_rises)?.1.value.clone();
            }
            Mutation::TwoHolders if creates(op) => {
                last_before(op.call, &creates)?;
                let removals = ops.iter().filter(|(_, other)| removes(other) && !op.precedes(other));
                return Some(removals.map(|(at, _)| (*at, None)).collect());
            }
            Mutation::FallingToken if creates(op) => {
                let (earlier_at, earlier) = last_before(op.call, &creates)?;
                edited.version = earlier.version;
                return Some(vec![
                    (at, Some(edited)),
                    (earlier_at, Some(Op { version: op.version, ..earlier.clone() })),
                ]);
            }
            _ => return None,
        }
        Some(vec![(at, Some(edited))])
    }

    /// Falsifies `event` if it is suitable. `ops` are all operations of its key, and `end` is the history's length.
    fn edit_event(self, (at, event): Indexed<'_>, ops: &[Indexed<'_>], end: usize) -> Option<Edits> {
        if event.kind != Kind::Event {
            return None;
        }
        let is_acknowledged = |op: &Op| op.is_write() && op.outcome == Outcome::Ok && op.version == event.version;
        let &(write_at, write) = ops.iter().find(|(_, op)| is_acknowledged(op))?;
        // The watcher needs a second event, or it would leave the history with the first.
        let is_other = |op: &Op| op.kind == Kind::Event && op.client == event.client && op.call != event.call;
        let &(other_at, other) = ops.iter().find(|(_, op)| is_other(op))?;
        let at_time_of = |op: &Op, time: &Op| Some(Op { call: time.call, ret: time.ret, ..op.clone() });
        match self {
            Mutation::MissingEvent => Some(vec![(at, None)]),
            Mutation::RepeatedEvent => Some(vec![(end, Some(event.clone()))]),
            Mutation::SwappedEvents => Some(vec![(at, at_time_of(other, event)), (other_at, at_time_of(event, other))]),
            Mutation::UnappliedEvent => {
                // The history must stay linearizable, so nothing may depend on the write or take its place.
                let is_independent = |op: &Op| match op.kind {
                    Kind::Cas | Kind::Increment => false,
                    _ => op.kind == Kind::Event || std::ptr::eq(op, write) || op.value != write.value,
                };
                let is_suitable = write.kind == Kind::Put && ops.iter().all(|(_, op)| is_independent(op));
                is_suitable
                    .then(|| vec![(write_at, Some(Op { outcome: Outcome::Failed, version: None, ..write.clone() }))])
            }
            _ => None,
        }
    }
}

/// Returns a copy of a valid `history` in which one read lacks an append that had returned before its call, or `None`
/// if no read is suitable. [`check_lists`](crate::check_lists) must reject the copy.
pub fn with_stale_list(history: &[Transaction]) -> Option<Vec<Transaction>> {
    let mut copy = history.to_vec();
    let mut returns = std::collections::HashMap::new();
    for it in history.iter().filter(|it| it.outcome == Outcome::Ok) {
        for step in &it.steps {
            if let Step::Append { key, value } = step {
                returns.extend(it.ret.map(|ret| ((key.as_str(), *value), ret)));
            }
        }
    }
    copy.iter_mut().rev().filter(|it| it.outcome == Outcome::Ok).find_map(|Transaction { steps, call, .. }| {
        steps.iter_mut().find_map(|step| {
            let Step::Read { key, list } = step else { return None };
            let has_returned = *returns.get(&(key.as_str(), *list.last()?))? < *call;
            list.pop_if(|_| has_returned)
        })
    })?;
    Some(copy)
}
