//! Expelling a node, and replacing the secrets that the nodes share.

use std::time::Duration;

use futures_util::{StreamExt, stream};
use ringkv_wire::msg::admin::Command;
use ringkv_wire::ring::topology::{NodeInfo, NodeState};

use crate::wait::repeat;
use crate::{Admin, AdminError, NodeId};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The most maps that are fetched at a time. Each may have several MiB.
const MAPS_MAX: usize = 64;

/// The options of [`Admin::evict`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EvictOptions {
    /// Accepts that shards lose their majority, and that old credentials may be locked out. Without it, the refusal
    /// names them.
    pub force: bool,
    /// Keeps the tokens that were created with the node's key, and by such tokens.
    pub keep_tokens: bool,
}

impl Admin {
    /// Expels `node` at once, whether it runs, is down or was removed, and without a spare. The cluster rebuilds its
    /// replicas where it can, and then removes it. Writes to eventual keyspaces that only this node holds are lost,
    /// so a cluster with such keyspaces needs [`EvictOptions::force`] unless the node is drained.
    ///
    /// A secured cluster also revokes all join tokens and the tokens that stem from the node, and replaces its shared
    /// secrets. The handle stops using the node's addresses. Returns the epoch of the eviction.
    ///
    /// ```no_run
    /// # async fn example(admin: &mut ringkv_admin::Admin) -> Result<(), ringkv_admin::AdminError> {
    /// let epoch = admin.evict(admin.node("db3")?.id, Default::default()).await?;
    /// let unaware = admin.await_new_secrets(epoch, std::time::Duration::from_secs(30)).await;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// Those of [`Admin::apply`]. The command is always refused if the meta group would lose its majority.
    pub async fn evict(&mut self, node: NodeId, options: EvictOptions) -> Result<u64, AdminError> {
        let mut admin = self.avoiding(node);
        let epoch =
            admin.change(Command::Evict { node, force: options.force, keep_tokens: options.keep_tokens }).await?;
        *self = admin;
        Ok(epoch)
    }

    /// Returns a handle that does not contact `node`, unless there is no other. A stolen node would learn the token,
    /// and could answer that a command is done.
    pub fn avoiding(&self, node: NodeId) -> Admin {
        let mut others = self.clone();
        if let Some(info) = others.map.nodes.iter_mut().find(|info| info.id == node) {
            info.state = NodeState::Evicted;
            let found = self.dialer.working_address(self.map.cluster, info);
            others.seeds.retain(|seed| ![&info.address, info.address_for_clients(), &found].contains(&seed));
        }
        others.addresses().first().cloned().map_or_else(|| self.clone(), |contact| Admin { contact, ..others })
    }

    /// Makes a node replace the cluster's CA and gossip key. Returns the epoch of the request.
    ///
    /// # Errors
    /// Those of [`Admin::apply`]. Without `force`, the command is refused if it may lock out a credential.
    pub async fn rotate(&mut self, force: bool) -> Result<u64, AdminError> {
        self.change(Command::Rotate { force }).await
    }

    /// Waits for up to `timeout` until every member has a map of at least `epoch` with no pending rotation. Returns the
    /// members that have none; that is all of them if the secrets are not replaced yet.
    pub async fn await_new_secrets(&self, epoch: u64, timeout: Duration) -> Vec<NodeInfo> {
        let lags = async |node: &NodeInfo| {
            let map = self.store_map(&self.map, node.store_ids().next()?).await.ok();
            let map =
                map.filter(|map| map.epoch >= epoch && map.security.as_ref().is_none_or(|it| it.rotation.is_none()));
            map.is_none().then(|| node.clone())
        };
        let members = || self.map.nodes.iter().filter(|node| !node.state.is_obsolete());
        let lagging = async || {
            let requests = Vec::from_iter(members().map(&lags));
            let results: Vec<_> = stream::iter(requests).buffered(MAPS_MAX).collect().await;
            Vec::from_iter(results.into_iter().flatten())
        };
        repeat(timeout, self.poll_interval(POLL_INTERVAL), lagging, Vec::is_empty).await
    }
}
