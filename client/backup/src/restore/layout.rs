//! Chooses the pool of a restored keyspace, as a pure function of the backup and the target cluster.
//!
//! Two choices are final: a transaction cannot span pools, and an eventual pool cannot split. A new keyspace joins the
//! first pool that has the requested counts, so a restore asks for the present counts of the pool that it wants, and
//! checks the result.

use std::collections::BTreeMap;

use ringkv_wire::access::Right;
use ringkv_wire::eventual::{EventualPool, EventualSetting};
use ringkv_wire::msg::admin::Command;
use ringkv_wire::ring::shard_count::{SHARD_BITS_MAX, check_shard_count};
use ringkv_wire::ring::topology::{ClusterMap, DEFAULT_POOL, KeyspaceInfo, NodeInfo, PoolInfo};

use crate::manifest::{Manifest, Settings};
use crate::reporter::Reporter;

/// The pools of a whole backup, including the keyspaces that are not restored.
pub struct Layout {
    cluster: String,
    default_replicas: u8,
    keyspaces: Vec<Settings>,
    /// The shard count of each pool but the default one, which each cluster sizes for itself.
    shards: BTreeMap<u8, usize>,
}

impl Layout {
    pub fn of(manifest: &Manifest) -> Layout {
        let mut shards = BTreeMap::new();
        for unit in manifest.units.iter().filter(|unit| unit.shard.pool() > DEFAULT_POOL) {
            *shards.entry(unit.shard.pool()).or_default() += 1;
        }
        let keyspaces = manifest.keyspaces.clone();
        Layout { cluster: manifest.cluster.clone(), default_replicas: manifest.default_replicas, keyspaces, shards }
    }

    /// Returns another keyspace of `map` with which `old` could run transactions.
    pub fn neighbor<'m>(&self, old: &Settings, map: &'m ClusterMap) -> Option<&'m KeyspaceInfo> {
        let mut others = map.keyspaces.iter().filter(|it| it.name != old.name && it.eventual.is_none());
        let in_old_pool = others.clone().find(|it| it.pool == old.pool && self.cluster == map.cluster.to_string());
        // Format 1 has no pool IDs, so only the replica counts tell its pools apart.
        let is_in_pool = |other: &Settings| (other.pool, other.replicas) == (old.pool, old.replicas);
        let shared_pool = |name: &str| self.keyspaces.iter().any(|it| is_in_pool(it) && it.name == name);
        in_old_pool.or_else(|| others.find(|it| shared_pool(&it.name))).filter(|_| old.eventual.is_none())
    }

    /// A keyspace that had the default replica count gets that of the new cluster.
    fn replicas(&self, old: &Settings, map: &ClusterMap, host_count: u8) -> u8 {
        if old.replicas == self.default_replicas { map.default_replicas() } else { old.replicas.min(host_count) }
    }

    /// Returns whether `hosts` can carry the pools that `restored` still needs, with at most `shards_max` shards each.
    fn fits(&self, restored: &[Settings], shards_max: usize, map: &ClusterMap, hosts: &[NodeInfo]) -> bool {
        let present = map.data_pools();
        let mut pools =
            Vec::from_iter(present.map(|it| shape(it.replicas, map.shard_count(it.id), it.eventual.is_some())));
        let present_count = pools.len();
        for old in restored.iter().filter(|it| map.keyspace(&it.name).is_none()) {
            let Some(&shards) = self.shards.get(&old.pool) else { continue };
            let pool = shape(self.replicas(old, map, count(hosts)), shards.min(shards_max), old.eventual.is_some());
            if !pools.contains(&pool) {
                pools.push(pool);
            }
        }
        pools.len() == present_count || check_shard_count(hosts, &pools).is_ok()
    }

    /// Returns the command that creates `old`, which is one of `restored`, as far as `map` can offer its settings.
    pub fn create(&self, old: &Settings, restored: &[Settings], map: &ClusterMap) -> Command {
        let hosts = Vec::from_iter(map.active_nodes().filter(|it| it.weight > 0).cloned());
        let token = map.security.as_ref().and_then(|security| security.tokens.first());
        let may_choose = token.is_none_or(|token| token.allows(Right::Admin, None));
        let (replicas, shards) = match self.neighbor(old, map).and_then(|it| map.pool(it.pool)) {
            _ if !may_choose => (map.default_replicas(), None),
            Some(pool) => (pool.replicas, Some(map.shard_count(pool.id))),
            None => {
                // In a smaller cluster, the largest pools shrink until all fit. Either `None` means any count.
                let mut limits = (0..=SHARD_BITS_MAX).rev().map(|bits| 1 << bits);
                let shards_max = limits.find(|&limit| self.fits(restored, limit, map, &hosts));
                (self.replicas(old, map, count(&hosts)), self.shards.get(&old.pool).copied().min(shards_max))
            }
        };
        let lower = |quorum: Option<u8>| quorum.map(|quorum| quorum.min(replicas).min(count(&hosts)));
        Command::CreateKeyspace {
            name: old.name.clone(),
            routing: old.routing,
            // Only the default count may exceed the number of nodes.
            replicas: (replicas != map.default_replicas()).then_some(replicas),
            shards: shards.map(|shards| 1 << shard_bits(shards)),
            watch_ms: None,
            eventual: old.eventual.map(|it| EventualSetting {
                read_quorum: lower(it.read_quorum),
                write_quorum: lower(it.write_quorum),
                ..it
            }),
        }
    }

    /// Warns about the settings of `old` that `new` lacks. Returns whether only another restore can bring one back.
    pub fn report_losses(&self, old: &Settings, new: &KeyspaceInfo, map: &ClusterMap, reporter: &dyn Reporter) -> bool {
        let warn = |loss: &str| reporter.warn(&format!("keyspace {} {loss}", new.name));
        let replicas = map.pool(new.pool).map_or(0, |pool| pool.replicas);
        if replicas < old.replicas {
            warn(&format!("had {} replicas, and gets {replicas}; `kvctl keyspace alter` changes that", old.replicas));
        }
        if new.eventual != old.eventual {
            warn("gets another R or W than it had; `kvctl keyspace alter` changes that");
        }
        let again = "drop it, and restore it again with the grant admin on the whole cluster";
        if let Some(KeyspaceInfo { name, .. }) = self.neighbor(old, map).filter(|it| it.pool != new.pool) {
            warn(&format!(
                "is not in the pool of {name}, so no transaction can span both; {again}. If both pools have the same \
                 counts, run `kvctl pool split {name}` first"
            ));
            return true;
        }
        let shards = map.shard_count(new.pool);
        let Some(old_shards) = self.shards.get(&old.pool).filter(|&&it| it > shards) else { return false };
        let remedy = match old.eventual {
            Some(_) => &format!("it cannot split, so {again}, after adding nodes if the cluster is smaller"),
            None => "`kvctl pool split` changes that",
        };
        warn(&format!("had {old_shards} shards, and gets {shards}; {remedy}"));
        old.eventual.is_some()
    }
}

fn count(hosts: &[NodeInfo]) -> u8 {
    u8::try_from(hosts.len()).unwrap_or(u8::MAX)
}

/// Rounds down, as the controller does for a pool of which only some shards have split.
fn shard_bits(shards: usize) -> u8 {
    shards.max(1).ilog2() as u8
}

/// Returns a pool with only the properties by which a new keyspace selects one.
fn shape(replicas: u8, shards: usize, is_eventual: bool) -> PoolInfo {
    let eventual = is_eventual.then_some(EventualPool { created_epoch: 0, owners: 1 });
    PoolInfo { id: 0, replicas, shard_bits: shard_bits(shards), eventual }
}
