//! What other threads have to say, heard through the core's own ring. The executor has an ear for it too, but a core with nothing to do
//! sleeps in its ring, and asks the executor now and then.

use io_uring::{opcode, types};
use ringkv_storage::disk::uring::driver::Uring;
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixStream;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};

/// Most calls that are heard at once.
const WAKEUPS_PER_READ: usize = 64;

/// A waker that writes to a socket, and the other end of it.
pub(super) struct RemoteWaker {
    sender: Arc<WakeSender>,
    receiver: Rc<UnixStream>,
}

struct WakeSender(UnixStream);

impl Wake for WakeSender {
    fn wake(self: Arc<Self>) {
        // It is refused only while thousands of calls are unheard.
        let _ = (&self.0).write(&[1]);
    }
}

impl RemoteWaker {
    pub fn new() -> io::Result<RemoteWaker> {
        let (rope, heard) = UnixStream::pair()?;
        rope.set_nonblocking(true)?;
        Ok(RemoteWaker { sender: Arc::new(WakeSender(rope)), receiver: Rc::new(heard) })
    }

    /// Runs a future that other threads wake.
    pub async fn run<F: Future>(&self, uring: &Uring, future: F) -> F::Output {
        let waker = Waker::from(self.sender.clone());
        let mut future = pin!(future);
        loop {
            if let Poll::Ready(output) = future.as_mut().poll(&mut Context::from_waker(&waker)) {
                return output;
            }
            let keep = (self.receiver.clone(), Box::new([0u8; WAKEUPS_PER_READ]));
            // SAFETY: the operation owns the socket and the bytes that it is read into, which lie on the heap.
            let read = unsafe {
                uring.op(keep, |(heard, buffer)| {
                    opcode::Read::new(types::Fd(heard.as_raw_fd()), buffer.as_mut_ptr(), WAKEUPS_PER_READ as u32)
                        .build()
                })
            };
            // However it ends, the future is asked again.
            read.await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::mailbox::Mailbox;
    use ringkv_storage::disk::fault::testing::skipped;
    use ringkv_storage::disk::uring::driver::UringOptions;
    use std::time::{Duration, Instant};

    #[test]
    fn remote_wakeup_arrives_through_io_uring() {
        let uring = match Uring::new(UringOptions::default()) {
            Ok(uring) => uring,
            Err(error) => return skipped("the bell", error),
        };
        let (remote_waker, mailbox) = (RemoteWaker::new().expect("a pair of sockets"), Mailbox::default());
        let sender = mailbox.clone();
        let other = std::thread::spawn(move || (0..1000).for_each(|n| sender.post(n)));
        let start = Instant::now();
        for n in 0..1000 {
            let mut next = pin!(remote_waker.run(&uring, mailbox.next()));
            let received = loop {
                if let Poll::Ready(received) = next.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
                    break received;
                }
                uring.poll().expect("the ring works");
                assert!(start.elapsed() < Duration::from_secs(30), "nobody rang for {n}");
            };
            assert_eq!(received, n);
        }
        other.join().expect("it only posts");
    }
}
