//! Translates Redis commands into the steps of one ringkv command, which needs no read beforehand.
//!
//! Steps cannot branch. For a command such as `SET NX`, the plan therefore guesses whether the key exists, and adds the
//! guess as a condition. If that fails, the caller plans again with what it has learned.

use super::view::View;
use super::{Context, ExpireFlags, Expiry, Op, SetReply, Update};
use crate::resp::write;
use bytes::Bytes;
use ringkv_wire::command::{Action, Check, Condition, Step, StepResult, TtlChange};
use std::collections::HashMap;
use std::ops::Range;

/// Whether each of some keys exists.
pub type Existence = HashMap<Bytes, bool>;

/// The command for a sequence of Redis commands.
#[derive(Debug)]
pub struct Plan {
    /// The guesses, each [`Check::Present`] or [`Check::Absent`].
    pub conditions: Vec<Condition>,
    /// The steps of all commands.
    pub steps: Vec<Step>,
    /// For each command, how its reply follows from the results of the steps.
    pub answers: Vec<Answer>,
}

/// The rule for one reply. Its numbers are indexes of steps.
#[derive(Debug)]
pub enum Answer {
    /// `OK`.
    Ok,
    /// A null.
    Null,
    /// 1 or 0.
    Flag(bool),
    /// An encoded reply.
    Encoded(Bytes),
    /// A view of the value that a step has read.
    View(View, usize),
    /// An array of the values that the steps have read.
    Values(Range<usize>),
    /// The sum of the steps' numbers, where a key that was found or changed counts as 1.
    Sum(Range<usize>),
}

struct Planner<'a> {
    plan: Plan,
    hints: &'a Existence,
    /// Whether keys exist after the steps so far, given the conditions.
    known: Existence,
    now_ms: i64,
}

/// Returns the plan for `ops`, or `None` if one of them depends on more than the existence of a key.
///
/// `hints` tells whether keys existed a moment ago. For other keys, the plan guesses that its writes take effect.
pub fn plan(ops: &[&Op], hints: &Existence, now_ms: i64) -> Option<Plan> {
    let plan = Plan { conditions: Vec::new(), steps: Vec::new(), answers: Vec::with_capacity(ops.len()) };
    let mut planner = Planner { plan, hints, known: Existence::new(), now_ms };
    for op in ops {
        let answer = planner.add(op)?;
        planner.plan.answers.push(answer);
    }
    Some(planner.plan)
}

/// Returns whether `op` is of a kind that never has a plan.
pub fn needs_values(op: &Op) -> bool {
    match op {
        Op::Update(_, update) => match **update {
            Update::Expire(_, flags) => flags.order.is_some() || flags.must_have_ttl == Some(true),
            Update::IncrementFloat(_) | Update::SetRange(..) => true,
            _ => false,
        },
        _ => matches!(op, Op::Rename { .. } | Op::Script(_)),
    }
}

impl Planner<'_> {
    fn step(&mut self, key: &Bytes, action: Action, ttl: TtlChange) -> usize {
        if !matches!(action, Action::Get | Action::Touch) {
            self.known.insert(key.clone(), !matches!(action, Action::Delete));
        }
        self.plan.steps.push(Step { key: key.clone(), action, ttl });
        self.plan.steps.len() - 1
    }

    /// Adds `action` for each of `keys`.
    fn steps(&mut self, keys: &[Bytes], action: &Action) -> Range<usize> {
        let first = self.plan.steps.len();
        for key in keys {
            self.step(key, action.clone(), TtlChange::Keep);
        }
        first..self.plan.steps.len()
    }

    /// Adds a step that sets the expiry, or a delete if the expiry has passed.
    fn step_until(&mut self, key: &Bytes, action: Action, expiry: Expiry) -> usize {
        match expiry.ttl_change(self.now_ms) {
            Some(ttl) => self.step(key, action, ttl),
            None => self.step(key, Action::Delete, TtlChange::Keep),
        }
    }

    fn put_all(&mut self, pairs: &[(Bytes, Bytes)]) {
        for (key, value) in pairs {
            self.step(key, Action::Put(value.clone()), TtlChange::Clear);
        }
    }

    fn expects_to_exist(&self, key: &Bytes) -> Option<bool> {
        self.known.get(key).or(self.hints.get(key)).copied()
    }

    /// Returns whether `key` exists at this point of the plan. Unless an earlier step decides that, adds a condition.
    fn exists(&mut self, key: &Bytes, guess: bool) -> bool {
        let exists = self.expects_to_exist(key).unwrap_or(guess);
        if self.known.insert(key.clone(), exists).is_none() {
            let check = if exists { Check::Present } else { Check::Absent };
            self.plan.conditions.push(Condition { key: key.clone(), check });
        }
        exists
    }

    fn add(&mut self, op: &Op) -> Option<Answer> {
        Some(match op {
            Op::Read(key, view) => Answer::View(*view, self.step(key, Action::Get, TtlChange::Keep)),
            Op::Mget(keys) => Answer::Values(self.steps(keys, &Action::Get)),
            Op::Exists(keys) => Answer::Sum(self.steps(keys, &Action::Get)),
            Op::Set(pairs) => {
                self.put_all(pairs);
                Answer::Ok
            }
            Op::Remove(keys) => Answer::Sum(self.steps(keys, &Action::Delete)),
            Op::Update(key, update) => self.add_update(key, update)?,
            Op::SetIfAllAbsent(pairs) => {
                // One key that exists decides the reply, so the others need no condition.
                let is_blocked = match op.keys().find(|key| self.expects_to_exist(key) == Some(true)) {
                    Some(key) => self.exists(key, true),
                    None => op.keys().any(|key| self.exists(key, false)),
                };
                if !is_blocked {
                    self.put_all(pairs);
                }
                Answer::Flag(!is_blocked)
            }
            Op::Rename { .. } | Op::Script(_) => return None,
            Op::Reply(reply) => Answer::Encoded(reply.clone()),
        })
    }

    fn add_update(&mut self, key: &Bytes, update: &Update) -> Option<Answer> {
        let result_of = |step: usize| Answer::Sum(step..step + 1);
        Some(match update {
            Update::Set { value, must_exist, expiry, reply } => {
                let writes = must_exist.is_none_or(|must_exist| self.exists(key, must_exist) == must_exist);
                let answer = match reply {
                    SetReply::Status if writes => Answer::Ok,
                    SetReply::Status => Answer::Null,
                    SetReply::Flag => Answer::Flag(writes),
                    SetReply::OldValue => Answer::View(View::Value, self.step(key, Action::Get, TtlChange::Keep)),
                };
                if writes {
                    self.step_until(key, Action::Put(value.clone()), *expiry);
                }
                answer
            }
            Update::Increment(delta) => result_of(self.step(key, Action::Increment(*delta), TtlChange::Keep)),
            Update::Append(suffix) => result_of(self.step(key, Action::Append(suffix.clone()), TtlChange::Keep)),
            Update::Expire(expiry, ExpireFlags { must_have_ttl: None, order: None }) => {
                result_of(self.step_until(key, Action::Touch, *expiry))
            }
            Update::Expire(expiry, ExpireFlags { must_have_ttl: Some(false), order: None }) => {
                let TtlChange::Set(ms) = expiry.ttl_change(self.now_ms)? else { return None };
                result_of(self.step(key, Action::Touch, TtlChange::SetIfNone(ms)))
            }
            Update::Persist => result_of(self.step(key, Action::Touch, TtlChange::Clear)),
            Update::GetAndExpire(Ok(expiry)) => {
                let read = self.step(key, Action::Get, TtlChange::Keep);
                if *expiry != Expiry::Keep {
                    self.step_until(key, Action::Touch, *expiry);
                }
                Answer::View(View::Value, read)
            }
            Update::IncrementFloat(_) | Update::SetRange(..) | Update::Expire(..) | Update::GetAndExpire(Err(_)) => {
                return None;
            }
        })
    }
}

