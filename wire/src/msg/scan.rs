//! The payloads of a scan query: one page of one shard (PROTOCOL.md §6.11).

use crate::codec::{Put, Reader, WireError, ensure};
use crate::entry::check_limit;
use crate::limits::{KEY_BYTES_MAX, VALUE_BYTES_MAX};
use crate::range::KeyRange;
use bytes::Bytes;

/// The most rows in one reply. A store lowers a larger request to this.
pub const SCAN_ROWS_MAX: u32 = 4096;
/// The most bytes of keys and values in one reply, unless it has a single row. A store lowers a larger request to this.
pub const SCAN_BYTES_MAX: u32 = 1 << 20;

const KEYS_ONLY: u8 = 1;
const OVERSIZED_START: u8 = 2;
const REVERSE: u8 = 4;
/// The encoded size of a row without its key and value.
const ROW_HEADER_BYTES: usize = 22;

/// A request for the first rows that a shard has in a range.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScanRequest {
    /// The keys that remain to be read.
    pub range: KeyRange,
    /// The most rows to return, at least 1.
    pub rows: u32,
    /// The most bytes of keys and values to return.
    pub bytes: u32,
    /// Whether the rows have empty values.
    pub keys_only: bool,
    /// Whether the row of the key at which the page [starts](ScanRequest::starts_at) may exceed `bytes`.
    pub oversized_start: bool,
    /// Whether the page starts at the end of `range`, and its keys descend.
    pub reverse: bool,
}

impl ScanRequest {
    /// Returns whether the range allows no key before `key`, in the order of the page.
    pub fn starts_at(&self, key: &[u8]) -> bool {
        match self.reverse {
            true => self.range.end.as_ref().is_some_and(|end| end.strip_suffix(&[0]) == Some(key)),
            false => self.range.start == key,
        }
    }

    /// Returns the payload of the query.
    pub fn encode(&self) -> Bytes {
        let mut out = Vec::new();
        out.put_u32(self.rows);
        out.put_u32(self.bytes);
        out.put_u8(
            u8::from(self.keys_only) * KEYS_ONLY
                + u8::from(self.oversized_start) * OVERSIZED_START
                + u8::from(self.reverse) * REVERSE,
        );
        self.range.encode(&mut out);
        out.into()
    }

    /// Decodes the payload of a query.
    ///
    /// # Errors
    /// Fails if the payload is malformed, has an unknown flag, or asks for 0 rows.
    pub fn decode(payload: Bytes) -> Result<ScanRequest, WireError> {
        let mut reader = Reader::new(payload);
        let rows = reader.u32()?;
        let bytes = reader.u32()?;
        let flags = reader.u8()?;
        let range = KeyRange::decode(&mut reader)?;
        reader.finish()?;
        ensure(rows > 0, "number of rows", 0)?;
        ensure(flags & !(KEYS_ONLY | OVERSIZED_START | REVERSE) == 0, "scan flags", flags.into())?;
        let keys_only = flags & KEYS_ONLY != 0;
        let oversized_start = flags & OVERSIZED_START != 0;
        Ok(ScanRequest { range, rows, bytes, keys_only, oversized_start, reverse: flags & REVERSE != 0 })
    }
}

/// A key with its value. `B` is [`Bytes`] after decoding, and can be a slice for encoding.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScanRow<B = Bytes> {
    /// The key, 1 to 65,535 bytes.
    pub key: B,
    /// The value, at most 16 MiB.
    pub value: B,
    /// The version of the write.
    pub version: u64,
    /// The remaining time to live in ms, or 0 if the key does not expire.
    pub ttl_ms: u64,
}

impl<B: AsRef<[u8]>> ScanRow<B> {
    /// Appends the row to the payload of a reply. [`ScanNext::encode_end`] must follow the last row.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let key = self.key.as_ref();
        let value = self.value.as_ref();
        out.reserve(ROW_HEADER_BYTES + key.len() + value.len());
        out.put_u16(key.len() as u16);
        out.put_u32(value.len() as u32);
        out.put_u64(self.version);
        out.put_u64(self.ttl_ms);
        out.put(key);
        out.put(value);
    }
}

