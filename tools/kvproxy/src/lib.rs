//! A Redis protocol proxy for a ringkv cluster, or for independent Redis servers on a consistent-hash ring.
//!
//! The proxy runs on one thread. Each client has a task ([`conn`]) and a reply queue ([`outbox`]) that restores command
//! order. Commands on keys go to one of two backends:
//!
//! - [`ring`] routes each key to a Redis server, over connections that all clients share.
//! - [`cluster`] turns a client's pipeline into calls of the ringkv client. [`commands`] has their semantics.

// A print could block the serving thread.
#![cfg_attr(not(test), deny(clippy::print_stdout, clippy::print_stderr))]

pub mod budget;
pub mod cluster;
pub mod commands;
pub mod conn;
pub mod limits;
pub mod listener;
pub mod local;
pub mod metrics;
pub mod outbox;
pub mod resp;
pub mod ring;
pub mod scrape;
