//! The cached facts about the node's machine, which each store reports in the `host` field of its status.

use crate::boot::plan::{CorePlan, HostPlan};
use crate::boot::probe::Probes;
use crate::host::HostKind;
use crate::tls::Tls;
use ringkv_core::clock::Source;
use ringkv_process::machine::Machine;
use ringkv_process::machine::facts;
use ringkv_wire::store_status::host::{Facts, Node};
use std::io;
use std::path::Path;
use std::sync::mpsc;
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::watch;

/// The time between two collections.
const REFRESH_INTERVAL: Duration = Duration::from_secs(2);

/// The newest facts. Clones share their state, and any thread may use them.
#[derive(Clone, Debug)]
pub struct SharedFacts(watch::Sender<Facts>);

impl SharedFacts {
    /// Collects the facts now, and then every 2 s until `runtime` is dropped.
    ///
    /// The collections run on a thread of their own, because a slow file system must delay neither a store nor gossip.
    pub fn start(
        runtime: &Handle,
        dir: &Path,
        probes: &Probes,
        host: &HostPlan,
        cores: &[CorePlan],
        tls: Option<Tls>,
    ) -> SharedFacts {
        let node = Node {
            release: env!("CARGO_PKG_VERSION").to_owned(),
            stores: cores.iter().map(|core| core.stores.len() as u64).sum(),
            cores: cores.len() as u64,
            io_backend: host.kind.to_string(),
            fallback_reason: host.fallback_reason.clone(),
            is_stopping: false,
            certificates: tls.as_ref().map(Tls::certificates),
        };
        let machine = Machine::detect();
        let dir = dir.to_owned();
        let probes = probes.clone();
        let allowed = crate::sys::affinity::allowed_cpus();
        let isolated = cores.iter().filter_map(|core| core.cpu).filter(|cpu| !allowed.contains(cpu)).count() as u64;
        let collect = move || {
            let facts = facts::collect(&machine, &dir, &probes);
            Facts { cpus: facts.cpus.map(|cpus| cpus + isolated), ..facts }
        };
        let shared = watch::Sender::new(Facts { node: Some(node), ..collect() });

        // A task sends the ticks, so the channel closes and the thread ends when the node's runtime does.
        let (tick_tx, tick_rx) = mpsc::sync_channel(0);
        let newest = shared.clone();
        let refresh = move || {
            for () in tick_rx {
                let fresh = collect();
                let certificates = tls.as_ref().map(Tls::certificates);
                let node = |old: Option<Node>| old.map(|old| Node { certificates, ..old });
                newest.send_modify(|facts| *facts = Facts { node: node(facts.node.take()), ..fresh });
            }
        };
        if let Err(error) = std::thread::Builder::new().name("facts".to_owned()).spawn(refresh) {
            tracing::warn!(
                "`kvctl doctor` will see old facts, because a thread cannot start: {error}; raise `ulimit -u`"
            );
        }
        runtime.spawn(async move {
            loop {
                tokio::time::sleep(REFRESH_INTERVAL).await;
                let _still_collecting = tick_tx.try_send(());
            }
        });
        SharedFacts(shared)
    }

    /// Records that a core uses epoll, because `error` has kept it from starting on io_uring.
    pub fn record_fallback(&self, error: &io::Error) {
        self.0.send_modify(|facts| {
            if let Some(node) = &mut facts.node {
                node.io_backend = HostKind::Epoll.to_string();
                node.fallback_reason = Some(format!("a core cannot start on io_uring: {error}"));
            }
        });
    }

    /// Records that the node shuts down. Its stores still answer for a while, but nobody may count on them.
    pub fn record_shutdown(&self) {
        self.0.send_modify(|facts| facts.node.iter_mut().for_each(|node| node.is_stopping = true));
    }

    /// Returns the newest facts about the clocks. The call does no I/O.
    pub fn clock_source(&self) -> Source {
        let facts = self.0.borrow();
        // The boot ID is a random UUID, which starts with 8 hexadecimal digits.
        let boot_id = facts.boot_id.as_ref().and_then(|id| u32::from_str_radix(id.get(..8)?, 16).ok());
        Source { boot_id, is_synchronized: facts.clock.is_synchronized == Some(true) }
    }

    /// Returns the newest facts with the current time. The call does no I/O.
    pub fn current(&self) -> Facts {
        let mut facts = self.0.borrow().clone();
        facts.clock.wall_ms = facts::wall_ms();
        facts
    }
}
