//! Randomized tests: histories of a correct store are accepted, their mutations are rejected, and the searches agree
//! with brute force.

use lincheck::{Expect, Finding, Kind, Mutation, Op, Outcome};
use std::collections::{BTreeSet, HashMap};

const REGISTER: &[Kind] = &[Kind::Put, Kind::Get, Kind::Get, Kind::Delete];
const CONDITIONAL: &[Kind] = &[Kind::Cas, Kind::Cas, Kind::Get];
const COUNTER: &[Kind] = &[Kind::Increment, Kind::Increment, Kind::Get];
const EVERYTHING: &[Kind] = &[Kind::Put, Kind::Get, Kind::Get, Kind::Delete, Kind::Cas, Kind::Cas, Kind::Increment];

/// A linear congruential generator, which avoids a dependency on `rand`.
struct TestRng(u64);

impl TestRng {
    fn below(&mut self, n: u64) -> u64 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) % n
    }

    fn pick<T: Clone>(&mut self, items: &[T]) -> T {
        items[self.below(items.len() as u64) as usize].clone()
    }
}

/// The value and version of a key.
type Stored = Option<(String, u64)>;

fn holds(expect: &Expect, stored: &Stored) -> bool {
    match expect {
        Expect::Absent => stored.is_none(),
        Expect::Value(value) => stored.as_ref().is_some_and(|stored| stored.0 == *value),
        Expect::Version(version) => stored.as_ref().is_some_and(|stored| stored.1 == *version),
    }
}

/// Executes `op` on a correct store, where a write gets `version`. Returns the operation with its result.
fn execute(op: &Op, stored: &mut Stored, version: u64) -> Op {
    let (value, found) = stored.clone().unzip();
    let written = match op.kind {
        Kind::Get => return Op { outcome: Outcome::Ok, value, version: found, ..op.clone() },
        Kind::Cas if !holds(op.expect.as_ref().unwrap(), stored) => {
            return Op { outcome: Outcome::Mismatch, version: found, ..op.clone() };
        }
        Kind::Increment => match value.map_or(Ok(0), |value| value.parse::<i64>()) {
            Ok(number) => Some((number + op.delta.unwrap()).to_string()),
            Err(_) => return Op { outcome: Outcome::Failed, version: None, ..op.clone() },
        },
        _ => op.value.clone(),
    };
    *stored = written.clone().map(|value| (value, version));
    Op { outcome: Outcome::Ok, value: written, version: Some(version), ..op.clone() }
}

/// Generates a linearizable history with one watcher. Each successful operation takes effect at a random time between
/// its call and its return. Operations with an unknown outcome take effect late or never.
fn valid_history(rng: &mut TestRng, kinds: &[Kind], operations: usize, keys: u64, clients: u64) -> Vec<Op> {
    let mut history: Vec<Op> = Vec::new();
    let mut effects: Vec<(u64, usize)> = Vec::new();
    let mut free = vec![0u64; clients as usize];
    for n in 0..operations {
        let client = rng.below(clients);
        let call = free[client as usize] + rng.below(30);
        let ret = call + 1 + rng.below(100);
        let kind = rng.pick(kinds);
        let mut outcome = Outcome::Ok;
        let mut at = call + rng.below(ret - call + 1);
        if rng.below(20) == 0 {
            outcome = rng.pick(&[Outcome::Unknown, Outcome::Failed]);
            at += rng.below(500);
        }
        free[client as usize] = ret + 1;
        let value = (kind == Kind::Put || (kind == Kind::Cas && rng.below(5) > 0)).then(|| format!("v{n}"));
        let expect = (kind == Kind::Cas).then_some(Expect::Absent);
        let delta = (kind == Kind::Increment).then_some(1);
        let key = format!("k{}", rng.below(keys));
        history.push(Op { client, key, kind, value, expect, delta, call, ret: Some(ret), outcome, ..Op::default() });
        if outcome == Outcome::Ok || (outcome == Outcome::Unknown && rng.below(2) == 0) {
            effects.push((at, n));
        }
    }
    effects.sort_unstable();
    let mut store: HashMap<String, Stored> = HashMap::new();
    for (&(at, n), version) in effects.iter().zip(1..) {
        let stored = store.entry(history[n].key.clone()).or_default();
        if let (Kind::Cas, Some((value, version))) = (history[n].kind, stored.clone()) {
            let choices = [Expect::Value(value), Expect::Version(version), Expect::Version(version - 1)];
            history[n].expect = Some(rng.pick(&choices));
        }
        let done = execute(&history[n], stored, version);
        if done.is_write() {
            let kind = Kind::Event;
            let call = at + 1_000;
            history.push(Op { client: 99, kind, call, ret: Some(call), expect: None, delta: None, ..done.clone() });
        }
        if history[n].outcome == Outcome::Ok {
            history[n] = done;
        }
    }
    history
}

fn without_versions(mut history: Vec<Op>) -> Vec<Op> {
    history.retain(|op| op.kind != Kind::Event);
    history.iter_mut().for_each(|op| op.version = None);
    history
}

fn assert_accepted(history: &[Op], what: &str) {
    let findings = lincheck::check(history).findings;
    assert!(findings.is_empty(), "{what}: {}", findings[0]);
}

#[test]
fn histories_of_a_correct_store_are_accepted() {
    for seed in 0..20 {
        for kinds in [REGISTER, CONDITIONAL, COUNTER, EVERYTHING] {
            let history = valid_history(&mut TestRng(seed), kinds, 2_000, 10, 8);
            assert_accepted(&history, &format!("seed {seed} of {kinds:?}"));
            if kinds == REGISTER || kinds == COUNTER {
                assert_accepted(&without_versions(history), &format!("seed {seed} of {kinds:?} without versions"));
            }
        }
    }
}

