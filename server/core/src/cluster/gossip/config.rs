//! The identity and the settings of a gossiping node.

use ringkv_wire::ids::{ClusterId, NodeId};

/// Identifies one run of one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Identity {
    /// The node's cluster.
    pub cluster: ClusterId,
    /// The node; at least 1.
    pub node: NodeId,
    /// The number of times that the node has started, including this time. The caller must make it durable before it
    /// sends a datagram: peers drop the datagrams of a node that reuses a boot count.
    pub boot: u32,
}

/// The gossip settings. All nodes of a cluster should use the same interval.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Settings {
    /// Time between rounds: 50 to 10,000 ms, by default 500. All timeouts are multiples of it, and a failed node is
    /// down everywhere after about 20 rounds.
    pub interval_ms: u64,
    /// Number of random nodes to which each round pushes changes: 1 to 16, by default 3.
    pub fanout: usize,
}

impl Default for Settings {
    fn default() -> Settings {
        Settings { interval_ms: 500, fanout: 3 }
    }
}

impl Settings {
    /// Checks that the settings are in range.
    ///
    /// # Errors
    /// [`ConfigError::Interval`] or [`ConfigError::Fanout`].
    pub fn validate(&self) -> Result<(), ConfigError> {
        if !(50..=10_000).contains(&self.interval_ms) {
            return Err(ConfigError::Interval(self.interval_ms));
        }
        if !(1..=16).contains(&self.fanout) {
            return Err(ConfigError::Fanout(self.fanout));
        }
        Ok(())
    }

    pub(super) fn interval_ns(&self) -> u64 {
        self.interval_ms * 1_000_000
    }
}

/// The reason why gossip cannot start.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConfigError {
    /// The interval is out of range.
    #[error("gossip interval of {0} ms is out of range; use 50 to 10000 ms (default 500)")]
    Interval(u64),
    /// The fan-out is out of range.
    #[error("gossip fan-out of {0} is out of range; use 1 to 16 (default 3)")]
    Fanout(usize),
    /// The node ID or the boot count is 0.
    #[error("cannot gossip as node {node} with boot count {boot}; both must be at least 1")]
    Identity {
        /// The node ID that was given.
        node: NodeId,
        /// The boot count that was given.
        boot: u32,
    },
}
