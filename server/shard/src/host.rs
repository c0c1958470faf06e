//! The [`Host`] trait: a store's only access to the network, the disk, the clock, randomness and task scheduling.

mod disk;

pub use disk::{StoreDisk, StoreFile};
pub use ringkv_core::access::Transport;

use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use ringkv_wire::address::Address;
use ringkv_wire::hello::Hello;
use ringkv_wire::ids::Now;
use ringkv_wire::store_status::Stalls;
use std::rc::Rc;
use std::task::{Context, Poll};

/// The id of a connection. A host never reuses an id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ConnId(pub u64);

/// A map for IDs that each request looks up. Its order of iteration is arbitrary, but the same in every run.
#[expect(clippy::disallowed_types, reason = "the hasher is fixed")]
pub type IdMap<K, V> = std::collections::HashMap<K, V, foldhash::fast::FixedState>;

/// A network event that the host reports to the store.
#[derive(Clone, Debug)]
pub enum NetEvent {
    /// A connection is established, and the remote side's hello has been read.
    ///
    /// On an inbound connection, the store must first reply with its own hello (128 bytes, through [`Host::send`]). On
    /// an outbound connection, `hello` is the reply to the hello passed to [`Host::connect`].
    Opened {
        /// The new connection.
        conn: ConnId,
        /// The remote side's hello.
        hello: Hello,
        /// Whether the remote side initiated the connection.
        inbound: bool,
    },
    /// Bytes arrived. They are in stream order and need not end at a frame boundary.
    Received {
        /// The connection on which the bytes arrived.
        conn: ConnId,
        /// The received bytes.
        bytes: Bytes,
    },
    /// The connection closed or could not be established. This is always a connection's last event, also after
    /// [`Host::close`].
    Closed {
        /// The closed connection.
        conn: ConnId,
    },
}

/// A store's handle to its host. It is a trait object, so that the store is compiled once for all hosts.
pub type SharedHost = Rc<dyn Host>;

/// A task that a host runs on the store's core.
pub type Task = LocalBoxFuture<'static, ()>;

/// The state of one [`HostExt::wait`]. The caller holds it, so that a wait allocates nothing.
#[derive(Debug)]
pub struct Wait {
    /// The deadline, on the boot clock.
    pub until_boot_ns: u64,
    /// Whether the host sees this wait for the first time.
    pub is_first_poll: bool,
    /// The host sets this if it has only yielded to its other tasks. The wait then ends without another poll.
    pub is_over: bool,
}

/// The runtime environment of one store on one core.
///
/// `server/node` implements it with glommio (io_uring) and with epoll, and `tools/kvsim` with a simulated world. The
/// node has one listener for all its stores. It reads a connection's hello within 2 s, and then passes the connection
/// to the host of the requested store.
pub trait Host: 'static {
    /// Returns the disk, rooted at the data directory.
    fn disk(&self) -> StoreDisk;
    /// Returns the current time. The call is cheap. An iteration reads the time after [`Host::take_events`].
    fn now(&self) -> Now;
    /// Returns the boot clock of [`Host::now`] alone.
    fn boot_ns(&self) -> u64 {
        self.now().boot_ns
    }
    /// Returns the CPU time of this core's thread, ns. The call may cost a system call. The default is always 0.
    fn cpu_ns(&self) -> u64 {
        0
    }
    /// Returns 64 random bits.
    fn random(&self) -> u64;
    /// Spawns a task on this core. It runs interleaved with the store's event loop.
    fn spawn_boxed(&self, task: Task);
    /// Opens a connection and sends `hello`. The outcome arrives later, as [`NetEvent::Opened`] or
    /// [`NetEvent::Closed`]. The host resolves a name anew for each call, without blocking the store.
    fn connect(&self, to: &Address, hello: Hello) -> ConnId;
    /// Queues `bytes` without blocking. They are sent in order, coalesced with the iteration's other output. Does
    /// nothing if the connection is closed.
    fn send(&self, conn: ConnId, bytes: Bytes);
    /// Like [`Host::send`], for a few bytes whose buffer the caller reuses.
    fn send_copy(&self, conn: ConnId, bytes: &[u8]) {
        self.send(conn, Bytes::copy_from_slice(bytes));
    }
    /// Like [`Host::send`], for the concatenation of `parts`. A frame may span several parts.
    fn send_parts(&self, conn: ConnId, parts: Vec<Bytes>) {
        parts.into_iter().for_each(|part| self.send(conn, part));
    }
    /// Starts to send the queued bytes now, at the cost of a system call. By default, they leave when the store waits.
    fn submit(&self) {}
    /// Returns the number of queued bytes that the kernel has not accepted yet.
    fn backlog_bytes(&self, conn: ConnId) -> usize;
    /// Takes the number of stores in the cluster, all of which may connect to this one. The default does nothing.
    fn set_cluster_stores(&self, _stores: usize) {}
    /// Returns whether the store has as many client connections as it takes. The default is `false`.
    fn refuses_clients(&self) -> bool {
        false
    }
    /// Stops or resumes the input of a client. A few events may still follow. The default does nothing.
    fn pause_input(&self, _conn: ConnId, _is_paused: bool) {}
    /// Returns the IP address of an inbound connection's remote side, for the log. The default is `None`.
    fn remote_ip(&self, _conn: ConnId) -> Option<std::net::IpAddr> {
        None
    }
    /// Returns what TLS has proved about an inbound connection's remote side, or `None` if the connection has closed.
    fn transport(&self, _conn: ConnId) -> Option<Transport> {
        Some(Transport::Unsecured)
    }
    /// Closes the connection once its queued bytes are sent or cannot be sent. [`NetEvent::Closed`] follows.
    fn close(&self, conn: ConnId);
    /// Makes the current or the next [`HostExt::wait`] return.
    fn wake(&self);
    /// Polls a [`HostExt::wait`]. The host must run its other tasks and poll its sockets before the wait ends.
    fn poll_wait(&self, cx: &mut Context<'_>, wait: &mut Wait) -> Poll<()>;
    /// Moves all pending events into `out`, oldest first.
    fn take_events(&self, out: &mut Vec<NetEvent>);
    /// Returns how long the thread has run between its polls of the sockets. The default is `None`.
    fn stalls(&self) -> Option<Stalls> {
        None
    }
    /// Keeps the work so far out of the recent figures of [`Host::stalls`].
    fn clear_recent_stalls(&self) {}
}

/// The generic methods of every [`Host`], which a trait object cannot have.
pub trait HostExt: Host {
    /// Boxes `task`, and passes it to [`Host::spawn_boxed`].
    fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        self.spawn_boxed(Box::pin(task));
    }

    /// Waits until there are events, [`Host::wake`] is called, or the boot clock reaches `until_boot_ns`. The store may
    /// drop the future before that.
    fn wait(&self, until_boot_ns: u64) -> impl Future<Output = ()> {
        let mut wait = Wait { until_boot_ns, is_first_poll: true, is_over: false };
        std::future::poll_fn(move |cx| {
            if wait.is_over {
                return Poll::Ready(());
            }
            let poll = self.poll_wait(cx, &mut wait);
            wait.is_first_poll = false;
            poll
        })
    }
}

impl<H: Host + ?Sized> HostExt for H {}
