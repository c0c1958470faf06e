//! Lets a glommio task wait for the eventfd that signals io_uring completions.

#![expect(unsafe_code, reason = "glommio takes the descriptor in raw form")]

use futures_io::AsyncRead;
use glommio::net::TcpStream;
use glommio::timer::Timer;
use std::os::fd::{FromRawFd, IntoRawFd, OwnedFd};
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

/// The polling interval while the process is out of file descriptors.
const FALLBACK_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Wakes a task when an eventfd becomes readable.
///
/// glommio polls descriptors only through its socket types, so the eventfd is wrapped in a `TcpStream`, which starts
/// polling on creation. When the poll fires, the stream calls `recv`, which fails on an eventfd. That error is the
/// readiness signal. Each stream works once, so the next wait wraps a new duplicate of the descriptor.
pub(super) struct EventFdWaiter {
    eventfd: OwnedFd,
    stream: Option<TcpStream>,
    fallback_timer: Option<Timer>,
}

impl EventFdWaiter {
    pub fn new(eventfd: OwnedFd) -> EventFdWaiter {
        EventFdWaiter { eventfd, stream: None, fallback_timer: None }
    }

    /// Returns `Ready` if the eventfd has been readable since the last `Ready`.
    ///
    /// If the descriptor cannot be duplicated, returns `Ready` after 1 ms, so that the caller polls io_uring itself.
    pub fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.stream.is_none() {
            let Ok(duplicate) = self.eventfd.try_clone() else { return self.poll_fallback(cx) };
            // SAFETY: the stream takes sole ownership of the new duplicate. Socket calls fail harmlessly on an eventfd.
            self.stream = Some(unsafe { TcpStream::from_raw_fd(duplicate.into_raw_fd()) });
        }
        let Some(stream) = &mut self.stream else { return Poll::Ready(()) };
        let mut byte = [0];
        match Pin::new(stream).poll_read(cx, &mut byte) {
            Poll::Pending => Poll::Pending,
            Poll::Ready(_) => {
                self.stream = None;
                Poll::Ready(())
            }
        }
    }

    fn poll_fallback(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let timer = self.fallback_timer.get_or_insert_with(|| Timer::new(FALLBACK_POLL_INTERVAL));
        let elapsed = Pin::new(timer).poll(cx).map(drop);
        if elapsed.is_ready() {
            self.fallback_timer = None;
        }
        elapsed
    }
}
