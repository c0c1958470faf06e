//! A connection on its way from the main thread to a store's core.

use ringkv_core::share::Tenant;
use ringkv_net::Stream;
use ringkv_net::tls::Session;
use ringkv_shard::host::Transport;
use ringkv_wire::hello::{Hello, Role};
use std::io::{self, IoSlice};
use std::net::TcpStream;

/// A connection whose hellos the main thread has handled, with all that a core needs to continue it.
#[derive(Debug)]
pub struct Handover {
    /// The non-blocking socket.
    pub socket: TcpStream,
    /// The TLS state, which may hold bytes that followed the hello.
    pub tls: Option<Box<Session>>,
    /// What TLS has proved about the remote side.
    pub transport: Transport,
    /// The tenant toward whose connections this one counts. The store authenticates the hello again.
    pub tenant: Tenant,
}

impl Handover {
    /// Takes `stream` out of the current runtime.
    ///
    /// # Errors
    /// Fails if the socket cannot be removed from the runtime's epoll instance.
    pub fn new(stream: Stream, transport: Transport) -> io::Result<Handover> {
        let (socket, tls) = stream.into_parts();
        Ok(Handover { socket: socket.into_std()?, tls, transport, tenant: Tenant::CLUSTER })
    }
}

/// Returns the role whose limits apply to a connection: the `claimed` one only for a node or an administrator. A token
/// that claims to be a store fails to authenticate, and is neither.
pub(crate) fn granted_role(claimed: Role, tenant: Tenant) -> Role {
    if tenant.is_administrator() { claimed } else { Role::Client }
}

/// Returns the bytes that reject a connection with `reply`. They are empty if its TLS session has failed.
pub(crate) fn rejection_bytes(tls: Option<Box<Session>>, reply: Hello) -> Vec<u8> {
    match tls {
        Some(mut tls) => tls.encrypt_all(&[IoSlice::new(&reply.encode())]).unwrap_or_default(),
        None => reply.encode().to_vec(),
    }
}
