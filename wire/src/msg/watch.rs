//! The payloads of a watch poll, and the entries that maintain a shard's change logs (PROTOCOL.md §6.12).
//!
//! A shard numbers the change records of each watched keyspace from 0, without gaps. A poll asks for the changes of a
//! key range from one record on, and the leader holds it until there are some.

use crate::codec::{Put, Reader, WireError, decode_exact, ensure};
use crate::entry::{check_limit, take};
use crate::ids::KeyspaceId;
use crate::limits::OPERATIONS_MAX;
use crate::range::KeyRange;
use crate::ring::topology::WatchSetting;
use bytes::Bytes;
use std::ops::RangeInclusive;

/// The longest time for which a leader holds a poll, ms.
pub const POLL_WAIT_MS: u64 = 2_000;
/// The valid retentions of a change log, ms: 1 second to 365 days.
pub const RETENTION_MS: RangeInclusive<u64> = 1_000..=365 * 86_400_000;

/// A request for the next changes of one keyspace in one shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PollRequest {
    /// The [`WatchSetting::since_epoch`] of the change log. 0 asks only for the current log and its end.
    pub since_epoch: u64,
    /// The number of the first record to read.
    pub from: u64,
    /// False if the client awaits the end of a command, and so needs even a reply without changes at once.
    pub may_wait: bool,
    /// The keys of interest.
    pub range: KeyRange,
}

/// The answer to a [`PollRequest`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PollReply {
    /// The matching changes, which may be none.
    Changes(Changes),
    /// The keyspace records no changes.
    Disabled,
    /// The first record has expired, or the change log was turned off since.
    Compacted,
    /// The shard has never had the requested position.
    UnknownPosition,
}

/// The matching changes of consecutive records.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Changes {
    /// The setting of the change log.
    pub setting: WatchSetting,
    /// The number of the first record that the leader has not read.
    pub next: u64,
    /// Whether the record `next` has more writes of the last command that was read.
    pub is_partial: bool,
    /// The encoded [`Change`]s, in the order of their versions.
    pub encoded: Bytes,
}

/// The part of an encoded change that precedes its value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Change<'a> {
    /// The version of the write.
    pub version: u64,
    /// The rest of the TTL in ms, which may be 0: as of the write in a record, and as of the poll in a reply.
    pub ttl_ms: Option<u64>,
    /// The key, 1 to 65,535 bytes.
    pub key: &'a [u8],
    /// The length of the value, or `None` for a delete or an expiry.
    pub value_bytes: Option<u32>,
    /// Whether the key is absent because its TTL has ended.
    pub is_expiry: bool,
}

/// The body of an [`EntryKind::Watch`](crate::entry::EntryKind::Watch) entry.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WatchedKeyspaces {
    /// The epoch of the cluster map that has these settings.
    pub epoch: u64,
    /// All watched keyspaces of the shard's pool, sorted by ID.
    pub keyspaces: Vec<(KeyspaceId, WatchSetting)>,
    /// Whether the shard keeps a [`Timer`] for each TTL from now on. It is false in the entries of earlier builds, so
    /// that a replica which replays them ends with the same tree as one that has flushed them.
    pub has_timers: bool,
    /// Whether the shard has [`Sweep`] entries from now on. It is false before protocol version 13.
    pub has_sweeps: bool,
}

/// The end of the TTL of a write to a watched keyspace. A later write may have replaced the value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Timer {
    /// The log time at which the TTL ends, ms.
    pub expiry_ms: u64,
    /// The key, 1 to 65,535 bytes.
    pub key: Bytes,
}

/// The body of an [`EntryKind::Expire`](crate::entry::EntryKind::Expire) entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DueTimers {
    /// The keyspace of the keys.
    pub keyspace: KeyspaceId,
    /// At most 1,024 different timers.
    pub timers: Vec<Timer>,
}

/// The body of an [`EntryKind::Sweep`](crate::entry::EntryKind::Sweep) entry.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Sweep {
    /// The keyspace whose change log has the rows.
    pub keyspace: KeyspaceId,
    /// The index that the leader had applied before it read the rows. The entry changes no row of a later index.
    pub read_index: u64,
    /// Whether all records have the present retention after this entry.
    pub ends_retention_change: bool,
    /// The rows to change.
    pub rows: Vec<SweptRow>,
}

/// A row of a change log (FORMAT.md §5.1) that a [`Sweep`] changes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SweptRow {
    /// The row's key, at most 255 bytes.
    pub key: Bytes,
    /// The new expiry in log time, ms. 0 deletes the row.
    pub expiry_ms: u64,
    /// The length of the value that stays, so that a replica can bound the memory of its reads.
    pub value_bytes: u32,
}

