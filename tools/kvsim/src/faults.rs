//! Fault injection. The injector starts faults at random intervals until the workload ends.
//!
//! Each fault runs as its own task, which applies the fault, waits, and undoes it if it is temporary. Faults may
//! overlap. Each has a sequential ID and its own RNG stream, so skipping one leaves the kinds and times of the others
//! unchanged.
//!
//! Some membership faults are procedures of a simulated operator, who sends real admin requests. The end of the
//! workload does not cancel them: they must complete while the cluster recovers.

mod address;
mod clock;
mod disk;
mod eventual;
pub mod files;
pub mod id_set;
pub mod kind;
pub mod lasting;
mod membership;
mod net;
mod node;
pub(crate) mod operator;
mod schema;
mod silent;

use crate::plan::FaultKind;
use crate::report::events::Event;
use crate::workload::processes::Clients;
use crate::world::cluster::{Cluster, Node};
use crate::world::executor::TaskGroup;
use crate::world::net::Machine;
use crate::world::rng::{SimRng, Stream};
use operator::Operator;
use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;

const MS: u64 = 1_000_000;
/// The average interval between two membership faults.
const MEMBERSHIP_GAP_NS: u64 = 5_000 * MS;
/// The average interval between two splits. In two minutes, 4 shards become about 32.
const SPLIT_GAP_NS: u64 = 4_000 * MS;
/// The time within which a failed store must reopen on a healed disk, which may then become slow.
const REOPEN_NS: u64 = 10_000 * MS;

/// A record of an injected fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InjectedFault {
    /// The fault's position in the seed's sequence of faults, counting skipped ones. A fault that accompanies
    /// another one has the same ID.
    pub id: u32,
    /// The kind of fault.
    pub kind: FaultKind,
    /// The virtual time at which the fault started, in nanoseconds.
    pub at_ns: u64,
}

/// Injects the faults of a run and heals them afterward.
pub struct FaultInjector {
    cluster: Rc<Cluster>,
    clients: Rc<Clients>,
    /// The tasks of the active faults.
    group: TaskGroup,
    operator: Operator,
    injected: RefCell<Vec<InjectedFault>>,
}

/// One active fault.
struct Fault {
    injector: Rc<FaultInjector>,
    kind: FaultKind,
    rng: SimRng,
    until_ns: u64,
}

impl FaultInjector {
    /// Creates an injector that targets `cluster` and `clients`.
    pub fn new(cluster: Rc<Cluster>, clients: Rc<Clients>) -> Rc<FaultInjector> {
        let group = cluster.exec.new_group();
        Rc::new(FaultInjector {
            operator: Operator::new(&cluster),
            cluster,
            clients,
            group,
            injected: RefCell::default(),
        })
    }

    /// Injects faults, which may overlap, until the virtual time `until_ns`.
    pub async fn run(self: Rc<FaultInjector>, until_ns: u64) {
        let exec = self.cluster.exec.clone();
        let plan = &self.cluster.plan;
        if plan.faults.is_empty() {
            return;
        }
        for id in 0.. {
            let rng = SimRng::new(plan.seed, Stream::Fault, u64::from(id));
            exec.sleep(rng.between(plan.fault_gap_ns.0, plan.fault_gap_ns.1)).await;
            if exec.now_ns() >= until_ns {
                return;
            }
            let kind = *rng.pick(&plan.faults);
            // A skipped fault still waits for its interval above, so later faults keep their start times.
            if plan.skip_faults.contains(id) {
                continue;
            }
            self.start(id, kind, rng, until_ns);
            let rng = SimRng::new(plan.seed, Stream::AddressFault, u64::from(id));
            if plan.address_faults && rng.ratio(1, 6) {
                self.start(id, *rng.pick(&FaultKind::ADDRESS), rng, until_ns);
            }
            let rng = SimRng::new(plan.seed, Stream::SlowReads, u64::from(id));
            if plan.slow_reads && rng.ratio(1, 6) {
                self.start(id, FaultKind::SlowReads, rng, until_ns);
            }
            let rng = SimRng::new(plan.seed, Stream::MembershipFault, u64::from(id));
            if !plan.membership_faults.is_empty() && rng.ratio(plan.fault_gap_ns.1 / 2, MEMBERSHIP_GAP_NS) {
                self.start(id, *rng.pick(&plan.membership_faults), rng, until_ns);
            }
            let rng = SimRng::new(plan.seed, Stream::Split, u64::from(id));
            if !plan.split_faults.is_empty() && rng.ratio(plan.fault_gap_ns.1 / 2, SPLIT_GAP_NS) {
                self.start(id, *rng.pick(&plan.split_faults), rng, until_ns);
            }
        }
    }

    fn start(self: &Rc<FaultInjector>, id: u32, kind: FaultKind, rng: SimRng, until_ns: u64) {
        let exec = &self.cluster.exec;
        exec.add_to_trace(0xfa17_0000 + kind as u64);
        self.cluster.events.record(None, Event::Fault(id, kind));
        self.injected.borrow_mut().push(InjectedFault { id, kind, at_ns: exec.now_ns() });
        let fault = Fault { injector: self.clone(), kind, rng, until_ns };
        exec.spawn(self.group, async move { fault.inject().await });
    }

