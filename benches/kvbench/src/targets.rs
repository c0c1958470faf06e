//! The targets other than a strong keyspace of ringkv.

#[cfg(feature = "etcd")]
pub mod etcd;
pub mod eventual;
pub mod null;
pub mod redis;
