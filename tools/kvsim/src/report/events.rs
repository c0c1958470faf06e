//! Bounded buffers of each node's recent events, for failure reports.
//!
//! Events are stored unformatted, so recording is cheap. During a replay they are also logged as they happen.

use crate::plan::FaultKind;
use crate::world::executor::Executor;
use ringkv_core::raft::Role;
use ringkv_wire::ids::{ShardId, StoreId};
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;

/// Number of events kept per node. Cluster-wide events have their own buffer of the same size.
const EVENTS_PER_NODE: usize = 30;

/// A notable event in a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    /// A fault with this ID and kind was injected.
    Fault(u32, FaultKind),
    /// The node's process started.
    Started,
    /// The node's process was killed: by power loss if `true`, otherwise by SIGKILL.
    Killed(bool),
    /// The node's process was paused (`true`) or resumed (`false`).
    Paused(bool),
    /// A store finished opening.
    Opened(StoreId),
    /// A store's WAL failed.
    Failed(StoreId),
    /// A store exited: cleanly if `true`, otherwise with an error.
    Exited(StoreId, bool),
    /// A replica changed to this role and term.
    RoleChanged(StoreId, ShardId, Role, u64),
    /// A store deleted its replica of this shard.
    Deleted(StoreId, ShardId),
    /// The node lost its whole disk.
    Wiped,
    /// The machine with this index joined the cluster as the node.
    Joined(usize),
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Event::Fault(id, kind) => write!(f, "fault {id}: {}", kind.name()),
            Event::Started => write!(f, "started"),
            Event::Killed(true) => write!(f, "killed by power loss"),
            Event::Killed(false) => write!(f, "killed"),
            Event::Paused(true) => write!(f, "paused (SIGSTOP)"),
            Event::Paused(false) => write!(f, "resumed (SIGCONT)"),
            Event::Opened(store) => write!(f, "{store} opened"),
            Event::Failed(store) => write!(f, "{store} WAL failed"),
            Event::Exited(store, ok) => {
                write!(f, "{store} exited {}", if *ok { "cleanly" } else { "with an error" })
            }
            Event::RoleChanged(store, shard, role, term) => write!(f, "{store} {shard} is {role:?} in term {term}"),
            Event::Deleted(store, shard) => write!(f, "{store} deletes {shard}"),
            Event::Wiped => write!(f, "wiped"),
            Event::Joined(machine) => write!(f, "joined on machine {}", machine + 1),
        }
    }
}

/// One node's recent events, oldest first, each with its virtual time in nanoseconds.
type EventBuffer = VecDeque<(u64, Event)>;

/// The recent events of each node and of the cluster as a whole.
pub struct Events {
    exec: Executor,
    /// Keyed by node ID minus 1; `None` holds the cluster-wide events.
    buffers: RefCell<BTreeMap<Option<usize>, EventBuffer>>,
    /// Stores whose WAL failure has already been recorded since they last opened.
    failed: RefCell<BTreeSet<StoreId>>,
    tracing_enabled: Cell<bool>,
}

impl Events {
    /// Creates empty buffers that take their timestamps from `exec`.
    pub fn new(exec: Executor) -> Events {
        let (buffers, failed) = Default::default();
        Events { exec, buffers, failed, tracing_enabled: Cell::new(false) }
    }

    /// Sets whether events are also logged through `tracing` when they are recorded.
    pub fn set_tracing(&self, enabled: bool) {
        self.tracing_enabled.set(enabled);
    }

    /// Records an event for a node (by its ID minus 1), or for the whole cluster if `node` is `None`.
    pub fn record(&self, node: Option<usize>, event: Event) {
        let mut buffers = self.buffers.borrow_mut();
        let buffer = buffers.entry(node).or_default();
        if buffer.len() == EVENTS_PER_NODE {
            buffer.pop_front();
        }
        buffer.push_back((self.exec.now_ns(), event));
        if self.tracing_enabled.get() {
            tracing::info!(target: "kvsim", "{}{event}", node_prefix(node));
        }
    }

