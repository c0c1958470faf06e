//! The replicated state of a shard's transactions (`storage/FORMAT.md` §5). It is stored with the session table.

use super::locks::{Claim, KeyLock, LockTable, PerKey, RangeLock};
use crate::command::{Stored, evaluate, reads};
use bytes::Bytes;
use ringkv_wire::codec::{Put, Reader, WireError};
use ringkv_wire::command::encode_results;
use ringkv_wire::ids::{KeyspaceId, Position, ShardId};
use ringkv_wire::limits::{KEY_BYTES_MAX, TRANSACTION_ITEMS_MAX, TRANSACTION_RANGES_MAX};
use ringkv_wire::range::KeyRange;
use ringkv_wire::transaction::log::{AttemptId, Decision, Part, Writer};
use ringkv_wire::transaction::peer::PartResult;
use ringkv_wire::transaction::{decode_bytes, decode_list, encode_bytes, encode_list};
use ringkv_wire::value::NEVER_MS;
use smallvec::SmallVec;
use std::collections::BTreeMap;
use std::ops::RangeInclusive;

// The codes of a locked key in the stored state. A key with a write has an exclusive lock.
const SHARED: u8 = 0;
const EXCLUSIVE: u8 = 1;
const DELETE: u8 = 2;
const PUT: u8 = 3;

/// The write of a prepared part to one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PreparedWrite {
    /// Removes the key.
    Delete,
    /// Sets the key.
    Put {
        /// The value.
        value: Bytes,
        /// The log time at which the key expires, in ms, or [`NEVER_MS`].
        expiry_ms: u64,
    },
}

impl PreparedWrite {
    /// Returns the write that leaves a key in the state `new`.
    fn of(new: Option<Stored>) -> PreparedWrite {
        match new {
            Some(new) => PreparedWrite::Put { value: new.value.unwrap_or_default(), expiry_ms: new.expiry_ms },
            None => PreparedWrite::Delete,
        }
    }
}

/// A [`PreparedWrite`] with its key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyWrite {
    /// The keyspace of the key.
    pub keyspace: KeyspaceId,
    /// The key.
    pub key: Bytes,
    /// The write.
    pub write: PreparedWrite,
}

/// The writes of a part that has committed, in key order.
pub type PreparedWrites = PerKey<KeyWrite>;

#[derive(Clone, Debug)]
struct PreparedKey {
    /// The ring position, which decides the child that inherits the key in a split.
    position: Position,
    write: Option<PreparedWrite>,
}

#[derive(Clone, Debug)]
pub(super) struct PreparedPart {
    pub home: Position,
    /// The index of the entry that has prepared the part.
    pub index: u64,
    pub claim: Claim,
    /// One item for each key of the claim, in the same order.
    keys: PerKey<PreparedKey>,
}

/// The proof that an attempt has committed. It stays until all `writers` have resolved their parts.
#[derive(Clone, Debug)]
pub(super) struct CommitRecord {
    home: Position,
    pub writers: SmallVec<Writer, 1>,
}

/// The prepared parts and the commit records of one shard. They depend only on the applied entries.
#[derive(Clone, Debug, Default)]
pub struct TransactionState {
    pub(super) parts: BTreeMap<AttemptId, Box<PreparedPart>>,
    pub(super) commits: BTreeMap<AttemptId, CommitRecord>,
    pub(super) locks: LockTable<AttemptId>,
}

