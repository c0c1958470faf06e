//! The payload of a `Turn` query, which reserves keys for one run of a read-modify-write loop (PROTOCOL.md §6.20).
//!
//! The reply is a [`QueueReply`](crate::msg::lock::QueueReply).

use super::{decode_bytes, decode_flag, decode_list, encode_bytes, encode_list};
use crate::codec::{Put, Reader, WireError};
use crate::entry::check_limit;
use crate::limits;
use crate::msg::watch::POLL_WAIT_MS;
use crate::range::KeyRange;
use bytes::Bytes;

/// The most keys of one reservation: those of two runs.
pub const KEYS_MAX: usize = 2 * limits::TRANSACTION_ITEMS_MAX;
/// The most ranges of one reservation.
pub const RANGES_MAX: usize = 2 * limits::TRANSACTION_RANGES_MAX;

/// The action of a [`Reservation`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, zerocopy::TryFromBytes)]
#[repr(u8)]
pub enum TurnStep {
    /// Waits until the owner is the first, and then holds the keys.
    #[default]
    Take = 0,
    /// Gives up the keys but not the place, and waits until the owner is the first.
    Wait = 1,
    /// Gives up the keys and the place. The reply has a turn if nobody holds or awaits the keys of this request.
    End = 2,
}

/// A request for a turn on keys of one shard and keyspace.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Reservation {
    /// The action.
    pub step: TurnStep,
    /// A random number that identifies the turn in all shards.
    pub owner: u64,
    /// The highest place that any shard has given the owner, or 0.
    pub place: u64,
    /// The longest wait in the queue, at most 2,000 ms.
    pub wait_ms: u16,
    /// The time for which the owner wants to hold the keys, ms. The leader limits it.
    pub duration_ms: u32,
    /// Whether the owner writes the keyspace, in any shard.
    pub writes: bool,
    /// Whether the owner does not even share the keys that it only reads.
    pub is_alone: bool,
    /// The keys, each with whether the owner writes it.
    pub keys: Vec<(Bytes, bool)>,
    /// The ranges that the owner reads.
    pub ranges: Vec<KeyRange>,
}

impl Reservation {
    /// Returns the encoded request.
    pub fn encode(&self) -> Bytes {
        let mut out = vec![self.step as u8, u8::from(self.writes), u8::from(self.is_alone)];
        out.put_u64(self.owner);
        out.put_u64(self.place);
        out.put_u16(self.wait_ms);
        out.put_u32(self.duration_ms);
        encode_list(&self.keys, &mut out, |(key, is_written), out| {
            encode_bytes(key, out);
            out.put_u8(u8::from(*is_written));
        });
        encode_list(&self.ranges, &mut out, KeyRange::encode);
        out.into()
    }

    /// Reverses [`Reservation::encode`].
    ///
    /// # Errors
    /// Fails on malformed, truncated or trailing bytes, or a violated limit.
    pub fn decode(payload: Bytes) -> Result<Reservation, WireError> {
        let mut r = Reader::new(payload);
        let request = Reservation {
            step: r.variant("turn step")?,
            writes: decode_flag(&mut r)?,
            is_alone: decode_flag(&mut r)?,
            owner: r.u64()?,
            place: r.u64()?,
            wait_ms: r.u16()?,
            duration_ms: r.u32()?,
            keys: decode_list(&mut r, KEYS_MAX, |r| Ok((decode_bytes(r)?, decode_flag(r)?)))?,
            ranges: decode_list(&mut r, RANGES_MAX, KeyRange::decode)?,
        };
        check_limit("wait for a turn", request.wait_ms.into(), POLL_WAIT_MS as usize)?;
        for (key, _) in &request.keys {
            check_limit("key bytes", key.len(), limits::KEY_BYTES_MAX)?;
        }
        r.finish().map(|()| request)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encoding_matches_the_specification_and_rejects_truncation() {
        let request = Reservation {
            step: TurnStep::Wait,
            owner: 2,
            place: 3,
            wait_ms: 4,
            duration_ms: 5,
            writes: true,
            is_alone: false,
            keys: vec![("k".into(), true)],
            ranges: vec![KeyRange::all()],
        };
        let expected: [&[u8]; 3] = [
            b"\x01\x01\0\x02\0\0\0\0\0\0\0\x03\0\0\0\0\0\0\0\x04\0\x05\0\0\0",
            b"\x01\0\0\0\x01\0\0\0k\x01",
            b"\x01\0\0\0\0\0\0\0\0",
        ];
        let bytes = request.encode();
        assert_eq!(bytes, expected.concat());
        assert!((0..bytes.len()).all(|at| Reservation::decode(bytes.slice(..at)).is_err()));
        assert_eq!(Reservation::decode(bytes), Ok(request));
    }
}
