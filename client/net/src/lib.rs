//! Opens connections to ringkv nodes on tokio: name resolution, TCP connect, TLS and the handshake.
//!
//! The client and the server both use the [`Dialer`]. `docs/design/security.md` explains the design.
//! The [`admin`] module sends commands that change the cluster.

pub mod admin;
mod credential;
mod dialer;
mod resolver;
mod stream;
#[cfg(feature = "tls")]
pub mod tls;
#[cfg(not(feature = "tls"))]
#[path = "tls/disabled.rs"]
pub mod tls;
mod unique;

pub use credential::{Credential, CredentialError, has_credential, redact};
pub use dialer::{DialError, Dialer, read_hello};
pub use resolver::Resolver;
pub use stream::Stream;
pub use unique::unique_id;
