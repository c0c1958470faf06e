//! The sequential specification of one key: what each operation requires of the key, and how it changes the key.

use crate::history::{Expect, Kind, Op, Outcome};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum Value<'h> {
    #[default]
    Absent,
    Number(i64),
    Text(&'h str),
}

impl<'h> Value<'h> {
    /// Only the canonical decimal form is a number, so two values are equal exactly if their texts are.
    fn of(text: Option<&'h str>) -> Value<'h> {
        let Some(text) = text else { return Value::Absent };
        text.parse().ok().filter(|number: &i64| number.to_string() == text).map_or(Value::Text(text), Value::Number)
    }
}

/// The state of a key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct State<'h> {
    pub value: Value<'h>,
    /// The version of the value. `None` if the key is absent, or if the history never names the version.
    pub version: Option<u64>,
    /// The highest version so far, including those of deletes. The next write must have a higher one.
    pub highest: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Test<'h> {
    Value(Value<'h>),
    Version(u64),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Change<'h> {
    Set(Value<'h>),
    /// Adds `delta`, which must give `sum` if the client learned it.
    Add {
        delta: i64,
        sum: Option<Value<'h>>,
    },
}

/// An operation without its times. Two optional writes with equal actions are interchangeable.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Action<'h> {
    /// A test of the state, and the result that it must have.
    test: Option<(Test<'h>, bool)>,
    /// `None` for a get or a mismatch.
    pub change: Option<Change<'h>>,
    /// The version that a write received, or that a get or a mismatch observed.
    pub version: Option<u64>,
}

impl<'h> Action<'h> {
    pub fn of(op: &'h Op) -> Action<'h> {
        let value = Value::of(op.value.as_deref());
        let is_known = op.outcome != Outcome::Unknown;
        let expected = op.expect.as_ref().map(|expect| match expect {
            Expect::Absent => Test::Value(Value::Absent),
            Expect::Value(text) => Test::Value(Value::of(Some(text))),
            Expect::Version(version) => Test::Version(*version),
        });
        let mut version = op.version().filter(|_| is_known);
        let (test, change) = match op.kind {
            Kind::Get | Kind::Event => {
                version = version.filter(|_| value != Value::Absent);
                (Some((Test::Value(value), true)), None)
            }
            Kind::Cas if op.outcome == Outcome::Mismatch => (expected.map(|test| (test, false)), None),
            Kind::Cas | Kind::Put | Kind::Delete => (expected.map(|test| (test, true)), Some(Change::Set(value))),
            Kind::Increment => {
                let sum = Some(value).filter(|sum| is_known && *sum != Value::Absent);
                (None, Some(Change::Add { delta: op.delta.unwrap_or(0), sum }))
            }
        };
        Action { test, change, version }
    }

    /// Returns whether the action is a write that does not depend on the state.
    pub fn is_blind(&self) -> bool {
        self.test.is_none() && matches!(self.change, Some(Change::Set(_)))
    }

    /// Returns the version that the key must have just before the action, if the action names one.
    pub fn version_before(&self) -> Option<u64> {
        match (self.test, self.change) {
            (_, None) => self.version,
            (Some((Test::Version(version), true)), _) => Some(version),
            _ => None,
        }
    }

    /// Returns the key's value after the action, or `None` if the action cannot have its result in `state`.
    pub fn value_after(&self, state: State<'h>) -> Option<Value<'h>> {
        let passes = self.test.is_none_or(|(test, result)| match test {
            Test::Value(value) => (state.value == value) == result,
            Test::Version(version) => (state.version == Some(version)) == result,
        });
        match self.change {
            _ if !passes => None,
            None => self.version.is_none_or(|seen| state.version == Some(seen)).then_some(state.value),
            Some(Change::Set(value)) => Some(value),
            Some(Change::Add { delta, sum }) => {
                let after = Value::Number(match state.value {
                    Value::Absent => delta,
                    Value::Number(number) => number.checked_add(delta)?,
                    Value::Text(_) => return None,
                });
                sum.is_none_or(|sum| sum == after).then_some(after)
            }
        }
    }
}
