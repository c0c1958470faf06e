//! Gossip and failure detection for one node, as a pure state machine.
//!
//! Each node has three *monitors*, which run a phi-accrual failure detector on its heartbeats (Hayashibara et al.,
//! "The φ Accrual Failure Detector", 2004). A monitor's suspicion spreads by gossip, and the suspect refutes it with a
//! higher version (Das et al., "SWIM", 2002, §4.1 and §4.2). Range digests repair what gossip missed (anti-entropy;
//! Demers et al., 1987). The members come from the cluster map: gossip never adds or removes one.
//!
//! `docs/design/failures.md` explains the design, and `wire/PROTOCOL.md` §9 specifies the datagrams.

mod config;
mod members;
mod monitor;
mod output;
mod receive;
mod round;

pub use config::{ConfigError, Identity, Settings};
pub use output::{Counters, Event, NodeStatus, Output, State};

use members::Members;
use monitor::Monitor;
use ringkv_wire::address::Address;
use ringkv_wire::gossip::{Datagram, Details, Kind, Record};
use ringkv_wire::ids::{ClusterId, NodeId, Now};
use ringkv_wire::limits::DATAGRAM_BYTES_MAX;
use std::collections::BTreeMap;

/// The gossip state of one node.
///
/// The caller calls [`Gossip::tick`] at [`Gossip::next_deadline_ns`] and [`Gossip::receive`] for each datagram, and
/// drains the [`Output`] after each call. Memory use is proportional to the number of members.
///
/// ```
/// use ringkv_core::gossip::{Gossip, Identity, Output, Settings, State};
/// use ringkv_wire::address::Address;
/// use ringkv_wire::gossip::Details;
/// use ringkv_wire::ids::{ClusterId, NodeId, Now};
///
/// let members: [(NodeId, Address); 2] = [(NodeId(1), "kv-1:7400".parse()?), (NodeId(2), "kv-2:7400".parse()?)];
/// let [first, second] = members.clone().map(|(node, address)| {
///     let identity = Identity { cluster: ClusterId([7; 16]), node, boot: 1 };
///     Gossip::new(identity, Details::new(address), Settings::default())
/// });
/// let mut first = first?;
/// let mut second = second?;
/// first.set_members(1, members.clone());
/// second.set_members(1, members);
///
/// let mut out = Output::default();
/// first.tick(Now::default(), 42, &mut out);
/// for (_address, bytes) in out.datagrams {
///     second.receive(Now::default(), &bytes, &mut Output::default());
/// }
/// assert_eq!(second.node(Now::default(), NodeId(1)).map(|node| node.state), Some(State::Alive));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug)]
pub struct Gossip {
    cluster: ClusterId,
    settings: Settings,
    members: Members,
    /// The failure detectors of the nodes that this node monitors.
    monitors: BTreeMap<NodeId, Monitor>,
    seeds: Vec<Address>,
    /// The highest epoch that this node has been given or has heard of.
    epoch: u64,
    /// The sequence number of the last datagram sent.
    sequence: u64,
    next_round_ns: u64,
    /// Rounds until this node next contacts a seed and a down node.
    rounds_to_reconnect: u32,
    counters: Counters,
}

impl Gossip {
    /// Creates the state of a node that knows no other members yet. Its first round is due at once.
    ///
    /// # Errors
    /// [`ConfigError`] if a setting is out of range, or if the node ID or the boot count is 0.
    pub fn new(identity: Identity, details: Details, settings: Settings) -> Result<Gossip, ConfigError> {
        settings.validate()?;
        let Identity { cluster, node, boot } = identity;
        if node.0 == 0 || boot == 0 {
            return Err(ConfigError::Identity { node, boot });
        }
        Ok(Gossip {
            cluster,
            settings,
            members: Members::new(Record { node, boot, version: 0, suspect: false, details }),
            monitors: BTreeMap::new(),
            seeds: Vec::new(),
            epoch: 0,
            sequence: 0,
            next_round_ns: 0,
            rounds_to_reconnect: 0,
            counters: Counters::default(),
        })
    }

