//! The checks of what clients get from strong keyspaces, and of the replicas' contents against the model.

pub mod lost_writes;
mod replica_state;
pub(super) mod replies;
pub mod scans;
pub mod snapshots;
pub(super) mod transactions;
pub mod watches;
