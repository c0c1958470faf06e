//! The member table: the newest record and the state of each member, and the queue of changes to spread.

use super::{Event, Output, State};
use ringkv_wire::address::Address;
use ringkv_wire::gossip::{Details, Digest, Record, monitor_order};
use ringkv_wire::ids::NodeId;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeBounds;

/// Number of members that one digest covers. Their records fit one datagram if addresses are short.
pub(super) const RANGE_MEMBERS: usize = 24;
/// A node pushes each change this many times, plus log2 of the number of members.
const PUSHES_BASE: u32 = 6;

#[derive(Debug)]
pub(super) struct Member {
    pub record: Record,
    pub state: State,
    /// The number of times that the record has been pushed, while it is queued.
    pushes: Option<u32>,
    window: ReplayWindow,
}

/// A sliding window over the last 64 sequence numbers of one boot of a sender (RFC 4303 §3.4.3).
#[derive(Debug, Default)]
struct ReplayWindow {
    highest: u64,
    /// Bit `i` is set if `highest - i` has arrived.
    seen: u64,
}

impl ReplayWindow {
    fn accept(&mut self, sequence: u64) -> bool {
        if sequence > self.highest {
            let shift = sequence - self.highest;
            self.seen = if shift < 64 { self.seen << shift } else { 0 };
            self.highest = sequence;
        }
        let age = self.highest - sequence;
        let fresh = age < 64 && self.seen >> age & 1 == 0;
        if fresh {
            self.seen |= 1 << age;
        }
        fresh
    }
}

/// The progress of one suspicion. It counts rounds, so it does not advance while this node is paused.
#[derive(Debug, Default)]
pub(super) struct Suspicion {
    pub rounds: u32,
    pub pings: u32,
}

#[derive(Debug)]
pub(super) struct Members {
    own: NodeId,
    /// All members. This node is always one of them.
    table: BTreeMap<NodeId, Member>,
    /// The other members in monitoring order, starting after this node.
    pub order: Vec<NodeId>,
    pub suspects: BTreeMap<NodeId, Suspicion>,
    pub down: BTreeSet<NodeId>,
    /// Changed records by the number of times that they have been pushed. A member appears at most once.
    queue: BTreeSet<(u32, NodeId)>,
    /// The start of the next digest's range.
    cursor: NodeId,
}

impl Member {
    fn new(record: Record, state: State) -> Member {
        Member { record, state, pushes: None, window: ReplayWindow::default() }
    }
}

impl Members {
    pub fn new(record: Record) -> Members {
        let own = record.node;
        Members {
            own,
            table: BTreeMap::from([(own, Member::new(record, State::Alive))]),
            order: Vec::new(),
            suspects: BTreeMap::new(),
            down: BTreeSet::new(),
            queue: BTreeSet::new(),
            cursor: own,
        }
    }

    pub fn own(&self) -> &Record {
        &self.table[&self.own].record
    }

    pub fn get(&self, node: NodeId) -> Option<&Member> {
        self.table.get(&node)
    }

    pub fn range(&self, nodes: impl RangeBounds<NodeId>) -> impl Iterator<Item = &Member> {
        self.table.range(nodes).map(|(_, member)| member)
    }

    /// Returns whether `node` is neither suspect nor down.
    pub fn is_trusted(&self, node: NodeId) -> bool {
        !self.suspects.contains_key(&node) && !self.down.contains(&node)
    }

    pub fn replace(&mut self, members: impl IntoIterator<Item = (NodeId, Address)>) {
        let addresses: BTreeMap<_, _> = members.into_iter().filter(|(node, _)| node.0 != 0).collect();
        self.table.retain(|node, _| *node == self.own || addresses.contains_key(node));
        self.suspects.retain(|node, _| self.table.contains_key(node));
        self.down.retain(|node| self.table.contains_key(node));
        self.queue.retain(|(_, node)| self.table.contains_key(node));
        for (node, address) in addresses {
            let record = Record { node, boot: 0, version: 0, suspect: false, details: Details::new(address.clone()) };
            let member = self.table.entry(node).or_insert(Member::new(record, State::Unknown));
            if member.record.boot == 0 {
                member.record.details.address = address;
            }
        }
        self.order = self.table.keys().copied().filter(|&node| node != self.own).collect();
        let start = monitor_order(self.own);
        self.order.sort_by_cached_key(|&node| (monitor_order(node) < start, monitor_order(node)));
    }

    /// Publishes a new version of this node's record. Every datagram carries that record, so it is not queued.
    pub fn announce(&mut self, details: Details) {
        if let Some(own) = self.table.get_mut(&self.own) {
            own.record.version = own.record.version.saturating_add(1);
            own.record.details = details;
        }
    }

