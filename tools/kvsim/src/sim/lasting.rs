//! The phase with lasting faults: a minority of each shard is faulty, or all nodes are slow, and nobody intervenes.
//!
//! Every shard must serve within 30 s, and elections must then stop. The status, as `kvctl` computes it, must never be
//! healthy during an outage, must name each faulty node, and must become healthy once the faults end.
//! After those 30 s, a snapshot and an admin command must succeed, and each shard must keep committing transactions.
//! The bound for each is [`OUTAGE_NS`], or [`SLOW_PROGRESS_NS`] if all nodes or a link between two leaders may be slow.

use super::{MS, Simulation};
use crate::faults::lasting::LastingFault;
use crate::workload::client::{LONG_ATTEMPT_TIMEOUT_MS, value};
use crate::workload::eventual::EventualKey;
use crate::workload::mix::Job;
use crate::workload::snapshot::SnapshotReader;
use crate::workload::stale_read_probe::key_per_shard;
use crate::workload::{Caller, Workload, transactions};
use crate::world::admin::AdminClient;
use crate::world::cluster::{Cluster, KEYSPACE};
use crate::world::net::LinkQuality;
use crate::world::rng::{SimRng, Stream};
use ringkv_admin::Survey;
use ringkv_admin::health::Health;
use ringkv_session::ReadLevel;
use ringkv_wire::eventual::Resolve;
use ringkv_wire::eventual::request::Update;
use ringkv_wire::ids::{NodeId, ShardId};
use ringkv_wire::msg::admin::Command;
use ringkv_wire::ring::topology::{ShardInfo, ShardState};
use ringkv_wire::store_status::Cause;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

/// Time after the start of the faults from which every shard must serve.
const ADAPT_NS: u64 = 30_000 * MS;
/// The faults go on for this much longer than the bound on progress.
const MARGIN_NS: u64 = 5_000 * MS;
/// The bound on progress if a commit or a round trip can take a second. A snapshot needs about 10 of them in a row.
const SLOW_PROGRESS_NS: u64 = 30_000 * MS;
/// A shard that has served no put with a get for this long has an outage.
const OUTAGE_NS: u64 = 10_000 * MS;
/// Time after the end of the faults within which the status must be healthy.
const HEAL_NS: u64 = 60_000 * MS;
const SURVEY_INTERVAL_NS: u64 = 1_000 * MS;
const PROBE_INTERVAL_NS: u64 = 250 * MS;
const PROBE_TIMEOUT_MS: u64 = 5_000;
/// The size of a value that needs more than one packet.
const LARGE_VALUE_BYTES: usize = 3_000;

/// The observations of one phase.
struct Phase {
    cluster: Rc<Cluster>,
    admin: AdminClient,
    /// The faults, by machine.
    faults: BTreeMap<usize, LastingFault>,
    /// Whether all nodes have the same fault, so that none stands out.
    is_uniform: bool,
    start_ns: u64,
    end_ns: u64,
    /// The time within which a transaction, a snapshot and an admin command must succeed.
    progress_ns: u64,
    /// The time at which each shard last served.
    served_ns: RefCell<BTreeMap<ShardId, u64>>,
    /// The time at which each shard last committed a transaction with the next shard.
    committed_ns: RefCell<BTreeMap<ShardId, u64>>,
}

