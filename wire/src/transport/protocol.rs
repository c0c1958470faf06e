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
/// assert_eq!((negotiate((12, 13), (10, 12)), negotiate((12, 13), (14, 15))), (Some(12), None));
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
        "stop all nodes, and start them with this release"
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
    /// The sweeps of change logs, which add a kind of entry and a flag in the watch settings.
    Sweeps,
    /// The meta messages about undelivered eventual writes, and about the finished moves of another store.
    MetaNotices,
    /// Reads that are served only from memory.
    CachedReads,
    /// The condition that a key has stayed absent.
    AbsentSince,
    /// The earlier owners of eventual shards in the map, and the stale revision in the messages of their replicas.
    PastOwners,
    /// The readings of a client's clock, without which a store trusts no lease. Each connection negotiates them.
    ClockReadings,
    /// A client's reports of the calls that it has refused. Each connection negotiates them.
    RefusalReports,
    /// Tables of version 5, which a snapshot sends to other nodes.
    GroupedIndexes,
    /// Reads whose results have no values.
    OmittedValues,
}

impl Feature {
    /// Returns the active version from which the cluster uses the feature.
    pub const fn version(self) -> u16 {
        match self {
            Feature::Sweeps | Feature::MetaNotices | Feature::CachedReads => 13,
            Feature::AbsentSince
            | Feature::PastOwners
            | Feature::ClockReadings
            | Feature::RefusalReports
            | Feature::GroupedIndexes
            | Feature::OmittedValues => 14,
        }
    }
}
