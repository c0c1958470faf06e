//! Cross-thread wake-ups through the core's io_uring instance, using the self-pipe technique.
//!
//! glommio has its own cross-thread wake-up, but it does not interrupt a core that is parked in the raw instance.

#![expect(unsafe_code, reason = "an io_uring read lends its buffer to the kernel")]

use io_uring::{opcode, types};
use ringkv_storage::disk::uring::driver::Uring;
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixStream;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};

/// Maximum number of wake-ups that one read consumes.
const WAKEUPS_PER_READ: usize = 64;

/// A socket pair: the waker writes a byte to one end, and io_uring reads the other.
pub(super) struct RemoteWaker {
    sender: Arc<WakeSender>,
    receiver: Rc<UnixStream>,
}

struct WakeSender(UnixStream);

impl Wake for WakeSender {
    fn wake(self: Arc<Self>) {
        // The write fails only if the socket buffer is full, and then a wake-up is already pending.
        let _ = (&self.0).write(&[1]);
    }
}

impl RemoteWaker {
    pub fn new() -> io::Result<RemoteWaker> {
        let (sender, receiver) = UnixStream::pair()?;
        sender.set_nonblocking(true)?;
        Ok(RemoteWaker { sender: Arc::new(WakeSender(sender)), receiver: Rc::new(receiver) })
    }

    /// Runs `future` with a waker that other threads may use.
    pub async fn run<F: Future>(&self, uring: &Uring, future: F) -> F::Output {
        let waker = Waker::from(self.sender.clone());
        let mut future = pin!(future);
        loop {
            if let Poll::Ready(output) = future.as_mut().poll(&mut Context::from_waker(&waker)) {
                return output;
            }
            let keep = (self.receiver.clone(), Box::new([0u8; WAKEUPS_PER_READ]));
            // SAFETY: the operation owns the socket and the buffer, which is on the heap and does not move.
            let read = unsafe {
                uring.op(keep, |(socket, buffer)| {
                    opcode::Read::new(types::Fd(socket.as_raw_fd()), buffer.as_mut_ptr(), WAKEUPS_PER_READ as u32)
                        .build()
                })
            };
            // Poll the future again regardless of the read's result.
            read.await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ringkv_storage::disk::uring::driver::UringOptions;
    use ringkv_testbed::or_skip;
    use std::time::{Duration, Instant};

    #[test]
    fn remote_wakeup_arrives_through_io_uring() {
        let Some(uring) = or_skip("io_uring", Uring::new(UringOptions::default())) else { return };
        let remote_waker = RemoteWaker::new().expect("cannot create a socket pair");
        let (sender, mut receiver) = tokio::sync::mpsc::channel(1000);
        let other = std::thread::spawn(move || (0..1000).for_each(|n| sender.try_send(n).unwrap()));
        let start = Instant::now();
        for n in 0..1000 {
            let mut next = pin!(remote_waker.run(&uring, receiver.recv()));
            let received = loop {
                if let Poll::Ready(received) = next.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
                    break received;
                }
                uring.poll().expect("cannot poll io_uring");
                assert!(start.elapsed() < Duration::from_secs(30), "no wake-up for message {n}");
            };
            assert_eq!(received, Some(n));
        }
        other.join().expect("the sender thread panicked");
    }
}
