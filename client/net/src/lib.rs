//! Opens connections to ringkv nodes on tokio: name resolution, TCP connect and the handshake.
//!
//! The client and the server both use the [`Dialer`]. `docs/design/addresses.md` explains the design.

mod dialer;
mod resolver;

pub use dialer::{DialError, Dialer, read_hello};
pub use resolver::Resolver;
