//! The operator's procedures that change keyspaces, replica counts and settings.

use super::Fault;
use super::operator::{Resource, pause};
use crate::checker::excuses::Excuse;
use crate::workload::client::{Client, value};
use crate::world::net::EventSink;
use bytes::Bytes;
use ringkv_session::{Command as Call, Completion};
use ringkv_wire::ids::KeyspaceId;
use ringkv_wire::msg::admin::Command;
use ringkv_wire::ring::hash::Routing;
use ringkv_wire::ring::topology::{DEFAULT_KEYSPACE, DEFAULT_POOL, ShardInfo, ShardState};

/// Number of keys in a scratch keyspace. Every such keyspace uses the same keys.
const SCRATCH_KEYS: usize = 12;
const CALL_TIMEOUT_MS: u64 = 3_000;

fn alter(replicas: u8) -> Command {
    Command::AlterKeyspace { name: DEFAULT_KEYSPACE.to_owned(), replicas, whole_pool: true }
}

impl Fault {
    pub(super) async fn pause_moves(&self) {
        if self.operator().claim(Resource::Pause) {
            self.insist(pause(true)).await;
            self.sleep_between_ms(100, 6_000).await;
            self.insist(pause(false)).await;
            self.operator().release(Resource::Pause);
        }
    }

    /// Sets the replica count of the default pool. A count below 3 is temporary, because it rules out permanent faults.
    pub(super) async fn alter_replicas(&self) {
        let operator = self.operator();
        let replicas = *self.rng.pick(&[1, 2, 3, 3, 4, 4, 5]);
        if usize::from(replicas).max(3) > self.unclaimed(true).len() || !operator.claim(Resource::ReplicaCount) {
            return;
        }
        if replicas >= 3 {
            operator.needed_nodes.set(operator.needed_nodes.get().max(replicas.into()));
            if self.admin(alter(replicas)).await {
                operator.needed_nodes.set(replicas.into());
            }
        } else if self.begin_fragile() {
            self.admin(alter(replicas)).await;
            self.sleep_between_ms(0, 8_000).await;
            self.insist(alter(3)).await;
            operator.needed_nodes.set(3);
            let is_restored = |shard: &ShardInfo| shard.state == ShardState::Settled && shard.replicas.len() >= 3;
            let map = || self.cluster().map();
            self.wait_until(|| map().shards.iter().all(|s| s.id.pool() != DEFAULT_POOL || is_restored(s))).await;
            self.end_fragile();
        }
        operator.release(Resource::ReplicaCount);
    }

    /// Rules out permanent faults until [`Fault::end_fragile`]. Returns false if a node is already damaged.
    pub(super) fn begin_fragile(&self) -> bool {
        self.cluster().checker.excuse(Excuse::FragilePool);
        let is_intact = !self.nodes().iter().any(|node| node.is_damaged());
        self.cluster().fragile_pools.update(|pools| pools + usize::from(is_intact));
        is_intact
    }

    pub(super) fn end_fragile(&self) {
        self.cluster().fragile_pools.update(|pools| pools - 1);
    }

    /// Creates, uses and drops a keyspace. Two names alternate, so a new keyspace often has a dropped one's name.
    pub(super) async fn scratch_keyspace(&self) {
        let number = self.rng.below(2);
        if !self.operator().claim(Resource::Keyspace(number)) {
            return;
        }
        let name = format!("scratch{number}");
        if self.chooses_eventual(3, 4) {
            self.scratch_eventual_keyspace(name).await;
            return self.operator().release(Resource::Keyspace(number));
        }
        let is_fragile = self.rng.ratio(1, 6);
        let has_own_pool = is_fragile || self.rng.ratio(1, 2);
        let replicas = has_own_pool.then_some(if is_fragile { 1 } else { 3 });
        let shards = has_own_pool.then(|| *self.rng.pick(&[1, 2, 4]));
        if self
            .injector
            .create(Command::CreateKeyspace {
                name: name.clone(),
                routing: Routing::Whole,
                replicas,
                shards,
                watch_ms: None,
                eventual: None,
            })
            .await
        {
            let keyspace = self.cluster().map().keyspace(&name).map(|keyspace| keyspace.id);
            let keyspace = keyspace.expect("a created keyspace must be in the map");
            self.use_keyspace(keyspace).await;
            if self.aims_at_parts(1) {
                self.start_transactions(keyspace, None).await;
            }
            self.insist(Command::DropKeyspace { name, id: None }).await;
        }
        self.operator().release(Resource::Keyspace(number));
    }

    /// Checks that a new keyspace is empty, and that it later returns the writes that it has acknowledged.
    async fn use_keyspace(&self, keyspace: KeyspaceId) {
        let cluster = self.cluster();
        let client = self.injector.clients.new_caller(self.operator().machine, None).client;
        let keys: Vec<Bytes> = (0..SCRATCH_KEYS).map(|n| format!("k{n}").into()).collect();
        self.expect_values(&client, keyspace, &keys, None).await;
        let written = value(&format!("keyspace{}", keyspace.0), self.rng.between(0, 2_000) as usize);
        let pairs = keys.iter().map(|key| (key.clone(), written.clone())).collect();
        let Completion::WriteMany(results) =
            client.call(Call::PutMany { keyspace, pairs }, CALL_TIMEOUT_MS, None).await
        else {
            unreachable!("a batch put must complete with write results")
        };
        let acknowledged: Vec<Bytes> =
            keys.into_iter().zip(results).filter(|(_, r)| r.is_ok()).map(|(k, _)| k).collect();
        self.sleep_between_ms(0, *self.rng.pick(&[100, 15_000])).await;
        self.expect_values(&client, keyspace, &acknowledged, Some(written)).await;
        cluster.exec.kill(client.host().group());
        cluster.net.process_died(client.host().group(), false);
    }

    async fn expect_values(&self, client: &Client, keyspace: KeyspaceId, keys: &[Bytes], expected: Option<Bytes>) {
        let call = Call::GetMany { keyspace, keys: keys.iter().cloned().collect() };
        let level = ringkv_session::ReadLevel::ReadIndex;
        let Completion::GetMany(results) = client.call(call, CALL_TIMEOUT_MS, Some(level)).await else {
            unreachable!("a batch get must complete with read results")
        };
        if results.into_iter().flatten().any(|found| found.map(|found| found.value) != expected) {
            let problem = if expected.is_some() { "has lost a write" } else { "is new but not empty" };
            self.cluster().checker.report_violation(format!("keyspace {} {problem}", keyspace.0));
        }
    }
}