    /// Replaces the member set with that of the cluster map at `epoch`. The caller passes maps in epoch order.
    ///
    /// A new member starts as [`State::Unknown`], and a removed member is forgotten; neither causes an event. A
    /// member's address in the map is used only until the member announces one. This node always stays a member.
    pub fn set_members(&mut self, epoch: u64, members: impl IntoIterator<Item = (NodeId, Address)>) {
        self.epoch = self.epoch.max(epoch);
        self.members.replace(members);
        self.monitors.retain(|&node, _| self.members.get(node).is_some());
    }

    /// Replaces the seeds: addresses at which some member can be reached even if all known addresses are outdated.
    pub fn set_seeds(&mut self, seeds: Vec<Address>) {
        self.seeds = seeds;
    }

    /// Announces this node's addresses and failed stores, if they have changed.
    pub fn set_details(&mut self, details: Details) {
        if self.members.own().details != details {
            self.members.announce(details);
            // The addresses of the other nodes may have changed at the same time.
            self.rounds_to_reconnect = 0;
        }
    }

    /// Returns the value of [`Now::boot_ns`] at which [`Gossip::tick`] is due.
    pub fn next_deadline_ns(&self) -> u64 {
        self.next_round_ns
    }

    /// Returns this node's view of `node`, or `None` if `node` is not a member.
    pub fn node(&self, now: Now, node: NodeId) -> Option<NodeStatus<'_>> {
        self.members.get(node).map(|member| self.status(now, member))
    }

    /// Returns this node's view of all members, including itself, in ID order.
    pub fn nodes(&self, now: Now) -> impl Iterator<Item = NodeStatus<'_>> {
        self.members.range(..).map(move |member| self.status(now, member))
    }

    /// Returns the event counts since this node started.
    pub fn counters(&self) -> Counters {
        self.counters
    }

    fn status<'a>(&self, now: Now, member: &'a members::Member) -> NodeStatus<'a> {
        let Record { node, boot, ref details, .. } = member.record;
        let phi = self.monitors.get(&node).map(|monitor| monitor.phi(now.boot_ns));
        NodeStatus { node, state: member.state, boot, details, phi }
    }

    /// Discards the current heartbeat intervals if a round is more than one interval late. This node was then paused,
    /// and the silence says nothing about its peers.
    fn detect_pause(&mut self, now: Now) {
        let late_ns = now.boot_ns.saturating_sub(self.next_round_ns);
        if late_ns > self.settings.interval_ns() && self.counters.rounds > 0 {
            self.counters.pauses += 1;
            self.next_round_ns = now.boot_ns;
            self.monitors.values_mut().for_each(|monitor| monitor.discard_interval(now.boot_ns));
        }
    }

    /// Returns the next datagram, without records of other nodes.
    fn datagram(&mut self, kind: Kind, to: NodeId) -> Datagram {
        self.sequence += 1;
        let cluster = self.cluster;
        let sequence = self.sequence;
        let epoch = self.epoch;
        let sender = self.members.own().clone();
        Datagram { kind, cluster, to, sequence, epoch, sender, records: Vec::new() }
    }

    fn send(&mut self, address: Address, datagram: &Datagram, out: &mut Output) {
        let bytes = datagram.encode();
        debug_assert!(bytes.len() <= DATAGRAM_BYTES_MAX, "a peer would drop a datagram of {} bytes", bytes.len());
        self.counters.datagrams_sent += 1;
        self.counters.bytes_sent += bytes.len() as u64;
        out.datagrams.push((address, bytes));
    }

    /// Sends a heartbeat or a ping to a member. A suspect also gets its record, so that it can refute it.
    fn contact(&mut self, kind: Kind, node: NodeId, out: &mut Output) {
        let mut datagram = self.datagram(kind, node);
        let Some(record) = self.members.get(node).map(|member| &member.record) else { return };
        datagram.records.extend(record.suspect.then(|| record.clone()));
        self.send(record.details.address.clone(), &datagram, out);
    }
}

#[cfg(test)]
mod tests;