impl Simulation {
    /// Runs the phase on a settled cluster. Returns whether the run may go on.
    pub(super) fn check_lasting_faults(&self) -> bool {
        let cluster = &self.cluster;
        let exec = &self.cluster.exec;
        let rng = SimRng::new(cluster.plan.seed, Stream::Plan, 8);
        let machine = cluster.net.add_machine();
        let is_uniform = rng.ratio(1, 5);
        let start_ns = exec.now_ns();
        let admin = AdminClient::new(cluster.tool_host(machine, self.harness_group), cluster.seeds());
        let faults = choose_faults(cluster, &rng, is_uniform);
        let is_slow = is_uniform || faults.values().any(|fault| matches!(fault, LastingFault::SlowLink(..)));
        let progress_ns = if is_slow { SLOW_PROGRESS_NS } else { OUTAGE_NS };
        let end_ns = start_ns + ADAPT_NS + progress_ns + MARGIN_NS;
        let phase = Rc::new(Phase {
            cluster: cluster.clone(),
            admin,
            faults,
            is_uniform,
            start_ns,
            end_ns,
            progress_ns,
            served_ns: RefCell::default(),
            committed_ns: RefCell::default(),
        });
        tracing::info!(target: "kvsim", "lasting faults by machine: {:?}", phase.faults);
        // A random stall between the remaining nodes is a fault of the majority, and rightly causes an election.
        cluster.net.set_default_quality(LinkQuality { stalls_per_10k: 0, ..cluster.plan.lan });
        for (&n, fault) in &phase.faults {
            exec.spawn(self.harness_group, fault.inject(cluster.clone(), n, end_ns));
        }
        let caller = self.clients.new_caller(machine, Some(LONG_ATTEMPT_TIMEOUT_MS));
        // The memtables of a run hold only a few large values, so those would overload disks that are all slow.
        let bytes = if is_uniform { 1 } else { LARGE_VALUE_BYTES };
        for (shard, key) in key_per_shard(&cluster.map(), "lasting") {
            let caller = caller.clone();
            let serves = async move || {
                caller.put(&key, bytes, PROBE_TIMEOUT_MS).await
                    && caller.get(&key, PROBE_TIMEOUT_MS, ReadLevel::Linearizable).await
            };
            exec.spawn(self.harness_group, phase.clone().probe(shard, serves));
        }
        for (shard, key) in phase.eventual_keys(&caller) {
            let mut count = 0;
            let serves = async move || {
                count += 1;
                let update = Update::Assign(Some(value(&format!("lasting{count}"), bytes)));
                key.update(update).await.is_ok_and(|written| written.copies >= written.quorum)
                    && key.get().await.is_ok()
            };
            exec.spawn(self.harness_group, phase.clone().probe(shard, serves));
        }
        if cluster.plan.workload.has_transactions {
            self.start_transactions(&phase, &caller, &rng);
        }
        exec.spawn(self.harness_group, phase.clone().require_snapshot(SnapshotReader::new(caller, rng.fork())));
        let admin = AdminClient::new(cluster.tool_host(machine, self.harness_group), Vec::new());
        exec.spawn(self.harness_group, phase.clone().require_admin_command(admin));
        let finished = Rc::new(Cell::new(false));
        let done = finished.clone();
        exec.spawn(self.harness_group, async move {
            phase.report(phase.check().await);
            done.set(true);
        });
        self.expect_by(end_ns + 2 * HEAL_NS, 0, || (!finished.get()).then(|| "the surveys timed out".to_owned()))
    }

    /// Starts the workload of transactions, and a probe for each shard.
    fn start_transactions(&self, phase: &Rc<Phase>, caller: &Caller, rng: &SimRng) {
        let exec = &self.cluster.exec;
        let map = self.cluster.map();
        let end_ns = phase.end_ns;
        let workload = Rc::new(Workload { clients: 1, ..self.cluster.plan.workload.clone() });
        let client = self.clients.new_caller(self.cluster.net.add_machine(), None);
        exec.spawn(self.harness_group, client.run_transactions(rng.fork(), workload.clone(), end_ns));
        let others = key_per_shard(&map, "participant").into_values().collect::<Vec<_>>().into_iter().cycle().skip(1);
        for ((shard, own), other) in key_per_shard(&map, "coordinator").into_iter().zip(others) {
            let phase = phase.clone();
            let caller = caller.clone();
            let workload = workload.clone();
            let job = Job { caller, rng: rng.fork(), workload, timeout_ms: phase.progress_ns / MS / 2 };
            phase.committed_ns.borrow_mut().insert(shard, phase.start_ns);
            exec.spawn(self.harness_group, async move {
                let exec = &phase.cluster.exec;
                let keys = [(KEYSPACE, own), (KEYSPACE, other)];
                while exec.now_ns() < end_ns {
                    if transactions::put_all(&job, &keys).await {
                        phase.committed_ns.borrow_mut().insert(shard, exec.now_ns());
                        job.checker().count("commits_during_lasting_faults");
                    }
                    exec.sleep(4 * PROBE_INTERVAL_NS).await;
                }
            });
        }
    }
}

/// Gives all members one fault, or as many members a fault of their own as leaves each Raft shard a majority.
fn choose_faults(cluster: &Cluster, rng: &SimRng, is_uniform: bool) -> BTreeMap<usize, LastingFault> {
    let map = cluster.map();
    let mut members: Vec<_> = map.nodes.iter().filter_map(|node| Some((cluster.index_of(node.id)?, node.id))).collect();
    if is_uniform {
        let fault = LastingFault::for_all(rng);
        return members.into_iter().map(|(n, _)| (n, fault)).collect();
    }
    let mut faults = BTreeMap::new();
    let mut faulty = Vec::new();
    let link_rng = SimRng::new(cluster.plan.seed, Stream::Plan, 21);
    while !members.is_empty() {
        let (n, id) = members.swap_remove(rng.below(members.len() as u64) as usize);
        let keeps_majority = |shard: &ShardInfo| {
            let lost = shard.stores().filter(|store| store.node == id || faulty.contains(&store.node));
            map.eventual_pool(shard.id).is_some() || 2 * lost.count() < shard.replicas.len()
        };
        if map.shards.iter().all(keeps_majority) {
            let of_node = LastingFault::for_minority(rng);
            let peer = (!members.is_empty() && link_rng.ratio(1, 3)).then(|| link_rng.pick(&members).0);
            faults.insert(n, peer.map_or(of_node, |peer| LastingFault::for_link(&link_rng, peer)));
            faulty.push(id);
        }
    }
    faults
}