    /// Gives this node's record a higher boot count, so that it replaces all earlier ones.
    pub fn raise_boot(&mut self, boot: u32) {
        self.table.entry(self.own).and_modify(|own| own.record.boot = boot);
    }

    /// Returns whether a datagram of the member's current boot is new, and remembers it.
    pub fn accept_sequence(&mut self, node: NodeId, sequence: u64) -> bool {
        self.table.get_mut(&node).is_some_and(|member| member.window.accept(sequence))
    }

    /// Stores the record of another member if it is newer, and returns the member's previous state if so.
    pub fn merge(&mut self, record: &Record, out: &mut Output) -> Option<State> {
        let node = record.node;
        debug_assert_ne!(node, self.own, "only this node may change its own record");
        let member = self.table.get_mut(&node).filter(|member| member.record.rank() < record.rank())?;
        if record.boot == 0 {
            // The record's author knows no more about the address than this node's map does.
            if !record.suspect || member.record.suspect {
                return None;
            }
            member.record.suspect = true;
        } else {
            if record.boot > member.record.boot {
                member.window = ReplayWindow::default();
            }
            if record.boot > member.record.boot || record.details != member.record.details {
                out.events.push(Event::DetailsChanged(node));
            }
            member.record = record.clone();
        }
        let state = if record.suspect { State::Suspect } else { State::Alive };
        let previous = std::mem::replace(&mut member.state, state);
        debug_assert_eq!(previous == State::Suspect, self.suspects.contains_key(&node), "each suspect needs a timeout");
        debug_assert_eq!(previous == State::Down, self.down.contains(&node), "each down node must be listed as such");
        if previous != state {
            out.events.push(Event::StateChanged(node, state));
        }
        self.down.remove(&node);
        self.suspects.remove(&node);
        if record.suspect {
            self.suspects.insert(node, Suspicion::default());
        }
        Some(previous)
    }

    pub fn declare_down(&mut self, node: NodeId, out: &mut Output) {
        let Some(member) = self.table.get_mut(&node) else { return };
        debug_assert_eq!(member.state, State::Suspect, "a node must get the chance to refute a suspicion");
        member.state = State::Down;
        self.suspects.remove(&node);
        self.down.insert(node);
        out.events.push(Event::StateChanged(node, State::Down));
    }

    /// Puts a member's record at the front of the queue of changes.
    pub fn enqueue(&mut self, node: NodeId) {
        let Some(member) = self.table.get_mut(&node) else { return };
        if let Some(pushes) = member.pushes.replace(0) {
            self.queue.remove(&(pushes, node));
        }
        self.queue.insert((0, node));
        debug_assert!(self.queue.len() < self.table.len(), "the queue must hold each other member at most once");
    }

    /// Returns the least-pushed changes that fit into `free_bytes`, and counts one push for each.
    pub fn take_changes(&mut self, mut free_bytes: usize) -> Vec<Record> {
        let pushes_max = PUSHES_BASE + self.table.len().ilog2();
        let queued = self.queue.iter().filter_map(|(_, node)| self.table.get(node)).map(|member| &member.record);
        let fits = |record: &&Record| free_bytes.checked_sub(record.encoded_bytes()).map(|n| free_bytes = n).is_some();
        let records: Vec<Record> = queued.take_while(fits).cloned().collect();
        for record in &records {
            let Some(member) = self.table.get_mut(&record.node) else { continue };
            let pushes = member.pushes.unwrap_or_default();
            self.queue.remove(&(pushes, record.node));
            member.pushes = Some(pushes + 1).filter(|&pushes| pushes < pushes_max);
            self.queue.extend(member.pushes.map(|pushes| (pushes, record.node)));
        }
        records
    }

    /// Returns the digest of the next range of members. Successive calls cover all members in turn.
    pub fn next_digest(&mut self) -> Digest {
        if self.table.len() <= RANGE_MEMBERS || self.range(self.cursor..).next().is_none() {
            self.cursor = NodeId(0);
        }
        let first = self.cursor;
        let last = self.range(first..).take(RANGE_MEMBERS).last().map_or(first, |member| member.record.node);
        self.cursor = NodeId(last.0.wrapping_add(1));
        Digest { first, last, hash: self.known(first, last).fold(0, |hash, record| hash ^ record.hash()) }
    }

    /// Returns the records in a digest's range, without those of unknown members. The count is limited, because the
    /// range may come from a peer.
    pub fn known(&self, first: NodeId, last: NodeId) -> impl Iterator<Item = &Record> {
        let members = self.range(first..=last).take(2 * RANGE_MEMBERS);
        members.filter(|member| member.state != State::Unknown).map(|member| &member.record)
    }
}
