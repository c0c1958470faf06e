//! Serialization of the cluster map (PROTOCOL.md §6.3).

use crate::access::{NodeKey, Security, TokenInfo, Trust};
use crate::address::Address;
use crate::codec::{Put, Reader, WireError, ensure, variant};
use crate::entry::check_limit;
use crate::eventual::history::OwnerHistory;
use crate::eventual::{EventualPool, EventualSetting, Resolve};
use crate::ids::{ClusterId, Generation, Incarnation, KeyspaceId, NodeId, Position, ReplicaId, ShardId, StoreId};
use crate::limits::{MAP_VERSION_MIN, NAME_BYTES_MAX, VERSION, VERSION_MIN};
use crate::protocol::Feature;
use crate::ring::hash::Routing;
use crate::ring::size_limits::SizeLimits;
use crate::ring::topology::{
    ClusterMap, ClusterSettings, KeyspaceInfo, META_POOL, NodeInfo, PoolInfo, ReplicaInfo, ReplicaRole, ShardInfo,
    StoreReset, WatchSetting,
};
use crate::transaction::encode_list;
use crate::version::FIRST_INDEX_MAX;
use bytes::Bytes;
use std::collections::BTreeMap;
use std::sync::Arc;

const NODE_BYTES_MIN: usize = 29;
const RESET_BYTES: usize = 18;
const KEYSPACE_BYTES_MIN: usize = 8;
const POOL_BYTES: usize = 4;
const SHARD_BYTES_MIN: usize = 25;
const REPLICA_BYTES: usize = 15;
/// A flag in a keyspace's routing byte: a watch setting follows the name.
const WATCHED: u8 = 0x80;
/// A flag in the same byte: the settings of an eventual keyspace come last.
const EVENTUAL: u8 = 0x40;
/// A flag in a node's state byte: the node's leaders are evicted.
const LEADERS_OFF: u8 = 0x80;
/// A flag in the same byte: the node's key follows its resets.
const HAS_KEY: u8 = 0x40;
/// A flag in the same byte: the node is meta-only.
const META_ONLY: u8 = 0x20;
/// Flags of the map: replica moves are paused, and the last backup's time and the predecessor follow the first index.
const PAUSED: u8 = 1;
const HAS_BACKUP: u8 = 0x80;
const HAS_PREDECESSOR: u8 = 0x40;
/// The highest valid epoch. The limit keeps epoch arithmetic from overflowing.
const EPOCH_MAX: u64 = 1 << 60;
/// Maximum number of listed replicas of one shard. A joint configuration of them fits a Raft configuration entry.
const SHARD_REPLICAS_MAX: usize = 127;

