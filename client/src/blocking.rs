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

use crate::client::builder::lazy::FirstMap;
use crate::driver::IoSettings;
use crate::driver::call_queue::CallSender;
use crate::fork::PerProcess;
use crate::request::sealed::{Link, Operation};
use crate::request::{Async, Mode, Options, Request, Task};
use crate::scan::Scan;
use crate::typed::{Json, TypedWatch};
use crate::watch::{Event, Watch};
use crate::{Builder, Error, IntoBytes, Lock, Result};
use connection::Connection;
use futures_util::future::{BoxFuture, select};
use ringkv_session::{Error as Detail, KeyspaceId, SessionConfig};
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;
use std::time::{Duration, Instant};
use std::{fmt, thread};

/// The longest time for which dropping a [`Lock`] blocks.
const DROP_TIMEOUT: Duration = Duration::from_secs(2);

/// A blocking client for one keyspace. Its methods have the same semantics and errors as those of [`crate::Client`].
///
/// Clones are cheap and share their connections. Concurrent calls from several threads are batched, and one of the
/// waiting threads does the I/O for all of them. No I/O happens between calls, so the client notices a closed
/// connection only during the next call. A [`Watch`], a snapshot or the cleanup after a failed call starts an I/O
/// thread, which changes that.
///
/// In a child process after `fork`, the first call opens new connections under a new client ID. The parent is not
/// affected. The child keeps the inherited descriptors open until it exits or calls `exec`.
///
/// A call from a thread of a tokio runtime blocks that thread, and starts an I/O thread for the client. Prefer
/// [`crate::Client`] there.
pub type Client = crate::Client<Blocking>;

/// The [typed handle](crate::Typed) of a blocking client.
pub type Typed<T, C = Json> = crate::Typed<T, C, Client>;

/// The mode of a client whose calls are run with `wait`.
#[derive(Clone)]
pub struct Blocking(Arc<Shared>);

struct Shared {
    connection: PerProcess<Connection>,
    /// The settings with which a forked child connects.
    config: SessionConfig,
    io: IoSettings,
    first_map: FirstMap,
    is_closed: AtomicBool,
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
        let mode = Blocking::new(&self)?;
        mode.block_on(mode.open(&self))?
    }

    /// Like [`Builder::connect_lazy`], for a blocking client. It connects during its first call.
    ///
    /// # Errors
    /// [`InvalidInput`](crate::ErrorKind::InvalidInput) for missing or malformed seeds.
    pub fn connect_lazy_blocking(self) -> Result<Client> {
        let mode = Blocking::new(&self)?;
        Ok(self.open_lazy(mode.clone(), mode.0.first_map.clone()))
    }
}

impl Blocking {
    fn new(builder: &Builder) -> Result<Blocking> {
        let config = builder.config()?;
        let io = builder.io.clone();
        Ok(Blocking(Arc::new(Shared {
            connection: PerProcess::new(),
            config,
            io,
            first_map: FirstMap::default(),
            is_closed: AtomicBool::new(false),
        })))
    }

    /// Waits for the first map, and returns the client for the keyspace of `builder`.
    pub(crate) async fn open(&self, builder: &Builder) -> Result<Client> {
        let (client, map) = builder.open(Async(self.calls()?.clone())).await?;
        self.0.first_map.get_or_init(|| map);
        Ok(Client { mode: self.clone(), keyspace: client.keyspace, lazy: None })
    }

    /// Returns the connection of this process.
    fn connection(&self) -> Result<&Connection> {
        let start = || {
            let mut config = self.0.config.clone();
            // A forked child must reach the cluster in which its keyspace ID is valid, even if the seeds are gone.
            if let Some(map) = self.0.first_map.get() {
                let nodes = map.nodes.iter().map(|node| node.address_for_clients());
                config.seeds.extend(nodes.cloned());
                config.cluster = map.cluster;
            }
            let connection = Connection::start(config, self.0.io.clone())?;
            if self.0.is_closed.load(Ordering::Relaxed) {
                connection.calls.close();
            }
            crate::ok(connection)
        };
        self.0.connection.get_or_try_init(start)
    }

    fn block_on<F: Future>(&self, future: F) -> Result<F::Output> {
        Ok(self.connection()?.waiter()?.block_on(future))
    }

    pub(crate) fn block_for<F: Future>(&self, future: F, limit: Duration) -> Result<Poll<F::Output>> {
        Ok(self.connection()?.waiter()?.block_until(future, Some(Instant::now() + limit)))
    }
}

impl Mode for Blocking {}

impl Link for Blocking {
    fn calls(&self) -> Result<&CallSender> {
        Ok(&self.connection()?.calls)
    }

    fn release_dropped(&self, release: BoxFuture<'static, ()>) {
        let timer = Client { mode: self.clone(), keyspace: KeyspaceId::default(), lazy: None };
        let _ = self.block_on(timer.wait_for(release, DROP_TIMEOUT));
    }

    fn on_closed(&self) {
        self.0.is_closed.store(true, Ordering::Relaxed);
        self.connection().into_iter().for_each(Connection::stop_io_thread);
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

impl<T, O: Operation, F> Request<'_, T, O, Blocking, F> {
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

impl<T: Send> Iterator for TypedWatch<T, Blocking> {
    type Item = Result<Event<T>>;

    fn next(&mut self) -> Option<Self::Item> {
        let mode = self.raw.client.mode.clone();
        mode.block_on(poll_fn(|cx| self.poll_event(cx))).unwrap_or_else(|error| Some(Err(error)))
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
