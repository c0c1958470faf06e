//! The connection handshake: each side first sends a 96-byte hello (PROTOCOL.md §2).

use crate::codec::{WireError, check_zeros};
use crate::entry::check_crc;
use crate::ids::{ClientId, ClusterId, NodeId, StoreId};
use crate::limits;
use std::fmt;
use zerocopy::little_endian::{U16, U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

/// Size of a hello, in bytes.
pub const HELLO_BYTES: usize = 96;
const MAGIC: u32 = u32::from_le_bytes(*b"RKVH");
/// The store number that means "any store of the target node".
pub const ANY_STORE: u16 = 0xffff;

/// The type of endpoint that sends a hello.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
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
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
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
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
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
    /// The sender's node was removed from the cluster.
    Removed = 5,
    /// The accepting node has not founded or joined a cluster yet.
    NoCluster = 6,
    /// The accepting side has too many connections.
    Busy = 7,
    /// The accepting side is still starting.
    Starting = 8,
}

/// Explains the accepting side's answer to a user, with a remedy where there is one.
impl fmt::Display for HandshakeStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            HandshakeStatus::None => "the reply is not that of a ringkv node; check the address",
            HandshakeStatus::Accepted => "the node accepted the connection",
            HandshakeStatus::UnsupportedVersion => {
                "the node uses another protocol version; run the same ringkv release on both sides"
            }
            HandshakeStatus::WrongCluster => "the node belongs to another cluster; check the seeds",
            HandshakeStatus::WrongStore => {
                "the node at this address does not run that store; check the nodes' --advertise addresses"
            }
            HandshakeStatus::Removed => "the connecting node was removed from the cluster",
            HandshakeStatus::NoCluster => {
                "the node belongs to no cluster yet; run `kvctl cluster init` once to found one"
            }
            HandshakeStatus::Busy => {
                "the node has too many clients; close idle connections, or raise the node's `ulimit -n`"
            }
            HandshakeStatus::Starting => "the node is still starting; retry later",
        })
    }
}

/// A decoded hello. Fields that do not apply to the sender's role are zero.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Hello {
    /// The lowest and highest supported protocol versions.
    pub versions: (u16, u16),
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
    zero: [u8; 28],
    crc: U32,
}
const _: () = assert!(size_of::<HelloLayout>() == HELLO_BYTES);

impl Hello {
    /// Returns the hello with which `client` opens a connection to `target`.
    pub fn client(client: ClientId, target: StoreId) -> Hello {
        Hello {
            versions: (limits::VERSION, limits::VERSION),
            cluster: ClusterId::default(),
            role: Role::Client,
            status: HandshakeStatus::None,
            link: Link::Control,
            from: StoreId::default(),
            target,
            client,
            epoch: 0,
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
            zero: [0; 28],
            crc: U32::new(0),
        };
        layout.crc = U32::new(crc32c::crc32c(&layout.as_bytes()[..92]));
        zerocopy::transmute!(layout)
    }

    /// Decodes and validates a hello.
    ///
    /// # Errors
    /// [`WireError::UnsupportedVersion`] if the sender's version range excludes [`limits::VERSION`]. Other errors
    /// report a bad magic number, a checksum mismatch or an invalid field.
    pub fn decode(bytes: &[u8; HELLO_BYTES]) -> Result<Hello, WireError> {
        let layout: HelloLayout = zerocopy::transmute!(*bytes);
        if layout.magic.get() != MAGIC {
            return Err(WireError::BadMagic { got: layout.magic.get() });
        }
        check_crc("hello", layout.crc.get(), crc32c::crc32c(&bytes[..92]))?;
        let versions = (layout.version_low.get(), layout.version_high.get());
        if !(versions.0 <= limits::VERSION && limits::VERSION <= versions.1) {
            return Err(WireError::UnsupportedVersion { got: versions.1 });
        }
        // Another version may use the reserved bytes, so the version check comes first.
        check_zeros(&layout.zero)?;
        if layout.flags != 0 {
            return Err(WireError::InvalidValue { what: "hello flags", got: u64::from(layout.flags) });
        }
        Ok(Hello {
            versions,
            cluster: ClusterId(layout.cluster),
            role: match layout.role {
                1 => Role::Client,
                2 => Role::Store,
                3 => Role::Admin,
                got => return Err(WireError::InvalidValue { what: "role", got: u64::from(got) }),
            },
            status: match layout.status {
                0 => HandshakeStatus::None,
                1 => HandshakeStatus::Accepted,
                2 => HandshakeStatus::UnsupportedVersion,
                3 => HandshakeStatus::WrongCluster,
                4 => HandshakeStatus::WrongStore,
                5 => HandshakeStatus::Removed,
                6 => HandshakeStatus::NoCluster,
                7 => HandshakeStatus::Busy,
                8 => HandshakeStatus::Starting,
                got => return Err(WireError::InvalidValue { what: "handshake status", got: u64::from(got) }),
            },
            link: match layout.link {
                0 => Link::Control,
                1 => Link::Bulk,
                2 => Link::Append,
                got => return Err(WireError::InvalidValue { what: "link", got: u64::from(got) }),
            },
            from: StoreId { node: NodeId(layout.from_node.get()), store: layout.from_store.get() },
            target: StoreId { node: NodeId(layout.target_node.get()), store: layout.target_store.get() },
            client: ClientId(layout.client),
            epoch: layout.epoch.get(),
        })
    }

    /// Returns whether the sender's version range includes [`limits::VERSION`].
    pub fn is_version_compatible(&self) -> bool {
        self.versions.0 <= limits::VERSION && limits::VERSION <= self.versions.1
    }
}