impl ClusterMap {
    /// Appends the encoded map to `out`.
    ///
    /// # Panics
    /// If the name of a node, rack or keyspace is longer than 255 bytes. The code that builds the map must check that.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.put_u16(self.version);
        self.encode_topology(out);
        self.encode_private(out);
    }

    /// Appends the end of the map, of which a client sees only a part.
    fn encode_private(&self, out: &mut Vec<u8>) {
        Security::encode(self.security.as_deref(), out);
        self.encode_optional(&self.size_limits, self.version, out);
    }

    /// Appends the parts that are absent if they are empty, in the layout of `version`.
    fn encode_optional(&self, size_limits: &SizeLimits, version: u16, out: &mut Vec<u8>) {
        let has_histories = !self.owner_histories.is_empty() && version >= Feature::PastOwners.version();
        size_limits.encode(!has_histories, out);
        for (shard, history) in self.owner_histories.iter().filter(|_| has_histories) {
            out.put_u32(shard.0);
            history.encode(out);
        }
    }

    /// Appends a client's copy of the map to `out`. The copy has at most the `version` of the client's connection, no
    /// secrets, and no token but the client's `own`.
    ///
    /// `encoded` must be the output of [`ClusterMap::encode`]. A store keeps it, because encoding is slow.
    pub fn encode_for_client(&self, encoded: &[u8], version: u16, own: Option<&TokenInfo>, out: &mut Vec<u8>) {
        let mut secret = Vec::new();
        self.encode_private(&mut secret);
        out.put_u16(self.version.min(version));
        out.put(encoded.get(size_of::<u16>()..encoded.len().saturating_sub(secret.len())).unwrap_or_default());
        let visible = self.security.as_ref().map(|security| Security {
            tokens: own.into_iter().cloned().collect(),
            trust: Trust { revision: security.trust.revision, ..Trust::default() },
            rotation: security.rotation,
        });
        Security::encode(visible.as_ref(), out);
        self.encode_optional(&SizeLimits::visible(self, own), version, out);
    }

    fn encode_topology(&self, out: &mut Vec<u8>) {
        out.put(&self.cluster.0);
        out.put_u64(self.epoch);
        out.put_u64(self.settings.replace_after_ms);
        out.put_u64(self.settings.move_bytes_per_s);
        out.put_u64(self.settings.split_bytes);
        let flags = if self.settings.paused { PAUSED } else { 0 }
            | self.last_backup_ms.map_or(0, |_| HAS_BACKUP)
            | self.predecessor.map_or(0, |_| HAS_PREDECESSOR);
        out.put(&[flags, self.settings.auto_split.into(), self.last_pool]);
        out.put_u32(self.next_node.0);
        out.put_u32(self.next_keyspace.0);
        out.put_u64(self.first_index);
        self.last_backup_ms.into_iter().for_each(|ms| out.put_u64(ms));
        self.predecessor.into_iter().for_each(|cluster| out.put(&cluster.0));
        encode_list(&self.requests, out, |id, out| out.put_u64(*id));
        encode_list(&self.nodes, out, put_node);
        encode_list(&self.keyspaces, out, put_keyspace);
        encode_list(&self.pools, out, put_pool);
        encode_list(&self.shards, out, put_shard);
    }

    /// Decodes and validates a map, which must take up all of `bytes`. Memory use is bounded by the input size.
    ///
    /// # Errors
    /// Fails on malformed input, an unsorted list, a reference to a missing pool or store, a pool whose serving
    /// shards do not cover the ring exactly once, or a shard with two wanted replicas on one node.
    /// [`WireError::UnsupportedVersion`] if this build does not know the layout of the map's version. A map that
    /// decodes may still be too old to act on: see [`crate::protocol::check_member`].
    pub fn decode(bytes: Bytes) -> Result<ClusterMap, WireError> {
        let mut r = Reader::new(bytes);
        // The version comes first, because another version may have another layout.
        let version = r.u16()?;
        if !(MAP_VERSION_MIN..=VERSION).contains(&version) {
            return Err(WireError::UnsupportedVersion { got: version });
        }
        let cluster = ClusterId(r.layout()?);
        let epoch = r.u64()?;
        let replace_after_ms = r.u64()?;
        let move_bytes_per_s = r.u64()?;
        let split_bytes = r.u64()?;
        let flags = r.u8()?;
        ensure(flags & !(PAUSED | HAS_BACKUP | HAS_PREDECESSOR) == 0, "map flags", flags.into())?;
        let paused = flags & PAUSED != 0;
        let auto_split = r.variant("split flag")?;
        let map = ClusterMap {
            version,
            cluster,
            epoch,
            settings: ClusterSettings { replace_after_ms, move_bytes_per_s, paused, auto_split, split_bytes },
            last_pool: r.u8()?,
            next_node: NodeId(r.u32()?),
            next_keyspace: KeyspaceId(r.u32()?),
            first_index: r.u64()?,
            last_backup_ms: (flags & HAS_BACKUP != 0).then(|| r.u64()).transpose()?,
            predecessor: (flags & HAS_PREDECESSOR != 0).then(|| r.layout().map(ClusterId)).transpose()?,
            requests: decode_list(&mut r, "requests", 8, Reader::u64)?,
            nodes: decode_list(&mut r, "nodes", NODE_BYTES_MIN, decode_node)?,
            keyspaces: decode_list(&mut r, "keyspaces", KEYSPACE_BYTES_MIN, decode_keyspace)?,
            pools: decode_list(&mut r, "pools", POOL_BYTES, decode_pool)?,
            shards: decode_list(&mut r, "shards", SHARD_BYTES_MIN, decode_shard)?.into(),
            security: Security::decode(&mut r)?.map(Arc::new),
            size_limits: SizeLimits::decode(&mut r)?,
            owner_histories: decode_histories(&mut r)?,
        };
        r.finish()?;
        map.validate()?;
        Ok(map)
    }

    /// Decodes a map from a node's files or from the log of the meta group. A map from before [`VERSION_MIN`] gets that
    /// version: its cluster has had a full stop, and the features since then need no change of the stored data.
    ///
    /// # Errors
    /// Those of [`ClusterMap::decode`].
    pub fn decode_stored(bytes: Bytes) -> Result<ClusterMap, WireError> {
        let map = ClusterMap::decode(bytes)?;
        Ok(ClusterMap { version: map.version.max(VERSION_MIN), ..map })
    }

    fn validate(&self) -> Result<(), WireError> {
        ensure(self.epoch <= EPOCH_MAX, "epoch", self.epoch)?;
        ensure(self.first_index <= FIRST_INDEX_MAX, "first index", self.first_index)?;
        ensure(self.nodes.iter().all(|node| node.id < self.next_node), "next node ID", self.next_node.0.into())?;
        ensure(self.nodes.is_sorted_by(|a, b| a.id < b.id), "order of nodes", 0)?;
        ensure(self.keyspaces.is_sorted_by(|a, b| a.id < b.id), "order of keyspaces", 0)?;
        ensure(self.pools.is_sorted_by(|a, b| a.id < b.id), "order of pools", 0)?;
        ensure(self.shards.is_sorted_by(|a, b| a.id < b.id), "order of shards", 0)?;
        let may_have_histories = self.has_feature(Feature::PastOwners);
        ensure(may_have_histories || self.owner_histories.is_empty(), "version with histories", self.version.into())?;
        for keyspace in &self.keyspaces {
            let pool = self.pool(keyspace.pool);
            ensure(pool.is_some() && keyspace.pool != META_POOL, "pool of a keyspace", u64::from(keyspace.pool))?;
            ensure(keyspace.id < self.next_keyspace, "keyspace ID", keyspace.id.0.into())?;
            let in_eventual_pool = pool.is_some_and(|pool| pool.eventual.is_some());
            let is_plain = keyspace.routing == Routing::Whole && keyspace.watch.is_none();
            let fits = if keyspace.eventual.is_some() { in_eventual_pool && is_plain } else { !in_eventual_pool };
            ensure(fits, "mode of keyspace", keyspace.id.0.into())?;
        }
        self.shards.iter().try_for_each(|shard| self.validate_shard(shard))?;
        self.pools.iter().try_for_each(|pool| self.validate_ranges(pool))
    }

    fn validate_ranges(&self, pool: &PoolInfo) -> Result<(), WireError> {
        let first = self.shards.partition_point(|shard| shard.id.pool() < pool.id);
        let mut ranges = Vec::new();
        for shard in self.shards[first..].iter().take_while(|shard| shard.id.pool() == pool.id) {
            let id = shard.id;
            let range = shard.id.hash_range(pool.shard_bits);
            ensure(id.is_valid(pool.shard_bits) && shard.start == *range.start(), "range of shard", id.0.into())?;
            let is_split = !shard.is_serving() || id.parent(pool.shard_bits).is_some();
            ensure(!is_split || (pool.id != META_POOL && pool.eventual.is_none()), "split of shard", id.0.into())?;
            if shard.is_serving() {
                ranges.push((u64::from(range.start().0), u64::from(range.end().0) + 1));
            } else {
                let is_listed = |child| self.shard(child).is_some_and(ShardInfo::is_serving);
                let has_children = id.children(pool.shard_bits).is_some_and(|ids| ids.into_iter().all(is_listed));
                ensure(has_children, "children of shard", id.0.into())?;
            }
        }
        ranges.sort_unstable();
        let end = ranges.into_iter().try_fold(0, |at, (start, end)| (start == at).then_some(end));
        ensure(end == Some(1 << 32), "ranges of pool", pool.id.into())
    }

    fn validate_shard(&self, shard: &ShardInfo) -> Result<(), WireError> {
        let known = self.pools.binary_search_by_key(&shard.id.pool(), |p| p.id).is_ok();
        ensure(known, "pool of a shard", u64::from(shard.id.0))?;
        check_limit("replicas", shard.replicas.len(), SHARD_REPLICAS_MAX)?;
        for (at, replica) in shard.replicas.iter().enumerate() {
            let node = replica.store.node;
            ensure(self.address(replica.store).is_some(), "node of a replica", node.0.into())?;
            let is_wanted = |other: &ReplicaInfo| other.role != ReplicaRole::Leaving;
            let conflicts = |other: &ReplicaInfo| {
                let both_hosted = other.store == replica.store && !self.is_lost(other) && !self.is_lost(replica);
                both_hosted || (other.store.node == node && is_wanted(other) && is_wanted(replica))
            };
            ensure(!shard.replicas[..at].iter().any(conflicts), "duplicate replica on node", node.0.into())?;
        }
        Ok(())
    }
}

