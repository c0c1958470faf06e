//! The top-level error of a node, and the process exit code for each kind of failure.

use crate::config::ConfigError;
use crate::data_dir::DirError;
use ringkv_wire::ids::{ClusterId, NodeId};
use std::io;
use std::io::ErrorKind::{AlreadyExists, IsADirectory, NotADirectory, PermissionDenied, ReadOnlyFilesystem};
use std::net::SocketAddr;
use std::path::PathBuf;

/// The I/O errors that show a wrong path or wrong permissions.
const NEEDS_OPERATOR: [io::ErrorKind; 5] =
    [PermissionDenied, ReadOnlyFilesystem, NotADirectory, IsADirectory, AlreadyExists];

/// The reason why a node failed to start or stopped serving.
#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    /// The configuration is invalid.
    #[error("invalid configuration: {0}")]
    Config(#[from] ConfigError),
    /// The data directory cannot be used.
    #[error("cannot use the data directory: {0}")]
    Dir(#[from] DirError),
    /// A listening socket cannot be bound.
    #[error("cannot listen on {address}: {source}; give --listen a free port and an IP address of this machine")]
    Listen {
        /// The address to bind.
        address: SocketAddr,
        /// The OS error.
        source: io::Error,
    },
    /// A core thread, the main thread's runtime or the listener cannot be started.
    #[error("cannot start {what}: {source}; check the limits of the process (`ulimit -a`)")]
    Start {
        /// The component that failed to start.
        what: &'static str,
        /// The OS error.
        source: io::Error,
    },
    /// The node cannot join the cluster of its seeds. Holds the cause and a remedy.
    #[error("cannot join a cluster: {0}")]
    Join(String),
    /// The node may no longer take part in its cluster.
    #[error(transparent)]
    Excluded(#[from] Exclusion),
    /// All stores exited without a shutdown request. Holds the last store's error.
    #[error("all stores have exited: {0}")]
    NoStores(String),
}

/// The reason why a node may no longer take part in its cluster.
#[derive(Clone, Debug, thiserror::Error)]
pub enum Exclusion {
    /// The cluster has removed or evicted the node.
    #[error("node {0} was removed from the cluster; delete its data directory to join again as a new node")]
    Removed(NodeId),
    /// The node does not support the protocol version that the cluster has activated.
    #[error(transparent)]
    Version(ringkv_wire::protocol::VersionMismatch),
    /// The node is about to upgrade its files, but the peer at this address runs a release that it cannot work with.
    #[error(
        "the node at {0} still runs an old release, and this upgrade needs a full stop; stop all nodes first, or start \
         this one with the old program again, because its data is unchanged"
    )]
    OldPeer(ringkv_wire::address::Address),
    /// Another process answers as this node at its address in the cluster map.
    #[error(
        "node {node} is running at {address}, so this data directory is a copy; to make a separate cluster of the \
         copies, run `kvctl recover fork`; to add a node, start it with an empty directory"
    )]
    Copy {
        /// The node's ID.
        node: NodeId,
        /// The address of the original.
        address: ringkv_wire::address::Address,
    },
    /// The members of a cluster call the node, although its directory is new or has a cluster of its own.
    #[error(
        "cluster {cluster} takes this address for its node {node}, whose data is not in this directory; check \
         --data-dir; if that data is lost, start on an empty directory with --seeds and the other nodes' addresses; \
         for a separate cluster, give --listen another port"
    )]
    Wiped {
        /// The ID that the callers expect.
        node: NodeId,
        /// The cluster of the callers.
        cluster: ClusterId,
    },
    /// A peer knows another copy of the node's data directory. Holds the store's explanation.
    #[error("{0}")]
    Superseded(String),
    /// The data directory, or the file in it with this path, was deleted, renamed or replaced.
    #[error(
        "{0} was deleted, renamed or replaced while the node was running, so the node has stopped; move it back if it \
         still exists, and start the node again; a cluster rebuilds lost data from the other replicas"
    )]
    Displaced(PathBuf),
}

impl NodeError {
    /// Returns the process exit code: 2 for the configuration, 3 for the directory or an exclusion, and 1 otherwise.
    /// Only 1 makes systemd restart the node, so every cause that may pass has that code.
    pub fn exit_code(&self) -> u8 {
        match self {
            NodeError::Config(_) => 2,
            NodeError::Dir(DirError::Locked { .. }) => 1,
            NodeError::Dir(DirError::Io { source, .. }) if !NEEDS_OPERATOR.contains(&source.kind()) => 1,
            NodeError::Dir(_) | NodeError::Excluded(_) => 3,
            NodeError::Listen { .. } | NodeError::Start { .. } | NodeError::Join(_) | NodeError::NoStores(_) => 1,
        }
    }
}
