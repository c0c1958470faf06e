//! The client handle.

mod admin;
pub(crate) mod attempts;
pub(crate) mod batch;
pub(crate) mod builder;
pub(crate) mod results;
mod slices;
pub(crate) mod ttl;
pub mod typed;
pub(crate) mod update;
pub(crate) mod update_queues;
pub(crate) mod value;

use crate::driver::call_queue::Reply;
use crate::request::{Async, Mode, Options, Plain, Task};
use crate::{Builder, Error, ErrorKind, Result};
use futures_util::future::join_all;
use ringkv_session::{Command, Error as Detail, KeyspaceId, SessionStats};
use ringkv_wire::ring::topology::{ClusterMap, KeyspaceInfo};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// A client for one keyspace of a ringkv cluster. Create one with [`connect`](crate::connect) or [`Client::builder`].
///
/// Each call returns a [`Request`](crate::request::Request) or a [`Task`], whose methods set its options.
///
/// Clones are cheap. They share their connections, and their concurrent calls are batched together. The connections
/// close when the last clone is dropped.
///
/// See the [crate documentation](crate) for retries, timeouts and limits.
#[derive(Clone, Debug)]
pub struct Client<M = Async> {
    pub(crate) mode: M,
    /// Invalid in a lazy client. The client of a [`Client::task`] is never lazy.
    pub(crate) keyspace: KeyspaceId,
    pub(crate) lazy: Option<Arc<builder::lazy::LazyKeyspace>>,
}

/// The queues in which the calls of a client and its clones wait before they are submitted.
#[derive(Default)]
pub(crate) struct Admission {
    update_queues: update_queues::UpdateQueues,
    windows: slices::Windows,
}

impl Client {
    /// Returns a [`Builder`] with the default settings. Set [`Builder::seeds`], then call [`Builder::connect`].
    pub fn builder() -> Builder {
        Builder::default()
    }
}

