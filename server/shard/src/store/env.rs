//! The environment that all parts of a store read: the host, the settings, the cluster map and the store's condition.
//!
//! - `mailbox` carries the results of tasks to the event loop.
//! - `loop_timing` has the loop's clock, lag and periodic tick.
//! - `read_timer` shows slow reads.
//! - `failures` times the reopening after storage errors.
//! - `memory` follows the node's memory budget.
//! - `names` words the log.

pub(super) mod failures;
pub(super) mod loop_timing;
pub(super) mod mailbox;
mod memory;
mod names;
mod read_timer;

use self::failures::Failures;
use self::loop_timing::LoopTiming;
use self::mailbox::{Mailbox, TaskResult};
use self::memory::Memory;
use self::read_timer::ReadTimer;
use crate::config::StoreConfig;
use crate::host::{HostExt, SharedHost, StoreDisk};
use crate::node_context::NodeContext;
use crate::observer::StoreObserver;
use ringkv_core::clock::SteadyClock;
use ringkv_core::commit_time::CommitTime;
use ringkv_core::leadership::Fitness;
use ringkv_storage::engine::Engine;
use ringkv_storage::error::StorageError;
use ringkv_wire::ids::Now;
use ringkv_wire::ids::{NodeId, StoreId};
use ringkv_wire::ring::topology::ClusterMap;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;

/// The state that every handler may read. Only the event loop and the cluster handler change it.
pub(super) struct Env {
    pub(super) host: SharedHost,
    pub(super) config: StoreConfig,
    /// The newest cluster map that is durable on this store.
    pub(super) map: Arc<ClusterMap>,
    /// The newest map received, if it has to be saved.
    pub(super) pending_map: Option<Arc<ClusterMap>>,
    pub(super) context: Option<Rc<dyn NodeContext>>,
    pub(super) observer: Option<Rc<dyn StoreObserver>>,
    pub(super) mailbox: Mailbox,
    pub(super) read_timer: Rc<ReadTimer>,
    pub(super) engine: Engine<StoreDisk>,
    pub(super) timing: LoopTiming,
    /// The commit time as of the last health tick.
    pub(super) commit_time: CommitTime,
    /// The same among the fit stores alone.
    pub(super) fit_commit_time: CommitTime,
    /// Whether the store had a fault at the last health tick.
    pub(super) has_fault: bool,
    /// The peers that were unfit then.
    pub(super) unfit_peers: BTreeMap<StoreId, Fitness>,
    /// The peers whose Raft heartbeats were too old to count then.
    pub(super) backlogged_peers: BTreeSet<StoreId>,
    /// The peers whose links have been stalled for the replacement delay.
    pub(super) lost_peers: Vec<StoreId>,
    /// The last time at which the cluster may have had undelivered eventual writes, boot ns.
    pub(super) undelivered_ns: u64,
    pub(super) memory: Memory,
    /// The fatal storage error, if any. A failed store serves nothing until it is reopened.
    pub(super) failed: Option<StorageError>,
    pub(super) failures: Rc<Failures>,
    /// Like `failures`, the clock outlasts a reopening.
    pub(super) clock: Rc<RefCell<SteadyClock>>,
    /// The token of the store's request for a reset, if its files are corrupt. The store then runs no replica.
    pub(super) reset_token: Option<u64>,
    /// Deadline of a graceful shutdown, boot ns. `None` until a shutdown is requested.
    pub(super) stop_by_ns: Option<u64>,
}

impl Env {
    /// Returns whether gossip calls `node` down.
    pub(super) fn is_down(&self, node: NodeId) -> bool {
        self.context.as_ref().is_some_and(|context| context.is_down(node))
    }

    /// Returns the boot clock and the steady clock. The wall clock of the host may jump.
    pub(super) fn now(&self) -> Now {
        self.clock.borrow_mut().read(self.host.now())
    }

    /// Spawns `task`. The event loop handles its result in a later iteration.
    pub(super) fn spawn(&self, task: impl Future<Output = TaskResult> + 'static) {
        self.host.spawn(self.mailbox.report(task));
    }

    /// Spawns a task that reads keys for a client. If such tasks take long, the store counts as slow.
    pub(super) fn spawn_read(&self, task: impl Future<Output = TaskResult> + 'static) {
        self.spawn(self.read_timer.time(task));
    }

    /// Like [`Self::spawn_read`], for a task that reads many blocks in sequence. Only a long wait for one counts.
    pub(super) fn spawn_scan(&self, task: impl Future<Output = TaskResult> + 'static) {
        self.spawn(self.read_timer.clone().time_each_wait(task));
    }

    /// Returns whether the reads of clients wait for each other.
    pub(super) fn has_read_queue(&self) -> bool {
        self.read_timer.has_queue() || self.engine.has_queued_reads()
    }

    /// Returns whether the store fails so often that others should take its replicas.
    pub(super) fn is_unreliable(&self) -> bool {
        self.failures.is_unreliable(self.timing.iteration_start().boot_ns, self.map.settings.replace_after_ms)
    }

    pub(super) fn is_awaiting_reset(&self) -> bool {
        self.reset_token.is_some()
    }

    /// Returns the newest committed map that the store knows. The store may not act on it before it is durable.
    pub(super) fn newest_map(&self) -> Arc<ClusterMap> {
        self.pending_map.as_ref().unwrap_or(&self.map).clone()
    }

    /// Returns whether the store runs its replicas: it has not failed, and does not await a reset.
    pub(super) fn is_serving(&self) -> bool {
        self.failed.is_none() && !self.is_awaiting_reset()
    }
}
