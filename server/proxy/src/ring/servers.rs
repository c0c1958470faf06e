//! Parses the list of Redis servers, and places servers and keys on the hash ring.

use super::credentials::Credentials;
use ringkv_wire::ids::{KeyspaceId, NodeId, Position};
use ringkv_wire::ring::hash::{Routing, key_hash, position};
use ringkv_wire::ring::placement::Ring;
use ringkv_wire::ring::topology::NodeInfo;
use std::net::{Ipv4Addr, SocketAddr};
use std::str::FromStr;

/// The default weight, which gives a server 150 virtual nodes.
const DEFAULT_WEIGHT: u16 = 100;
/// The port of a URL that names none.
const DEFAULT_PORT: u16 = 6379;
/// The keyspace ID used for hashing. Redis servers have no keyspaces, and those of a ringkv cluster start at 1.
const KEYSPACE: KeyspaceId = KeyspaceId(0);

/// A Redis server, parsed from `host:port` or `redis://[user:password@]host[:port]`, with an optional `*weight`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Server {
    /// The address as `host:port`. This exact text also determines the positions of the server's virtual nodes.
    pub name: String,
    /// Relative share of the keys, 1 to 10,000. The default is 100.
    pub weight: u16,
    /// What the proxy sends in `AUTH`, if anything.
    pub credentials: Option<Credentials>,
}

/// An invalid server or server list.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ServersError {
    /// The text is not `host:port` or `host:port*weight`.
    #[error("invalid server '{0}': expected host:port or host:port*weight")]
    Syntax(String),
    /// A text that may contain a password is invalid. The error therefore does not quote it.
    #[error(
        "invalid server (not shown, because it may contain a password): expected host:port or \
         redis://[user:password@]host[:port][/0], with an optional *weight; write a comma in a password as %2C; \
         TLS and databases other than 0 are not supported"
    )]
    Url,
    /// The weight is not a number from 1 to 10,000.
    #[error("invalid weight for server '{0}': expected 1 to 10000 (the default is 100)")]
    Weight(String),
    /// A server is listed twice.
    #[error("server '{0}' is listed twice")]
    Duplicate(String),
    /// Two server names have the same 32-bit hash.
    #[error("server names '{0}' and '{1}' have the same hash; use a different name or address for one of them")]
    Collision(String, String),
    /// The list is empty.
    #[error("a ring needs at least one server")]
    Empty,
}

impl FromStr for Server {
    type Err = ServersError;

    fn from_str(text: &str) -> Result<Server, ServersError> {
        match text.strip_prefix("redis://") {
            Some(url) => parse_url(url).ok_or(ServersError::Url),
            None if may_hold_password(text) => Err(ServersError::Url),
            None => {
                let (name, weight) = split_weight(text)?;
                Server::new(name, weight).ok_or_else(|| ServersError::Syntax(text.into()))
            }
        }
    }
}

/// Parses servers that are separated by commas.
///
/// # Errors
/// If a server is invalid. The error quotes nothing from a list that may contain a password.
pub fn parse_list(list: &str) -> Result<Vec<Server>, ServersError> {
    let servers: Result<_, _> = list.split(',').map(str::parse).collect();
    servers.map_err(|error| if may_hold_password(list) { ServersError::Url } else { error })
}

fn may_hold_password(text: &str) -> bool {
    text.contains(['@', '/', '?', '='])
}

/// Parses the part of a URL after `redis://`.
fn parse_url(url: &str) -> Option<Server> {
    let (credentials, rest) = match url.rsplit_once('@') {
        Some((user_info, rest)) => (Some(Credentials::from_url(user_info)?), rest),
        None => (None, url),
    };
    let (rest, weight) = split_weight(rest).ok()?;
    let address = rest.strip_suffix("/0").or(rest.strip_suffix('/')).unwrap_or(rest);
    let has_port = address.contains(':') && !address.ends_with(']');
    let name = if has_port { address.to_owned() } else { format!("{address}:{DEFAULT_PORT}") };
    Some(Server { credentials, ..Server::new(&name, weight).filter(|_| !may_hold_password(address))? })
}

fn split_weight(text: &str) -> Result<(&str, u16), ServersError> {
    let Some((name, weight)) = text.split_once('*') else { return Ok((text, DEFAULT_WEIGHT)) };
    let weight = weight.parse().ok().filter(|weight| (1..=10_000).contains(weight));
    Ok((name, weight.ok_or_else(|| ServersError::Weight(name.into()))?))
}

impl Server {
    /// Returns a server without credentials, or `None` if `name` is not `host:port`.
    fn new(name: &str, weight: u16) -> Option<Server> {
        let (host, port) = name.rsplit_once(':')?;
        let is_valid = !host.is_empty() && matches!(port.parse(), Ok(1..=u16::MAX));
        is_valid.then(|| Server { name: name.to_owned(), weight, credentials: None })
    }

    /// Returns the node ID, a hash of the name alone.
    ///
    /// Placement is therefore independent of list order, and a join or leave moves no other server's virtual nodes.
    fn id(&self) -> NodeId {
        NodeId(position(key_hash(KEYSPACE, self.name.as_bytes())).0)
    }

