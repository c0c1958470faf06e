//! Calls that a session accepts, and their results.

pub(crate) mod arena;
mod deadlines;
pub(crate) mod eventual;
pub(crate) mod get;
pub(crate) mod keys;
pub(crate) mod multi_get;
pub(crate) mod queued_key;
pub(crate) mod table;

use crate::call::eventual::{EventualCall, EventualReply};
use crate::call::keys::Keys;
use crate::call::multi_get::MultiGetResults;
use crate::error::Error;
use crate::stats::SessionStats;
use bytes::Bytes;
use ringkv_wire::command::{self, StepResult};
use ringkv_wire::ids::{KeyspaceId, ShardId, StoreId};
use ringkv_wire::msg::client::ReadLevel;
use ringkv_wire::msg::client::StatusHeader;
use ringkv_wire::msg::query::Query;
use ringkv_wire::ring::topology::ClusterMap;
use ringkv_wire::transaction::Transaction;
use ringkv_wire::value::Value;
use std::sync::Arc;
use std::time::Duration;

/// Approximate bookkeeping memory per key, in bytes. It counts toward the memory limits of calls.
pub const KEY_OVERHEAD_BYTES: usize = 128;
/// A call, a write or a value above this size is *large*. Large ones have their own memory limit and windows.
pub(crate) const SMALL_BYTES_MAX: usize = 16 << 10;
/// The most bytes that a driver lets one call hold, counting keys, values and [`KEY_OVERHEAD_BYTES`].
pub const CALL_BYTES_MAX: usize = 1 << 30;

/// Identifies a call within its session. IDs are not reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct CallId(pub u64);

impl CallId {
    /// Returns a small index that the driver can use to keep per-call state in a vector.
    ///
    /// No other call has the same index until this call is cancelled or its completion has been handed to the driver.
    pub fn slot(self) -> usize {
        self.0 as u32 as usize
    }
}

/// A command and its per-call options.
#[derive(Clone, Debug)]
pub struct Call {
    /// The operation to perform.
    pub command: Command,
    /// Timeout in milliseconds, including retries. `None` selects [`crate::SessionConfig::call_timeout_ms`].
    pub timeout_ms: Option<u64>,
    /// Consistency level of a read. `None` selects [`crate::SessionConfig::read_level`].
    pub level: Option<ReadLevel>,
    /// Ends a [`Command::GetMany`] once its values exceed this size. The other keys get [`Error::ResultLimit`].
    pub max_result_bytes: Option<u32>,
    /// Whether a strong read needs only the versions and TTLs of its keys. Each value may then be empty.
    pub omits_values: bool,
    /// TTL in milliseconds for each put that sets none itself. It also applies to an increment or an append whose key
    /// has no TTL yet.
    pub ttl_ms: Option<u64>,
    /// The boot time, in ns, at which the call ends at the latest. Unlike a timeout, it also binds the stores: they
    /// refuse a write that arrives later. Eventual writes that share a request get the latest deadline among them.
    pub expiry_ns: Option<std::num::NonZeroU64>,
    /// Whether the session may refuse the call under overload.
    pub admission: Admission,
}

/// The treatment of a call under overload. An operation of several calls is refused only at its start, so that the
/// stores' work on its earlier calls is not wasted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Admission {
    /// The call is refused if too many of its kind wait for its store.
    #[default]
    Checked,
    /// The call begins a transaction, an update or a lock. It is refused if too many calls of such operations wait.
    First,
    /// The call gets the map for a scan. It is refused if many scans have just been.
    Ahead,
    /// The call reads a further shard for the first page of a scan, and is refused if the first such call was.
    Beside,
    /// The call continues an operation. It counts toward the limit, and is refused only just before its timeout.
    Later,
    /// The call waits for its whole timeout, as a part of a bulk call or the renewal of a lock should.
    Exempt,
}

/// An operation that a session can perform.
#[derive(Clone, Debug)]
pub enum Command {
    /// Reads one key.
    Get {
        /// The keyspace to read from.
        keyspace: KeyspaceId,
        /// The key, 1 to 65,535 bytes.
        key: Bytes,
    },
    /// Reads several keys. Each key has its own result.
    GetMany {
        /// The keyspace to read from.
        keyspace: KeyspaceId,
        /// The keys. Their number is not limited.
        keys: Keys,
    },
    /// Sets one key.
    Put {
        /// The keyspace to write to.
        keyspace: KeyspaceId,
        /// The key, 1 to 65,535 bytes.
        key: Bytes,
        /// The value, at most 16 MiB.
        value: Bytes,
    },
    /// Sets several keys, not atomically. Each pair has its own result. If a key appears twice, either value may win.
    PutMany {
        /// The keyspace to write to.
        keyspace: KeyspaceId,
        /// The key-value pairs, with the same size limits as [`Command::Put`].
        pairs: Vec<(Bytes, Bytes)>,
    },
    /// Deletes one key. Succeeds even if the key is absent.
    Delete {
        /// The keyspace to delete from.
        keyspace: KeyspaceId,
        /// The key, 1 to 65,535 bytes.
        key: Bytes,
    },
    /// Checks conditions and runs steps, atomically and at most once. Keys with different routing keys, or more than
    /// 1,024 conditions and steps, make it a transaction.
    Atomic {
        /// The keyspace of all keys.
        keyspace: KeyspaceId,
        /// The conditions and steps.
        command: command::Command,
    },
    /// Like [`Command::Atomic`], on the strong keyspaces of one pool, and with conditions on ranges.
    Transaction(Box<Transaction>),
    /// Reads, inspects or updates one key of an eventual keyspace. All commands above need a strong keyspace.
    Eventual(Box<EventualCall>),
    /// Sends a scan page or a watch poll to one shard. A watch poll always goes to the leader.
    Query(Query),
    /// Sends a query about a pin to given stores, whatever the map says about its shard. It completes like a query.
    StoreQuery(Box<StoreQuery>),
    /// Returns the cached cluster map, waiting for the first map if necessary.
    Map,
    /// Asks a store for a newer map, and returns the cached map after the reply. Stores are asked at most every 50 ms.
    RefreshMap {
        /// The session keeps asking until its map has at least this epoch. With 0, any reply is enough.
        min_epoch: u64,
    },
    /// Does nothing until its timeout, and then completes as [`Completion::Map`] with [`Error::Deadline`]. It is the
    /// timer of a caller that backs off.
    Sleep,
    /// Returns the session's counters.
    Stats,
    /// Fetches a store's status report as JSON text.
    Status {
        /// The store to query.
        store: StoreId,
        /// The part of the report.
        request: ringkv_wire::msg::client::StatusRequest,
    },
}

