//! Protocol versions, their negotiation, and the features that depend on them (PROTOCOL.md §10).
//!
//! Two endpoints use the highest version that both support. The cluster map holds the cluster's *active version*, which
//! rises once all nodes support a higher one. `docs/operate/upgrades.md` has the rules for changing the protocol.

use crate::limits::{VERSION, VERSION_MIN};

/// The lowest and the highest protocol version that an endpoint supports.
pub type Versions = (u16, u16);

/// The versions that this build supports.
pub const SUPPORTED: Versions = (VERSION_MIN, VERSION);

/// Returns the highest version in both ranges, or `None` if they do not overlap.
///
/// ```
/// use ringkv_wire::protocol::negotiate;
///
/// assert_eq!((negotiate((8, 9), (8, 8)), negotiate((8, 9), (10, 11))), (Some(8), None));
/// ```
pub fn negotiate(ours: Versions, theirs: Versions) -> Option<u16> {
    Some(ours.1.min(theirs.1)).filter(|&version| version >= ours.0.max(theirs.0))
}

/// Checks that a node with these `versions` can be a member of a cluster whose active version is `active`.
///
/// # Errors
/// [`VersionMismatch`] if the range excludes `active`.
pub fn check_member(versions: Versions, active: u16) -> Result<(), VersionMismatch> {
    if (versions.0..=versions.1).contains(&active) { Ok(()) } else { Err(VersionMismatch { versions, active }) }
}

/// A node does not support the active version of its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the cluster uses protocol version {active}, but the node supports only versions {} to {}; {}",
    versions.0,
    versions.1,
    if *active > versions.1 {
        "upgrade the node, or raise its --max-protocol-version"
    } else {
        "first upgrade the whole cluster to an earlier release that supports both"
    }
)]
pub struct VersionMismatch {
    /// The versions of the node.
    pub versions: Versions,
    /// The active version of the cluster.
    pub active: u16,
}

/// A behavior that a cluster may use only once all of its nodes support it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Feature {
    /// The time of the last backup and the cluster's predecessor. Each adds a command and a field in the cluster map.
    BackupTime,
    /// The eviction of a node's leaders, which adds a command and a flag in the cluster map.
    LeaderEviction,
    /// Read snapshots, which add two queries and a kind of entry.
    ReadSnapshots,
    /// Transactions, which add two queries, a kind of entry, and messages between shard leaders.
    Transactions,
    /// The size limits of keyspaces, which add a command, a kind of operation, and a part of the cluster map.
    SizeLimits,
    /// The stamps of eventual updates, which add a kind of request, a status, and a time in a store's hello. Only the
    /// version of a client's connection matters, because the objects stay as they are.
    UpdateStamps,
    /// The commit time in store heartbeats.
    CommitTimes,
    /// The meta message that asks a store for a report.
    RollCall,
    /// A full replica may discard its stale tree. An earlier release would take that tree for an empty one.
    DiscardedTrees,
    /// The turns of read-modify-write loops, which add a query and a kind of condition.
    Turns,
    /// The answers to reports may return over the reporter's connection. Only the version of that connection matters.
    MetaReplies,
    /// Meta-only nodes, which add a flag in the cluster map.
    MetaNodes,
    /// The recovery of a running cluster, which adds two commands and two meta messages.
    OnlineRecovery,
    /// The lease that allows one rolling restart at a time, which adds a command.
    RestartLease,
    /// The sweeps of change logs, which add a kind of entry and a flag in the watch settings.
    Sweeps,
}

impl Feature {
    /// Returns the active version from which the cluster uses the feature.
    pub const fn version(self) -> u16 {
        match self {
            Feature::Sweeps => 13,
            Feature::UpdateStamps | Feature::CommitTimes | Feature::RollCall | Feature::DiscardedTrees => 12,
            Feature::Turns | Feature::MetaReplies | Feature::MetaNodes | Feature::OnlineRecovery => 12,
            Feature::RestartLease => 12,
            Feature::SizeLimits => 11,
            Feature::BackupTime | Feature::LeaderEviction | Feature::ReadSnapshots | Feature::Transactions => 11,
        }
    }
}
