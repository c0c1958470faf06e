//! The connection table of one store, with its limits and the events that wait for the store.

use crate::host::core_thread::ConnLimits;
use crate::host::handover::granted_role;
use ringkv_core::share::{Slot, Slots, Tenant};
use ringkv_shard::host::{ConnId, IdMap, NetEvent, Transport};
use ringkv_wire::hello::{Hello, Role};
use std::cell::{Cell, RefCell};
use std::net::IpAddr;
use std::os::fd::AsFd;
use std::rc::Rc;
use std::task::Waker;

/// The closed connections that may linger are this fraction of the limit on clients, and at least [`LINGERING_MIN`].
const LINGERING_DIVISOR: usize = 8;
const LINGERING_MIN: usize = 16;

/// The state of a host that does not depend on its backend. `C` is the backend's connection.
pub(super) struct ConnTable<C> {
    pub limits: ConnLimits,
    /// The number of stores in the store's map.
    pub cluster_stores: Cell<usize>,
    conns: RefCell<IdMap<ConnId, Entry<C>>>,
    /// The inbound connections of clients and administrators.
    clients: RefCell<Slots<Tenant, Rc<C>>>,
    /// Each lingering connection holds a clone.
    linger_permits: Rc<()>,
    next_id: Cell<u64>,
    events: RefCell<Vec<NetEvent>>,
    event_bytes: Cell<usize>,
    drain_count: Cell<u64>,
    woken: Cell<bool>,
    /// The store's waker while it is blocked in `wait`.
    waiter: RefCell<Option<Waker>>,
}

struct Entry<C> {
    conn: Rc<C>,
    /// The place in `clients`.
    slot: Option<Slot<Tenant>>,
    /// The remote address of an inbound connection, for the log.
    remote_ip: Option<IpAddr>,
    /// What TLS has proved about the remote side.
    transport: Transport,
}

impl<C> ConnTable<C> {
    pub fn new(limits: ConnLimits) -> ConnTable<C> {
        ConnTable {
            limits,
            cluster_stores: Cell::new(0),
            conns: RefCell::default(),
            clients: RefCell::default(),
            linger_permits: Rc::default(),
            next_id: Cell::new(1),
            events: RefCell::default(),
            event_bytes: Cell::new(0),
            drain_count: Cell::new(0),
            woken: Cell::new(false),
            waiter: RefCell::default(),
        }
    }

    /// Adds an inbound connection and emits `Opened`. Returns `None` if a limit is reached, and no other tenant has
    /// more connections.
    ///
    /// `new_conn` gets the ID, and whether the client limits apply. `kill` gets a connection that has to make room.
    pub fn admit(
        &self,
        socket: &impl AsFd,
        (transport, tenant): (Transport, Tenant),
        hello: Hello,
        new_conn: impl FnOnce(ConnId, bool) -> C,
        kill: impl FnOnce(&C),
    ) -> Option<Rc<C>> {
        let role = granted_role(hello.role, tenant);
        let is_client = role != Role::Store;
        let clients = self.clients.borrow().count();
        if !self.limits.admits(role, clients, self.conns.borrow().len(), self.cluster_stores.get()) {
            let may_displace = is_client && tenant != Tenant::UNKNOWN;
            let displaced = may_displace.then(|| self.clients.borrow_mut().displace_for(tenant)).flatten();
            super::socket::log_connection_limit(socket, displaced.is_some());
            kill(&*displaced?);
        }
        let id = self.new_id();
        let conn = Rc::new(new_conn(id, is_client));
        let remote_ip = super::socket::remote_ip(socket);
        let slot = is_client.then(|| self.clients.borrow_mut().insert(tenant, |_| conn.clone()));
        self.conns.borrow_mut().insert(id, Entry { conn: conn.clone(), slot, remote_ip, transport });
        self.push_event(NetEvent::Opened { conn: id, hello, inbound: true });
        Some(conn)
    }

    pub fn refuses_clients(&self) -> bool {
        self.clients.borrow().count() >= self.limits.clients_max
    }

