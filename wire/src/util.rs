//! Helpers for decoding, prefetching and hashing.

pub mod codec;
pub mod crc;
mod handlers;
pub mod hex;
pub mod packer;
pub mod prefetch;
pub mod splitmix;
