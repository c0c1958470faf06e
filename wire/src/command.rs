//! Atomic commands: conditions and steps on keys that share a routing key (PROTOCOL.md §4.1).
//!
//! A command is one operation of a log entry. Every replica evaluates it when it applies the entry.

mod outcome;

pub use outcome::{Abort, AbortReason, StepResult, decode_results, encode_results};

use crate::codec::{Put, Reader, WireError, ensure};
use crate::entry::check_limit;
use crate::limits;
use crate::ring::hash::Routing;
use bytes::Bytes;

/// Size of the header before the conditions: the numbers of conditions, steps and value reads as u16, and 2 zero bytes.
const HEADER_BYTES: usize = 8;
/// Size of the header of each condition and step: kind u8, TTL kind u8, key length u16, data length u32, number u64.
const ITEM_BYTES: usize = 16;

/// Conditions and steps that take effect together or not at all.
///
/// The conditions see the state before the command. The steps run in order, and each sees the earlier ones.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Command {
    /// The command aborts unless all of these hold.
    pub conditions: Vec<Condition>,
    /// The reads and writes.
    pub steps: Vec<Step>,
}

/// A requirement on the state of one key. An expired key is absent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Condition {
    /// The key, 1 to 65,535 bytes.
    pub key: Bytes,
    /// The requirement.
    pub check: Check,
}

/// The requirement of a [`Condition`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Check {
    /// The key exists and has this version.
    Version(u64),
    /// The key exists and has this value, which is at most 64 KiB long.
    Value(Bytes),
    /// The key does not exist.
    Absent,
    /// The key exists.
    Present,
    /// Always holds. As the last condition in its shard, it lets the command pass the
    /// [turn](crate::transaction::turn) of this owner.
    Turn(u64),
    /// The key does not exist, and has not existed since this applied index of its shard or of an ancestor. The check
    /// may also fail without cause, for example after a split. Only a transaction can have it, because the leader's
    /// vote decides it. It needs [`Feature::AbsentSince`](crate::protocol::Feature::AbsentSince).
    AbsentSince(u64),
}

/// One read or write of a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Step {
    /// The key, 1 to 65,535 bytes.
    pub key: Bytes,
    /// The read or write.
    pub action: Action,
    /// The key's TTL after the step. A get and a delete ignore it.
    pub ttl: TtlChange,
}

/// The operation of a [`Step`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Returns the value as [`StepResult::Value`]. Aborts if the value is longer than 64 KiB.
    Get,
    /// Sets the value, which is at most 16 MiB long. Returns [`StepResult::Done`].
    Put(Bytes),
    /// Removes the key. Returns whether it existed, as [`StepResult::Changed`].
    Delete,
    /// Adds to a decimal `i64`, and returns the sum as [`StepResult::Number`]. An absent key counts as 0.
    Increment(i64),
    /// Appends to the value, and returns the new length as [`StepResult::Number`]. An absent key counts as empty.
    /// Aborts if the old value is longer than 64 KiB.
    Append(Bytes),
    /// Changes only the TTL of an existing key, and gives the key a new version. Returns [`StepResult::Changed`], which
    /// is false if the key is absent or keeps its TTL. Otherwise aborts if the value is longer than 64 KiB.
    Touch,
}

/// The effect of a [`Step`] on its key's TTL. A TTL is 1 ms to 100 years.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TtlChange {
    /// The key expires when it would have expired without the step.
    Keep,
    /// The key does not expire.
    Clear,
    /// The key expires after this number of milliseconds.
    Set(u64),
    /// Like `Set` if the key is absent or has no TTL, and like `Keep` otherwise.
    SetIfNone(u64),
}

impl TtlChange {
    /// Returns the TTL that the change may set, in ms.
    pub fn ttl_ms(self) -> Option<u64> {
        match self {
            TtlChange::Set(ms) | TtlChange::SetIfNone(ms) => Some(ms),
            TtlChange::Keep | TtlChange::Clear => None,
        }
    }
}

