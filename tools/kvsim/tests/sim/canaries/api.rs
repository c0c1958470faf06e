//! Flaws in what strong keyspaces promise to clients: in retries, commands, scans and watches.

pub mod clients;
pub mod commands;
pub mod queries;