/// The size is limited to keep debug builds fast.
#[test]
fn large_valid_histories_are_accepted() {
    let history = valid_history(&mut TestRng(7), REGISTER, 20_000, 200, 32);
    assert_accepted(&history, "registers");
    assert_accepted(&without_versions(history), "registers without versions");
    for kinds in [CONDITIONAL, COUNTER] {
        assert_accepted(&valid_history(&mut TestRng(7), kinds, 5_000, 1, 16), &format!("one key with {kinds:?}"));
    }
}

#[test]
fn mutated_histories_are_rejected() {
    let mut applied = BTreeSet::new();
    for (seed, kinds) in (0..5).flat_map(|seed| [REGISTER, CONDITIONAL, COUNTER].map(|kinds| (seed, kinds))) {
        let history = valid_history(&mut TestRng(seed), kinds, 300, 3, 4);
        for mutation in Mutation::ALL {
            let Some(mutated) = mutation.apply(&history) else { continue };
            assert!(lincheck::check(&mutated).has_violation(), "seed {seed} of {kinds:?}: {mutation:?} was accepted");
            applied.insert(mutation as u8);
        }
    }
    assert_eq!(applied.len(), Mutation::ALL.len(), "{applied:?}");
}

/// Small histories name only the versions 8, 16, .. 48, which leaves room for every unnamed version between them.
const VERSION_STEP: u64 = 8;
const NAMED_VERSIONS: u64 = 6;

/// Decides linearizability by trying every order and every version. Only feasible for small histories.
fn brute_force(remaining: &[Op], stored: &Stored, highest: u64) -> bool {
    let waiting = remaining.iter().filter(|op| op.outcome != Outcome::Unknown);
    let Some(frontier) = waiting.map(|op| op.ret.unwrap()).min() else { return true };
    let has_versions = remaining.iter().any(|op| op.version.is_some() || matches!(op.expect, Some(Expect::Version(_))));
    let named = (1..=NAMED_VERSIONS).map(|n| n * VERSION_STEP).filter(|version| has_versions && *version > highest);
    remaining.iter().enumerate().filter(|(_, op)| op.call <= frontier).any(|(i, op)| {
        let rest = [&remaining[..i], &remaining[i + 1..]].concat();
        let writes = op.is_write();
        [highest + 1].into_iter().chain(named.clone().filter(|_| writes)).any(|version| {
            let mut stored = stored.clone();
            let done = execute(op, &mut stored, version);
            let agrees = match op.outcome {
                Outcome::Unknown => done.outcome == Outcome::Ok,
                outcome => {
                    let is_sum_lost = op.kind == Kind::Increment && op.value.is_none();
                    let same_version = op.version.is_none() || op.version == done.version;
                    outcome == done.outcome && (is_sum_lost || op.value == done.value) && same_version
                }
            };
            agrees && brute_force(&rest, &stored, if writes { version } else { highest })
        })
    })
}

/// Generates an operation with an arbitrary result.
fn arbitrary_op(rng: &mut TestRng, kinds: &[Kind], with_versions: bool) -> Op {
    let call = rng.below(12);
    let kind = rng.pick(kinds);
    let [value, expected] = [0, 0].map(|_| rng.pick(&["1", "1", "2", "x"]).to_owned());
    let [version, expected_version] = [0, 0].map(|_| (1 + rng.below(NAMED_VERSIONS / 2) + call / 4) * VERSION_STEP);
    let conditions = [Expect::Absent, Expect::Value(expected), Expect::Version(expected_version)];
    let outcome = match rng.below(6) {
        0 | 1 if kind != Kind::Get => Outcome::Unknown,
        2 | 3 if kind == Kind::Cas => Outcome::Mismatch,
        _ => Outcome::Ok,
    };
    let has_value = kind == Kind::Put || (kind != Kind::Delete && rng.below(4) > 0);
    let has_version = with_versions && outcome != Outcome::Unknown && (has_value || kind != Kind::Get);
    Op {
        key: "k".to_owned(),
        kind,
        value: has_value.then_some(value),
        expect: (kind == Kind::Cas).then(|| rng.pick(&conditions[..2 + usize::from(with_versions)])),
        delta: (kind == Kind::Increment).then(|| rng.pick(&[1, 1, -1])),
        call,
        ret: Some(call + rng.below(6)),
        outcome,
        version: (has_version && rng.below(2) == 0).then_some(version),
        ..Op::default()
    }
}

#[test]
fn searches_agree_with_brute_force() {
    for (kinds, with_versions) in [(REGISTER, false), (EVERYTHING, false), (EVERYTHING, true)] {
        let mut good = 0;
        let mut bad = 0;
        for seed in 0..4_000 {
            let mut rng = TestRng(seed);
            let operations = 3 + rng.below(if with_versions { 4 } else { 6 });
            let history: Vec<Op> = (0..operations).map(|_| arbitrary_op(&mut rng, kinds, with_versions)).collect();
            // The search for a register does not require versions to rise.
            if with_versions && history.iter().all(|op| REGISTER.contains(&op.kind)) {
                continue;
            }
            let expected = brute_force(&history, &None, 0);
            let findings = lincheck::check(&history).findings;
            let is_order = |f: &Finding| matches!(f, Finding::NotLinearizable { .. } | Finding::DeadEnd { .. });
            let verdicts = [findings.is_empty(), !findings.iter().any(is_order)];
            assert_eq!(verdicts, [expected; 2], "seed {seed}: {history:#?}\n{findings:#?}");
            if expected { good += 1 } else { bad += 1 }
        }
        assert!(good > 400 && bad > 400, "{kinds:?}: {good} good, {bad} bad");
    }
}
