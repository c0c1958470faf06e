//! Snapshot transfer messages (PROTOCOL.md §6.5; Raft §7).
//!
//! A snapshot is the set of SSTables of a shard's LSM tree. The sender offers the tables, and the receiver pulls them
//! in chunks. Snapshots serve followers that need compacted entries, and repair replicas with corrupt tables.

use crate::codec::{Put, Reader, WireError};
use crate::entry::check_limit;
use crate::ids::{Generation, ReplicaId, ShardId};
use crate::msg::config::Configuration;
use crate::transaction::{decode_bytes, encode_bytes, encode_list};
use bytes::Bytes;

/// Maximum size of one table chunk, in bytes.
pub const CHUNK_BYTES_MAX: usize = 128 << 10;
/// Maximum number of tables in one snapshot.
pub const TABLES_MAX: usize = 1 << 16;

/// A message that belongs to one snapshot transfer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotMessage {
    /// The shard.
    pub shard: ShardId,
    /// The shard's generation.
    pub generation: Generation,
    /// The sending replica. The connection identifies its store.
    pub from: ReplicaId,
    /// The replica for which the message is meant. Any other replica on the receiving store ignores it.
    pub to: ReplicaId,
    /// The snapshot ID, chosen by the sender of the offer.
    pub snapshot: u64,
    /// The message type and its fields.
    pub body: SnapshotBody,
}

/// One SSTable of a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OfferedTable {
    /// The table's permanent ID.
    pub id: [u8; 16],
    /// The table's size, in bytes.
    pub bytes: u64,
}

/// The type and fields of a snapshot message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SnapshotBody {
    /// Offers a set of pinned tables. Sent by the leader, or by any replica in reply to a repair request.
    Offer {
        /// The sender's term.
        term: u64,
        /// Index of the last entry that the tables reflect.
        index: u64,
        /// Term of that entry.
        index_term: u64,
        /// Log time of that entry, in ms.
        log_time_ms: u64,
        /// Log index of `config`.
        config_index: u64,
        /// The number of dropped keyspaces in the sender's map. The tables may lack their keys.
        dropped: u32,
        /// The configuration in effect at `index`.
        config: Configuration,
        /// The tables, grouped by sorted run with the newest run first, and in key order within each run.
        tables: Vec<OfferedTable>,
    },
    /// Requests a chunk of a table.
    Fetch {
        /// The table ID.
        table: [u8; 16],
        /// Byte offset in the table.
        offset: u64,
        /// Number of bytes to send.
        bytes: u32,
    },
    /// A chunk of a table, in reply to a fetch.
    Chunk {
        /// The table ID.
        table: [u8; 16],
        /// Byte offset in the table.
        offset: u64,
        /// The data, at most [`CHUNK_BYTES_MAX`] bytes.
        bytes: Bytes,
    },
    /// Reports that the sender no longer has the snapshot, or has no snapshot to offer.
    Unavailable,
    /// Reports the end of the transfer. The receiver of the snapshot will fetch no more chunks.
    Installed {
        /// Last index of the installed snapshot, or 0 if the transfer was abandoned.
        index: u64,
    },
    /// Asks a peer for an offer, because the sender's tree is corrupt. The sender chooses the snapshot ID, and an
    /// `Unavailable` reply echoes it.
    RepairRequest {
        /// The snapshot must cover the log at least up to this index.
        index: u64,
    },
}

impl SnapshotMessage {
    /// Appends the encoded message to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let kind: u32 = match self.body {
            SnapshotBody::Offer { .. } => 1,
            SnapshotBody::Fetch { .. } => 2,
            SnapshotBody::Chunk { .. } => 3,
            SnapshotBody::Unavailable => 4,
            SnapshotBody::Installed { .. } => 5,
            SnapshotBody::RepairRequest { .. } => 6,
        };
        out.put_u32(kind);
        out.put_u32(self.shard.0);
        out.put_u32(self.generation.0);
        out.put_u64(self.snapshot);
        out.put_u64(self.from.0);
        out.put_u64(self.to.0);
        match &self.body {
            SnapshotBody::Offer { term, index, index_term, log_time_ms, config_index, dropped, config, tables } => {
                for v in [*term, *index, *index_term, *log_time_ms, *config_index] {
                    out.put_u64(v);
                }
                out.put_u32(*dropped);
                let mut bytes = Vec::new();
                config.encode(&mut bytes);
                encode_bytes(&bytes, out);
                encode_list(tables, out, |table, out| {
                    out.put(&table.id);
                    out.put_u64(table.bytes);
                });
            }
            SnapshotBody::Fetch { table, offset, bytes } => {
                out.put(table);
                out.put_u64(*offset);
                out.put_u32(*bytes);
            }
            SnapshotBody::Chunk { table, offset, bytes } => {
                out.put(table);
                out.put_u64(*offset);
                out.put(bytes);
            }
            SnapshotBody::Unavailable => {}
            SnapshotBody::Installed { index } | SnapshotBody::RepairRequest { index } => out.put_u64(*index),
        }
    }

    /// Decodes a message, which must take up all of `body`.
    pub fn decode(body: Bytes) -> Result<SnapshotMessage, WireError> {
        let mut r = Reader::new(body);
        let kind = r.u32()?;
        let shard = ShardId(r.u32()?);
        let generation = Generation(r.u32()?);
        let snapshot = r.u64()?;
        let from = ReplicaId(r.u64()?);
        let to = ReplicaId(r.u64()?);
        let message = |body| SnapshotMessage { shard, generation, from, to, snapshot, body };
        let body = match kind {
            1 => decode_offer(&mut r)?,
            2 => SnapshotBody::Fetch { table: r.layout()?, offset: r.u64()?, bytes: r.u32()? },
            3 => {
                let table = r.layout()?;
                let offset = r.u64()?;
                let bytes = r.into_remaining();
                check_limit("snapshot chunk bytes", bytes.len(), CHUNK_BYTES_MAX)?;
                return Ok(message(SnapshotBody::Chunk { table, offset, bytes }));
            }
            4 => SnapshotBody::Unavailable,
            5 => SnapshotBody::Installed { index: r.u64()? },
            6 => SnapshotBody::RepairRequest { index: r.u64()? },
            got => return Err(WireError::invalid("snapshot message kind", got)),
        };
        r.finish()?;
        Ok(message(body))
    }
}

fn decode_offer(r: &mut Reader) -> Result<SnapshotBody, WireError> {
    let term = r.u64()?;
    let index = r.u64()?;
    let index_term = r.u64()?;
    let log_time_ms = r.u64()?;
    let config_index = r.u64()?;
    let dropped = r.u32()?;
    let config = Configuration::decode(decode_bytes(r)?)?;
    let count = r.count("tables", 24)?;
    check_limit("tables", count, TABLES_MAX)?;
    let tables = r.items(count, |r| Ok(OfferedTable { id: r.layout()?, bytes: r.u64()? }))?;
    Ok(SnapshotBody::Offer { term, index, index_term, log_time_ms, config_index, dropped, config, tables })
}