impl Action {
    /// Returns whether the step copies the old value, which [`limits::VALUE_READS_MAX`] limits.
    pub fn reads_value(&self) -> bool {
        matches!(self, Action::Get | Action::Append(_) | Action::Touch)
    }

    fn data(&self) -> &[u8] {
        if let Action::Put(data) | Action::Append(data) = self { data } else { &[] }
    }
}

impl Check {
    fn data(&self) -> &[u8] {
        if let Check::Value(data) = self { data } else { &[] }
    }
}

/// The limit that a command violates. Returned by [`Command::validate`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Invalid {
    /// A key has this invalid length.
    KeyBytes(usize),
    /// A value has this excessive length.
    ValueBytes(usize),
    /// A TTL has this invalid number of milliseconds.
    TtlMs(u64),
    /// The command as a whole is empty or too large. Holds the explanation.
    Size(&'static str),
}

/// The share of an entry's limits that operations take.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Weight {
    /// Number of plain writes, conditions and steps.
    pub keys: usize,
    /// Number of steps that [read a value](Action::reads_value).
    pub value_reads: usize,
}

impl Weight {
    /// The weight of a plain put or delete.
    pub const PLAIN: Weight = Weight { keys: 1, value_reads: 0 };

    /// Reads the weight from the header of an encoded command.
    pub fn of_encoded(command: &[u8]) -> Weight {
        let [conditions, steps, value_reads] = header_counts(command);
        Weight { keys: conditions + steps, value_reads }
    }

    /// Adds `other`, and returns whether the sum still fits into one entry.
    #[inline]
    pub fn add_and_check(&mut self, other: Weight) -> bool {
        self.keys += other.keys;
        self.value_reads += other.value_reads;
        self.keys <= limits::OPERATIONS_MAX && self.value_reads <= limits::VALUE_READS_MAX
    }
}

/// Returns the number of steps of an encoded command.
pub fn step_count(command: &[u8]) -> usize {
    header_counts(command)[1]
}

/// Returns whether an encoded command has a [`Check::Turn`].
pub fn names_turn(command: &[u8]) -> bool {
    let mut at = HEADER_BYTES;
    for _ in 0..header_counts(command)[0] {
        let Some(&[kind, _, k0, k1, d0, d1, d2, d3, ..]) = command.get(at..) else { return false };
        if kind == 5 {
            return true;
        }
        at += ITEM_BYTES + usize::from(u16::from_le_bytes([k0, k1])) + u32::from_le_bytes([d0, d1, d2, d3]) as usize;
    }
    false
}

fn header_counts(command: &[u8]) -> [usize; 3] {
    let header = command.first_chunk::<HEADER_BYTES>().copied().unwrap_or_default();
    [0, 2, 4].map(|at| usize::from(u16::from_le_bytes([header[at], header[at + 1]])))
}

impl Command {
    /// Iterates over the keys of the conditions and then of the steps. A key may appear several times.
    pub fn keys(&self) -> impl Iterator<Item = &Bytes> {
        self.conditions.iter().map(|condition| &condition.key).chain(self.steps.iter().map(|step| &step.key))
    }

    /// Like [`Command::keys`], each with whether its condition or step may write it.
    pub fn accesses(&self) -> impl Iterator<Item = (&Bytes, bool)> {
        let read = self.conditions.iter().map(|condition| (&condition.key, false));
        read.chain(self.steps.iter().map(|step| (&step.key, step.action != Action::Get)))
    }

    /// Returns a key whose routing key differs from that of the first key, if there is one.
    pub fn foreign_key(&self, routing: Routing) -> Option<&Bytes> {
        let mut keys = self.keys();
        let first = keys.next()?;
        keys.find(|&key| key != first && routing.routing_key(key) != routing.routing_key(first))
    }

