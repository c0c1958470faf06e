//! The wire protocol shared by ringkv clients and servers: handshake, framing, messages, log entries and the hash ring.
//!
//! `wire/PROTOCOL.md` is the specification, and comments cite its sections. Const assertions and golden tests check
//! every layout against it. This crate performs no I/O and uses no runtime, clock or randomness.

pub mod access;
pub mod address;
pub mod codec;
pub mod command;
pub mod entry;
pub mod eventual;
pub mod frame;
pub mod gossip;
pub mod hello;
pub mod ids;
pub mod limits;
pub mod msg;
pub mod prefetch;
pub mod protocol;
pub mod range;
pub mod ring;
pub mod splitmix;
pub mod status;
pub mod store_status;
pub mod value;
pub mod version;

/// Returns the CRC-32C of `bytes`, the checksum used on the network and on disk.
pub fn checksum(bytes: &[u8]) -> u32 {
    crc32c::crc32c(bytes)
}