    /// Adds an outbound connection. The caller reports the dial's outcome with `on_dialed` or `remove`.
    pub fn add_outbound(&self, new_conn: impl FnOnce(ConnId) -> C) -> Rc<C> {
        let id = self.new_id();
        let conn = Rc::new(new_conn(id));
        let entry = Entry { conn: conn.clone(), slot: None, remote_ip: None, transport: Transport::Anonymous };
        self.conns.borrow_mut().insert(id, entry);
        conn
    }

    /// Emits `Opened` for an outbound connection whose remote side has replied with `hello`.
    pub fn on_dialed(&self, id: ConnId, transport: Transport, hello: Hello) {
        self.conns.borrow_mut().entry(id).and_modify(|entry| entry.transport = transport);
        self.push_event(NetEvent::Opened { conn: id, hello, inbound: false });
    }

    /// Removes a connection and emits its final event, `Closed`. Repeated calls do nothing.
    pub fn remove(&self, id: ConnId) {
        let Some(entry) = self.conns.borrow_mut().remove(&id) else { return };
        entry.slot.and_then(|slot| self.clients.borrow_mut().remove(slot));
        self.push_event(NetEvent::Closed { conn: id });
    }

    /// Returns the permit for a closed connection to linger, if one is free. Such a socket is no longer in the table,
    /// so senders without a credential could otherwise use up the file descriptors with rejected hellos.
    pub fn linger_permit(&self) -> Option<Rc<()>> {
        let limit = (self.limits.clients_max / LINGERING_DIVISOR).max(LINGERING_MIN);
        (Rc::strong_count(&self.linger_permits) <= limit).then(|| self.linger_permits.clone())
    }

    fn new_id(&self) -> ConnId {
        ConnId(self.next_id.replace(self.next_id.get() + 1))
    }

    pub fn get(&self, id: ConnId) -> Option<Rc<C>> {
        self.conns.borrow().get(&id).map(|entry| entry.conn.clone())
    }

    /// Returns a copy of the list of connections, so that the caller may close them.
    pub fn all(&self) -> Vec<Rc<C>> {
        self.conns.borrow().values().map(|entry| entry.conn.clone()).collect()
    }

    pub fn is_empty(&self) -> bool {
        self.conns.borrow().is_empty()
    }

    pub fn remote_ip(&self, id: ConnId) -> Option<IpAddr> {
        self.conns.borrow().get(&id)?.remote_ip
    }

    pub fn transport(&self, id: ConnId) -> Option<Transport> {
        self.conns.borrow().get(&id).map(|entry| entry.transport)
    }

    pub fn push_event(&self, event: NetEvent) {
        if let NetEvent::Received { bytes, .. } = &event {
            self.event_bytes.update(|event_bytes| event_bytes + bytes.len());
        }
        self.events.borrow_mut().push(event);
        self.wake_waiter();
    }

    pub fn take_events(&self, out: &mut Vec<NetEvent>) {
        out.append(&mut self.events.borrow_mut());
        self.event_bytes.set(0);
        self.drain_count.update(|drain_count| drain_count + 1);
    }

    /// Returns the payload bytes of the `Received` events that the store has not taken.
    pub fn event_bytes(&self) -> usize {
        self.event_bytes.get()
    }

    /// Returns the number of `take_events` calls so far. Connections use it to reset their read quota.
    pub fn drain_count(&self) -> u64 {
        self.drain_count.get()
    }

    /// Makes the store's current or next `wait` return.
    pub fn wake(&self) {
        self.woken.set(true);
        self.wake_waiter();
    }

    /// Returns whether the store has events or was woken, and clears the wake-up flag.
    pub fn take_ready(&self) -> bool {
        self.woken.replace(false) || !self.events.borrow().is_empty()
    }

    pub fn set_waiter(&self, waker: &Waker) {
        self.waiter.replace(Some(waker.clone()));
    }

    /// Makes a store that is blocked in `wait` check its events and its deadline again.
    pub fn wake_waiter(&self) {
        if let Some(waiter) = self.waiter.take() {
            waiter.wake();
        }
    }
}
