//! The laws of the merge, on objects that random histories of three replicas produce.

use proptest::prelude::*;
use proptest::test_runner::{Config, TestRunner};
use ringkv_core::eventual::Precedence;
use ringkv_core::eventual::{apply, merge};
use ringkv_wire::eventual::Resolve;
use ringkv_wire::eventual::clock::{Actor, Dot, VersionVector};
use ringkv_wire::eventual::context::Context;
use ringkv_wire::eventual::object::Object;
use ringkv_wire::eventual::request::{Attempt, Update};
use ringkv_wire::ids::{ClusterId, KeyspaceId};
use std::collections::BTreeSet;

type Merge = fn(&Object, &Object) -> Object;
/// A replica, a second replica, and a choice of the action.
type Event = (usize, usize, u8);

fn real_merge(local: &Object, incoming: &Object) -> Object {
    merge(Some(local), incoming, &VersionVector::EMPTY).0.expect("an object stays")
}

/// The canary: it keeps incoming items that the local clock covers.
fn merge_ignoring_local_clock(local: &Object, incoming: &Object) -> Object {
    let mut merged = real_merge(local, incoming);
    merged.items.extend(incoming.items.iter().cloned());
    merged.items.sort();
    merged.items.dedup();
    merged
}

/// A replica's object, beside explicit sets of the writes that it knows and of those that they have replaced.
#[derive(Clone, Debug)]
struct State {
    object: Object,
    added: BTreeSet<Dot>,
    replaced: BTreeSet<Dot>,
    /// The cancelled attempts. The ID of an attempt is the counter of its dot.
    cancelled: BTreeSet<u64>,
}

impl State {
    fn live(&self) -> BTreeSet<Dot> {
        self.added.difference(&self.replaced).filter(|dot| !self.cancelled.contains(&dot.counter)).copied().collect()
    }

    /// Writes with the context of a read from `reader`.
    fn write(&mut self, reader: &State, dot: Dot, choice: u8) {
        let context = Context::new(ClusterId([1; 16]), KeyspaceId(1), b"key", reader.object.clock.clone());
        let value = bytes::Bytes::from(vec![choice % 3]);
        let adds = !choice.is_multiple_of(4);
        let with_value = |state: &State| -> BTreeSet<Dot> {
            state.object.items.iter().filter(|item| item.value.as_ref() == Some(&value)).map(|item| item.dot).collect()
        };
        let (update, replaced, adds) = match self.object.resolve {
            Resolve::Siblings => (Update::Replace(adds.then(|| value.clone()), context), reader.added.clone(), adds),
            Resolve::Lww => (Update::Assign(adds.then(|| value.clone())), self.live(), true),
            Resolve::Set if adds => (Update::Add(value.clone()), with_value(self), true),
            Resolve::Set => (Update::Remove(value.clone(), context), &with_value(self) & &reader.added, false),
            Resolve::Counter => {
                let own = self.live().into_iter().filter(|own| own.actor == dot.actor).collect();
                (Update::Increment(choice.into()), own, true)
            }
        };
        let may_cancel = choice > 200 && self.object.resolve != Resolve::Counter;
        let cancels = Vec::from_iter(may_cancel.then_some(1 + u64::from(choice) % (dot.counter + 3)));
        let attempt = Attempt { id: dot.counter, cancels, stamp: None };
        let precedence = Precedence { timestamp: choice.into(), ..Precedence::default() };
        let Ok(object) = apply(&self.object, (&update, &attempt), dot, precedence, &VersionVector::EMPTY) else {
            return;
        };
        self.object = object;
        self.cancelled.extend(attempt.cancels);
        self.added.extend(replaced.iter().copied().chain(adds.then_some(dot)));
        self.replaced.extend(replaced);
    }
}

/// Runs a history, and checks the laws on every three of its states.
fn check(merge: Merge, resolve: Resolve, events: &[Event]) -> Result<(), TestCaseError> {
    let empty = State {
        object: Object::new(resolve),
        added: BTreeSet::new(),
        replaced: BTreeSet::new(),
        cancelled: BTreeSet::new(),
    };
    let mut replicas = [empty.clone(), empty.clone(), empty];
    let mut objects = Vec::new();
    for (counter, &(at, other, choice)) in (1..).zip(events) {
        let other = replicas[other].clone();
        let state = &mut replicas[at];
        if choice < 100 {
            state.object = merge(&state.object, &other.object);
            state.added.extend(other.added);
            state.replaced.extend(other.replaced);
            state.cancelled.extend(other.cancelled);
        } else {
            state.write(&other, Dot { actor: Actor(at as u64), counter }, choice);
        }
        prop_assert_eq!(state.object.items.iter().map(|item| item.dot).collect::<BTreeSet<_>>(), state.live());
        prop_assert_eq!(&Object::decode(state.object.to_bytes()).expect("a valid object"), &state.object);
        objects.push(state.object.clone());
    }
    for (a, b) in objects.iter().flat_map(|a| objects.iter().map(move |b| (a, b))) {
        let c = &objects[(a.items.len() + 7 * b.items.len()) % objects.len()];
        prop_assert_eq!(&merge(a, a), a);
        prop_assert_eq!(merge(a, b), merge(b, a));
        prop_assert_eq!(merge(&merge(a, b), c), merge(a, &merge(b, c)));
    }
    Ok(())
}

fn holds_for(merge: Merge, resolve: Resolve) -> Result<(), String> {
    let mut runner = TestRunner::new(Config { cases: 200, failure_persistence: None, ..Config::default() });
    let histories = prop::collection::vec((0..3usize, 0..3usize, any::<u8>()), 1..30);
    runner.run(&histories, |events| check(merge, resolve, &events)).map_err(|error| error.to_string())
}

#[test]
fn merge_keeps_exactly_the_unreplaced_writes_and_is_commutative_associative_and_idempotent() {
    Resolve::ALL.into_iter().for_each(|resolve| holds_for(real_merge, resolve).unwrap());
}

#[test]
fn canary_merge_that_ignores_the_local_clock_is_caught() {
    assert!(Resolve::ALL.into_iter().all(|resolve| holds_for(merge_ignoring_local_clock, resolve).is_err()));
}
