//! The values that the client's methods return. An application rarely names these types.
//!
//! A [`Request`] is one operation of the cluster, and a [`Task`] may consist of several. Both have their options as
//! methods, and do nothing until they are awaited. With a [blocking](crate::blocking) client, `wait` runs them. An
//! option that is set after the first poll has no effect.

mod atomic;
mod lookup;
mod single;
mod task;

pub use crate::bytes::IntoPair;
pub use atomic::{Atomic, Commit};
pub use ringkv_session::ReadSource;
pub(crate) use single::guarded;
pub use single::{Delete, Get, Put};
pub(crate) use task::Options;
pub use task::{Batch, Create, DeleteRange, Plain, Read, Rows, Subscribe, Task, Write};

use crate::driver::call_queue::{CallSender, CallSlot, Interrupted, NewCall, Reason, Reply};
use crate::typed::Raw;
use crate::{Bytes, Client, Error, Result};
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use ringkv_session::{Admission, Call, GetCall, KeyspaceId};
use std::marker::PhantomData;
use std::num::{NonZeroU32, NonZeroU64};
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;
use std::{fmt, mem};

/// The way in which a client's calls are run: [`Async`] or [`Blocking`](crate::blocking::Blocking).
pub trait Mode: sealed::Link + Clone + fmt::Debug + Send + Sync + Unpin + 'static {}

pub(crate) mod sealed {
    use super::*;

    /// A client's access to its driver.
    pub trait Link {
        /// Returns the queue to the driver.
        fn calls(&self) -> Result<&CallSender>;

        /// Runs `work` in the background, so that it delays no call.
        fn clean_up(&self, mut work: BoxFuture<'static, ()>) {
            // The first poll submits the call, so that a `close` right afterwards waits for it.
            if let Ok(calls) = self.calls()
                && (&mut work).now_or_never().is_none()
            {
                calls.spawn(work);
                let _else_next_call_drives = self.keep_driving();
            }
        }

        /// Runs the release of a lock that the application has dropped.
        fn release_dropped(&self, release: BoxFuture<'static, ()>) {
            self.clean_up(release);
        }

        /// Runs after a successful `close`. The blocking mode then stops its I/O thread.
        fn on_closed(&self) {}

        /// Makes the driver run between calls too.
        fn keep_driving(&self) -> Result<()> {
            Ok(())
        }
    }

    /// The arguments and options of a [`Request`].
    pub trait Operation: Sized + Unpin {
        /// Returns the call for the session, without a timeout.
        fn into_call(self, keyspace: KeyspaceId) -> Call;

        /// Returns the clients of the further keyspaces that the operation names.
        #[inline]
        fn others(&self) -> &[Client] {
            &[]
        }

        /// Returns the compact form of the same call if it is a single get, and otherwise the operation itself.
        #[inline]
        fn into_get(self, _: KeyspaceId) -> Result<GetCall, Self> {
            Err(self)
        }
    }
}

/// The mode of a client whose calls are awaited.
#[derive(Clone, Debug)]
pub struct Async(pub(crate) CallSender);

impl Mode for Async {}

impl sealed::Link for Async {
    #[inline]
    fn calls(&self) -> Result<&CallSender> {
        Ok(&self.0)
    }
}

/// One operation `O` with the result `T` and the value format `F`. Set its options, and then await it.
///
/// It borrows its client and is not boxed, so that thousands of pending requests fit in the CPU caches.
#[must_use = "a request does nothing without `.await`, or `.wait()` on a blocking client"]
pub struct Request<'a, T, O, M = Async, F = Raw> {
    pub(crate) client: &'a Client<M>,
    state: State<'a, O>,
    finish: fn(Reply) -> Result<T>,
    format: PhantomData<fn() -> F>,
}

enum State<'a, O> {
    New(O, Limit),
    LookingUp(Box<lookup::Lookup<O>>),
    Invalid(Error),
    Submitted(CallSlot<'a>),
    Done,
}

/// The end of a request.
enum Limit {
    Timeout(Option<Duration>),
    /// See [`ringkv_session::Call::expiry_ns`].
    ExpiryNs(u64),
    /// A timeout in ms, for a request that is a part of a task.
    Part(Option<NonZeroU32>, Admission),
}

impl<T, O, M> Request<'_, T, O, M> {
    pub(crate) fn expire_at(mut self, boot_ns: u64) -> Self {
        if let State::New(_, limit) = &mut self.state {
            *limit = Limit::ExpiryNs(boot_ns);
        }
        self
    }
}

impl<'a, T, O: sealed::Operation, M: Mode> Request<'a, T, O, M> {
    #[inline]
    pub(crate) fn new(client: &'a Client<M>, operation: O, finish: fn(Reply) -> Result<T>) -> Self {
        Request { client, state: State::New(operation, Limit::Timeout(None)), finish, format: PhantomData }
    }
}

