//! The commands that change keyspaces and nodes.

use std::collections::BTreeSet;
use std::time::Duration;

use ringkv_net::redact;
use ringkv_wire::access::Right;
use ringkv_wire::address::Address;
use ringkv_wire::eventual::EventualSetting;
use ringkv_wire::msg::admin::Command;
use ringkv_wire::ring::hash::Routing;
use ringkv_wire::ring::size_limits::SIZE_LIMIT_BYTES_MIN;
use ringkv_wire::ring::topology::{NodeInfo, NodeState};

use crate::overview::SMALL_NODES_MAX;
use crate::text::names;
use crate::{Admin, AdminError, ClusterMap, NodeId};

/// The longest wait for a map with the keyspace that a concurrent caller may have created.
const RACE_TIMEOUT: Duration = Duration::from_secs(2);

/// The options of a new keyspace. The default is a strong keyspace in the cluster's first pool.
///
/// Only an administrator of the cluster may choose the counts and the size limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct KeyspaceOptions {
    /// The replicas of each shard, from 1 to 9. Default: as in the cluster's first pool.
    pub replicas: Option<u8>,
    /// The number of shards, a power of two. Default: as in a pool that fits, or else from the number of stores.
    pub shards: Option<u32>,
    /// The part of a key that selects its shard. Default: the hash tag, or the whole key in an eventual keyspace.
    pub routing: Option<Routing>,
    /// The time for which a strong keyspace keeps its changes for watches, from 1 s to 365 days. Default: not at all.
    pub watch: Option<Duration>,
    /// Makes the keyspace eventual, with this data type, R and W.
    pub eventual: Option<EventualSetting>,
    /// The size limit in bytes; see [`Admin::set_size_limit`]. Default: the limit that the name has, if any.
    pub size_limit: Option<u64>,
}

impl KeyspaceOptions {
    fn routing(&self) -> Routing {
        self.routing.unwrap_or(if self.eventual.is_some() { Routing::Whole } else { Routing::HashTag })
    }
}

/// Each command returns the epoch of a map that reflects it, and has the errors of [`Admin::apply`]. It also tries to
/// fetch that map into [`Admin::map`].
impl Admin {
    /// Creates an empty keyspace. A name has 1 to 255 ASCII letters, digits, `_`, `-` and `.`, and must be unused.
    ///
    /// ```no_run
    /// # async fn example(admin: &mut ringkv_admin::Admin) -> Result<(), ringkv_admin::AdminError> {
    /// let options = ringkv_admin::KeyspaceOptions { replicas: Some(5), ..Default::default() };
    /// admin.create_keyspace("ledger", options).await?;
    /// # Ok(()) }
    /// ```
    pub async fn create_keyspace(&mut self, name: &str, options: KeyspaceOptions) -> Result<u64, AdminError> {
        self.check_options(name, options)?;
        let epoch = self.create_unlimited(name, options).await?;
        Ok(self.limit_created(name, options).await?.unwrap_or(epoch))
    }

    /// Checks what the cluster would refuse only after it has created the keyspace.
    fn check_options(&self, name: &str, options: KeyspaceOptions) -> Result<(), AdminError> {
        crate::restores::check_unreserved(name)?;
        match options.size_limit {
            None => Ok(()),
            Some(..SIZE_LIMIT_BYTES_MIN) => Err(AdminError::Refused("a size limit must be at least 1 MiB".into())),
            Some(_) => self.require(Right::Admin),
        }
    }

    /// Gives a keyspace that now exists the limit of `options`, if they have one.
    async fn limit_created(&mut self, name: &str, options: KeyspaceOptions) -> Result<Option<u64>, AdminError> {
        let Some(bytes) = options.size_limit else { return Ok(None) };
        self.set_size_limit(name, Some(bytes)).await.map(Some).map_err(|error| {
            AdminError::OutcomeUnknown(format!("keyspace {name} exists, but may lack its size limit: {error}"))
        })
    }

    async fn create_unlimited(&mut self, name: &str, options: KeyspaceOptions) -> Result<u64, AdminError> {
        let KeyspaceOptions { mut replicas, shards, watch, eventual, .. } = options;
        // The administrator of one keyspace may still name the default count.
        replicas.take_if(|&mut count| count == self.map.default_replicas() && self.require(Right::Admin).is_err());
        if replicas.is_some() || shards.is_some() {
            self.require(Right::Admin)?;
        }
        let name = redact(name.into());
        let routing = options.routing();
        let watch_ms = watch.map(millis);
        self.change(Command::CreateKeyspace { name, routing, replicas, shards, watch_ms, eventual }).await
    }

