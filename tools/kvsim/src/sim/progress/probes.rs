//! The calls of the progress phase beside the workload: on each shard, through new and old clients, and with values
//! that need several packets. The promise judges each call. A snapshot and an admin command are judged here.

use super::{MS, Phase, new_admin};
use crate::checker::promise::PRIVATE_PREFIX;
use crate::plan::Feature;
use crate::workload::Caller;
use crate::workload::client::{LONG_ATTEMPT_TIMEOUT_MS, value};
use crate::workload::eventual::EventualKey;
use crate::workload::mix::Job;
use crate::workload::processes::Clients;
use crate::workload::snapshot::SnapshotReader;
use crate::workload::stale_read_probe::key_per_shard;
use crate::workload::transactions;
use crate::world::cluster::{Cluster, KEYSPACE, Node};
use crate::world::rng::SimRng;
use futures_util::future::{join_all, join3};
use ringkv_session::ReadLevel;
use ringkv_wire::address::Address;
use ringkv_wire::eventual::Resolve;
use ringkv_wire::eventual::request::Update;
use ringkv_wire::ids::{NodeId, ShardId, StoreId};
use ringkv_wire::msg::admin::Command;
use ringkv_wire::ring::topology::{DEFAULT_POOL, META_POOL};
use std::rc::Rc;

/// The mean time between two rounds of calls.
const ROUND_GAP_MS: u64 = 1_500;
/// The most strong shards in one round.
const ROUND_SHARDS_MAX: usize = 8;
/// The timeout of a call that is not promised. The promise raises that of the others.
const TIMEOUT_MS: u64 = 500;
/// The size of a value that needs more than one packet.
const LARGE_VALUE_BYTES: usize = 3_000;
/// The time for which the probes of a quiet phase only read. No large write then reveals a fault by chance.
const READ_ONLY_NS: u64 = 10_000 * MS;

/// Writes a large value to the probes' key of each shard.
pub(super) async fn write_values(cluster: Rc<Cluster>, clients: Rc<Clients>) {
    let caller = clients.new_caller(cluster.net.add_machine(), Some(LONG_ATTEMPT_TIMEOUT_MS));
    let keys = key_per_shard(&cluster.map(), PRIVATE_PREFIX);
    join_all(keys.values().map(|key| caller.put(key, LARGE_VALUE_BYTES, cluster.plan.load_ns / MS))).await;
    clients.end(&caller);
}

/// Starts the probes as tasks of the phase.
pub(super) fn start(phase: &Rc<Phase>) {
    let exec = &phase.cluster.exec;
    exec.spawn(phase.group, phase.clone().start_rounds());
    exec.spawn(phase.group, phase.clone().require_snapshot());
    exec.spawn(phase.group, phase.clone().require_admin_command());
}

impl Phase {
    fn new_caller(&self) -> Caller {
        self.clients.new_caller(self.cluster.net.add_machine(), Some(LONG_ATTEMPT_TIMEOUT_MS))
    }

    /// Starts rounds until shortly before the end of the phase. The clients of the workload remember the random faults,
    /// and a new client knows nothing about the lasting ones.
    async fn start_rounds(self: Rc<Phase>) {
        let exec = &self.cluster.exec;
        let rng = self.rng.fork();
        // The rounds of a slow cluster take longer, and must not overload it.
        let gap_ms = ROUND_GAP_MS + self.faults.allowance_ms() / 4;
        loop {
            exec.sleep(rng.below(2 * gap_ms) * MS).await;
            let n = rng.below(self.cluster.plan.workload.clients as u64) as usize;
            let old = self.clients.running(n).filter(|_| rng.ratio(1, 3));
            let phase = self.clone();
            let rng = rng.fork();
            match old {
                Some(caller) => exec.spawn(caller.group(), async move { phase.round(&caller, rng).await }),
                None => {
                    let caller = self.new_caller();
                    exec.spawn(caller.group(), async move {
                        phase.round(&caller, rng).await;
                        let clients = phase.clients.clone();
                        phase.cluster.exec.run_at(phase.cluster.exec.now_ns(), move || clients.end(&caller));
                    });
                }
            }
        }
    }

