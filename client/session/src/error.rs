//! Client errors. Every error has an outcome (applied, not applied or unknown) and a recommended action.

use ringkv_wire::ids::{KeyspaceId, ShardId, StoreId};
use ringkv_wire::limits;
use ringkv_wire::status::{Outcome, Status};
use std::fmt;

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
    /// No seed was given, a seed is not a valid `host:port`, or no seed has a name that resolves to a node with this
    /// client's protocol version. Holds the explanation.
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
    /// The seeds that replied before the connect timeout have not founded or joined a cluster.
    #[error("the node belongs to no cluster yet; run `kvctl cluster init` once to found one")]
    NoCluster,
    /// The client's pending calls exceed its memory limit. Nothing was sent.
    #[error("client overloaded: pending calls hold {held} bytes, above the limit of {limit}; retry later")]
    Overloaded {
        /// Bytes held by pending calls, including this one.
        held: usize,
        /// The limit in bytes.
        limit: usize,
    },
    /// The key was not read, because the values of other keys exceeded the size limit that the caller set for the call.
    #[error("the values of the call exceed its size limit; read this key in another call")]
    ResultLimit,
    /// The client shut down before the call completed, for example because its runtime was dropped.
    #[error("client is closed ({})", outcome_text(*outcome))]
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
    /// The write was applied, but the store has evicted its result, so the version is not known.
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
    /// The number of times that the key was sent.
    pub attempts: u16,
    /// How the last attempt ended.
    pub cause: Cause,
}

/// How the last attempt ended, or why there was none.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Cause {
    /// The key was still queued: no replica of its shard was reachable, or the request windows were full.
    NotSent,
    /// No seed has provided the cluster map.
    NoMap,
    /// No seed has provided the cluster map, and at least one has not founded or joined a cluster.
    NoCluster,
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
    /// The arguments are invalid, so the same call will fail again.
    FixRequest,
    /// The write may have been applied, or may still be applied later. Read the key before deciding to retry.
    VerifyByRead,
}

impl Error {
    /// Fills a result slot until the real result is known. Callers never see it; if one did, an unknown outcome is
    /// safe.
    pub(crate) const PLACEHOLDER: Error = Error::Closed { outcome: Outcome::Unknown };

    /// Returns whether the write was applied, not applied, or has an unknown outcome. Reads are never applied.
    pub fn outcome(&self) -> Outcome {
        match self {
            Error::Deadline(f) | Error::Rejected(f) | Error::ResultEvicted(f) => f.outcome,
            Error::Closed { outcome } | Error::KeyspaceDropped { outcome, .. } => *outcome,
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
            (Error::KeyspaceDropped { .. }, _) => Advice::FixRequest,
            (Error::Rejected(f), _) => match f.cause {
                Cause::Replied(Status::Malformed | Status::TooLarge) => Advice::FixRequest,
                _ => Advice::Retry,
            },
            _ => Advice::Retry,
        }
    }

    /// Returns the shard, store, attempt count and last cause, for the variants that carry them.
    pub fn failure(&self) -> Option<&Failure> {
        match self {
            Error::Deadline(f) | Error::Rejected(f) | Error::ResultEvicted(f) => Some(f),
            _ => None,
        }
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
        if let Some(shard) = self.shard {
            write!(f, ", shard {shard}")?;
        }
        if let Some(store) = self.store {
            write!(f, ", store {store}")?;
        }
        write!(f, ", {} attempt{}, ", self.attempts, if self.attempts == 1 { "" } else { "s" })?;
        match self.cause {
            Cause::NotSent => write!(f, "never sent, because no replica was reachable or all were busy"),
            Cause::NoMap => write!(f, "no seed provided the cluster map"),
            Cause::NoCluster => write!(f, "{}", Error::NoCluster),
            Cause::NoReply => write!(f, "no reply yet"),
            Cause::TimedOut => write!(f, "last attempt timed out"),
            Cause::Disconnected => write!(f, "connection lost"),
            Cause::Replied(Status::NotLeader) => write!(f, "found no leader; check the cluster with `kvctl status`"),
            Cause::Replied(status) => write!(f, "store replied {status:?}"),
        }
    }
}
