//! Client machines and their processes. A killed client restarts with a new session and client ID.

use crate::workload::client::Client;
use crate::workload::history::History;
use crate::workload::snapshot::SnapshotReader;
use crate::workload::watch::Subscriber;
use crate::workload::{Caller, Workload};
use crate::world::clock::MachineClock;
use crate::world::cluster::Cluster;
use crate::world::host::{HostParts, VirtualHost};
use crate::world::net::Machine;
use crate::world::rng::{SimRng, Stream};
use ringkv_session::ReadLevel;
use ringkv_storage::disk::fault::FaultDisk;
use std::cell::{Cell, RefCell};
use std::rc::Rc;

struct ClientSlot {
    machine: Machine,
    process: RefCell<Option<Caller>>,
}

/// The workload clients of a run, each on its own machine.
pub struct Clients {
    cluster: Rc<Cluster>,
    history: Rc<History>,
    workload: Rc<Workload>,
    slots: Vec<ClientSlot>,
    pub(crate) subscribers: Vec<Rc<Subscriber>>,
    next_number: Cell<u64>,
}

impl Clients {
    /// Adds one machine per client to the network, without starting any process.
    pub fn new(cluster: Rc<Cluster>, history: Rc<History>) -> Clients {
        let slot = |_| ClientSlot { machine: cluster.net.add_machine(), process: RefCell::new(None) };
        let slots = (0..cluster.plan.workload.clients).map(slot).collect();
        let workload = Rc::new(cluster.plan.workload.clone());
        let subscribers = workload.watch.subscribers.iter().cloned().map(Subscriber::new).map(Rc::new).collect();
        Clients { cluster, history, workload, slots, subscribers, next_number: Cell::new(0) }
    }

    /// Returns the clients' machines.
    pub fn machines(&self) -> Vec<Machine> {
        self.slots.iter().map(|slot| slot.machine).collect()
    }

    /// Returns an unused client number.
    pub(crate) fn allocate_number(&self) -> u64 {
        self.next_number.replace(self.next_number.get() + 1)
    }

    /// Starts a client process on `machine`, with a new session and client ID. The session retries on another store
    /// after `attempt_timeout_ms`; `None` picks a random timeout.
    pub fn new_caller(&self, machine: Machine, attempt_timeout_ms: Option<u64>) -> Caller {
        let cluster = &self.cluster;
        let number = self.allocate_number();
        let rng = SimRng::new(cluster.plan.seed, Stream::Client, number << 8);
        // Correctness must not depend on client clocks, so give them a random offset and drift.
        let wall_ms = *rng.pick(&[200, 200, 60_000, 86_400_000]);
        let wall_ms = rng.between(0, 2 * wall_ms) as i64 - wall_ms as i64;
        let drift = rng.between(0, 100_000) as i64 - 50_000;
        let host = VirtualHost::new(HostParts {
            exec: cluster.exec.clone(),
            net: cluster.net.clone(),
            machine,
            group: cluster.exec.new_group(),
            clock: Rc::new(MachineClock::new(rng.below(1 << 50), drift, wall_ms)),
            disk: FaultDisk::new(0),
            rng,
        });
        let client = Client::new(host, cluster.seeds(), attempt_timeout_ms);
        self.history.register_client(&client);
        Caller { client, number, history: self.history.clone() }
    }

    /// Starts client `n`, with its workload and its subscribers. Does nothing if it is already running.
    pub fn start(&self, n: usize) {
        let slot = &self.slots[n];
        if slot.process.borrow().is_some() {
            return;
        }
        let caller = self.new_caller(slot.machine, None);
        let group = caller.group();
        slot.process.replace(Some(caller.clone()));
        let plan = &self.cluster.plan;
        let rng = SimRng::new(plan.seed, Stream::Client, caller.number << 8 | 1);
        let level = if self.workload.no_lease { ReadLevel::ReadIndex } else { ReadLevel::Linearizable };
        for subscriber in self.subscribers.iter().skip(n).step_by(self.slots.len()) {
            self.cluster.exec.spawn(group, subscriber.clone().run(caller.clone(), rng.fork(), level, plan.load_ns));
        }
        if self.workload.has_snapshots {
            let reader = SnapshotReader::new(caller.clone(), rng.fork());
            self.cluster.exec.spawn(group, reader.run(self.workload.clone(), plan.workload_end_ns));
        }
        if self.workload.has_transactions {
            let rng = SimRng::new(plan.seed, Stream::Transactions, caller.number);
            self.cluster
                .exec
                .spawn(group, caller.clone().run_transactions(rng, self.workload.clone(), plan.workload_end_ns));
        }
        if let Some(eventual) = plan.eventual.clone() {
            let rng = SimRng::new(plan.seed, Stream::Eventual, caller.number);
            self.cluster.exec.spawn(group, caller.clone().run_eventual(self.cluster.clone(), eventual, rng));
        }
        self.cluster.exec.spawn(group, caller.run_workload(rng, self.workload.clone(), plan.workload_end_ns));
    }

    /// Kills client `n`. The outcomes of its calls in flight remain unknown.
    pub fn kill(&self, n: usize) {
        if let Some(caller) = self.slots[n].process.take() {
            self.cluster.exec.add_to_trace(0xc11e_0000 + n as u64);
            self.end(&caller);
        }
    }

    /// Kills the process of `caller`.
    pub fn end(&self, caller: &Caller) {
        self.cluster.exec.kill(caller.group());
        self.cluster.net.process_died(caller.group(), false);
    }

    /// Returns the process of client `n`, if it has one.
    pub fn running(&self, n: usize) -> Option<Caller> {
        self.slots[n].process.borrow().clone()
    }

    /// Pauses or resumes client `n`, if it is running.
    pub fn pause(&self, n: usize, is_paused: bool) {
        self.running(n).into_iter().for_each(|caller| caller.client.pause(is_paused));
    }
}
