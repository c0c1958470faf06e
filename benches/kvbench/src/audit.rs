//! The audit of eventual keyspaces: a recorded load on sets and counters, and the check of its history.
//!
//! Eventual keyspaces are not linearizable, so `lincheck` cannot judge them. [`record`] makes calls with random quorums
//! and coordinators. Later, [`inspect`] fetches the state of each replica, and [`check()`] compares the two. The
//! replicas can thus converge in between without any read.

mod check;
mod load;

pub use check::{Promises, check};
pub use load::{Load, inspect, record};

use serde::{Deserialize, Serialize};

/// One line of a history: a call with its result.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Call {
    /// The keyspace.
    pub keyspace: String,
    /// The key.
    pub key: String,
    /// The start of the call, in us since the start of the load.
    pub start_us: u64,
    /// The end of the call.
    pub end_us: u64,
    /// The operation and its result.
    #[serde(flatten)]
    pub op: Op,
}

/// An operation. A history omits the reads that have failed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "op", rename_all = "snake_case")]
pub enum Op {
    /// An addition of an element that no other call adds.
    Add {
        /// The element.
        element: String,
        /// The result.
        write: Write,
    },
    /// A removal, with the context of a read that showed the element.
    Remove {
        /// The element.
        element: String,
        /// The result.
        write: Write,
    },
    /// A removal by the client that has added the element, with a context from before that. It must have no effect,
    /// unless the addition got no reply.
    StaleRemove {
        /// The element.
        element: String,
    },
    /// An increment.
    Increment {
        /// The amount.
        amount: u32,
        /// The result.
        write: Write,
    },
    /// A read from R replicas.
    Read {
        /// R.
        quorum: u8,
        /// The result.
        state: State,
    },
    /// The state of one replica after the load, once the replicas have converged.
    Final {
        /// The replica's store.
        store: String,
        /// The replica's state.
        state: State,
    },
}

/// The value of a key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum State {
    /// A set.
    Set {
        /// The elements.
        elements: Vec<String>,
        /// The version vector, as pairs of an actor in hexadecimal and a counter.
        clock: Vec<(String, u64)>,
    },
    /// A counter.
    Counter(i64),
}

/// The options and the result of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Write {
    /// W.
    pub quorum: u8,
    /// Whether only replicas counted toward W.
    pub is_strict: bool,
    /// The answer.
    pub outcome: Outcome,
    /// The number of nodes that have stored the write, according to the answer.
    pub copies: u8,
    /// Whether the client sent the write more than once. Each attempt at an addition can take effect by itself.
    pub was_resent: bool,
}

/// The answer to a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    /// The write is stored on at least W nodes.
    Acknowledged,
    /// The write is stored on fewer than W nodes.
    Underreplicated,
    /// The write may take effect at any time, or never.
    Unknown,
    /// The write was not applied.
    Failed,
}
