//! The errors of a test cluster.

use crate::cluster::{NODES_MAX, WAIT_LIMIT};
use ringkv_admin::AdminError;
use ringkv_wire::ids::NodeId;
use std::{fmt, io};

/// The reason why a call of a [`TestCluster`](crate::TestCluster) failed.
///
/// `Debug` prints the same sentence as `Display`, because a test reports an error through `unwrap` or `?`.
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A cluster cannot have this number of nodes.
    #[error("a test cluster has 1 to {NODES_MAX} nodes, not {0}")]
    NodeCount(usize),
    /// The cluster has no node with this ID.
    #[error("the test cluster has no node {}; its IDs are 1 to {count}", .node.0)]
    NoSuchNode {
        /// The requested node.
        node: NodeId,
        /// The number of nodes in the cluster.
        count: usize,
    },
    /// The node was stopped or killed before.
    #[error("node {0} is stopped already; `restart` starts it again")]
    AlreadyStopped(NodeId),
    /// The keyspace with this name does not exist.
    #[error("keyspace {0:?} does not exist; create it with `create_keyspace`")]
    NoSuchKeyspace(String),
    /// The keyspace with this name is eventual, so its keys have no leader.
    #[error("keyspace {0:?} is eventual, so its keys have no leader; any replica accepts a write")]
    Leaderless(String),
    /// The call needs more running nodes. Holds the cause.
    #[error("{0}; `restart` a stopped node first")]
    TooFewNodes(String),
    /// The cluster did not reach the awaited state within 60 s. Holds what was still missing.
    #[error("the test cluster is not ready after {} s: {}; check the load of the machine", WAIT_LIMIT.as_secs(), .0)]
    Timeout(String),
    /// A node could not start, has ended by itself, or no longer serves after a storage error.
    #[error("node {node} has failed: {reason}")]
    NodeFailed {
        /// The node.
        node: NodeId,
        /// The error that `kvnode` would have logged.
        reason: String,
    },
    /// The clusters of this process need more file descriptors than it may have.
    #[error(
        "the test clusters of this process need about {needed} file descriptors, but the limit is {limit}; raise \
         `ulimit -n`, or keep fewer nodes at a time"
    )]
    OpenFiles {
        /// The estimate for the running clusters, the new one and the rest of the process.
        needed: u64,
        /// The soft limit of the process.
        limit: u64,
    },
    /// The operating system refused a directory, a port, a thread or a runtime.
    #[error("the test cluster cannot {what}: {source}; check TMPDIR and the limits of the process (`ulimit -a`)")]
    Io {
        /// The operation, as a verb phrase.
        what: &'static str,
        /// The error of the operating system.
        source: io::Error,
    },
    /// A client cannot connect.
    #[error(transparent)]
    Client(#[from] ringkv::Error),
    /// An administrative call has failed, such as the creation of a keyspace.
    #[error(transparent)]
    Admin(#[from] AdminError),
}

impl Error {
    pub(crate) fn io(what: &'static str) -> impl FnOnce(io::Error) -> Error {
        move |source| Error::Io { what, source }
    }
}

impl fmt::Debug for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}
