//! Access control: tokens, their rights, and the part of the cluster map that only nodes receive (PROTOCOL.md §12).
//!
//! A client proves its identity with a [`Token`] in its hello. The map stores only the token's SHA-256 hash, in a
//! [`TokenInfo`]. `docs/design/security.md` explains the design.

mod encoding;
mod grant;
mod token;

pub use grant::{Grant, Right};
pub use token::{InvalidToken, Token, TokenHash};

#[cfg(feature = "authenticate")]
use crate::hello::HandshakeStatus;
use crate::ids::NodeId;
use crate::limits::TOKENS_MAX;
use serde::{Deserialize, Serialize};
use std::fmt;

/// The name of the token with which a secured cluster is founded.
pub const FIRST_TOKEN_NAME: &str = "admin";

/// The identity of the remote side of a connection, as far as the transport layer has verified it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transport {
    /// The connection has no TLS.
    Unsecured,
    /// The connection has TLS, and the remote side has proved nothing.
    Anonymous,
    /// The remote side is no member, but has a node's certificate from the CA with this key hash. It has the rights of
    /// the token with the same hash, if the cluster has one.
    Certified(TokenHash),
    /// The remote side has the private key of this member.
    Node(NodeId),
    /// The remote side claims to be a node that was removed or evicted.
    Removed,
}

/// The public Ed25519 key by which a member of a secured cluster proves its identity (RFC 8032).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(from = "TokenHash", into = "TokenHash")]
pub struct NodeKey(pub [u8; 32]);

/// The two types share their text form.
impl From<TokenHash> for NodeKey {
    fn from(hex: TokenHash) -> NodeKey {
        NodeKey(hex.0)
    }
}

impl From<NodeKey> for TokenHash {
    fn from(key: NodeKey) -> TokenHash {
        TokenHash(key.0)
    }
}

/// The part of a secured cluster's map that only nodes receive in full.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Security {
    /// The tokens that are not revoked, sorted by hash. A client's copy of the map has only the client's own token.
    pub tokens: Vec<TokenInfo>,
    /// The certificate authorities and keys of the cluster. A client's copy of the map has only their revision.
    pub trust: Trust,
    /// Set while the cluster waits for a node to replace `trust`.
    pub rotation: Option<Rotation>,
}

/// A request to replace the shared secrets of a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rotation {
    /// The epoch of the last eviction that the rotation follows, or 0 for none.
    pub eviction_epoch: u64,
}

/// The cluster's record of a token. Its name, grants and expiry never change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenInfo {
    /// The name under which the token is listed, revoked and logged.
    pub name: String,
    /// The hash of the token's secret.
    pub hash: TokenHash,
    /// The rights of the token's holder.
    pub grants: Vec<Grant>,
    /// The time of the creation, in ms since the Unix epoch. It is 0 for the token that founded the cluster.
    pub created_ms: u64,
    /// The time from which the token is refused, in ms since the Unix epoch.
    pub expires_ms: Option<u64>,
    /// The number of nodes that may still join with the token. `None` means any number, if it has that grant.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub joins_left: Option<u32>,
    /// The node whose key has created this token, or the token that has created it, and so on.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub origin: Option<NodeId>,
    /// The [`Trust::revision`] at which the token's credential was last written, as far as the cluster knows.
    #[serde(default)]
    pub pinned_revision: u64,
}

/// The TLS layer's state: certificate authorities, their keys, and gossip keys. The meta group only stores it.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Trust {
    /// The number of times that the state has been replaced.
    pub revision: u64,
    /// The next rotation drops a CA that the credentials from before this revision may pin. 0 means none.
    pub outdated_before: u64,
    /// At most [`TRUST_BYTES_MAX`](crate::limits::TRUST_BYTES_MAX) bytes. `Debug` hides them.
    #[serde(with = "encoding::base64_text")]
    pub bytes: Vec<u8>,
}

