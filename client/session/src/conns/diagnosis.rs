//! The last connection error of each store and seed, from which a failed call learns the addresses and the reasons.

use crate::error::{Cause, ConnectionError, Failure};
use ringkv_wire::address::Address;
use ringkv_wire::hello::HandshakeStatus;
use ringkv_wire::ids::{KeyspaceId, ShardId, StoreId};
use ringkv_wire::limits::REPLICAS_MAX;
use ringkv_wire::ring::topology::ClusterMap;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The target of a connection. The stores of a node share its address, but each has its own client limit.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Endpoint {
    /// The store, or `None` for a seed.
    pub store: Option<StoreId>,
    pub address: Address,
}

/// The endpoints without a usable connection. They are at most the seeds, and the nodes and stores of the current map.
#[derive(Debug, Default)]
pub(crate) struct Diagnosis {
    map: Option<Arc<ClusterMap>>,
    errors: BTreeMap<Endpoint, ConnectionError>,
    /// The leaders that followers have last named, and to which the session could not connect then.
    named_leaders: BTreeMap<ShardId, StoreId>,
    /// The same pairs, by leader.
    led_shards: BTreeSet<(StoreId, ShardId)>,
}

impl Diagnosis {
    /// Follows a new map, and forgets the seeds and the stores that have moved or left.
    pub fn set_map(&mut self, map: Arc<ClusterMap>) {
        self.errors.retain(|to, _| to.store.and_then(|store| map.client_address(store)) == Some(&to.address));
        self.named_leaders.retain(|&shard, _| map.shard(shard).is_some());
        self.led_shards.retain(|&(_, shard)| map.shard(shard).is_some());
        self.map = Some(map);
    }

    /// Records the start of a dial. A call may end before the dial does, and then reports the previous error if there
    /// is one.
    pub fn on_dial(&mut self, to: Endpoint) {
        self.errors.entry(to).or_insert(ConnectionError::TimedOut);
    }

    /// Records an accepted handshake. Before the first map, a seed has yet to answer the request for it.
    pub fn on_open(&mut self, to: &Endpoint) {
        if let Some(store) = to.store {
            for (_, shard) in self.led_shards.extract_if((store, ShardId(0))..=(store, ShardId(u32::MAX)), |_| true) {
                self.named_leaders.remove(&shard);
            }
        }
        match self.map {
            Some(_) => self.errors.remove(to),
            // A conflict between seeds shows again only with the next map.
            None if matches!(self.errors.get(to), Some(ConnectionError::Unusable(_))) => None,
            None => self.errors.insert(to.clone(), ConnectionError::TimedOut),
        };
    }

    pub fn on_error(&mut self, to: Endpoint, error: ConnectionError) {
        self.errors.insert(to, error);
    }

    /// Records the last refusal of `shard`. `unreachable` is the leader that it names, if no connection to that works.
    pub fn on_leader_named(&mut self, shard: ShardId, unreachable: Option<StoreId>) {
        if let Some(previous) = self.named_leaders.remove(&shard) {
            self.led_shards.remove(&(previous, shard));
        }
        self.led_shards.extend(unreachable.map(|leader| (leader, shard)));
        self.named_leaders.extend(unreachable.map(|leader| (shard, leader)));
    }

    /// Returns the name of `keyspace` and its size limit in bytes, if it has one.
    pub fn size_limit(&self, keyspace: KeyspaceId) -> Option<(String, u64)> {
        let map = self.map.as_ref()?;
        map.keyspace_by_id(keyspace).and_then(|info| Some((info.name.clone(), map.size_limit(info)?)))
    }

    /// Adds the address of the failure's store, and the errors of the endpoints that could have served the key.
    pub fn explain(&self, failure: &mut Failure) {
        let address = |store| self.map.as_ref()?.client_address(store).cloned();
        let error_of = |store| self.errors.get_key_value(&Endpoint { store: Some(store), address: address(store)? });
        failure.address = failure.store.and_then(address);
        let shard = failure.shard.and_then(|shard| self.map.as_ref()?.shard(shard));
        let has_witness = shard.is_some_and(|shard| shard.stores().any(|store| error_of(store).is_none()));
        let leader = failure.shard.and_then(|shard| self.named_leaders.get(&shard)).filter(|_| has_witness);
        failure.unreachable_leader = leader.and_then(|&leader| address(leader));
        let errors: &mut dyn Iterator<Item = _> = match (shard, failure.store) {
            (Some(shard), _) => &mut shard.stores().filter_map(error_of),
            (None, Some(store)) if failure.cause != Cause::NoMap => &mut error_of(store).into_iter(),
            (None, _) => &mut self.errors.iter(),
        };
        for (to, error) in errors {
            if failure.unreachable.len() >= usize::from(REPLICAS_MAX) {
                break;
            }
            let is_listed = failure.unreachable.iter().any(|(listed, _)| *listed == to.address);
            if !is_listed {
                failure.unreachable.push((to.address.clone(), error.clone()));
            }
        }
        let is_foreign = |error: &ConnectionError| *error == ConnectionError::Rejected(HandshakeStatus::WrongCluster);
        let nodes = self.map.as_ref().map_or(0, |map| map.nodes.len());
        let has_tried_all = shard.is_some() || failure.unreachable.len() >= nodes.min(REPLICAS_MAX.into());
        failure.is_cluster_replaced =
            has_tried_all && !has_witness && failure.unreachable.iter().any(|(_, error)| is_foreign(error));
    }
}
