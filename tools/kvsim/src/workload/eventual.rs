//! The workload of eventual keyspaces: one keyspace of each type, with few keys and many deletes.
//!
//! Each key goes through a cycle of three periods. Clients first write it concurrently, then delete it, and then only
//! read it. In the quiet period the owners purge its tombstone, and no later write hides a value that returns.

mod key;
mod scan;

pub use key::{EventualKey, Read, Written};

use super::client::value;
use super::{Caller, IN_FLIGHT_MAX, SECOND_NS};
use crate::world::admin::AdminClient;
use crate::world::cluster::Cluster;
use crate::world::net::EventSink;
use crate::world::rng::SimRng;
use bytes::Bytes;
use ringkv_wire::eventual::context::Context;
use ringkv_wire::eventual::request::Update;
use ringkv_wire::eventual::{EventualSetting, Resolve};
use ringkv_wire::ids::NodeId;
use ringkv_wire::msg::admin::Command;
use ringkv_wire::ring::hash::Routing;
use ringkv_wire::ring::topology::{ClusterMap, KeyspaceInfo};
use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;

const MS: u64 = 1_000_000;
/// The jobs per virtual second across all clients. A job averages 1.3 calls.
const JOBS_PER_S: u64 = 40;
/// The end of the period of writes, as a percentage of a key's cycle.
const WRITES_END: u64 = 30;
/// The end of the period of deletes that follows, in the same unit.
const DELETES_END: u64 = 38;
/// The number of keys that a job draws to find one that is not quiet. It reads the last one in any case.
const DRAWS_MAX: usize = 4;
/// The elements of a set that are added again and again. The others are added once.
const ELEMENTS: [&str; 3] = ["eggs", "milk", "tea"];

/// The eventual keyspaces of a run.
#[derive(Clone, Debug)]
pub struct EventualPlan {
    /// The settings, the replica count and the shard count of each keyspace. Its name is that of its type.
    pub keyspaces: Vec<(EventualSetting, u8, u32)>,
    /// The highest replica count that any eventual pool may get.
    pub replicas_max: u8,
    /// The number of keys in each keyspace.
    pub keys: u64,
    /// The duration of a key's cycle, in virtual nanoseconds.
    pub cycle_ns: u64,
}

impl EventualPlan {
    /// Draws the keyspaces for a cluster of `nodes` nodes. They share one or two pools.
    pub fn new(rng: &SimRng, nodes: usize) -> EventualPlan {
        let replicas_max = usize::min(*rng.pick(&[3, 3, 3, 4, 5]), nodes) as u8;
        let pool = || (replicas_max.min(*rng.pick(&[2, 3, 3, 3, 5])), *rng.pick(&[1, 1, 2]));
        let pools: Vec<(u8, u32)> = (0..rng.between(1, 2)).map(|_| pool()).collect();
        let keyspace = |resolve| {
            let (replicas, shards) = *rng.pick(&pools);
            let quorum = || rng.ratio(1, 6).then(|| rng.between(1, replicas.min(2).into()) as u8);
            (EventualSetting { resolve, read_quorum: quorum(), write_quorum: quorum() }, replicas, shards)
        };
        EventualPlan {
            keyspaces: Resolve::ALL.map(keyspace).into(),
            replicas_max,
            keys: *rng.pick(&[2, 4, 4, 8, 30]),
            cycle_ns: *rng.pick(&[3, 8, 12]) * SECOND_NS,
        }
    }

    /// Creates the keyspaces. The cluster refuses a pool while too many of its nodes are dead, so this may take long.
    pub async fn create_keyspaces(self, cluster: Rc<Cluster>, admin: AdminClient) {
        for (setting, replicas, shards) in self.keyspaces {
            let name = setting.resolve.to_string();
            while cluster.map().keyspace(&name).is_none() {
                if admin.call(create_with(&name, setting, replicas, shards)).await.is_err() {
                    cluster.exec.sleep(500 * MS).await;
                }
            }
        }
    }

    /// Returns how far key `n` of `keyspace` has got in its cycle at `now_ns`, in percent.
    fn progress(&self, keyspace: &KeyspaceInfo, n: u64, now_ns: u64) -> u64 {
        // Steps of 37% spread the keys evenly over the cycle.
        (now_ns * 100 / self.cycle_ns + (u64::from(keyspace.id.0) * self.keys + n) * 37) % 100
    }
}

/// Returns the admin command that creates an eventual keyspace whose R and W are majorities.
pub fn create_keyspace(name: &str, resolve: Resolve, replicas: u8, shards: u32) -> Command {
    create_with(name, EventualSetting { resolve, read_quorum: None, write_quorum: None }, replicas, shards)
}

fn create_with(name: &str, setting: EventualSetting, replicas: u8, shards: u32) -> Command {
    let name = name.to_owned();
    let replicas = Some(replicas);
    let shards = Some(shards);
    let eventual = Some(setting);
    Command::CreateKeyspace { name, routing: Routing::Whole, replicas, shards, watch_ms: None, eventual }
}

impl Caller {
    /// Starts random jobs on all eventual keyspaces, at this client's share of the rate, until the workload ends.
    pub(super) async fn run_eventual(self, cluster: Rc<Cluster>, plan: EventualPlan, rng: SimRng) {
        let exec = &cluster.exec;
        let workload = &cluster.plan.workload;
        let clients = workload.clients as u64;
        let in_flight = Rc::new(Cell::new(0));
        let timeouts_ms = workload.timeouts_ms[(self.number % workload.timeouts_ms.len() as u64) as usize];
        loop {
            // The calls of a burst share requests and log entries.
            let jobs = if rng.ratio(1, 16) { rng.between(2, 8) } else { 1 };
            exec.sleep(rng.between(0, 2 * jobs * clients * SECOND_NS / JOBS_PER_S)).await;
            if exec.now_ns() >= cluster.plan.workload_end_ns {
                return;
            }
            for _ in 0..jobs.min((IN_FLIGHT_MAX / clients).saturating_sub(in_flight.get())) {
                let Some(job) = self.draw_job(&cluster.map(), &plan, rng.fork(), *rng.pick(&timeouts_ms)) else {
                    break;
                };
                in_flight.update(|jobs| jobs + 1);
                let in_flight = in_flight.clone();
                exec.spawn(self.client.host().group(), async move {
                    job.play().await;
                    in_flight.update(|jobs| jobs - 1);
                });
            }
        }
    }