    /// Like [`Admin::create_keyspace`], but returns `None` if the keyspace exists. It then keeps its options,
    /// except that it gets the size limit. Several concurrent callers may all get an epoch.
    ///
    /// # Errors
    /// Also [`AdminError::Refused`] if the keyspace exists with another mode or data type.
    pub async fn create_keyspace_if_absent(
        &mut self,
        name: &str,
        options: KeyspaceOptions,
    ) -> Result<Option<u64>, AdminError> {
        self.check_options(name, options)?;
        let mode = |it: Option<EventualSetting>| it.map_or("strong".into(), |it| format!("eventual ({})", it.resolve));
        // Looking first lets a token without the right to create a keyspace pass.
        self.try_refresh().await;
        let epoch = if self.map.keyspace(name).is_some() { None } else { self.ensure_keyspace(name, options).await? };
        match self.map.keyspace(name).map(|info| mode(info.eventual)).filter(|found| *found != mode(options.eventual)) {
            Some(found) => Err(AdminError::Refused(format!(
                "keyspace {name} exists, but is {found}; choose another name, or drop it"
            ))),
            // A tenant that was faster must not escape its limit.
            None => self.limit_created(name, options).await.map(|limited| epoch.and(limited.or(epoch))),
        }
    }

    async fn ensure_keyspace(&mut self, name: &str, options: KeyspaceOptions) -> Result<Option<u64>, AdminError> {
        if let KeyspaceOptions { replicas: None, shards: None, watch: None, eventual, .. } = options {
            let command = Command::EnsureKeyspace { name: redact(name.into()), routing: options.routing(), eventual };
            return self.change(command).await.map(Some);
        }
        // `EnsureKeyspace` lacks the other options, so the map tells whether another caller was faster.
        match self.create_unlimited(name, options).await {
            Err(refusal @ AdminError::Refused(_)) => {
                let appears = async {
                    while self.map.keyspace(name).is_none() && self.refresh(self.map.epoch + 1).await.is_ok() {}
                };
                let _may_time_out = tokio::time::timeout(RACE_TIMEOUT, appears).await;
                self.map.keyspace(name).map(|_| None).ok_or(refusal)
            }
            created => created.map(Some),
        }
    }

    /// Sets the replica count of a keyspace, from 1 to 9. The cluster adds or removes replicas in the background.
    ///
    /// The count belongs to the keyspace's pool, so the cluster refuses the command if the pool has other keyspaces.
    /// [`Command::AlterKeyspace`] can change them all.
    pub async fn set_replicas(&mut self, keyspace: &str, replicas: u8) -> Result<u64, AdminError> {
        self.change(Command::AlterKeyspace { name: redact(keyspace.into()), replicas, whole_pool: false }).await
    }

    /// Sets [`KeyspaceOptions::watch`]. `None` ends all watches of the keyspace, and invalidates their cursors.
    pub async fn set_watch_retention(&mut self, keyspace: &str, time: Option<Duration>) -> Result<u64, AdminError> {
        self.change(Command::WatchKeyspace { name: redact(keyspace.into()), retention_ms: time.map(millis) }).await
    }

    /// Sets the size limit of a keyspace to at least 1 MiB, or removes it. Only a cluster's administrator may do so.
    ///
    /// A few seconds after the [size](crate::KeyspaceUsage::bytes) has reached the limit, writes that add data fail.
    /// The limit belongs to the name: the keyspace need not exist yet, and dropping it keeps the limit.
    pub async fn set_size_limit(&mut self, keyspace: &str, bytes: Option<u64>) -> Result<u64, AdminError> {
        self.change(Command::LimitKeyspace { name: redact(keyspace.into()), bytes }).await
    }

    /// Deletes a keyspace and all its keys for good.
    pub async fn drop_keyspace(&mut self, name: &str) -> Result<u64, AdminError> {
        self.change(Command::DropKeyspace { name: redact(name.into()), id: None }).await
    }

    /// Starts to move all replicas off `node`. The cluster refuses if fewer nodes would remain than a keyspace has
    /// replicas.
    ///
    /// ```no_run
    /// # async fn example(admin: &mut ringkv_admin::Admin) -> Result<(), Box<dyn std::error::Error>> {
    /// let node = admin.node("db4")?.id;
    /// admin.drain(node).await?;
    /// admin.wait_until_removable(node, std::time::Duration::from_secs(3600)).await?;
    /// admin.remove(node).await?;
    /// # Ok(()) }
    /// ```
    pub async fn drain(&mut self, node: NodeId) -> Result<u64, AdminError> {
        self.change(Command::Drain(node)).await
    }

    /// Cancels a drain. The node receives its share of the replicas again.
    pub async fn cancel_drain(&mut self, node: NodeId) -> Result<u64, AdminError> {
        self.change(Command::Activate(node)).await
    }

    /// Moves all leaders off `node` within about a second, or lets them return. The node keeps its replicas, and still
    /// leads a shard that no other replica can lead.
    pub async fn evict_leaders(&mut self, node: NodeId, evicted: bool) -> Result<u64, AdminError> {
        self.change(Command::EvictLeaders { node, evicted }).await
    }

