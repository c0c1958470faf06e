//! The arguments and the output of one step of a [`Replica`](super::Replica) or of [`Hints`](super::Hints).

use crate::commit_time::CommitTime;
use crate::link_health::LinkHealth;
use crate::space::Level;
use bytes::Bytes;
use ringkv_wire::eventual::clock::{Dot, VersionVector};
use ringkv_wire::eventual::object::{Object, ObjectKey};
use ringkv_wire::eventual::peer::Message;
use ringkv_wire::eventual::request::Attempt;
use ringkv_wire::eventual::request::{OpResult, Update};
use ringkv_wire::ids::{MemberId, NodeId, Now, StoreId};
use ringkv_wire::ring::topology::ClusterMap;
use ringkv_wire::status::Status;

/// What the store knows about other nodes. Wrong answers delay work, but never make it unsafe.
pub trait Peers {
    /// Returns the state of the links to `store`.
    fn health(&self, store: StoreId) -> LinkHealth;
    /// Returns whether gossip has declared `node` down.
    fn is_suspected(&self, node: NodeId) -> bool;
    /// Returns the last time at which a store may have held writes outside the owners, boot ns.
    fn undelivered_ns(&self) -> u64 {
        0
    }
    /// Returns whether the links to `store` have been stalled for the replacement delay.
    fn is_lost(&self, _store: StoreId) -> bool {
        false
    }
}

/// What the store's disk can still take.
#[derive(Clone, Copy, Debug)]
pub struct DiskRoom {
    /// The free space. From [`Level::Low`] on, a merge adds no values.
    pub level: Level,
    /// The bytes that pulls may add nevertheless, until the level is [`Level::Enough`] again.
    pub overdraft_bytes: u64,
    /// The store's share of the space below the low watermark.
    pub spare_bytes: u64,
    /// The growth after which one merge stops, because the level is measured only afterwards.
    pub merge_bytes: u64,
}

impl DiskRoom {
    /// A disk without a known limit.
    pub const UNLIMITED: DiskRoom =
        DiskRoom { level: Level::Enough, overdraft_bytes: 0, spare_bytes: u64::MAX, merge_bytes: u64::MAX };
}

/// The surroundings of one step. `T` identifies a client's request.
pub struct Step<'a, T> {
    /// The current time.
    pub now: Now,
    /// The [time of the other nodes](crate::clock::SteadyClock::peer_time_ms).
    pub peer_time_ms: Option<u64>,
    /// 64 random bits.
    pub random: u64,
    /// The store's durable map.
    pub map: &'a ClusterMap,
    /// The state of the other nodes.
    pub peers: &'a dyn Peers,
    /// The time that another owner needs to confirm a write.
    pub commit_time: CommitTime,
    /// The number of eventual replicas on the store. They share its rate for background reads.
    pub replicas: usize,
    /// The number of those that are transferring objects in a pull.
    pub transfers: usize,
    /// Whether the WAL and the memtables can take more writes, at least those that free space.
    pub has_room: bool,
    /// The disk space for writes that add data.
    pub disk: DiskRoom,
    /// Whether the store's directory [is known to be no older copy](crate::lineage::Lineage::is_confirmed).
    pub is_confirmed: bool,
    /// The output.
    pub out: &'a mut Effects<T>,
}

impl<T> Step<'_, T> {
    /// Returns whether `store` is reachable and its node is not suspected.
    pub(super) fn is_live(&self, store: StoreId) -> bool {
        self.peers.health(store).is_usable() && !self.peers.is_suspected(store.node)
    }
}

/// What the tree holds for a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Local {
    /// The key has no object.
    Absent,
    /// The key's encoded object, and the version of the change that wrote it.
    Found(Bytes, u64),
    /// The lookup failed. This must never count as absent.
    Unreadable,
}

/// The output of steps.
#[derive(Debug)]
pub struct Effects<T> {
    /// Writes to the tree, each with its version, key and value. The caller applies them before the next step.
    pub writes: Vec<(u64, Bytes, Option<Bytes>)>,
    /// Bodies of log entries with their indexes. The caller appends them, and reports when they are durable.
    pub entries: Vec<(u64, Bytes)>,
    /// Actions that may be carried out at once.
    pub actions: Vec<Action<T>>,
    /// If set, each write that a replica coordinates is added, for an observer.
    pub coordinated: Option<Vec<Coordinated>>,
    /// The part of [`DiskRoom::overdraft_bytes`] that is used. The caller resets it when the disk has space.
    pub overdrawn_bytes: u64,
    /// Event counts.
    pub counters: Counters,
}

