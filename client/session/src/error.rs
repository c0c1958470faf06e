//! Client errors. Every error has an outcome (applied, not applied or unknown) and a recommended action.

use crate::call::CALL_BYTES_MAX;
use crate::scan::ScanError;
use crate::snapshot::SnapshotFailure;
use ringkv_wire::access::Grant;
use ringkv_wire::address::Address;
use ringkv_wire::command::{Abort, AbortReason, Invalid};
use ringkv_wire::eventual::Resolve;
use ringkv_wire::hello::HandshakeStatus;
use ringkv_wire::ids::{KeyspaceId, NodeId, ShardId, StoreId};
use ringkv_wire::limits;
use ringkv_wire::msg::pin::Refusal;
use ringkv_wire::ring::topology::KeyspaceInfo;
use ringkv_wire::status::{Outcome, Status};
use std::fmt;
use std::sync::Arc;

/// The reason that a call, or one key of a multi-key call, did not succeed.
///
/// A write that returns an error may still have been applied. Check [`Error::outcome`] or [`Error::advice`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The key is empty or longer than 65,535 bytes. Nothing was sent.
    #[error("key is {bytes} bytes long; keys must be 1 to {} bytes", limits::KEY_BYTES_MAX)]
    KeySize {
        /// The length of the key.
        bytes: usize,
    },
    /// The value is longer than 16 MiB. Nothing was sent.
    #[error("value is {bytes} bytes long; values must be at most {} bytes", limits::VALUE_BYTES_MAX)]
    ValueSize {
        /// The length of the value.
        bytes: usize,
    },
    /// A multi-key call holds more than 1 GiB, counting keys, values and 128 bytes per key. Nothing was sent.
    #[error("the call holds more than {} bytes, counting 128 per key; split it into smaller calls", CALL_BYTES_MAX)]
    CallSize,
    /// A TTL is zero or longer than 100 years. Nothing was sent.
    #[error("the TTL is {ms} ms; it must be at least 1 ms and at most 100 years")]
    Ttl {
        /// The TTL, rounded up to milliseconds.
        ms: u64,
    },
    /// An atomic command is empty or exceeds a limit. Nothing was sent. Holds the explanation.
    #[error("the command is invalid, because {0}")]
    CommandSize(&'static str),
    /// A transaction has keyspaces of different pools. Nothing was sent. Holds the names of two of them.
    #[error(
        "the keyspaces {} and {} cannot be in one transaction, because they are in different pools; create one anew \
         with the replica and shard counts of the other, and compare their pools in `kvctl keyspace list`",
        .0[0],
        .0[1]
    )]
    CrossPool(Box<[String; 2]>),
    /// An atomic command has written nothing, because a condition or a step failed. The outcome is final.
    #[error("the command wrote nothing, because {0}")]
    Aborted(Abort),
    /// A read-modify-write has written nothing, because other writes kept changing the key until its timeout.
    #[error(
        "other writes kept changing the keys until the timeout (not applied); retry, or raise the timeout. They wait \
         only for a token with `write`. A reader needs that, or a snapshot and `read` on the whole cluster"
    )]
    Contended,
    /// Another owner held the lock until the timeout.
    #[error("another owner holds the lock; retry later, or wait longer")]
    LockHeld,
    /// The lock has expired, or its key was deleted or overwritten. Another owner may hold it now.
    #[error("the lock has expired or its key was changed; stop the work that it protects, and acquire it again")]
    LockLost,
    /// The end of a key range is below its start. Nothing was sent.
    #[error("the range ends before its start; keys sort bytewise, and the start must not be above the end")]
    InvertedRange,
    /// The numbers or the text are not those of a [`Part`](crate::Part). Nothing was sent.
    #[error("a part must be I/N with I from 1 to N, such as 2/4")]
    InvalidPart,
    /// The page size or the resume token of a scan is invalid. Nothing was sent.
    #[error("{0}")]
    Scan(ScanError),
    /// No seed or more than 1,024 were given, a seed is not a valid `host:port`, or no seed has a name that resolves to
    /// a node with this client's protocol version. Holds the explanation.
    #[error("cannot use the seeds: {0}")]
    Seed(String),
    /// The cluster map has no keyspace with this name or ID. Nothing was sent.
    #[error("keyspace {0} does not exist in the cluster")]
    NoKeyspace(String),
    /// The keyspace was dropped. A keyspace that is created under the same name has a new ID and needs a new handle.
    #[error(
        "the keyspace with ID {} was dropped ({}); if it was created again, look up its name again",
        keyspace.0,
        outcome_text(*outcome)
    )]
    KeyspaceDropped {
        /// The keyspace's ID.
        keyspace: KeyspaceId,
        /// Unknown for a write that may have been applied before the drop. Its data is gone either way.
        outcome: Outcome,
    },
    /// The keyspace does not record its changes, so it cannot be watched. Holds its name.
    #[error("keyspace {0} does not record its changes; run `kvctl keyspace alter {0} --watch 1h` to watch it")]
    WatchDisabled(String),
    /// The cursor of a watch is invalid. Holds the explanation.
    #[error("cannot resume the watch from this cursor: {0}; pass a cursor of the same watch, or start a new one")]
    WatchCursor(&'static str),
    /// A watch cannot continue without a gap, because its next changes are no longer kept.
    #[error(
        "the changes after the watch's cursor are no longer kept in shard {shard}: they are older than the keyspace's \
         watch retention, the recording was off in between, or a recovery or a repair has lost writes; start a new \
         watch and read the keys again"
    )]
    Compacted {
        /// The shard that has reported the gap.
        shard: ShardId,
    },
    /// No snapshot could be taken in time.
    #[error("cannot take a snapshot of shard {}: {}", .0.shard, .0.cause)]
    Snapshot(Box<SnapshotFailure>),
    /// A store has refused its part in a snapshot. This occurs only as the cause of [`Error::Snapshot`].
    #[error("{0}")]
    PinRefused(Refusal),
    /// No store keeps the snapshot of a shard any longer.
    #[error(
        "the snapshot of shard {shard} is lost: it was released or not renewed, or its stores have restarted or lack \
         memory or disk space; take a new snapshot, and read again from the start"
    )]
    SnapshotLost {
        /// The shard.
        shard: ShardId,
    },
    /// The call does not fit the snapshot. Nothing was sent. Holds the explanation.
    #[error("cannot use the snapshot: {0}")]
    SnapshotScope(&'static str),
    /// The keyspace's mode or data type does not offer the call. Nothing was sent.
    #[error("{}", wrong_mode_text(keyspace, *resolve))]
    WrongMode {
        /// The keyspace's name.
        keyspace: String,
        /// The data type that the keyspace has, or `None` if it is strong.
        resolve: Option<Resolve>,
    },
    /// R or W is 0 or above the keyspace's replica count. Nothing was sent.
    #[error("R or W is {wanted}; it must be between 1 and the keyspace's replica count, {replicas}")]
    BadQuorum {
        /// R or W.
        wanted: u8,
        /// N, the keyspace's replica count.
        replicas: u8,
    },
    /// The context is damaged, or belongs to another cluster, keyspace or key. Nothing was sent.
    #[error("the context is damaged or belongs to another key or cluster; use the context of a read of this key")]
    BadContext,
    /// The key for an eventual keyspace is empty or longer than 65,527 bytes. Nothing was sent.
    #[error(
        "key is {bytes} bytes long; keys of an eventual keyspace must be 1 to {} bytes",
        limits::EVENTUAL_KEY_BYTES_MAX
    )]
    EventualKeySize {
        /// The length of the key.
        bytes: usize,
    },
    /// The value or the element for an eventual keyspace is longer than 1 MiB. Nothing was sent.
    #[error(
        "value is {bytes} bytes long; values of an eventual keyspace must be at most {} bytes",
        limits::OBJECT_BYTES_MAX
    )]
    EventualValueSize {
        /// The length of the value or the element.
        bytes: usize,
    },
    /// The node that was named as the coordinator has no replica of the key's shard. The call had no effect.
    #[error("node {node} has no replica of the key's shard {shard}; name a node that `kvctl inspect` lists, or none")]
    NoReplica {
        /// The node.
        node: NodeId,
        /// The key's shard.
        shard: ShardId,
    },
    /// A write to an eventual keyspace is durable on fewer than W nodes. It is applied, and spreads to the other
    /// replicas once they are reachable.
    #[error(
        "the write is stored on only {copies} of {wanted} wanted nodes (applied); it spreads to the others when they \
         are reachable, so do not repeat it"
    )]
    Underreplicated {
        /// The number of nodes that have stored the write, at least 1.
        copies: u8,
        /// W.
        wanted: u8,
    },
    /// Concurrent increments have carried a counter beyond the range of an `i64`.
    #[error("the counter is {sum}, which does not fit a signed 64-bit integer; add to it until it is in range again")]
    CounterRange {
        /// The counter's value in decimal.
        sum: String,
    },
    /// A seed has not founded or joined a cluster, and no other has provided a map in time. Holds each seed's answer.
    #[error("{0}")]
    NoCluster(String),
    /// The cluster has refused the client's credential: there is none, or its token is unknown, revoked or expired. The
    /// client does not retry the call.
    #[error("access denied ({}): {reason}", outcome_text(*outcome))]
    Unauthenticated {
        /// The node's answer to the handshake.
        reason: HandshakeStatus,
        /// Not applied, except for a write that was in flight when the token was revoked or expired.
        outcome: Outcome,
    },
    /// The client's token lacks this grant, which the call needs. Nothing was sent.
    #[error("access denied (not applied): the token lacks the grant {0}; ask an administrator for a token that has it")]
    Forbidden(Box<Grant>),
    /// The client's pending calls exceed its memory limit. Nothing was sent.
    #[error("client overloaded: pending calls hold {held} bytes, above the limit of {limit}; back off before a retry")]
    Overloaded {
        /// Bytes held by pending calls, including this one.
        held: usize,
        /// The limit in bytes.
        limit: usize,
    },
    /// So many calls wait for the cluster that this one would have timed out. It had no effect.
    #[error(
        "overloaded (not applied): so many calls are queued that this one would need over the {timeout_ms} ms that \
         it has; back off before a retry, and see `kvctl status` for the resource that is short"
    )]
    Congested {
        /// The call's timeout.
        timeout_ms: u64,
    },
    /// The key was not read, because the values of other keys exceeded the size limit that the caller set for the call.
    #[error("the values of the call exceed its size limit; read this key in another call")]
    ResultLimit,
    /// The client cannot start its I/O, because it has no suitable tokio runtime or cannot start a thread. Nothing was
    /// sent. Holds the explanation.
    #[error("the client cannot start: {0}")]
    Runtime(String),
    /// The async client was inherited through `fork`. Its connections and its runtime belong to the parent process.
    #[error(
        "the client was created before this process forked ({}); connect a new client on a new runtime, or use the \
         blocking client",
        outcome_text(*outcome)
    )]
    Forked {
        /// Not applied, except for a write that was pending at the fork: the parent process goes on with it.
        outcome: Outcome,
    },
    /// The client was closed, or the tokio runtime on which it was connected has shut down.
    #[error(
        "client is closed, by `close` or because its tokio runtime has shut down ({}); connect a new client",
        outcome_text(*outcome)
    )]
    Closed {
        /// Whether the write was applied.
        outcome: Outcome,
    },
    /// The call's timeout expired.
    #[error("deadline exceeded: {0}")]
    Deadline(Box<Failure>),
    /// The call was rejected, and the client does not retry it. [`Failure::cause`] has the store's status, if any.
    #[error("request rejected: {0}")]
    Rejected(Box<Failure>),
    /// The write was applied, but its reply was lost and the store has not kept the result, which exceeded 1 KiB.
    #[error("write result is no longer available: {0}")]
    ResultEvicted(Box<Failure>),
}

