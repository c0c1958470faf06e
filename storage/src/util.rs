//! General-purpose helpers of the engine: an async mutex, huge-page memory and varints.

pub mod async_mutex;
pub(crate) mod atomic_words;
pub mod page_pool;
pub(crate) mod pages;
pub(crate) mod varint;
