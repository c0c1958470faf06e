//! One replica of one shard: its Raft state, its tree, its session table, and who waits for what.

use bytes::Bytes;
use ringkv_core::effects::Effects;
use ringkv_core::raft::Raft;
use ringkv_core::sessions::Sessions;
use ringkv_storage::disk::Disk;
use ringkv_storage::error::StorageError;
use ringkv_storage::tree::{FlushPoint, LookupKey, Tree};
use ringkv_wire::ids::{Generation, KeyspaceId, Now, Position, ShardId, StoreId};
use ringkv_wire::msg::client::ReadKeys;
use ringkv_wire::ring::hash::{key_hash, position};
use ringkv_wire::ring::topology::ClusterMap;
use ringkv_wire::status::Status;
use std::collections::BTreeMap;

use crate::host::ConnId;
use crate::store::consensus::repair::Repair;

/// The key under which the tree's own keyspace says how many pieces the session table has; its pieces follow as
/// `sessions/` and their number.
pub(crate) const SESSIONS_KEY: &str = "sessions";
/// The same once more, in front of that.
pub(crate) const SESSIONS_COPY_KEY: &str = "again";
/// Between the two, and longer than a block, however it is stored: no bad sector takes both.
static SESSIONS_PADDING: (&[u8], [u8; 4 << 10]) = (b"between", incompressible_bytes());
/// A piece is one record: well below the longest value.
const SESSIONS_CHUNK_BYTES: usize = 4 << 20;
/// The tree's own keyspace.
pub(crate) const INTERNAL_KEYSPACE: KeyspaceId = KeyspaceId(0);

/// The key of one piece of the session table of this name.
pub(crate) fn sessions_chunk_key(name: &str, chunk: u32) -> Bytes {
    Bytes::from(format!("{name}/{chunk:08}"))
}

/// The session table as records to be sealed into the tree; twice when nobody else has it.
pub(crate) fn session_records(sessions: &Sessions, is_sole_replica: bool) -> Vec<(KeyspaceId, Bytes, Bytes)> {
    let bytes = Bytes::from(sessions.encode());
    let mut records = chunk_records(SESSIONS_KEY, &bytes);
    if is_sole_replica {
        records.extend(chunk_records(SESSIONS_COPY_KEY, &bytes));
        records.push((
            INTERNAL_KEYSPACE,
            Bytes::from_static(SESSIONS_PADDING.0),
            Bytes::from_static(&SESSIONS_PADDING.1),
        ));
    }
    records
}

/// Bytes that nothing makes smaller (the generator of Numerical Recipes).
const fn incompressible_bytes<const N: usize>() -> [u8; N] {
    let (mut bytes, mut state, mut at) = ([0; N], 1u32, 0);
    while at < N {
        state = state.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
        bytes[at] = (state >> 24) as u8;
        at += 1;
    }
    bytes
}

fn chunk_records(name: &'static str, bytes: &Bytes) -> Vec<(KeyspaceId, Bytes, Bytes)> {
    let chunks = bytes.len().div_ceil(SESSIONS_CHUNK_BYTES);
    let count = Bytes::copy_from_slice(&(chunks as u32).to_le_bytes());
    let mut records = vec![(INTERNAL_KEYSPACE, Bytes::from(name), count)];
    for chunk in 0..chunks {
        let (from, to) = (chunk * SESSIONS_CHUNK_BYTES, bytes.len().min((chunk + 1) * SESSIONS_CHUNK_BYTES));
        records.push((INTERNAL_KEYSPACE, sessions_chunk_key(name, chunk as u32), bytes.slice(from..to)));
    }
    records
}

/// Where an answer goes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReplyTo {
    /// The connection.
    pub conn: ConnId,
    /// The message id to echo.
    pub id: u64,
    /// The shard whose part of a read is to be answered.
    pub part: Option<ShardId>,
    /// When the turn began that took the request in, boot ns.
    pub received_ns: u64,
}

impl ReplyTo {
    /// How long the store has had the request, us.
    pub fn elapsed_us(&self, now: Now) -> u32 {
        u32::try_from(now.boot_ns.saturating_sub(self.received_ns) / 1_000).unwrap_or(u32::MAX)
    }
}

/// A read request that waits for its grant or its index.
pub(crate) struct PendingRead {
    pub reply_to: ReplyTo,
    pub keys: ReadKeys,
    pub lease: bool,
}

