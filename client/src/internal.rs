//! The internal API for the project's own tools: the cluster map, raw commands, and the details of errors.
//! Any release may change this module.

#[cfg(feature = "blocking")]
pub mod binding;
mod endpoint;

pub use crate::transaction::turn::TurnGuard;
pub use endpoint::Endpoint;
pub use ringkv_net::has_credential;
pub use ringkv_session::Error as Detail;
pub use ringkv_session::snapshot::{PinLevel, PinSpec, PinnedShard, SnapshotFailure, SnapshotHandle};

use crate::client::{batch, results};
use crate::error::Repr;
use crate::eventual::{Eventual, Handle};
use crate::request::{Atomic, Commit, Mode, Options, Plain, Request, Task};
use crate::scan::Scan;
use crate::snapshot::Snapshot;
use crate::{BatchError, Client, Error, IntoBytes, KeyRange, ReadLevel, Result};
use futures_util::future::join_all;
use ringkv_net::admin::AdminError;
use ringkv_session::transaction::{Run, Verdict};
use ringkv_session::{Command, EventualCall, EventualOp, Failure, MultiGetResults, Object, Status, StoreId};
use ringkv_wire::command;
use ringkv_wire::ids::{KeyspaceId, ShardId};
use ringkv_wire::msg::client::StatusRequest;
use ringkv_wire::msg::query::{Query, QueryKind};
use ringkv_wire::msg::watch::PollRequest;
use ringkv_wire::ring::topology::{ClusterMap, ReplicaRole};
use ringkv_wire::transaction::Transaction;
use std::sync::Arc;
use std::time::Duration;

/// The details of an [`Error`].
pub trait ErrorExt {
    /// Returns the session's error, if that is the cause.
    fn detail(&self) -> Option<&Detail>;

    /// Returns the error of an admin command, if that is the cause.
    fn admin(&self) -> Option<&AdminError>;

    /// Returns the shard, the address and the last cause, if the error has them.
    fn failure(&self) -> Option<&Failure> {
        self.detail()?.failure()
    }

    /// Returns the status with which a store last refused the call.
    fn status(&self) -> Option<Status> {
        self.detail()?.status()
    }
}

impl ErrorExt for Error {
    fn detail(&self) -> Option<&Detail> {
        if let Repr::Call(detail, _) = self.root() { Some(detail) } else { None }
    }

    fn admin(&self) -> Option<&AdminError> {
        if let Repr::Admin(error) = self.root() { Some(error) } else { None }
    }
}

/// A successful result has no details.
impl<T> ErrorExt for Result<T> {
    fn detail(&self) -> Option<&Detail> {
        self.as_ref().err()?.detail()
    }

    fn admin(&self) -> Option<&AdminError> {
        self.as_ref().err()?.admin()
    }
}

/// Returns the result of each key of a batch, whether or not any has failed.
pub fn per_key<T>(batch: Result<Vec<T>, BatchError<T>>) -> Vec<Result<T>> {
    batch.map_or_else(BatchError::into_results, |all| all.into_iter().map(Ok).collect())
}

/// Like [`Client::get_many`], but leaves the values in the buffers of their replies. The call ends with the value that
/// takes the total above `max_bytes`. The keys without a result then fail with [`Detail::ResultLimit`].
pub fn get_in_place(
    client: &Client,
    keys: impl IntoIterator<Item: AsRef<[u8]>>,
    level: Option<ReadLevel>,
    max_bytes: Option<u32>,
) -> impl Future<Output = MultiGetResults> {
    batch::get_packed(
        &client.mode.0,
        client.keyspace,
        batch::pack(keys.into_iter()),
        Options { level, ..Options::default() },
        max_bytes,
    )
}

/// Like [`get_in_place`], for a caller that needs only versions and TTLs. Each value may be empty.
pub fn get_without_values(
    client: &Client,
    keys: impl IntoIterator<Item: AsRef<[u8]>>,
    max_bytes: u32,
) -> impl Future<Output = MultiGetResults> {
    let options = Options { omits_values: true, ..Options::default() };
    batch::get_packed(&client.mode.0, client.keyspace, batch::pack(keys.into_iter()), options, Some(max_bytes))
}

