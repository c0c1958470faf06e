//! Network addresses of the form `host:port` (PROTOCOL.md §6.3).
//!
//! An address says where to find a node, and never which node it is. The handshake checks the identity.

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;
use std::sync::Arc;

/// Maximum length of one label of a host name, in bytes (RFC 1035 §2.3.4).
const LABEL_BYTES_MAX: usize = 63;

/// A host and a port. The host is a DNS name, an IPv4 address, or an IPv6 address in brackets.
///
/// This type never resolves a name. Cloning is cheap.
///
/// ```
/// use ringkv_wire::address::Address;
///
/// let named: Address = "db-1.example.com:7400".parse()?;
/// assert_eq!((named.socket_addr(), named.to_string().as_str()), (None, "db-1.example.com:7400"));
/// assert!("[::1]:7400".parse::<Address>()?.is_loopback());
/// # Ok::<(), ringkv_wire::address::AddressError>(())
/// ```
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Address(Repr);

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Repr {
    Ip(SocketAddr),
    Name(Arc<str>, u16),
}

/// The reason why a text is not an [`Address`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid address {text:?}: {reason}; expected HOST:PORT, such as db1:7400, 10.0.0.1:7400 or [fd00::1]:7400")]
pub struct AddressError {
    text: String,
    reason: &'static str,
}

impl Serialize for Address {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Address {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Address, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(serde::de::Error::custom)
    }
}

impl Address {
    /// Maximum length of the text, in bytes. A gossip record stores the length in one byte.
    pub const BYTES_MAX: usize = 255;

    /// Returns the length of the text that `Display` writes, in bytes.
    pub(crate) fn text_bytes(&self) -> usize {
        match &self.0 {
            Repr::Ip(address) => address.to_string().len(),
            Repr::Name(name, port) => name.len() + 2 + port.ilog10() as usize,
        }
    }

    /// Returns the IP address and port, or `None` if the host is a name.
    pub fn socket_addr(&self) -> Option<SocketAddr> {
        match self.0 {
            Repr::Ip(address) => Some(address),
            Repr::Name(..) => None,
        }
    }

    /// Returns whether the host is a loopback IP address or the name `localhost`.
    pub fn is_loopback(&self) -> bool {
        match &self.0 {
            Repr::Ip(address) => address.ip().to_canonical().is_loopback(),
            Repr::Name(name, _) => name.eq_ignore_ascii_case("localhost"),
        }
    }

    /// Returns whether the host is `0.0.0.0` or `[::]`. A server can listen there, but no other machine can connect.
    pub fn is_wildcard(&self) -> bool {
        self.socket_addr().is_some_and(|address| address.ip().to_canonical().is_unspecified())
    }

    /// Returns the CRC-32C of the address's text with its lowest bit set. Handshakes compare addresses by it.
    pub fn fingerprint(&self) -> u32 {
        crate::checksum(self.to_string().as_bytes()) | 1
    }
}

impl From<SocketAddr> for Address {
    fn from(address: SocketAddr) -> Address {
        Address(Repr::Ip(address))
    }
}

impl FromStr for Address {
    type Err = AddressError;

    /// Parses `host:port`, of at most 255 bytes. The port is 1 to 65535. A name has letters, digits, `-`, `_` and dots.
    fn from_str(text: &str) -> Result<Address, AddressError> {
        let invalid = |reason| AddressError { text: text.to_owned(), reason };
        let split = text.rsplit_once(':').filter(|_| !text.ends_with(']'));
        let (host, port) = split.ok_or_else(|| invalid("the port is missing"))?;
        if let Ok(address) = text.parse::<SocketAddr>()
            && address.port() != 0
        {
            return Ok(address.into());
        }
        if text.parse::<IpAddr>().is_ok() || (host.contains(':') && !host.starts_with('[')) {
            return Err(invalid("the host contains a colon, which only an IPv6 address in brackets may"));
        }
        let port = port.parse::<u16>().ok().filter(|port| *port != 0);
        let port = port.ok_or_else(|| invalid("the port must be 1 to 65535"))?;
        if !is_host_name(host) {
            return Err(invalid("the host is neither a DNS name nor an IP address"));
        }
        if text.len() > Address::BYTES_MAX {
            return Err(invalid("it is longer than 255 bytes"));
        }
        Ok(Address(Repr::Name(host.into(), port)))
    }
}

/// Checks the syntax of RFC 1123 §2.1. Underscores are allowed too, because container runtimes use them.
fn is_host_name(host: &str) -> bool {
    let name = host.trim_suffix('.');
    let is_label = |label: &str| {
        (1..=LABEL_BYTES_MAX).contains(&label.len())
            && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_'))
    };
    // The C library reads `10.1` or `0` as an IP address. Such a host is a typing error and not a name.
    let is_numeric = name.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.');
    name.split('.').all(is_label) && !is_numeric
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            Repr::Ip(address) => address.fmt(f),
            Repr::Name(name, port) => f.pad(&format!("{name}:{port}")),
        }
    }
}

impl fmt::Debug for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn valid_addresses_round_trip() {
        let longest = format!("{0}.{0}.{0}.{1}:65535", "a".repeat(63), "b".repeat(57));
        for text in ["db1:1", "kv-0.kv.svc.:7400", "my_db:7400", "10.0.0.1:7400", "[fe80::1%2]:7400", &longest] {
            let address = text.parse::<Address>().unwrap();
            assert_eq!((address.to_string().as_str(), address.text_bytes()), (text, text.len()));
        }
    }

    #[test]
    fn errors_name_the_invalid_part() {
        let long_label = format!("{}:1", "a".repeat(64));
        let long_name = format!("{}a:1", "a.".repeat(127));
        for (reason, texts) in [
            ("port is missing", &["", "db1", "10.0.0.1", "[::1]"][..]),
            ("1 to 65535", &["db1:", "db1:0", "db1:65536", "db1:http", "10.0.0.1:0", "[::1]:0"]),
            ("brackets", &["::1", "fd00::1:7400", "http://db1:7400"]),
            ("neither", &[":1", ".:1", "a..b:1", "a b:1", "a\0:1", "süd:1", "0:1", "10.0.0.256:1", "[db1]:1"]),
            ("neither", &[&long_label]),
            ("longer than 255", &[&long_name]),
        ] {
            for text in texts {
                let message = text.parse::<Address>().unwrap_err().to_string();
                assert!(message.contains(reason), "{message}");
            }
        }
    }

    #[test]
    fn wildcard_and_loopback_hosts_are_recognized() {
        let kind = |text: &str| text.parse::<Address>().map(|a| (a.is_wildcard(), a.is_loopback())).unwrap();
        assert_eq!(["0.0.0.0:1", "[::]:1", "[::ffff:0.0.0.0]:1"].map(kind), [(true, false); 3]);
        assert_eq!(["127.0.0.9:1", "[::1]:1", "localhost:1"].map(kind), [(false, true); 3]);
        assert_eq!(["10.0.0.1:1", "db1:1"].map(kind), [(false, false); 2]);
    }
}
