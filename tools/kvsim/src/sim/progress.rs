//! The progress phase, which follows the random faults directly. Compare TigerBeetle's "liveness mode".
//!
//! Only a majority is healed. The other nodes keep their faults, and most get a lasting one too. The workload goes on
//! for a while, and its clients are killed and paused. The [promise](crate::checker::promise) judges its calls and
//! those of the probes. This module demands the rest: moves finish, leaders come to rest, and the status names each
//! fault.

mod faults;
mod probes;

use super::disk_space::mixed::was_low_on_space;
use super::{MS, Simulation};
use crate::checker::promise::TRANSFER_BYTES;
use crate::faults::lasting::LastingFault;
use crate::plan::Feature;
use crate::workload::processes::Clients;
use crate::world::admin::AdminClient;
use crate::world::cluster::Cluster;
use crate::world::executor::TaskGroup;
use crate::world::net::{LinkQuality, PacketFilter};
use crate::world::rng::{SimRng, Stream};
use faults::Faults;
use ringkv_admin::Survey;
use ringkv_admin::health::Health;
use ringkv_core::raft::Role;
use ringkv_wire::ids::{NodeId, ShardId};
use ringkv_wire::ring::topology::{ClusterMap, NodeInfo, NodeState, ReplicaRole, ShardInfo, ShardState};
use ringkv_wire::store_status::Cause;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

/// The time for which the workload goes on, unless the phase is quiet.
pub const WORKLOAD_NS: u64 = 10_000 * MS;
/// The length of the phase, to which slow nodes add their allowance twice.
const PHASE_NS: u64 = 40_000 * MS;
/// The time within which a move or a split must end if a majority and its new replicas are sound.
const MOVE_NS: u64 = 25_000 * MS;
/// Where all nodes are slow, each bound and each timeout grows by this many commit times.
const SLOW_COMMITS: u64 = 20;
/// The longest turn that a dead client can leave behind.
pub(super) const TURN_MS: u64 = 5_000;
const POLL_NS: u64 = 100 * MS;
const SURVEY_INTERVAL_NS: u64 = 1_000 * MS;
/// The causes that lie in the machine of the named store. A faulty link has two ends, and either may be named.
const OWN_FAULTS: [Cause; 5] = [Cause::SlowDisk, Cause::SlowCpu, Cause::DiskFull, Cause::Failed, Cause::Dead];

/// A shard in one revision, which changes with each move.
type Revision = (ShardId, u64);

/// The state of one phase.
struct Phase {
    cluster: Rc<Cluster>,
    clients: Rc<Clients>,
    /// The tasks that end with the phase.
    group: TaskGroup,
    rng: SimRng,
    faults: Faults,
    start_ns: u64,
    end_ns: u64,
    /// The nodes that the status has named since the leaders had to rest, or that were without replicas meanwhile.
    named: RefCell<BTreeSet<NodeId>>,
}

impl Simulation {
    /// Promises all calls of a workload that meets no fault, and writes the values that the probes will read.
    pub(super) fn prepare_progress(&self) {
        let cluster = &self.cluster;
        let mut promise = cluster.checker.promise();
        promise.turn_ms = if cluster.plan.has(Feature::Contention) { TURN_MS } else { 0 };
        if !cluster.plan.has(Feature::Faults) {
            promise.situation = "the run has had no fault".to_owned();
            let following = follow_nodes(cluster.clone(), Faults::Minority(BTreeMap::new()), cluster.plan.load_ns);
            cluster.exec.spawn(self.harness_group, following);
        }
        cluster.exec.spawn(self.harness_group, probes::write_values(cluster.clone(), self.clients.clone()));
    }