    /// Returns the total length of the values, in bytes.
    pub fn value_bytes(&self) -> usize {
        let compared = self.conditions.iter().map(|condition| condition.check.data().len());
        compared.chain(self.steps.iter().map(|step| step.action.data().len())).sum()
    }

    /// Checks the limits on keys, values, TTLs and the command as a whole.
    pub fn validate(&self) -> Result<(), Invalid> {
        if self.has_absent_since() {
            return Err(Invalid::Size("it has a condition that only a transaction can have"));
        }
        self.validate_within(limits::OPERATIONS_MAX)
    }

    /// Returns whether a condition is a [`Check::AbsentSince`].
    pub fn has_absent_since(&self) -> bool {
        self.conditions.iter().any(|condition| matches!(condition.check, Check::AbsentSince(_)))
    }

    /// Like [`Command::validate`], for a command of a transaction, with its limit on conditions and steps.
    pub(crate) fn validate_within(&self, items_max: usize) -> Result<(), Invalid> {
        if let Some(key) = self.keys().find(|key| !(1..=limits::KEY_BYTES_MAX).contains(&key.len())) {
            return Err(Invalid::KeyBytes(key.len()));
        }
        for step in &self.steps {
            if step.action.data().len() > limits::VALUE_BYTES_MAX {
                return Err(Invalid::ValueBytes(step.action.data().len()));
            }
            if let Some(ms) = step.ttl.ttl_ms().filter(|ms| !(1..=limits::TTL_MS_MAX).contains(ms)) {
                return Err(Invalid::TtlMs(ms));
            }
        }
        let items = self.conditions.len() + self.steps.len();
        let problem = if items == 0 {
            "it has no condition and no step"
        } else if items > items_max {
            "it has more than 1,024 conditions and steps; split it"
        } else if self.value_reads() > limits::VALUE_READS_MAX {
            "it has more than 256 steps that get, append or change a TTL; split it"
        } else if self.conditions.iter().any(|condition| condition.check.data().len() > limits::READ_VALUE_BYTES_MAX) {
            "a condition compares more than 64 KiB; use a condition on the version"
        } else if self.encoded_bytes_max() > limits::COMMAND_BYTES_MAX {
            "its keys and values exceed 16.5 MiB; split it"
        } else {
            return Ok(());
        };
        Err(Invalid::Size(problem))
    }

    /// Returns an upper bound on the size of the encoded command with its first key.
    pub(crate) fn encoded_bytes_max(&self) -> usize {
        // An increment carries 8 bytes that are not a value.
        let item_bytes: usize = self.keys().map(|key| ITEM_BYTES + size_of::<i64>() + key.len()).sum();
        HEADER_BYTES + item_bytes + self.value_bytes()
    }

    /// Returns the owner of the turn in which the command runs.
    #[inline]
    pub fn turn(&self) -> Option<u64> {
        if let Check::Turn(owner) = self.conditions.last()?.check { Some(owner) } else { None }
    }

    /// Returns whether any step may change a key.
    pub fn may_write(&self) -> bool {
        self.steps.iter().any(|step| step.action != Action::Get)
    }

    /// Returns whether any step may store a value.
    pub fn adds_data(&self) -> bool {
        self.steps.iter().any(|step| !matches!(step.action, Action::Get | Action::Delete))
    }

    /// Returns whether any step may make its keyspace larger. A change of a TTL, such as a lock's renewal, does not.
    pub fn grows_keyspace(&self) -> bool {
        self.steps.iter().any(|step| !matches!(step.action, Action::Get | Action::Delete | Action::Touch))
    }

    pub(crate) fn value_reads(&self) -> usize {
        self.steps.iter().filter(|step| step.action.reads_value()).count()
    }