/// The state of a key at the time that it failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    /// Whether the write was applied.
    pub outcome: Outcome,
    /// The key's shard, or `None` if the key was never routed.
    pub shard: Option<ShardId>,
    /// The target of the last attempt, or `None` if there was no attempt.
    pub store: Option<StoreId>,
    /// The address of `store`.
    pub address: Option<Address>,
    /// The number of times that the key was sent.
    pub attempts: u16,
    /// How the last attempt ended.
    pub cause: Cause,
    /// The status with which a store last refused the key, if `cause` is not that refusal itself.
    pub refusal: Option<Status>,
    /// The addresses that the call needed and could not use, each with the last reason. At most 9 are listed.
    pub unreachable: Vec<(Address, ConnectionError)>,
    /// The address of the shard's leader, if the other replicas follow it but this client cannot connect to it.
    pub unreachable_leader: Option<Address>,
    /// Whether no replica is reachable, and another cluster answers in their place, as after a recovery.
    pub is_cluster_replaced: bool,
    /// The name of the keyspace and its limit in bytes, if the cause is [`Status::OverLimit`].
    pub size_limit: Option<(String, u64)>,
}

impl Failure {
    /// Creates the failure of a key about which only the outcome and the cause are known.
    pub fn new(outcome: Outcome, cause: Cause) -> Failure {
        let shard = None;
        let store = None;
        let address = None;
        let refusal = None;
        Failure {
            outcome,
            shard,
            store,
            address,
            attempts: 0,
            cause,
            refusal,
            unreachable: Vec::new(),
            unreachable_leader: None,
            is_cluster_replaced: false,
            size_limit: None,
        }
    }

