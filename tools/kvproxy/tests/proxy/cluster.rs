//! Tests of cluster mode against a real 3-node cluster.

mod clients;
mod commands;
mod killed;
