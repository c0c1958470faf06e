//! Contexts: the tokens with which a write names the values that it replaces (PROTOCOL.md §11.2).

use super::clock::VersionVector;
use crate::codec::{Put, Reader, WireError, decode_exact};
use crate::entry::check_limit;
use crate::hex;
use crate::ids::{ClusterId, KeyspaceId};
use crate::limits::CONTEXT_ACTORS_MAX;
use std::fmt;
use std::str::FromStr;
use xxhash_rust::xxh3::xxh3_64;

/// What a read has seen of one key. A write with the context replaces those values and no others.
///
/// A context is valid only for its cluster, keyspace and key, and does not expire. Its text form, from `to_string` and
/// `parse`, is hexadecimal and about 30 characters long per replica that has written the key. A checksum detects
/// mistakes, but it is not a signature: do not accept contexts from people who may not delete the key.
///
/// ```
/// # use ringkv_wire::eventual::context::Context;
/// let text = Context::none().to_string();
/// assert_eq!(text.parse::<Context>()?, Context::none());
/// assert!("a typo".parse::<Context>().is_err());
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Context {
    clock: VersionVector,
    checksum: u64,
}

/// The error for a text that is not a [`Context`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the context is damaged; pass it exactly as a read of the same key returned it")]
pub struct ParseContextError;

impl Context {
    /// Returns the context of a writer that has read nothing. It is valid for every key, and replaces no value.
    pub const fn none() -> Context {
        Context { clock: VersionVector::EMPTY, checksum: 0 }
    }

    /// Returns the context for the `clock` of an object that was read.
    #[doc(hidden)]
    pub fn new(cluster: ClusterId, keyspace: KeyspaceId, key: &[u8], clock: VersionVector) -> Context {
        Context { checksum: checksum(cluster, keyspace, key, &clock), clock }
    }

    /// Returns whether the context covers no write.
    pub fn is_none(&self) -> bool {
        self.clock.is_empty()
    }

    /// Returns whether the context is intact and belongs to this key.
    #[doc(hidden)]
    pub fn belongs_to(&self, cluster: ClusterId, keyspace: KeyspaceId, key: &[u8]) -> bool {
        self.checksum == checksum(cluster, keyspace, key, &self.clock)
    }

    /// Returns the writes that the context covers.
    #[doc(hidden)]
    pub fn clock(&self) -> &VersionVector {
        &self.clock
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        self.clock.encode(out);
        if !self.is_none() {
            out.put_u64(self.checksum);
        }
    }

    pub(super) fn decode(r: &mut Reader) -> Result<Context, WireError> {
        let clock = VersionVector::decode(r)?;
        check_limit("actors of a context", clock.dots().len(), CONTEXT_ACTORS_MAX)?;
        Ok(Context { checksum: if clock.is_empty() { 0 } else { r.u64()? }, clock })
    }
}

fn checksum(cluster: ClusterId, keyspace: KeyspaceId, key: &[u8], clock: &VersionVector) -> u64 {
    if clock.is_empty() {
        return 0;
    }
    let mut bytes = [&cluster.0[..], &keyspace.0.to_le_bytes()].concat();
    clock.encode(&mut bytes);
    bytes.put(key);
    xxh3_64(&bytes)
}

impl fmt::Debug for Context {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Context({self})")
    }
}

impl fmt::Display for Context {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut bytes = Vec::new();
        self.encode(&mut bytes);
        f.write_str(&hex::encode(&bytes))
    }
}

impl FromStr for Context {
    type Err = ParseContextError;

    fn from_str(text: &str) -> Result<Context, ParseContextError> {
        let bytes = hex::decode(text).ok_or(ParseContextError)?;
        decode_exact(bytes.into(), Context::decode).map_err(|_| ParseContextError)
    }
}