    /// Describes [`Failure::unreachable`] as `address: reason`, separated by semicolons.
    pub fn describe_unreachable(&self) -> String {
        self.unreachable.iter().map(|(address, error)| format!("{address}: {error}")).collect::<Vec<_>>().join("; ")
    }
}

/// Why the client has no usable connection to an address.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ConnectionError {
    /// The other side uses another protocol, version or certificate, or the seeds belong to different clusters. Holds
    /// the explanation.
    #[error("{0}")]
    Unusable(Arc<str>),
    /// The name does not resolve. Holds the explanation.
    #[error("{0}")]
    Unresolved(Arc<str>),
    /// The connection was refused or has ended. Holds the explanation.
    #[error("{0}")]
    Io(Arc<str>),
    /// The name lookup, the connect, the handshake or a request got no answer in time.
    #[error("timed out without an answer; check the address, the network, and that kvnode runs there")]
    TimedOut,
    /// The node rejected the handshake.
    #[error("{0}")]
    Rejected(HandshakeStatus),
    /// The node accepted the connection, but refused the request for the cluster map.
    #[error("{0}")]
    Refused(Status),
}

/// How the last attempt ended, or why there was none.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Cause {
    /// The key was still queued: no replica of its shard was reachable, or the request windows were full.
    NotSent,
    /// No seed has provided the cluster map.
    NoMap,
    /// The cluster map does not list the requested store.
    NoSuchStore,
    /// The client's I/O task did not run, because nothing drives its tokio runtime or other tasks block it.
    DriverStalled,
    /// The request was still waiting for its reply.
    NoReply,
    /// No reply arrived within the attempt timeout.
    TimedOut,
    /// The connection closed before the reply arrived.
    Disconnected,
    /// The store replied with this status.
    Replied(Status),
}