pub(crate) fn put_text(text: &str, out: &mut Vec<u8>) {
    assert!(text.len() <= NAME_BYTES_MAX, "name too long: {} bytes", text.len());
    out.put_u8(text.len() as u8);
    out.put(text.as_bytes());
}

fn put_node(node: &NodeInfo, out: &mut Vec<u8>) {
    out.put_u32(node.id.0);
    out.put_u64(node.incarnation.0);
    let leaders_off = if node.leaders_evicted { LEADERS_OFF } else { 0 };
    let meta_only = if node.meta_only { META_ONLY } else { 0 };
    out.put_u8(node.state as u8 | leaders_off | meta_only | node.key.map_or(0, |_| HAS_KEY));
    out.put_u16(node.weight);
    out.put_u16(node.stores);
    out.put_u16(node.versions.0);
    out.put_u16(node.versions.1);
    put_text(&node.name, out);
    put_text(&node.rack, out);
    put_text(&node.address.to_string(), out);
    put_text(&node.client_address.as_ref().map(Address::to_string).unwrap_or_default(), out);
    encode_list(&node.resets, out, |reset, out| {
        out.put_u16(reset.store);
        out.put_u64(reset.epoch);
        out.put_u64(reset.token);
    });
    node.key.iter().for_each(|key| out.put(&key.0));
}

