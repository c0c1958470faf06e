//! The calls of a blocking client as futures, for bindings to other languages.
//!
//! A binding needs the blocking client's behavior after a fork, but must also handle signals, or poll from a foreign
//! event loop. The futures make progress during [`block_for`], and at all times after [`keep_driving`].

use crate::blocking::{Blocking, Client};
use crate::request::sealed::{Link, Operation};
use crate::request::{Plain, Request, Task};
use crate::transaction::Transaction;
use crate::watch::{Event, Watch};
use crate::{Builder, Lock, Result};
use futures_util::future::BoxFuture;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

/// A call that can run as a future.
pub trait Begin {
    /// The result of the call.
    type Output;

    /// Returns the call as a future. `None` keeps its default timeout.
    fn begin(self, timeout: Option<Duration>) -> impl Future<Output = Self::Output> + Send;
}

impl<T, O: Operation + Send> Begin for Request<'_, T, O, Blocking> {
    type Output = Result<T>;

    fn begin(self, timeout: Option<Duration>) -> impl Future<Output = Result<T>> + Send {
        self.timeout_or_default(timeout).run()
    }
}

impl<T, O: Send, E> Begin for Task<'_, T, O, Blocking, E> {
    type Output = Result<T, E>;

    fn begin(mut self, timeout: Option<Duration>) -> impl Future<Output = Result<T, E>> + Send {
        if let Some(timeout) = timeout {
            self = self.timeout(timeout);
        }
        poll_fn(move |cx| self.poll_result(cx))
    }
}

/// Connects like [`Builder::connect_blocking`], on the connections of a `lazy` client of the same `builder`.
pub async fn connect(builder: Builder, lazy: Client) -> Result<Client> {
    lazy.mode.open(&builder).await
}

/// Does the I/O of `client` until `call` is ready, or for at most `limit`.
pub fn block_for<F: Future + Unpin>(client: &Client, call: &mut F, limit: Duration) -> Result<Poll<F::Output>> {
    client.mode.block_for(call, limit)
}

/// Starts a thread that does the I/O of `client` in this process, unless there is one.
pub fn keep_driving(client: &Client) -> Result<()> {
    client.mode.keep_driving()
}

/// Returns the output of `future`, or `None` if it has none within `timeout`.
pub async fn wait_for<F: Future>(client: &Client, future: F, timeout: Duration) -> Result<Option<F::Output>> {
    client.wait_for(future, timeout).await
}

/// Polls for the next item of the iterator `watch`.
pub fn poll_event(watch: &mut Watch<Blocking>, cx: &mut Context<'_>) -> Poll<Option<Result<Event>>> {
    watch.poll_event(cx)
}

/// Like [`crate::Client::transact`], with the calls of a blocking client.
pub fn transact(
    client: &Client,
    work: impl FnMut(Transaction<Blocking>) -> BoxFuture<'static, Result<()>> + Send + 'static,
) -> Task<'static, (), Plain, Blocking> {
    client.transaction_task(work)
}

/// A lock that the I/O thread renews, for work that is no closure. Dropping it releases it in the background.
pub struct HeldLock {
    /// The lock.
    pub lock: Arc<Lock<Blocking>>,
    renewals: BoxFuture<'static, Result<()>>,
}

impl HeldLock {
    /// Starts the renewals of `lock`.
    pub fn new(mut lock: Lock<Blocking>) -> Result<HeldLock> {
        lock.is_with_caller = false;
        let lock = Arc::new(lock);
        let renewed = lock.clone();
        let renew = async move { renewed.keep_alive().begin(None).await.map(|never| match never {}) };
        lock.client.mode.keep_driving()?;
        let renewals = Box::pin(lock.client.mode.calls()?.run_in_background(renew));
        Ok(HeldLock { lock, renewals })
    }

    /// Releases the lock after its work, with the errors of [`Lock::hold`].
    pub async fn finish(self) -> Result<()> {
        drop(self.renewals);
        self.lock.release_after_work().await
    }
}