/// The action that an application should take after an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Advice {
    /// The write was applied. Treat the call as successful.
    Proceed,
    /// The call had no effect. It is safe to retry after a delay.
    Retry,
    /// The arguments are invalid or do not fit the stored data, so the same call will fail again.
    FixRequest,
    /// The write may have been applied, or may still be applied later. Read the key before deciding to retry.
    VerifyByRead,
}

impl Error {
    /// Fills a result slot until the real result is known. Callers never see it; if one did, an unknown outcome is
    /// safe.
    pub(crate) const PLACEHOLDER: Error = Error::Closed { outcome: Outcome::Unknown };

    /// Returns the error for a call that does not fit the mode or the data type of the keyspace `info`.
    pub fn wrong_mode(info: &KeyspaceInfo) -> Error {
        Error::WrongMode { keyspace: info.name.clone(), resolve: info.eventual.map(|setting| setting.resolve) }
    }

    /// Returns whether the write was applied, not applied, or has an unknown outcome. Reads are never applied.
    pub fn outcome(&self) -> Outcome {
        match self {
            Error::Deadline(f) | Error::Rejected(f) | Error::ResultEvicted(f) => f.outcome,
            Error::Closed { outcome } | Error::Forked { outcome } | Error::KeyspaceDropped { outcome, .. } => *outcome,
            Error::Unauthenticated { outcome, .. } => *outcome,
            Error::Underreplicated { .. } => Outcome::Applied,
            _ => Outcome::NotApplied,
        }
    }

