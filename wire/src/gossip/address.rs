//! The address type of gossip records.

use crate::codec::WireError;
use std::net::Ipv6Addr;
use std::sync::Arc;
use std::{fmt, str};

/// A validated `host:port` string of at most 255 bytes. The host is a name, an IPv4 address, or an IPv6 address in
/// brackets. The port is 1 to 65,535.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Address(Arc<str>);

impl Address {
    /// Maximum length, in bytes.
    pub const BYTES_MAX: usize = 255;

    /// Returns the address as `host:port`.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl str::FromStr for Address {
    type Err = WireError;

    fn from_str(text: &str) -> Result<Address, WireError> {
        let (host, port) = text.rsplit_once(':').unwrap_or_default();
        let valid_host = match host.strip_prefix('[').and_then(|host| host.strip_suffix(']')) {
            Some(ip) => ip.parse::<Ipv6Addr>().is_ok(),
            None => !host.is_empty() && host.bytes().all(|b| b.is_ascii_alphanumeric() || b"-._".contains(&b)),
        };
        let valid_port = !port.starts_with(['+', '0']) && port.parse::<u16>().is_ok();
        if !valid_host || !valid_port || text.len() > Address::BYTES_MAX {
            return Err(super::invalid("address, expected host:port in at most 255 bytes; length", text.len() as u64));
        }
        Ok(Address(text.into()))
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}
