//! The table of all handlers: the parts of the store that each may read or change, and the handlers that may call it.
//!
//! A *handler* is a short-lived struct of references to parts. Its methods are in the module that it serves. A caller
//! creates it from its own references, as in `self.raft().step(..)`, so it must borrow all that the handler borrows.
//!
//! Calls go only to earlier handlers of this table, so no two handlers call each other. For work in the other
//! direction, a handler returns a value or raises an [`Event`].

pub(super) mod event;

use crate::counters::StoreCounters;
use crate::store::Store;
use crate::store::background::Background;
use crate::store::cluster::Cluster;
use crate::store::cluster::health::Health;
use crate::store::consensus::Consensus;
use crate::store::consensus::requests::lookup::DiskReads;
use crate::store::consensus::requests::query::Queries;
use crate::store::consensus::snapshot::SnapshotTransfers;
use crate::store::env::Env;
use crate::store::eventual::Eventual;
use crate::store::handlers::event::Event;
use crate::store::integrity::Integrity;
use crate::store::meter::Meter;
use crate::store::net::Net;
use crate::store::shard_state::Shards;
use crate::store::shard_state::pins::Pins;
use crate::store::throttle::Throttle;
use crate::store::wal::WalState;

/// Maps the name of a field of [`Store`] to its type.
#[rustfmt::skip]
macro_rules! part {
    (env) => { Env };
    (shards) => { Shards };
    (pins) => { Pins };
    (wal) => { WalState };
    (net) => { Net };
    (throttle) => { Throttle };
    (consensus) => { Consensus };
    (snapshots) => { SnapshotTransfers };
    (queries) => { Queries };
    (disk_reads) => { DiskReads };
    (eventual) => { Eventual };
    (background) => { Background };
    (cluster) => { Cluster };
    (health) => { Health };
    (integrity) => { Integrity };
    (counters) => { StoreCounters };
    (meter) => { Meter };
    (events) => { Vec<Event> };
}

ringkv_wire::handlers! {
    Store;

    /// Encodes replies and rejections.
    replies() -> ReplyHandler {
        reads env, shards;
        changes net, counters, meter;
    } callers [
        NetHandler, WriteHandler, ApplyHandler, QueryHandler, ReadHandler, TransactionHandler, SnapshotHandler,
        MembershipHandler, ReplicationHandler, EventualHandler, ClusterHandler
    ]

    /// Opens and closes connections, and decodes their messages.
    net() -> NetHandler {
        reads env, shards;
        changes net, counters, meter, events;
    } callers [TransactionHandler, IntegrityHandler, ClusterHandler]

    /// Picks, starts and ends memtable flushes.
    flushes() -> FlushHandler {
        reads env;
        changes shards, wal, throttle, counters;
    } callers [QueryHandler, SnapshotHandler, MembershipHandler]

    /// Steps Raft replicas. Their effects accumulate until the replication handler carries them out.
    raft() -> RaftHandler {
        reads env, wal;
        changes shards, consensus, counters;
    } callers [
        WriteHandler, ApplyHandler, QueryHandler, ReadHandler, TransactionHandler, SnapshotHandler, MembershipHandler,
        ReplicationHandler, IntegrityHandler, ClusterHandler, HealthHandler
    ]

    /// Validates and proposes the writes of clients.
    writes() -> WriteHandler {
        reads env;
        changes shards, wal, net, consensus, counters, meter;
    } callers [ApplyHandler, TransactionHandler, MembershipHandler, ReplicationHandler]

    /// Applies committed entries to the trees, and answers their writes.
    apply() -> ApplyHandler {
        reads env;
        changes shards, pins, wal, net, throttle, consensus, counters, meter, events;
    } callers [SnapshotHandler, ReplicationHandler]

    /// Serves confirmed scans, watches, waits for locks and requests for pins.
    queries() -> QueryHandler {
        reads env;
        changes shards, pins, wal, net, throttle, consensus, queries, counters, meter;
    } callers [ReadHandler, TransactionHandler]

    /// Confirms the reads of clients, and looks up their keys.
    reads() -> ReadHandler {
        reads env;
        changes shards, pins, wal, net, throttle, consensus, queries, disk_reads, counters, meter;
    } callers [TransactionHandler, ReplicationHandler]

    /// Admits transactions, runs two-phase commit, and releases the requests that have waited for its locks.
    transactions() -> TransactionHandler {
        reads env;
        changes shards, pins, wal, net, throttle, consensus, queries, disk_reads, counters, meter, events;
    } callers []

    /// Sends, receives and installs tables, for lagging replicas and for corruption repair.
    snapshots() -> SnapshotHandler {
        reads env;
        changes shards, pins, wal, net, throttle, consensus, snapshots, counters, meter, events;
    } callers [MembershipHandler, ReplicationHandler]

    /// Changes Raft groups to match the map: their voters, their splits and their first snapshots.
    membership() -> MembershipHandler {
        reads env, health;
        changes shards, pins, wal, net, throttle, consensus, snapshots, counters, meter, events;
    } callers [ReconcileHandler]

    /// Passes the messages of peers to Raft, and carries out its effects.
    replication() -> ReplicationHandler {
        reads env;
        changes shards, pins, wal, net, throttle, consensus, snapshots, queries, disk_reads, counters, meter, events;
    } callers []

    /// Runs the eventual replicas and the hints.
    eventual() -> EventualHandler {
        reads env, health, integrity;
        changes shards, wal, net, throttle, eventual, counters, meter, events;
    } callers [IntegrityHandler, ReconcileHandler]

    /// Checks the histories of peers, compares replicas, and stops those that have diverged.
    integrity() -> IntegrityHandler {
        reads env, health;
        changes shards, wal, net, throttle, consensus, eventual, integrity, counters, meter, events;
    } callers []

    /// Schedules compactions, scrubbing and cache warm-up.
    background() -> BackgroundHandler {
        reads env, throttle, health;
        changes shards, wal, snapshots, background, counters, events;
    } callers []

    /// Installs maps, reports to the meta leader, forwards admin requests, and leads the meta group.
    cluster() -> ClusterHandler {
        reads wal, snapshots, health, integrity;
        changes env, shards, net, consensus, cluster, counters, meter, events;
    } callers []

    /// Exchanges store heartbeats, moves leaders, and keeps the conditions and the readiness.
    health() -> HealthHandler {
        reads env, cluster;
        changes shards, wal, net, consensus, health, integrity, counters;
    } callers []

    /// Creates and deletes replicas as the map says.
    reconciler() -> ReconcileHandler {
        reads env, background, health, integrity;
        changes shards, pins, wal, net, throttle, consensus, snapshots, eventual, cluster, counters, meter, events;
    } callers []
}