    /// Chooses a key. Returns `None` while `map` has no eventual keyspace.
    fn draw_job(
        &self,
        map: &Arc<ClusterMap>,
        plan: &EventualPlan,
        rng: SimRng,
        timeout_ms: u64,
    ) -> Option<EventualJob> {
        let keyspaces: Vec<&KeyspaceInfo> = map.keyspaces.iter().filter(|it| it.eventual.is_some()).collect();
        let now_ns = self.client.host().exec().now_ns();
        let draws = (0..DRAWS_MAX).filter(|_| !keyspaces.is_empty()).map(|_| {
            let keyspace = *rng.pick(&keyspaces);
            let n = rng.below(plan.keys);
            (keyspace, n, plan.progress(keyspace, n, now_ns))
        });
        let (keyspace, n, progress) = draws.reduce(|first, next| if first.2 < DELETES_END { first } else { next })?;
        let name = format!("k{n}");
        Some(EventualJob {
            key: self.eventual(keyspace.id, &name).timeout_ms(timeout_ms),
            resolve: keyspace.eventual?.resolve,
            replicas: map.pool(keyspace.pool)?.replicas,
            nodes: map.shard_of(keyspace.id, name.as_bytes())?.stores().map(|store| store.node).collect(),
            progress,
            keys: plan.keys,
            rng,
        })
    }
}

/// One to a few calls on one key.
struct EventualJob {
    key: EventualKey,
    resolve: Resolve,
    replicas: u8,
    /// The nodes of the key's owners.
    nodes: Vec<NodeId>,
    /// The key's position in its cycle, in percent.
    progress: u64,
    /// The number of keys in the keyspace.
    keys: u64,
    rng: SimRng,
}

impl EventualJob {
    async fn play(&self) {
        let rng = &self.rng;
        if rng.ratio(1, 25) {
            return drop(self.with_options().scan(self.keys, scan::random_spec(rng), rng).await);
        }
        if self.progress >= DELETES_END || rng.ratio(1, 5) {
            return drop(self.with_options().get().await);
        }
        let deletes = self.progress >= WRITES_END || rng.ratio(1, 4);
        let updates = match self.resolve {
            Resolve::Siblings if !deletes && rng.ratio(1, 4) => {
                vec![Update::Replace(Some(self.value()), Context::none())]
            }
            Resolve::Siblings => {
                let read = self.read_and_wait().await;
                Vec::from_iter(read.map(|read| Update::Replace((!deletes).then(|| self.value()), read.context)))
            }
            // A short TTL also takes the place of a delete, so that values expire in the quiet period.
            Resolve::Lww if rng.ratio(1, 3) => {
                let ttl_ms_max = if deletes { 500 } else { *rng.pick(&[50, 2_000, 10_000, 1 << 32]) };
                vec![Update::AssignWithTtl(self.value(), rng.between(1, ttl_ms_max))]
            }
            Resolve::Lww => vec![Update::Assign((!deletes).then(|| self.value()))],
            Resolve::Set if deletes => {
                let Some(Read { object, context }) = self.read_and_wait().await else { return };
                let elements = object.values().into_iter().filter(|_| self.progress >= WRITES_END || rng.ratio(1, 2));
                elements.map(|element| Update::Remove(element, context.clone())).collect()
            }
            Resolve::Set if rng.ratio(1, 8) => vec![Update::Add(self.value())],
            Resolve::Set => vec![Update::Add(Bytes::from(*rng.pick(&ELEMENTS)))],
            // Distinct amounts tell the calls apart, so one that is applied twice cannot hide behind one that is not.
            Resolve::Counter => vec![Update::Increment(rng.between(0, 1 << 40) as i64 - (1 << 38))],
        };
        let key = self.with_options();
        futures_util::future::join_all(updates.into_iter().map(|update| key.update(update))).await;
    }

    /// Reads the key. Some clients then wait, so that their context is old when they write.
    async fn read_and_wait(&self) -> Option<Read> {
        let read = self.with_options().get().await.ok()?;
        if self.rng.ratio(1, 8) {
            let wait_ms = self.rng.below(*self.rng.pick(&[100, 100, 1_000, 8_000]));
            self.key.caller.client.host().exec().sleep(wait_ms * MS).await;
        }
        Some(read)
    }

    fn value(&self) -> Bytes {
        let caller = &self.key.caller;
        let bytes_max = *self.rng.pick(&[8, 8, 8, 100, 100, 2_000]);
        value(&caller.history.unique_name(caller.number), self.rng.below(bytes_max) as usize)
    }

    /// Returns the key with a random quorum, strictness and coordinator.
    fn with_options(&self) -> EventualKey {
        let rng = &self.rng;
        let mut key = self.key.clone();
        if rng.ratio(1, 2) {
            let quorum = if rng.ratio(1, 2) { 1 } else { rng.between(1, self.replicas.into()) as u8 };
            key = key.r(quorum).w(quorum);
        }
        if rng.ratio(1, 3) {
            key = key.strict();
        }
        if rng.ratio(1, 3) { key.via(*rng.pick(&self.nodes)) } else { key }
    }
}
