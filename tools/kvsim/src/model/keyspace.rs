//! Every write that one keyspace of one shard has received, from which the model derives the contents at any index.

use bytes::Bytes;
use ringkv_wire::range::KeyRange;
use ringkv_wire::value::{Value, ttl_to_ms};
use ringkv_wire::version::index_of;
use std::collections::BTreeMap;

/// The stored state of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    /// The value.
    pub value: Bytes,
    /// The version of the operation that wrote the record.
    pub version: u64,
    /// The log time, in ms, from which the key is absent. `None` means that the key has no TTL.
    pub expiry_ms: Option<u64>,
}

impl Record {
    /// Returns whether the record is visible at the log time `log_time_ms`.
    pub fn is_live(&self, log_time_ms: u64) -> bool {
        self.expiry_ms.is_none_or(|expiry_ms| log_time_ms < expiry_ms)
    }

    /// Returns whether a read of this record can return `found`, if the reader has applied an entry with the log time
    /// `log_time_ms`. The reader's clock may be ahead of that time, so the TTL may be shorter.
    pub fn matches(&self, found: &Value, log_time_ms: u64) -> bool {
        let is_ttl_possible = match (self.expiry_ms, found.ttl) {
            (Some(expiry_ms), Some(ttl)) => (1..=expiry_ms.saturating_sub(log_time_ms)).contains(&ttl_to_ms(ttl)),
            (expiry_ms, ttl) => expiry_ms.is_none() && ttl.is_none(),
        };
        self.version == found.version && is_ttl_possible && self.value == found.value
    }
}

/// One change of one key. The writes of a command share a version, and include only its last write to each key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Write {
    /// The key.
    pub key: Bytes,
    /// The version of the operation.
    pub version: u64,
    /// The key's new state, or `None` for a deletion or an expiry.
    pub record: Option<Record>,
    /// Whether the change only reports that the key's TTL has ended.
    pub is_expiry: bool,
}

/// The writes of a keyspace, in the order of the log and by key.
#[derive(Clone, Default)]
pub(super) struct KeyspaceHistory {
    pub(super) writes: Vec<Write>,
    /// The ascending positions in `writes` of each key's writes.
    by_key: BTreeMap<Bytes, Vec<usize>>,
    /// The expiry of each key whose last write has a TTL and is in the current change log.
    pub(super) unreported: BTreeMap<Bytes, u64>,
}

impl KeyspaceHistory {
    pub(super) fn push(&mut self, write: Write, is_watched: bool) {
        match write.record.as_ref().and_then(|record| record.expiry_ms).filter(|_| is_watched) {
            Some(expiry_ms) => self.unreported.insert(write.key.clone(), expiry_ms),
            None => self.unreported.remove(&write.key),
        };
        self.by_key.entry(write.key.clone()).or_default().push(self.writes.len());
        self.writes.push(write);
    }

    /// Forgets the records of the keys that `keep` rejects. Their writes remain, so positions in `writes` stay valid.
    pub(super) fn retain_keys(&mut self, keep: impl Fn(&[u8]) -> bool) {
        self.by_key.retain(|key, _| keep(key));
    }

    /// Returns the record that the entries up to `index` have left for `key`. It may have expired.
    pub(super) fn get(&self, key: &[u8], index: u64) -> Option<&Record> {
        self.last_record(self.by_key.get(key)?, index)
    }

    /// Like [`KeyspaceHistory::get`], for all keys in `range`, in ascending order.
    pub(super) fn records<'h>(
        &'h self,
        range: &KeyRange,
        index: u64,
    ) -> impl Iterator<Item = (&'h Bytes, &'h Record)> + use<'h> {
        let KeyRange { start, end } = range.clone();
        let keys = self.by_key.range(start..).take_while(move |(key, _)| end.as_ref().is_none_or(|end| *key < end));
        keys.filter_map(move |(key, positions)| Some((key, self.last_record(positions, index)?)))
    }

    fn last_record(&self, positions: &[usize], index: u64) -> Option<&Record> {
        let count = positions.partition_point(|&at| index_of(self.writes[at].version) <= index);
        self.writes[*positions[..count].last()?].record.as_ref()
    }
}
