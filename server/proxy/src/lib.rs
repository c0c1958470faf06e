//! A Redis protocol proxy for a ringkv cluster, or for independent Redis servers on a consistent-hash ring.
//!
//! The [`listener`] passes each client to one of the [`workers`]. There the client has a task ([`conn`]) and a reply
//! queue ([`outbox`]) that restores command order. Commands on keys go to one of two backends:
//!
//! - [`ring`] routes each key to a Redis server, over connections that all clients share.
//! - [`cluster`] turns a client's pipeline into calls of the ringkv client. [`commands`] has their semantics.

// A print could block a worker.
#![cfg_attr(not(test), deny(clippy::print_stdout, clippy::print_stderr))]

pub mod budget;
pub mod cluster;
pub mod commands;
pub mod conn;
pub mod import;
pub mod limits;
pub mod listener;
pub mod local;
pub mod metrics;
pub mod outbox;
pub mod resp;
pub mod ring;
pub mod scrape;
pub mod tls;
pub mod workers;

/// Locks state that the workers share. A panic aborts the process, so no thread ever sees a poisoned lock.
fn lock<T>(mutex: &std::sync::Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
}
