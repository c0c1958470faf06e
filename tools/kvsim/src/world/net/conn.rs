//! Connection state, and the operations to listen, send and close.
//!
//! A connection has two sides: side 0 connected, and side 1 accepted.

use super::datagram::Socket;
use super::dns::Dns;
use super::interface::Interfaces;
use super::retransmit::Unacked;
use super::{LinkQuality, Machine, PacketFilter, Transport};
use crate::world::executor::{Executor, TaskGroup};
use crate::world::rng::{SimRng, Stream};
use bytes::{Bytes, BytesMut};
use ringkv_shard::host::{ConnId, NetEvent};
use ringkv_wire::hello::{Hello, Role};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::rc::Rc;

/// Size of the simulated kernel send buffer. Only bytes beyond it count as backlog.
const SEND_BUFFER_BYTES: usize = 256 << 10;
/// How long a store's host keeps reading from a connection that it has closed. Otherwise a reset could overtake the
/// last bytes that it sent.
const LINGER_NS: u64 = 1_000_000_000;

/// The receiver of a connection's events: the host of a store or client.
pub trait EventSink {
    /// Delivers a network event.
    fn event(&self, event: NetEvent);
    /// Returns the task group of the receiver's process.
    fn group(&self) -> TaskGroup;
    /// Returns the machine that the receiver runs on.
    fn machine(&self) -> Machine;
    /// Converts a duration on the machine's clock to virtual time.
    fn virtual_duration_ns(&self, ns: u64) -> u64;
}

/// The kernel's state for one end of a connection.
pub struct Endpoint {
    pub machine: Machine,
    /// `None` once this end is closed or its process has died. Incoming bytes then cause a reset, unless the end
    /// lingers.
    pub sink: Option<Rc<dyn EventSink>>,
    /// Until this virtual time, the end does not even send resets.
    pub silent_until_ns: u64,
    /// Until this virtual time, the closed end reads and discards incoming bytes.
    pub linger_until_ns: u64,
    /// Whether the end is closed but its FIN has not been sent yet.
    pub fin_pending: bool,
    pub queued: Vec<Bytes>,
    pub queued_bytes: usize,
    pub in_flight_bytes: usize,
    pub unacked: Unacked,
    pub last_arrival_ns: u64,
    /// The virtual time at which the last segment has passed the network interfaces.
    pub sending_until_ns: u64,
    /// Whether a transmission is scheduled for that time.
    pub is_scheduled: bool,
    /// On the connecting side, the part of the peer's hello received so far. `None` once the hello is complete.
    pub hello: Option<BytesMut>,
}

impl Endpoint {
    pub fn new(port: Rc<dyn EventSink>, hello: Option<BytesMut>) -> Endpoint {
        Endpoint {
            machine: port.machine(),
            sink: Some(port),
            silent_until_ns: 0,
            linger_until_ns: 0,
            fin_pending: false,
            queued: Vec::new(),
            queued_bytes: 0,
            in_flight_bytes: 0,
            unacked: Unacked::default(),
            last_arrival_ns: 0,
            sending_until_ns: 0,
            is_scheduled: false,
            hello,
        }
    }

    /// Discards the bytes that have not been transmitted.
    pub fn drop_queue(&mut self) {
        self.queued.clear();
        self.queued_bytes = 0;
        self.unacked.clear_lost();
    }

    /// Returns whether this end accepts incoming bytes, because it is open or lingering.
    pub fn is_receiving(&self, now_ns: u64) -> bool {
        self.sink.is_some() || self.linger_until_ns > now_ns
    }

    /// Returns whether the kernel still knows the connection, which it does while it receives or has data to deliver.
    pub fn has_kernel_state(&self, now_ns: u64) -> bool {
        self.is_receiving(now_ns) || self.fin_pending || self.unacked.has_unacked()
    }
}

/// An established connection or a connection attempt.
pub struct Conn {
    /// The connecting end, and the accepting end once the connection has been accepted.
    pub ends: [Option<Endpoint>; 2],
    /// The result of the lookup; `None` if it failed.
    pub to: Option<SocketAddr>,
    pub hello: Hello,
}

