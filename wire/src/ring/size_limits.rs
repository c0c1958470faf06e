//! The size limits of keyspaces, which are an optional part of the cluster map (PROTOCOL.md §6.3).

use super::encoding::{decode_list, decode_text, put_text};
use super::topology::ClusterMap;
use crate::access::{Right, TokenInfo};
use crate::codec::{Put, Reader, WireError, ensure};
use crate::ids::KeyspaceId;
use crate::transaction::encode_list;
use std::collections::{BTreeMap, BTreeSet};

/// The lowest size limit, bytes.
pub const SIZE_LIMIT_BYTES_MIN: u64 = 1 << 20;

/// The size limits of a cluster's keyspaces.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SizeLimits {
    /// The limit for each name, in bytes. Like a grant, it also applies to a later keyspace of that name, so the
    /// administrator of a keyspace cannot remove it by dropping the keyspace.
    pub bytes: BTreeMap<String, u64>,
    /// The keyspaces that have reached their limit. They refuse writes that add data.
    pub full: BTreeSet<KeyspaceId>,
}

/// Returns whether the holder of `token` may see the size, the limit and the load of the keyspace `name`. `None` stands
/// for a sender with all rights.
pub fn may_see_usage(token: Option<&TokenInfo>, name: &str) -> bool {
    token.is_none_or(|token| token.allows(Right::Monitor, None) || token.allows(Right::Read, Some(name)))
}

impl SizeLimits {
    /// Returns the part of the limits of `map` that the holder of `token` may see.
    pub(super) fn visible(map: &ClusterMap, token: Option<&TokenInfo>) -> SizeLimits {
        let mut limits = map.size_limits.clone();
        limits.bytes.retain(|name, _| may_see_usage(token, name));
        limits.full.retain(|&id| map.keyspace_by_id(id).is_some_and(|info| may_see_usage(token, &info.name)));
        limits
    }

    /// Appends the limits to `out`, or nothing if there are none and the map ends here.
    pub(super) fn encode(&self, is_last: bool, out: &mut Vec<u8>) {
        if !self.bytes.is_empty() || !is_last {
            encode_list(&Vec::from_iter(&self.bytes), out, |&(name, &bytes), out| {
                put_text(name, out);
                out.put_u64(bytes);
            });
            encode_list(&Vec::from_iter(&self.full), out, |id, out| out.put_u32(id.0));
        }
    }

    /// Decodes the limits, which are absent if the input has ended.
    pub(super) fn decode(r: &mut Reader) -> Result<SizeLimits, WireError> {
        if r.remaining() == 0 {
            return Ok(SizeLimits::default());
        }
        let bytes = decode_list(r, "size limits", 9, |r| Ok((decode_text(r, "keyspace name")?, r.u64()?)))?;
        let full = decode_list(r, "full keyspaces", 4, |r| r.u32().map(KeyspaceId))?;
        let is_sorted = bytes.is_sorted_by(|a, b| a.0 < b.0) && full.is_sorted_by(|a, b| a < b);
        ensure(is_sorted && (!bytes.is_empty() || r.remaining() > 0), "order of size limits", 0)?;
        Ok(SizeLimits { bytes: bytes.into_iter().collect(), full: full.into_iter().collect() })
    }
}
