//! Key hashing: maps a key to its position on the hash ring (PROTOCOL.md §1).
//!
//! Stored data depends on this mapping, so it must never change.

use crate::codec::WireError;
use crate::ids::{KeyspaceId, Position};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::{Xxh3, xxh3_64};

/// Selects the *routing key*, the part of a key that is hashed. It is fixed when the keyspace is created.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Routing {
    /// The whole key.
    Whole,
    /// The bytes before the first occurrence of this delimiter, or the whole key if it has no delimiter.
    Prefix(u8),
    /// The bytes between the first `{` and the next `}`, as in Redis Cluster. The whole key if that tag is missing or
    /// empty.
    #[default]
    HashTag,
}

impl Routing {
    /// Returns the ring position of `key` in `keyspace`.
    pub fn position(&self, keyspace: KeyspaceId, key: &[u8]) -> Position {
        position(key_hash(keyspace, self.routing_key(key)))
    }

    /// Returns the code and the delimiter.
    pub(crate) fn to_wire(self) -> [u8; 2] {
        match self {
            Routing::Whole => [1, 0],
            Routing::Prefix(delimiter) => [2, delimiter],
            Routing::HashTag => [3, 0],
        }
    }

    /// Reverses [`Routing::to_wire`].
    pub(crate) fn from_wire(bytes: [u8; 2]) -> Result<Routing, WireError> {
        match bytes {
            [1, 0] => Ok(Routing::Whole),
            [2, delimiter] => Ok(Routing::Prefix(delimiter)),
            [3, 0] => Ok(Routing::HashTag),
            [code, _] => Err(WireError::invalid("routing", code)),
        }
    }

    /// Returns the part of `key` that is hashed.
    #[inline]
    pub fn routing_key<'k>(&self, key: &'k [u8]) -> &'k [u8] {
        let until = |from: &'k [u8], byte: u8| from.iter().position(|&b| b == byte).map(|at| &from[..at]);
        match *self {
            Routing::Whole => key,
            Routing::Prefix(delimiter) => until(key, delimiter).unwrap_or(key),
            // Client and store run this for every key, and most keys have no tag.
            Routing::HashTag if !has_brace(key) => key,
            Routing::HashTag => {
                let tag = key.iter().position(|&b| b == b'{').and_then(|open| until(&key[open + 1..], b'}'));
                tag.filter(|t| !t.is_empty()).unwrap_or(key)
            }
        }
    }
}

/// Returns whether `key` contains `{`.
///
/// The compiler turns each fixed-size block into one vector comparison, and the last block overlaps the others. For
/// keys of up to 64 bytes, this is faster than a call of `memchr`.
#[inline]
fn has_brace(key: &[u8]) -> bool {
    #[inline]
    fn in_block<const N: usize>(block: &[u8; N]) -> bool {
        block.iter().fold(false, |found, &byte| found | (byte == b'{'))
    }
    if let Some(last) = key.last_chunk::<16>() {
        return in_block(last) || key[..key.len() - 1].as_chunks::<16>().0.iter().any(in_block);
    }
    match (key.first_chunk::<8>(), key.last_chunk::<8>()) {
        (Some(first), Some(last)) => in_block(first) | in_block(last),
        _ => key.contains(&b'{'),
    }
}

/// Returns the 64-bit XXH3 hash of the keyspace ID (a little-endian `u32`) followed by the routing key `part`.
#[inline]
pub fn key_hash(keyspace: KeyspaceId, part: &[u8]) -> u64 {
    match part.len() {
        8..=12 => hash_in_registers(keyspace, part, xxh3_9_to_16),
        16..=28 => hash_in_registers(keyspace, part, xxh3_17_to_32),
        _ => None,
    }
    .unwrap_or_else(|| hash_buffered(keyspace, part))
}

fn hash_buffered(keyspace: KeyspaceId, part: &[u8]) -> u64 {
    // One-shot hashing of a contiguous buffer is several times faster than streaming.
    let mut buffer = [0; 128];
    if let Some(dest) = buffer.get_mut(4..4 + part.len()) {
        dest.copy_from_slice(part);
        buffer[..4].copy_from_slice(&keyspace.0.to_le_bytes());
        return xxh3_64(&buffer[..4 + part.len()]);
    }
    let mut hasher = Xxh3::new();
    hasher.update(&keyspace.0.to_le_bytes());
    hasher.update(part);
    hasher.digest()
}

/// The first 7 words of the default XXH3 secret.
const SECRET: [u64; 7] = [
    0xbe4b_a423_396c_feb8,
    0x1cad_21f7_2c81_017c,
    0xdb97_9083_e96d_d4de,
    0x1f67_b3b7_a4a4_4072,
    0x78e5_c0cc_4ee6_79cb,
    0x2172_ffcc_7dd0_5a82,
    0x8e24_43f7_7446_08b8,
];