    /// Reads, writes and reads again a key of some strong shards and of each eventual one, and commits a transaction.
    async fn round(&self, caller: &Caller, rng: SimRng) {
        let cluster = &self.cluster;
        let is_quiet = cluster.plan.workload_end_ns <= self.start_ns;
        let may_write = !is_quiet || cluster.exec.now_ns() >= self.start_ns + READ_ONLY_NS;
        // The memtables of a run hold only a few large values, so those would overload disks that are all slow.
        let bytes = if self.faults.are_all_disks_slow() { 1 } else { LARGE_VALUE_BYTES };
        let mut keys = Vec::from_iter(key_per_shard(&cluster.map(), PRIVATE_PREFIX).into_values());
        while keys.len() > ROUND_SHARDS_MAX {
            keys.swap_remove(rng.below(keys.len() as u64) as usize);
        }
        let use_strong = async |key: &String| {
            caller.get(key, TIMEOUT_MS, ReadLevel::Linearizable).await;
            if may_write {
                caller.put(key, bytes, TIMEOUT_MS).await;
                caller.get(key, TIMEOUT_MS, ReadLevel::ReadIndex).await;
            }
        };
        let use_eventual = async |key: EventualKey| {
            if may_write {
                let name = caller.history.unique_name(caller.number);
                drop(key.update(Update::Assign(Some(value(&name, bytes)))).await);
            }
            drop(key.get().await);
        };
        let commit = async {
            if may_write && cluster.plan.workload.has_transactions {
                let others = Vec::from_iter(key_per_shard(&cluster.map(), "participant").into_values());
                let mut keys = vec![(KEYSPACE, rng.pick(&others).clone()), (KEYSPACE, rng.pick(&others).clone())];
                keys.dedup();
                let workload = Rc::new(cluster.plan.workload.clone());
                let job = Job { caller: caller.clone(), rng: rng.fork(), workload, timeout_ms: TIMEOUT_MS };
                transactions::put_all(&job, &keys).await;
            }
        };
        let strong = join_all(keys.iter().map(&use_strong));
        let eventual = join_all(self.eventual_keys(caller).into_iter().map(&use_eventual));
        join3(strong, eventual, commit).await;
    }

    /// Returns a key in each shard of the last-writer-wins keyspace.
    fn eventual_keys(&self, caller: &Caller) -> Vec<EventualKey> {
        let map = self.cluster.map();
        let Some(keyspace) = map.keyspace(&Resolve::Lww.to_string()) else { return Vec::new() };
        let key_of = |shard: ShardId| {
            let is_owned = |key: &String| map.shard_of(keyspace.id, key.as_bytes()).is_some_and(|it| it.id == shard);
            let key = (0..).map(|n| format!("{PRIVATE_PREFIX}{n}")).find(is_owned)?;
            Some(caller.eventual(keyspace.id, &key).timeout_ms(TIMEOUT_MS))
        };
        map.shards.iter().map(|shard| shard.id).filter(|id| id.pool() == keyspace.pool).filter_map(key_of).collect()
    }

    /// Waits until all shards of `pool` are promised, and runs `call` with the bound as its timeout. Reports its
    /// problem, unless the faults have changed meanwhile.
    async fn require(&self, pool: u8, call: impl AsyncFnOnce(u64) -> Result<(), String>) {
        let cluster = &self.cluster;
        let promised_since_ns = || {
            let map = cluster.map();
            let promise = cluster.checker.promise();
            let has_majorities = map.shards.iter().all(|it| it.id.pool() != pool || promise.has_majority(&map, it));
            (has_majorities && promise.is_due(cluster.exec.now_ns())).then(|| promise.since_ns())
        };
        while promised_since_ns().is_none() {
            cluster.exec.sleep(super::POLL_NS).await;
        }
        let since_ns = promised_since_ns();
        let bound_ms = cluster.checker.promise().bound_ms();
        match call(bound_ms).await {
            Ok(()) => cluster.checker.count("promised_calls"),
            Err(problem) if promised_since_ns() == since_ns => self.report(&problem),
            Err(_) => {}
        }
    }

    async fn require_snapshot(self: Rc<Phase>) {
        if self.cluster.plan.has(Feature::Snapshots) {
            let reader = SnapshotReader::new(self.new_caller(), self.rng.fork());
            self.require(DEFAULT_POOL, async |timeout_ms| reader.timeout_ms(timeout_ms).require().await).await;
        }
    }

    /// Sends a command through the sound members. A real client tries the nodes in turn, and a real node hands such
    /// connections to its stores in turn. The simulated network always picks the first store.
    async fn require_admin_command(self: Rc<Phase>) {
        let cluster = &self.cluster;
        let admin = new_admin(cluster, self.group);
        let send = async |timeout_ms| {
            // The map may lack a new address, which a seed name would tell.
            let is_sound = |id: &NodeId| cluster.checker.promise().is_sound(*id);
            let sound = cluster.nodes.iter().filter_map(|node| Some((node, node.id().filter(is_sound)?)));
            let mut stores = Vec::from_iter(sound.flat_map(|(node, id)| stores_of(node, id)));
            stores.sort_by_key(|(_, store)| store.store);
            let deadline_ns = cluster.exec.now_ns() + timeout_ms * MS;
            let in_time = stores.into_iter().cycle().take_while(|_| cluster.exec.now_ns() < deadline_ns);
            let result = admin.call_through(in_time, Command::RecordBackup).await;
            result.map_err(|reason| format!("an admin command fails within {timeout_ms} ms: {reason}"))
        };
        self.require(META_POOL, send).await;
    }
}

fn stores_of(node: &Node, id: NodeId) -> impl Iterator<Item = (&Address, StoreId)> + Clone {
    (0..node.store_count()).map(move |store| (&node.seed, StoreId { node: id, store }))
}
