//! The I/O backends: implementations of [`Host`] on [`epoll`] and on [`glommio`] (io_uring).
//!
//! The backend is selected at boot. [`start`] matches on [`HostKind`] once per core, and all code below it is generic
//! over [`Host`], so there is no dynamic dispatch. The other modules here are shared by both backends.

pub mod core_thread;
pub mod dial;
pub mod epoll;
pub mod glommio;
pub mod handover;
pub mod listener;
pub mod mailbox;
mod outbox;
mod socket;

use crate::host::core_thread::{CoreConfig, StoreExit, StoreFactory};
use std::io;
use std::thread::JoinHandle;
use std::time::Duration;
use tokio::sync::Semaphore;

#[cfg(doc)]
use ringkv_shard::host::Host;

/// How long a host's shutdown waits for queued bytes to be sent.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a closing connection may take to send its backlog.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long to wait for the remote end to close after the local end has. Dropping a socket with unread bytes sends a
/// TCP reset, which can make the remote end discard the last bytes that were sent to it.
const LINGER_TIMEOUT: Duration = Duration::from_secs(1);
/// Permits for rejected connections to linger, for the whole node. A rejected connection without a permit is closed at
/// once, so that a flood of clients cannot take the descriptors of tables, peers and administration.
static LINGER_PERMITS: Semaphore = Semaphore::const_new(4);

/// The available I/O backends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HostKind {
    /// Sockets use epoll, and file I/O runs on helper threads.
    Epoll,
    /// Each core has one glommio executor, and one io_uring instance for its sockets and files.
    Glommio,
}

impl std::fmt::Display for HostKind {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            HostKind::Epoll => "epoll",
            HostKind::Glommio => "glommio",
        })
    }
}

/// Starts a core thread on the backend `kind`. The thread exits when all its stores have, and reports each to `ended`.
///
/// # Errors
/// Fails if the thread, its runtime or its disk cannot be set up.
pub fn start<T: StoreFactory>(
    kind: HostKind,
    core: CoreConfig,
    factory: T,
    ended: tokio::sync::mpsc::UnboundedSender<StoreExit>,
) -> io::Result<JoinHandle<()>> {
    match kind {
        HostKind::Epoll => epoll::start(core, factory, ended),
        HostKind::Glommio => glommio::start(core, factory, ended),
    }
}
