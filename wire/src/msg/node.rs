//! Cluster map and status requests, which address a store instead of a shard (PROTOCOL.md §6.3).

use crate::codec::{Put, Reader, WireError, decode_exact};
use crate::limits::VERSION_MIN;
use crate::msg::client::StatusHeader;
use crate::ring::topology::ClusterMap;
use bytes::Bytes;

/// Appends a map request to `out`. `epoch` is the epoch of the requester's map, or 0 if it has none.
pub fn encode_map_request(epoch: u64, out: &mut Vec<u8>) {
    out.put_u64(epoch);
}

/// Decodes a map request and returns the epoch of the requester's map.
pub fn decode_map_request(body: Bytes) -> Result<u64, WireError> {
    decode_exact(body, Reader::u64)
}

/// Appends a map reply to `out`. `map` is `None` if the requester's map is up to date.
pub fn encode_map_reply(header: &StatusHeader, map: Option<&ClusterMap>, out: &mut Vec<u8>) {
    header.encode(0, out);
    if let Some(map) = map {
        map.encode(out);
    }
}

/// Decodes a map reply. The map is `None` if the reply contains only a header.
///
/// # Errors
/// Fails on malformed input. [`WireError::UnsupportedVersion`] if this build does not support the map's version.
pub fn decode_map_reply(body: Bytes) -> Result<(StatusHeader, Option<ClusterMap>), WireError> {
    let mut r = Reader::new(body);
    let (header, _) = StatusHeader::decode(&mut r)?;
    let rest = r.into_remaining();
    let map = if rest.is_empty() { None } else { Some(ClusterMap::decode(rest)?) };
    // The handshake shows only what one node supports. Another node may hold the cluster at an older version.
    if let Some(old) = map.as_ref().filter(|map| map.version < VERSION_MIN) {
        return Err(WireError::UnsupportedVersion { got: old.version });
    }
    Ok((header, map))
}

/// Appends a status reply to `out`: the header, then the JSON text.
pub fn encode_status_reply(header: &StatusHeader, json: &str, out: &mut Vec<u8>) {
    header.encode(0, out);
    out.put(json.as_bytes());
}

/// Decodes a status reply into its header and JSON text.
pub fn decode_status_reply(body: Bytes) -> Result<(StatusHeader, String), WireError> {
    let mut r = Reader::new(body);
    let (header, _) = StatusHeader::decode(&mut r)?;
    let text = r.into_remaining();
    let json = String::from_utf8(text.to_vec());
    Ok((header, json.map_err(|_| WireError::invalid("status text", text.len() as u64))?))
}