    /// Runs the phase. Returns whether the run may go on.
    pub(super) fn check_progress(&self) -> bool {
        let cluster = &self.cluster;
        let exec = &cluster.exec;
        let rng = SimRng::new(cluster.plan.seed, Stream::Plan, 10);
        let faults = Faults::choose(cluster, &rng);
        let start_ns = exec.now_ns();
        let end_ns = start_ns + PHASE_NS + 2 * faults.allowance_ms() * MS;
        tracing::info!(target: "kvsim", "the progress phase starts with {faults:?}");
        self.faults.heal_all_but(&faults.machines());
        // A random stall between the remaining nodes is a fault of the majority, and rightly causes an election.
        cluster.net.set_default_quality(LinkQuality { stalls_per_10k: 0, ..cluster.plan.lan });
        cluster.checker.promise().set_terms(start_ns, BTreeSet::new(), 0);
        cluster.checker.promise().is_minority_silent = faults.is_minority_silent();
        (0..cluster.plan.workload.clients).for_each(|n| self.clients.start(n));

        let group = exec.new_group();
        faults.inject(cluster, group, end_ns);
        let clients = self.clients.clone();
        let named = RefCell::default();
        let phase = Rc::new(Phase { cluster: cluster.clone(), clients, group, rng, faults, start_ns, end_ns, named });
        exec.spawn(group, follow_nodes(cluster.clone(), phase.faults.clone(), end_ns));
        exec.spawn(group, phase.clone().follow_status());
        exec.spawn(group, phase.clone().disturb_clients());
        exec.spawn(group, phase.clone().require_rest());
        exec.spawn(group, phase.clone().require_moves());
        probes::start(&phase);
        self.run_until(end_ns, || false);

        if !cluster.checker.has_violations() && !self.is_stopped() {
            phase.check_names();
        }
        exec.kill(group);
        cluster.checker.promise().set_terms(end_ns, BTreeSet::new(), 0);
        !cluster.checker.has_violations() && !self.is_stopped()
    }

    /// Checks that the status becomes healthy once all faults have ended and the cluster has settled.
    pub(super) fn check_status(&self, deadline_ns: u64) -> bool {
        self.follow_advice_on_wiped_owners();
        let cluster = self.cluster.clone();
        let problem = Rc::new(RefCell::new(Some("no survey ends".to_owned())));
        let latest = problem.clone();
        let admin = new_admin(&cluster, self.harness_group);
        self.cluster.exec.spawn(self.harness_group, async move {
            while latest.borrow().is_some() {
                let summary = health(&cluster, &admin).await.summary();
                latest.replace(
                    summary.map(|problems| format!("the status stays unhealthy after the faults: {problems}")),
                );
                cluster.exec.sleep(SURVEY_INTERVAL_NS).await;
            }
        });
        // A store reports repeated storage errors for the replacement delay, which may outlast the deadline.
        let is_unreliable = || problem.borrow().as_ref().is_some_and(|problem| problem.contains("unreliable"));
        let extra_ns = self.cluster.plan.replace_after_ms * MS;
        self.run_until(deadline_ns, || problem.borrow().is_none());
        let deadline_ns = deadline_ns + if is_unreliable() { extra_ns } else { 0 };
        self.expect_by(deadline_ns, POLL_NS, || problem.borrow().clone())
    }
}

/// Keeps the promise informed of the sound nodes. The operator's procedures may stop and start some, and disks may
/// fill.
async fn follow_nodes(cluster: Rc<Cluster>, faults: Faults, until_ns: u64) {
    let allowance_ms = faults.allowance_ms() + transfer_ms(&cluster);
    while cluster.exec.now_ns() < until_ns {
        let sound = faults.sound_nodes(&cluster);
        cluster.checker.promise().set_terms(cluster.exec.now_ns(), sound, allowance_ms);
        cluster.exec.sleep(POLL_NS).await;
    }
}

/// Returns the time for which the large values of other calls may occupy a slow link.
fn transfer_ms(cluster: &Cluster) -> u64 {
    cluster.plan.bandwidth.map_or(0, |bytes_per_s| TRANSFER_BYTES as u64 * 1_000 / bytes_per_s)
}

