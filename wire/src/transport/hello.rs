//! The connection handshake: each side first sends a 128-byte hello (PROTOCOL.md §2).

use crate::access::Token;
use crate::address::Address;
use crate::codec::{WireError, check_zeros, ensure, variant};
use crate::entry::check_crc;
use crate::ids::{ClientId, ClusterId, StoreId};
use crate::protocol::{SUPPORTED, Versions, negotiate};
use crate::ring::topology::ClusterMap;
use std::fmt;
use zerocopy::little_endian::{U16, U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, TryFromBytes, Unaligned};

/// Size of a hello, in bytes.
pub const HELLO_BYTES: usize = 128;
const CRC_OFFSET: usize = HELLO_BYTES - 4;
const MAGIC: u32 = u32::from_le_bytes(*b"RKVH");
/// The store number that means "any store of the target node".
pub const ANY_STORE: u16 = 0xffff;

/// The type of endpoint that sends a hello.
#[derive(Clone, Copy, Debug, PartialEq, Eq, TryFromBytes)]
#[repr(u8)]
pub enum Role {
    /// A client.
    Client = 1,
    /// A store.
    Store = 2,
    /// An administration tool.
    Admin = 3,
}

/// The purpose of a connection between two stores. Separate links keep payload from delaying heartbeats and votes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, TryFromBytes)]
#[repr(u8)]
pub enum Link {
    /// Raft messages other than appends: heartbeats, votes and acknowledgments.
    Control = 0,
    /// Snapshot messages, large appends, and the appends that catch a follower up from the WAL.
    Bulk = 1,
    /// All other appends, and meta messages.
    Append = 2,
}

/// The result of the handshake, reported by the accepting side.
#[derive(Clone, Copy, Debug, PartialEq, Eq, TryFromBytes)]
#[repr(u8)]
pub enum HandshakeStatus {
    /// No result: this is the hello of the connecting side.
    None = 0,
    /// The connection is accepted.
    Accepted = 1,
    /// The two sides have no protocol version in common.
    UnsupportedVersion = 2,
    /// The cluster IDs differ.
    WrongCluster = 3,
    /// The connection did not reach the requested node or store.
    WrongStore = 4,
    /// The sender's node was removed or evicted from the cluster.
    Removed = 5,
    /// The accepting node has not founded or joined a cluster yet.
    NoCluster = 6,
    /// The accepting side has too many connections.
    Busy = 7,
    /// The accepting side is still starting.
    Starting = 8,
    /// The cluster is secured, and the hello has no token or has arrived without TLS.
    NoToken = 9,
    /// The cluster has never had the token, or has revoked it.
    BadToken = 10,
    /// The token has expired.
    ExpiredToken = 11,
    /// The token is newer than the cluster map of the accepting side.
    NewToken = 12,
    /// The sender has the role store, but has not proved that it is that member.
    NotANode = 13,
    /// The sender is a store that does not support the cluster's active version. The reply's versions start with it.
    Outdated = 14,
}

impl HandshakeStatus {
    /// Returns whether the cluster has refused the sender's credential, so that no retry and no other node will help.
    pub fn is_denial(self) -> bool {
        use HandshakeStatus::{BadToken, ExpiredToken, NoToken, NotANode};
        matches!(self, NoToken | BadToken | ExpiredToken | NotANode)
    }
}