/// The process that listens on an address, with its stores by store number.
pub struct Listener {
    pub group: TaskGroup,
    pub stores: BTreeMap<u16, Rc<dyn EventSink>>,
}

/// The mutable state of the network.
pub struct State {
    pub conns: BTreeMap<u64, Conn>,
    pub next_id: u64,
    /// The ends, as (connection ID, side), that have bytes or a FIN to transmit.
    pub dirty: Vec<(u64, usize)>,
    pub up: Vec<bool>,
    pub machine_by_addr: BTreeMap<SocketAddr, Machine>,
    pub listeners: BTreeMap<SocketAddr, Listener>,
    pub sockets: BTreeMap<SocketAddr, Socket>,
    pub dns: Dns,
    pub wrong_node_handshakes: u64,
    pub cut: BTreeSet<(Machine, Machine)>,
    /// The links on which a firewall drops one transport.
    pub blocked: BTreeSet<(Transport, Machine, Machine)>,
    pub filters: BTreeMap<(Machine, Machine), PacketFilter>,
    pub late_deliveries: BTreeMap<(Machine, Machine), super::LateDelivery>,
    /// The links whose filter has dropped data.
    pub filtered: BTreeSet<(Machine, Machine)>,
    pub qualities: BTreeMap<(Machine, Machine), LinkQuality>,
    pub default_quality: LinkQuality,
    pub interfaces: Interfaces,
}

/// The state shared by all [`Net`] handles.
pub struct Inner {
    pub exec: Executor,
    pub rng: SimRng,
    pub state: RefCell<State>,
}

/// A handle to the virtual network. Cloning is cheap.
#[derive(Clone)]
pub struct Net(pub(super) Rc<Inner>);

/// Returns the ID by which a host refers to its side of connection `id`.
pub fn conn_id(id: u64, side: usize) -> ConnId {
    ConnId(id * 2 + side as u64)
}

impl Net {
    /// Creates a network with no machines. Links have `default_quality` unless it is overridden.
    pub fn new(exec: Executor, seed: u64, default_quality: LinkQuality) -> Net {
        let state = State {
            conns: BTreeMap::new(),
            next_id: 1,
            dirty: Vec::new(),
            up: Vec::new(),
            machine_by_addr: BTreeMap::new(),
            listeners: BTreeMap::new(),
            sockets: BTreeMap::new(),
            dns: Dns::default(),
            wrong_node_handshakes: 0,
            cut: BTreeSet::new(),
            blocked: BTreeSet::new(),
            filters: BTreeMap::new(),
            late_deliveries: BTreeMap::new(),
            filtered: BTreeSet::new(),
            qualities: BTreeMap::new(),
            default_quality,
            interfaces: Interfaces::default(),
        };
        Net(Rc::new(Inner { exec, rng: SimRng::new(seed, Stream::Net, 0), state: RefCell::new(state) }))
    }

    /// Adds a machine, which is initially up.
    pub fn add_machine(&self) -> Machine {
        let up = &mut self.0.state.borrow_mut().up;
        up.push(true);
        Machine(up.len() - 1)
    }

    /// Gives `machine` an IP address. It refuses connections until a process listens.
    pub fn assign(&self, at: SocketAddr, machine: Machine) {
        self.0.state.borrow_mut().machine_by_addr.insert(at, machine);
    }

    /// Makes the process `group` listen at an address, on behalf of `stores` (store number and event sink).
    pub fn listen(&self, at: SocketAddr, group: TaskGroup, stores: impl IntoIterator<Item = (u16, Rc<dyn EventSink>)>) {
        let stores: BTreeMap<u16, Rc<dyn EventSink>> = stores.into_iter().collect();
        let mut state = self.0.state.borrow_mut();
        for port in stores.values() {
            state.machine_by_addr.insert(at, port.machine());
        }
        state.listeners.insert(at, Listener { group, stores });
    }

    pub(super) fn run_after(&self, ns: u64, action: impl FnOnce(&Net) + 'static) {
        let net = self.clone();
        self.0.exec.run_at(self.0.exec.now_ns() + ns, move || action(&net));
    }