fn new_admin(cluster: &Cluster, group: TaskGroup) -> AdminClient {
    AdminClient::new(cluster.tool_host(cluster.net.add_machine(), group), cluster.seeds())
}

/// Returns the status, without a true report of wrong clocks. Those stay wrong, and would hide a false HEALTHY.
async fn health(cluster: &Cluster, admin: &AdminClient) -> Health {
    let Survey { mut health, replies, .. } = admin.survey(&cluster.map()).await;
    let has_started_wrong = cluster.checker.has_wrong_clocks();
    let is_wrong = |node| cluster.index_of(node).is_some_and(|n| cluster.nodes[n].clock.is_wrong());
    if has_started_wrong || replies.values().flatten().all(|it| it.clock_step_ms == 0 || is_wrong(it.node)) {
        health.problems.remove(&Cause::ClockJump);
    }
    if has_started_wrong {
        health.problems.remove(&Cause::ClockSkew);
    }
    health
}

impl Phase {
    fn report(&self, problem: &str) {
        self.cluster.checker.report_broken_promise(problem);
    }

    /// Asks for the status once per second, as `kvctl` computes it.
    async fn follow_status(self: Rc<Phase>) {
        let cluster = &self.cluster;
        let admin = new_admin(cluster, self.group);
        loop {
            let asked_ns = cluster.exec.now_ns();
            let health = health(cluster, &admin).await;
            // The stores are asked one by one, so a survey of faulty nodes may last for the rest of the phase.
            if cluster.exec.now_ns() >= cluster.checker.promise().rest_ns() {
                let stores = health.problems.values().flat_map(|problem| &problem.stores);
                self.named.borrow_mut().extend(stores.map(|store| store.node));
                let map = cluster.map();
                self.named
                    .borrow_mut()
                    .extend(map.nodes.iter().map(|it| it.id).filter(|&id| map.replica_count(id) == 0));
            }
            let status = health.summary().unwrap_or_else(|| "healthy".to_owned());
            cluster.checker.promise().situation = format!("the status is {status}; {}", self.faults.describe(cluster));
            self.check_blame(asked_ns, &health);
            cluster.exec.sleep_until(asked_ns + SURVEY_INTERVAL_NS).await;
        }
    }

    /// Demands that the status reports no fault of a sound node's own machine, once its earlier faults have passed.
    fn check_blame(&self, asked_ns: u64, health: &Health) {
        let promise = self.cluster.checker.promise();
        let blamed = OWN_FAULTS.iter().filter_map(|cause| health.problems.get(cause)).flat_map(|it| &it.stores);
        let sound = blamed.copied().find(|store| asked_ns >= promise.rest_ns() && promise.is_sound(store.node));
        drop(promise);
        if let Some(store) = sound {
            self.report(&format!("the status blames the sound store {store}"));
        }
    }

    /// Kills or pauses one of the workload's clients every few seconds, while the workload goes on.
    async fn disturb_clients(self: Rc<Phase>) {
        let exec = &self.cluster.exec;
        let rng = self.rng.fork();
        let workload = &self.cluster.plan.workload;
        loop {
            exec.sleep(rng.below(3_000) * MS).await;
            if exec.now_ns() >= self.cluster.plan.workload_end_ns {
                return;
            }
            let n = rng.below(workload.clients as u64) as usize;
            if rng.ratio(1, 2) {
                self.clients.kill(n);
                self.clients.start(n);
            } else {
                self.clients.pause(n, true);
                exec.sleep(rng.below(*rng.pick(&[500, 8_000])) * MS).await;
                self.clients.pause(n, false);
            }
        }
    }

