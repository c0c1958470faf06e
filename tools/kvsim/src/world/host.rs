//! The simulator's implementation of [`Host`].
//!
//! A virtual host gives one store or client its clock, network, disk and randomness for one process lifetime.

use crate::world::clock::MachineClock;
use crate::world::cpu::Cpu;
use crate::world::executor::{Executor, TaskGroup};
use crate::world::net::{EventSink, Machine, Net};
use crate::world::rng::SimRng;
use bytes::Bytes;
use ringkv_shard::host::{ConnId, Host, NetEvent, StoreDisk, Task, Wait};
use ringkv_storage::disk::fault::FaultDisk;
use ringkv_storage::throttle::scheduler::{self, Scheduler};
use ringkv_wire::address::Address;
use ringkv_wire::hello::{Hello, Role};
use ringkv_wire::ids::{Now, StoreId};
use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

/// The components of a [`VirtualHost`].
pub struct HostParts {
    /// The executor that runs the host's tasks.
    pub exec: Executor,
    /// The virtual network.
    pub net: Net,
    /// The machine that the host runs on.
    pub machine: Machine,
    /// The task group of the host's process.
    pub group: TaskGroup,
    /// The machine's clocks.
    pub clock: Rc<MachineClock>,
    /// The machine's disk.
    pub disk: FaultDisk,
    /// The source of [`Host::random`] and of scheduling delays.
    pub rng: SimRng,
}

struct Inner {
    parts: HostParts,
    inbox: RefCell<Vec<NetEvent>>,
    /// Whether a wake-up is already scheduled for the events in the inbox.
    scheduled: Cell<bool>,
    /// Whether the next wait returns without sleeping.
    woken: Cell<bool>,
    waiter: RefCell<Option<Waker>>,
    /// The virtual time of the earliest armed timer.
    armed_ns: Cell<u64>,
    /// The virtual time at which the current wait ends.
    until_ns: Cell<u64>,
    /// Observes the bytes that the host sends.
    send_hook: RefCell<Option<SendHook>>,
    /// The destination of each outgoing connection to another store.
    stores: RefCell<BTreeMap<ConnId, StoreId>>,
    /// The account of the host's CPU time, if that is modelled.
    cpu: OnceCell<Rc<Cpu>>,
}

/// Callback that receives the destination and the bytes of each send, before they reach the network. The destination
/// is `None` unless the host has opened the connection to another store.
pub type SendHook = Rc<dyn Fn(Option<StoreId>, &Bytes)>;

/// A handle to a simulated host. Cloning is cheap.
#[derive(Clone)]
pub struct VirtualHost(Rc<Inner>);

impl VirtualHost {
    /// Creates a host with no pending events.
    pub fn new(parts: HostParts) -> VirtualHost {
        VirtualHost(Rc::new(Inner {
            parts,
            inbox: RefCell::default(),
            scheduled: Cell::new(false),
            woken: Cell::new(false),
            waiter: RefCell::default(),
            armed_ns: Cell::new(u64::MAX),
            until_ns: Cell::new(u64::MAX),
            send_hook: RefCell::default(),
            stores: RefCell::default(),
            cpu: OnceCell::new(),
        }))
    }

    /// Makes the host's tasks take CPU time. Call this once, before the host spawns a task.
    pub fn set_cpu(&self, cpu: Rc<Cpu>) {
        assert!(self.0.cpu.set(cpu).is_ok(), "a host has only one core");
    }

    /// Installs a hook that observes all sends. Call this before the host opens a connection.
    pub fn set_send_hook(&self, hook: SendHook) {
        *self.0.send_hook.borrow_mut() = Some(hook);
    }

    /// Returns the host as a sink for network events.
    pub fn port(&self) -> Rc<dyn EventSink> {
        Rc::new(self.clone())
    }

    /// Returns the machine's disk, with its means to inject faults.
    pub fn fault_disk(&self) -> FaultDisk {
        self.0.parts.disk.clone()
    }

    /// Returns the host's executor.
    pub fn exec(&self) -> &Executor {
        &self.0.parts.exec
    }

    /// Returns the machine's clocks.
    pub fn clock(&self) -> &MachineClock {
        &self.0.parts.clock
    }
}

impl Inner {
    fn wake_waiter(&self) {
        if let Some(waker) = self.waiter.borrow_mut().take() {
            waker.wake();
        }
    }
}

impl VirtualHost {
    /// Runs `action` on this host at the virtual time `at_ns`.
    fn run_at(&self, at_ns: u64, action: impl FnOnce(&Inner) + 'static) {
        let inner = self.0.clone();
        self.exec().run_at(at_ns, move || action(&inner));
    }

    /// Draws the delay between a network event and the event loop's wake-up. It is usually 2 to 60 µs; 1 in 2,000 is 1
    /// to 30 ms, as if another process had the CPU. A modelled core has no such process.
    fn scheduling_delay_ns(&self) -> u64 {
        let rng = &self.0.parts.rng;
        let is_preempted = self.0.cpu.get().is_none() && rng.ratio(1, 2_000);
        if is_preempted { rng.between(1_000_000, 30_000_000) } else { rng.between(2_000, 60_000) }
    }
}

