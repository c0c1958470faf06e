//! One-shot socket operations as io_uring futures.
//!
//! Each operation owns its descriptor and buffers until the kernel completes it. Dropping the future cancels it.

#![expect(unsafe_code, reason = "an io_uring operation lends its arguments to the kernel")]

use io_uring::squeue::Entry;
use io_uring::{opcode, types};
use ringkv_storage::disk::uring::driver::{CancelOnDrop, Uring};
use std::io;
use std::net::TcpStream;
use std::os::fd::{AsRawFd, OwnedFd};
use std::rc::Rc;

/// Size of the buffer for discarded input during a lingering close.
const LINGER_BYTES: usize = 16 << 10;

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

/// Sends all of `bytes`.
pub(super) async fn write_all(uring: &Uring, socket: &SharedFd, mut bytes: Box<[u8]>) -> io::Result<()> {
    let mut offset = 0;
    while offset < bytes.len() {
        let build_entry = |socket: types::Fd, rest: &mut [u8]| {
            opcode::Send::new(socket, rest.as_ptr(), rest.len() as u32).flags(libc::MSG_NOSIGNAL).build()
        };
        let (sent, buffer) = transfer(uring, socket, bytes, offset, build_entry).await;
        bytes = buffer;
        offset += sent?;
    }
    Ok(())
}

/// Lingering close: shuts down the write half, then discards input until EOF or an error.
pub(super) async fn linger(uring: &Uring, socket: &SharedFd) {
    if rustix::net::shutdown(&**socket, rustix::net::Shutdown::Write).is_err() {
        return;
    }
    let mut rest = vec![0; LINGER_BYTES].into_boxed_slice();
    loop {
        let (got, buffer) = transfer(uring, socket, rest, 0, receive).await;
        rest = buffer;
        if got.is_err() {
            return;
        }
    }
}

fn receive(socket: types::Fd, into: &mut [u8]) -> Entry {
    opcode::Recv::new(socket, into.as_mut_ptr(), into.len() as u32).build()
}

/// Runs one send or receive on `bytes[offset..]`, and returns the byte count and the buffer.
///
/// EOF is reported as `UnexpectedEof`. `Ok(0)` means that the operation was interrupted and should be retried.
async fn transfer(
    uring: &Uring,
    socket: &SharedFd,
    bytes: Box<[u8]>,
    offset: usize,
    build_entry: impl FnOnce(types::Fd, &mut [u8]) -> Entry,
) -> (io::Result<usize>, Box<[u8]>) {
    // SAFETY: every caller's entry refers only to the descriptor and the boxed bytes, which the operation owns.
    let op: CancelOnDrop<_> = unsafe {
        uring
            .op((socket.clone(), bytes), |(socket, bytes)| build_entry(fd(socket), &mut bytes[offset..]))
            .cancel_on_drop(uring)
    };
    let done = op.await;
    let result = match done.result {
        0 => Err(io::ErrorKind::UnexpectedEof.into()),
        n if n > 0 => Ok(n as usize),
        e if matches!(-e, libc::EINTR | libc::EAGAIN) => Ok(0),
        e => Err(io::Error::from_raw_os_error(-e)),
    };
    (result, done.resources.1)
}
