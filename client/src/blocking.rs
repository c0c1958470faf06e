//! A blocking client for programs that do not use async code.
//!
//! It has the calls and options of [`crate::Client`], with `.wait()` in place of `.await`. Its scans and watches are
//! iterators. Their `next`, the connect, `with_lock` and `hold` have no options, and block without `.wait()`.
//!
//! ```
//! # let cluster = ringkv_testing::TestCluster::start(1)?;
//! # let url = format!("ringkv://{}", cluster.seeds().join(","));
//! let client = ringkv::blocking::connect(url)?; // Such as "ringkv://db1,db2/shop".
//! client.put("user/1", "Ada").if_absent().wait()?;
//! for row in client.scan("user/") {
//!     assert_eq!(row?.value, "Ada");
//! }
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! The client needs no I/O thread. A calling thread does the network I/O while it waits, which avoids two thread
//! wake-ups per call.

mod connection;

use crate::driver::IoSettings;
use crate::driver::call_queue::CallSender;
use crate::fork::PerProcess;
use crate::request::sealed::{Link, Operation};
use crate::request::{Async, Mode, Options, Request, Task};
use crate::scan::Scan;
use crate::watch::{Event, Watch};
use crate::{Builder, Error, IntoBytes, Lock, Result};
use connection::Connection;
use futures_util::future::{BoxFuture, select};
use ringkv_session::{Error as Detail, KeyspaceId, SessionConfig};
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, thread};

/// The longest time for which dropping a [`Lock`] blocks.
const DROP_TIMEOUT: Duration = Duration::from_secs(2);

/// A blocking client for one keyspace. Its methods have the same semantics and errors as those of [`crate::Client`].
///
/// Clones are cheap and share their connections. Concurrent calls from several threads are batched, and one of the
/// waiting threads does the I/O for all of them. No I/O happens between calls, so the client notices a closed
/// connection only during the next call. A [`Watch`] or a snapshot starts an I/O thread, which changes that.
///
/// In a child process after `fork`, the first call opens new connections under a new client ID. The parent is not
/// affected. The child keeps the inherited descriptors open until it exits or calls `exec`.
///
/// A call from a thread of a tokio runtime blocks that thread, and starts an I/O thread for the client. Prefer
/// [`crate::Client`] there.
pub type Client = crate::Client<Blocking>;

/// The mode of a client whose calls are run with `wait`.
#[derive(Clone)]
pub struct Blocking(Arc<Shared>);

struct Shared {
    connection: PerProcess<Connection>,
    /// The settings with which a forked child connects.
    config: SessionConfig,
    io: IoSettings,
}

/// Connects a blocking client to the cluster at `url`, such as `ringkv://db1,db2/shop`.
///
/// # Errors
/// The errors of [`Builder::from_url`] and [`Builder::connect_blocking`].
pub fn connect(url: impl AsRef<str>) -> Result<Client> {
    Builder::from_url(url)?.connect_blocking()
}

impl Builder {
    /// Connects a [blocking client](crate::blocking), which has a tokio runtime of its own.
    ///
    /// # Errors
    /// The errors of [`Builder::connect`].
    pub fn connect_blocking(self) -> Result<Client> {
        let mut config = self.config()?;
        let io = self.io.clone();
        let connection = PerProcess::new();
        let first = connection.get_or_try_init(|| Connection::start(config.clone(), io.clone()))?;
        let (client, map) = first.waiter()?.block_on(self.open(Async(first.calls.clone())))?;
        // A forked child must reach the same cluster, in which its keyspace ID is valid, even if the seeds are gone.
        config.cluster = map.cluster;
        config.seeds.extend(map.nodes.iter().map(|node| node.client_address.as_ref().unwrap_or(&node.address).clone()));
        Ok(Client { mode: Blocking(Arc::new(Shared { connection, config, io })), keyspace: client.keyspace })
    }
}