    /// Returns the key and the value of the operation that carries this command. The key is the command's first.
    ///
    /// The command must be [valid](Command::validate).
    pub fn encode(&self) -> (Bytes, Bytes) {
        let first = self.keys().next().cloned().unwrap_or_default();
        let mut out = Vec::with_capacity(HEADER_BYTES + 2 * ITEM_BYTES + self.value_bytes());
        [self.conditions.len(), self.steps.len(), self.value_reads(), 0].iter().for_each(|&n| out.put_u16(n as u16));
        let mut put = |kinds: [u8; 2], key: &Bytes, data: &[u8], number: u64| {
            let key = if *key == first { &[] } else { &key[..] };
            out.put(&kinds);
            out.put_u16(key.len() as u16);
            out.put_u32(data.len() as u32);
            out.put_u64(number);
            out.put(key);
            out.put(data);
        };
        for Condition { key, check } in &self.conditions {
            let (kind, version) = match check {
                Check::Version(version) => (1, *version),
                Check::Value(_) => (2, 0),
                Check::Absent => (3, 0),
                Check::Present => (4, 0),
                Check::Turn(owner) => (5, *owner),
                Check::AbsentSince(index) => (6, *index),
            };
            put([kind, 0], key, check.data(), version);
        }
        for Step { key, action, ttl } in &self.steps {
            let (kind, data): (u8, &[u8]) = match action {
                Action::Get => (1, &[]),
                Action::Put(value) => (2, value),
                Action::Delete => (3, &[]),
                Action::Increment(delta) => (4, &delta.to_le_bytes()),
                Action::Append(suffix) => (5, suffix),
                Action::Touch => (6, &[]),
            };
            let ttl_kind = match ttl {
                TtlChange::Keep => 0,
                TtlChange::Clear => 1,
                TtlChange::Set(_) => 2,
                TtlChange::SetIfNone(_) => 3,
            };
            put([kind, ttl_kind], key, data, ttl.ttl_ms().unwrap_or(0));
        }
        (first, out.into())
    }

    /// Decodes and validates the command in an operation with this `key` and `value`.
    ///
    /// # Errors
    /// Fails on truncated or trailing bytes, an unknown kind, a field that the kind does not use, or a violated limit.
    pub fn decode(key: &Bytes, value: Bytes) -> Result<Command, WireError> {
        let command = Command::decode_within(key, value, limits::OPERATIONS_MAX)?;
        ensure(!command.has_absent_since(), "condition", 6).map(|()| command)
    }

    /// Like [`Command::decode`], for a command of a transaction, with its limit on conditions and steps.
    pub(crate) fn decode_within(key: &Bytes, value: Bytes, items_max: usize) -> Result<Command, WireError> {
        let [conditions, steps, value_reads] = header_counts(&value);
        check_limit("conditions and steps", conditions + steps, items_max)?;
        let mut r = Reader::new(value);
        r.skip(HEADER_BYTES - 2)?;
        r.expect_zeros(2)?;
        let command = Command {
            conditions: r.items(conditions, |r| Item::decode(r, key)?.condition())?,
            steps: r.items(steps, |r| Item::decode(r, key)?.step())?,
        };
        r.finish()?;
        let is_valid = command.validate_within(items_max).is_ok();
        let matches_header = command.keys().next() == Some(key) && command.value_reads() == value_reads;
        ensure(is_valid && matches_header, "command", (conditions + steps) as u64)?;
        Ok(command)
    }
}

/// The fields of an encoded condition or step.
struct Item {
    kind: u8,
    ttl_kind: u8,
    key: Bytes,
    data: Bytes,
    number: u64,
}

impl Item {
    fn decode(r: &mut Reader, first_key: &Bytes) -> Result<Item, WireError> {
        let kind = r.u8()?;
        let ttl_kind = r.u8()?;
        let key_bytes = r.u16()?;
        let data_bytes = r.u32()?;
        let number = r.u64()?;
        let key = if key_bytes == 0 { first_key.clone() } else { r.take(key_bytes.into())? };
        ensure(key_bytes == 0 || key != first_key, "length of a repeated first key", key_bytes.into())?;
        let data = if data_bytes == 0 { Bytes::new() } else { r.take(data_bytes as usize)? };
        Ok(Item { kind, ttl_kind, key, data, number })
    }

