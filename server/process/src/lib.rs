//! The parts of a process that the ringkv programs share: [`arguments`], the [`log`], [`signals`], the streams,
//! the [`http`] handler and the facts about the [`machine`] and the [`build`].
//!
//! A write to a standard stream blocks for as long as its reader wants, and `println!` panics on a closed pipe. A
//! server therefore writes only through the [`log`] and [`stream::print_detached`]. A command-line tool may block, and
//! uses [`errln!`] in place of `eprintln!`.

pub mod arguments;
pub mod build;
pub mod http;
pub mod journal;
pub mod log;
pub mod machine;
pub mod signals;
pub mod stream;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::io;
use std::net::{SocketAddr, TcpListener};

/// Binds a non-blocking listener to `address`, with the longest accept queue that `net.core.somaxconn` allows.
///
/// After a restart, all clients connect at once. Each that finds the usual queue of 128 full waits for at least 1 s.
///
/// # Errors
/// Those of the operating system.
pub fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    let listener = TcpListener::bind(address)?;
    rustix::net::listen(&listener, i32::MAX)?;
    listener.set_nonblocking(true)?;
    Ok(listener)
}

/// Like [`listen`], for the current tokio runtime.
///
/// # Errors
/// Those of the operating system.
pub fn listen_async(address: SocketAddr) -> io::Result<tokio::net::TcpListener> {
    tokio::net::TcpListener::from_std(listen(address)?)
}

/// Raises the soft limit on open files to the hard limit, and returns the resulting soft limit.
///
/// Only a program may call this, at its start. The usual soft limit of 1,024 protects programs that use `select`.
pub fn raise_open_files_limit() -> u64 {
    let limit = getrlimit(Resource::Nofile);
    if limit.current != limit.maximum
        && let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit })
    {
        tracing::warn!("cannot raise the limit on open files: {error}; raise `ulimit -n` before starting the program");
    }
    getrlimit(Resource::Nofile).current.unwrap_or(u64::from(u32::MAX))
}
