//! The operator's actions on a cluster with a meta group, and the queries of its map.

use super::{Harness, MS, TIMEOUT_MS};
use kvsim::checker::settled::find_unsettled;
use kvsim::world::admin::AdminClient;
use kvsim::world::net::EventSink;
use ringkv_wire::ids::{MemberId, NodeId, ReplicaId, ShardId};
use ringkv_wire::msg::admin::Command;
use ringkv_wire::ring::topology::DEFAULT_POOL;
use std::cell::Cell;
use std::collections::BTreeSet;

/// Time for which the map of a settled cluster must not change.
const QUIET_NS: u64 = 2_500 * MS;

impl Harness {
    /// Sends an admin command, and asserts that it is applied.
    pub fn admin(&self, command: Command) {
        assert_eq!(self.try_admin(command), Ok(()));
    }

    /// Sends an admin command. Returns the reason if it is refused.
    pub fn try_admin(&self, command: Command) -> Result<(), String> {
        let own = self.caller.client.host();
        let admin = AdminClient::new(self.cluster.tool_host(own.machine(), own.group()), self.cluster.seeds());
        self.run(async move { admin.call(command).await })
    }

    /// Returns what `kvctl status` would find.
    pub fn survey(&self) -> ringkv_admin::Survey {
        let admin = self.admin_of(0);
        let map = self.cluster.map();
        self.run(async move { admin.survey(&map).await })
    }

    /// Restarts node `n` gracefully with the highest protocol version `version`, and lets it run for 5 s.
    pub fn restart_with(&self, n: usize, version: u16) {
        let cluster = self.cluster.clone();
        self.run(async move { cluster.shutdown(n).await });
        self.cluster.install_release(n, version);
        self.cluster.start(n);
        self.sleep(5_000);
    }

    /// Returns the shards of the default pool that own keys.
    pub fn serving_shards(&self) -> Vec<ShardId> {
        self.cluster.map().serving_shards().map(|shard| shard.id).filter(|id| id.pool() == DEFAULT_POOL).collect()
    }

    /// Splits `shard`, and waits until the map no longer lists it.
    pub fn split(&self, shard: ShardId) {
        self.admin(Command::Split(shard));
        assert!(self.run_until(TIMEOUT_MS, || self.cluster.map().shard(shard).is_none()), "{shard} must split");
    }

    /// Starts the spare machine, and returns its ID once it has joined.
    pub fn join(&self) -> NodeId {
        let n = self.cluster.plan.nodes;
        self.cluster.nodes[n].enabled.set(true);
        self.cluster.start(n);
        assert!(self.run_until(TIMEOUT_MS, || self.cluster.nodes[n].id().is_some()), "the node must join");
        self.cluster.nodes[n].id().expect("the node has joined")
    }

    /// Runs until the cluster matches a map that no longer changes, or until `interrupt` returns true.
    pub fn settle_unless(&self, interrupt: impl Fn() -> bool) {
        let cluster = &self.cluster;
        let state = Cell::new((0, 0));
        let is_settled = || {
            let epoch = cluster.map().epoch;
            let now_ns = cluster.exec.now_ns();
            let (seen, check_ns) = state.get();
            if seen != epoch || now_ns >= check_ns {
                state.set((epoch, now_ns + QUIET_NS));
            }
            seen == epoch && now_ns >= check_ns && find_unsettled(cluster).is_none()
        };
        assert!(self.run_until(TIMEOUT_MS, || interrupt() || is_settled()), "{:?}", find_unsettled(cluster));
    }

    pub fn settle(&self) {
        self.settle_unless(|| false);
    }

    /// Returns every replica of the default pool that was placed after the first map.
    pub fn placed_replicas(&self) -> BTreeSet<(ShardId, MemberId)> {
        let maps = self.cluster.checker.maps();
        let shards = maps.iter().flat_map(|map| &map.shards).filter(|shard| shard.id.pool() == DEFAULT_POOL);
        let replicas = shards.flat_map(|shard| shard.replicas.iter().map(|replica| (shard.id, replica.member())));
        replicas.filter(|(_, member)| member.replica != ReplicaId::INITIAL).collect()
    }

    /// Returns the shards of the default pool that have a replica on `node`.
    pub fn shards_on(&self, node: NodeId) -> Vec<ShardId> {
        let map = self.cluster.map();
        let shards = map.shards.iter().filter(|shard| shard.stores().any(|store| store.node == node));
        shards.map(|shard| shard.id).filter(|id| id.pool() == DEFAULT_POOL).collect()
    }

    /// Returns an admin client that asks only node `n`.
    pub fn admin_of(&self, n: usize) -> AdminClient {
        let cluster = &self.cluster;
        let host = cluster.tool_host(cluster.net.add_machine(), cluster.exec.new_group());
        AdminClient::new(host, cluster.seeds()[n..=n].to_vec())
    }
}
