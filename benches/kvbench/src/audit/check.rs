//! The checker of an audit's history. It is a pure function, and shares no code with the replicas' merge.
//!
//! | A state must | if it is |
//! |---|---|
//! | show no write that has failed or has not begun | any |
//! | reflect a write with more copies than nodes were lost | final |
//! | reflect a strict write that was acknowledged before the read began | a read with R + W > N, if quorums overlap |
//! | reflect an addition or removal that another state shows | a set whose version vector covers that state's |

use std::collections::{BTreeMap, BTreeSet};

use super::{Call, Op, Outcome, State, Write};

/// The guarantees of the cluster, given the faults of the run.
#[derive(Clone, Copy, Debug, Default)]
pub struct Promises {
    /// The most nodes that have lost their data before the replicas could agree again. A write with that many copies or
    /// fewer may be lost.
    pub lost_nodes: u8,
    /// N, if no replica was lost or evacuated. Only then do a strict write and a read with R + W > N overlap.
    pub overlap_replicas: Option<u8>,
}

/// Returns a description of each violation in `history`, which must have the final states of all its keys.
pub fn check(history: &[Call], promises: Promises) -> Vec<String> {
    let mut keys: BTreeMap<(&str, &str), Vec<&Call>> = BTreeMap::new();
    for call in history {
        keys.entry((&call.keyspace, &call.key)).or_default().push(call);
    }
    let mut findings = Vec::new();
    for ((keyspace, key), calls) in keys {
        let mut checker = KeyChecker { calls: &calls, promises, findings: Vec::new() };
        checker.check();
        findings.extend(checker.findings.into_iter().map(|text| format!("{keyspace} {key}: {text}")));
    }
    findings
}

/// A write with the call that made it.
type Written<'a> = (&'a Call, Write);

/// The presence or absence of one element in a read or a final state.
struct Sighting<'a> {
    read: &'a Call,
    clock: &'a [(String, u64)],
    is_present: bool,
}

impl Sighting<'_> {
    fn covers(&self, other: &Sighting<'_>) -> bool {
        let covers =
            |(actor, counter): &(String, u64)| self.clock.iter().any(|(own, newest)| own == actor && newest >= counter);
        other.clock.iter().all(covers)
    }
}

struct KeyChecker<'a> {
    calls: &'a [&'a Call],
    promises: Promises,
    findings: Vec<String>,
}

impl<'a> KeyChecker<'a> {
    fn check(&mut self) {
        let mut elements = BTreeSet::new();
        for call in self.calls {
            match &call.op {
                Op::Add { write, .. } | Op::Remove { write, .. } | Op::Increment { write, .. }
                    if write.outcome == Outcome::Acknowledged && write.copies < write.quorum =>
                {
                    self.findings.push(format!("too few copies: {} was acknowledged", describe((call, *write))));
                }
                _ => {}
            }
            match (&call.op, state_of(call)) {
                (Op::Add { element, .. }, _) => drop(elements.insert(element)),
                (_, Some(State::Set { elements: shown, .. })) => elements.extend(shown),
                (_, Some(State::Counter(value))) => self.check_counter(call, *value),
                _ => {}
            }
        }
        if !self.calls.iter().any(|call| matches!(call.op, Op::Final { .. })) {
            self.findings.push("no replica has reported its final state".into());
        }
        for element in elements {
            let finding = self.check_element(element).err();
            self.findings.extend(finding);
        }
    }

    /// Returns whether the cluster has promised that `read` reflects the write.
    fn must_reflect(&self, read: &Call, (call, write): Written<'_>) -> bool {
        let Op::Read { quorum, .. } = read.op else { return write.copies > self.promises.lost_nodes };
        let overlaps = self.promises.overlap_replicas.is_some_and(|n| quorum.saturating_add(write.quorum) > n);
        overlaps && write.is_strict && write.outcome == Outcome::Acknowledged && call.end_us < read.start_us
    }

    fn check_counter(&mut self, read: &Call, value: i64) {
        let mut low = 0;
        let mut high = 0;
        for call in self.calls {
            if let Op::Increment { amount, write } = call.op {
                low += i64::from(amount) * i64::from(self.must_reflect(read, (call, write)));
                high += i64::from(amount) * i64::from(may_reflect(read, (call, write)));
            }
        }
        if !(low..=high).contains(&value) {
            self.findings.push(format!("counter out of range: {} shows {value}, not {low} to {high}", name(read)));
        }
    }

