//! Admission: prevents a store with a wiped data directory from rejoining under its old identity.
//!
//! A wiped store has forgotten its votes and acknowledged entries, so it could break Raft's safety. Each data directory
//! therefore has an incarnation. A store records a peer's incarnation in the WAL before accepting that peer, and
//! rejects any other incarnation from then on.
//!
//! A new store votes only after all of its peers have recorded its incarnation. The first boot therefore needs every
//! member, and later boots need only a majority.

use crate::host::{ConnId, Host};
use crate::store::{Store, TaskResult};
use ringkv_storage::error::StorageError;
use ringkv_storage::wal::Record;
use ringkv_wire::ids::{Incarnation, Now, StoreId};
use std::collections::{BTreeMap, BTreeSet};

/// The incarnations of this store's peers, and whether all peers have recorded this store's own.
pub(crate) struct Admission {
    /// The first incarnation that each peer presented.
    peer_incarnations: BTreeMap<StoreId, Incarnation>,
    /// Peers whose incarnation is durable in the WAL.
    persisted_peers: BTreeSet<StoreId>,
    /// Every peer has recorded this store's incarnation, so the store may vote.
    admitted: bool,
    /// The `Admitted` record was submitted to the WAL.
    admitting: bool,
}

impl Admission {
    /// Restores the state from the peer incarnations that recovery found in the WAL.
    pub(crate) fn new(peers: &[(StoreId, Incarnation)], admitted: bool) -> Admission {
        Admission {
            peer_incarnations: peers.iter().copied().collect(),
            persisted_peers: peers.iter().map(|&(store, _)| store).collect(),
            admitted,
            admitting: false,
        }
    }

    pub(crate) fn is_admitted(&self) -> bool {
        self.admitted
    }

    /// Returns whether the incarnation of `peer` is durable in the WAL.
    pub(super) fn is_persisted(&self, peer: StoreId) -> bool {
        self.persisted_peers.contains(&peer)
    }

    /// Returns `false` if `peer` is known under another incarnation.
    pub(super) fn accepts(&self, peer: StoreId, incarnation: Incarnation) -> bool {
        self.peer_incarnations.get(&peer).is_none_or(|&known| known == incarnation)
    }
}

impl<H: Host> Store<H> {
    /// Records a peer's incarnation in the WAL. The handshake on `conn` completes once the record is durable.
    pub(super) fn persist_peer(&mut self, store: StoreId, incarnation: Incarnation, conn: ConnId) {
        self.admission.peer_incarnations.insert(store, incarnation);
        let append = self.wal.storage.append(vec![Record::Peer { store, incarnation }]);
        let mailbox = self.mailbox.clone();
        self.host.spawn(async move {
            let result = append.await;
            mailbox.post(TaskResult::PeerPersisted { conn, store, result });
        });
    }

    pub(crate) fn on_peer_persisted(&mut self, conn: ConnId, store: StoreId, result: Result<(), StorageError>) {
        if let Err(error) = result {
            let now = self.host.now();
            self.fail(now, error);
            self.host.close(conn);
            return;
        }
        self.admission.persisted_peers.insert(store);
        if !self.mark_link_up(conn) {
            self.finish_handshake(conn);
        }
    }

    /// Appends the `Admitted` record once every peer has accepted this store. The store may vote when the record is
    /// durable.
    pub(super) fn maybe_admit(&mut self) {
        if self.admission.admitted || self.admission.admitting || !self.net.links.is_accepted_by_all() {
            return;
        }
        self.admission.admitting = true;
        let append = self.wal.storage.append(vec![Record::Admitted]);
        let mailbox = self.mailbox.clone();
        self.host.spawn(async move {
            let result = append.await;
            mailbox.post(TaskResult::Admitted { result });
        });
    }

    pub(crate) fn on_admission_persisted(&mut self, now: Now, result: Result<(), StorageError>) {
        assert!(
            self.admission.admitting && !self.admission.admitted,
            "admission completed twice, or without being started"
        );
        match result {
            Ok(()) => {
                tracing::info!(store = %self.config.id, "store admitted by all peers; voting enabled");
                self.admission.admitted = true;
                self.counters.admitted += 1;
            }
            Err(error) => self.fail(now, error),
        }
    }
}
