//! The store's part in a changing cluster. See `docs/design/cluster.md`.
//!
//! - `maps` receives cluster maps, makes them durable and passes them on.
//! - `replicas` is the store reconciler: it creates and deletes replicas as the map says.
//! - `reporter` finds the meta leader and reports to it.
//! - `admin` forwards the admin requests of clients to the meta leader, and writes the audit log.
//!
//! All of this runs in [`Store::cluster_tick`], so an iteration that only serves requests pays for one comparison.

mod admin;
mod maps;
mod replicas;
mod reporter;

pub(super) use self::replicas::{ReplicaTaskResult, delete_old_dirs};

use self::admin::Forwards;
use self::maps::Maps;
use self::replicas::ReplicaChanges;
use self::reporter::Reporter;
use crate::host::{ConnId, Host};
use crate::map_file::{DirectoryState, MapFiles};
use crate::store::Store;
use bytes::Bytes;
use ringkv_storage::error::StorageError;
use ringkv_wire::ids::{Now, ShardId, StoreId};
use ringkv_wire::msg::meta::MetaMessage;
use ringkv_wire::protocol::VersionMismatch;
use std::collections::BTreeSet;

/// Interval of the reconcilers while a replica of this store is being created, moved or deleted, ns.
const RECONCILE_INTERVAL_NS: u64 = 20_000_000;

/// The reason why a store ends its event loop without a shutdown request.
#[derive(Clone, Debug)]
pub(super) enum Exit {
    /// The store was reset, and opens another directory.
    Reopen,
    /// The store's node was removed from the cluster.
    Removed,
    /// The cluster has activated a protocol version that the store's node does not support.
    Version(VersionMismatch),
    /// A file of the store was deleted, renamed or replaced.
    Displaced(StorageError),
}

pub(super) struct Cluster {
    maps: Maps,
    changes: ReplicaChanges,
    pub(super) reporter: Reporter,
    forwards: Forwards,
    /// The token of the store's request for a reset, if its files are corrupt. The store then runs no replica.
    reset_token: Option<u64>,
    /// The meta messages that this store has sent to itself since the last tick.
    loopback: Vec<MetaMessage>,
    pub(super) exit: Option<Exit>,
    /// Time of the next tick, boot ns. The periodic tick of the event loop also causes one.
    next_tick_ns: u64,
}

impl Cluster {
    /// `orphans` are the trees that belong to no replica.
    pub(super) fn new(
        files: MapFiles,
        directory: DirectoryState,
        reset_token: Option<u64>,
        orphans: BTreeSet<ShardId>,
    ) -> Cluster {
        Cluster {
            maps: Maps::new(files, directory),
            changes: ReplicaChanges::new(orphans),
            reporter: Reporter::default(),
            forwards: Forwards::default(),
            reset_token,
            loopback: Vec::new(),
            exit: None,
            next_tick_ns: 0,
        }
    }

    pub(super) fn is_awaiting_reset(&self) -> bool {
        self.reset_token.is_some()
    }

    pub(super) fn next_deadline_ns(&self) -> u64 {
        self.next_tick_ns
    }

    /// Runs the store reconciler again, although the map has not changed.
    pub(super) fn reconcile_again(&mut self) {
        self.changes.reconciled_epoch = 0;
        self.wake();
    }

    /// Makes the next tick due now.
    pub(super) fn wake(&mut self) {
        self.next_tick_ns = 0;
    }
}

impl<H: Host> Store<H> {
    /// Runs the reconcilers and sends the messages that are due. No WAL record may be queued, because a deletion must
    /// follow all records of its replica.
    pub(super) fn cluster_tick(&mut self, now: Now) {
        if now.boot_ns < self.cluster.next_tick_ns {
            return;
        }
        self.cluster.next_tick_ns = u64::MAX;
        for message in std::mem::take(&mut self.cluster.loopback) {
            self.on_meta_message(now, self.config.id, message);
        }
        self.save_pending_map(now);
        let is_changing = self.reconcile_replicas(now) | self.reconcile_groups(now);
        let deadlines = [
            if is_changing { now.boot_ns + RECONCILE_INTERVAL_NS } else { u64::MAX },
            self.report_tick(now),
            self.forward_tick(now),
            self.lead_meta(now),
        ];
        self.cluster.next_tick_ns = deadlines.into_iter().fold(self.cluster.next_tick_ns, u64::min);
    }

    /// Does the work that is due on each periodic tick.
    pub(super) fn cluster_periodic_tick(&mut self, now: Now) {
        self.cluster.wake();
        if let Some(map) = self.context.as_ref().and_then(|context| context.newest_map()) {
            self.offer_map(map);
        }
        self.net.links.refill_map_budget();
        self.ping_random_peer(now);
        self.net.links.close_idle(now, &self.host);
        self.close_outdated_links();
        self.delete_unused_files();
    }

    /// Sends a message to any store of the cluster, including this one. The message may be lost.
    pub(super) fn send_meta(&mut self, to: StoreId, message: MetaMessage) {
        if to == self.config.id {
            self.cluster.loopback.push(message);
            return self.cluster.wake();
        }
        let mut body = Vec::new();
        message.encode(&mut body);
        self.net.links.send_meta(to, &body);
    }

    pub(super) fn on_meta_frame(&mut self, now: Now, conn: ConnId, from: StoreId, body: Bytes) {
        match MetaMessage::decode(body) {
            Ok(_) if self.failed.is_some() || from == self.config.id => {}
            Ok(message) => self.on_meta_message(now, from, message),
            Err(error) => {
                self.log_malformed(from, "meta", error);
                self.counters.bad_frames += 1;
                self.host.close(conn);
            }
        }
    }

    fn on_meta_message(&mut self, now: Now, from: StoreId, message: MetaMessage) {
        match message {
            MetaMessage::Map(map) => self.offer_map(map),
            MetaMessage::Epoch(epoch) => self.compare_epochs(from, epoch),
            MetaMessage::Report(report) => self.on_report(now, from, report),
            MetaMessage::Leader(leader) => self.on_leader_hint(now, from, leader),
            MetaMessage::Request(request, token) => {
                if let Some(controller) = self.controller() {
                    controller.on_request(from, request, token);
                    self.cluster.wake();
                }
            }
            MetaMessage::Reply(id, reply) => self.on_admin_reply(id, &reply),
        }
    }
}