impl Phase {
    fn report(&self, result: Result<(), String>) {
        if let Err(problem) = result {
            self.cluster.checker.report_violation(format!("{problem}; lasting faults: {:?}", self.faults));
        }
    }

    async fn require_snapshot(self: Rc<Phase>, reader: SnapshotReader) {
        self.cluster.exec.sleep_until(self.start_ns + ADAPT_NS).await;
        self.report(reader.timeout_ms(self.progress_ns / MS).require().await);
    }

    /// Sends a command through the members that have no fault of their own. A real client tries the nodes in turn, and
    /// a real node hands such connections to its stores in turn. The simulated network always picks the first store.
    async fn require_admin_command(self: Rc<Phase>, admin: AdminClient) {
        let exec = &self.cluster.exec;
        exec.sleep_until(self.start_ns + ADAPT_NS).await;
        let is_working = |n: usize| self.is_uniform || !self.faults.contains_key(&n);
        let map = self.cluster.map();
        let working = map.nodes.iter().filter(|node| self.cluster.index_of(node.id).is_some_and(is_working));
        let mut stores = Vec::from_iter(working.flat_map(|node| node.store_ids().map(|store| (&node.address, store))));
        stores.sort_by_key(|(_, store)| store.store);
        let result = admin.call_through(stores.into_iter().cycle(), Command::RecordBackup).await;
        let elapsed_ns = exec.now_ns() - self.start_ns - ADAPT_NS;
        if result.is_err() || elapsed_ns > self.progress_ns {
            self.report(Err(format!("an admin command ends with {result:?} after {} ms", elapsed_ns / MS)));
        }
    }

    /// Records each time at which `shard` serves, until the faults end.
    async fn probe(self: Rc<Phase>, shard: ShardId, mut serves: impl AsyncFnMut() -> bool) {
        let exec = &self.cluster.exec;
        self.served_ns.borrow_mut().insert(shard, self.start_ns);
        while exec.now_ns() < self.end_ns {
            if serves().await {
                self.served_ns.borrow_mut().insert(shard, exec.now_ns());
            }
            exec.sleep(PROBE_INTERVAL_NS).await;
        }
    }

    /// Returns a key in each shard of the last-writer-wins keyspace that has a working majority.
    fn eventual_keys(&self, caller: &Caller) -> Vec<(ShardId, EventualKey)> {
        let map = self.cluster.map();
        let Some(keyspace) = map.keyspace(&Resolve::Lww.to_string()) else { return Vec::new() };
        let is_faulty =
            |node| !self.is_uniform && self.faults.keys().any(|&n| self.cluster.nodes[n].id() == Some(node));
        let works = |it: &&ShardInfo| 2 * it.stores().filter(|store| is_faulty(store.node)).count() < it.replicas.len();
        let key = |shard: &ShardInfo| {
            let is_owned = |key: &String| map.shard_of(keyspace.id, key.as_bytes()).is_some_and(|it| it.id == shard.id);
            let key = (0..).map(|n| format!("lasting{n}")).find(is_owned)?;
            Some((shard.id, caller.eventual(keyspace.id, &key).timeout_ms(PROBE_TIMEOUT_MS)))
        };
        map.shards.iter().filter(|shard| shard.id.pool() == keyspace.pool).filter(works).filter_map(key).collect()
    }

    async fn check(&self) -> Result<(), String> {
        let exec = &self.cluster.exec;
        let steady_ns = self.start_ns + ADAPT_NS;
        self.observe_until(steady_ns).await?;
        let before = self.terms();
        let faulty = Vec::from_iter(self.nodes_to_name());
        let named = self.observe_until(self.end_ns).await?;
        // Leader balancing may cost each shard one term, and a move may cost more.
        for (shard, term) in self.terms() {
            if let Some(old) = before.get(&shard).filter(|&&old| term > old + 1) {
                return Err(format!("the term of {} keeps rising, from {old} to {term}", shard.0));
            }
        }
        if let Some(node) = self.nodes_to_name().find(|node| faulty.contains(node) && !named.contains(node)) {
            return Err(format!("the status does not name the faulty node {node}"));
        }
        while let Some(problems) = self.health().await.summary() {
            if exec.now_ns() > self.end_ns + HEAL_NS {
                return Err(format!("the status stays unhealthy after the faults: {problems}"));
            }
            exec.sleep(SURVEY_INTERVAL_NS).await;
        }
        Ok(())
    }

