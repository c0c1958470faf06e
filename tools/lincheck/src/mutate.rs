//! Canaries for the checker: mutations that make a valid history invalid by falsifying one result.
//!
//! A checker that accepts a mutated history has a bug.

use crate::history::{Kind, Op, Outcome};
use std::collections::BTreeMap;

/// A way to falsify one result in a history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mutation {
    /// A get returns a value that had been overwritten before its call.
    Stale,
    /// A get finds no value after an acknowledged put, and no delete can explain that.
    Lost,
    /// A get returns a value that was never written.
    Phantom,
    /// Two non-overlapping puts report the same version.
    SharedVersion,
}

impl Mutation {
    /// All mutations.
    pub const ALL: [Mutation; 4] = [Mutation::Stale, Mutation::Lost, Mutation::Phantom, Mutation::SharedVersion];

    /// Returns a copy of `history` with this mutation applied, or `None` if no operation is suitable.
    pub fn apply(self, history: &[Op]) -> Option<Vec<Op>> {
        let mut keys: BTreeMap<&str, Vec<usize>> = BTreeMap::new();
        for (at, op) in history.iter().enumerate() {
            keys.entry(&op.key).or_default().push(at);
        }
        let (at, edited) = keys.values().find_map(|key_ops| self.edit(history, key_ops))?;
        let mut mutated = history.to_vec();
        *mutated.get_mut(at)? = edited;
        Some(mutated)
    }

    /// Finds a suitable operation among `key_ops`, the indexes of one key's operations. Returns its index and its
    /// replacement.
    fn edit(self, history: &[Op], key_ops: &[usize]) -> Option<(usize, Op)> {
        let ops = || key_ops.iter().filter_map(|&at| history.get(at));
        let puts: Vec<&Op> = ops().filter(|op| op.kind == Kind::Put && op.outcome == Outcome::Ok).collect();
        let last_before = |time: u64| {
            let before = puts.iter().copied().filter(|put| put.ret.is_some_and(|ret| ret < time));
            before.max_by_key(|put| put.call)
        };
        let is_found = |op: &Op| op.kind == Kind::Get && op.outcome == Outcome::Ok && op.value.is_some();
        key_ops.iter().find_map(|&at| {
            let op = history.get(at)?;
            let mut edited = op.clone();
            match self {
                Mutation::Stale if is_found(op) => {
                    let newer = last_before(op.call)?;
                    let older = last_before(newer.call)?;
                    // If the older value was put more than once, reading it could be valid.
                    let once = ops().filter(|put| put.kind == Kind::Put && put.value == older.value).count() == 1;
                    (edited.value, edited.version) = once.then(|| (older.value.clone(), older.version))?;
                }
                Mutation::Lost if is_found(op) => {
                    let put = last_before(op.call)?;
                    let disjoint =
                        |delete: &Op| delete.ret.is_some_and(|ret| ret < put.call) || op.ret < Some(delete.call);
                    // Every delete that may have taken effect must end before the put or start after the get.
                    let deletes = ops().filter(|other| other.kind == Kind::Delete && other.outcome != Outcome::Failed);
                    (edited.value, edited.version) = deletes.into_iter().all(disjoint).then_some((None, None))?;
                }
                Mutation::Phantom if is_found(op) => {
                    (edited.value, edited.version) = (Some("never written".to_owned()), None);
                }
                Mutation::SharedVersion
                    if op.kind == Kind::Put && op.outcome == Outcome::Ok && op.version().is_some() =>
                {
                    let earlier = last_before(op.call)?;
                    edited.version = Some(earlier.version()?);
                }
                _ => return None,
            }
            Some((at, edited))
        })
    }
}