impl fmt::Debug for Trust {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Trust(revision {}, {} bytes)", self.revision, self.bytes.len())
    }
}

impl Security {
    /// Returns the state of a new cluster: one administrator's token that does not expire, and an empty trust state.
    pub fn founding(hash: TokenHash) -> Security {
        let admin = TokenInfo::new(FIRST_TOKEN_NAME.into(), hash, vec![Grant::cluster(Right::Admin)]);
        Security { tokens: vec![admin], ..Security::default() }
    }

    /// Lets the certificates of the CA with the key hash `authority` admit nodes, by a token with that hash.
    pub fn admit(&mut self, authority: TokenHash) {
        let name = format!("ca-{}", &authority.to_string()[..16]);
        let is_free = self.tokens.len() < TOKENS_MAX && self.tokens.iter().all(|token| token.name != name);
        if let (Err(at), true) = (self.tokens.binary_search_by_key(&authority, |token| token.hash), is_free) {
            self.tokens.insert(at, TokenInfo::new(name, authority, vec![Grant::cluster(Right::Join)]));
        }
    }

    /// Returns the token with this hash, even if it has expired.
    ///
    /// The comparison need not take constant time: its duration can reveal only parts of hashes, not of secrets.
    pub fn token(&self, hash: &TokenHash) -> Option<&TokenInfo> {
        self.tokens.binary_search_by(|info| info.hash.cmp(hash)).ok().and_then(|at| self.tokens.get(at))
    }

    /// Looks up `token` at the wall-clock time `wall_ms`. `epoch` is that of the map to which this state belongs.
    ///
    /// ```
    /// use ringkv_wire::access::{Right, Security, Token};
    ///
    /// let token = Token::generate([7; 32]); // Use random bytes.
    /// let security = Security::founding(token.hash());
    /// assert!(security.authenticate(&token, 1, 0).is_ok_and(|info| info.allows(Right::Write, Some("orders"))));
    /// assert!(security.authenticate(&Token::generate([8; 32]), 1, 0).is_err());
    /// ```
    ///
    /// # Errors
    /// [`HandshakeStatus::NewToken`] if only a later map can list the token, so that a retry may succeed. Otherwise
    /// [`HandshakeStatus::BadToken`] or [`HandshakeStatus::ExpiredToken`].
    #[cfg(feature = "authenticate")]
    pub fn authenticate(&self, token: &Token, epoch: u64, wall_ms: u64) -> Result<&TokenInfo, HandshakeStatus> {
        match self.token(&token.hash()) {
            Some(info) if info.has_expired(wall_ms) => Err(HandshakeStatus::ExpiredToken),
            Some(info) => Ok(info),
            None if token.epoch() > epoch => Err(HandshakeStatus::NewToken),
            None => Err(HandshakeStatus::BadToken),
        }
    }
}

impl TokenInfo {
    /// Returns a token without an expiry, an origin and a time of creation.
    pub fn new(name: String, hash: TokenHash, grants: Vec<Grant>) -> TokenInfo {
        let (created_ms, expires_ms, joins_left, origin, pinned_revision) = Default::default();
        TokenInfo { name, hash, grants, created_ms, expires_ms, joins_left, origin, pinned_revision }
    }

    /// Returns whether the token permits nothing but joins. Such tokens are meant to expire.
    pub fn only_joins(&self) -> bool {
        self.grants.iter().all(|grant| grant.right == Right::Join)
    }

    /// Returns whether the token has expired at `wall_ms`, in ms since the Unix epoch.
    pub fn has_expired(&self, wall_ms: u64) -> bool {
        self.expires_ms.is_some_and(|expires_ms| wall_ms >= expires_ms)
    }

    /// Returns whether the token has `right` on the keyspace with this name, or on the whole cluster for `None`.
    pub fn allows(&self, right: Right, keyspace: Option<&str>) -> bool {
        self.grants.iter().any(|grant| grant.allows(right, keyspace))
    }
}