impl Answer {
    /// Returns the encoded reply, given the `results` of all steps of the plan.
    pub fn reply(&self, results: &[StepResult], context: Context) -> Vec<u8> {
        let mut out = Vec::new();
        let found = |step: usize| match results.get(step) {
            Some(StepResult::Value(Some(found))) => Some((&found.value[..], found.ttl)),
            _ => None,
        };
        let number = |step: usize| match results.get(step) {
            Some(StepResult::Number(number)) => *number,
            Some(StepResult::Changed(true) | StepResult::Value(Some(_))) => 1,
            _ => 0,
        };
        match self {
            Answer::Ok => write::ok(&mut out),
            Answer::Null => write::null(&mut out, context.version),
            Answer::Flag(flag) => write::integer(&mut out, (*flag).into()),
            Answer::Encoded(reply) => out.extend_from_slice(reply),
            Answer::View(view, step) => view.write(found(*step), context, &mut out),
            Answer::Values(steps) => {
                write::array(&mut out, steps.len());
                steps.clone().for_each(|step| View::Value.write(found(step), context, &mut out));
            }
            Answer::Sum(steps) => write::integer(&mut out, steps.clone().map(number).sum()),
        }
        out
    }

    /// Returns whether the reply depends on the results of the steps.
    pub fn needs_results(&self) -> bool {
        matches!(self, Answer::View(..) | Answer::Values(_) | Answer::Sum(_))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::{Request, parse::parse};

    /// Returns the numbers of conditions and steps for the commands in `text`, given that the keys `existing` exist.
    fn size(text: &str, existing: &[&'static str]) -> Option<(usize, usize)> {
        let parsed = |line: &str| match parse(&line.split(' ').map(str::as_bytes).collect::<Vec<_>>(), 0) {
            Ok(Request::Op(op)) => op,
            other => panic!("{other:?}"),
        };
        let ops: Vec<Op> = text.split("; ").map(parsed).collect();
        let hints = existing.iter().map(|key| (Bytes::from(*key), true)).collect();
        plan(&ops.iter().collect::<Vec<_>>(), &hints, 0).map(|plan| (plan.conditions.len(), plan.steps.len()))
    }

    #[test]
    fn counters_and_locks_need_no_read() {
        assert_eq!(size("INCR a; EXPIRE a 60 NX; PTTL a", &[]), Some((0, 3)));
        assert_eq!(size("SET a 1 NX EX 5", &[]), Some((1, 1)));
        assert_eq!(size("SET a 1 NX EX 5", &["a"]), Some((1, 0)));
        assert_eq!(size("SET a 0 NX EX 5; INCR a", &["a"]), Some((1, 1)));
        assert_eq!(size("DEL a; SETNX a 1; SETNX a 2", &["a"]), Some((0, 2)));
        assert_eq!(size("MSETNX a 1 b 2 c 3", &["b"]), Some((1, 0)));
        assert_eq!(size("INCR a; EXPIRE a 60 GT", &[]), None);
    }
}
