//! The certificates and keys of a secured cluster, which `kvnode`, `kvctl` and `kvproxy` share.
//!
//! A [`Bundle`] is a node's certificate, key and CAs as PEM text. An operator supplies it as files, or a node issues it
//! to itself from the cluster's [`Trust`]. Clients rely on that certificate, and nodes on each
//! other's [`Member`] key. A [`JoinToken`] lets a new node join. All times are seconds since the Unix epoch.
//! `docs/design/security.md` explains the design.

mod bundle;
mod certificate;
pub mod cipher;
mod join_token;
mod member;
mod trust;

pub use bundle::{Bundle, Loaded, ServerFiles};
pub use certificate::{
    Summary, authority_of, expiry_of, is_valid, pins_all_authorities, pins_for_credential, pins_of, to_pem,
};
pub use join_token::JoinToken;
pub use member::{KEY_FILE, Member};
pub use trust::{NODE_LIFETIME_S, Trust};

use std::time::UNIX_EPOCH;

/// The folder in the data directory of a waiting node that has the [`Bundle`] with which `kvctl` founds a cluster.
pub const FOUNDING_DIR: &str = "founding";
/// The file in [`FOUNDING_DIR`] that has the node's local address.
pub const ADDRESS_FILE: &str = "address";
/// The file in the data directory in which a waiting node looks for a [`JoinToken`] by default.
pub const JOIN_TOKEN_FILE: &str = "join.token";

/// A certificate, a key or a token that cannot be used. The message has the cause and a remedy, and no secret.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Error(pub String);

impl From<rcgen::Error> for Error {
    fn from(error: rcgen::Error) -> Error {
        Error(format!("cannot create a certificate: {error}"))
    }
}

/// Returns the current time.
pub fn now_s() -> u64 {
    UNIX_EPOCH.elapsed().unwrap_or_default().as_secs()
}
