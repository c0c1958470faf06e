//! Tests of ring mode against real and fake Redis servers.

mod commands;
mod links;
mod scenario;
