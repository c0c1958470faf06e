//! The descriptor of a socket, as io_uring operations need it.

use io_uring::types;
use std::io;
use std::net::TcpStream;
use std::os::fd::{AsRawFd, OwnedFd};
use std::rc::Rc;

/// A socket, shared with its operations in flight.
pub(super) type SharedFd = Rc<OwnedFd>;

pub(super) fn fd(socket: &OwnedFd) -> types::Fd {
    types::Fd(socket.as_raw_fd())
}

/// Takes over a socket from the main thread. It becomes blocking, so that io_uring waits instead of returning `EAGAIN`.
pub(super) fn adopt(socket: TcpStream) -> io::Result<SharedFd> {
    socket.set_nonblocking(false)?;
    Ok(Rc::new(OwnedFd::from(socket)))
}
