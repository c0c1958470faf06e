//! The payloads of a `Validate` query, which confirms that keys are unchanged since they were read (PROTOCOL.md §6.17).
//!
//! If all first reads have ended before any validation begins, and all validations succeed, then the keys had those
//! values at one instant. A read-only transaction therefore needs no log entry.

use super::{decode_bytes, decode_flag, decode_list, encode_bytes, encode_list};
use crate::codec::{Put, Reader, WireError, ensure};
use crate::limits;
use bytes::Bytes;

/// The payload of the reply if no key has changed or is locked. Any other payload means that one may have changed.
pub const UNCHANGED: &[u8] = &[1];
/// The payload of the reply if a key may have changed.
pub const CHANGED: &[u8] = &[0];

/// The result of a linearizable read of one key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Observation {
    /// The key had this version.
    Version(u64),
    /// The key was absent at this applied index of its shard, or of an ancestor.
    AbsentAt(u64),
}

/// Returns the payload of a query for at most 20,000 keys of one shard and keyspace.
pub fn encode_request(keys: &[(Bytes, Observation)]) -> Bytes {
    let mut out = Vec::new();
    encode_list(keys, &mut out, |(key, observation), out| {
        let (Observation::Version(number) | Observation::AbsentAt(number)) = *observation;
        encode_bytes(key, out);
        out.put_u8(u8::from(matches!(observation, Observation::Version(_))));
        out.put_u64(number);
    });
    out.into()
}

/// Reverses [`encode_request`].
///
/// # Errors
/// Fails on malformed, truncated or trailing bytes, an invalid key length, or too many keys.
pub fn decode_request(payload: Bytes) -> Result<Vec<(Bytes, Observation)>, WireError> {
    let mut r = Reader::new(payload);
    let keys = decode_list(&mut r, limits::TRANSACTION_ITEMS_MAX, |r| {
        let key = decode_bytes(r)?;
        let is_present = decode_flag(r)?;
        let number = r.u64()?;
        ensure((1..=limits::KEY_BYTES_MAX).contains(&key.len()), "key bytes", key.len() as u64)?;
        Ok((key, if is_present { Observation::Version(number) } else { Observation::AbsentAt(number) }))
    })?;
    r.finish().map(|()| keys)
}