    /// Demands that the elections stop. Each preferred leader of a shard may cost one term, and a move may cost more.
    /// A leader that finds old damage in its tables leaves until the repair. The small disk of a faulty node may also
    /// fill once, which is a new fault that may end. See also [`Leadership::is_at_rest`].
    async fn require_rest(self: Rc<Phase>) {
        let cluster = &self.cluster;
        let mut first_terms = BTreeMap::new();
        let mut may_fill = true;
        loop {
            let earlier_epoch = cluster.map().epoch;
            let earlier_repairs = cluster.running_counter("corruptions_repaired");
            cluster.exec.sleep(SURVEY_INTERVAL_NS).await;
            let has_repaired = cluster.running_counter("corruptions_repaired") > earlier_repairs;
            let is_early = cluster.exec.now_ns() < cluster.checker.promise().rest_ns();
            let filled = Vec::from_iter(self.faults.machines().into_iter().filter(|&n| was_low_on_space(cluster, n)));
            let has_filled = !is_early && !filled.is_empty() && std::mem::take(&mut may_fill);
            if has_repaired || is_early || has_filled {
                first_terms.clear();
                continue;
            }
            let map = cluster.map();
            for ((shard, revision), present) in self.leaderships() {
                let preferred = map.shard(shard).and_then(|info| info.stores().next());
                let key = (shard, revision, preferred);
                // A leader that lacks a new map still prefers another store.
                if map.epoch == earlier_epoch {
                    first_terms.entry(key).or_insert(present);
                }
                if let Some(first) = first_terms.get(&key).filter(|&&first| !present.is_at_rest(first)) {
                    let [first, term] = [first.term, present.term];
                    return self.report(&format!("the term of {shard} keeps rising, from {first} to {term}"));
                }
            }
        }
    }

    /// Returns the newest leadership among the sound nodes, for each settled shard that has a sound majority.
    fn leaderships(&self) -> BTreeMap<Revision, Leadership> {
        let map = self.cluster.map();
        let promise = self.cluster.checker.promise();
        let mut views = self.cluster.views();
        views.retain(|view| promise.is_sound(view.id.node));
        let leadership = |id| {
            let replicas = views.iter().flat_map(|view| &view.shards).filter(|it| it.shard == id);
            replicas.map(|it| Leadership { term: it.term, is_sound: it.role == Role::Leader }).max()
        };
        let settled = map.shards.iter().filter(|it| it.state == ShardState::Settled && promise.has_majority(&map, it));
        settled.filter_map(|shard| Some(((shard.id, shard.revision), leadership(shard.id)?))).collect()
    }

    /// Demands that no move, repair or split stands still while it could go on.
    async fn require_moves(self: Rc<Phase>) {
        let cluster = &self.cluster;
        let mut since_ns: BTreeMap<Revision, u64> = BTreeMap::new();
        let mut received_bytes = 0;
        // Small disks have megabytes in tiny tables. Their transfer leaves a narrow link unsaturated, and its node fit.
        let is_narrow = self.faults.of_minority().iter().any(|(_, it)| matches!(it, LastingFault::NarrowLink(_)));
        let has_long_copies = self.faults.are_all_disks_slow() || (is_narrow && cluster.plan.has(Feature::SmallDisks));
        loop {
            cluster.exec.sleep(SURVEY_INTERVAL_NS).await;
            // Each table of a snapshot needs several disk operations, so no number of commit times bounds a transfer.
            let earlier_bytes =
                std::mem::replace(&mut received_bytes, cluster.running_counter("snapshot_bytes_received"));
            if has_long_copies && received_bytes > earlier_bytes {
                since_ns.clear();
            }
            let now_ns = cluster.exec.now_ns();
            let map = cluster.map();
            let unfinished = map.shards.iter().filter(|shard| self.could_finish(&map, shard));
            let unfinished = unfinished.map(|shard| (shard.id, shard.revision));
            since_ns = unfinished.map(|key| (key, since_ns.get(&key).copied().unwrap_or(now_ns))).collect();
            let bound_ns = MOVE_NS + (2 * self.faults.allowance_ms() + transfer_ms(cluster)) * MS;
            if let Some(((id, _), _)) = since_ns.iter().find(|(_, since_ns)| now_ns > **since_ns + bound_ns) {
                let shard = map.shard(*id).expect("the shard is listed");
                let replicas = Vec::from_iter(shard.replicas.iter().map(|it| format!("{} {:?}", it.member(), it.role)));
                return self.report(&format!("{id} stays {:?} on {}", shard.state, replicas.join(", ")));
            }
        }
    }

