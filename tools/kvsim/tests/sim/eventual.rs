//! Scripted tests of eventual keyspaces. The checker sees every call, message and log entry of each script.

mod anti_entropy;
mod availability;
mod contexts;
mod dead_data;
mod expiry;
mod in_place;
mod links;
mod overlap;
mod owners;
mod purge;
mod retries;
mod scans;
