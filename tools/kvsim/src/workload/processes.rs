//! The clients' machines and the processes on them: started, killed, started again under another id.

use crate::workload::client::Client;
use crate::workload::history::History;
use crate::workload::{Caller, Workload};
use crate::world::clock::MachineClock;
use crate::world::cluster::Cluster;
use crate::world::executor::TaskGroup;
use crate::world::host::{HostParts, VirtualHost};
use crate::world::net::{EventSink, Machine};
use crate::world::rng::{SimRng, Stream};
use ringkv_storage::disk::fault::FaultDisk;
use std::cell::Cell;
use std::rc::Rc;

struct ClientSlot {
    machine: Machine,
    process: Cell<Option<TaskGroup>>,
}

/// All clients of a run.
pub struct Clients {
    cluster: Rc<Cluster>,
    history: Rc<History>,
    workload: Rc<Workload>,
    slots: Vec<ClientSlot>,
    next_number: Cell<u64>,
}

impl Clients {
    /// Machines, and nothing on them yet.
    pub fn new(cluster: Rc<Cluster>, history: Rc<History>) -> Clients {
        let slot = |_| ClientSlot { machine: cluster.net.add_machine(), process: Cell::new(None) };
        let slots = (0..cluster.plan.workload.clients).map(slot).collect();
        let workload = Rc::new(cluster.plan.workload.clone());
        Clients { cluster, history, workload, slots, next_number: Cell::new(0) }
    }

    /// Their machines.
    pub fn machines(&self) -> Vec<Machine> {
        self.slots.iter().map(|slot| slot.machine).collect()
    }

    /// A number that no client has had.
    pub(crate) fn allocate_number(&self) -> u64 {
        self.next_number.replace(self.next_number.get() + 1)
    }

    /// A client process with a fresh session and an id of its own; `attempt_ms`: how long it waits before it asks elsewhere.
    pub fn new_caller(&self, machine: Machine, attempt_timeout_ms: Option<u64>) -> Caller {
        let cluster = &self.cluster;
        let number = self.allocate_number();
        let rng = SimRng::new(cluster.plan.seed, Stream::Client, number << 8);
        // Nothing may rest on a client's clocks.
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

    /// Starts the process on machine `n`, which calls until the load ends; nothing when it runs.
    pub fn start(&self, n: usize) {
        let slot = &self.slots[n];
        if slot.process.get().is_some() {
            return;
        }
        let caller = self.new_caller(slot.machine, None);
        let group = caller.client.host().group();
        slot.process.set(Some(group));
        let plan = &self.cluster.plan;
        let rng = SimRng::new(plan.seed, Stream::Client, caller.number << 8 | 1);
        self.cluster.exec.spawn(group, caller.run_workload(rng, self.workload.clone(), plan.load_ns));
    }

    /// Kill -9 of the process on machine `n`: what it had asked and not been told stays unknown for ever.
    pub fn kill(&self, n: usize) {
        if let Some(group) = self.slots[n].process.take() {
            self.cluster.exec.add_to_trace(0xc11e_0000 + n as u64);
            self.cluster.exec.kill(group);
            self.cluster.net.process_died(group, false);
        }
    }
}