/// The arguments of a [`Command::StoreQuery`].
#[derive(Clone, Debug)]
pub struct StoreQuery {
    /// The query.
    pub query: Query,
    /// The stores to try in turn, until one serves the query.
    pub stores: Vec<StoreId>,
}

impl Call {
    /// Creates a call with the session's default timeout and read level.
    pub fn new(command: Command) -> Call {
        Call {
            command,
            timeout_ms: None,
            level: None,
            max_result_bytes: None,
            omits_values: false,
            ttl_ms: None,
            expiry_ns: None,
            admission: Admission::Checked,
        }
    }
}

impl Command {
    /// Returns the number of keys that the command reads or writes.
    #[inline]
    pub fn key_count(&self) -> usize {
        match self {
            Command::Get { .. } | Command::Put { .. } | Command::Delete { .. } | Command::Eventual(_) => 1,
            Command::GetMany { keys, .. } => keys.len(),
            Command::PutMany { pairs, .. } => pairs.len(),
            Command::Atomic { command, .. } => command.keys().count(),
            Command::Transaction(transaction) => transaction.keys().count(),
            Command::Sleep
            | Command::Query(_)
            | Command::StoreQuery(_)
            | Command::Map
            | Command::RefreshMap { .. }
            | Command::Stats
            | Command::Status { .. } => 0,
        }
    }
}

/// The store that served a read, and the age that the result may have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadSource {
    /// The store that served the read.
    #[doc(hidden)]
    pub store: StoreId,
    /// The shard that served the read.
    #[doc(hidden)]
    pub shard: ShardId,
    /// The applied index of the shard that the result reflects.
    #[doc(hidden)]
    pub index: u64,
    /// The result reflects every write that was acknowledged this long before the call began.
    ///
    /// It is zero for a linearizable read, and at most the bound for a bounded read. It is `None` if the replica cannot
    /// tell, which happens only at [`ReadLevel::Any`].
    pub staleness: Option<Duration>,
}

/// The acknowledgment of an applied write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WriteAck {
    /// The key's new version. A later write to the key has a higher one.
    pub version: u64,
}

/// The result of an atomic command that did not abort.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Commit {
    /// The new version of all keys that the command has written. It is 0 for a transaction that writes to a shard other
    /// than its coordinator, because that shard applies the writes after the reply.
    pub version: u64,
    /// One result per step, in order.
    pub results: Vec<StepResult>,
}

/// The reply to a [`Command::Query`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QueryReply {
    /// The status, and the applied index that the payload reflects.
    pub header: StatusHeader,
    /// The result. It is empty if the shard has split.
    pub payload: Bytes,
    /// The time at which the session received the reply, boot ns. The caller may take it much later.
    pub received_ns: u64,
}

/// The result of a call. The variant corresponds to the call's [`Command`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Completion {
    /// Result of [`Command::Get`]: the value, or `None` if the key is absent. A small value is in an
    /// [`Arena`](crate::Arena), and any other in the buffer of its reply.
    Get(Result<Option<Value>, Error>),
    /// Results of [`Command::GetMany`]: one per key, in input order.
    GetMany(MultiGetResults),
    /// Result of [`Command::Put`] or [`Command::Delete`].
    Write(Result<WriteAck, Error>),
    /// Results of [`Command::PutMany`]: one per pair, in input order.
    WriteMany(Vec<Result<WriteAck, Error>>),
    /// Result of [`Command::Atomic`] or [`Command::Transaction`].
    Atomic(Result<Commit, Error>),
    /// Result of [`Command::Eventual`]. An update that fewer than W nodes have stored is not an error here.
    Eventual(Result<Box<EventualReply>, Error>),
    /// Result of [`Command::Query`]. The reply has the status `Ok`.
    Query(Result<Box<QueryReply>, Error>),
    /// Result of [`Command::Map`] or [`Command::RefreshMap`].
    Map(Result<Arc<ClusterMap>, Error>),
    /// Result of [`Command::Stats`].
    Stats(Result<Box<SessionStats>, Error>),
    /// Result of [`Command::Status`].
    Status(Result<String, Error>),
}
