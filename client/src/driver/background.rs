//! Futures that go on while their caller does not poll them.
//!
//! An application may stop polling a future, or leak it. If that future held a permit or a place in a queue, all other
//! callers would wait for it. A plain task would not do either: it neither starts at the first poll nor ends at the
//! drop, and it cannot time out while its runtime is blocked. The caller and a task therefore poll the same future.

use crate::driver::call_queue::CallSender;
use crate::driver::lock;
use crate::fork::ProcessLocal;
use crate::{Outcome, Result};
use futures_util::future::{MaybeDone, maybe_done};
use futures_util::task::AtomicWaker;
use ringkv_session::Error as Detail;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Wake, Waker};

#[derive(Default)]
struct Wakers {
    caller: AtomicWaker,
    task: AtomicWaker,
}

impl Wake for Wakers {
    fn wake(self: Arc<Self>) {
        self.task.wake();
        self.caller.wake();
    }
}

struct Shared<F: Future> {
    /// The future or its output. It is `Gone` once the caller has returned or was dropped.
    state: Mutex<MaybeDone<Pin<Box<F>>>>,
    wakers: Arc<Wakers>,
}

impl<F: Future> Shared<F> {
    fn advance(&self) -> Poll<()> {
        match &mut *lock(&self.state) {
            MaybeDone::Gone => Poll::Ready(()),
            state => Pin::new(state).poll(&mut Context::from_waker(&Waker::from(self.wakers.clone()))),
        }
    }

    async fn run_task(self: Arc<Self>) {
        poll_fn(|cx| {
            self.wakers.task.register(cx.waker());
            self.advance()
        })
        .await;
        self.wakers.caller.wake();
    }
}

/// The caller's handle. Dropping it drops the future, and ends the task.
struct Caller<F: Future>(Arc<Shared<F>>);

impl<F: Future> Caller<F> {
    fn poll_output(&self, cx: &Context<'_>) -> Poll<F::Output> {
        self.0.wakers.caller.register(cx.waker());
        std::task::ready!(self.0.advance());
        Pin::new(&mut *lock(&self.0.state)).take_output().map_or(Poll::Pending, Poll::Ready)
    }
}

impl<F: Future> Drop for Caller<F> {
    fn drop(&mut self) {
        *lock(&self.0.state) = MaybeDone::Gone;
        self.0.wakers.task.wake();
    }
}

impl CallSender {
    /// Starts `future`, which must not run the application's code. It goes on until the returned future is dropped.
    pub(crate) fn run_in_background<T, F>(&self, future: F) -> impl Future<Output = Result<T>> + Send + use<T, F>
    where
        T: Send + 'static,
        F: Future<Output = Result<T>> + Send + 'static,
    {
        let shared = Arc::new(Shared { state: Mutex::new(maybe_done(Box::pin(future))), wakers: Arc::default() });
        if shared.advance().is_pending() {
            self.spawn(shared.clone().run_task());
        }
        let caller = ProcessLocal::new(Caller(shared));
        poll_fn(move |cx| match caller.get() {
            Some(caller) => caller.poll_output(cx),
            None => Poll::Ready(Err(Detail::Forked { outcome: Outcome::Unknown }.into())),
        })
    }
}