fn put_keyspace(keyspace: &KeyspaceInfo, out: &mut Vec<u8>) {
    let [routing, delimiter] = keyspace.routing.to_wire();
    out.put_u32(keyspace.id.0);
    let flags = keyspace.watch.map_or(0, |_| WATCHED) | keyspace.eventual.map_or(0, |_| EVENTUAL);
    out.put(&[keyspace.pool, routing | flags, delimiter]);
    put_text(&keyspace.name, out);
    keyspace.watch.iter().for_each(|setting| setting.encode(out));
    if let Some(EventualSetting { resolve, read_quorum, write_quorum }) = keyspace.eventual {
        out.put(&[resolve as u8, read_quorum.unwrap_or(0), write_quorum.unwrap_or(0)]);
    }
}

fn put_pool(pool: &PoolInfo, out: &mut Vec<u8>) {
    out.put(&[pool.id, pool.replicas, pool.shard_bits, pool.eventual.map_or(0, |eventual| eventual.owners.max(1))]);
    pool.eventual.iter().for_each(|eventual| out.put_u64(eventual.created_epoch));
}

fn put_shard(shard: &ShardInfo, out: &mut Vec<u8>) {
    out.put_u32(shard.id.0);
    out.put_u32(shard.generation.0);
    out.put_u32(shard.start.0);
    out.put_u64(shard.revision);
    out.put_u8(shard.state as u8);
    encode_list(&shard.replicas, out, |replica, out| {
        replica.store.encode(out);
        out.put_u64(replica.id.0);
        out.put_u8(replica.role as u8);
    });
}

pub(crate) fn decode_list<T>(
    r: &mut Reader,
    what: &'static str,
    min_bytes: usize,
    decode_item: impl Fn(&mut Reader) -> Result<T, WireError>,
) -> Result<Vec<T>, WireError> {
    let count = r.count(what, min_bytes)?;
    r.items(count, decode_item)
}

/// Decodes the rest of the input.
fn decode_histories(r: &mut Reader) -> Result<BTreeMap<ShardId, OwnerHistory>, WireError> {
    let mut histories = BTreeMap::new();
    while r.remaining() > 0 {
        let shard = ShardId(r.u32()?);
        ensure(histories.keys().next_back() < Some(&shard), "order of owner histories", shard.0.into())?;
        histories.insert(shard, OwnerHistory::decode(r)?);
    }
    Ok(histories)
}