/// The value length that marks a delete.
const DELETED: u32 = u32::MAX;
/// The value length that marks an expiry.
const EXPIRED: u32 = u32::MAX - 1;
/// The encoding of a TTL that has ended, because 0 stands for none.
const TTL_ENDED: u64 = u64::MAX;

/// Returns the XXH3-128 hash that stands for `key` where the key itself may be too long (FORMAT.md §5.1).
pub fn key_digest(key: &[u8]) -> [u8; 16] {
    xxhash_rust::xxh3::xxh3_128(key).to_be_bytes()
}

impl DueTimers {
    /// Returns the body of the entry.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        out.put_u32(self.keyspace.0);
        out.put_u32(self.timers.len() as u32);
        for Timer { expiry_ms, key } in &self.timers {
            out.put_u64(*expiry_ms);
            out.put_u16(key.len() as u16);
            out.put(key);
        }
        out
    }

    /// Decodes the body of an entry.
    pub fn decode(body: Bytes) -> Result<DueTimers, WireError> {
        let mut r = Reader::new(body);
        let keyspace = KeyspaceId(r.u32()?);
        let count = r.count("timers", 10)?;
        check_limit("timers", count, OPERATIONS_MAX)?;
        let timers = r.items(count, |r| {
            let expiry_ms = r.u64()?;
            let key_bytes = r.u16()?;
            Ok(Timer { expiry_ms, key: r.take(key_bytes.into())? })
        })?;
        r.finish().map(|()| DueTimers { keyspace, timers })
    }
}

impl SweptRow {
    /// Returns the deletion of the row with `key`.
    pub fn deletion(key: &[u8]) -> SweptRow {
        SweptRow { key: Bytes::copy_from_slice(key), expiry_ms: 0, value_bytes: 0 }
    }

    /// Returns whether the row is deleted, rather than written again.
    pub fn is_deletion(&self) -> bool {
        self.expiry_ms == 0
    }
}

impl Sweep {
    /// Returns whether the entry writes any row again, which takes disk space until a compaction.
    pub fn adds_data(&self) -> bool {
        !self.rows.iter().all(SweptRow::is_deletion)
    }

    /// Returns the body of the entry.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        out.put_u32(self.keyspace.0);
        out.put_u64(self.read_index);
        out.put_u8(self.ends_retention_change.into());
        out.put_u32(self.rows.len() as u32);
        for row in &self.rows {
            out.put_u8(row.key.len() as u8);
            out.put(&row.key);
            out.put_u64(row.expiry_ms);
            out.put_u32(row.value_bytes);
        }
        out
    }

    /// Decodes the body of an entry.
    pub fn decode(body: Bytes) -> Result<Sweep, WireError> {
        let mut r = Reader::new(body);
        let keyspace = KeyspaceId(r.u32()?);
        let read_index = r.u64()?;
        let flags = r.u8()?;
        check_limit("flags of a sweep", flags.into(), 1)?;
        let mut rows = Vec::new();
        for _ in 0..r.count("swept rows", 13)? {
            let key_bytes = r.u8()?;
            rows.push(SweptRow { key: r.take(key_bytes.into())?, expiry_ms: r.u64()?, value_bytes: r.u32()? });
        }
        r.finish().map(|()| Sweep { keyspace, read_index, ends_retention_change: flags == 1, rows })
    }
}

impl PollRequest {
    /// Appends the encoded request to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.put_u64(self.since_epoch);
        out.put_u64(self.from);
        out.put_u8(self.may_wait.into());
        self.range.encode(out);
    }

    /// Decodes a request, which must take up all of `bytes`.
    pub fn decode(bytes: Bytes) -> Result<PollRequest, WireError> {
        let mut r = Reader::new(bytes);
        let since_epoch = r.u64()?;
        let from = r.u64()?;
        let may_wait = r.u8()?;
        check_limit("wait flag", may_wait.into(), 1)?;
        let request = PollRequest { since_epoch, from, may_wait: may_wait == 1, range: KeyRange::decode(&mut r)? };
        r.finish().map(|()| request)
    }
}