    /// Removes a node that has no replicas and no undelivered writes. Its process exits, and it can never rejoin.
    pub async fn remove(&mut self, node: NodeId) -> Result<u64, AdminError> {
        self.change(Command::Remove(node)).await
    }

    /// Like [`Admin::remove`], but loses the writes to eventual keyspaces that only this node holds.
    pub async fn force_remove(&mut self, node: NodeId) -> Result<u64, AdminError> {
        self.change(Command::ForceRemove(node)).await
    }

    pub(super) async fn change(&mut self, command: Command) -> Result<u64, AdminError> {
        let epoch = self.apply(command).await?;
        // The command is applied, so a failure to fetch the map must not fail it.
        let _best_effort = self.refresh(epoch).await;
        Ok(epoch)
    }
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

/// Returns the only node whose ID (`4` or `n4`), name or address is `text`.
///
/// # Errors
/// [`AdminError::Refused`] if no node matches, or several do. The message lists the candidates.
pub fn find_node<'m>(map: &'m ClusterMap, text: &str) -> Result<&'m NodeInfo, AdminError> {
    let id = text.trim_prefix('n').parse().ok().map(NodeId);
    let address = text.parse::<Address>().ok();
    let has_address =
        |node: &NodeInfo| address.iter().any(|a| *a == node.address || Some(a) == node.client_address.as_ref());
    let mut found: Vec<_> = map.nodes.iter().filter(|n| Some(n.id) == id || n.name == text || has_address(n)).collect();
    // The name and the address of a replaced node mean its successor.
    if found.iter().any(|node| node.state != NodeState::Replaced) {
        found.retain(|node| Some(node.id) == id || node.state != NodeState::Replaced);
    }
    let (problem, listed) = match found[..] {
        [node] => return Ok(node),
        [] if id.is_some_and(|id| map.is_removed(id)) => ("was removed; the nodes are", map.nodes.iter().collect()),
        [] => ("is not the ID, name or address of a node; the nodes are", map.nodes.iter().collect()),
        _ => ("is ambiguous; give the number of one of these nodes, without its `n`", found),
    };
    let lines = listed.iter().map(|node| format!("\n  {} at {}, {}", node.label(), node.address, node.state));
    let mut list = String::from_iter(lines.take(SMALL_NODES_MAX));
    if listed.len() > SMALL_NODES_MAX {
        list += &format!("\n  and {} more; see `kvctl node list --all`", listed.len() - SMALL_NODES_MAX);
    }
    Err(AdminError::Refused(format!("`{text}` {problem}:{list}")))
}

/// Returns the nodes that were started with `kvnode --rack name`, in the order of their IDs.
///
/// # Errors
/// [`AdminError::Refused`] if there is none. The message lists the racks.
pub fn find_rack(map: &ClusterMap, name: &str) -> Result<Vec<NodeId>, AdminError> {
    let in_racks = || map.expected_nodes().filter(|node| !node.rack.is_empty());
    let nodes = Vec::from_iter(in_racks().filter(|node| node.rack == name).map(|node| node.id));
    if !nodes.is_empty() {
        return Ok(nodes);
    }
    let racks = BTreeSet::from_iter(in_racks().map(|node| &node.rack));
    let remedy = match racks.is_empty() {
        true => "no node was started with --rack, so name the nodes instead".to_owned(),
        false => format!("the racks are {}", names(racks)),
    };
    Err(AdminError::Refused(format!("the cluster has no rack `{name}`; {remedy}")))
}

/// Refuses a node that `map` does not list.
pub(crate) fn check_members(map: &ClusterMap, nodes: &[NodeId]) -> Result<(), AdminError> {
    match nodes.iter().find(|&&node| map.node(node).is_none()) {
        Some(node) => Err(AdminError::Refused(format!("the cluster has no node {node}; see `kvctl node list`"))),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ringkv_wire::ids::ClusterId;

    #[test]
    fn a_node_is_found_by_id_name_or_address_unless_that_is_ambiguous() {
        let node = |(id, name): (u32, &str)| NodeInfo {
            name: name.to_owned(),
            ..NodeInfo::new(NodeId(id), format!("db{id}:7400").parse().unwrap(), 1)
        };
        let nodes = [(1, "n1"), (2, "twin"), (3, "twin"), (5, "n2"), (6, "six")].map(node);
        let map = ClusterMap::from_members(ClusterId([1; 16]), &nodes, &[], &[]);
        for (text, id) in [("1", 1), ("n1", 1), ("2", 2), ("db3:7400", 3), ("six", 6)] {
            assert_eq!(find_node(&map, text).unwrap().id, NodeId(id), "{text}");
        }
        for (text, problem) in [("twin", "ambiguous"), ("n2", "ambiguous"), ("4", "was removed"), ("7", "is not")] {
            let error = find_node(&map, text).unwrap_err().to_string();
            assert!(error.contains(problem) && error.contains("db2:7400"), "{error}");
        }
    }
}
