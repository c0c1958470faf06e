//! The resume token of a scan.
//!
//! A token is a format byte, the scan's scope (8 bytes), a shard ID (4 bytes), the last key of a page, and a checksum
//! (8 bytes). The ID tells an unordered scan the hash range that it was reading, even if that shard has split since.

use super::{ScanError, ScanSpec};
use crate::Error;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use ringkv_wire::ids::{ClusterId, KeyspaceId, ShardId};
use ringkv_wire::limits::KEY_BYTES_MAX;
use ringkv_wire::range::KeyRange;
use ringkv_wire::ring::hash::key_hash;
use std::fmt;
use std::str::FromStr;

/// The first byte of a token. Its text therefore never starts with `-`, which a command line would take for a flag.
const FORMAT: u8 = 2;
const HASH_BYTES: usize = 8;
/// The bytes before the key.
const HEADER_BYTES: usize = 1 + HASH_BYTES + 4;

/// The position after a page, from which any client of the cluster can continue the scan. A token never expires.
///
/// `to_string` and `parse` convert it to and from URL-safe text. A checksum detects damage, but a token is neither
/// secret nor signed: it contains the last key of its page. No token can lead a scan out of its range.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct ScanToken(Bytes);

/// Returns a hash of all that must be equal in a scan and the scan that resumes it.
pub(super) fn scope(cluster: ClusterId, keyspace: KeyspaceId, spec: &ScanSpec) -> u64 {
    let mut bytes = cluster.0.to_vec();
    bytes.push(u8::from(spec.unordered) + 2 * u8::from(spec.reverse));
    spec.range.encode(&mut bytes);
    spec.part.extend_scope(&mut bytes);
    key_hash(keyspace, &bytes)
}

fn checksum(bytes: &[u8]) -> [u8; HASH_BYTES] {
    key_hash(KeyspaceId(0), bytes).to_le_bytes()
}

impl ScanToken {
    pub(super) fn new(scope: u64, shard: ShardId, last_key: &[u8]) -> ScanToken {
        let mut bytes = [&[FORMAT][..], &scope.to_le_bytes(), &shard.0.to_le_bytes(), last_key].concat();
        bytes.extend(checksum(&bytes));
        ScanToken(bytes.into())
    }

    /// Returns the token as bytes: 21 more than the last key of its page.
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// Reverses [`ScanToken::as_bytes`].
    ///
    /// # Errors
    /// [`ScanError::MalformedToken`] unless `bytes` are those of a token.
    pub fn from_bytes(bytes: &[u8]) -> Result<ScanToken, Error> {
        let is_valid = bytes.split_last_chunk().is_some_and(|(body, sum)| {
            let key_bytes = body.len().saturating_sub(HEADER_BYTES);
            (1..=KEY_BYTES_MAX).contains(&key_bytes) && body[0] == FORMAT && checksum(body) == *sum
        });
        is_valid.then(|| ScanToken(Bytes::copy_from_slice(bytes))).ok_or(Error::Scan(ScanError::MalformedToken))
    }

    /// Returns the token's shard and the last key of its page, if it belongs to the scan with `scope` and `range`.
    pub(super) fn position(&self, scope: u64, range: &KeyRange) -> Result<(ShardId, &[u8]), ScanError> {
        let (header, key) = self.0[..self.0.len() - HASH_BYTES].split_at(HEADER_BYTES);
        let shard = ShardId(header.last_chunk().map_or(0, |bytes| u32::from_le_bytes(*bytes)));
        let is_own = header[1..=HASH_BYTES] == scope.to_le_bytes() && range.contains(key);
        is_own.then_some((shard, key)).ok_or(ScanError::ForeignToken)
    }
}

impl fmt::Display for ScanToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&URL_SAFE_NO_PAD.encode(&self.0))
    }
}

impl FromStr for ScanToken {
    type Err = Error;

    fn from_str(text: &str) -> Result<ScanToken, Error> {
        ScanToken::from_bytes(&URL_SAFE_NO_PAD.decode(text).unwrap_or_default())
    }
}
