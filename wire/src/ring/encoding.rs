//! Serialization of the cluster map (PROTOCOL.md §6.3), and the settings digest derived from it (§7).

use crate::address::Address;
use crate::codec::{Put, Reader, WireError};
use crate::ids::{ClusterId, Generation, KeyspaceId, NodeId, Position, ShardId, StoreId};
use crate::ring::hash::Routing;
use crate::ring::topology::{ClusterMap, KeyspaceInfo, NodeInfo, PoolInfo, ShardInfo};
use bytes::Bytes;

const NODE_BYTES_MIN: usize = 16;
const KEYSPACE_BYTES_MIN: usize = 8;
const POOL_BYTES: usize = 4;
const SHARD_BYTES_MIN: usize = 16;

impl ClusterMap {
    /// Appends the encoded map to `out`.
    ///
    /// # Panics
    /// If a rack name or keyspace name is longer than 255 bytes. The code that builds the map must validate names.
    pub fn encode(&self, out: &mut Vec<u8>) {
        self.encode_parts(true, out);
    }

    /// Returns the digest that stores compare in the handshake: `xxh3_64` of the map, encoded without addresses.
    pub fn settings_digest(&self) -> u64 {
        let mut bytes = Vec::new();
        self.encode_parts(false, &mut bytes);
        xxhash_rust::xxh3::xxh3_64(&bytes)
    }

    fn encode_parts(&self, addresses: bool, out: &mut Vec<u8>) {
        out.put(&self.cluster.0);
        out.put_u64(self.epoch);
        out.put_u32(self.nodes.len() as u32);
        for node in &self.nodes {
            assert!(node.rack.len() <= 255, "rack name too long: {} bytes", node.rack.len());
            out.put_u32(node.id.0);
            out.put_u16(node.weight);
            out.put_u16(node.stores);
            out.put_u32(node.rack.len() as u32);
            out.put(node.rack.as_bytes());
            if addresses {
                put_address(Some(&node.address), out);
                put_address(node.client_address.as_ref(), out);
            }
        }
        out.put_u32(self.keyspaces.len() as u32);
        for keyspace in &self.keyspaces {
            assert!(keyspace.name.len() <= 255, "keyspace name too long: {} bytes", keyspace.name.len());
            let (routing, delimiter) = match keyspace.routing {
                Routing::Whole => (1, 0),
                Routing::Prefix(delimiter) => (2, delimiter),
                Routing::HashTag => (3, 0),
            };
            out.put_u32(keyspace.id.0);
            out.put(&[keyspace.pool, routing, delimiter, keyspace.name.len() as u8]);
            out.put(keyspace.name.as_bytes());
        }
        out.put_u32(self.pools.len() as u32);
        for pool in &self.pools {
            out.put(&[pool.id, pool.replicas, pool.shard_bits, 0]);
        }
        out.put_u32(self.shards.len() as u32);
        for shard in &self.shards {
            out.put_u32(shard.id.0);
            out.put_u32(shard.generation.0);
            out.put_u32(shard.start.0);
            out.put_u32(shard.replicas.len() as u32);
            for replica in &shard.replicas {
                out.put_u32(replica.node.0);
                out.put_u16(replica.store);
                out.put_u16(0);
            }
        }
    }

    /// Decodes and validates a map, which must take up all of `bytes`. Memory use is bounded by the input size.
    ///
    /// # Errors
    /// Fails on malformed input, an unsorted list, a reference to a missing pool or store, a pool whose first hash
    /// range does not start at 0, or a shard with two replicas on one node.
    pub fn decode(bytes: Bytes) -> Result<ClusterMap, WireError> {
        let mut r = Reader::new(bytes);
        let (cluster, epoch) = (ClusterId(r.layout()?), r.u64()?);
        let nodes = decode_list(&mut r, "nodes", NODE_BYTES_MIN, decode_node)?;
        let keyspaces = decode_list(&mut r, "keyspaces", KEYSPACE_BYTES_MIN, decode_keyspace)?;
        let pools = decode_list(&mut r, "pools", POOL_BYTES, decode_pool)?;
        let shards = decode_list(&mut r, "shards", SHARD_BYTES_MIN, decode_shard)?;
        r.finish()?;
        let map = ClusterMap { cluster, epoch, nodes, keyspaces, pools, shards };
        map.validate()?;
        Ok(map)
    }

