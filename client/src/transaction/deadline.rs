//! Cancels the closure of a transaction at its timeout.
//!
//! A timer costs a call to the driver. Most closures await only their own gets, which end at the timeout by themselves.
//! The timer of the default timeout therefore starts once the closure awaits something else.

use super::Transaction;
use crate::Result;
use crate::request::Mode;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::atomic::Ordering::Relaxed;
use std::task::Poll;

impl<M: Mode> Transaction<M> {
    /// Runs `work` until the timeout. One that `is_explicit` always has a timer.
    pub(super) async fn until_deadline<F: Future>(&self, is_explicit: bool, work: F) -> Result<F::Output> {
        let mut work = pin!(work);
        let without_timer = poll_fn(|cx| {
            self.awaits_get.store(false, Relaxed);
            let poll = work.as_mut().poll(cx);
            let needs_timer = poll.is_pending() && (!self.awaits_get.load(Relaxed) || self.limit.left().is_zero());
            if needs_timer { Poll::Ready(None) } else { poll.map(Some) }
        });
        if !is_explicit && let Some(output) = without_timer.await {
            return Ok(output);
        }
        self.client.within(Some(self.limit.left()), work).await
    }

    /// Awaits the `reply` to a get, which must arrive by the timeout.
    pub(super) async fn await_get<F: Future>(&self, reply: F) -> F::Output {
        let _guard = ClearOnDrop(self);
        let mut reply = pin!(reply);
        poll_fn(|cx| {
            self.awaits_get.store(true, Relaxed);
            reply.as_mut().poll(cx)
        })
        .await
    }
}

/// Clears the flag of a get that has ended or was cancelled, because that get wakes the closure no more.
struct ClearOnDrop<'a, M>(&'a Transaction<M>);

impl<M> Drop for ClearOnDrop<'_, M> {
    fn drop(&mut self) {
        self.0.awaits_get.store(false, Relaxed);
    }
}