/// The first key of the range that a page has not examined.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScanNext {
    /// The key, 1 to 65,535 bytes. It may be deleted or expired.
    pub key: Bytes,
    /// The bytes that the key's row would count toward [`ScanRequest::bytes`], or 0 if it has no row.
    pub row_bytes: u32,
}

impl ScanNext {
    /// Appends the end of a reply. `next` is `None` if the shard has no further keys in the range.
    pub fn encode_end(next: Option<&ScanNext>, out: &mut Vec<u8>) {
        let (key, row_bytes) = next.map_or((&[][..], 0), |next| (&next.key[..], next.row_bytes));
        // Growing by doubling would waste as much memory as a large row takes.
        out.reserve_exact(8 + key.len());
        out.put_u16(0);
        out.put_u32(row_bytes);
        out.put_u16(key.len() as u16);
        out.put(key);
    }
}

/// One page of one shard.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ScanReply {
    /// All keys that the shard has in the range before `next`, in the requested order. May be empty.
    pub rows: Vec<ScanRow>,
    /// Where the next page starts, or `None` if the shard has no further keys in the range.
    pub next: Option<ScanNext>,
}

impl ScanReply {
    /// Returns the payload of the reply.
    pub fn encode(&self) -> Bytes {
        let mut out = Vec::new();
        self.rows.iter().for_each(|row| row.encode(&mut out));
        ScanNext::encode_end(self.next.as_ref(), &mut out);
        out.into()
    }

    /// Decodes the payload of a reply. The rows share the memory of `payload`, and the next key does not.
    ///
    /// # Errors
    /// Fails if the payload is malformed or exceeds a limit.
    pub fn decode(payload: Bytes) -> Result<ScanReply, WireError> {
        let mut reader = Reader::new(payload);
        let mut rows = Vec::new();
        while let key_bytes @ 1..=KEY_BYTES_MAX = usize::from(reader.u16()?) {
            let value_bytes = reader.u32()? as usize;
            let version = reader.u64()?;
            let ttl_ms = reader.u64()?;
            check_limit("value length", value_bytes, VALUE_BYTES_MAX)?;
            check_limit("number of rows", rows.len() + 1, SCAN_ROWS_MAX as usize)?;
            rows.push(ScanRow { key: reader.take(key_bytes)?, value: reader.take(value_bytes)?, version, ttl_ms });
        }
        let row_bytes = reader.u32()?;
        let key_bytes = reader.u16()?;
        let key = Bytes::copy_from_slice(&reader.take(key_bytes.into())?);
        reader.finish()?;
        ensure(!key.is_empty() || row_bytes == 0, "size of an absent next row", row_bytes.into())?;
        Ok(ScanReply { rows, next: (!key.is_empty()).then_some(ScanNext { key, row_bytes }) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn payloads_round_trip_and_truncations_are_refused() {
        let range = KeyRange::prefix("a");
        let request = ScanRequest { range, rows: 7, bytes: 9, keys_only: true, oversized_start: false, reverse: true };
        let row = ScanRow { key: Bytes::from("ab"), value: Bytes::from("c"), version: 3, ttl_ms: 4 };
        let reply = ScanReply { rows: vec![row], next: Some(ScanNext { key: "ac".into(), row_bytes: 5 }) };
        let asked = request.encode();
        let answered = reply.encode();
        assert_eq!(answered, &b"\x02\0\x01\0\0\0\x03\0\0\0\0\0\0\0\x04\0\0\0\0\0\0\0abc\0\0\x05\0\0\0\x02\0ac"[..]);
        assert!((0..asked.len()).all(|len| ScanRequest::decode(asked.slice(..len)).is_err()));
        assert!((0..answered.len()).all(|len| ScanReply::decode(answered.slice(..len)).is_err()));
        assert!(ScanRequest::decode(ScanRequest { rows: 0, ..request.clone() }.encode()).is_err());
        assert_eq!((ScanRequest::decode(asked), ScanReply::decode(answered)), (Ok(request), Ok(reply)));
        assert_eq!(ScanReply::decode(ScanReply::default().encode()), Ok(ScanReply::default()));
    }
}
