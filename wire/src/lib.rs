//! The wire protocol shared by ringkv clients and servers: handshake, framing, messages, log entries and the hash ring.
//!
//! `wire/PROTOCOL.md` is the specification, and comments cite its sections. Const assertions and golden tests check
//! every layout against it. This crate performs no I/O and uses no runtime, clock or randomness.

pub mod access;
pub mod command;
pub mod entry;
pub mod eventual;
pub mod gossip;
pub mod msg;
pub mod ring;
pub mod store_status;
pub mod transaction;
mod transport;
mod types;
mod util;

pub use transport::{frame, hello, protocol};
pub use types::{address, ids, limits, range, status, value, version};
pub use util::crc::{checksum, checksum_append};
pub use util::{codec, hex, packer, prefetch, splitmix};
