//! The top-level error of a node, and the process exit code for each kind of failure.

use crate::config::ConfigError;
use crate::data_dir::DirError;
use ringkv_wire::ids::NodeId;
use std::io;
use std::net::SocketAddr;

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
    #[error("cannot listen on {address}: {source}")]
    Listen {
        /// The address to bind.
        address: SocketAddr,
        /// The OS error.
        source: io::Error,
    },
    /// A core thread, the main thread's runtime or the listener cannot be started.
    #[error("cannot start {what}: {source}")]
    Start {
        /// The component that failed to start.
        what: &'static str,
        /// The OS error.
        source: io::Error,
    },
    /// The node cannot join the cluster of its seeds. Holds the cause and a remedy.
    #[error("cannot join a cluster: {0}")]
    Join(String),
    /// The node was removed from its cluster.
    #[error("node {} was removed from the cluster; delete its data directory to join again as a new node", .0.0)]
    Removed(NodeId),
    /// All stores exited without a shutdown request. Holds the last store's error.
    #[error("all stores have exited: {0}")]
    NoStores(String),
}

impl NodeError {
    /// Returns the process exit code: 2 for the configuration, 3 for the data directory or a removal, and 1 otherwise.
    pub fn exit_code(&self) -> u8 {
        match self {
            NodeError::Config(_) => 2,
            NodeError::Dir(_) | NodeError::Removed(_) => 3,
            NodeError::Listen { .. } | NodeError::Start { .. } | NodeError::Join(_) | NodeError::NoStores(_) => 1,
        }
    }
}
