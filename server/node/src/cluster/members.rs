//! Resolves the cluster's members, and derives the cluster map and this node's identity from them.

use crate::boot::plan;
use crate::cluster::{pools, seeds};
use crate::config::{Config, ConfigError};
use crate::data_dir::{ExpectedIdentity, Identity};
use ringkv_net::Dialer;
use ringkv_wire::ids::ClusterId;
use ringkv_wire::ring::topology::{ClusterMap, Member, PoolInfo};
use std::time::Duration;

/// How long a node without a member list keeps trying its seeds. A new DNS record can take minutes to appear.
const SEEDS_TIMEOUT: Duration = Duration::from_secs(300);

/// The cluster's members, by the source that they came from.
#[derive(Debug)]
pub enum Members {
    /// The configuration lists the members.
    Listed(Vec<Member>),
    /// A seed returned the cluster map.
    FromSeed(ClusterMap),
    /// The configuration has neither members nor seeds, so this node is a single-node cluster.
    Standalone,
}

impl Members {
    /// Takes the members from the configuration or, if it lists none, from the seeds. May take about 5 minutes.
    ///
    /// # Errors
    /// Fails if no seed returns the cluster map, if this node is not a member, or if it advertises other addresses than
    /// its member entry has.
    pub async fn resolve(config: &Config, dialer: &Dialer) -> Result<Members, ConfigError> {
        let members = if !config.members.is_empty() {
            Members::Listed(config.members.clone())
        } else if config.seeds.is_empty() {
            return Ok(Members::Standalone);
        } else {
            tracing::info!("no members configured; fetching the cluster map from {} seeds", config.seeds.len());
            // An unreadable identity file is reported when the data directory is opened.
            let recorded = Identity::read(&config.data_dir).ok().flatten().map(|identity| identity.cluster);
            Members::FromSeed(seeds::fetch(dialer, &config.seeds, config.cluster.or(recorded), SEEDS_TIMEOUT).await?)
        };
        match members.own_entry(config) {
            Some(own) => check_advertised(config, own).map(|()| members),
            None => Err(ConfigError(format!("node {} is not among the cluster's members", config.node.0))),
        }
    }

    fn own_entry(&self, config: &Config) -> Option<&Member> {
        let listed = match self {
            Members::Listed(members) => members,
            Members::FromSeed(map) => &map.nodes,
            Members::Standalone => return None,
        };
        listed.iter().find(|m| m.id == config.node)
    }

    /// Returns the pools with their shard counts. `existing` is the identity of the data directory, if it has one.
    ///
    /// # Errors
    /// Fails if the stores of a new cluster cannot carry the shards.
    pub fn pools(
        &self,
        config: &Config,
        expected: &ExpectedIdentity,
        existing: Option<Identity>,
    ) -> Result<Vec<PoolInfo>, ConfigError> {
        let stores = existing.as_ref().map(|identity| identity.stores).or(expected.stores);
        let recorded = existing.map(|identity| identity.settings).unwrap_or_default();
        match self {
            Members::Listed(members) => pools::resolve(&config.pools, members, &recorded),
            Members::FromSeed(map) => Ok(map.pools.clone()),
            Members::Standalone => {
                let own = standalone_member(config, stores.unwrap_or(expected.stores_if_new));
                pools::resolve(&config.pools, &[own], &recorded)
            }
        }
    }

    /// Returns the cluster map. `stores` is used only by a standalone node, and a seed's map is returned unchanged.
    pub fn map(&self, config: &Config, cluster: ClusterId, stores: u16, pools: &[PoolInfo]) -> ClusterMap {
        let from = |members: &[Member]| ClusterMap::from_members(cluster, members, &config.keyspaces, pools);
        match self {
            Members::Listed(members) => from(members),
            Members::FromSeed(map) => map.clone(),
            Members::Standalone => from(&[standalone_member(config, stores)]),
        }
    }

    /// Returns the identity that the data directory must have. `allowed` lists the CPUs that the process may use.
    ///
    /// # Errors
    /// Fails if the configured store count differs from this node's member entry, or if the configured cluster ID
    /// differs from the seed's.
    pub fn expected_identity(&self, config: &Config, allowed: &[usize]) -> Result<ExpectedIdentity, ConfigError> {
        let listed = self.own_entry(config).map(|m| m.stores);
        if let (Some(stores), Some(listed)) = (config.stores, listed)
            && stores != listed
        {
            return Err(ConfigError(format!("stores is {stores}, but this node's member entry has {listed}")));
        }
        let cluster = match (config.cluster, self) {
            (Some(ours), Members::FromSeed(map)) if ours != map.cluster => {
                return Err(ConfigError(format!("the seeds belong to cluster {}, not to cluster {ours}", map.cluster)));
            }
            (None, Members::FromSeed(map)) => Some(map.cluster),
            (ours, _) => ours,
        };
        let cores = u16::try_from(plan::requested_cores(config, allowed)).unwrap_or(1);
        Ok(ExpectedIdentity {
            node: config.node,
            cluster,
            stores: listed.or(config.stores),
            stores_if_new: cores.max(1),
        })
    }
}

/// Rejects an advertised address that contradicts the member entry `own`. Other nodes and their clients read only the
/// member list, so the setting would have no effect on them.
fn check_advertised(config: &Config, own: &Member) -> Result<(), ConfigError> {
    let for_clients = own.client_address.as_ref().unwrap_or(&own.address);
    let settings =
        [("advertise", &config.advertise, &own.address), ("advertise-client", &config.advertise_client, for_clients)];
    for (setting, advertised, listed) in settings {
        if let Some(advertised) = advertised.as_ref().filter(|advertised| *advertised != listed) {
            return Err(ConfigError(format!(
                "{setting} is {advertised}, but the member list has {listed} for node {}; change the list on every \
                 node, or remove {setting}",
                own.id.0
            )));
        }
    }
    Ok(())
}

/// Returns the only member of a single-node cluster.
fn standalone_member(config: &Config, stores: u16) -> Member {
    let address = config.advertise.clone().unwrap_or(config.listen.into());
    Member { client_address: config.advertise_client.clone(), ..Member::new(config.node, address, stores) }
}
