//! Tests of secured clusters.

pub mod tls;
pub mod tokens;