pub(crate) struct Replica<D: Disk> {
    pub shard: ShardId,
    pub generation: Generation,
    /// First and last position of its arc.
    pub hash_range: (Position, Position),
    /// The first of the shard's replicas: it leads when it can.
    pub preferred_leader: StoreId,
    pub raft: Raft,
    pub tree: Tree<D>,
    pub sessions: Sessions,
    /// Everything up to here is in the tree.
    pub applied: u64,
    /// The highest index ever applied in this life: above `applied` only while a repaired tree is redone.
    pub max_applied: u64,
    /// The last committed entry that Raft handed out: above `applied` only while the tree is repaired.
    pub last_delivered: u64,
    /// The flushed index that the log was told.
    pub wal_flushed_index: u64,
    /// Whether the tree is damaged, and what is done about it.
    pub repair: Repair,
    pub applied_term: u64,
    /// Log time at `applied`, ms.
    pub log_time_ms: u64,
    /// What this turn's steps want done.
    pub effects: Effects,
    /// In the list of replicas to look at in this turn.
    pub dirty: bool,
    /// Proposals that wait to be applied, by token, each with its number of operations.
    pub pending_writes: BTreeMap<u64, (ReplyTo, usize)>,
    /// Operations of these proposals: they will grow the session table.
    pub pending_write_ops: usize,
    /// Reads of this turn: by lease when there is one, and by a round always.
    pub reads_new: [Vec<PendingRead>; 2],
    /// Reads that wait for their grant, by token.
    pub reads_awaiting_quorum: BTreeMap<u64, Vec<PendingRead>>,
    /// Granted reads that wait for an applied index.
    pub reads_awaiting_apply: Vec<(u64, Vec<PendingRead>)>,
    /// A flush runs or waits.
    pub flushing: bool,
    /// No flush before this, boot ns: the last one failed.
    pub flush_from_ns: u64,
    /// No merge before this, boot ns: the last one failed.
    pub compact_from_ns: u64,
    /// A merge runs.
    pub compacting: bool,
    /// It is being merged wholly, one merge after the other.
    pub compacting_fully: bool,
    /// When it was last flushed, or opened, boot ns.
    pub last_flush_ns: u64,
    /// A snapshot is being installed: the group's steps wait.
    pub installing: bool,
    /// When leadership was last handed on, boot ns.
    pub last_transfer_ns: u64,
    /// How often in a row it came back at once.
    pub failed_transfers: u32,
    /// When a tick was last proposed, boot ns.
    pub last_time_advance_ns: u64,
}

impl<D: Disk> Replica<D> {
    /// Why a key does not belong to this shard, when it does not.
    pub fn check_ownership(&self, map: &ClusterMap, key: LookupKey<'_>) -> Option<Status> {
        let Some(info) = map.keyspaces.iter().find(|info| info.id == key.keyspace && key.keyspace.0 != 0) else {
            return Some(Status::UnknownKeyspace);
        };
        let part = info.routing.routing_key(key.key);
        // Mostly the whole key decides, and its hash is known.
        let hash = if part.len() == key.key.len() { key.hash } else { key_hash(key.keyspace, part) };
        let owned = info.pool == self.shard.pool() && (self.hash_range.0..=self.hash_range.1).contains(&position(hash));
        (!owned).then_some(Status::Moved)
    }

    /// A replica as it begins: its tree and what that reflects, its session table or else why there is none.
    pub fn new(
        shard: ShardId,
        generation: Generation,
        hash_range: (Position, Position),
        preferred_leader: StoreId,
        raft: Raft,
        (tree, at): (Tree<D>, &FlushPoint),
        (sessions, sessions_error): (Sessions, Option<StorageError>),
    ) -> Replica<D> {
        Replica {
            shard,
            generation,
            hash_range,
            preferred_leader,
            raft,
            tree,
            sessions,
            applied: at.index,
            max_applied: at.index,
            last_delivered: at.index,
            wal_flushed_index: at.index,
            repair: Repair::new(sessions_error),
            applied_term: at.term,
            log_time_ms: at.log_time_ms,
            effects: Effects::default(),
            dirty: false,
            pending_writes: BTreeMap::new(),
            pending_write_ops: 0,
            reads_new: [Vec::new(), Vec::new()],
            reads_awaiting_quorum: BTreeMap::new(),
            reads_awaiting_apply: Vec::new(),
            flushing: false,
            flush_from_ns: 0,
            compact_from_ns: 0,
            last_flush_ns: 0,
            compacting: false,
            compacting_fully: false,
            installing: false,
            last_transfer_ns: 0,
            failed_transfers: 0,
            last_time_advance_ns: 0,
        }
    }

    /// Takes a proposal that is answered now.
    pub fn take_write(&mut self, token: u64) -> Option<ReplyTo> {
        let (reply_to, ops) = self.pending_writes.remove(&token)?;
        self.pending_write_ops -= ops;
        Some(reply_to)
    }

    /// What a flush now would reflect.
    pub fn flush_point(&self) -> FlushPoint {
        let (config_index, config) = self.raft.config();
        let mut bytes = Vec::new();
        config.encode(&mut bytes);
        FlushPoint {
            index: self.applied,
            term: self.applied_term,
            log_time_ms: self.log_time_ms,
            config_index: *config_index,
            config: Bytes::from(bytes),
        }
    }
}
