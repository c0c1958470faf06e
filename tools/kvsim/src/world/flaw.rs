//! The [`Flaw`] trait: hooks that plant a bug in a store by editing its inputs and outputs.
//!
//! A store without a flaw runs on the same host and disk types, which then pass everything through. The store and the
//! engine are generic over those types, so a second pair would compile both again.

mod disk;
mod host;

pub use host::flawed_runner;
pub(super) use host::run_store;

use crate::world::host::VirtualHost;
use ringkv_shard::config::StoreConfig;
use ringkv_wire::eventual::peer;
use ringkv_wire::frame::{Kind, Message};
use ringkv_wire::ids::{Now, StoreId};
use ringkv_wire::msg::heartbeat::StoreHeartbeat;
use ringkv_wire::msg::meta::MetaMessage;
use ringkv_wire::msg::peer::PeerMessage;
use ringkv_wire::msg::snapshot::SnapshotMessage;
use ringkv_wire::transaction;
use std::rc::Rc;

/// The environment of a store that is about to start.
pub struct StoreContext {
    /// The store's unmodified host.
    pub host: VirtualHost,
    /// The store's configuration.
    pub config: StoreConfig,
}

/// Hooks for one store lifetime. The default implementations change nothing.
pub trait Flaw {
    /// Maps the host's clock readings to the readings that the store sees.
    fn now(&self, now: Now) -> Now {
        now
    }
    /// Maps a deadline on the store's boot-time clock back to the host's clock.
    fn real_deadline_ns(&self, local_ns: u64) -> u64 {
        local_ns
    }
    /// Edits the messages of one frame from a peer before the store receives them.
    fn on_receive(&self, _from: StoreId, _messages: &mut Vec<PeerMessage>) {}
    /// Edits the messages of one frame before they are sent to a peer.
    fn on_send(&self, _to: StoreId, _messages: &mut Vec<PeerMessage>) {}
    /// Edits a snapshot message before it is sent.
    fn on_snapshot_send(&self, _message: &mut SnapshotMessage) {}
    /// Edits a meta message before it is sent.
    fn on_meta_send(&self, _to: StoreId, _message: &mut MetaMessage) {}
    /// Edits a store heartbeat before the store receives it.
    fn on_heartbeat(&self, _heartbeat: &mut StoreHeartbeat) {}
    /// Edits a message between eventual replicas before the store receives it. Returns whether to deliver it.
    fn on_replication(&self, _from: StoreId, _message: &mut peer::Message) -> bool {
        true
    }
    /// Edits a message of two-phase commit from another store before it is received. Returns whether to deliver it.
    fn on_transaction(&self, _from: StoreId, _message: &mut transaction::peer::Message) -> bool {
        true
    }
    /// Returns whether the store is to receive no messages of this kind.
    fn drops(&self, _kind: Kind) -> bool {
        false
    }
    /// Edits a client request before the store receives it.
    fn on_request(&self, _request: &mut Message) {}
    /// Maps a reading of a client's clock to the one that the store receives.
    fn client_clock_ns(&self, reading_ns: u64) -> u64 {
        reading_ns
    }
    /// Edits a message before it is sent to a client.
    fn on_reply(&self, _reply: &mut Message) {}
    /// Returns whether to hold back peer input for one event-loop iteration, so that client input is handled first.
    fn delay_peers(&self) -> bool {
        false
    }
    /// Returns forged peer messages with their supposed senders. They are delivered after each iteration's real events.
    fn take_forged(&self) -> Vec<(StoreId, PeerMessage)> {
        Vec::new()
    }
    /// Returns the bytes by which the store's disk overstates its free space.
    fn overstated_bytes(&self) -> u64 {
        0
    }
    /// Returns how the store's disk handles requests for durability.
    fn sync_mode(&self) -> SyncMode {
        SyncMode::Correct
    }
}

/// How a disk handles requests for durability.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SyncMode {
    /// The disk behaves correctly.
    Correct,
    /// A durable WAL write completes without a sync. The sync follows this many nanoseconds later.
    Delayed(u64),
    /// Errors from durable writes and syncs are reported as success.
    IgnoreErrors,
    /// Directory syncs do nothing.
    SkipDirSync,
    /// The removal of a table does nothing.
    KeepTables,
}

/// A flaw that changes nothing.
pub struct NoFlaw;
impl Flaw for NoFlaw {}

/// Creates the flaw for each store lifetime in one run. It may also edit the store's disk before the store opens.
pub type FlawFactory = Box<dyn Fn(&StoreContext) -> Rc<dyn Flaw>>;

/// Returns a factory for a flaw that needs no [`StoreContext`].
pub fn always<F: Flaw + 'static>(flaw: impl Fn() -> F + 'static) -> FlawFactory {
    Box::new(move |_| Rc::new(flaw()))
}
