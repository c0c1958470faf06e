//! The last things that happened to each node, kept cheaply and told only when something is wrong; told at once when a run
//! is followed.

use crate::plan::FaultKind;
use crate::world::executor::Executor;
use ringkv_core::raft::Role;
use ringkv_wire::ids::{ShardId, StoreId};
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;

/// Events kept of each node, and of the cluster as a whole.
const EVENTS_PER_NODE: usize = 30;

/// Something that happened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    /// A fault was caused.
    Fault(u32, FaultKind),
    /// A node's process starts.
    Started,
    /// It was killed; with its machine's power or not.
    Killed(bool),
    /// It was stopped, or goes on.
    Paused(bool),
    /// A store has opened.
    Opened(StoreId),
    /// A store's log has failed.
    Failed(StoreId),
    /// A store has ended by itself, well or not.
    Exited(StoreId, bool),
    /// A replica has another role or term.
    RoleChanged(StoreId, ShardId, Role, u64),
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Event::Fault(id, kind) => write!(f, "fault {id}: {}", kind.name()),
            Event::Started => write!(f, "starts"),
            Event::Killed(true) => write!(f, "killed by power loss"),
            Event::Killed(false) => write!(f, "killed"),
            Event::Paused(true) => write!(f, "stopped (SIGSTOP)"),
            Event::Paused(false) => write!(f, "goes on (SIGCONT)"),
            Event::Opened(store) => write!(f, "{store} has opened"),
            Event::Failed(store) => write!(f, "{store} has a failed log"),
            Event::Exited(store, ok) => {
                write!(f, "{store} has ended {}", if *ok { "as asked" } else { "by an error" })
            }
            Event::RoleChanged(store, shard, role, term) => write!(f, "{store} {shard} is {role:?} of term {term}"),
        }
    }
}

/// The last events of one node, oldest first, each with its virtual time in ns.
type EventBuffer = VecDeque<(u64, Event)>;

/// The last events of each node, and those of nobody.
pub struct Events {
    exec: Executor,
    /// By node; `None`: of the cluster as a whole.
    buffers: RefCell<BTreeMap<Option<usize>, EventBuffer>>,
    /// Stores whose logs have failed in their present lives.
    failed: RefCell<BTreeSet<StoreId>>,
    tracing_enabled: Cell<bool>,
}

impl Events {
    /// None yet.
    pub fn new(exec: Executor) -> Events {
        let (buffers, failed) = Default::default();
        Events { exec, buffers, failed, tracing_enabled: Cell::new(false) }
    }

    /// Whether each event is told at once from now on, through `tracing`.
    pub fn set_tracing(&self, followed: bool) {
        self.tracing_enabled.set(followed);
    }

    /// Something happened to a node, or to the cluster.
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

    /// A store has opened.
    pub fn store_opened(&self, store: StoreId) {
        self.failed.borrow_mut().remove(&store);
        self.record(Some(node_of(store)), Event::Opened(store));
    }

    /// A store has ended by itself.
    pub fn store_exited(&self, store: StoreId, ok: bool) {
        self.record(Some(node_of(store)), Event::Exited(store, ok));
    }

    /// A replica has another role or term.
    pub fn role_changed(&self, store: StoreId, shard: ShardId, role: Role, term: u64) {
        self.record(Some(node_of(store)), Event::RoleChanged(store, shard, role, term));
    }

    /// How a store is now: noted when its log has failed.
    pub fn check_failed(&self, view: &ringkv_shard::config::StoreView) {
        if view.failed && self.failed.borrow_mut().insert(view.id) {
            self.record(Some(node_of(view.id)), Event::Failed(view.id));
        }
    }

    /// The last events of these nodes and of the cluster, in order, a line each.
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

/// A virtual time for people: seconds with six places.
pub fn format_seconds(ns: u64) -> String {
    format!("{:>10.6}s", ns as f64 / 1e9)
}

/// The nodes (from 0) that a message speaks of: `n2/0` and `n2` is node 1.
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
        assert_eq!(lines.last().map(String::as_str), Some("  0.099000s n2: goes on (SIGCONT)"));
        assert!(lines.iter().all(|line| !line.contains("n1:")));
    }

    #[test]
    fn node_names_are_parsed_from_a_message() {
        assert_eq!(mentioned_nodes("s1.0: two leaders of term 3: n1/0 and n3/1"), BTreeSet::from([0, 2]));
        assert_eq!(mentioned_nodes("n12: no; not nine, n0, k3 or s1.2"), BTreeSet::from([11]));
    }
}