/// Returns whether the reads of `run` held at one instant. See [`Run::validation`] for `conflicts`.
///
/// # Errors
/// The errors of [`Client::get`].
pub async fn validate_reads(client: &Client, run: &Run, conflicts: u32) -> Result<bool> {
    let ending = run.validation(conflicts);
    let replies = join_all(ending.calls().into_iter().map(|call| client.mode.0.submit(call))).await;
    Ok(ending.judge(replies.into_iter().map(results::completion).collect::<Result<_>>()?)? != Verdict::Conflict)
}

/// Runs `commands` as one transaction, and returns the results of their steps. Gets need only the right to read.
///
/// # Errors
/// The errors of [`Client::atomic`].
pub async fn commit_commands(
    client: &Client,
    commands: Vec<(KeyspaceId, command::Command)>,
) -> Result<Vec<command::StepResult>> {
    let command = Command::Transaction(Box::new(Transaction { commands, ranges: Vec::new() }));
    Ok(results::atomic(client.submit(command, Options::default()).await?)?.results)
}

/// Starts a scan of the client's keyspace, whatever its mode and its data type are.
pub async fn scan_any_mode(client: &Client, range: KeyRange) -> Result<Scan> {
    let is_eventual = client.map().await?.keyspaces.iter().any(|it| it.id == client.keyspace && it.eventual.is_some());
    Ok(if is_eventual { Scan::eventual(&Handle::new(client.clone()), range) } else { client.scan(range) })
}

/// Reads one page of one replica of the eventual keyspace `keyspace`.
pub async fn read_replica_page(
    client: &Client,
    keyspace: ringkv_session::KeyspaceId,
    read: ringkv_session::PageRead,
    timeout: Duration,
) -> Result<Box<ringkv_session::EventualReply>> {
    let call = EventualCall::new(keyspace, Default::default(), EventualOp::Scan(Box::new(read)));
    let call = EventualCall { quorum: Some(1), ..call };
    results::eventual(client.submit(Command::Eventual(Box::new(call)), Options::within(timeout)).await?, false)
}

/// Polls the change log of `keyspace` at the leader of `shard`. Returns an encoded
/// [`PollReply`](ringkv_wire::msg::watch::PollReply), or nothing if the shard has split.
pub async fn poll_change_log(
    client: &Client,
    shard: ShardId,
    keyspace: KeyspaceId,
    request: &PollRequest,
    timeout: Duration,
) -> Result<bytes::Bytes> {
    let mut payload = Vec::new();
    request.encode(&mut payload);
    let query = Query { shard, keyspace, kind: QueryKind::Watch, payload: payload.into() };
    let options = Options { level: Some(ReadLevel::Linearizable), ..Options::within(timeout) };
    Ok(results::query(client.submit(Command::Query(query), options).await?)?.payload)
}

/// Reads the steady clock of `store`, in ms since the Unix epoch. Every token may do so.
pub async fn store_clock_ms(client: &Client, store: StoreId, timeout: Duration) -> Option<i64> {
    let command = Command::Status { store, request: StatusRequest::Clock };
    results::status(client.submit(command, Options::within(timeout)).await.ok()?).ok()?.parse().ok()
}

/// Ends a write when `lock` may expire, as far as is known now. The stores refuse the write if it arrives later.
pub fn while_held<'a, T, O>(request: Request<'a, T, O>, lock: &crate::Lock) -> Request<'a, T, O> {
    // The clock is read first, so that a pause of the process can only shorten the time.
    let now_ns = crate::driver::clock::now().boot_ns;
    request.expire_at(now_ns.saturating_add(lock.remaining().as_nanos() as u64))
}

/// One replica's object for a key. See [`ClientExt::inspect`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicaObject {
    /// The store of the replica.
    pub store: StoreId,
    /// The replica's part in a move.
    pub role: ReplicaRole,
    /// The object, which may be a tombstone; `None` if the replica has none; or the reason that it did not tell.
    pub object: Result<Option<Object>, Error>,
}

/// The calls of a [`Client`] that take or return types of the protocol.
pub trait ClientExt<M> {
    /// Returns the cached cluster map, without contacting the cluster.
    fn map(&self) -> Task<'static, Arc<ClusterMap>, Plain, M>;

    /// Asks a store for its cluster map, and returns the newer of that map and the cached one.
    fn refresh_map(&self) -> Task<'static, Arc<ClusterMap>, Plain, M>;

    /// Fetches the status report of `store`, as JSON text.
    fn store_status(&self, store: StoreId) -> Task<'static, String, Plain, M>;

    /// Like [`Client::snapshot`], for the shards and the level of `spec`. A failure has a [`Detail::Snapshot`].
    fn pin(&self, spec: PinSpec) -> Task<'static, Snapshot<M>, Plain, M>;

