//! Records: the state of one key in a backup, and its encoding.

use bytes::{Buf, BufMut, Bytes};

/// The value length of a deletion.
const DELETED: u32 = u32::MAX;
/// A delta stores an expiry again if it has moved by more than this, ms.
const EXPIRY_ERROR_MS: u64 = 2_000;
/// In an eventual keyspace, a record's key starts with the key's ring position, because replicas store keys so.
pub const POSITION_BYTES: usize = 4;

/// One key of a keyspace, or in a delta its deletion.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    /// 1 to 65,535 bytes.
    pub key: Bytes,
    /// `None` deletes the key. In an eventual keyspace, the value is a [list](pack).
    pub value: Option<Bytes>,
    /// The version in the old cluster. An eventual key has its stored expiry here, or 0, so a delta sees a new TTL.
    pub version: u64,
    /// The cluster's time at which the key expires in Unix ms, or 0 if it has no TTL.
    pub expiry_ms: u64,
}

impl Record {
    pub(crate) fn deletion(key: Bytes) -> Record {
        Record { key, value: None, version: 0, expiry_ms: 0 }
    }

    /// Returns whether both records of a key stem from the same write. Their expiries may differ slightly, because each
    /// backup converts them from log time anew. A change of a TTL always changes the version.
    pub fn is_same_write(&self, other: &Record) -> bool {
        self.version == other.version
            && self.value == other.value
            && self.expiry_ms.abs_diff(other.expiry_ms) <= EXPIRY_ERROR_MS
    }

    /// Returns whether the record's TTL has ended by `now_ms`, or is about to.
    pub(crate) fn may_have_expired(&self, now_ms: u64) -> bool {
        (1..=now_ms.saturating_add(EXPIRY_ERROR_MS)).contains(&self.expiry_ms)
    }

    /// Returns a copy that shares no buffer with other records.
    pub(crate) fn compacted(&self) -> Record {
        let value = self.value.as_deref().map(Bytes::copy_from_slice);
        Record { key: Bytes::copy_from_slice(&self.key), value, ..*self }
    }

    /// Returns the size of the key and the value.
    pub fn bytes(&self) -> usize {
        self.key.len() + self.value.as_ref().map_or(0, Bytes::len)
    }

    /// Appends the encoded record to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.put_u16_le(self.key.len() as u16);
        out.put_u32_le(self.value.as_ref().map_or(DELETED, |value| value.len() as u32));
        out.put_u64_le(self.version);
        out.put_u64_le(self.expiry_ms);
        out.put_slice(&self.key);
        out.put_slice(self.value.as_deref().unwrap_or_default());
    }

    /// Takes a record from the start of `input`. Returns `None` if it is malformed.
    pub fn decode(input: &mut Bytes) -> Option<Record> {
        let key_bytes = input.try_get_u16_le().ok()?;
        let value_bytes = input.try_get_u32_le().ok()?;
        let version = input.try_get_u64_le().ok()?;
        let expiry_ms = input.try_get_u64_le().ok()?;
        let key = take(input, key_bytes.into()).filter(|key| !key.is_empty())?;
        let value = if value_bytes == DELETED { None } else { Some(take(input, value_bytes)?) };
        Some(Record { key, value, version, expiry_ms })
    }
}

fn take(input: &mut Bytes, bytes: u32) -> Option<Bytes> {
    (input.len() >= bytes as usize).then(|| input.split_to(bytes as usize))
}

/// Encodes the values of an eventual key: its siblings, its elements, its last write, or its sum as an `i128`.
pub fn pack(values: &[Bytes]) -> Bytes {
    let mut list = Vec::new();
    for value in values {
        list.extend((value.len() as u32).to_le_bytes());
        list.extend_from_slice(value);
    }
    list.into()
}

/// Decodes the result of [`pack`]. Returns `None` if it is malformed.
pub fn unpack(mut list: Bytes) -> Option<Vec<Bytes>> {
    let mut values = Vec::new();
    while !list.is_empty() {
        let bytes = list.try_get_u32_le().ok()?;
        values.push(take(&mut list, bytes)?);
    }
    Some(values)
}
