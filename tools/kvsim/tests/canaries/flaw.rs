//! What can be wrong with a store: edits of what it sees of the world and of what the world sees of it.

use kvsim::world::host::VirtualHost;
use ringkv_shard::config::StoreConfig;
use ringkv_wire::frame::Message;
use ringkv_wire::ids::{Now, StoreId};
use ringkv_wire::msg::peer::PeerMessage;
use ringkv_wire::msg::snapshot::SnapshotMessage;
use std::rc::Rc;

/// One life of a store, before it opens.
pub struct StoreContext {
    /// Its host, as it is in truth.
    pub host: VirtualHost,
    /// What it is told.
    pub config: StoreConfig,
}

/// Edits in one life of a store. Each does nothing unless a canary says so.
pub trait Flaw {
    /// What the store's clocks show when they should show `now`.
    fn now(&self, now: Now) -> Now {
        now
    }
    /// The boot time at which this store's clock shows `shown_ns`.
    fn real_deadline_ns(&self, local_ns: u64) -> u64 {
        local_ns
    }
    /// Messages of one frame from a peer, before the store sees them.
    fn on_receive(&self, _from: StoreId, _messages: &mut Vec<PeerMessage>) {}
    /// Messages of one frame to a peer, before they leave.
    fn on_send(&self, _to: StoreId, _messages: &mut Vec<PeerMessage>) {}
    /// A message about a snapshot, before it leaves.
    fn on_snapshot_send(&self, _message: &mut SnapshotMessage) {}
    /// A client's request, before the store sees it.
    fn on_request(&self, _request: &mut Message) {}
    /// Whether what peers sent is to be heard one turn later than what clients sent.
    fn delay_peers(&self) -> bool {
        false
    }
    /// Messages that the store is to see although nobody sent them now. Asked for after each turn's events.
    fn take_forged(&self) -> Vec<(StoreId, PeerMessage)> {
        Vec::new()
    }
    /// What the store's disk makes of being asked for durability.
    fn sync_mode(&self) -> SyncMode {
        SyncMode::Correct
    }
}

/// What a disk makes of being asked for durability.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SyncMode {
    /// It does what it says.
    Correct,
    /// A commit to the log is answered when it is written, and synced so much later, ns.
    Delayed(u64),
    /// An error of a commit or a sync is called success.
    IgnoreErrors,
    /// Names are never made durable.
    SkipDirSync,
}

/// Nothing is wrong.
pub struct NoFlaw;
impl Flaw for NoFlaw {}

/// Makes the flaw of each life, within one run. May edit the life's disk.
pub type FlawFactory = Box<dyn Fn(&StoreContext) -> Rc<dyn Flaw>>;

/// Wraps a flaw that needs to know nothing of its life.
pub fn always<F: Flaw + 'static>(flaw: impl Fn() -> F + 'static) -> FlawFactory {
    Box::new(move |_| Rc::new(flaw()))
}
