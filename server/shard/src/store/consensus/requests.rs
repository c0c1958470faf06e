//! Serves the reads and writes of clients on a Raft replica.

pub(super) mod read;
pub(super) mod stale_read;
pub(super) mod write;
