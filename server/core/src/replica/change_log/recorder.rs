//! Packs the writes of one applied entry into change records.

use super::{CONTINUES, ChangeLogs, HAS_TIME, RecordKey, VALUE_APART};
use bytes::Bytes;
use ringkv_wire::ids::KeyspaceId;
use ringkv_wire::msg::watch::Change;
use std::collections::BTreeMap;

/// A record takes no further change once it has this size.
const RECORD_BYTES: usize = 16 << 10;
/// A larger value is stored apart from its record. A poll for other keys then does not read it, and a value of the
/// maximum size fits into the tree.
const INLINE_VALUE_BYTES_MAX: usize = 4 << 10;

/// A value that the caller must write to the tree.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredRecord {
    /// The keyspace of the change log.
    pub keyspace: KeyspaceId,
    /// The key.
    pub key: RecordKey,
    /// A record, or a value that is stored apart.
    pub value: Bytes,
    /// The log time at which the retention ends, ms.
    pub expiry_ms: u64,
}

/// Builds the change records of one entry. Pass it the writes in order, then call [`Recorder::finish`].
#[derive(Debug)]
pub struct Recorder<'a> {
    logs: &'a mut ChangeLogs,
    body: &'a Bytes,
    log_time_ms: u64,
    /// The unfinished record of each log, by the log's position in `logs`.
    open: BTreeMap<usize, OpenRecord>,
    stored: Vec<StoredRecord>,
}

#[derive(Debug)]
struct OpenRecord {
    /// A byte for the flags, the log time if a change has a TTL, and the changes.
    bytes: Vec<u8>,
    last_version: u64,
    value_apart: Option<Bytes>,
}

impl<'a> Recorder<'a> {
    /// Starts the records of an entry with this body and log time. A large value in `body` is not copied.
    pub fn new(logs: &'a mut ChangeLogs, body: &'a Bytes, log_time_ms: u64) -> Recorder<'a> {
        Recorder { logs, body, log_time_ms, open: BTreeMap::new(), stored: Vec::new() }
    }

    /// Records a write, unless its keyspace is not watched. `value` is `None` for a delete.
    pub fn push(&mut self, keyspace: KeyspaceId, key: &[u8], value: Option<&[u8]>, version: u64, ttl_ms: Option<u64>) {
        let value_bytes = value.map(|value| value.len() as u32);
        self.push_change(keyspace, Change { version, ttl_ms, key, value_bytes, is_expiry: false }, value);
    }

    /// Records that the TTL of `key` has ended.
    pub fn push_expiry(&mut self, keyspace: KeyspaceId, key: &[u8], version: u64) {
        self.push_change(keyspace, Change { version, ttl_ms: None, key, value_bytes: None, is_expiry: true }, None);
    }

    fn push_change(&mut self, keyspace: KeyspaceId, change: Change<'_>, value: Option<&[u8]>) {
        let Some(at) = self.logs.position(keyspace) else { return };
        if self.open.get(&at).is_some_and(|open| open.bytes.len() >= RECORD_BYTES || open.value_apart.is_some())
            && let Some(full) = self.open.remove(&at)
        {
            let continues = full.last_version == change.version;
            self.close(at, full, continues);
        }
        let new = || OpenRecord { bytes: vec![0], last_version: 0, value_apart: None };
        let open = self.open.entry(at).or_insert_with(new);
        open.last_version = change.version;
        if change.ttl_ms.is_some() && self.logs.has_timers && open.bytes[0] == 0 {
            open.bytes.splice(..1, [HAS_TIME].into_iter().chain(self.log_time_ms.to_le_bytes()));
        }
        change.encode(&mut open.bytes);
        match value {
            Some(value) if value.len() <= INLINE_VALUE_BYTES_MAX => open.bytes.extend_from_slice(value),
            Some(value) if self.body.as_ptr_range().contains(&value.as_ptr()) => {
                open.value_apart = Some(self.body.slice_ref(value));
            }
            other => open.value_apart = other.map(Bytes::copy_from_slice),
        }
    }

    /// Returns the values to write to the tree.
    pub fn finish(mut self) -> Vec<StoredRecord> {
        while let Some((at, open)) = self.open.pop_first() {
            self.close(at, open, false);
        }
        self.stored
    }

    fn close(&mut self, at: usize, OpenRecord { mut bytes, value_apart, .. }: OpenRecord, continues: bool) {
        let log = &mut self.logs.logs[at];
        let keyspace = log.keyspace.change_log();
        let expiry_ms = self.log_time_ms.saturating_add(log.setting.retention_ms);
        bytes[0] |= if continues { CONTINUES } else { 0 } | if value_apart.is_some() { VALUE_APART } else { 0 };
        // The memtable keeps a large buffer, and does not count its spare capacity.
        let record = Bytes::from(bytes.into_boxed_slice());
        self.stored.push(StoredRecord { keyspace, key: log.record_key(log.end), value: record, expiry_ms });
        let key = log.value_key(log.end);
        self.stored.extend(value_apart.map(|value| StoredRecord { keyspace, key, value, expiry_ms }));
        log.end += 1;
    }
}
