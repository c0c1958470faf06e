//! Encoding and decoding of message bodies (PROTOCOL.md §6).

pub mod admin;
pub mod client;
pub mod config;
pub mod greeting;
pub mod heartbeat;
pub mod lock;
pub mod meta;
pub mod node;
pub mod peer;
pub mod pin;
pub mod query;
mod read_level;
pub mod recovery;
pub mod scan;
pub mod snapshot;
pub mod watch;