    /// Returns whether `shard` is not settled, although the sound nodes suffice to settle it.
    fn could_finish(&self, map: &ClusterMap, shard: &ShardInfo) -> bool {
        let promise = self.cluster.checker.promise();
        let has_controller = map.shard(ShardId::META).is_some_and(|meta| promise.has_majority(map, meta));
        let mut joining = shard.replicas.iter().filter(|replica| replica.role == ReplicaRole::Joining);
        let has_sound_targets = joining.all(|replica| promise.is_sound(replica.store.node));
        let is_free =
            |id| promise.is_sound(id) && self.has_most_links(map, id) && shard.stores().all(|store| store.node != id);
        let has_other_target = map.nodes.iter().any(|node| node.state == NodeState::Active && is_free(node.id));
        // A store that is only silent gets the time of a restart.
        let may_give_up = self.cluster.plan.replace_after_ms * MS < MOVE_NS / 2;
        let has_target = has_sound_targets || (has_other_target && may_give_up);
        // An eventual shard has no log, so its move needs the leaving replica itself. Without one, any owner may hold
        // the last copy of a write.
        let has_leaver = shard.replicas.iter().any(|replica| replica.role == ReplicaRole::Leaving);
        let mut sources = shard.previous().filter(|replica| !has_leaver || replica.role == ReplicaRole::Leaving);
        let has_source = map.eventual_pool(shard.id).is_none() || sources.all(|it| promise.is_sound(it.store.node));
        let is_possible =
            has_controller && promise.has_majority(map, shard) && has_target && (has_source || may_give_up);
        let awaits_slow_disks = self.faults.are_all_disks_slow() && self.awaits_salvage(shard);
        let is_bounded = !awaits_slow_disks && (has_source || !self.has_narrow_leaver(shard));
        shard.state != ShardState::Settled && is_possible && is_bounded && !map.settings.paused
    }

    /// Returns whether at least half of the links of `node` work. Otherwise the cluster counts the node as faulty.
    fn has_most_links(&self, map: &ClusterMap, node: NodeId) -> bool {
        let machine = |id| Some(self.cluster.nodes[self.cluster.index_of(id)?].machine);
        let Some(own) = machine(node) else { return false };
        let others = map.nodes.iter().filter_map(|it| machine(it.id)).filter(|&other| other != own);
        2 * others.clone().filter(|&other| self.cluster.net.has_link_fault(own, other)).count() <= others.count()
    }

    /// Returns whether a replica leaves `shard` over a narrow link, where each request may queue for seconds.
    fn has_narrow_leaver(&self, shard: &ShardInfo) -> bool {
        let leaving = shard.replicas.iter().filter(|replica| replica.role == ReplicaRole::Leaving);
        let machines = BTreeSet::from_iter(leaving.filter_map(|replica| self.cluster.index_of(replica.store.node)));
        let faults = self.faults.of_minority();
        faults.iter().any(|(n, fault)| machines.contains(n) && matches!(fault, LastingFault::NarrowLink(_)))
    }

    /// Returns whether the new replica of the eventual `shard` waits until the owners have read all of its predecessor
    /// on the same store.
    fn awaits_salvage(&self, shard: &ShardInfo) -> bool {
        let views = self.cluster.views();
        let owners = views.iter().filter(|view| shard.stores().any(|store| store == view.id));
        owners.flat_map(|view| &view.eventual.replicas).any(|it| it.shard == shard.id && !it.is_listed)
    }