    /// Returns the action that the application should take.
    pub fn advice(&self) -> Advice {
        match (self, self.outcome()) {
            (_, Outcome::Applied) => Advice::Proceed,
            (_, Outcome::Unknown) => Advice::VerifyByRead,
            (Error::KeySize { .. } | Error::ValueSize { .. } | Error::Seed(_) | Error::NoKeyspace(_), _) => {
                Advice::FixRequest
            }
            (Error::KeyspaceDropped { .. } | Error::CallSize | Error::Forked { .. }, _) => Advice::FixRequest,
            (Error::Ttl { .. } | Error::CommandSize(_) | Error::CrossPool(_) | Error::Aborted(_), _) => {
                Advice::FixRequest
            }
            (Error::LockLost | Error::SnapshotLost { .. } | Error::SnapshotScope(_), _) => Advice::FixRequest,
            _ if self.is_access_denied() => Advice::FixRequest,
            (Error::InvertedRange | Error::InvalidPart | Error::Scan(_), _) => Advice::FixRequest,
            (Error::WatchDisabled(_) | Error::WatchCursor(_) | Error::Compacted { .. }, _) => Advice::FixRequest,
            (Error::WrongMode { .. } | Error::BadQuorum { .. } | Error::BadContext, _) => Advice::FixRequest,
            (Error::EventualKeySize { .. } | Error::EventualValueSize { .. }, _) => Advice::FixRequest,
            (Error::NoReplica { .. } | Error::CounterRange { .. }, _) => Advice::FixRequest,
            (Error::Rejected(f), _) => match f.cause {
                Cause::Replied(Status::WrongMode | Status::BadQuorum | Status::BadContext) => Advice::FixRequest,
                Cause::Replied(Status::ObjectFull | Status::Overflow | Status::OverLimit) => Advice::FixRequest,
                Cause::Replied(Status::Malformed | Status::TooLarge) | Cause::NoSuchStore => Advice::FixRequest,
                _ => Advice::Retry,
            },
            _ => Advice::Retry,
        }
    }

    /// Returns whether an atomic command has written nothing because one of its conditions does not hold.
    pub fn is_condition_failed(&self) -> bool {
        matches!(self, Error::Aborted(Abort { reason: AbortReason::ConditionFailed, .. }))
    }

    /// Returns whether the call failed because of the client's credential or its rights.
    pub fn is_access_denied(&self) -> bool {
        matches!(self, Error::Unauthenticated { .. } | Error::Forbidden(_)) || self.status() == Some(Status::Forbidden)
    }

    /// Returns the status with which a store last refused the call, such as [`Status::NoQuorum`].
    pub fn status(&self) -> Option<Status> {
        let failure = self.failure()?;
        if let Cause::Replied(status) = failure.cause { Some(status) } else { failure.refusal }
    }

    /// Returns the shard, address, attempt count and last cause, for the variants that carry them.
    pub fn failure(&self) -> Option<&Failure> {
        match self {
            Error::Deadline(f) | Error::Rejected(f) | Error::ResultEvicted(f) => Some(f),
            _ => None,
        }
    }
}

