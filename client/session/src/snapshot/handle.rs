//! The description of a snapshot, with which any client of the cluster can read it.

use super::{RENEW_INTERVAL, STORE_TIMEOUT_MS, pin_query, store_call};
use crate::scan::Fetch;
use crate::{Call, Command, Error, Part, StoreQuery};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use ringkv_wire::checksum;
use ringkv_wire::codec::{Put, Reader, WireError};
use ringkv_wire::ids::{ClusterId, KeyspaceId, Position, ShardId, StoreId};
use ringkv_wire::msg::pin::{ALL_SHARDS, PinId, PinPoint, PinRequest, PinStep, PinnedScan, fan_out_ms};
use ringkv_wire::msg::query::{Query, QueryKind};
use ringkv_wire::ring::topology::{ClusterMap, KeyspaceInfo};
use std::collections::BTreeSet;
use std::fmt;
use std::ops::RangeInclusive;
use std::str::FromStr;
use std::time::Duration;

/// The first byte of an encoded handle.
const FORMAT: u8 = 1;
/// The number of renewals after which the followers have their pins, so that the interval may grow.
const EARLY_RENEWALS: u64 = 2;
/// The longest interval between renewals, ms. After 30 s, a store may give the room of a pin to another.
const RENEW_INTERVAL_MS_MAX: u64 = 15_000;

/// The pinned state of one shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PinnedShard {
    /// The shard, which may have split since.
    pub shard: ShardId,
    /// The last entry that the state includes.
    pub index: u64,
    /// The log time from which the TTLs of the rows count, ms.
    pub log_time_ms: u64,
    /// The steady clock of the first store when it took its pin, Unix ms.
    pub wall_ms: u64,
    /// The stores that may have a pin. The first has confirmed it.
    pub stores: Vec<StoreId>,
    pub(super) shard_bits: u8,
}

impl PinnedShard {
    pub(super) fn positions(&self) -> RangeInclusive<Position> {
        self.shard.hash_range(self.shard_bits)
    }

    fn is_within(&self, unit: ShardId) -> bool {
        self.shard == unit || self.shard.ancestors(self.shard_bits).any(|ancestor| ancestor == unit)
    }
}

/// The pins of a snapshot. `to_string` and `parse` convert it to and from URL-safe text.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotHandle {
    /// The shards by pool, and within a pool in ring order.
    pub shards: Vec<PinnedShard>,
    pub(crate) id: PinId,
    pub(super) cluster: ClusterId,
    /// The keyspace that renewals name.
    pub(super) keyspace: KeyspaceId,
    pub(super) lease_ms: u32,
}

impl SnapshotHandle {
    fn of_pool(&self, pool: u8) -> &[PinnedShard] {
        let rest = &self.shards[self.shards.partition_point(|it| it.shard.pool() < pool)..];
        &rest[..rest.partition_point(|it| it.shard.pool() == pool)]
    }