impl<T> Default for Effects<T> {
    fn default() -> Effects<T> {
        let (writes, entries, actions, coordinated, counters) = Default::default();
        Effects { writes, entries, actions, coordinated, overdrawn_bytes: 0, counters }
    }
}

/// Work for the caller.
#[derive(Debug)]
pub enum Action<T> {
    /// Sends a message to a store, which may be this one. The message may be lost.
    Send(StoreId, Message),
    /// Answers or rejects a client's request. Each request gets exactly one.
    Reply(T, Result<Answer, Status>),
    /// Reads ranges of the tree. The caller passes the rows to a later step.
    Scan(Scan),
}

/// The content of a [`Reply`](ringkv_wire::eventual::request::Reply), whose fields have the same meaning.
#[derive(Debug)]
#[expect(missing_docs, reason = "the fields are documented on `Reply`")]
pub struct Answer {
    pub status: Status,
    pub copies: u8,
    pub quorum: u8,
    pub results: Vec<OpResult>,
    pub timestamp: Option<u64>,
}

/// A request for the first rows of some key ranges.
#[derive(Debug)]
pub struct Scan {
    /// Ascending ranges, each from its start to before its end. `None` is the end of the tree.
    pub ranges: Vec<(Bytes, Option<Bytes>)>,
    /// Whether to skip unreadable tables instead of failing. A key may then appear more than once.
    pub is_salvage: bool,
    /// What the rows are for. The caller hands it back with them.
    pub purpose: ScanPurpose,
}

/// The use of a scan's rows.
#[derive(Debug)]
#[expect(missing_docs, reason = "each variant describes its fields")]
pub enum ScanPurpose {
    /// The page for the request `id` of `puller`, without the objects that `seen` covers. A salvage may have gaps.
    Page { puller: MemberId, id: u64, seen: VersionVector, is_salvage: bool },
    /// The search of these Merkle leaves for objects to purge.
    Purge(Vec<u16>),
    /// The page for the client's request with this ID.
    Client(u64),
    /// The next hints to deliver or to sweep.
    Hints,
}

/// The result of a [`Scan`].
#[derive(Debug, Default)]
pub struct Rows {
    /// At most [`PAGE_OBJECTS_MAX`](ringkv_wire::limits::PAGE_OBJECTS_MAX) keys with their values.
    pub rows: Vec<(Bytes, Bytes)>,
    /// The first key that the scan has not examined, unless it has reached the end.
    pub next: Option<Bytes>,
    /// The cost of the scan, for rate limits.
    pub read_bytes: usize,
}

/// A write as its coordinator made it.
#[derive(Debug)]
pub struct Coordinated {
    /// The key.
    pub key: ObjectKey,
    /// The client's update, or the deletion that the purge repeats.
    pub update: Update,
    /// The attempt ID of the write, and the IDs of the attempts that it cancels.
    pub attempt: Attempt,
    /// The name of the write.
    pub dot: Dot,
    /// The coordinator's object before the write.
    pub before: Option<Object>,
    /// The object after it.
    pub after: Object,
    /// The coordinator's steady time in Unix ms.
    pub now_ms: u64,
}

crate::counters! {
    /// Event counts of all eventual replicas and of the hints of a store.
    Counters:

    /// Keys read as the coordinator.
    eventual_reads,
    /// Those of them that were served on arrival, without a step.
    eventual_reads_in_place,
    /// Writes made as the coordinator.
    eventual_writes,
    /// Objects from other replicas that changed a key.
    objects_merged,
    /// Reads that returned more than one sibling.
    sibling_reads,
    /// Objects that reads have sent to replicas that were behind.
    read_repairs,
    /// Writes that were answered with fewer than W copies.
    writes_underreplicated,
    /// Writes that were refused, because the key had too many siblings or bytes.
    objects_full,
    /// Requests with updates that arrived too late.
    late_requests_refused,
    /// Unanswered attempts that a later update has cancelled.
    attempts_cancelled,
    /// Objects accepted as hints.
    hints_stored,
    /// Hints deleted after their delivery.
    hints_delivered,
    /// Objects refused as hints.
    hints_refused,
    /// Outdated items that arrived after the tombstone that replaced them was purged.
    items_dropped_by_seen,
    /// Tombstones removed.
    tombstones_purged,
    /// Pulls that covered the whole shard.
    pulls_completed,
    /// Pulls that ended early, after the source had answered.
    pulls_interrupted,
    /// The size of the replies that pulls have received, including their hashes.
    pull_bytes_received,
    /// Replicas that were found damaged.
    eventual_replicas_damaged,
}
