//! A simulated machine that can run a node, with its disk and the identity in its data directory.

use super::DiskLatency;
use super::damage::Damage;
use super::process::RunningStore;
use crate::plan::Plan;
use crate::world::clock::{MachineClock, NODE_OFFSET_MS_MAX};
use crate::world::executor::{Executor, TaskGroup};
use crate::world::net::{Machine, Net};
use crate::world::rng::{SimRng, Stream};
use ringkv_shard::data_dir::parse_store_dir;
pub use ringkv_shard::data_dir::store_dir;
use ringkv_storage::disk::fault::FaultDisk;
use ringkv_storage::wal::store_identity;
use ringkv_wire::address::Address;
use ringkv_wire::ids::{Incarnation, NodeId, StoreId};
use ringkv_wire::ring::topology::{ClusterMap, NodeProfile};
use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;

/// The port on which every node listens.
pub(super) const PORT: u16 = 7000;

/// The files that the node itself keeps in its data directory. The simulator models them as always durable.
#[derive(Clone, Default)]
pub(super) struct DataDir {
    /// The boot count of gossip.
    pub boots: u32,
    /// The node's ID, and the map in which the node found it.
    pub membership: Option<(NodeId, Arc<ClusterMap>)>,
    /// The stores that have opened before.
    pub initialized: BTreeSet<u16>,
}

/// A machine, its disk, and a process that may be running. Its node ID changes when the disk is wiped.
pub struct Node {
    /// The node's machine on the network.
    pub machine: Machine,
    /// The machine's clocks.
    pub clock: Rc<MachineClock>,
    /// The latency model of the node's disk.
    pub latency: Rc<DiskLatency>,
    /// Whether the process may start. Spare and destroyed machines are disabled.
    pub enabled: Cell<bool>,
    /// Whether a fault has taken the free space of the disk.
    pub is_filled: Cell<bool>,
    /// The virtual time until which a store may be failed because of an injected disk error.
    pub may_fail_until_ns: Cell<u64>,
    /// Whether the process is paused.
    pub(crate) is_paused: Cell<bool>,
    /// The IP address and port on which the process listens.
    pub(super) listen: Cell<SocketAddr>,
    /// A name of the machine that never changes.
    pub seed: Address,
    pub(super) profile: RefCell<NodeProfile>,
    pub(super) data_dir: RefCell<DataDir>,
    pub(super) disk: RefCell<FaultDisk>,
    pub(super) damage: RefCell<Damage>,
    pub(super) starts: Cell<u32>,
    pub(super) process: Cell<Option<TaskGroup>>,
    /// The stores of the running process. The list is empty while the node is joining.
    pub(super) stores: RefCell<Vec<RunningStore>>,
}

impl Node {
    /// Returns the identity that seeds the checksums of the member's store number `store`.
    pub fn wal_identity(&self, store: u16) -> [u8; 16] {
        let node = self.id().expect("only a member has stores");
        store_identity(StoreId { node, store }, self.profile.borrow().incarnation)
    }

    pub(super) fn new(exec: &Executor, net: &Net, plan: &Plan, rng: &SimRng, n: usize) -> Node {
        let drift = rng.between(0, plan.drift_ppm) as i64 * if rng.ratio(1, 2) { 1 } else { -1 };
        let uptime_ns = rng.between(0, 1 << 50);
        let offset_ms = rng.between(0, 2 * NODE_OFFSET_MS_MAX);
        let clock = MachineClock::new(uptime_ns, drift, offset_ms as i64 - NODE_OFFSET_MS_MAX as i64);
        let latency = Rc::new(DiskLatency::new(exec.clone(), SimRng::new(plan.seed, Stream::Disk, 2 * n as u64)));
        let disk = FaultDisk::new(SimRng::new(plan.seed, Stream::Disk, 2 * n as u64 + 1).next_u64());
        disk.set_latency_model(latency.latency_model());
        let name = format!("node{}", n + 1);
        let rack = plan.disk_space.as_ref().and_then(|it| it.racks).map_or(n, |racks| n % racks);
        let profile = NodeProfile {
            incarnation: Incarnation(rng.next_u64() | 1),
            address: address(&name),
            name,
            client_address: None,
            weight: 100,
            meta_only: false,
            rack: format!("rack{}", rack + 1),
            stores: plan.stores as u16,
            versions: (ringkv_wire::limits::VERSION_MIN, plan.protocol_version),
            key: None,
        };
        let machine = net.add_machine();
        let listen = SocketAddr::from(([10, 0, 0, n as u8 + 1], PORT));
        net.assign(listen, machine);
        Node {
            machine,
            clock: Rc::new(clock),
            latency,
            enabled: Cell::new(n < plan.nodes),
            is_filled: Cell::new(false),
            may_fail_until_ns: Cell::new(0),
            is_paused: Cell::new(false),
            listen: Cell::new(listen),
            seed: address(&format!("seed{}", n + 1)),
            profile: RefCell::new(profile),
            data_dir: RefCell::default(),
            disk: RefCell::new(disk),
            damage: RefCell::default(),
            starts: Cell::new(0),
            process: Cell::new(None),
            stores: RefCell::default(),
        }
    }

    /// Returns the node's ID, or `None` if the node has not joined the cluster.
    pub fn id(&self) -> Option<NodeId> {
        self.data_dir.borrow().membership.as_ref().map(|(id, _)| *id)
    }

    /// Returns the node's advertised address.
    pub fn address(&self) -> Address {
        self.profile.borrow().address.clone()
    }

    /// Returns the current handle to the node's disk. A crash invalidates earlier handles.
    pub fn disk(&self) -> FaultDisk {
        self.disk.borrow().clone()
    }

    /// Returns whether the node's process is running or paused.
    pub fn is_up(&self) -> bool {
        self.process.get().is_some()
    }

    /// Returns the number of stores with which the node starts.
    pub fn store_count(&self) -> u16 {
        self.profile.borrow().stores
    }

    /// Returns whether all of the node's stores have opened at least once.
    pub fn is_initialized(&self) -> bool {
        self.data_dir.borrow().initialized.len() == usize::from(self.profile.borrow().stores)
    }
}

/// Returns the address of the host `name`.
pub(super) fn address(name: &str) -> Address {
    format!("{name}:{PORT}").parse().expect("the name is valid")
}

/// Splits a path into the arguments of [`store_dir`] and the rest. Returns `None` outside of such a directory.
pub fn parse_store_path(path: &str) -> Option<(u16, u64, &str)> {
    let (dir, rest) = path.split_once('/')?;
    parse_store_dir(dir).map(|(store, reset_epoch)| (store, reset_epoch, rest))
}