impl Blocking {
    /// Returns the connection of this process.
    fn connection(&self) -> Result<&Connection> {
        let Shared { connection, config, io } = &*self.0;
        Ok(connection.get_or_try_init(|| Connection::start(config.clone(), io.clone()))?)
    }

    fn block_on<F: Future>(&self, future: F) -> Result<F::Output> {
        Ok(self.connection()?.waiter()?.block_on(future))
    }
}

impl Mode for Blocking {}

impl Link for Blocking {
    fn calls(&self) -> Result<&CallSender> {
        Ok(&self.connection()?.calls)
    }

    fn clean_up(&self, work: BoxFuture<'static, ()>) {
        let timer = Client { mode: self.clone(), keyspace: KeyspaceId::default() };
        let _ = self.block_on(timer.wait_for(work, DROP_TIMEOUT));
    }

    fn keep_driving(&self) -> Result<()> {
        Ok(self.connection()?.start_io_thread()?)
    }
}

impl fmt::Debug for Blocking {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Blocking").finish_non_exhaustive()
    }
}

impl<T, O: Operation> Request<'_, T, O, Blocking> {
    /// Sends the request, and blocks the thread until it has a result.
    pub fn wait(self) -> Result<T> {
        self.client.mode.block_on(self.run())?
    }
}

impl<T, O, E: From<Error>> Task<'_, T, O, Blocking, E> {
    /// Runs the call, and blocks the thread until it has a result.
    pub fn wait(mut self) -> Result<T, E> {
        self.client.mode.clone().block_on(poll_fn(|cx| self.poll_result(cx)))?
    }
}

impl<T> Iterator for Scan<Blocking, T> {
    type Item = Result<T>;

    fn next(&mut self) -> Option<Result<T>> {
        self.client.mode.clone().block_on(poll_fn(|cx| self.poll_row(cx))).unwrap_or_else(|error| Some(Err(error)))
    }
}

/// The iterator waits for each event without a time limit, and ends after the first error that a retry cannot cure.
impl Iterator for Watch<Blocking> {
    type Item = Result<Event>;

    fn next(&mut self) -> Option<Result<Event>> {
        self.client.mode.clone().block_on(poll_fn(|cx| self.poll_event(cx))).unwrap_or_else(|error| Some(Err(error)))
    }
}

impl Client {
    /// Acquires the lock at `key`, and runs `work` while another thread renews it. Releases the lock afterwards.
    ///
    /// # Errors
    /// The errors of [`crate::Client::lock`] and [`Lock::hold`].
    pub fn with_lock<T, E: From<Error>>(
        &self,
        key: impl IntoBytes,
        ttl: Duration,
        work: impl FnOnce(&Lock<Blocking>) -> Result<T, E>,
    ) -> Result<T, E> {
        self.lock(key, ttl).wait()?.hold(work)
    }
}

impl Lock<Blocking> {
    /// Runs `work` while another thread renews the lock, and then releases the lock. Nothing can cancel `work`, so it
    /// should stop once [`Lock::remaining`] is zero.
    ///
    /// # Errors
    /// The error of `work`, or else [`LockLost`](crate::ErrorKind::LockLost) with an unknown outcome if the lock may
    /// have ended before `work`.
    pub fn hold<T, E: From<Error>>(self, work: impl FnOnce(&Self) -> Result<T, E>) -> Result<T, E> {
        let mode = self.client.mode.clone();
        let output = thread::scope(|scope| {
            // Dropping the sender stops the renewals, also if `work` panics. `finish` reports a lock that they lost.
            let (_is_working, has_ended) = tokio::sync::oneshot::channel::<()>();
            let renew = || _ = mode.block_on(select(pin!(self.keep_alive().run(Options::default())), has_ended));
            let started = thread::Builder::new().name("ringkv-lock".into()).spawn_scoped(scope, renew);
            started
                .map_err(|e| Error::from(Detail::Runtime(format!("cannot start a thread: {e}; raise `ulimit -u`"))))?;
            work(&self)
        })?;
        mode.block_on(self.finish())??;
        Ok(output)
    }
}
