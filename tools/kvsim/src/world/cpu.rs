//! A model of CPU time, for the [load runs](crate::load). In all other runs, tasks take no time.
//!
//! A task occupies its core for the cost of what it did in one poll, and its output leaves after that time. The tasks
//! of a core wait in FIFO order. A disk operation starts in the poll itself, and thus early by at most that cost.

use crate::world::executor::Executor;
use crate::world::net::Net;
use bytes::Bytes;
use futures_util::task::AtomicWaker;
use ringkv_shard::host::{ConnId, NetEvent, Task};
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

/// The cost of one send or receive on a socket, with its share of a wake-up.
const SOCKET_CALL_NS: u64 = 9_000;

/// One core, which several hosts may share. It is a ticket lock.
#[derive(Default)]
pub struct Core {
    next_ticket: Cell<u64>,
    served_ticket: Cell<u64>,
    waiting: RefCell<BTreeMap<u64, Waker>>,
}

impl Core {
    async fn acquire(&self) {
        let ticket = self.next_ticket.replace(self.next_ticket.get() + 1);
        poll_fn(|cx| {
            if self.served_ticket.get() == ticket {
                return Poll::Ready(());
            }
            self.waiting.borrow_mut().insert(ticket, cx.waker().clone());
            Poll::Pending
        })
        .await;
    }

    fn release(&self) {
        self.served_ticket.update(|ticket| ticket + 1);
        let next = self.waiting.borrow_mut().remove(&self.served_ticket.get());
        next.into_iter().for_each(Waker::wake);
    }
}

/// Remembers a wake-up that arrives while its task waits for the core, or occupies it.
#[derive(Default)]
struct PendingWake {
    is_set: AtomicBool,
    waker: AtomicWaker,
}

impl Wake for PendingWake {
    fn wake(self: Arc<Self>) {
        self.is_set.store(true, Ordering::Relaxed);
        self.waker.wake();
    }
}

/// The account of one host's CPU time. The host must not be killed, because its core would stay occupied.
pub struct Cpu {
    core: Rc<Core>,
    /// Returns the cost of all work so far apart from the sockets, ns.
    work_ns: Box<dyn Fn() -> u64>,
    /// The time for which the host has occupied the core.
    charged_ns: Cell<u64>,
    sends: Cell<u64>,
    receives: Cell<u64>,
    /// The sends of the running poll.
    output: RefCell<Vec<(ConnId, Bytes)>>,
}

impl Cpu {
    /// Creates the account of a host on `core`. `work_ns` returns the cost of its work so far, and must not decrease.
    pub fn new(core: Rc<Core>, work_ns: impl Fn() -> u64 + 'static) -> Rc<Cpu> {
        let (charged_ns, sends, receives, output) = Default::default();
        Rc::new(Cpu { core, work_ns: Box::new(work_ns), charged_ns, sends, receives, output })
    }

    /// Returns the CPU time that the host has used, ns.
    pub fn used_ns(&self) -> u64 {
        (self.work_ns)() + SOCKET_CALL_NS * (self.sends.get() + self.receives.get())
    }

    /// Returns the CPU time of the host's earlier polls, ns. Unlike [`Cpu::used_ns`], a running task may call it.
    pub(super) fn charged_ns(&self) -> u64 {
        self.charged_ns.get()
    }

    /// Returns the number of the host's sends on all its sockets.
    pub fn sends(&self) -> u64 {
        self.sends.get()
    }

    /// Counts one receive for each connection that has delivered bytes.
    pub(super) fn on_events(&self, events: &[NetEvent]) {
        let sender = |event: &NetEvent| if let NetEvent::Received { conn, .. } = event { Some(*conn) } else { None };
        let conns = BTreeSet::from_iter(events.iter().filter_map(sender));
        self.receives.update(|receives| receives + conns.len() as u64);
    }

    /// Keeps `bytes` until the running poll has had its time. Consecutive sends on a connection share a system call.
    pub(super) fn send(&self, conn: ConnId, bytes: Bytes) {
        let mut output = self.output.borrow_mut();
        let is_new_call = output.last().is_none_or(|(last, _)| *last != conn);
        self.sends.update(|sends| sends + u64::from(is_new_call));
        output.push((conn, bytes));
    }

    /// Runs `task` on the core.
    pub(super) async fn run(self: Rc<Cpu>, exec: Executor, net: Net, mut task: Task) {
        let pending = Arc::new(PendingWake::default());
        let waker = Waker::from(pending.clone());
        loop {
            self.core.acquire().await;
            pending.is_set.store(false, Ordering::Relaxed);
            let is_done = task.as_mut().poll(&mut Context::from_waker(&waker)).is_ready();
            let used_ns = self.used_ns();
            exec.sleep(used_ns - self.charged_ns.replace(used_ns)).await;
            self.output.take().into_iter().for_each(|(conn, bytes)| net.send(conn, bytes));
            self.core.release();
            if is_done {
                return;
            }
            poll_fn(|cx| {
                pending.waker.register(cx.waker());
                if pending.is_set.load(Ordering::Relaxed) { Poll::Ready(()) } else { Poll::Pending }
            })
            .await;
        }
    }
}