impl TransactionState {
    /// Returns whether the shard has no prepared part and no commit record.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.parts.is_empty() && self.commits.is_empty()
    }

    /// Returns the number of prepared parts.
    #[inline]
    pub fn part_count(&self) -> usize {
        self.parts.len()
    }

    /// Returns the approximate memory of the locks and the writes of the part `id`, in bytes.
    pub fn bytes_of(&self, id: AttemptId) -> usize {
        let Some(part) = self.parts.get(&id) else { return 0 };
        let values = part.keys.iter().map(|key| match &key.write {
            Some(PreparedWrite::Put { value, .. }) => value.len(),
            _ => 0,
        });
        part.claim.bytes() + values.sum::<usize>()
    }

    /// Returns the number of commit records.
    pub fn commit_count(&self) -> usize {
        self.commits.len()
    }

    /// Returns whether a prepared part may write `key`, so that its stored value may be outdated.
    #[inline]
    pub fn blocks_read(&self, keyspace: KeyspaceId, key: &[u8]) -> bool {
        !self.parts.is_empty() && self.locks.conflicts_on(keyspace, key, false).next().is_some()
    }

    /// Returns whether a prepared part has any lock on `key`.
    pub fn blocks_write(&self, keyspace: KeyspaceId, key: &[u8]) -> bool {
        self.locks.conflicts_on(keyspace, key, true).next().is_some()
    }

    /// Returns the first key in `range` that [blocks a read](Self::blocks_read), or with `reverse` the last one.
    pub fn first_blocked_key(&self, keyspace: KeyspaceId, range: &KeyRange, reverse: bool) -> Option<Bytes> {
        let mut keys = self.locks.exclusive_in(keyspace, range).map(|(key, _)| key.clone());
        if reverse { keys.next_back() } else { keys.next() }
    }

    /// Evaluates and stores a part in the entry at `index`, whose log time is `log_time_ms`. `stored` returns the state
    /// of each key that the commands read. Returns the result, without ranges, if the replica `votes`.
    ///
    /// The part is stored even if a command fails. Replicas purge a dropped keyspace at different times, so the command
    /// may succeed on the leader, and this replica then needs the writes to the other keyspaces.
    pub fn prepare<'s>(
        &mut self,
        id: AttemptId,
        part: &Part,
        index: u64,
        log_time_ms: u64,
        votes: bool,
        stored: impl Fn(KeyspaceId, &Bytes) -> Option<&'s Stored>,
    ) -> Option<PartResult> {
        let claim = Claim::of_part(part);
        debug_assert!(self.locks.conflicts(&claim).next().is_none(), "a part must not conflict with a prepared one");
        let new_result = || {
            let commands = Vec::with_capacity(part.commands.len());
            PartResult { index, expiry_ms: NEVER_MS, commands, ranges: Vec::new() }
        };
        let mut result = votes.then(new_result);
        let mut keys = PerKey::with_capacity(claim.keys.len());
        // The commands and the claim are both sorted by keyspace.
        for (it, locked) in part.commands.iter().zip(claim.keys.chunk_by(|a, b| a.keyspace == b.keyspace)) {
            debug_assert_eq!(locked[0].keyspace, it.keyspace, "each command must be paired with its own locks");
            let evaluation = evaluate(&it.command, |key| stored(it.keyspace, key), 0, log_time_ms);
            if let Some(result) = &mut result {
                let expiries = reads(&it.command).filter_map(|(key, _)| Some(stored(it.keyspace, key)?.expiry_ms));
                // A key that has expired already was read as absent, and stays so.
                result.expiry_ms = expiries.filter(|&ms| ms > log_time_ms).fold(result.expiry_ms, u64::min);
                result.commands.push(evaluation.as_ref().map(|it| encode_results(&it.results)).map_err(|abort| *abort));
            }
            let mut writes = evaluation.map(|it| it.writes).unwrap_or_default();
            for lock in locked {
                let write = writes.remove(&lock.key).map(PreparedWrite::of);
                debug_assert!(write.is_none() || lock.is_exclusive, "a write needs an exclusive lock");
                keys.push(PreparedKey { position: it.routing.position(lock.keyspace, &lock.key), write });
            }
            debug_assert!(writes.is_empty(), "a part must lock each key that it writes");
        }
        self.insert(id, Box::new(PreparedPart { home: part.home, index, claim, keys }));
        result
    }

    fn insert(&mut self, id: AttemptId, part: Box<PreparedPart>) {
        debug_assert_eq!(part.keys.len(), part.claim.keys.len(), "each locked key must have its position and write");
        self.remove(id);
        self.locks.insert(id, &part.claim);
        self.parts.insert(id, part);
    }

    fn remove(&mut self, id: AttemptId) -> Option<Box<PreparedPart>> {
        let part = self.parts.remove(&id)?;
        self.locks.remove(id, &part.claim);
        debug_assert!(!self.parts.is_empty() || self.locks.is_empty(), "a lock must end with its part");
        Some(part)
    }

    /// Ends the part of `id`. Returns its writes, in key order, if the entry at `commit_index` has prepared it. A part
    /// with another index comes from a delayed copy of the request, and must not apply the writes a second time.
    pub fn resolve(&mut self, id: AttemptId, commit_index: u64) -> PreparedWrites {
        let Some(part) = self.remove(id).filter(|part| part.index == commit_index) else { return PerKey::new() };
        let keys = part.claim.keys.into_iter().zip(part.keys);
        keys.filter_map(|(lock, it)| Some(KeyWrite { keyspace: lock.keyspace, key: lock.key, write: it.write? }))
            .collect()
    }

    /// Commits an attempt that `shard` coordinates. Returns the writes of that shard's own part.
    pub fn commit(&mut self, shard: ShardId, id: AttemptId, decision: &Decision) -> PreparedWrites {
        let own = decision.writers.iter().find(|it| it.shard == shard);
        let writers = SmallVec::<_, 1>::from_iter(decision.writers.iter().copied().filter(|it| it.shard != shard));
        // Only another shard that writes needs to learn of the commit. For one that reads, an abort is the same.
        if !writers.is_empty() {
            self.commits.insert(id, CommitRecord { home: decision.home, writers });
        }
        let commit_index = own.map_or(0, |writer| writer.index);
        debug_assert!(
            own.is_none() || self.parts.get(&id).is_some_and(|part| part.index == commit_index),
            "a part must stay prepared until its attempt is decided"
        );
        self.resolve(id, commit_index)
    }

    /// Drops the commit record of `id`.
    pub fn forget(&mut self, id: AttemptId) {
        self.commits.remove(&id);
    }

    /// Keeps only the keys and commit records at `positions`, and all ranges. The child of a split inherits the whole
    /// state of its parent.
    pub fn restrict(&mut self, positions: &RangeInclusive<Position>) {
        self.commits.retain(|_, record| positions.contains(&record.home));
        self.locks = LockTable::default();
        for (id, mut part) in std::mem::take(&mut self.parts) {
            let keys = part.claim.keys.into_iter().zip(part.keys);
            (part.claim.keys, part.keys) = keys.filter(|(_, key)| positions.contains(&key.position)).unzip();
            if !part.claim.is_empty() {
                self.insert(id, part);
            }
        }
    }

    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        debug_assert!(!self.is_empty(), "an empty state must be omitted, because it would not decode");
        encode_list(&Vec::from_iter(&self.parts), out, |(id, part), out| {
            id.encode(out);
            part.encode(out);
        });
        encode_list(&Vec::from_iter(&self.commits), out, |(id, record), out| {
            id.encode(out);
            out.put_u32(record.home.0);
            Writer::encode_all(&record.writers, out);
        });
    }

    pub(crate) fn decode(r: &mut Reader) -> Result<TransactionState, WireError> {
        let parts = decode_list(r, usize::MAX, |r| Ok((AttemptId::decode(r)?, Box::new(PreparedPart::decode(r)?))))?;
        let commits = decode_list(r, usize::MAX, |r| {
            let id = AttemptId::decode(r)?;
            let home = Position(r.u32()?);
            Ok((id, CommitRecord { home, writers: Writer::decode_all(r)?.into() }))
        })?;
        // Replicas compare their encodings, so each state has only one. An empty state is not stored at all.
        let is_sorted = parts.is_sorted_by(|(a, _), (b, _)| a < b) && commits.is_sorted_by(|(a, _), (b, _)| a < b);
        let is_empty = parts.is_empty() && commits.is_empty();
        if !is_sorted || is_empty {
            return Err(WireError::InvalidValue { what: "list of transactions", got: parts.len() as u64 });
        }
        let mut state = TransactionState { commits: commits.into_iter().collect(), ..TransactionState::default() };
        parts.into_iter().for_each(|(id, part)| state.insert(id, part));
        Ok(state)
    }
}

