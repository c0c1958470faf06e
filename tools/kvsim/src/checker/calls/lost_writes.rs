//! Checks that no acknowledged write is lost.
//!
//! Linearizability implies this property, but a direct check names the lost write.

use lincheck::{Kind, Op, Outcome};
use std::collections::BTreeMap;

#[derive(Default)]
struct KeyOps<'o> {
    /// The successful read that started last.
    last_read: Option<&'o Op>,
    writes: Vec<&'o Op>,
}

/// Returns one violation per key whose last successful read is older than a write acknowledged before that read began.
pub fn lost_writes(history: &[Op]) -> Vec<String> {
    let mut keys: BTreeMap<&str, KeyOps> = BTreeMap::new();
    for op in history {
        let key = keys.entry(&op.key).or_default();
        match (op.kind, op.outcome) {
            (Kind::Get, Outcome::Ok) if key.last_read.is_none_or(|last| last.call < op.call) => {
                key.last_read = Some(op)
            }
            (Kind::Get, _) | (_, Outcome::Failed) => {}
            _ => key.writes.push(op),
        }
    }
    keys.iter().filter_map(|(name, key)| check_key(name, key)).collect()
}

fn check_key(name: &str, key: &KeyOps) -> Option<String> {
    let last = key.last_read?;
    let before = key.writes.iter().filter(|w| w.outcome == Outcome::Ok && w.ret.is_some_and(|ret| ret < last.call));
    let write = before.max_by_key(|write| write.version)?;
    let version = write.version?;
    let explained = match (&last.value, last.version) {
        (Some(_), Some(found)) => found >= version,
        // The key is absent. That requires a delete at this version or later, or a delete with an unknown outcome.
        _ => {
            let deletes =
                |w: &&Op| w.kind == Kind::Delete && (w.outcome == Outcome::Unknown || w.version >= write.version);
            key.writes.iter().copied().any(|w| deletes(&w))
        }
    };
    let found = last.version;
    (!explained).then(|| format!("acknowledged write lost: {name} at version {version}; the last read found {found:?}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn op(kind: Kind, at: u64, outcome: Outcome, version: Option<u64>) -> Op {
        let value = match kind {
            Kind::Put => Some(format!("v{at}")),
            Kind::Get => version.map(|version| format!("w{version}")),
            _ => None,
        };
        let ret = (outcome != Outcome::Unknown).then_some(at + 1);
        Op { client: 1, key: "k".into(), kind, value, call: at, ret, outcome, version, ..Op::default() }
    }

    #[test]
    fn lost_write_is_reported_but_overwritten_write_is_not() {
        use Kind::{Delete, Get, Put};
        use Outcome::{Ok, Unknown};
        let invalid: [&[Op]; 3] = [
            &[op(Put, 0, Ok, Some(3)), op(Get, 10, Ok, None)],
            &[op(Put, 0, Ok, Some(3)), op(Put, 4, Ok, Some(5)), op(Get, 10, Ok, Some(3))],
            &[op(Delete, 0, Ok, Some(4)), op(Put, 4, Ok, Some(5)), op(Get, 10, Ok, None)],
        ];
        assert!(invalid.iter().all(|history| lost_writes(history).len() == 1));
        let valid: [&[Op]; 5] = [
            &[op(Put, 0, Ok, Some(3)), op(Get, 10, Ok, Some(3))],
            &[op(Put, 0, Ok, Some(3)), op(Get, 10, Ok, Some(9))],
            &[op(Put, 0, Ok, Some(3)), op(Delete, 4, Ok, Some(5)), op(Get, 10, Ok, None)],
            &[op(Put, 0, Ok, Some(3)), op(Delete, 4, Unknown, None), op(Get, 10, Ok, None)],
            // The write is concurrent with the read.
            &[op(Get, 0, Ok, None), op(Put, 0, Ok, Some(3))],
        ];
        for history in valid {
            assert_eq!(lost_writes(history), Vec::<String>::new());
        }
    }
}
