//! One store: its state, and the function that runs it.
//!
//! Each iteration takes network events and task results, steps the replicas, carries out their effects, submits one WAL
//! batch for all shards, and sends the output. An iteration never blocks. The loop writes the WAL while it waits. Other
//! disk I/O runs in spawned tasks, which report through a mailbox, so only the loop changes a replica's state.
//!
//! The store's state is divided into parts. Work that needs several parts belongs to a *handler*, and `handlers` lists
//! the parts that each may change. From the bottom up, the modules are:
//!
//! - `env`, `shard_state` and `meter`: the environment, the state of each shard, measurements and status reports.
//! - `net`, `wal` and `throttle`: connections, group commit, and the pace of writes and jobs.
//! - `slice`: the limit on the work of one iteration.
//! - `flush`: memtable flushes.
//! - `consensus`: Raft replication, client requests, snapshot transfer and corruption repair.
//! - `eventual`: leaderless replication and hints.
//! - `background`: compactions, scrubbing and cache warm-up.
//! - `integrity`: finds copied directories and replicas that differ.
//! - `cluster`: the cluster map, the replicas that it creates and deletes, store heartbeats and readiness.
//! - `event_loop`: calls the handlers in order, and dispatches each event that they raise.
//!
//! `open` recovers the store.

mod background;
mod cluster;
mod consensus;
mod env;
mod event_loop;
mod eventual;
mod flush;
mod handlers;
pub(crate) mod integrity;
mod meter;
mod net;
mod open;
mod shard_state;
mod slice;
mod throttle;
mod wal;

pub use consensus::apply::interrupt_change_logs;

use self::background::Background;
use self::cluster::Cluster;
use self::cluster::health::Health;
use self::consensus::Consensus;
use self::consensus::requests::lookup::DiskReads;
use self::consensus::requests::query::Queries;
use self::consensus::snapshot::SnapshotTransfers;
use self::env::Env;
use self::env::failures::Failures;
use self::eventual::Eventual;
use self::handlers::event::{Event, Exit};
use self::integrity::Integrity;
use self::meter::Meter;
use self::net::Net;
use self::shard_state::Shards;
use self::shard_state::pins::Pins;
use self::throttle::Throttle;
use self::wal::WalState;
use crate::config::{StoreConfig, StoreError};
use crate::counters::StoreCounters;
use crate::handle::{StoreHandle, StoreView, Transition};
use crate::host::{HostExt, SharedHost};
use futures_util::future::LocalBoxFuture;
use ringkv_core::clock::SteadyClock;
use std::cell::RefCell;
use std::future::poll_fn;
use std::pin::pin;
use std::rc::Rc;
use std::task::Poll;

/// One store: a WAL, a storage engine, and the shard replicas that share them.
///
/// Only the event loop and the reports are methods of `Store`. New state gets its own type, and new work a handler.
struct Store {
    env: Env,
    handle: StoreHandle,
    shards: Shards,
    wal: WalState,
    net: Net,
    throttle: Throttle,
    consensus: Consensus,
    snapshots: SnapshotTransfers,
    queries: Queries,
    pins: Pins,
    disk_reads: DiskReads,
    eventual: Eventual,
    background: Background,
    cluster: Cluster,
    health: Health,
    integrity: Integrity,
    counters: StoreCounters,
    meter: Meter,
    /// The events that the handlers have raised. It is empty between iterations.
    events: Vec<Event>,
    /// The reason to end the event loop after this iteration.
    exit: Option<Exit>,
}

/// Recovers a store from its files and runs its event loop until [`StoreHandle::shutdown`] is called.
///
/// A shutdown transfers the store's leaderships and finishes pending work, for 1 to 5 s. An I/O error does not end
/// this function: the store rejects requests, and opens its files again until that succeeds.
/// A store with corrupt files runs without replicas until the
/// meta leader resets it, unless the cluster has only one node.
///
/// # Errors
/// [`StoreError::Removed`] if the node was removed from the cluster. [`StoreError::Storage`] if the store's files are
/// deleted, renamed or replaced while it runs. [`StoreError::Version`] if the node does not support the cluster's
/// protocol version. Another [`StoreError`] if the files are corrupt or of another release.
pub fn run(
    host: SharedHost,
    config: StoreConfig,
    handle: StoreHandle,
) -> LocalBoxFuture<'static, Result<(), StoreError>> {
    // The code of a future is generated in the crate that polls or boxes it. The box keeps it in this crate.
    Box::pin(open_and_serve(host, config, handle))
}

async fn open_and_serve(host: SharedHost, config: StoreConfig, handle: StoreHandle) -> Result<(), StoreError> {
    // The steady clock starts here, because the wait for the listing and the recovery may take minutes.
    let mut clock = SteadyClock::default();
    clock.read(host.now());
    let Some(config) = open::await_listing(&host, config, &handle).await else { return Ok(()) };
    let kept = (Rc::new(Failures::default()), Rc::new(RefCell::new(clock)));
    while let Some(store) = open::open(&host, &config, &handle, &kept).await? {
        match serve(&host, store, &handle).await {
            None => break,
            Some(Exit::Reopen) => handle.report(Transition::Reopening),
            Some(Exit::Displaced(source)) => return Err(StoreError::Storage { store: config.id, source }),
            Some(Exit::Version(mismatch)) => return Err(mismatch.into()),
            Some(Exit::Copy(witness)) => return Err(StoreError::Copy { store: config.id, witness }),
            Some(Exit::Removed) => return Err(StoreError::Removed { store: config.id }),
        }
    }
    Ok(())
}

/// Runs the event loop of an open store. Returns `None` after a requested shutdown.
async fn serve(host: &SharedHost, store: Store, handle: &StoreHandle) -> Option<Exit> {
    let store = Rc::new(RefCell::new(store));
    let view = {
        let store = store.clone();
        Rc::new(move || store.borrow().view()) as Rc<dyn Fn() -> StoreView>
    };
    let for_counters = store.clone();
    handle.attach_counters(Rc::new(move || for_counters.borrow().all_counters()));
    let for_metrics = store.clone();
    handle.attach_metrics(Rc::new(move || for_metrics.borrow().metrics()));
    let waker = host.clone();
    let for_digest = store.clone();
    handle.attach_digest(Rc::new(move |shard| for_digest.borrow().digest(shard)));
    let for_objects = store.clone();
    handle.attach_objects(Rc::new(move |shard| {
        let store = for_objects.borrow();
        store.shards.objects(shard).filter(|_| store.env.is_serving())
    }));
    handle.attach(Rc::new(move || waker.wake()), view);
    let mut until_ns = host.boot_ns();
    store.borrow_mut().env.timing.schedule_wake(until_ns);
    let mut is_first_iteration = true;
    let exit = loop {
        let mut wait = pin!(host.wait(until_ns));
        poll_fn(|cx| {
            let is_due = wait.as_mut().poll(cx).is_ready();
            if store.borrow_mut().wal.poll_durable(cx) || is_due { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
        let mut store = store.borrow_mut();
        until_ns = store.run_once();
        if std::mem::take(&mut is_first_iteration) {
            // The replay of the logs is a part of the start, and tells nothing about the store's latency.
            host.clear_recent_stalls();
        }
        if let Some(exit) = store.exit.clone() {
            store.net.close(host);
            break Some(exit);
        }
        if store.should_exit() {
            break None;
        }
    };
    handle.detach();
    exit
}
