//! Limits and constants of the protocol. `wire/PROTOCOL.md` states the same values.

/// The highest protocol version that this build supports.
pub const VERSION: u16 = 14;
/// The lowest protocol version that this build supports.
pub const VERSION_MIN: u16 = 12;
/// The lowest version of a cluster map that this build decodes. The files of the releases 0.1 and 0.2 hold such maps,
/// and their layout is the same.
pub const MAP_VERSION_MIN: u16 = 8;

/// A reading of a client's clock covers the requests whose calls began up to this long after it, in ns.
pub const CLOCK_READING_NS: u64 = 1_000_000;

/// Number of snapshot transfers that a store runs in each direction.
pub const TRANSFERS_MAX: usize = 2;
/// Maximum key length, in bytes. The minimum is 1.
pub const KEY_BYTES_MAX: usize = 65_535;
/// Maximum value length, in bytes.
pub const VALUE_BYTES_MAX: usize = 16 << 20;
/// Maximum frame size including the header, in bytes.
pub const FRAME_BYTES_MAX: usize = 256 << 10;
/// Maximum size of a gossip datagram, in bytes. It fits the minimum IPv6 MTU, so it is never fragmented.
pub const DATAGRAM_BYTES_MAX: usize = 1200;
/// Maximum message size over all chunks, in bytes.
pub const MESSAGE_BYTES_MAX: usize = 18 << 20;
/// Maximum size of an entry body, in bytes.
pub const ENTRY_BODY_BYTES_MAX: usize = 17 << 20;
/// Maximum number of keys in one read, and of plain writes, conditions and steps in one write.
pub const OPERATIONS_MAX: usize = 1024;
/// Maximum size of an encoded command, in bytes. It leaves room for conditions beside a value of the maximum size.
pub const COMMAND_BYTES_MAX: usize = 16_896 << 10;
/// Maximum length of a stored value whose bytes a command may use.
pub const READ_VALUE_BYTES_MAX: usize = 64 << 10;
/// Maximum number of steps in one write that copy a stored value. All their values fit into one reply.
pub const VALUE_READS_MAX: usize = 256;
/// Maximum number of conditions and steps in one transaction.
pub const TRANSACTION_ITEMS_MAX: usize = 20_000;
/// Maximum number of ranges that one transaction reads.
pub const TRANSACTION_RANGES_MAX: usize = 256;
/// Maximum number of rows in those ranges together.
pub const TRANSACTION_ROWS_MAX: usize = 10_000;
/// Maximum size of a command's output that the session table keeps for a retry, in bytes.
pub const RECORDED_OUTPUT_BYTES_MAX: usize = 1 << 10;
/// Maximum TTL, in ms: 100 years of 365.25 days. The minimum is 1.
pub const TTL_MS_MAX: u64 = 36_525 * 86_400_000;
/// Maximum distance from the shard's log time to an operation's expiry, in ms.
pub const EXPIRY_WINDOW_MS: u64 = 120_000;
/// Distance from the shard's log time to the expiry that a client chooses on the first attempt, in ms.
pub const EXPIRY_DEFAULT_MS: u64 = 60_000;
/// Time within which a new connection must send its hello, in ms.
pub const HELLO_TIMEOUT_MS: u64 = 2_000;
/// Number of virtual nodes on the hash ring for a node of weight 100.
pub const VIRTUAL_NODES: u32 = 150;
/// Maximum length of the name of a node, a rack or a keyspace, in bytes.
pub const NAME_BYTES_MAX: usize = 255;
/// Maximum number of stores of one node.
pub const STORES_MAX: u16 = 1024;
/// Maximum replica count of a pool.
pub const REPLICAS_MAX: u8 = 9;
/// Maximum size of an admin request, in bytes.
pub const ADMIN_REQUEST_BYTES_MAX: usize = 64 << 10;
/// Maximum key length in an eventual keyspace, in bytes. A replica stores the key after a prefix of 8 bytes.
pub const EVENTUAL_KEY_BYTES_MAX: usize = 65_527;
/// Size of the values or elements of one key in an eventual keyspace beyond which a write may not grow them, in bytes.
/// Each one after the first counts 16 bytes more than its length.
pub const OBJECT_BYTES_MAX: usize = 1 << 20;
/// Number of siblings beyond which a write may not add one.
pub const SIBLINGS_MAX: usize = 64;
/// Maximum number of actors in a context.
pub const CONTEXT_ACTORS_MAX: usize = 4096;
/// Maximum time for which the coordinator of an eventual request waits for other nodes, in ms.
pub const QUORUM_WAIT_MS: u64 = 2_000;
/// Number of inner nodes of a replica's Merkle tree, and of leaves below each of them.
pub const MERKLE_FANOUT: usize = 64;
/// Number of leaves of a replica's Merkle tree.
pub const MERKLE_LEAVES: usize = 4096;
/// Maximum number of objects in one message between eventual replicas.
pub const PAGE_OBJECTS_MAX: usize = 4096;
/// Maximum number of items in one eventual object, and in all objects of one message: 16 times as many as the writes
/// of one replica can put into an object.
pub const OBJECT_ITEMS_MAX: usize = 1 << 20;
/// Maximum number of tokens in a cluster.
pub const TOKENS_MAX: usize = 1024;
/// Maximum number of grants of one token.
pub const GRANTS_MAX: usize = 32;
/// Maximum size of the trust state in the cluster map, in bytes.
pub const TRUST_BYTES_MAX: usize = 32 << 10;
/// Maximum time from the sending of an eventual update other than an increment to its expiry, in ms.
pub const ATTEMPT_MS_MAX: u64 = 10_000;
/// Maximum difference between the steady clocks of two nodes with which a retry keeps its rank, in ms.
pub const CLOCK_SKEW_MS_MAX: u64 = 2_000;
/// Maximum number of earlier attempts that one eventual update cancels.
pub const CANCELS_MAX: usize = 64;
/// Number of cancellation markers of one key beyond which a write adds none.
pub const MARKERS_MAX: usize = 4096;

/// Returns whether `name` has 1 to `bytes_max` ASCII letters, digits, `_`, `-` and `.`.
pub fn is_valid_name(name: &str, bytes_max: usize) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"_-.".contains(&byte);
    (1..=bytes_max).contains(&name.len()) && name.bytes().all(is_allowed)
}
