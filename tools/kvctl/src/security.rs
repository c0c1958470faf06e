//! The subcommands for the certificates and the tokens of a secured cluster.

pub mod tls;
pub mod token;