impl From<Invalid> for Error {
    fn from(invalid: Invalid) -> Error {
        match invalid {
            Invalid::KeyBytes(bytes) => Error::KeySize { bytes },
            Invalid::ValueBytes(bytes) => Error::ValueSize { bytes },
            Invalid::TtlMs(ms) => Error::Ttl { ms },
            Invalid::Size(problem) => Error::CommandSize(problem),
        }
    }
}

fn wrong_mode_text(keyspace: &str, resolve: Option<Resolve>) -> String {
    match resolve {
        Some(resolve) => format!(
            "keyspace {keyspace} is eventual with the type {resolve}, and does not offer this call; use the calls of \
             `client.{resolve}(\"{keyspace}\")`"
        ),
        None => format!(
            "keyspace {keyspace} is strong, and does not offer the calls of eventual keyspaces; use the calls of \
             `client.keyspace(\"{keyspace}\")`"
        ),
    }
}

fn outcome_text(outcome: Outcome) -> &'static str {
    match outcome {
        Outcome::Applied => "applied",
        Outcome::NotApplied => "not applied",
        Outcome::Unknown => "outcome unknown",
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", outcome_text(self.outcome))?;
        if let Some((name, bytes)) = &self.size_limit {
            let limit = if bytes % (1 << 20) == 0 { format!("{} MiB", bytes >> 20) } else { format!("{bytes} bytes") };
            return write!(
                f,
                ", keyspace {name} has reached its size limit of {limit}; delete keys, or ask the cluster's \
                 administrator to run `kvctl keyspace alter {name} --size-limit SIZE`"
            );
        }
        if let Some(shard) = self.shard {
            write!(f, ", shard {shard}")?;
        }
        let is_full = |(address, error): &&(Address, ConnectionError)| {
            self.unreachable_leader.as_ref() == Some(address)
                && *error == ConnectionError::Rejected(HandshakeStatus::Busy)
        };
        if let Some((leader, error)) = self.unreachable.iter().find(is_full) {
            return write!(f, ", its leader at {leader} refuses this client: {error}");
        }
        if let Some(store) = self.store {
            write!(f, ", store {store}")?;
        }
        if let Some(address) = &self.address {
            write!(f, " at {address}")?;
        }
        if self.attempts > 0 {
            write!(f, ", {} attempt{}", self.attempts, if self.attempts == 1 { "" } else { "s" })?;
        }
        match self.cause {
            Cause::NotSent if !self.unreachable.is_empty() => write!(f, ", no replica was reachable"),
            Cause::NotSent => write!(f, ", still queued behind other calls; raise the timeout or lower the load"),
            Cause::NoMap => write!(f, ", no node provided the cluster map"),
            Cause::NoSuchStore => write!(f, ", the cluster map has no such store; see `kvctl node list`"),
            Cause::DriverStalled => write!(
                f,
                ", the client's driver task is not running, because the tokio runtime on which the client was \
                 connected is blocked or no longer driven; connect on a runtime that keeps running, or use the \
                 blocking client"
            ),
            Cause::NoReply => write!(f, ", no reply yet"),
            Cause::TimedOut => write!(f, ", last attempt timed out"),
            Cause::Disconnected => write!(f, ", connection lost"),
            Cause::Replied(status) => write!(f, ", {status}"),
        }?;
        if let Some(status) = self.refusal {
            write!(f, " (an earlier attempt was refused: {status})")?;
        }
        if !self.unreachable.is_empty() {
            write!(f, " ({})", self.describe_unreachable())?;
        }
        if self.is_cluster_replaced {
            write!(f, "; if the cluster was recovered or founded again, connect a new client")?;
        }
        if let Some(leader) = &self.unreachable_leader {
            write!(
                f,
                "; the other replicas still follow the leader at {leader}, which this client cannot reach; unless they \
                 replace it within seconds, check the network, or run `kvctl node leaders {leader} off`"
            )?;
        }
        Ok(())
    }
}
