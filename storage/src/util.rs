//! General-purpose helpers of the engine: an async mutex, huge-page memory, hashing, byte comparison and varints.

pub mod async_mutex;
pub(crate) mod atomic_words;
pub(crate) mod hash;
pub(crate) mod pages;
pub(crate) mod varint;