    /// Returns the pin of `unit`, or those of its descendants in ring order.
    pub fn within(&self, unit: ShardId) -> std::slice::Iter<'_, PinnedShard> {
        let pool = self.of_pool(unit.pool());
        let rest = &pool[pool.partition_point(|it| it.positions().start() < unit.hash_range(it.shard_bits).start())..];
        rest[..rest.partition_point(|it| it.is_within(unit))].iter()
    }

    /// Returns the latest [`PinnedShard::log_time_ms`] within the hash range of `unit`.
    pub fn log_time_ms(&self, unit: ShardId) -> Option<u64> {
        self.within(unit).map(|pinned| pinned.log_time_ms).max()
    }

    /// Returns the latest [`PinnedShard::wall_ms`] within the hash range of `unit`.
    pub fn wall_ms(&self, unit: ShardId) -> Option<u64> {
        self.within(unit).map(|pinned| pinned.wall_ms).max()
    }

    /// Checks that the snapshot was taken in the cluster of `map`.
    ///
    /// # Errors
    /// [`Error::SnapshotScope`].
    pub fn check_cluster(&self, map: &ClusterMap) -> Result<(), Error> {
        let is_own = map.cluster == self.cluster;
        is_own.ok_or(Error::SnapshotScope("it belongs to another cluster; take a new one"))
    }

    /// Returns shards that cover `unit`, or else `part` of the pool of `keyspace`, in ring order. For a scan of `only`
    /// one position, it returns at most one of them.
    pub(crate) fn shards_to_scan(
        &self,
        map: &ClusterMap,
        keyspace: &KeyspaceInfo,
        unit: Option<ShardId>,
        part: Part,
        only: Option<Position>,
    ) -> Result<Vec<ShardId>, Error> {
        self.check_cluster(map)?;
        let selected = unit.map_or_else(|| self.of_pool(keyspace.pool), |unit| self.within(unit).as_slice());
        let wanted = unit.map_or(part.positions(), |unit| map.hash_range(unit));
        let ends = selected.first().zip(selected.last()).filter(|(first, _)| first.shard.pool() == keyspace.pool);
        let covered = ends.map(|(first, last)| *first.positions().start()..=*last.positions().end());
        let needed = only.map_or(selected, |only| {
            let at = selected.partition_point(|it| *it.positions().end() < only);
            selected.get(at..=at).unwrap_or_default()
        });
        let are_adjacent = needed.is_sorted_by(|a, b| a.positions().end().0.wrapping_add(1) == b.positions().start().0);
        let is_covered = covered.is_some_and(|it| it.contains(wanted.start()) && it.contains(wanted.end()));
        if !is_covered || !are_adjacent {
            return Err(Error::SnapshotScope("it lacks the shards of these keys; take a snapshot of their keyspace"));
        }
        Ok(needed.iter().map(|pinned| pinned.shard).collect())
    }

    /// Returns the command that reads the page of `fetch` from the snapshot.
    pub fn command(&self, fetch: &Fetch) -> Command {
        let Fetch { keyspace, shard, request } = fetch.clone();
        // Without a store, the command fails as lost.
        let pinned = self.within(shard).find(|pinned| pinned.shard == shard);
        let (index, log_time_ms, stores) =
            pinned.map(|it| (it.index, it.log_time_ms, it.stores.clone())).unwrap_or_default();
        let payload = PinnedScan { at: PinPoint { id: self.id, index, log_time_ms }, request }.encode();
        let query = Query { shard, keyspace, kind: QueryKind::PinnedScan, payload };
        Command::StoreQuery(Box::new(StoreQuery { query, stores }))
    }

    /// Returns the calls that renew all pins, one per store. Their results do not matter.
    pub fn renewals(&self) -> Vec<Call> {
        self.set_leases(self.lease_ms, usize::MAX)
    }

    /// Returns the pause that follows renewal number `renewal`, which counts from 0. A renewal asks every store, so the
    /// pause grows from [`RENEW_INTERVAL`] to 15 s with the number of shards, if the lease allows that.
    pub fn renew_interval(&self, renewal: u64) -> Duration {
        let wanted_ms = if renewal < EARLY_RENEWALS { 0 } else { 8 * fan_out_ms(self.shards.len()) };
        let allowed_ms = RENEW_INTERVAL_MS_MAX.min(u64::from(self.lease_ms) / 4);
        RENEW_INTERVAL.max(Duration::from_millis(wanted_ms.min(allowed_ms)))
    }

    /// Returns the timeout of a request that goes to all stores, to which the session may have to connect first, ms.
    pub(super) fn store_timeout_ms(&self) -> u64 {
        STORE_TIMEOUT_MS + fan_out_ms(self.shards.len())
    }

    /// Returns the calls that release the pins within the hash range of `unit`, or else all pins.
    pub fn releases(&self, unit: Option<ShardId>) -> Vec<Call> {
        let Some(unit) = unit else { return self.set_leases(0, usize::MAX) };
        self.within(unit).flat_map(|it| it.stores.iter().map(|&store| self.set_lease(store, it.shard, 0))).collect()
    }

    /// Returns one call for each store that is among the first `stores` of any shard.
    pub(super) fn set_leases(&self, lease_ms: u32, stores: usize) -> Vec<Call> {
        let all: BTreeSet<_> = self.shards.iter().flat_map(|pinned| pinned.stores.iter().take(stores)).collect();
        let timeout_ms = Some(self.store_timeout_ms());
        all.into_iter().map(|&store| Call { timeout_ms, ..self.set_lease(store, ALL_SHARDS, lease_ms) }).collect()
    }

    pub(super) fn set_lease(&self, store: StoreId, shard: ShardId, lease_ms: u32) -> Call {
        let request = PinRequest { id: self.id, step: PinStep::Renew { lease_ms } };
        store_call(store, pin_query(shard, self.keyspace, request))
    }

    fn decode(mut reader: Reader) -> Result<SnapshotHandle, WireError> {
        let cluster = ClusterId(reader.layout()?);
        let id = PinId(reader.u64()?);
        let keyspace = KeyspaceId(reader.u32()?);
        let lease_ms = reader.u32()?;
        let mut shards = Vec::new();
        while reader.remaining() > 0 {
            let shard = ShardId(reader.u32()?);
            let shard_bits = reader.u8()?;
            let mut stores = Vec::new();
            let index = reader.u64()?;
            let log_time_ms = reader.u64()?;
            let wall_ms = reader.u64()?;
            for _ in 0..reader.u8()? {
                stores.push(StoreId::new(reader.u32()?, reader.u16()?));
            }
            shards.push(PinnedShard { shard, index, log_time_ms, wall_ms, stores, shard_bits });
        }
        Ok(SnapshotHandle { shards, id, cluster, keyspace, lease_ms })
    }
}

impl fmt::Display for SnapshotHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut out = vec![FORMAT];
        out.put(&self.cluster.0);
        out.put_u64(self.id.0);
        out.put_u32(self.keyspace.0);
        out.put_u32(self.lease_ms);
        for pinned in &self.shards {
            out.put_u32(pinned.shard.0);
            out.put_u8(pinned.shard_bits);
            [pinned.index, pinned.log_time_ms, pinned.wall_ms].into_iter().for_each(|field| out.put_u64(field));
            out.put_u8(pinned.stores.len() as u8);
            for store in &pinned.stores {
                out.put_u32(store.node.0);
                out.put_u16(store.store);
            }
        }
        out.put_u32(checksum(&out));
        f.write_str(&URL_SAFE_NO_PAD.encode(out))
    }
}

impl FromStr for SnapshotHandle {
    type Err = Error;

    fn from_str(text: &str) -> Result<SnapshotHandle, Error> {
        let bytes = URL_SAFE_NO_PAD.decode(text).unwrap_or_default();
        let intact = bytes.split_last_chunk().filter(|(body, sum)| checksum(body).to_le_bytes() == **sum);
        let body = intact.and_then(|(body, _)| body.strip_prefix(&[FORMAT]));
        let handle = body.and_then(|body| SnapshotHandle::decode(Reader::new(Bytes::copy_from_slice(body))).ok());
        handle.ok_or(Error::SnapshotScope("its handle is damaged; take a new snapshot"))
    }
}
