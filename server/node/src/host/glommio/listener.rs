//! Accepts a store's TCP connections on the glommio host.
//!
//! One multishot io_uring accept yields all connections. For each, a task reads the handshake message ([`Hello`]) and
//! passes the socket to the host. A connection that sends no hello within [`HELLO_TIMEOUT`] is closed.

use crate::host::glommio::Inner;
use crate::host::glommio::socket::{SharedFd, read_hello};
use crate::host::listener::HELLO_TIMEOUT;
use io_uring::{opcode, types};
use ringkv_storage::disk::uring::driver::{Completion, OpId, OpOwner};
use ringkv_wire::hello::{HandshakeStatus, Hello};
use rustix::net::Shutdown;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::net::TcpListener;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::rc::Rc;
use std::time::Duration;

/// The pause after an accept error such as `EMFILE`. The connection stays queued, so an immediate retry would spin.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);

/// A listening socket and its pending handshakes.
pub(super) struct Listener {
    host: Rc<Inner>,
    listener: TcpListener,
    accepting: Cell<Option<OpId>>,
    open: Cell<bool>,
    /// Connections that have not sent their hello, oldest first.
    handshakes: RefCell<BTreeMap<u64, SharedFd>>,
    next_id: Cell<u64>,
    failures: Cell<u64>,
}

impl Listener {
    /// Starts accepting. The socket is switched to blocking mode, so that io_uring waits instead of returning `EAGAIN`.
    pub fn open(host: Rc<Inner>, listener: TcpListener) -> io::Result<Rc<Listener>> {
        listener.set_nonblocking(false)?;
        let this = Rc::new(Listener {
            host,
            listener,
            accepting: Cell::new(None),
            open: Cell::new(true),
            handshakes: RefCell::default(),
            next_id: Cell::new(0),
            failures: Cell::new(0),
        });
        this.accept();
        Ok(this)
    }

    /// Stops accepting and closes all pending handshakes.
    pub fn close(&self) {
        self.open.set(false);
        // The shutdown refuses new connections immediately, even if io_uring can no longer cancel the accept.
        let _ = rustix::net::shutdown(&self.listener, Shutdown::Both);
        if let Some(op_id) = self.accepting.take() {
            self.host.reactor.uring.cancel(op_id);
        }
        while self.close_oldest() {}
    }

    fn accept(self: &Rc<Self>) {
        if !self.open.get() || self.accepting.get().is_some() {
            return;
        }
        let fd = types::Fd(self.listener.as_raw_fd());
        let entry = opcode::AcceptMulti::new(fd).flags(libc::SOCK_CLOEXEC).build();
        // SAFETY: the operation keeps the listener, and thus the descriptor, alive.
        let op_id = unsafe { self.host.reactor.uring.push(entry, self.clone(), 0) };
        self.accepting.set(Some(op_id));
    }

    /// Spawns a task that reads the hello of a new connection.
    ///
    /// If `handshakes_max` connections are already waiting for their hello, the oldest is closed first. It is the least
    /// likely to be legitimate, because clients and peers send their hello as soon as they connect.
    fn on_accept(self: &Rc<Self>, socket: OwnedFd) {
        while self.handshakes.borrow().len() >= self.host.limits.handshakes_max.max(1) {
            self.close_oldest();
        }
        let id = self.next_id.get();
        self.next_id.set(id + 1);
        let socket = Rc::new(socket);
        self.handshakes.borrow_mut().insert(id, socket.clone());
        let this = self.clone();
        glommio::spawn_local(async move {
            let hello = this.await_hello(&socket).await;
            this.handshakes.borrow_mut().remove(&id);
            match hello {
                Ok(hello) => this.host.admit(socket, hello),
                Err(e) => tracing::debug!(error = %e, "handshake failed"),
            }
        })
        .detach();
    }

    async fn await_hello(&self, socket: &SharedFd) -> io::Result<Hello> {
        let hello = tokio::select! {
            biased;
            hello = read_hello(&self.host.reactor.uring, socket) => hello?,
            () = glommio::timer::sleep(HELLO_TIMEOUT) => return Err(io::ErrorKind::TimedOut.into()),
        };
        if hello.status != HandshakeStatus::None {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "expected an initial hello, got a reply"));
        }
        Ok(hello)
    }

    fn close_oldest(&self) -> bool {
        let Some((_, socket)) = self.handshakes.borrow_mut().pop_first() else { return false };
        // The handshake task reads EOF and drops the socket.
        let _ = rustix::net::shutdown(&*socket, Shutdown::Both);
        true
    }

    fn on_accept_error(self: &Rc<Self>, error: i32) {
        // Log only when the count is a power of two, so that a connection flood does not flood the log.
        let failures = self.failures.get() + 1;
        self.failures.set(failures);
        if failures.is_power_of_two() {
            let error = io::Error::from_raw_os_error(error);
            tracing::warn!(%error, failures, "cannot accept connections");
        }
        self.close_oldest();
        let this = self.clone();
        glommio::spawn_local(async move {
            glommio::timer::sleep(ACCEPT_BACKOFF).await;
            this.accept();
        })
        .detach();
    }
}

impl OpOwner for Listener {
    fn complete(self: Rc<Self>, _: u32, done: Completion) {
        if done.last {
            self.accepting.set(None);
        }
        if done.result >= 0 {
            // SAFETY: the kernel created the descriptor for this accept, and only this completion carries it.
            let socket = unsafe { OwnedFd::from_raw_fd(done.result) };
            if self.open.get() {
                self.on_accept(socket);
            }
        }
        if !done.last || !self.open.get() {
            return;
        }
        match -done.result {
            // Transient: the remote end disconnected before the accept, or the call was interrupted.
            libc::ECONNABORTED | libc::EINTR | libc::EAGAIN => self.accept(),
            error if error > 0 => self.on_accept_error(error),
            _ => self.accept(),
        }
    }
}