impl<'a, T, O: sealed::Operation, M: Mode, F> Request<'a, T, O, M, F> {
    /// Returns the request that `build` makes of an encoded value. If the encoding has failed, so does the request.
    pub(crate) fn with_value(encoded: Result<Bytes>, build: impl FnOnce(Bytes) -> Self) -> Self {
        match encoded {
            Ok(value) => build(value),
            Err(error) => build(Bytes::new()).refuse(error),
        }
    }

    pub(crate) fn with_format<G>(self) -> Request<'a, T, O, M, G> {
        Request { client: self.client, state: self.state, finish: self.finish, format: PhantomData }
    }

    /// Sets the timeout, including retries. The default is [`Builder::call_timeout`](crate::Builder::call_timeout).
    pub fn timeout(self, timeout: Duration) -> Self {
        self.timeout_or_default(Some(timeout))
    }

    pub(crate) fn timeout_or_default(mut self, timeout: Option<Duration>) -> Self {
        if let State::New(_, slot) = &mut self.state {
            *slot = Limit::Timeout(timeout);
        }
        self
    }

    /// Runs the request as a part of a task, with the timeout and the admission of `options`.
    pub(crate) fn run_with(mut self, options: Options) -> impl Future<Output = Result<T>> {
        if let State::New(_, limit) = &mut self.state {
            let timeout_ms =
                options.timeout.and_then(|timeout| NonZeroU32::new(to_ms(timeout).clamp(1, u32::MAX.into()) as u32));
            *limit = match options.admission {
                Admission::Checked => Limit::Timeout(options.timeout),
                admission => Limit::Part(timeout_ms, admission),
            };
        }
        self.run()
    }

    pub(crate) fn edit(mut self, edit: impl FnOnce(&mut O)) -> Self {
        if let State::New(operation, _) = &mut self.state {
            edit(operation);
        }
        self
    }

    /// Makes a request that has not been submitted fail with `error`.
    pub(crate) fn refuse(self, error: Error) -> Self {
        if matches!(self.state, State::New(..)) { Request { state: State::Invalid(error), ..self } } else { self }
    }

    pub(crate) fn finish_with<U>(self, finish: fn(Reply) -> Result<U>) -> Request<'a, U, O, M, F> {
        Request { client: self.client, state: self.state, finish, format: PhantomData }
    }

    /// Returns the request as a future, in either mode.
    pub(crate) fn run(mut self) -> impl Future<Output = Result<T>> {
        std::future::poll_fn(move |cx| self.poll_result(cx))
    }

    #[inline]
    fn start(&mut self, call: impl NewCall, cx: &mut Context<'_>) -> Poll<Result<T>> {
        let mut slot = self.client.mode.calls()?.slot(&call);
        let refusal = slot.start(call, cx);
        self.state = State::Submitted(slot);
        refusal.map(|interrupted| (self.finish)(Err(interrupted)))
    }

    #[inline]
    fn poll_result(&mut self, cx: &mut Context<'_>) -> Poll<Result<T>> {
        if let State::Submitted(slot) = &mut self.state {
            return slot.poll(cx).map(self.finish);
        }
        if self.needs_lookup() {
            std::task::ready!(self.poll_lookup(cx));
        }
        let keyspace = self.client.keyspace_id().unwrap_or_default();
        match mem::replace(&mut self.state, State::Done) {
            State::New(operation, Limit::Timeout(timeout)) => {
                let timeout_ms = timeout.map(to_ms);
                match operation.into_get(keyspace) {
                    Ok(get) => self.start(GetCall { timeout_ms, ..get }, cx),
                    Err(other) => self.start(Call { timeout_ms, ..other.into_call(keyspace) }, cx),
                }
            }
            State::New(operation, Limit::ExpiryNs(boot_ns)) => {
                let expiry_ns = NonZeroU64::new(boot_ns);
                self.start(Call { expiry_ns, ..operation.into_call(keyspace) }, cx)
            }
            State::New(operation, Limit::Part(timeout_ms, admission)) => {
                let timeout_ms = timeout_ms.map(|ms| ms.get().into());
                self.start(Call { timeout_ms, admission, ..operation.into_call(keyspace) }, cx)
            }
            State::Invalid(error) => Poll::Ready(Err(error)),
            _ => Poll::Ready((self.finish)(Err(Interrupted { reason: Reason::Closed, maybe_sent: false }))),
        }
    }
}

impl<T, O: sealed::Operation, F> Future for Request<'_, T, O, Async, F> {
    type Output = Result<T>;

    #[inline]
    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Result<T>> {
        self.get_mut().poll_result(cx)
    }
}

impl<T, O, M, F> fmt::Debug for Request<'_, T, O, M, F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Request").finish_non_exhaustive()
    }
}

pub(crate) fn to_ms(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}
