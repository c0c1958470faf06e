//! Canary tests, which validate the checkers. Stores with planted bugs must be caught, and correct stores must pass.
//!
//! The `toy` module has minimal stores with their own bugs. The canaries in `list` run the production store on a host
//! and disk that edit its inputs and outputs, so production code needs no test switches. Those in `eventual` and
//! `transactions` do the same, but follow a short script instead of a seed.
//!
//! Canaries that need long simulations are ignored by default. The ignored test `scan_all` measures each
//! canary's detection rate, stopping after 10 detections or 300 seeds.
//!
//! ```text
//! cargo test --profile sim -p kvsim --test sim -- --ignored --nocapture scan_all
//! ```
//!
//! The scans read environment variables. `ONLY=lease` selects canaries by a substring of their name, and `SEEDS` limits
//! the seeds. For `scan_all`, `SECONDS` sets the duration of a run and `ENOUGH` the number of detections.

pub mod api;
pub mod eventual;
mod list;
mod raft;
mod scan;
mod stress;
pub mod table_editor;
mod toy;
mod transactions;
mod wal_editor;
