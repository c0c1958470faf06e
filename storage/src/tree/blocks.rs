//! How a tree gets table blocks into memory: reads after a block cache miss, and cache warm-up.

pub(crate) mod block_fetch;
pub(crate) mod cache_warmup;
pub(crate) mod single_flight;
