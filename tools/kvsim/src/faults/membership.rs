//! The operator's procedures that add nodes and take them away.

use super::Fault;
use super::operator::{POLL_NS, Resource};
use crate::plan::FaultKind;
use ringkv_wire::ids::NodeId;
use ringkv_wire::msg::admin::Command;

impl Fault {
    /// Starts a spare machine, if there is one, and waits until it has joined.
    pub(super) async fn join(&self) {
        if let Some(n) = self.start_spare() {
            let node = &self.nodes()[n];
            self.wait_until(|| node.id().is_some() || !node.enabled.get()).await;
        }
    }

    fn start_spare(&self) -> Option<usize> {
        let n = self.pick_node(self.unclaimed(false))?;
        self.nodes()[n].enabled.set(true);
        self.cluster().start(n);
        Some(n)
    }

    /// Claims a random member, and drains, destroys, wipes or stops it.
    pub(super) async fn take_node_away(&self) {
        if self.kind == FaultKind::Drain && self.unclaimed(true).len() <= self.needed_nodes() {
            self.join().await;
        }
        let cluster = self.cluster();
        let members = self.unclaimed(true);
        if members.len() < 2 || cluster.exec.now_ns() >= self.until_ns {
            return;
        }
        let loses_disk = matches!(self.kind, FaultKind::Wipe | FaultKind::Destroy);
        // Outside the fault model, a majority may be lost. The survivors must then not serve incorrect results.
        let is_allowed = |n: &usize| !loses_disk || cluster.may_damage(*n) || cluster.plan.beyond_fault_model;
        let Some(n) = self.pick_node(members.into_iter().filter(is_allowed)) else { return };
        let Some(id) = self.nodes()[n].id() else { return };
        self.operator().claim(Resource::Machine(n));
        match self.kind {
            FaultKind::Drain if self.has_capacity() => self.drain(n, id).await,
            FaultKind::LongOutage if self.chooses_eventual(2, 3) => self.evacuate_during_partition(n).await,
            FaultKind::LongOutage => self.long_outage(n, id).await,
            _ if loses_disk => self.lose_disk(n).await,
            _ => {}
        }
        self.operator().release(Resource::Machine(n));
        match self.kind {
            FaultKind::Wipe => self.wait_until(|| cluster.map().expected_nodes().all(|node| node.id != id)).await,
            FaultKind::Destroy => self.remove_destroyed(id).await,
            _ => {}
        }
    }

    async fn drain(&self, n: usize, id: NodeId) {
        if !self.admin(Command::Drain(id)).await {
            return;
        }
        if self.rng.ratio(1, 3) {
            self.sleep_between_ms(0, *self.rng.pick(&[0, 200, 2_000])).await;
            return self.insist(Command::Activate(id)).await;
        }
        while self.has_replicas(id) {
            // The node that was to take the replicas may have been destroyed.
            if !self.has_capacity() {
                self.join().await;
            }
            self.cluster().exec.sleep(POLL_NS).await;
        }
        if self.rng.ratio(1, 4) {
            return self.insist(Command::Activate(id)).await;
        }
        if self.rng.ratio(1, 3) {
            self.disable(n);
            // The cluster refuses to remove a node that may hold undelivered writes.
            if self.cluster().plan.eventual.is_some() && !self.admin(Command::Remove(id)).await {
                self.force_remove(id).await;
            }
        }
        if self.cluster().plan.eventual.is_none() || !self.cluster().map().is_removed(id) {
            self.insist(Command::Remove(id)).await;
        }
        self.retire(n).await;
    }

    async fn long_outage(&self, n: usize, id: NodeId) {
        self.disable(n);
        self.sleep_between_ms(8_000, 25_000).await;
        let may_remove = !self.has_replicas(id) && self.has_capacity() && self.rng.ratio(1, 2);
        if may_remove && self.admin(Command::Remove(id)).await {
            return self.retire(n).await;
        }
        self.nodes()[n].enabled.set(true);
        self.cluster().start(n);
    }

    async fn lose_disk(&self, n: usize) {
        self.disable(n);
        self.cluster().wipe(n);
        if self.kind == FaultKind::Destroy {
            self.cluster().rename(n);
            return self.sleep_between_ms(0, 15_000).await;
        }
        self.sleep_between_ms(20, 2_000).await;
        self.nodes()[n].enabled.set(true);
        self.cluster().start(n);
    }

    /// Adds nodes until the replicas of the destroyed node `id` have somewhere to go, and then removes that node.
    async fn remove_destroyed(&self, id: NodeId) {
        let mut wants_drain = self.rng.ratio(1, 4);
        while !self.cluster().map().is_removed(id) {
            if !self.has_capacity() && self.injector.is_node_advised().await {
                self.start_spare();
            }
            if std::mem::take(&mut wants_drain) {
                self.admin(Command::Drain(id)).await;
            }
            // The cluster must refuse an early attempt.
            if !self.has_replicas(id) || self.rng.ratio(1, 50) {
                self.admin(if self.chooses_eventual(1, 2) { Command::ForceRemove(id) } else { Command::Remove(id) })
                    .await;
            }
            self.cluster().exec.sleep(POLL_NS).await;
        }
    }

    fn disable(&self, n: usize) {
        self.nodes()[n].enabled.set(false);
        self.cluster().kill(n, true);
    }

    /// Runs the removed node `n` until it learns of its removal, and then makes its machine a spare.
    async fn retire(&self, n: usize) {
        let cluster = self.cluster();
        let node = &self.nodes()[n];
        node.enabled.set(true);
        cluster.start(n);
        self.wait_until(|| cluster.knows_its_removal(n)).await;
        self.disable(n);
        cluster.wipe(n);
    }
}
