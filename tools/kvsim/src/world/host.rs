//! The virtual host: what one store, in one life of its process, sees of the virtual world.

use crate::world::clock::MachineClock;
use crate::world::executor::{Executor, TaskGroup};
use crate::world::net::{EventSink, Machine, Net};
use crate::world::rng::SimRng;
use bytes::Bytes;
use ringkv_shard::host::{ConnId, Host, NetEvent};
use ringkv_storage::disk::fault::FaultDisk;
use ringkv_wire::hello::{Hello, Role};
use ringkv_wire::ids::{Now, StoreId};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::rc::Rc;
use std::task::{Poll, Waker};

/// What a host is made of.
pub struct HostParts {
    /// Runs its tasks.
    pub exec: Executor,
    /// Carries its bytes.
    pub net: Net,
    /// Its machine.
    pub machine: Machine,
    /// Its life.
    pub group: TaskGroup,
    /// Its machine's clocks.
    pub clock: Rc<MachineClock>,
    /// Its disk.
    pub disk: FaultDisk,
    /// Its chance.
    pub rng: SimRng,
}

struct Inner {
    parts: HostParts,
    inbox: RefCell<Vec<NetEvent>>,
    /// A turn is scheduled for the events in the inbox.
    scheduled: Cell<bool>,
    /// The next wait returns at once.
    woken: Cell<bool>,
    waiter: RefCell<Option<Waker>>,
    /// The earliest timer that is set, virtual ns.
    armed_ns: Cell<u64>,
    /// Hears what is sent to other stores.
    send_hook: RefCell<Option<SendHook>>,
    /// Connections to other stores.
    stores: RefCell<BTreeMap<ConnId, StoreId>>,
}

/// Hears whom a store sends which bytes, as they go to the network.
pub type SendHook = Rc<dyn Fn(StoreId, &Bytes)>;

/// A handle to the host. Clones are cheap.
#[derive(Clone)]
pub struct VirtualHost(Rc<Inner>);

impl VirtualHost {
    /// A host with nothing in its inbox.
    pub fn new(parts: HostParts) -> VirtualHost {
        VirtualHost(Rc::new(Inner {
            parts,
            inbox: RefCell::default(),
            scheduled: Cell::new(false),
            woken: Cell::new(false),
            waiter: RefCell::default(),
            armed_ns: Cell::new(u64::MAX),
            send_hook: RefCell::default(),
            stores: RefCell::default(),
        }))
    }

    /// From now on `ear` hears what is sent over new connections to other stores.
    pub fn set_send_hook(&self, hook: SendHook) {
        *self.0.send_hook.borrow_mut() = Some(hook);
    }

    /// As a receiver of events.
    pub fn port(&self) -> Rc<dyn EventSink> {
        Rc::new(self.clone())
    }

    /// Its executor.
    pub fn exec(&self) -> &Executor {
        &self.0.parts.exec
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
    /// Does `what` to this host at a time.
    fn run_at(&self, at_ns: u64, action: impl FnOnce(&Inner) + 'static) {
        let inner = self.0.clone();
        self.exec().run_at(at_ns, move || action(&inner));
    }

    /// How long after an event the loop's turn comes, ns: mostly at once, now and then after others had the processor.
    fn scheduling_delay_ns(&self) -> u64 {
        let rng = &self.0.parts.rng;
        if rng.ratio(1, 2_000) { rng.between(1_000_000, 30_000_000) } else { rng.between(2_000, 60_000) }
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
    type Disk = FaultDisk;

    fn disk(&self) -> FaultDisk {
        self.0.parts.disk.clone()
    }

    fn now(&self) -> Now {
        self.0.parts.clock.now(self.0.parts.exec.now_ns())
    }

    fn random(&self) -> u64 {
        self.0.parts.rng.next_u64()
    }

    fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        self.0.parts.exec.spawn(self.0.parts.group, task);
    }

    fn connect(&self, to: SocketAddr, hello: Hello) -> ConnId {
        let conn = self.0.parts.net.connect(self.port(), to, hello);
        if hello.role == Role::Store && self.0.send_hook.borrow().is_some() {
            self.0.stores.borrow_mut().insert(conn, hello.target);
        }
        conn
    }

    fn send(&self, conn: ConnId, bytes: Bytes) {
        if let Some(hook) = &*self.0.send_hook.borrow()
            && let Some(&store) = self.0.stores.borrow().get(&conn)
        {
            hook(store, &bytes);
        }
        self.0.parts.net.send(conn, bytes);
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

    async fn wait(&self, until_boot_ns: u64) {
        let (inner, exec) = (&self.0, &self.0.parts.exec);
        let until_ns = inner.parts.clock.virtual_ns(until_boot_ns);
        let mut waited = false;
        std::future::poll_fn(|context| {
            if inner.woken.get() || exec.now_ns() >= until_ns {
                // Others go first, once: so a loop that never sleeps is noticed.
                if !std::mem::replace(&mut waited, true) {
                    context.waker().wake_by_ref();
                    return Poll::Pending;
                }
                inner.woken.set(false);
                inner.waiter.borrow_mut().take();
                return Poll::Ready(());
            }
            waited = true;
            *inner.waiter.borrow_mut() = Some(context.waker().clone());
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
        })
        .await;
    }

    fn take_events(&self, out: &mut Vec<NetEvent>) {
        out.append(&mut self.0.inbox.borrow_mut());
    }
}