impl Scheduler for Inner {
    /// No virtual time passes within a slice, so the seed decides whether input has arrived.
    fn should_yield(&self) -> bool {
        self.parts.rng.ratio(1, 8)
    }
}

impl EventSink for VirtualHost {
    fn event(&self, event: NetEvent) {
        self.0.inbox.borrow_mut().push(event);
        if !self.0.scheduled.replace(true) {
            self.run_at(self.exec().now_ns() + self.scheduling_delay_ns(), |inner| {
                inner.scheduled.set(false);
                inner.woken.set(true);
                inner.wake_waiter();
            });
        }
    }
    fn group(&self) -> TaskGroup {
        self.0.parts.group
    }
    fn machine(&self) -> Machine {
        self.0.parts.machine
    }
    fn virtual_duration_ns(&self, ns: u64) -> u64 {
        self.0.parts.clock.virtual_duration_ns(ns)
    }
}

impl Host for VirtualHost {
    fn disk(&self) -> StoreDisk {
        StoreDisk::boxed(self.fault_disk())
    }

    fn now(&self) -> Now {
        self.0.parts.clock.now(self.0.parts.exec.now_ns())
    }

    fn cpu_ns(&self) -> u64 {
        self.0.cpu.get().map_or(0, |cpu| cpu.charged_ns())
    }

    fn random(&self) -> u64 {
        self.0.parts.rng.next_u64()
    }

    fn spawn_boxed(&self, mut task: Task) {
        let inner = self.0.clone();
        let scheduled = std::future::poll_fn(move |cx| {
            let _installed = scheduler::install(inner.clone());
            task.as_mut().poll(cx)
        });
        let HostParts { exec, net, group, .. } = &self.0.parts;
        match self.0.cpu.get() {
            Some(cpu) => exec.spawn(*group, cpu.clone().run(exec.clone(), net.clone(), Box::pin(scheduled))),
            None => exec.spawn(*group, scheduled),
        }
    }

    fn connect(&self, to: &Address, hello: Hello) -> ConnId {
        let conn = self.0.parts.net.connect(self.port(), to, hello);
        if hello.role == Role::Store && self.0.send_hook.borrow().is_some() {
            self.0.stores.borrow_mut().insert(conn, hello.target);
        }
        conn
    }

    fn send(&self, conn: ConnId, bytes: Bytes) {
        if let Some(hook) = &*self.0.send_hook.borrow() {
            // A hook decodes frames if it gets a peer, and a hello is no frame.
            hook(self.0.stores.borrow().get(&conn).copied().filter(|_| !bytes.starts_with(b"RKVH")), &bytes);
        }
        match self.0.cpu.get() {
            Some(cpu) => cpu.send(conn, bytes),
            None => self.0.parts.net.send(conn, bytes),
        }
    }

    /// The send hook needs complete frames.
    fn send_parts(&self, conn: ConnId, parts: Vec<Bytes>) {
        self.send(conn, parts.concat().into());
    }

    fn backlog_bytes(&self, conn: ConnId) -> usize {
        self.0.parts.net.backlog_bytes(conn)
    }

    fn close(&self, conn: ConnId) {
        self.0.stores.borrow_mut().remove(&conn);
        self.0.parts.net.close(conn);
    }

    fn wake(&self) {
        self.0.woken.set(true);
        self.0.wake_waiter();
    }

    fn poll_wait(&self, cx: &mut Context<'_>, wait: &mut Wait) -> Poll<()> {
        let inner = &self.0;
        if wait.is_first_poll {
            inner.until_ns.set(inner.parts.clock.virtual_ns(wait.until_boot_ns));
        }
        let until_ns = inner.until_ns.get();
        if inner.woken.get() || self.exec().now_ns() >= until_ns {
            // Always yield once, so that the executor can detect a loop that never sleeps.
            if wait.is_first_poll {
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }
            inner.woken.set(false);
            inner.waiter.borrow_mut().take();
            return Poll::Ready(());
        }
        *inner.waiter.borrow_mut() = Some(cx.waker().clone());
        if until_ns < inner.armed_ns.get() {
            inner.armed_ns.set(until_ns);
            self.run_at(until_ns, move |inner| {
                if inner.armed_ns.get() == until_ns {
                    inner.armed_ns.set(u64::MAX);
                }
                inner.wake_waiter();
            });
        }
        Poll::Pending
    }

    fn take_events(&self, out: &mut Vec<NetEvent>) {
        // The checker must also see the replies that go back over a peer's link.
        for event in self.0.inbox.borrow().iter() {
            if let NetEvent::Opened { conn, hello: Hello { role: Role::Store, from, .. }, inbound: true } = event {
                self.0.stores.borrow_mut().insert(*conn, *from);
            }
        }
        if let Some(cpu) = self.0.cpu.get() {
            cpu.on_events(&self.0.inbox.borrow());
        }
        out.append(&mut self.0.inbox.borrow_mut());
    }
}