impl PollReply {
    /// Appends the encoded reply to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        match self {
            PollReply::Changes(Changes { setting, next, is_partial, encoded }) => {
                out.put_u8(u8::from(*is_partial));
                setting.encode(out);
                out.put_u64(*next);
                out.put(encoded);
            }
            PollReply::Disabled => out.put_u8(2),
            PollReply::Compacted => out.put_u8(3),
            PollReply::UnknownPosition => out.put_u8(4),
        }
    }

    /// Decodes a reply, which must take up all of `bytes`. [`Change::decode`] checks the changes themselves.
    pub fn decode(bytes: Bytes) -> Result<PollReply, WireError> {
        let mut r = Reader::new(bytes);
        let reply = match r.u8()? {
            kind @ (0 | 1) => {
                let setting = WatchSetting::decode(&mut r)?;
                let next = r.u64()?;
                let encoded = r.into_remaining();
                return Ok(PollReply::Changes(Changes { setting, next, is_partial: kind == 1, encoded }));
            }
            2 => PollReply::Disabled,
            3 => PollReply::Compacted,
            4 => PollReply::UnknownPosition,
            got => return Err(WireError::invalid("kind of a poll reply", got)),
        };
        r.finish().map(|()| reply)
    }
}

impl<'a> Change<'a> {
    /// Appends the change without its value to `out`. The value follows it.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.put_u64(self.version);
        out.put_u64(self.ttl_ms.map_or(0, |ms| if ms == 0 { TTL_ENDED } else { ms }));
        out.put_u32(self.value_bytes.unwrap_or(if self.is_expiry { EXPIRED } else { DELETED }));
        out.put_u16(self.key.len() as u16);
        out.put(self.key);
    }

    /// Decodes a change from the start of `bytes`, and leaves `bytes` at its value.
    pub fn decode(bytes: &mut &'a [u8]) -> Result<Change<'a>, WireError> {
        let version = u64::from_le_bytes(take_array(bytes)?);
        let ttl_ms = Some(u64::from_le_bytes(take_array(bytes)?)).filter(|&ms| ms != 0);
        let ttl_ms = ttl_ms.map(|ms| if ms == TTL_ENDED { 0 } else { ms });
        let length = u32::from_le_bytes(take_array(bytes)?);
        let value_bytes = (length < EXPIRED).then_some(length);
        let is_expiry = length == EXPIRED;
        let key_bytes = u16::from_le_bytes(take_array(bytes)?);
        Ok(Change { version, ttl_ms, key: take(bytes, key_bytes.into())?, value_bytes, is_expiry })
    }

    /// Takes the change's value from the start of `bytes`. Returns `None` for a delete.
    pub fn take_value(&self, bytes: &mut &'a [u8]) -> Result<Option<&'a [u8]>, WireError> {
        self.value_bytes.map(|length| take(bytes, length as usize)).transpose()
    }
}

impl WatchedKeyspaces {
    /// Appends the encoded list to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.put_u64(self.epoch);
        out.put_u16(self.keyspaces.len() as u16);
        out.put_u16(u16::from(self.has_timers) | u16::from(self.has_sweeps) << 1);
        for (keyspace, setting) in &self.keyspaces {
            out.put_u32(keyspace.0);
            setting.encode(out);
        }
    }

    /// Decodes the body of an entry.
    pub fn decode_entry(body: Bytes) -> Result<WatchedKeyspaces, WireError> {
        decode_exact(body, WatchedKeyspaces::decode)
    }

    /// Decodes a list, and checks its epoch and its order.
    pub fn decode(r: &mut Reader) -> Result<WatchedKeyspaces, WireError> {
        let epoch = r.u64()?;
        let count = r.u16()?;
        let flags = r.u16()?;
        check_limit("flags of watch settings", flags.into(), 3)?;
        let keyspaces = r.items(count.into(), |r| Ok((KeyspaceId(r.u32()?), WatchSetting::decode(r)?)))?;
        ensure(epoch != 0 && keyspaces.is_sorted_by(|a, b| a.0 < b.0), "list of watched keyspaces of epoch", epoch)?;
        Ok(WatchedKeyspaces { epoch, keyspaces, has_timers: flags & 1 != 0, has_sweeps: flags & 2 != 0 })
    }
}

impl WatchSetting {
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        out.put_u64(self.since_epoch);
        out.put_u64(self.retention_ms);
    }

    pub(crate) fn decode(r: &mut Reader) -> Result<WatchSetting, WireError> {
        match (r.u64()?, r.u64()?) {
            (0, _) => Err(WireError::InvalidValue { what: "epoch of a change log", got: 0 }),
            (since_epoch, retention_ms) => Ok(WatchSetting { since_epoch, retention_ms }),
        }
    }
}

fn take_array<const N: usize>(bytes: &mut &[u8]) -> Result<[u8; N], WireError> {
    let (array, rest) = bytes.split_first_chunk().ok_or(WireError::Truncated { wanted: N, left: bytes.len() })?;
    *bytes = rest;
    Ok(*array)
}