    /// Returns the first violation that concerns `element`.
    fn check_element(&self, element: &String) -> Result<(), String> {
        let mut addition = None;
        let mut removals = Vec::new();
        let mut sightings = Vec::new();
        for &call in self.calls {
            match (&call.op, state_of(call)) {
                (Op::Add { element: added, write }, _) if added == element => addition = Some((call, *write)),
                (Op::Remove { element: removed, write }, _) if removed == element => removals.push((call, *write)),
                (_, Some(State::Set { elements, clock })) => {
                    sightings.push(Sighting { read: call, clock, is_present: elements.contains(element) });
                }
                _ => {}
            }
        }
        let (present, absent): (Vec<_>, Vec<_>) = sightings.into_iter().partition(|sighting| sighting.is_present);
        if let Some(phantom) = present.iter().find(|seen| !addition.is_some_and(|add| may_reflect(seen.read, add))) {
            return Err(format!("unwritten element: {} shows {element}", name(phantom.read)));
        }
        let Some(addition) = addition else { return Ok(()) };
        if addition.1.outcome == Outcome::Unknown {
            // Whatever its context, a removal cancels the unanswered attempts of its own client to add the element.
            let is_stale = |call: &&Call| matches!(&call.op, Op::StaleRemove { element: it } if it == element);
            removals.extend(self.calls.iter().copied().filter(is_stale).map(|call| (call, addition.1)));
        }
        let had_arrived = |gone: &Sighting<'_>| present.iter().any(|seen| gone.covers(seen));
        for gone in absent.iter().filter(|gone| !removals.iter().any(|removal| may_reflect(gone.read, *removal))) {
            if self.must_reflect(gone.read, addition) || had_arrived(gone) {
                let read = name(gone.read);
                let write = describe(addition);
                return Err(format!("lost addition: {read} lacks {element}, which {write} has added"));
            }
        }
        // A removal undoes only the attempts that its read has seen.
        if addition.1.was_resent {
            return Ok(());
        }
        let removed: Vec<_> = absent.iter().filter(|gone| had_arrived(gone)).collect();
        for seen in &present {
            let by_write = removals.iter().find(|removal| self.must_reflect(seen.read, **removal));
            let by_read = || removed.iter().find(|gone| seen.covers(gone)).map(|gone| name(gone.read));
            if let Some(proof) = by_write.copied().map(describe).or_else(by_read) {
                return Err(format!("removed element: {} shows {element}, despite {proof}", name(seen.read)));
            }
        }
        Ok(())
    }
}

fn state_of(call: &Call) -> Option<&State> {
    if let Op::Read { state, .. } | Op::Final { state, .. } = &call.op { Some(state) } else { None }
}

/// Returns whether the write can have taken effect before `read` ended.
fn may_reflect(read: &Call, (call, write): Written<'_>) -> bool {
    write.outcome != Outcome::Failed && (matches!(read.op, Op::Final { .. }) || call.start_us <= read.end_us)
}

fn name(read: &Call) -> String {
    match &read.op {
        Op::Final { store, .. } => format!("the final replica on {store}"),
        _ => format!("the read at {} us", read.start_us),
    }
}

fn describe((call, write): Written<'_>) -> String {
    format!("the write at {} us (W = {}, {} copies)", call.start_us, write.quorum, write.copies)
}

#[cfg(test)]
mod tests {
    use super::*;

    const STORED: Write =
        Write { quorum: 2, is_strict: true, outcome: Outcome::Acknowledged, copies: 2, was_resent: false };
    const ONE_COPY: Write = Write { outcome: Outcome::Underreplicated, copies: 1, ..STORED };
    const UNKNOWN: Write = Write { outcome: Outcome::Unknown, copies: 0, ..STORED };
    const FAILED: Write = Write { outcome: Outcome::Failed, copies: 0, ..STORED };
    const HEALTHY: Promises = Promises { lost_nodes: 0, overlap_replicas: Some(3) };
    const WIPED: Promises = Promises { lost_nodes: 1, overlap_replicas: None };

    fn add(write: Write) -> Op {
        Op::Add { element: "e".into(), write }
    }

    fn remove(write: Write) -> Op {
        Op::Remove { element: "e".into(), write }
    }

    /// Returns a set with or without the element, after `writes` writes of one actor.
    fn set(has_element: bool, writes: u64) -> State {
        State::Set { elements: Vec::from_iter(has_element.then(|| "e".into())), clock: vec![("a".into(), writes)] }
    }

    fn read(quorum: u8, state: State) -> Op {
        Op::Read { quorum, state }
    }

    fn last(state: State) -> Op {
        Op::Final { store: "n1/0".into(), state }
    }

    /// Checks calls that follow each other, and returns the kind of the first finding, or an empty text.
    fn verdict<const N: usize>(promises: Promises, ops: [Op; N]) -> String {
        let call = |(op, at)| Call { keyspace: "s".into(), key: "k".into(), start_us: at, end_us: at + 1, op };
        let history: Vec<Call> = ops.into_iter().zip((0..).step_by(2)).map(call).collect();
        let line = serde_json::to_string(&history).unwrap();
        assert_eq!(serde_json::from_str::<Vec<Call>>(&line).unwrap(), history);
        check(&history, promises).first().map_or("", |text| text.split(": ").nth(1).unwrap()).into()
    }