/// Fast path for common key lengths: builds the first 8 input bytes in a register. Concatenating the input in memory
/// and reloading it at another width stalls store forwarding, which costs more than the hash.
#[inline]
fn hash_in_registers(keyspace: KeyspaceId, part: &[u8], hash: impl Fn(u64, &[u8]) -> Option<u64>) -> Option<u64> {
    let first = u64::from(u32::from_le_bytes(*part.first_chunk()?));
    hash(u64::from(keyspace.0) | first << 32, part)
}

/// XXH3 for inputs of 9 to 16 bytes. `first` is the first 8 input bytes; the last 8 are read from `part`.
#[inline]
fn xxh3_9_to_16(first: u64, part: &[u8]) -> Option<u64> {
    let last = u64::from_le_bytes(*part.last_chunk()?);
    let low = first ^ SECRET[3] ^ SECRET[4];
    let high = last ^ SECRET[5] ^ SECRET[6];
    let bytes = part.len() as u64 + 4;
    Some(avalanche(bytes.wrapping_add(low.swap_bytes()).wrapping_add(high).wrapping_add(mul_fold64(low, high))))
}

/// XXH3 for inputs of 17 to 32 bytes. `first` is the first 8 input bytes; the others are read from `part`.
#[inline]
fn xxh3_17_to_32(first: u64, part: &[u8]) -> Option<u64> {
    let second = u64::from_le_bytes(*part.get(4..)?.first_chunk()?);
    let (words, _) = part.last_chunk::<16>()?.as_chunks::<8>();
    let [low, high] = [words[0], words[1]].map(u64::from_le_bytes);
    let bytes = part.len() as u64 + 4;
    let front = mul_fold64(first ^ SECRET[0], second ^ SECRET[1]);
    let back = mul_fold64(low ^ SECRET[2], high ^ SECRET[3]);
    Some(avalanche(bytes.wrapping_mul(0x9e37_79b1_85eb_ca87).wrapping_add(front).wrapping_add(back)))
}

/// Returns the XOR of the two halves of the 128-bit product.
#[inline]
fn mul_fold64(a: u64, b: u64) -> u64 {
    let product = u128::from(a) * u128::from(b);
    product as u64 ^ (product >> 64) as u64
}

/// The XXH3 finalizer, which makes every input bit affect every output bit.
#[inline]
fn avalanche(hash: u64) -> u64 {
    let hash = (hash ^ hash >> 37).wrapping_mul(0x1656_6791_9e37_79f9);
    hash ^ hash >> 32
}

/// Returns the ring position of a hash: its top 32 bits.
pub fn position(hash: u64) -> Position {
    Position((hash >> 32) as u32)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hashes_match_the_golden_vectors_in_protocol_md() {
        let page = include_str!("../../PROTOCOL.md");
        for (keyspace, key) in [(1, ""), (1, "a"), (1, "key=10"), (2, "key=10"), (1, "0123456789abcdef")] {
            let hash = key_hash(KeyspaceId(keyspace), key.as_bytes());
            let row = format!("| {keyspace} | `{key}` | {hash:#018x} | {:#010x} |", position(hash).0);
            assert!(page.contains(&row), "PROTOCOL.md is missing this test vector: {row}");
        }
    }

    #[test]
    fn fast_paths_match_xxh3_at_every_length() {
        for (keyspace, len) in (0..=300).flat_map(|len| [(7_u32, len), (0xfedc_ba98, len)]) {
            let part: Vec<u8> = (0..len).map(|i| (i * 151) as u8 ^ keyspace as u8).collect();
            let whole = [keyspace.to_le_bytes().as_slice(), &part].concat();
            assert_eq!(key_hash(KeyspaceId(keyspace), &part), xxh3_64(&whole), "{len} bytes");
        }
    }

    #[test]
    fn brace_is_found_at_every_position() {
        for len in 0..70 {
            assert!(!has_brace(&vec![b'a'; len]));
            for at in 0..len {
                let key: Vec<u8> = (0..len).map(|i| if i == at { b'{' } else { b'a' }).collect();
                assert!(has_brace(&key), "position {at} of {len}");
            }
        }
    }

    #[test]
    fn routing_selects_the_hashed_part_of_a_key() {
        assert_eq!(Routing::Whole.routing_key(b"a/b"), b"a/b");
        assert_eq!(Routing::Prefix(b'/').routing_key(b"a/b/c"), b"a");
        assert_eq!(Routing::Prefix(b'/').routing_key(b"abc"), b"abc");
        assert_eq!(Routing::HashTag.routing_key(b"x{tag}y"), b"tag");
        assert_eq!(Routing::HashTag.routing_key(b"x{}y"), b"x{}y");
        assert_eq!(Routing::HashTag.routing_key(b"x{open"), b"x{open");
    }
}