/// Explains the accepting side's answer to a user, with a remedy where there is one.
impl fmt::Display for HandshakeStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            HandshakeStatus::None => "the reply is not that of a ringkv node; check the address",
            HandshakeStatus::Accepted => "the node accepted the connection",
            HandshakeStatus::UnsupportedVersion => {
                "the two sides have no protocol version in common; upgrade the older one"
            }
            HandshakeStatus::WrongCluster => {
                "the node belongs to another cluster; check the seeds, or restart the client if the cluster was \
                 recovered or restored"
            }
            HandshakeStatus::WrongStore => {
                "the node at this address does not run that store; check the nodes' --advertise addresses"
            }
            HandshakeStatus::Removed => "the connecting node was removed or evicted from the cluster",
            HandshakeStatus::NoCluster => {
                "the node belongs to no cluster yet; run `kvctl cluster init` once to found one"
            }
            HandshakeStatus::Busy => {
                "the node has too many clients; close idle ones, and share one client in each process"
            }
            HandshakeStatus::Starting => "the node is still starting; retry later",
            HandshakeStatus::NoToken => {
                "the cluster requires a credential; pass --credential-file, or set RINGKV_CREDENTIAL_FILE"
            }
            HandshakeStatus::BadToken => {
                "the token is revoked or unknown; ask an administrator for a new one (`kvctl token create`)"
            }
            HandshakeStatus::ExpiredToken => {
                "the token has expired; ask an administrator for a new one (`kvctl token create`)"
            }
            HandshakeStatus::NewToken => {
                "the node has not learned of the token yet; if this lasts, check the credential and `kvctl status`"
            }
            HandshakeStatus::NotANode => "only a member of the cluster may connect as a store, and only as itself",
            HandshakeStatus::Outdated => {
                "the connecting node is too old for the cluster's protocol version; upgrade it"
            }
        })
    }
}

/// A decoded hello. Fields that do not apply to the sender's role are zero.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Hello {
    /// The lowest and highest supported protocol versions.
    pub versions: Versions,
    /// The cluster ID; zero if the sender does not know it yet.
    pub cluster: ClusterId,
    /// The sender's role.
    pub role: Role,
    /// The result of the handshake; `None` in the hello of the connecting side.
    pub status: HandshakeStatus,
    /// The purpose of the connection, between stores.
    pub link: Link,
    /// The sending store. The node ID is 0 for a client.
    pub from: StoreId,
    /// The requested store. Node 0 means any node, and [`ANY_STORE`] means any store.
    pub target: StoreId,
    /// The sending client's ID.
    pub client: ClientId,
    /// Epoch of the sender's cluster map; 0 if it has none.
    pub epoch: u64,
    /// The token of a client or a tool. Only the hello of the connecting side carries it, so a reply never echoes it.
    pub token: Option<Token>,
    /// In a store's reply: the [fingerprint](Address::fingerprint) of the address that the store
    /// advertises, if its map has that address. Otherwise 0.
    pub address: u32,
    /// In a store's reply to a client: the store's steady time in Unix ms. Otherwise 0.
    pub time_ms: u64,
}

#[derive(Clone, Copy, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct HelloLayout {
    magic: U32,
    version_low: U16,
    version_high: U16,
    cluster: [u8; 16],
    role: u8,
    flags: u8,
    status: u8,
    link: u8,
    from_node: U32,
    from_store: U16,
    target_store: U16,
    target_node: U32,
    client: [u8; 16],
    epoch: U64,
    token: [u8; 32],
    address: U32,
    time_ms: U64,
    zero: [u8; 16],
    crc: U32,
}
const _: () = assert!(size_of::<HelloLayout>() == HELLO_BYTES);

impl Hello {
    /// Returns the hello with which `client` opens a connection to `target`.
    pub fn client(client: ClientId, target: StoreId) -> Hello {
        Hello {
            versions: SUPPORTED,
            cluster: ClusterId::default(),
            role: Role::Client,
            status: HandshakeStatus::None,
            link: Link::Control,
            from: StoreId::default(),
            target,
            client,
            epoch: 0,
            token: None,
            address: 0,
            time_ms: 0,
        }
    }

