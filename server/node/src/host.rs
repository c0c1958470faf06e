//! The hosts: what runs a core's stores on this machine. The one place that knows which hosts there are.
//!
//! A host is chosen at boot and then is a type: [`start`] matches on [`HostKind`] once per core, everything behind it is
//! generic over [`Host`].

pub mod core_thread;
pub mod epoll;
pub mod glommio;
pub mod listener;
pub mod mailbox;
mod outbox;
mod socket;

use crate::host::core_thread::{CoreConfig, StoreExit, StoreFactory};
use std::io;
use std::thread::JoinHandle;

#[cfg(doc)]
use ringkv_shard::host::Host;

/// The hosts there are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HostKind {
    /// epoll and a helper thread for the disk.
    Epoll,
    /// One glommio executor per core and one io_uring ring in it.
    Glommio,
}

impl std::fmt::Display for HostKind {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            HostKind::Epoll => "plain",
            HostKind::Glommio => "glommio",
        })
    }
}

/// Starts a core's thread on the chosen host. It ends when all its stores have.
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
