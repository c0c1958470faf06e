//! The implementations of [`Target`](crate::Target).

#[cfg(feature = "etcd")]
pub mod etcd;
pub mod eventual;
pub mod null;
pub mod redis;
mod ringkv;
pub(crate) mod sharded;
