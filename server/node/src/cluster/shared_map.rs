//! The newest cluster map of a running node, which its stores, its gossip task and its supervisor share.

use crate::data_dir::Membership;
use crate::error::Exclusion;
use ringkv_pki::Member;
use ringkv_wire::ring::topology::ClusterMap;
use std::sync::Arc;
use tokio::sync::watch;

/// The newest committed map that the node has. Clones share their state, and any thread may use them.
#[derive(Clone, Debug)]
pub struct SharedMap {
    membership: Membership,
    /// Judges the keys of other nodes, if the cluster is secured.
    member: Option<Arc<Member>>,
    map: watch::Sender<Arc<ClusterMap>>,
    /// The last epoch of which gossip has heard.
    heard_epoch: watch::Sender<u64>,
    exclusion: watch::Sender<Option<Exclusion>>,
}

impl SharedMap {
    pub(super) fn new(membership: Membership, map: ClusterMap, member: Option<Arc<Member>>) -> SharedMap {
        member.iter().for_each(|member| member.follow(&map, membership.node));
        let map = watch::Sender::new(Arc::new(map));
        SharedMap { membership, member, map, heard_epoch: watch::Sender::new(0), exclusion: watch::Sender::new(None) }
    }

    /// Returns the node's cluster and ID.
    pub fn membership(&self) -> Membership {
        self.membership
    }

    /// Returns the newest map.
    pub fn get(&self) -> Arc<ClusterMap> {
        self.map.borrow().clone()
    }

    /// Adopts the committed map `map`, if it belongs to the node's cluster and has a higher epoch.
    pub fn offer(&self, map: &Arc<ClusterMap>) {
        let adopted = self.map.send_if_modified(|newest| {
            let is_newer = map.cluster == newest.cluster && map.epoch > newest.epoch;
            if is_newer {
                // No task runs in between, so a store that has reported this epoch sends nothing to an evicted node.
                self.member.iter().for_each(|member| member.follow(map, self.membership.node));
                *newest = map.clone();
            }
            is_newer
        });
        if adopted && map.is_expelled(self.membership.node) {
            self.exclude(Exclusion::Removed(self.membership.node));
        }
    }

    /// Returns a receiver that is notified of each later map.
    pub fn subscribe(&self) -> watch::Receiver<Arc<ClusterMap>> {
        self.map.subscribe()
    }

    /// Records that another node claims to have a map of `epoch`.
    pub fn report_epoch(&self, epoch: u64) {
        self.heard_epoch.send_replace(epoch);
    }

    pub(super) fn heard_epochs(&self) -> watch::Receiver<u64> {
        self.heard_epoch.subscribe()
    }

    /// Records that the node may no longer take part in its cluster. The supervisor then ends the process.
    pub fn exclude(&self, reason: Exclusion) {
        // The first reason is the cause of any later one.
        self.exclusion.send_modify(|first| _ = first.get_or_insert(reason));
    }

    /// Returns the first reason that was passed to [`SharedMap::exclude`], if any.
    pub fn exclusion(&self) -> Option<Exclusion> {
        self.exclusion.borrow().clone()
    }

    /// Waits until [`SharedMap::exclude`] has been called. Cancel-safe.
    pub async fn excluded(&self) {
        // The channel cannot close, because `self` holds its sender.
        let _ = self.exclusion.subscribe().wait_for(Option::is_some).await;
    }
}
