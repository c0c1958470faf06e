//! The operator's procedures that only runs with eventual keyspaces have.

use super::Fault;
use super::operator::Resource;
use crate::workload::eventual::create_keyspace;
use crate::world::net::Machine;
use ringkv_wire::eventual::Resolve;
use ringkv_wire::ids::NodeId;
use ringkv_wire::msg::admin::Command;
use ringkv_wire::ring::topology::{ShardInfo, ShardState};

impl Fault {
    /// Returns true with the probability `n / denominator` in a run with eventual keyspaces. Other runs draw nothing.
    pub(super) fn chooses_eventual(&self, n: u64, denominator: u64) -> bool {
        self.cluster().plan.eventual.is_some() && self.rng.ratio(n, denominator)
    }

    /// Cuts node `n` and one client off from the other nodes, for so long that the cluster evacuates the node. The
    /// client keeps its old map, so the node goes on accepting writes that no other node has.
    pub(super) async fn evacuate_during_partition(&self, n: usize) {
        let inside = [self.nodes()[n].machine, *self.rng.pick(&self.injector.clients.machines())];
        let outside: Vec<Machine> = self.nodes().iter().map(|node| node.machine).filter(|m| *m != inside[0]).collect();
        self.set_partition(&inside, &outside, true);
        self.sleep_between_ms(6_000, 18_000).await;
        self.set_partition(&inside, &outside, false);
    }

    /// Removes the node `id`, which is down and has no replicas, and accepts the loss of its undelivered writes.
    pub(super) async fn force_remove(&self, id: NodeId) {
        self.cluster().checker.mark_node_lost(id);
        self.insist(Command::ForceRemove(id)).await;
    }

    /// Sets the replica count of an eventual pool. A count of 1 is temporary, because it rules out permanent faults.
    pub(super) async fn alter_eventual_replicas(&self) {
        let cluster = self.cluster();
        let name = self.rng.pick(&Resolve::ALL).to_string();
        let replicas_max = cluster.plan.eventual.as_ref().map_or(1, |plan| plan.replicas_max);
        let Some(pool) = cluster.map().keyspace(&name).map(|keyspace| keyspace.pool) else { return };
        if !self.operator().claim(Resource::Pool(pool)) {
            return;
        }
        let alter = |replicas| Command::AlterKeyspace { name: name.clone(), replicas, whole_pool: true };
        let replicas = self.rng.between(1, replicas_max.into()) as u8;
        if replicas > 1 {
            self.admin(alter(replicas)).await;
        } else if replicas_max > 1 && self.begin_fragile() {
            self.admin(alter(1)).await;
            self.sleep_between_ms(0, 8_000).await;
            self.insist(alter(replicas_max.min(3))).await;
            let is_restored = |shard: &ShardInfo| shard.state == ShardState::Settled && shard.replicas.len() > 1;
            self.wait_until(|| cluster.map().shards.iter().all(|it| it.id.pool() != pool || is_restored(it))).await;
            self.end_fragile();
        }
        self.operator().release(Resource::Pool(pool));
    }

    /// Creates an eventual keyspace, lets the clients use it, and drops it. It usually shares the pool of another one.
    pub(super) async fn scratch_eventual_keyspace(&self, name: String) {
        let Some(plan) = &self.cluster().plan.eventual else { return };
        let (_, replicas, shards) = *self.rng.pick(&plan.keyspaces);
        let shards = if self.rng.ratio(1, 3) { 3 - shards } else { shards };
        if self.injector.create(create_keyspace(&name, *self.rng.pick(&Resolve::ALL), replicas, shards)).await {
            self.sleep_between_ms(0, *self.rng.pick(&[1_000, 10_000])).await;
            self.insist(Command::DropKeyspace { name, id: None }).await;
        }
    }
}
