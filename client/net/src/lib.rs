//! Opens connections to ringkv nodes on tokio: name resolution, TCP connect and the handshake.
//!
//! The client and the server both use the [`Dialer`]. `docs/design/addresses.md` explains the design.
//! The [`admin`] module sends commands that change the cluster.

pub mod admin;
mod dialer;
mod resolver;
mod unique;

pub use dialer::{DialError, Dialer, read_hello};
pub use resolver::Resolver;
pub use unique::unique_id;
