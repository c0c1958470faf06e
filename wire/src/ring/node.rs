//! A node's entry in the cluster map.

use crate::access::NodeKey;
use crate::address::Address;
use crate::ids::{Incarnation, NodeId, StoreId};
use crate::limits::{NAME_BYTES_MAX, STORES_MAX};
use crate::protocol::{SUPPORTED, Versions};
use serde::{Deserialize, Serialize};

/// A node and its stores.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeInfo {
    /// The node ID.
    pub id: NodeId,
    /// The operator's name for the node. A node that joins under the name of a silent node replaces that node.
    pub name: String,
    /// The incarnation of the node's data directory.
    pub incarnation: Incarnation,
    /// Whether the node should host replicas.
    pub state: NodeState,
    /// Whether the node leads only the shards that no other replica can lead.
    pub leaders_evicted: bool,
    /// The address at which other nodes reach this node. Its listener passes each connection to the requested store.
    pub address: Address,
    /// The address at which clients reach this node, if it differs from `address`.
    pub client_address: Option<Address>,
    /// Relative share of the replicas for each store. The standard weight is 100.
    pub weight: u16,
    /// Whether the node is meant for the meta group. Its weight is 0, so it hosts no data.
    pub meta_only: bool,
    /// The rack name, or empty for none. The replicas of a shard go to distinct racks where possible.
    pub rack: String,
    /// The number of stores. They are numbered from 0.
    pub stores: u16,
    /// The protocol versions that the node supported when it last reported.
    pub versions: Versions,
    /// The last reset of each store that has had one, sorted by store number.
    pub resets: Vec<StoreReset>,
    /// The key of a node in a secured cluster. Only a fork removes it, and the node then reports a new one.
    pub key: Option<NodeKey>,
}

/// Whether a node should host replicas.
#[derive(Clone, Copy, Debug, PartialEq, Eq, zerocopy::TryFromBytes)]
#[repr(u8)]
pub enum NodeState {
    /// The node hosts its share of the replicas. It may be down for a short time.
    Active = 1,
    /// The operator has asked to move all replicas off the node.
    Draining = 2,
    /// The node has been down for so long that its replicas are rebuilt elsewhere. It becomes active if it returns.
    Dead = 3,
    /// A new node has taken this node's name. The cluster removes this node once it has no replicas, unless it may hold
    /// undelivered writes to eventual keyspaces. It becomes active if it returns before that.
    Replaced = 4,
    /// The operator has expelled the node. No member talks to it, and the cluster removes it once it has no replicas.
    Evicted = 5,
}

impl NodeState {
    /// Returns whether the cluster removes the node by itself once it has no replicas and can deliver no writes.
    pub fn is_obsolete(self) -> bool {
        matches!(self, NodeState::Replaced | NodeState::Evicted)
    }

    /// Returns whether the cluster no longer expects the node to answer.
    pub fn is_absent(self) -> bool {
        self == NodeState::Dead || self.is_obsolete()
    }
}

/// Records that a store with corrupt files has started again in an empty directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoreReset {
    /// The store's number.
    pub store: u16,
    /// The epoch of the map that granted the reset. The store's replicas with a lower ID are *lost*.
    pub epoch: u64,
    /// The random value in the store's request, by which the store recognizes the grant.
    pub token: u64,
}

/// The part of a [`NodeInfo`] that the node itself states. The fields have the same meaning as there.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the fields are documented on `NodeInfo`")]
pub struct NodeProfile {
    pub name: String,
    pub incarnation: Incarnation,
    pub address: Address,
    pub client_address: Option<Address>,
    pub weight: u16,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub meta_only: bool,
    pub rack: String,
    pub stores: u16,
    pub versions: Versions,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<NodeKey>,
}

impl NodeProfile {
    /// Checks the profile against the protocol's limits.
    ///
    /// # Errors
    /// A message for the operator if a name is too long, a number is out of range, or an address is a wildcard.
    pub fn validate(&self) -> Result<(), String> {
        if self.name.is_empty() || self.name.len().max(self.rack.len()) > NAME_BYTES_MAX {
            return Err(format!("a node's name must have 1 to {NAME_BYTES_MAX} bytes, and its rack no more than that"));
        }
        if self.name.chars().chain(self.rack.chars()).any(char::is_control) {
            return Err("a node's name and rack must not contain control characters".into());
        }
        if self.meta_only && self.weight > 0 {
            return Err("a meta-only node hosts no data, so it cannot have a weight; omit one of the two".into());
        }
        if !(1..=STORES_MAX).contains(&self.stores) {
            return Err(format!("a node must have 1 to {STORES_MAX} stores, not {}", self.stores));
        }
        match std::iter::once(&self.address).chain(&self.client_address).find(|address| address.is_wildcard()) {
            Some(wildcard) => Err(format!(
                "others cannot connect to {wildcard}; pass --advertise with the address at which they reach the node"
            )),
            None => Ok(()),
        }
    }
}

impl NodeInfo {
    /// Returns an active node that is named after its address and has its ID as its incarnation. It has the standard
    /// weight, no rack, no separate client address, and the protocol versions of this build.
    pub fn new(id: NodeId, address: Address, stores: u16) -> NodeInfo {
        let name = address.to_string();
        let incarnation = Incarnation(id.0.into());
        let rack = String::new();
        let client_address = None;
        let weight = 100;
        let meta_only = false;
        let versions = SUPPORTED;
        let key = None;
        let profile =
            NodeProfile { name, incarnation, address, client_address, weight, meta_only, rack, stores, versions, key };
        NodeInfo::from_profile(id, profile)
    }

    /// Returns the entry of a node that has just joined.
    pub fn from_profile(id: NodeId, profile: NodeProfile) -> NodeInfo {
        let NodeProfile { name, incarnation, address, client_address, weight, meta_only, rack, stores, versions, key } =
            profile;
        let state = NodeState::Active;
        let resets = Vec::new();
        NodeInfo {
            id,
            name,
            incarnation,
            state,
            address,
            client_address,
            weight,
            meta_only,
            rack,
            stores,
            versions,
            resets,
            key,
            leaders_evicted: false,
        }
    }

    /// Returns the fields that the node itself states.
    pub fn profile(&self) -> NodeProfile {
        let NodeInfo {
            name, incarnation, address, client_address, weight, meta_only, rack, stores, versions, key, ..
        } = self.clone();
        NodeProfile { name, incarnation, address, client_address, weight, meta_only, rack, stores, versions, key }
    }

    /// Returns the node's relative share of the replicas: the weight of all its stores.
    pub fn total_weight(&self) -> u32 {
        u32::from(self.weight) * u32::from(self.stores)
    }

    /// Returns the node's ID and name for a message, as in `n4 (db4)`, or only one of them if they are equal.
    pub fn label(&self) -> String {
        if self.name == self.id.to_string() { self.name.clone() } else { format!("{} ({})", self.id, self.name) }
    }

    /// Returns the address at which clients reach the node.
    pub fn address_for_clients(&self) -> &Address {
        self.client_address.as_ref().unwrap_or(&self.address)
    }

    /// Returns the IDs of the node's stores.
    pub fn store_ids(&self) -> impl Iterator<Item = StoreId> + use<> {
        let node = self.id;
        (0..self.stores).map(move |store| StoreId { node, store })
    }
}

impl std::fmt::Display for NodeState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            NodeState::Active => "active",
            NodeState::Draining => "draining",
            NodeState::Dead => "dead",
            NodeState::Replaced => "replaced",
            NodeState::Evicted => "evicted",
        })
    }
}
