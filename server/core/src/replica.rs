//! The state that a replica keeps beside its Raft log, the admission of its writes, and the evaluation of its commands.

pub mod admission;
pub mod change_log;
pub mod client_clock;
pub mod command;
pub mod freshness;
pub mod lock_queue;
pub mod sessions;