    /// Returns the status, without a true report of wrong clocks. Those stay wrong, and would hide a false HEALTHY.
    async fn health(&self) -> Health {
        let Survey { mut health, replies, .. } = self.admin.survey(&self.cluster.map()).await;
        let has_started_wrong = self.cluster.checker.has_wrong_clocks();
        let is_wrong = |node| self.cluster.index_of(node).is_some_and(|n| self.cluster.nodes[n].clock.is_wrong());
        if has_started_wrong || replies.values().flatten().all(|it| it.clock_step_ms == 0 || is_wrong(it.node)) {
            health.problems.remove(&Cause::ClockJump);
        }
        if has_started_wrong {
            health.problems.remove(&Cause::ClockSkew);
        }
        health
    }

    /// Compares the status with the outages once per second. Returns the nodes that it has named.
    async fn observe_until(&self, until_ns: u64) -> Result<BTreeSet<NodeId>, String> {
        let exec = &self.cluster.exec;
        let mut named = BTreeSet::new();
        while exec.now_ns() < until_ns {
            let asked_ns = exec.now_ns();
            let health = self.health().await;
            named.extend(health.problems.values().flat_map(|problem| &problem.stores).map(|store| store.node));
            let overdue = |times: &RefCell<BTreeMap<ShardId, u64>>, bound_ns: u64| {
                times.borrow().iter().find(|(_, at_ns)| *at_ns + bound_ns < asked_ns).map(|(shard, _)| *shard)
            };
            let outage = overdue(&self.served_ns, OUTAGE_NS);
            let without_commits = overdue(&self.committed_ns, self.progress_ns);
            let must_commit = outage.is_none() && asked_ns >= self.start_ns + ADAPT_NS;
            if let Some(shard) = without_commits.filter(|_| must_commit) {
                return Err(format!("Transaction: {shard} commits none although all majorities work"));
            }
            match (outage, health.summary()) {
                (Some(shard), None) => return Err(format!("the status is healthy during an outage of {shard}")),
                (Some(shard), Some(problems)) if asked_ns >= self.start_ns + ADAPT_NS => {
                    return Err(format!("{shard} does not serve although its majority works; status: {problems}"));
                }
                _ => exec.sleep_until((asked_ns + SURVEY_INTERVAL_NS).min(until_ns)).await,
            }
        }
        Ok(named)
    }

    /// Returns the highest term of each settled shard, by its ID and revision.
    fn terms(&self) -> BTreeMap<(ShardId, u64), u64> {
        let map = self.cluster.map();
        let views = self.cluster.views();
        let term = |id| views.iter().flat_map(|view| &view.shards).filter(|it| it.shard == id).map(|it| it.term).max();
        let settled = map.shards.iter().filter(|shard| shard.state == ShardState::Settled);
        settled.filter_map(|shard| Some(((shard.id, shard.revision), term(shard.id)?))).collect()
    }

    /// Returns the faulty nodes that host a probed shard. A filter that no data has met yet has impaired nothing.
    fn nodes_to_name(&self) -> impl Iterator<Item = NodeId> {
        let map = self.cluster.map();
        let net = &self.cluster.net;
        let nodes = &self.cluster.nodes;
        let has_dropped = move |n: usize| {
            let mut sound =
                (0..nodes.len()).filter(|other| !self.faults.contains_key(other)).map(|it| nodes[it].machine);
            sound.any(|other| net.has_filtered(nodes[n].machine, other) || net.has_filtered(other, nodes[n].machine))
        };
        let faulty = self.faults.iter().filter(move |&(&n, fault)| {
            // Either end of a single faulty link may be named, and a link that nothing needs impairs nothing.
            !self.is_uniform && fault.peer().is_none() && (!matches!(fault, LastingFault::Filter(..)) || has_dropped(n))
        });
        faulty.filter_map(|(&n, _)| self.cluster.nodes[n].id()).filter(move |&node| {
            let hosts = |id: &ShardId| map.shard(*id).is_some_and(|it| it.previous().any(|it| it.store.node == node));
            self.served_ns.borrow().keys().any(hosts)
        })
    }
}
