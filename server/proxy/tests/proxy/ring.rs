//! Tests of ring mode against real and fake Redis servers.

mod access;
mod commands;
mod links;
mod outages;
mod scenario;