    fn node(&self) -> NodeInfo {
        // The ring uses only IDs and weights, but skips nodes without a store, so supply a placeholder address.
        let unspecified = SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0));
        NodeInfo { weight: self.weight, ..NodeInfo::new(self.id(), unspecified.into(), 1) }
    }
}

/// Builds the hash ring of `servers`, with 150 virtual nodes per 100 units of weight.
///
/// # Errors
/// If the list is empty, or two servers have the same name or name hash.
pub fn ring(servers: &[Server]) -> Result<Ring, ServersError> {
    for (at, server) in servers.iter().enumerate() {
        if let Some(other) = servers.iter().take(at).find(|other| other.id() == server.id()) {
            return Err(if other.name == server.name {
                ServersError::Duplicate(server.name.clone())
            } else {
                ServersError::Collision(other.name.clone(), server.name.clone())
            });
        }
    }
    let nodes: Vec<NodeInfo> = servers.iter().map(Server::node).collect();
    if nodes.is_empty() { Err(ServersError::Empty) } else { Ok(Ring::new(&nodes)) }
}

/// Returns a key's 64-bit hash and its position on the ring.
///
/// If the key has a non-empty hash tag between `{` and `}`, only the tag is hashed.
pub fn key_position(key: &[u8]) -> (u64, Position) {
    let hash = key_hash(KEYSPACE, Routing::HashTag.routing_key(key));
    (hash, position(hash))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn servers(list: &str) -> Vec<Server> {
        list.split(',').map(|server| server.parse().unwrap()).collect()
    }

    fn owners(list: &str) -> Vec<String> {
        let servers = servers(list);
        let ring = ring(&servers).unwrap();
        let owner = |key: u32| {
            servers[ring.first_successor(key_position(format!("key:{key}").as_bytes()).1, |_| true).unwrap()]
                .name
                .clone()
        };
        (0..3000).map(owner).collect()
    }

    #[test]
    fn server_lists_are_validated() {
        assert_eq!("a:1*50".parse(), Ok(Server { name: "a:1".into(), weight: 50, credentials: None }));
        assert_eq!("[::1]:6379".parse(), Ok(Server { name: "[::1]:6379".into(), weight: 100, credentials: None }));
        for bad in ["a", ":1", "a:0", "a:99999", "a:x", "a:1*0", "a:1*x", "a:1*70000", ""] {
            assert!(bad.parse::<Server>().is_err(), "{bad}");
        }
        assert_eq!(ring(&servers("a:1,b:1,a:1*50")).err(), Some(ServersError::Duplicate("a:1".into())));
        assert_eq!(ring(&[]).err(), Some(ServersError::Empty));
    }

    #[test]
    fn urls_carry_credentials_that_affect_neither_names_nor_errors() {
        for (url, name, weight, auth) in [
            ("redis://a", "a:6379", 100, None),
            ("redis://:se*c@ret@[::1]/0*50", "[::1]:6379", 50, Some("se*c@ret")),
            ("redis://me:se%2Cc:ret@a:1/", "a:1", 100, Some("me se,c:ret")),
        ] {
            let server: Server = url.parse().unwrap();
            let words = server.credentials.as_ref().map(|found| found.auth_command()[1..].join(&b' '));
            assert_eq!((&*server.name, server.weight, words.as_deref()), (name, weight, auth.map(str::as_bytes)));
            assert!(!format!("{server:?}").contains("ret"));
        }
        for bad in [
            "redis://:secret@a:x",
            "redis://:secret@a:1/2",
            "redis://:secret@a:1*0",
            "rediss://:secret@a:1",
            "redis://secret@a:1",
            "redis://me:1,secret,x@a:1",
            "redis://a?password=secret",
            "me:secret@a:1",
        ] {
            assert_eq!(parse_list(bad), Err(ServersError::Url), "{bad}");
        }
    }

    #[test]
    fn placement_is_independent_of_list_order() {
        assert_eq!(owners("a:1,b:1,c:1"), owners("c:1,a:1,b:1"));
    }

    /// Proxies of different versions must route each key to the same server.
    #[test]
    fn placement_is_stable_across_versions() {
        assert_eq!(key_position(b"key:1"), (9_873_374_556_821_680_160, Position(2_298_824_153)));
        assert_eq!(owners("a:1,b:1,c:1")[..8].concat(), "c:1a:1a:1b:1c:1b:1c:1b:1");
    }

    #[test]
    fn removing_a_server_moves_only_its_keys() {
        let before = owners("a:1,b:1,c:1");
        let after = owners("a:1,c:1");
        for (before, after) in before.iter().zip(&after).filter(|(before, _)| *before != "b:1") {
            assert_eq!(before, after);
        }
        let count_of = |owners: &[String], name: &str| owners.iter().filter(|owner| *owner == name).count();
        assert!((700..1300).contains(&count_of(&before, "b:1")), "{} of 3000 keys", count_of(&before, "b:1"));
        let heavy = owners("a:1,b:1*400,c:1");
        assert!((1700..2300).contains(&count_of(&heavy, "b:1")), "{} of 3000 keys", count_of(&heavy, "b:1"));
    }

    #[test]
    fn hash_tags_colocate_keys() {
        assert_eq!(key_position(b"{user}:name"), key_position(b"{user}:age"));
        assert_ne!(key_position(b"{}a"), key_position(b"{}b"));
    }
}