impl<M: Mode> Client<M> {
    /// Returns a client for the keyspace `name` that shares this client's connections.
    ///
    /// The call contacts the cluster only if the cached map lacks the name. The new client stays bound to the keyspace
    /// that it found. Once that keyspace is dropped, its calls fail with [`ErrorKind::NoKeyspace`], even if another
    /// keyspace takes the name. Call this method again to use the new keyspace.
    ///
    /// ```
    /// # ringkv_testing::with_client(async |client| {
    /// # client.create_keyspace("users").await?;
    /// let users = client.keyspace("users").await?;
    /// users.put("42", "Ada").await?;
    /// assert_eq!(client.get("42").await?, None, "each keyspace has its own keys");
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// [`ErrorKind::NoKeyspace`] if the cluster has no keyspace with this name, and [`ErrorKind::Timeout`] if no store
    /// replies. A [lazy](Builder::connect_lazy) client leaves both to the calls of the new client.
    pub fn keyspace(&self, name: &str) -> Task<'static, Client<M>, Plain, M> {
        self.open_keyspace(name, None)
    }

    /// Returns a client for the keyspace `name`, if that `fits`.
    pub(crate) async fn find(
        &self,
        name: &str,
        limit: TimeLimit,
        fits: impl Fn(&KeyspaceInfo) -> bool,
    ) -> Result<Self> {
        let mut map = self.map_within(Command::Map, limit).await?;
        // The name may also belong to a new keyspace of another type by now.
        if !map.keyspace(name).is_some_and(&fits) {
            map = self.map_within(Command::RefreshMap { min_epoch: 0 }, limit).await?;
        }
        match map.keyspace(name) {
            Some(info) if fits(info) => Ok(Client { keyspace: info.id, lazy: None, ..self.clone() }),
            Some(info) => Err(Detail::wrong_mode(info).into()),
            None => Err(Detail::NoKeyspace(ringkv_net::redact(name.into())).into()),
        }
    }

    /// Returns the statistics of this client and all of its clones, over all keyspaces. Does not contact the cluster.
    ///
    /// [`SessionStats::calls`] has calls by kind, errors by outcome and latency histograms. It omits the calls that
    /// exceed the size limit, and admin commands.
    ///
    /// ```
    /// # ringkv_testing::with_client(async |client| {
    /// let stats = client.stats().await?;
    /// println!("{} retries, {} redirects", stats.retries, stats.redirects);
    /// assert_eq!(stats.unknown, 0, "no write has had an unknown outcome");
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// [`ErrorKind::Closed`] if the client is closed.
    pub fn stats(&self) -> Task<'static, SessionStats, Plain, M> {
        self.cluster_task(|client, options, _| async move {
            let mut total = SessionStats::default();
            for reply in client.submit_to_all(Command::Stats, options).await? {
                total.merge(&results::stats(reply)?);
            }
            Ok(total)
        })
    }

    /// Closes this client, its clones and all handles made from them: refuses new operations, waits for the reads and
    /// writes in flight, and closes the connections. Closing a closed client succeeds.
    ///
    /// Watches, scans and other calls with operations still to send end with [`ErrorKind::Closed`]. Release or drop
    /// locks first, or they stay until their TTL ends.
    ///
    /// ```
    /// # ringkv_testing::with_client(async |client| {
    /// client.close().await?;
    /// assert_eq!(client.get("key").await.unwrap_err().kind(), ringkv::ErrorKind::Closed);
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// [`ErrorKind::Timeout`] if operations are still in flight at the timeout. The client closes when they end.
    pub fn close(&self) -> Task<'static, (), Plain, M> {
        self.cluster_task(|client, options, _| async move {
            client.mode.calls()?.close();
            // A driver interrupts its sleep when it exits.
            let options = Options::within(client.time_limit(options)?.left().max(Duration::from_millis(1)));
            let is_running = |reply| results::map(reply).is_err_and(|error| error.kind() == ErrorKind::Timeout);
            match client.submit_to_all(Command::Sleep, options).await?.into_iter().any(is_running) {
                false => {
                    client.mode.on_closed();
                    Ok(())
                }
                true => Err(Error::new(ErrorKind::Timeout, "calls are still in flight; call `close` again to wait")),
            }
        })
    }

    /// Fails unless `other` belongs to the same cluster. A lazy client needs [`Client::look_up`] first.
    fn check_cluster(&self, other: &Client<impl Mode>) -> Result<()> {
        if self.mode.calls()?.has_cluster_of(other.mode.calls()?)? {
            return Ok(());
        }
        Err(Error::invalid("the handle or lock belongs to another cluster (not applied); take it from this client"))
    }

    /// Returns the keyspace of `other` for a call of this client, or `None` if it needs [`Client::accept`].
    pub(crate) fn accepted_id(&self, other: &Client<impl Mode>) -> Option<KeyspaceId> {
        let keyspace = other.keyspace_id()?;
        self.check_cluster(other).ok()?;
        self.mode.calls().ok()?.knows_keyspace_of(other.mode.calls().ok()?, keyspace).then_some(keyspace)
    }

    /// Looks up `other`, checks its cluster, and refreshes this client's map if that is older than its keyspace.
    /// Subtracts the wait from the timeout of `options`.
    pub(crate) async fn accept(&self, other: &Client, options: &mut Options) -> Result<()> {
        let other = other.look_up(options).await?;
        self.check_cluster(&other)?;
        if self.accepted_id(&other).is_some() {
            return Ok(());
        }
        let limit = self.time_limit(*options)?;
        let mut map = self.map_within(Command::Map, limit).await?;
        while other.keyspace >= map.next_keyspace {
            map = self.map_within(Command::RefreshMap { min_epoch: map.epoch.saturating_add(1) }, limit).await?;
        }
        options.timeout = options.timeout.map(|_| limit.left());
        Ok(())
    }

    /// Runs a command that is no read on each driver.
    async fn submit_to_all(&self, command: Command, options: Options) -> Result<Vec<Reply>> {
        let drivers = self.mode.calls()?.drivers();
        let replies = join_all(drivers.into_iter().map(|driver| driver.submit(options.call(command.clone()))));
        Ok(replies.await)
    }

    /// Runs a command that returns the map.
    pub(crate) async fn map_within(&self, command: Command, limit: TimeLimit) -> Result<Arc<ClusterMap>> {
        results::map(self.submit(command, Options::within(limit.left())).await?)
    }

    /// Starts the timeout of `options`, or else the client's call timeout.
    pub(crate) fn time_limit(&self, options: Options) -> Result<TimeLimit> {
        let default = Duration::from_millis(self.mode.calls()?.config().call_timeout_ms);
        Ok(TimeLimit::start(options.timeout.unwrap_or(default)))
    }

    /// Returns whether the call or the builder has set the timeout. The default one grows with the size of the work.
    pub(crate) fn has_explicit_timeout(&self, options: Options) -> Result<bool> {
        Ok(options.timeout.is_some() || self.mode.calls()?.config().call_timeout_ms_per_mib == 0)
    }

    pub(crate) async fn submit(&self, command: Command, options: Options) -> Result<Reply> {
        Ok(self.mode.calls()?.submit(options.call(command)).await)
    }
}

/// The timeout of a method that makes several calls.
#[derive(Clone, Copy)]
pub(crate) struct TimeLimit {
    start: Instant,
    timeout: Duration,
}

impl TimeLimit {
    pub fn start(timeout: Duration) -> TimeLimit {
        TimeLimit { start: Instant::now(), timeout }
    }

    pub fn left(self) -> Duration {
        self.timeout.saturating_sub(self.start.elapsed())
    }
}
