//! Tests of cluster mode against a real 3-node cluster.

mod atomic;
mod auth;
mod clients;
mod commands;
mod contention;
mod differential;
mod eventual;
mod killed;
mod large_values;
mod multi_key;
mod order;
mod pipelines;
mod scripts;
mod threads;
mod watch;
