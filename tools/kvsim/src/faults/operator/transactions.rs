//! Bursts of transactions that meet a fault. A part lasts a few milliseconds, so chance alone rarely suffices.

use super::{Fault, MS};
use crate::workload::mix::Job;
use crate::workload::stale_read_probe::key_per_shard;
use crate::workload::transactions::put_all;
use crate::world::cluster::KEYSPACE;
use crate::world::net::EventSink;
use futures_util::future::join_all;
use ringkv_wire::ids::{KeyspaceId, ShardId};
use ringkv_wire::ring::topology::DEFAULT_POOL;
use std::rc::Rc;

/// The number of transactions that a burst runs at a time.
const CONCURRENCY: usize = 2;
/// A burst ends after this time, or after `BURST_ROUNDS_MAX` rounds.
const BURST_NS: u64 = 600 * MS;
const BURST_ROUNDS_MAX: usize = 50;
/// The time that a store has to notice a corrupt table. The periodic digests read all tables within it.
const DETECTION_NS: u64 = 11_000 * MS;

impl Fault {
    /// Returns true for 1 in `n` calls if the run has transactions. Other runs draw no random number.
    pub(in crate::faults) fn aims_at_parts(&self, n: u64) -> bool {
        self.cluster().plan.workload.has_transactions && self.rng.ratio(1, n)
    }

    /// Starts a burst on `keyspace`, and returns when it is under way. Each transaction has a key in `shard`, if that
    /// is one of the default pool.
    pub(in crate::faults) async fn start_transactions(&self, keyspace: KeyspaceId, shard: Option<ShardId>) {
        let cluster = self.injector.cluster.clone();
        let map = self.cluster().map();
        let caller = self.injector.clients.new_caller(self.operator().machine, None);
        let group = caller.client.host().group();
        let until_ns = cluster.exec.now_ns() + BURST_NS;
        let home = if map.keyspaces_in(DEFAULT_POOL).any(|it| it.id == keyspace) { KEYSPACE } else { keyspace };
        let workload = Rc::new(cluster.plan.workload.clone());
        let runs = Vec::from_iter((0..CONCURRENCY).map(|n| {
            let name = format!("burst{n}");
            let key = shard.and_then(|shard| key_per_shard(&map, &name).remove(&shard)).unwrap_or(name);
            let timeout_ms = *self.rng.pick(&[10, 2_000, 2_000, 2_000]);
            let job = Job { caller: caller.clone(), rng: self.rng.fork(), workload: workload.clone(), timeout_ms };
            let exec = cluster.exec.clone();
            async move {
                for _ in (0..BURST_ROUNDS_MAX).take_while(|_| exec.now_ns() < until_ns) {
                    let first = format!("home{n}-{}", job.rng.below(8));
                    put_all(&job, &[(home, first), (keyspace, key.clone())]).await;
                }
            }
        }));
        self.cluster().exec.spawn(self.operator().group, async move {
            join_all(runs).await;
            cluster.exec.kill(group);
            cluster.net.process_died(group, false);
        });
        self.sleep_between_ms(10, 40).await;
    }

    /// Waits until a store finds a corrupt replica, and runs a burst on its shard during the repair.
    pub(in crate::faults) async fn aim_at_repair(&self) {
        let cluster = self.cluster();
        let exec = &self.cluster().exec;
        let find_corrupt =
            || cluster.views().iter().flat_map(|it| &it.shards).find(|it| it.is_corrupt).map(|it| it.shard);
        let deadline_ns = exec.now_ns() + DETECTION_NS;
        while cluster.nodes.iter().any(|node| node.is_corrupt()) && exec.now_ns() < deadline_ns {
            if let Some(shard) = find_corrupt() {
                let index = cluster.checker.model().shard(shard).last_index();
                self.start_transactions(KEYSPACE, Some(shard)).await;
                if find_corrupt() == Some(shard) && cluster.checker.model().shard(shard).had_parts_since(index) {
                    cluster.checker.count("parts_across_repairs");
                }
                return;
            }
            exec.sleep(20 * MS).await;
        }
    }
}