    /// Reads and renews a snapshot that any client has taken. Dropping the result does not release it. Only a read
    /// tells whether the snapshot still exists.
    fn open_snapshot(&self, handle: SnapshotHandle) -> Task<'static, Snapshot<M>, Plain, M>;

    /// Like [`Client::atomic`], with the conditions and steps of `command`.
    fn command(&self, command: command::Command) -> Request<'_, Commit, Atomic, M>;

    /// Returns each replica's object for `key` in the eventual keyspace `keyspace`, in the order of the cluster map.
    /// It merges and repairs nothing. A replica that does not answer has an error of its own.
    fn inspect(&self, keyspace: &str, key: impl IntoBytes) -> Task<'static, Vec<ReplicaObject>, Plain, M>;
}

/// The calls of a [`Snapshot`] that a backup needs. A *unit* is a pinned shard, or an ancestor of pinned shards.
pub trait SnapshotExt<M> {
    /// Returns the description for [`ClientExt::open_snapshot`].
    fn handle(&self) -> &SnapshotHandle;

    /// Lets the pins stay for their lease after the last clone is dropped.
    fn keep_on_drop(&self);

    /// Scans `keyspace` within the hash range of `unit`, in key order and in pages of 4 MiB.
    fn scan_unit(&self, keyspace: KeyspaceId, unit: ShardId, range: KeyRange) -> Scan<M>;

    /// Like [`Snapshot::release`], for the hash range of `unit`.
    fn release_unit(&self, unit: ShardId) -> Task<'static, (), Plain, M>;
}

impl<M: Mode> ClientExt<M> for Client<M> {
    fn pin(&self, spec: PinSpec) -> Task<'static, Snapshot<M>, Plain, M> {
        self.task(|client, options, _| Snapshot::take(client, spec, options))
    }

    fn open_snapshot(&self, handle: SnapshotHandle) -> Task<'static, Snapshot<M>, Plain, M> {
        self.task(|client, options, _| async move {
            handle.check_cluster(&*client.map().run(options).await?)?;
            Snapshot::open(client, handle, false)
        })
    }

    fn map(&self) -> Task<'static, Arc<ClusterMap>, Plain, M> {
        self.task(|client, options, _| async move { results::map(client.submit(Command::Map, options).await?) })
    }

    fn refresh_map(&self) -> Task<'static, Arc<ClusterMap>, Plain, M> {
        let command = Command::RefreshMap { min_epoch: 0 };
        self.task(|client, options, _| async move { results::map(client.submit(command, options).await?) })
    }

    fn store_status(&self, store: StoreId) -> Task<'static, String, Plain, M> {
        let command = Command::Status { store, request: StatusRequest::Report };
        self.task(|client, options, _| async move { results::status(client.submit(command, options).await?) })
    }

    fn command(&self, command: command::Command) -> Request<'_, Commit, Atomic, M> {
        Request::new(self, Atomic::new(command), results::atomic)
    }

    fn inspect(&self, keyspace: &str, key: impl IntoBytes) -> Task<'static, Vec<ReplicaObject>, Plain, M> {
        let name = keyspace.to_owned();
        let key = key.into_bytes();
        self.task(|client, options, _| async move {
            // A cached map could list replicas that have moved. If no store answers, each replica's error tells why.
            let attempt = Duration::from_millis(client.mode.calls()?.config().attempt_timeout_ms);
            let _ = client.refresh_map().run(Options::within(attempt)).await;
            let client = client.find(&name, client.time_limit(options)?, |info| info.eventual.is_some()).await?;
            let map = client.map().run(options).await?;
            let replicas = map.shard_of(client.keyspace, &key).map_or(&[][..], |shard| &shard.replicas);
            let asked = join_all(replicas.iter().map(|replica| {
                let call = EventualCall::new(client.keyspace, key.clone(), EventualOp::Inspect(replica.store));
                Request::new(&client, Eventual::new(Box::new(call)), results::object)
                    .timeout_or_default(options.timeout)
                    .run()
            }));
            let objects = asked.await.into_iter().zip(replicas).map(|(object, replica)| match object.detail() {
                Some(all @ (Detail::EventualKeySize { .. } | Detail::KeyspaceDropped { .. })) => {
                    Err(all.clone().into())
                }
                _ => Ok(ReplicaObject { store: replica.store, role: replica.role, object }),
            });
            objects.collect()
        })
    }
}