    /// Demands that the status has named each node whose lasting fault makes it stand out.
    fn check_names(&self) {
        let cluster = &self.cluster;
        let map = cluster.map();
        // A procedure of the operator that has ended late leaves no time for that.
        if cluster.checker.promise().rest_ns() + PHASE_NS / 4 > self.end_ns {
            return;
        }
        for (n, fault) in self.faults.of_minority() {
            let Some(id) = cluster.nodes[n].id().filter(|&id| map.replica_count(id) > 0) else { continue };
            if self.stands_out(n, fault) && !self.named.borrow().contains(&id) {
                return self.report(&format!("the status does not name the faulty node {id}"));
            }
        }
    }

    fn stands_out(&self, n: usize, fault: LastingFault) -> bool {
        let cluster = &self.cluster;
        let own = cluster.nodes[n].machine;
        let faulty = self.faults.machines();
        let mut sound = (0..cluster.nodes.len()).filter(|it| !faulty.contains(it)).map(|it| cluster.nodes[it].machine);
        match fault {
            // Either end of a single faulty link may be named, and a link that nothing needs impairs nothing.
            _ if fault.peer().is_some() => false,
            LastingFault::Filter(_, PacketFilter::Of(_)) => {
                sound.any(|other| cluster.net.has_filtered(own, other) || cluster.net.has_filtered(other, own))
            }
            // The light load of the probes may fit a narrow link.
            LastingFault::NarrowLink(_) => false,
            // Nodes in different regions may have several times the delay of the others, which is no fault.
            LastingFault::SlowNetwork(ms) if ms * MS < 8 * cluster.plan.lan.delay_ns.1 => false,
            LastingFault::SlowNetwork(_) | LastingFault::PacketLoss(_) => self.has_sound_peers(n, 2),
            LastingFault::SlowDisk(_) | LastingFault::StarvedCpu(_) => self.has_sound_peers(n, 1),
            // A procedure of the operator may have started the node again.
            LastingFault::Down => !cluster.nodes[n].is_up(),
            LastingFault::Paused => !cluster.nodes[n].is_up() || cluster.nodes[n].is_paused.get(),
            _ => true,
        }
    }

    /// Returns whether a store of machine `n` has at least `count` sound peers, and more than faulty ones. Slowness is
    /// relative to the peers, and the two ends of a single slow link look alike.
    fn has_sound_peers(&self, n: usize, count: usize) -> bool {
        let map = self.cluster.map();
        let promise = self.cluster.checker.promise();
        let node = self.cluster.nodes[n].id().and_then(|id| map.node(id));
        node.into_iter().flat_map(NodeInfo::store_ids).any(|own| {
            let peers = BTreeSet::from_iter(map.shards_on(own).flat_map(ShardInfo::stores).filter(|it| *it != own));
            let sound = peers.iter().filter(|peer| promise.is_sound(peer.node)).count();
            sound >= count && 2 * sound > peers.len()
        })
    }
}

/// The highest term of a shard, and whether a sound node leads in it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Leadership {
    term: u64,
    is_sound: bool,
}

impl Leadership {
    /// Returns whether one return to the preferred leader explains the terms since `first`. A fault may show late, so
    /// a leader on a faulty node may also leave once, but must not return.
    fn is_at_rest(self, first: Leadership) -> bool {
        let has_left_fault = self.is_sound && !first.is_sound;
        self.term <= first.term + 1 + u64::from(has_left_fault)
    }
}

#[cfg(test)]
mod tests {
    use super::Leadership;

    #[test]
    fn canary_leaders_that_keep_changing_are_not_at_rest() {
        let is_at_rest = |was_sound, is_sound, terms: u64| {
            Leadership { term: 5 + terms, is_sound }.is_at_rest(Leadership { term: 5, is_sound: was_sound })
        };
        assert!(is_at_rest(true, true, 1) && is_at_rest(false, true, 2));
        assert!(!is_at_rest(true, true, 2) && !is_at_rest(true, false, 2));
        assert!(!is_at_rest(false, false, 2) && !is_at_rest(false, true, 3));
    }
}