    #[test]
    fn addition_may_be_lost_only_with_all_its_copies() {
        assert_eq!(verdict(WIPED, [add(STORED), last(set(true, 1))]), "");
        assert_eq!(verdict(WIPED, [add(STORED), last(set(false, 0))]), "lost addition");
        assert_eq!(verdict(WIPED, [add(ONE_COPY), read(1, set(true, 1)), last(set(false, 0))]), "");
        assert_eq!(verdict(HEALTHY, [add(ONE_COPY), last(set(false, 0))]), "lost addition");
        assert_eq!(verdict(HEALTHY, [add(UNKNOWN), last(set(false, 0))]), "");
        assert_eq!(verdict(HEALTHY, [add(STORED), remove(UNKNOWN), last(set(false, 2))]), "");
        assert_eq!(verdict(HEALTHY, [add(STORED), remove(FAILED), last(set(false, 2))]), "lost addition");
        let stale = Op::StaleRemove { element: "e".into() };
        assert_eq!(verdict(HEALTHY, [add(STORED), stale, last(set(false, 2))]), "lost addition");
        assert_eq!(verdict(HEALTHY, [add(FAILED), last(set(true, 1))]), "unwritten element");
        assert_eq!(verdict(HEALTHY, [add(Write { copies: 1, ..STORED }), last(set(true, 1))]), "too few copies");
        assert_eq!(verdict(HEALTHY, [add(STORED)]), "no replica has reported its final state");
    }

    #[test]
    fn removed_element_may_return_only_after_a_resent_addition_or_a_lost_removal() {
        assert_eq!(verdict(WIPED, [add(STORED), remove(STORED), last(set(true, 1))]), "removed element");
        assert_eq!(verdict(WIPED, [add(STORED), remove(ONE_COPY), last(set(true, 1))]), "");
        let resent = Write { was_resent: true, ..STORED };
        assert_eq!(verdict(HEALTHY, [add(resent), remove(STORED), last(set(true, 3))]), "");
    }

    #[test]
    fn stale_removal_may_cancel_only_an_unanswered_addition() {
        let stale = || Op::StaleRemove { element: "e".into() };
        let after = |write| verdict(WIPED, [add(write), read(1, set(true, 1)), stale(), last(set(false, 2))]);
        assert_eq!([UNKNOWN, ONE_COPY, STORED].map(after), ["", "lost addition", "lost addition"]);
        let before = [add(UNKNOWN), read(1, set(true, 1)), read(1, set(false, 1)), stale(), last(set(false, 2))];
        assert_eq!(verdict(WIPED, before), "lost addition");
        assert_eq!(verdict(HEALTHY, [add(UNKNOWN), stale(), last(set(true, 2))]), "");
    }

    #[test]
    fn read_may_be_stale_unless_the_quorums_overlap() {
        let stale = |promises, write, r| verdict(promises, [add(write), read(r, set(false, 0)), last(set(true, 1))]);
        assert_eq!(stale(HEALTHY, STORED, 2), "lost addition");
        assert_eq!(stale(HEALTHY, STORED, 1), "");
        assert_eq!(stale(WIPED, STORED, 2), "");
        assert_eq!(stale(HEALTHY, ONE_COPY, 3), "");
        assert_eq!(stale(HEALTHY, Write { is_strict: false, ..STORED }, 3), "");
        let history = [add(STORED), remove(STORED), read(2, set(true, 1)), last(set(false, 2))];
        assert_eq!(verdict(HEALTHY, history), "removed element");
    }

    #[test]
    fn state_reflects_the_states_that_its_version_vector_covers() {
        assert_eq!(verdict(WIPED, [add(UNKNOWN), read(1, set(true, 1)), last(set(false, 1))]), "lost addition");
        let after_removal = |state| {
            verdict(WIPED, [add(STORED), read(1, set(true, 1)), remove(UNKNOWN), read(1, set(false, 2)), last(state)])
        };
        assert_eq!(after_removal(set(true, 1)), "");
        assert_eq!(after_removal(set(true, 3)), "removed element");
    }

    #[test]
    fn counter_lies_between_its_certain_and_its_possible_increments() {
        let valid = |promises| {
            let is_valid = |value: &i64| {
                let writes = [(1, STORED), (2, ONE_COPY), (4, UNKNOWN), (8, FAILED)];
                let [a, b, c, d] = writes.map(|(amount, write)| Op::Increment { amount, write });
                verdict(promises, [a, b, c, d, last(State::Counter(*value))]).is_empty()
            };
            (-1..16).filter(is_valid).collect::<Vec<_>>()
        };
        assert_eq!(valid(HEALTHY), Vec::from_iter(3..=7));
        assert_eq!(valid(WIPED), Vec::from_iter(1..=7));
    }
}
