//! Tests of secured clusters.

pub mod files;
mod flood;
pub mod tls;
pub mod tokens;