    /// Encodes the hello, including its checksum.
    pub fn encode(&self) -> [u8; HELLO_BYTES] {
        let mut layout = HelloLayout {
            magic: U32::new(MAGIC),
            version_low: U16::new(self.versions.0),
            version_high: U16::new(self.versions.1),
            cluster: self.cluster.0,
            role: self.role as u8,
            flags: 0,
            status: self.status as u8,
            link: self.link as u8,
            from_node: U32::new(self.from.node.0),
            from_store: U16::new(self.from.store),
            target_store: U16::new(self.target.store),
            target_node: U32::new(self.target.node.0),
            client: self.client.0,
            epoch: U64::new(self.epoch),
            token: self.token.filter(|_| self.status == HandshakeStatus::None).map_or([0; 32], Token::to_bytes),
            address: U32::new(self.address),
            time_ms: U64::new(self.time_ms),
            zero: [0; 16],
            crc: U32::new(0),
        };
        layout.crc = U32::new(crate::checksum(&layout.as_bytes()[..CRC_OFFSET]));
        zerocopy::transmute!(layout)
    }

    /// Decodes and validates a hello.
    ///
    /// # Errors
    /// [`WireError::UnsupportedVersion`] if the sender's version range does not overlap [`SUPPORTED`]. Other errors
    /// report a bad magic number, a checksum mismatch or an invalid field.
    pub fn decode(bytes: &[u8; HELLO_BYTES]) -> Result<Hello, WireError> {
        let layout: HelloLayout = zerocopy::transmute!(*bytes);
        if layout.magic.get() != MAGIC {
            return Err(WireError::BadMagic { got: layout.magic.get() });
        }
        check_crc("hello", layout.crc.get(), crate::checksum(&bytes[..CRC_OFFSET]))?;
        let versions = (layout.version_low.get(), layout.version_high.get());
        if negotiate(SUPPORTED, versions).is_none() {
            return Err(WireError::UnsupportedVersion { got: versions.1 });
        }
        // Another version may use the reserved bytes, so the version check comes first.
        check_zeros(&layout.zero)?;
        if layout.status != HandshakeStatus::None as u8 {
            check_zeros(&layout.token)?;
        }
        ensure(layout.flags == 0, "hello flags", layout.flags.into())?;
        Ok(Hello {
            versions,
            cluster: ClusterId(layout.cluster),
            role: variant(layout.role, "role")?,
            status: variant(layout.status, "handshake status")?,
            link: variant(layout.link, "link")?,
            from: StoreId::new(layout.from_node.get(), layout.from_store.get()),
            target: StoreId::new(layout.target_node.get(), layout.target_store.get()),
            client: ClientId(layout.client),
            epoch: layout.epoch.get(),
            token: (layout.token != [0; 32]).then(|| Token::from_bytes(layout.token)),
            address: layout.address.get(),
            time_ms: layout.time_ms.get(),
        })
    }

    /// Returns whether the store that has sent this reply says that it runs at another address than `map` has for it.
    pub fn is_elsewhere_than(&self, map: &ClusterMap) -> bool {
        self.address != 0 && map.address(self.from).is_some_and(|listed| listed.fingerprint() != self.address)
    }

    /// Returns whether `map` cannot belong to the cluster of the store that has sent this reply, if that store still
    /// runs. Copies of data directories keep their cluster's ID, but their map says that the originals have moved.
    pub fn contradicts(&self, map: &ClusterMap) -> bool {
        self.cluster != map.cluster || (self.epoch <= map.epoch && self.is_elsewhere_than(map))
    }

    /// Explains to a user that this reply from `own` [contradicts](Hello::contradicts) the `map` from `other`.
    pub fn describe_conflict(&self, own: &Address, map: &ClusterMap, other: &Address) -> String {
        let theirs =
            if self.cluster == map.cluster { "another copy of it".into() } else { format!("cluster {}", map.cluster) };
        format!("{own} belongs to cluster {}, but {other} to {theirs}; give seeds of one cluster only", self.cluster)
    }

    /// Returns whether the sender's version range overlaps [`SUPPORTED`].
    pub fn is_version_compatible(&self) -> bool {
        negotiate(SUPPORTED, self.versions).is_some()
    }
}