    /// Records that a store has opened.
    pub fn store_opened(&self, store: StoreId) {
        self.failed.borrow_mut().remove(&store);
        self.record(Some(node_of(store)), Event::Opened(store));
    }

    /// Records that a store has exited; `ok` is false if it returned an error.
    pub fn store_exited(&self, store: StoreId, ok: bool) {
        self.record(Some(node_of(store)), Event::Exited(store, ok));
    }

    /// Records a replica's new role and term.
    pub fn role_changed(&self, store: StoreId, shard: ShardId, role: Role, term: u64) {
        self.record(Some(node_of(store)), Event::RoleChanged(store, shard, role, term));
    }

    /// Records that a store deletes a replica.
    pub fn replica_deleted(&self, store: StoreId, shard: ShardId) {
        self.record(Some(node_of(store)), Event::Deleted(store, shard));
    }

    /// Records a WAL failure the first time that a store's status shows it.
    pub fn check_failed(&self, view: &ringkv_shard::handle::StoreView) {
        if view.failed && self.failed.borrow_mut().insert(view.id) {
            self.record(Some(node_of(view.id)), Event::Failed(view.id));
        }
    }

    /// Formats the recent events of `nodes` and of the whole cluster, one line each, in time order.
    pub fn recent(&self, nodes: &BTreeSet<usize>) -> Vec<String> {
        let buffers = self.buffers.borrow();
        let wanted = buffers.iter().filter(|(node, _)| node.is_none_or(|node| nodes.contains(&node)));
        let mut all: Vec<_> = wanted.flat_map(|(node, buffer)| buffer.iter().map(move |e| (e.0, *node, e.1))).collect();
        all.sort_by_key(|(at_ns, node, _)| (*at_ns, *node));
        all.into_iter()
            .map(|(at_ns, node, event)| format!("{} {}{event}", format_seconds(at_ns), node_prefix(node)))
            .collect()
    }
}

fn node_of(store: StoreId) -> usize {
    store.node.0 as usize - 1
}

fn node_prefix(node: Option<usize>) -> String {
    node.map_or_else(String::new, |node| format!("n{}: ", node + 1))
}

/// Formats a virtual time as right-aligned seconds with six decimal places.
pub fn format_seconds(ns: u64) -> String {
    format!("{:>10.6}s", ns as f64 / 1e9)
}

/// Returns the zero-based indexes of the nodes named in `text`. Both `n2` and `n2/0` refer to index 1.
pub fn mentioned_nodes(text: &str) -> BTreeSet<usize> {
    let number = |word: &str| word.strip_prefix('n')?.split('/').next()?.parse::<usize>().ok()?.checked_sub(1);
    text.split(|c: char| !c.is_ascii_alphanumeric() && c != '/').filter_map(number).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recent_events_are_kept_per_node_in_time_order() {
        let exec = Executor::new(0);
        let events = Events::new(exec.clone());
        for n in 0..100 {
            exec.advance(n * 1_000_000);
            events.record(Some((n % 2) as usize), Event::Paused(n % 4 < 2));
            events.record(None, Event::Fault(n as u32, FaultKind::Reset));
        }
        let lines = events.recent(&BTreeSet::from([1]));
        assert_eq!(lines.len(), 2 * EVENTS_PER_NODE);
        assert!(lines.is_sorted(), "{lines:?}");
        assert_eq!(lines.last().map(String::as_str), Some("  0.099000s n2: resumed (SIGCONT)"));
        assert!(lines.iter().all(|line| !line.contains("n1:")));
    }

    #[test]
    fn node_names_are_parsed_from_a_message() {
        assert_eq!(mentioned_nodes("s1.0: two leaders of term 3: n1/0 and n3/1"), BTreeSet::from([0, 2]));
        assert_eq!(mentioned_nodes("n12: no; not nine, n0, k3 or s1.2"), BTreeSet::from([11]));
    }
}