impl PreparedPart {
    fn encode(&self, out: &mut Vec<u8>) {
        out.put_u32(self.home.0);
        out.put_u64(self.index);
        let keys = Vec::from_iter(self.claim.keys.iter().zip(&self.keys));
        encode_list(&keys, out, |(KeyLock { keyspace, key, is_exclusive }, PreparedKey { position, write }), out| {
            out.put_u32(keyspace.0);
            encode_bytes(key, out);
            out.put_u32(position.0);
            match write {
                None => out.put_u8(if *is_exclusive { EXCLUSIVE } else { SHARED }),
                Some(PreparedWrite::Delete) => out.put_u8(DELETE),
                Some(PreparedWrite::Put { value, expiry_ms }) => {
                    out.put_u8(PUT);
                    out.put_u64(*expiry_ms);
                    encode_bytes(value, out);
                }
            }
        });
        encode_list(&self.claim.ranges, out, |RangeLock { keyspace, range }, out| {
            out.put_u32(keyspace.0);
            range.encode(out);
        });
    }

    fn decode(r: &mut Reader) -> Result<PreparedPart, WireError> {
        let home = Position(r.u32()?);
        let index = r.u64()?;
        let keys = decode_list(r, TRANSACTION_ITEMS_MAX, |r| {
            let keyspace = KeyspaceId(r.u32()?);
            let key = decode_bytes(r)?;
            let position = Position(r.u32()?);
            let code = r.u8()?;
            if code > PUT || !(1..=KEY_BYTES_MAX).contains(&key.len()) {
                return Err(WireError::invalid("locked key", code));
            }
            let write = match code {
                DELETE => Some(PreparedWrite::Delete),
                PUT => Some(PreparedWrite::Put { expiry_ms: r.u64()?, value: decode_bytes(r)? }),
                _ => None,
            };
            Ok((KeyLock { keyspace, key, is_exclusive: code != SHARED }, PreparedKey { position, write }))
        })?;
        let ranges = decode_list(r, TRANSACTION_RANGES_MAX, |r| {
            Ok(RangeLock { keyspace: KeyspaceId(r.u32()?), range: KeyRange::decode(r)? })
        })?;
        let (locked, keys) = keys.into_iter().unzip();
        Ok(PreparedPart { home, index, claim: Claim { keys: locked, ranges }, keys })
    }
}
