//! Serves the reads and writes of clients on a Raft replica.
//!
//! `read` and `stale_read` decide when a read may proceed. `lookup` then reads its keys, or `query` serves a scan or a
//! watch. `write` proposes the writes that pass `admission`, and `hold` pauses them for a read snapshot.

pub(super) mod admission;
pub(super) mod hold;
pub(crate) mod lookup;
pub(crate) mod query;
pub(super) mod read;
pub(super) mod stale_read;
pub(crate) mod write;