    fn validate(&self) -> Result<(), WireError> {
        let ensure = |condition: bool, what: &'static str, got: u64| {
            if condition { Ok(()) } else { Err(WireError::InvalidValue { what, got }) }
        };
        ensure(self.nodes.is_sorted_by(|a, b| a.id < b.id), "order of nodes", 0)?;
        ensure(self.keyspaces.is_sorted_by(|a, b| a.id < b.id), "order of keyspaces", 0)?;
        ensure(self.pools.is_sorted_by(|a, b| a.id < b.id), "order of pools", 0)?;
        let sort_key = |s: &ShardInfo| (s.id.pool(), s.start);
        ensure(self.shards.is_sorted_by(|a, b| sort_key(a) < sort_key(b)), "order of shards", 0)?;
        for keyspace in &self.keyspaces {
            let known = self.pools.binary_search_by_key(&keyspace.pool, |p| p.id).is_ok();
            ensure(known, "pool of a keyspace", u64::from(keyspace.pool))?;
        }
        for pool in &self.pools {
            let first = self.shards.partition_point(|s| s.id.pool() < pool.id);
            let starts_at_zero = self.shards.get(first).is_some_and(|s| s.id.pool() == pool.id && s.start.0 == 0);
            ensure(starts_at_zero, "first shard of pool", u64::from(pool.id))?;
        }
        for shard in &self.shards {
            let known = self.pools.binary_search_by_key(&shard.id.pool(), |p| p.id).is_ok();
            ensure(known, "pool of a shard", u64::from(shard.id.0))?;
            for (at, replica) in shard.replicas.iter().enumerate() {
                ensure(self.address(*replica).is_some(), "node of a replica", u64::from(replica.node.0))?;
                let duplicate = shard.replicas.iter().take(at).any(|r| r.node == replica.node);
                ensure(!duplicate, "duplicate replica on node", u64::from(replica.node.0))?;
            }
        }
        Ok(())
    }
}

fn decode_list<T>(
    r: &mut Reader,
    what: &'static str,
    min_bytes: usize,
    decode_item: impl Fn(&mut Reader) -> Result<T, WireError>,
) -> Result<Vec<T>, WireError> {
    let count = r.count(what, min_bytes)?;
    (0..count).map(|_| decode_item(r)).collect()
}

fn decode_node(r: &mut Reader) -> Result<NodeInfo, WireError> {
    let (id, weight, stores) = (NodeId(r.u32()?), r.u16()?, r.u16()?);
    let rack_bytes = r.u32()? as usize;
    crate::entry::check_limit("rack bytes", rack_bytes, 255)?;
    let rack = decode_string("rack", r.take(rack_bytes)?)?;
    let address = decode_address(r)?.ok_or(WireError::InvalidValue { what: "length of a node's address", got: 0 })?;
    Ok(NodeInfo { id, address, client_address: decode_address(r)?, weight, rack, stores })
}

fn decode_keyspace(r: &mut Reader) -> Result<KeyspaceInfo, WireError> {
    let (id, pool) = (KeyspaceId(r.u32()?), r.u8()?);
    let (routing, delimiter, name_bytes) = (r.u8()?, r.u8()?, usize::from(r.u8()?));
    let routing = match (routing, delimiter) {
        (1, 0) => Routing::Whole,
        (2, delimiter) => Routing::Prefix(delimiter),
        (3, 0) => Routing::HashTag,
        _ => return Err(WireError::InvalidValue { what: "routing", got: u64::from(routing) }),
    };
    Ok(KeyspaceInfo { id, pool, routing, name: decode_string("keyspace name", r.take(name_bytes)?)? })
}

fn decode_pool(r: &mut Reader) -> Result<PoolInfo, WireError> {
    let pool = PoolInfo { id: r.u8()?, replicas: r.u8()?, shard_bits: r.u8()? };
    r.expect_zeros(1)?;
    crate::entry::check_limit("shard bits", usize::from(pool.shard_bits), 24)?;
    Ok(pool)
}

fn decode_shard(r: &mut Reader) -> Result<ShardInfo, WireError> {
    let (id, generation, start) = (ShardId(r.u32()?), Generation(r.u32()?), Position(r.u32()?));
    let count = r.count("replicas", 8)?;
    let mut replicas = Vec::with_capacity(count);
    for _ in 0..count {
        replicas.push(StoreId { node: NodeId(r.u32()?), store: r.u16()? });
        r.expect_zeros(2)?;
    }
    Ok(ShardInfo { id, generation, start, replicas })
}

fn put_address(address: Option<&Address>, out: &mut Vec<u8>) {
    let text = address.map(Address::to_string).unwrap_or_default();
    out.put_u16(text.len() as u16);
    out.put(text.as_bytes());
}

fn decode_address(r: &mut Reader) -> Result<Option<Address>, WireError> {
    let length = r.u16()?;
    if length == 0 {
        return Ok(None);
    }
    let text = decode_string("address of length", r.take(usize::from(length))?)?;
    // Only the canonical text is valid, so that equal maps have equal encodings.
    let address = text.parse::<Address>().ok().filter(|address| address.to_string() == text);
    address.map(Some).ok_or(WireError::InvalidValue { what: "address of length", got: u64::from(length) })
}

fn decode_string(what: &'static str, bytes: Bytes) -> Result<String, WireError> {
    String::from_utf8(bytes.to_vec()).map_err(|_| WireError::InvalidValue { what, got: bytes.len() as u64 })
}