    fn condition(self) -> Result<Condition, WireError> {
        let check = match (self.kind, self.ttl_kind, self.data.len(), self.number) {
            (1, 0, 0, version) => Check::Version(version),
            (2, 0, _, 0) => Check::Value(self.data),
            (3, 0, 0, 0) => Check::Absent,
            (4, 0, 0, 0) => Check::Present,
            (5, 0, 0, owner) => Check::Turn(owner),
            (6, 0, 0, index) => Check::AbsentSince(index),
            _ => return Err(WireError::invalid("condition", self.kind)),
        };
        Ok(Condition { key: self.key, check })
    }

    fn step(self) -> Result<Step, WireError> {
        let action = match (self.kind, self.data.len()) {
            (1, 0) => Action::Get,
            (2, _) => Action::Put(self.data),
            (3, 0) => Action::Delete,
            (4, 8) => Action::Increment(Reader::new(self.data).u64()?.cast_signed()),
            (5, _) => Action::Append(self.data),
            (6, 0) => Action::Touch,
            _ => return Err(WireError::invalid("step", self.kind)),
        };
        let ttl = match (self.ttl_kind, self.number) {
            (0, 0) => TtlChange::Keep,
            (1, 0) => TtlChange::Clear,
            (2, ms) => TtlChange::Set(ms),
            (3, ms) => TtlChange::SetIfNone(ms),
            _ => return Err(WireError::invalid("TTL change", self.ttl_kind)),
        };
        Ok(Step { key: self.key, action, ttl })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_transaction_may_check_that_a_key_has_stayed_absent() {
        let conditions = vec![Condition { key: "a".into(), check: Check::AbsentSince(0x401) }];
        let command = Command { conditions, steps: Vec::new() };
        let (key, value) = command.encode();
        assert_eq!(&value[HEADER_BYTES..], b"\x06\0\0\0\0\0\0\0\x01\x04\0\0\0\0\0\0");
        assert!(command.validate().is_err() && Command::decode(&key, value.clone()).is_err());
        assert_eq!(Command::decode_within(&key, value, 1), Ok(command));
    }

    #[test]
    fn encoding_matches_the_specification_and_rejects_damage() {
        let command = Command {
            conditions: vec![Condition { key: "a".into(), check: Check::Version(0x401) }],
            steps: vec![
                Step { key: "a".into(), action: Action::Append("xy".into()), ttl: TtlChange::Keep },
                Step { key: "b".into(), action: Action::Increment(-1), ttl: TtlChange::SetIfNone(5) },
            ],
        };
        let expected: [&[u8]; 4] = [
            b"\x01\0\x02\0\x01\0\0\0",
            b"\x01\0\0\0\0\0\0\0\x01\x04\0\0\0\0\0\0",
            b"\x05\0\0\0\x02\0\0\0\0\0\0\0\0\0\0\0xy",
            b"\x04\x03\x01\0\x08\0\0\0\x05\0\0\0\0\0\0\0b\xff\xff\xff\xff\xff\xff\xff\xff",
        ];
        let (key, value) = command.encode();
        assert_eq!((&key[..], &value[..]), (&b"a"[..], &expected.concat()[..]));
        assert_eq!(Weight::of_encoded(&value), Weight { keys: 3, value_reads: 1 });
        assert_eq!(Command::decode(&key, value.clone()).as_ref(), Ok(&command));
        for at in 0..value.len() {
            assert!(Command::decode(&key, value.slice(..at)).is_err(), "truncated at {at}");
            let mut damaged = value.to_vec();
            damaged[at] ^= 0x81;
            assert_ne!(Command::decode(&key, damaged.into()).as_ref(), Ok(&command), "damaged at {at}");
        }
    }
}
