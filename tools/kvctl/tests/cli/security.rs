//! Tests of secured clusters.

mod flood;
pub mod tls;
pub mod tokens;