    /// Returns the machines of the workload's clients and of the operator.
    fn client_machines(&self) -> Vec<Machine> {
        self.clients.machines().into_iter().chain([self.operator.machine]).collect()
    }

    /// Returns the faults injected so far, in order.
    pub fn injected(&self) -> Vec<InjectedFault> {
        self.injected.borrow().clone()
    }

    /// Cancels all active faults, heals links, names and disks, and starts every node that is down or is exiting.
    /// Clock errors and corrupted data remain, and so do the faults of the machines `faulty`.
    ///
    /// A fault between a client and one node always ends, because that node may be a sound leader.
    pub fn heal_all_but(&self, faulty: &BTreeSet<usize>) {
        let cluster = &self.cluster;
        cluster.exec.kill(self.group);
        let is_faulty = |machine: Machine| faulty.iter().any(|&n| cluster.nodes[n].machine == machine);
        let is_peer =
            |machine: Machine| machine == Machine::ANY || cluster.nodes.iter().any(|it| it.machine == machine);
        cluster.net.heal_links_except(|from, to| (is_faulty(from) && is_peer(to)) || (is_faulty(to) && is_peer(from)));
        (0..cluster.plan.workload.clients).for_each(|n| self.clients.pause(n, false));
        for (n, node) in cluster.nodes.iter().enumerate() {
            for sender in self.client_machines() {
                cluster.net.deliver_next_late(sender, node.machine, None);
            }
            cluster.update_record(n);
            cluster.set_lookup_failure(n, None);
            if faulty.contains(&n) {
                continue;
            }
            node.disk().heal();
            node.is_filled.set(false);
            node.may_fail_until_ns.update(|until_ns| until_ns.min(cluster.exec.now_ns() + REOPEN_NS));
            node.latency.set_slow((0, 0));
            node.latency.set_slow_reads(0, 0);
            node.latency.hang_until(0);
            node.latency.clear_trigger();
            cluster.pause(n, false);
            if cluster.is_exiting(n) {
                cluster.kill(n, false);
            }
            cluster.start(n);
        }
    }
}

impl Fault {
    async fn inject(self) {
        use FaultKind::*;
        match self.kind {
            KillProcess | PowerLoss | Blackout | KillAll | KillAtStep | CrashInRecovery | Shutdown | Pause
            | CrashInMove | AddStores | GrayFailure => self.inject_node_fault().await,
            ClientKill | ClientPause | ClientClockJump => self.inject_client_fault().await,
            ClockJump | ClockDrift | ClockRate | MonotonicJump | WallClocks => self.inject_clock_fault().await,
            Isolate | Partition | PartitionPair | PartitionOneWay | Flap | PartitionClient | Reset | HalfOpen
            | OldMessages | LateRequests | BadLink | CorruptLink | BlockUdp | BlockTcp | PauseMachine => {
                self.inject_net_fault().await
            }
            SwapAddresses => self.swap_addresses().await,
            ChangeAddress => self.change_addresses().await,
            FailedLookup => self.fail_lookups().await,
            SlowDisk | SlowReads | HangDisk | FailedSync | TornWrite | Eio | BadRange | DiskFull => {
                self.inject_disk_fault().await
            }
            CorruptWal | CorruptTable | CorruptManifest | LostWrite | MisdirectedWrite | MisdirectedRead
            | CorruptStore | CorruptMap | DeleteStore => {
                self.inject_silent_fault();
                if self.kind == CorruptTable && self.aims_at_parts(1) {
                    self.aim_at_repair().await;
                }
            }
            DamageFile => self.damage_file().await,
            CrashInSplit => self.crash_in_split().await,
            Split | Join | Drain | Destroy | Wipe | LongOutage | AlterReplicas | PauseMoves | Keyspace => {
                self.start_procedure()
            }
        }
    }

    fn cluster(&self) -> &Cluster {
        &self.injector.cluster
    }

    fn nodes(&self) -> &[Node] {
        &self.injector.cluster.nodes
    }

    /// Returns the indexes of the nodes that are neither spare nor destroyed.
    fn enabled_nodes(&self) -> Vec<usize> {
        (0..self.nodes().len()).filter(|&n| self.nodes()[n].enabled.get()).collect()
    }

    /// Returns the index of a random enabled node.
    fn random_node(&self) -> usize {
        *self.rng.pick(&self.enabled_nodes())
    }

    /// Returns a random one of `nodes`, if there is one.
    fn pick_node(&self, nodes: impl IntoIterator<Item = usize>) -> Option<usize> {
        let nodes: Vec<usize> = nodes.into_iter().collect();
        (!nodes.is_empty()).then(|| *self.rng.pick(&nodes))
    }

    /// Sleeps for a random time in the given range, or until the fault phase ends if that is sooner.
    async fn sleep_between_ms(&self, low_ms: u64, high_ms: u64) {
        let exec = &self.cluster().exec;
        let end = exec.now_ns() + self.rng.between(low_ms, high_ms) * MS;
        exec.sleep_until(end.min(self.until_ns)).await;
    }
}
