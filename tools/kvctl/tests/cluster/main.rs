//! Tests of kvctl's online commands on `kvnode` processes. Build `kvnode` first.

#![expect(clippy::unwrap_used, reason = "test code: a panic fails the test")]

mod backup;
mod compact;
mod dashboard;
mod data_api;
mod demo;
mod doctor;
mod eventual;
mod founding;
mod harness;
mod health;
mod keyspaces;
mod membership;
mod monitoring;
mod page;
mod read_levels;
mod recover;
mod scans;
mod split;
mod tls;
mod tokens;
mod watch;
