//! The record of the settings that determine where a key is stored (`storage/FORMAT.md` §4).
//!
//! A node computes the cluster map from its settings at every start, and no data moves if the result differs. A store
//! would then serve an empty shard while the keys remain elsewhere. The first start therefore records these settings,
//! and every later start must repeat them.

use ringkv_wire::ring::hash::Routing;
use ringkv_wire::ring::topology::ClusterMap;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The most changes that one error message lists.
const LISTED_CHANGES_MAX: usize = 6;

/// The value of each setting, by name. The identity file stores both verbatim, so their wording must not change.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct FixedSettings(pub BTreeMap<String, String>);

impl FixedSettings {
    /// Returns the fixed settings of `map`. Addresses are not among them.
    ///
    /// The lists of members and pools are settings of their own, so neither can grow. The list of keyspaces is not,
    /// because a new keyspace moves no key.
    pub fn of(map: &ClusterMap) -> FixedSettings {
        let mut settings = BTreeMap::new();
        let mut set = |name: String, value: String| settings.insert(name, value);
        set("member IDs".into(), format!("{:?}", map.nodes.iter().map(|node| node.id.0).collect::<Vec<_>>()));
        for node in &map.nodes {
            set(format!("member {} stores", node.id.0), node.stores.to_string());
            set(format!("member {} weight", node.id.0), node.weight.to_string());
            set(format!("member {} rack", node.id.0), format!("\"{}\"", node.rack));
        }
        set("pool IDs".into(), format!("{:?}", map.pools.iter().map(|pool| pool.id).collect::<Vec<_>>()));
        for pool in &map.pools {
            set(format!("pool {} replicas", pool.id), pool.replicas.to_string());
            set(shard_bits_name(pool.id), pool.shard_bits.to_string());
        }
        for keyspace in &map.keyspaces {
            let routing = match keyspace.routing {
                Routing::Whole => "whole".to_owned(),
                Routing::Prefix(delimiter) => format!("prefix:{}", char::from(delimiter)),
                Routing::HashTag => "hashtag".to_owned(),
            };
            set(format!("keyspace {} name", keyspace.id.0), format!("\"{}\"", keyspace.name));
            set(format!("keyspace {} pool", keyspace.id.0), keyspace.pool.to_string());
            set(format!("keyspace {} routing", keyspace.id.0), format!("\"{routing}\""));
        }
        FixedSettings(settings)
    }

    /// Returns whether nothing is recorded, which is the case until the first start creates the stores.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the recorded `shard_bits` of a pool.
    pub fn shard_bits(&self, pool: u8) -> Option<u8> {
        self.0.get(&shard_bits_name(pool))?.parse().ok()
    }

    /// Describes the recorded settings that `new` changes or lacks. Returns `None` if there is none.
    pub fn changes(&self, new: &FixedSettings) -> Option<String> {
        let changed = self.0.iter().filter(|&(name, old)| new.0.get(name) != Some(old));
        let describe = |(name, old): (&String, &String)| {
            format!("{name} was {old} and is now {}", new.0.get(name).map_or("missing", String::as_str))
        };
        // A changed list of IDs comes first, because it explains the missing settings.
        let (lists, values): (Vec<_>, Vec<_>) = changed.partition(|(name, _)| name.ends_with(" IDs"));
        let mut changes: Vec<String> = lists.into_iter().chain(values).map(describe).collect();
        if changes.len() > LISTED_CHANGES_MAX {
            let more = changes.split_off(LISTED_CHANGES_MAX).len();
            changes.push(format!("and {more} more"));
        }
        (!changes.is_empty()).then(|| changes.join(", "))
    }
}

fn shard_bits_name(pool: u8) -> String {
    format!("pool {pool} shard_bits")
}