fn decode_node(r: &mut Reader) -> Result<NodeInfo, WireError> {
    let decode_reset = |r: &mut Reader| Ok(StoreReset { store: r.u16()?, epoch: r.u64()?, token: r.u64()? });
    let id = NodeId(r.u32()?);
    let incarnation = Incarnation(r.u64()?);
    let code = r.u8()?;
    Ok(NodeInfo {
        id,
        incarnation,
        state: variant(code & !(LEADERS_OFF | HAS_KEY | META_ONLY), "node state")?,
        leaders_evicted: code & LEADERS_OFF != 0,
        meta_only: code & META_ONLY != 0,
        weight: r.u16()?,
        stores: r.u16()?,
        versions: (r.u16()?, r.u16()?),
        name: decode_text(r, "node name")?,
        rack: decode_text(r, "rack")?,
        address: decode_address(r)?.ok_or(WireError::InvalidValue { what: "length of a node's address", got: 0 })?,
        client_address: decode_address(r)?,
        resets: decode_list(r, "resets", RESET_BYTES, decode_reset)?,
        key: (code & HAS_KEY != 0).then(|| r.layout().map(NodeKey)).transpose()?,
    })
}

fn decode_keyspace(r: &mut Reader) -> Result<KeyspaceInfo, WireError> {
    let id = KeyspaceId(r.u32()?);
    let pool = r.u8()?;
    let routing = r.u8()?;
    let delimiter = r.u8()?;
    let is_watched = routing & WATCHED != 0;
    let is_eventual = routing & EVENTUAL != 0;
    let routing = Routing::from_wire([routing & !(WATCHED | EVENTUAL), delimiter])?;
    let name = decode_text(r, "keyspace name")?;
    let watch = is_watched.then(|| WatchSetting::decode(r)).transpose()?;
    Ok(KeyspaceInfo { id, pool, routing, name, watch, eventual: is_eventual.then(|| decode_eventual(r)).transpose()? })
}

fn decode_eventual(r: &mut Reader) -> Result<EventualSetting, WireError> {
    let quorum = |count: u8| (count > 0).then_some(count);
    Ok(EventualSetting { resolve: Resolve::decode(r)?, read_quorum: quorum(r.u8()?), write_quorum: quorum(r.u8()?) })
}

fn decode_pool(r: &mut Reader) -> Result<PoolInfo, WireError> {
    let [id, replicas, shard_bits, owners] = r.layout()?;
    let eventual = if owners > 0 { Some(EventualPool { created_epoch: r.u64()?, owners }) } else { None };
    ensure(id != META_POOL || eventual.is_none(), "mode of the meta pool", owners.into())?;
    let pool = PoolInfo { id, replicas, shard_bits, eventual };
    check_limit("shard bits", usize::from(pool.shard_bits), 24)?;
    Ok(pool)
}

fn decode_shard(r: &mut Reader) -> Result<ShardInfo, WireError> {
    Ok(ShardInfo {
        id: ShardId(r.u32()?),
        generation: Generation(r.u32()?),
        start: Position(r.u32()?),
        revision: r.u64()?,
        state: r.variant("shard state")?,
        replicas: decode_list(r, "replicas", REPLICA_BYTES, decode_replica)?,
    })
}

fn decode_replica(r: &mut Reader) -> Result<ReplicaInfo, WireError> {
    Ok(ReplicaInfo { store: StoreId::decode(r)?, id: ReplicaId(r.u64()?), role: r.variant("replica role")? })
}

fn decode_address(r: &mut Reader) -> Result<Option<Address>, WireError> {
    let text = decode_text(r, "address of length")?;
    if text.is_empty() {
        return Ok(None);
    }
    // Only the canonical text is valid, so that equal maps have equal encodings.
    let address = text.parse::<Address>().ok().filter(|address| address.to_string() == text);
    address.map(Some).ok_or(WireError::invalid("address of length", text.len() as u64))
}

pub(crate) fn decode_text(r: &mut Reader, what: &'static str) -> Result<String, WireError> {
    let length = r.u8()?;
    let bytes = r.take(length.into())?;
    String::from_utf8(bytes.to_vec()).map_err(|_| WireError::invalid(what, length))
}
