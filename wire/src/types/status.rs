//! Reply status codes, and the outcome that each one implies for an operation (PROTOCOL.md §6.6).

use crate::codec::variant;
use std::fmt;

/// Status of a request or of one operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, zerocopy::TryFromBytes)]
#[repr(u8)]
pub enum Status {
    /// The request succeeded.
    Ok = 0,
    /// This store is not the shard's leader. The reply may contain a leader hint.
    NotLeader = 1,
    /// This store has no replica of the shard in the requested generation, or the shard has split.
    Moved = 2,
    /// The store is overloaded. The client should back off and retry.
    Busy = 3,
    /// The request's deadline passed before it was proposed.
    Expired = 4,
    /// The operation's expiry is outside (L, L + 120 s], where L is the shard's log time.
    ExpiryWindow = 5,
    /// The sequence number is below the client's first open sequence.
    StaleSequence = 6,
    /// The store's disk is full.
    DiskFull = 7,
    /// The store's WAL has failed. The store serves no requests until it is reopened.
    StoreFailed = 8,
    /// The operation was proposed, but this store does not know whether it will commit.
    Unknown = 9,
    /// The message violates the protocol.
    Malformed = 10,
    /// The request exceeds a size limit.
    TooLarge = 11,
    /// A block failed its checksum or could not be read.
    Unreadable = 12,
    /// The operation was applied, but its result is no longer stored.
    ResultEvicted = 13,
    /// The keyspace does not exist.
    UnknownKeyspace = 14,
    /// The store is still starting.
    Starting = 15,
    /// The sequence number is recorded for a different operation, so two clients use the same ID.
    IdentityConflict = 16,
    /// A command has written nothing, because a condition or a step failed. The outcome is recorded, and thus final.
    Aborted = 17,
    /// The keyspace's mode or data type does not offer the operation.
    WrongMode = 18,
    /// R or W is not between 1 and the keyspace's replica count.
    BadQuorum = 19,
    /// The context is damaged, or belongs to another key.
    BadContext = 20,
    /// The write would give the key too many siblings or too many bytes.
    ObjectFull = 21,
    /// The write is durable on fewer than W nodes. It spreads to the other replicas later.
    Underreplicated = 22,
    /// Fewer than R replicas have answered the read.
    NoQuorum = 23,
    /// The context of a removal from a set covers additions that have not reached this replica.
    ContextAhead = 24,
    /// The increment would take the counter beyond the range of an `i64`.
    Overflow = 25,
    /// The connection's token lacks a right that the request needs.
    Forbidden = 26,
    /// The store does not have the pin that a read names.
    PinLost = 27,
    /// A transaction has locked a key for longer than the request may wait.
    Locked = 28,
    /// Another shard of a transaction has no leader that its coordinator can reach.
    ParticipantDown = 29,
    /// The write adds data to a keyspace that has reached its size limit.
    OverLimit = 30,
    /// A last-writer-wins retry may follow a purged delete, or has met a timestamp from a wrong clock.
    RetryUnsafe = 31,
}

/// Whether an operation took effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The operation took effect.
    Applied,
    /// This attempt did not take effect and never will.
    NotApplied,
    /// The operation may have taken effect, or may still do so.
    Unknown,
}

impl Status {
    /// Returns the status with code `v`, or `None` if this build does not know it. Treat `None` as [`Status::Unknown`].
    pub fn from_u8(v: u8) -> Option<Status> {
        variant(v, "status").ok()
    }

    /// Returns the outcome of the attempt that received this status.
    pub fn outcome(self) -> Outcome {
        match self {
            Status::Ok | Status::ResultEvicted | Status::Underreplicated => Outcome::Applied,
            Status::Unknown => Outcome::Unknown,
            _ => Outcome::NotApplied,
        }
    }

    /// Returns whether a retry, possibly on another store, can succeed.
    pub fn is_retryable(self) -> bool {
        matches!(
            self,
            Status::NotLeader
                | Status::Moved
                | Status::Busy
                | Status::DiskFull
                | Status::StoreFailed
                | Status::Unknown
                | Status::Unreadable
                | Status::Starting
                | Status::NoQuorum
                | Status::ContextAhead
                | Status::Locked
                | Status::ParticipantDown
        )
    }
}

/// Explains the status to a user, with a remedy where there is one.
impl fmt::Display for Status {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Status::Ok => "the request succeeded",
            Status::NotLeader => "found no leader; check the cluster with `kvctl status`",
            Status::Moved => "the store no longer serves the shard; check the cluster with `kvctl status`",
            Status::Busy => "the store is busy; retry later or lower the load",
            Status::Expired => "the request expired before the store could start it; raise the timeout",
            Status::ExpiryWindow => "the write's retry token is outside its time window; check the nodes' clocks",
            Status::StaleSequence | Status::IdentityConflict => {
                "another client uses this client's ID, as after a process or virtual machine is cloned"
            }
            Status::DiskFull => "disk full; `kvctl status` names what holds the space, and how to free it",
            Status::StoreFailed => "the store has stopped after a storage error; check it with `kvctl status`",
            Status::Unknown => "the leader stepped down before the write was committed",
            Status::Malformed => "the store found the request malformed; run the same ringkv release on both sides",
            Status::TooLarge => "the request is too large",
            Status::Unreadable => "the data is unreadable; check the store with `kvctl status`",
            Status::ResultEvicted => "the store no longer has the write's result",
            Status::Aborted => "a condition or a step of the command failed",
            Status::UnknownKeyspace => "the store does not know the keyspace; check `kvctl keyspace list`",
            Status::Starting => "the store is still starting or repairing its replica; retry later",
            Status::WrongMode => "the keyspace's mode or type does not offer this call; check `kvctl keyspace list`",
            Status::BadQuorum => "R and W must be between 1 and the keyspace's replica count",
            Status::BadContext => "the context is damaged or belongs to another key or cluster; read the key again",
            Status::ObjectFull => {
                "the key would exceed 64 siblings or 1 MiB; read it and write with the context, or remove elements"
            }
            Status::Underreplicated => "the write is stored on fewer than W nodes, and spreads later; do not repeat it",
            Status::NoQuorum => {
                "fewer than R (or W) replicas answered; check `kvctl status`, or lower the quorum; a node whose \
                 replica was replaced may still be needed, until it returns or `kvctl node remove --force` gives it up"
            }
            Status::ContextAhead => "the replica lacks writes that the context covers; read the key again",
            Status::Overflow => "the counter would overflow a signed 64-bit integer",
            Status::PinLost => "the store no longer keeps the snapshot; take a new one",
            Status::Locked => "a transaction has locked the key; retry, and run `kvctl doctor` if this lasts",
            Status::ParticipantDown => "another shard of the transaction is unavailable; check `kvctl status`",
            Status::RetryUnsafe => "the retry could undo a later write; read the key, and write it again if needed",
            Status::OverLimit => "the keyspace has reached its size limit; delete keys, or have the limit raised",
            Status::Forbidden => "the token lacks the right for this request; ask an administrator for another token",
        })
    }
}