    /// Closes one side immediately and discards its untransmitted bytes.
    pub(super) fn abort(&self, id: u64, side: usize) {
        if let Some(end) = self.0.state.borrow_mut().conns.get_mut(&id).and_then(|conn| conn.ends[side].as_mut()) {
            end.drop_queue();
            end.fin_pending = false;
            end.unacked = Unacked::default();
        }
        self.notify_closed(id, side);
    }

    /// Delivers the `Closed` event to one side, unless it has already been closed.
    pub(super) fn notify_closed(&self, id: u64, side: usize) {
        let port = {
            let mut state = self.0.state.borrow_mut();
            let end = state.conns.get_mut(&id).and_then(|conn| conn.ends[side].as_mut());
            end.and_then(|end| end.sink.take())
        };
        if let Some(port) = port {
            self.0.exec.add_to_trace(id << 1 | side as u64);
            port.event(NetEvent::Closed { conn: conn_id(id, side) });
        }
        self.remove_if_closed(id);
    }

    /// Removes the connection if both sides are closed and no FIN is pending.
    pub(super) fn remove_if_closed(&self, id: u64) {
        let mut state = self.0.state.borrow_mut();
        let closed = |end: &Option<Endpoint>| end.as_ref().is_none_or(|end| end.sink.is_none() && !end.fin_pending);
        if state.conns.get(&id).is_some_and(|conn| conn.ends.iter().all(closed)) {
            state.conns.remove(&id);
        }
    }

    /// Queues a FIN after the bytes that are already queued.
    pub(super) fn queue_fin(&self, id: u64, side: usize) {
        let mut state = self.0.state.borrow_mut();
        if let Some(end) = state.conns.get_mut(&id).and_then(|conn| conn.ends[side].as_mut()) {
            end.fin_pending = true;
            state.dirty.push((id, side));
        }
    }

    /// Queues bytes for the next [`Net::transmit_all`]. Does nothing if the connection is closed.
    pub fn send(&self, conn: ConnId, bytes: Bytes) {
        let id = conn.0 / 2;
        let side = (conn.0 % 2) as usize;
        let mut state = self.0.state.borrow_mut();
        let end = state.conns.get_mut(&id).and_then(|conn| conn.ends[side].as_mut());
        let Some(end) = end.filter(|end| end.sink.is_some() && !end.fin_pending) else { return };
        if bytes.is_empty() {
            return;
        }
        end.queued_bytes += bytes.len();
        end.queued.push(bytes);
        if end.queued.len() == 1 {
            state.dirty.push((id, side));
        }
    }

    /// Returns the number of queued and in-flight bytes that exceed the send buffer.
    pub fn backlog_bytes(&self, conn: ConnId) -> usize {
        let state = self.0.state.borrow();
        let end = state.conns.get(&(conn.0 / 2)).and_then(|c| c.ends[(conn.0 % 2) as usize].as_ref());
        end.map_or(0, |end| (end.queued_bytes + end.in_flight_bytes).saturating_sub(SEND_BUFFER_BYTES))
    }

    /// Closes the connection gracefully: the queued bytes are sent first.
    pub fn close(&self, conn: ConnId) {
        let id = conn.0 / 2;
        let side = (conn.0 % 2) as usize;
        self.queue_fin(id, side);
        if let Some(conn) = self.0.state.borrow_mut().conns.get_mut(&id)
            && (side == 1 || conn.hello.role == Role::Store)
            && let Some(end) = &mut conn.ends[side]
        {
            end.linger_until_ns = self.0.exec.now_ns() + LINGER_NS;
        }
        self.run_after(1_000, move |net| net.notify_closed(id, side));
    }

    /// Returns the number of connections, including attempts and half-open ones.
    pub fn connections(&self) -> usize {
        self.0.state.borrow().conns.len()
    }

    /// Drops all connections and listeners, which breaks the `Rc` cycles that they hold.
    pub fn clear(&self) {
        let mut state = self.0.state.borrow_mut();
        let conns = std::mem::take(&mut state.conns);
        let listeners = std::mem::take(&mut state.listeners);
        let sockets = std::mem::take(&mut state.sockets);
        drop(state);
        drop((conns, listeners, sockets));
    }
}
