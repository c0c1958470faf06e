//! Finds copied and rolled-back data directories: a store must continue the history that its peers have seen.
//!
//! A copy of a directory has the identity of its original. Beside the original, it could vote twice in one term. In
//! place of the original, an older copy has forgotten votes and acknowledged writes. Nothing in the directory shows
//! this, so the peers remember how far each store has come. `docs/design/accidents.md` has the design.
//!
//! - A store's *position* is the number of its last durable WAL batch. A crash never lowers it.
//! - A *boot* is one opening of the directory. Its random ID and its first position are durable before any link opens.
//! - A [`History`] is a store's reset epoch, its last boots and its position. Two histories *fork* at the first
//!   position that they assign to different boots.
//! - A *witness* is a peer that remembers a position which a copy lacks.
//! - A store is *listed* if it advertises the address that the map has for it.
//! - A boot has *served* once a Raft replica was part of a working majority, or an eventual replica has made a write.
//!
//! This file tracks the boots and their positions. `greeting` decides whether a link may open, `rollback` decides which
//! replicas stop after an older copy has run, and `record` is the durable state.

mod greeting;
mod record;
mod rollback;
#[cfg(test)]
mod tests;

pub use greeting::Verdict;
pub use record::{Record, ReplicaName};

use crate::clock::{Jump, Mark};
use ringkv_wire::address::Address;
use ringkv_wire::ids::StoreId;
use ringkv_wire::msg::greeting::History;
use ringkv_wire::ring::topology::{ClusterMap, ShardInfo};
use std::collections::{BTreeMap, BTreeSet};

const SECOND_NS: u64 = 1_000_000_000;
/// The longest wait of a starting store for its peers' greetings.
const START_WAIT_NS: u64 = 2 * SECOND_NS;
/// A boot counts as running for this long after it was last known to be alive.
const RUNNING_NS: u64 = SECOND_NS;
/// Refusals are a conflict once they have lasted this long, and until they pause this long.
const CONFLICT_NS: u64 = 4 * SECOND_NS;
/// Stands for the fork of a history that ends before the one that a peer has seen, but differs at no known position.
const UNKNOWN_FORK: u64 = u64::MAX;

/// The store's state at the time of a call.
#[derive(Clone, Copy, Debug)]
pub struct Local<'a> {
    /// The boot clock.
    pub now_ns: u64,
    /// The store's durable map.
    pub map: &'a ClusterMap,
    /// The number of the last WAL batch that is durable.
    pub position: u64,
    /// Whether the store runs no replica, because it awaits its reset.
    pub awaits_reset: bool,
}

/// A replica that can accept writes: a Raft replica that knows a leader, or an eventual replica.
#[derive(Clone, Copy, Debug)]
pub struct LiveReplica {
    /// The replica.
    pub name: ReplicaName,
    /// Whether it may have accepted a write in this boot.
    pub has_written: bool,
}

/// The last change of the record, which is not durable yet.
#[derive(Clone, Copy, Debug)]
pub struct UnsavedChange {
    /// The number for [`Lineage::on_saved`].
    pub number: u64,
    /// Whether the save should start at once. Otherwise only positions have advanced.
    pub is_urgent: bool,
}

/// The first and the last of the recent refusals of one peer, boot ns.
#[derive(Debug)]
struct Refusals {
    first_ns: u64,
    last_ns: u64,
}

impl Refusals {
    fn duration_ns(&self) -> u64 {
        self.last_ns - self.first_ns
    }
}

/// The boot of a peer whose greeting was accepted last.
#[derive(Debug)]
struct Contact {
    history: History,
    /// The fingerprint of its advertised address.
    address: u32,
    /// The time until which the boot counts as running, boot ns.
    running_until_ns: u64,
    /// The arrival of its greeting or of its last message about the map, boot ns.
    heard_ns: u64,
}

/// What one boot of a store knows about its own history and those of its peers.
#[derive(Debug, Default)]
pub struct Lineage {
    me: StoreId,
    /// The fingerprint of the advertised address.
    address: u32,
    record: Record,
    /// The number of changes to `record`.
    changes: u64,
    /// The last change that should be saved without delay.
    urgent_change: u64,
    /// The last change that must be durable before another link opens.
    blocking_change: u64,
    /// The last change that is durable.
    saved_change: u64,
    /// The change that has recorded the first majority of this boot.
    served_change: Option<u64>,
    contacts: BTreeMap<StoreId, Contact>,
    /// The epoch whose expelled stores `contacts` no longer has. The meta leader has a contact for every store.
    contacts_epoch: u64,
    /// The replicas that are part of a working majority now.
    active: BTreeSet<ReplicaName>,
    started_ns: u64,
    /// The peers that the start waits for.
    awaited: BTreeSet<StoreId>,
    /// The end of that wait, boot ns.
    wait_until_ns: u64,
    /// The peers that could still show that this boot began from an older copy.
    unheard: BTreeSet<StoreId>,
    /// Whether a node that is no peer may hold hints with writes that this directory lacks. That is ruled out if the
    /// directory's last boot has shut down, and a peer has seen no boot after it.
    may_lack_hinted_writes: bool,
    refusals: BTreeMap<StoreId, Refusals>,
    /// Whether the store is in touch with a meta leader, from which it learns of every real move of a node.
    has_meta_leader: bool,
    /// The peers whose claim of a move was accepted only for lack of such a leader.
    unconfirmed: BTreeSet<StoreId>,
}

impl Lineage {
    /// Creates the state of a boot, which the durable `record` [includes](Record::begin_boot).
    pub fn new(me: StoreId, address: &Address, record: Record) -> Lineage {
        Lineage { me, address: address.fingerprint(), record, ..Lineage::default() }
    }

    /// Begins the wait for the peers.
    ///
    /// An older copy does no harm until it acts. The store therefore waits until it has accepted a greeting from each
    /// peer, or has failed to reach it. A reachable witness is thus heard before the first vote.
    pub fn start(&mut self, local: Local<'_>) {
        // A new directory cannot be a copy, and a store that awaits its reset does not act.
        let may_be_copy = !local.awaits_reset && self.record.history.position > 1;
        let peers = local.map.shards_on(self.me).flat_map(ShardInfo::stores);
        // The other stores of this node are no witnesses, because they were copied together with this one.
        self.awaited = peers.filter(|peer| may_be_copy && peer.node != self.me.node).collect();
        self.unheard = self.awaited.clone();
        let peer_nodes = BTreeSet::from_iter(self.awaited.iter().map(|peer| peer.node)).len();
        let has_other_nodes = peer_nodes + 1 < local.map.nodes.len();
        self.may_lack_hinted_writes = peer_nodes > 0 && has_other_nodes;
        self.started_ns = local.now_ns;
        self.wait_until_ns = local.now_ns + START_WAIT_NS;
    }

    /// Returns the state that outlasts a restart.
    pub fn record(&self) -> &Record {
        &self.record
    }

    /// Returns the record's last change, unless it is saved.
    pub fn unsaved_change(&self) -> Option<UnsavedChange> {
        let is_urgent = self.urgent_change > self.saved_change;
        (self.changes > self.saved_change).then_some(UnsavedChange { number: self.changes, is_urgent })
    }

    /// Records that the record is durable as of `change`.
    pub fn on_saved(&mut self, change: u64) {
        debug_assert!(change > self.saved_change, "saves must end in the order of their changes");
        debug_assert!(change <= self.changes, "only a change that was made can be saved");
        self.saved_change = change;
    }

    fn change_urgently(&mut self) -> &mut Record {
        self.changes += 1;
        self.urgent_change = self.changes;
        &mut self.record
    }

    /// Returns whether the store still waits for a peer. It must neither vote nor serve until then.
    #[inline]
    pub fn is_starting(&self) -> bool {
        !self.awaited.is_empty()
    }

    /// Returns whether the directory is known to be no older copy, because all peers have agreed with its history.
    ///
    /// Until then, an eventual replica must write under a new actor, or an older copy could make a dot a second time.
    #[inline]
    pub fn is_confirmed(&self) -> bool {
        self.unheard.is_empty() && !self.may_lack_hinted_writes && !self.record.follows_recovery
    }

    /// Returns whether a history that a rollback has undone may have used IDs which the map shows as unused.
    pub fn doubts_ids(&self) -> bool {
        !self.unheard.is_empty() || self.record.rollback.is_some() || self.record.doubted_epoch > 0
    }

    /// Records a `position` of this store and the epoch of its durable map, so that a later boot notices older files.
    pub fn on_progress(&mut self, position: u64, map_epoch: u64) {
        if position > self.record.history.position || Some(map_epoch) > self.record.map_epoch {
            self.record.history.position = self.record.history.position.max(position);
            self.record.map_epoch = Some(map_epoch);
            self.changes += 1;
        }
    }

    /// Records that the store shuts down at `position`, so that the next boot can keep its actors.
    pub fn on_shutdown(&mut self, position: u64) {
        self.change_urgently().shutdown_position = Some(position);
    }

    /// Records the jump of the system clock that the store ignores.
    pub fn set_clock_jump(&mut self, jump: Option<Jump>) {
        if self.record.clock_jump != jump {
            self.change_urgently().clock_jump = jump;
        }
    }

    /// Records the steady time, unless the record has a recent one.
    pub fn set_clock_mark(&mut self, mark: Mark) {
        if self.record.clock_mark.is_none_or(|saved| mark.supersedes(&saved)) {
            self.changes += 1;
            self.record.clock_mark = Some(mark);
        }
    }

    /// Records that nothing answers at the address that the map has for `peer`.
    pub fn on_unreachable(&mut self, peer: StoreId) {
        self.awaited.remove(&peer);
    }

    /// Records that a connection from `peer` has closed, so that its next boot need not wait.
    pub fn on_disconnected(&mut self, peer: StoreId) {
        self.contacts.entry(peer).and_modify(|contact| contact.running_until_ns = 0);
    }

    /// Records that a report or another message about the map has arrived from `peer`.
    pub fn on_meta_message(&mut self, now_ns: u64, peer: StoreId) {
        self.contacts.entry(peer).and_modify(|contact| contact.heard_ns = now_ns);
    }

    /// Returns the ID of the last accepted boot of `peer`, or 0.
    pub fn boot_of(&self, peer: StoreId) -> u32 {
        self.contacts.get(&peer).map_or(0, |contact| contact.history.boot())
    }

    /// Returns whether `peer` may belong to a copy of the cluster although its greeting was accepted. That is so if
    /// only this store is at its listed address.
    pub fn is_unverified(&self, map: &ClusterMap, peer: StoreId) -> bool {
        let Some(contact) = self.contacts.get(&peer) else { return false };
        contact.address != listed_address(map, peer) && self.is_listed_in(map)
    }

    /// Records whether the store is in touch with a meta leader. Returns the peers that the caller must disconnect,
    /// because that leader's map does not confirm their addresses.
    pub fn follow_meta_leader(&mut self, map: &ClusterMap, has_meta_leader: bool) -> BTreeSet<StoreId> {
        self.has_meta_leader = has_meta_leader;
        let mut peers = if has_meta_leader { std::mem::take(&mut self.unconfirmed) } else { BTreeSet::new() };
        peers.retain(|&peer| self.is_unverified(map, peer));
        peers
    }

    fn is_listed_in(&self, map: &ClusterMap) -> bool {
        listed_address(map, self.me) == self.address
    }

    /// Returns the history of the boot of `peer` that counts as running.
    fn running(&self, now_ns: u64, peer: StoreId) -> Option<&History> {
        self.contacts.get(&peer).filter(|contact| now_ns < contact.running_until_ns).map(|contact| &contact.history)
    }

    /// Returns the shards that have replicas on this store and on `peer`.
    fn shared<'m>(&self, map: &'m ClusterMap, peer: StoreId) -> impl Iterator<Item = &'m ShardInfo> + use<'m> {
        map.shards_on(self.me).filter(move |shard| map.replica_on(shard, peer).is_some())
    }

    /// Raises the remembered position of `store`. The `position` must belong to the remembered boot.
    fn advance(&mut self, store: StoreId, position: u64) {
        if let Some(seen) = self.record.seen.get_mut(&store).filter(|seen| seen.position < position) {
            seen.position = position;
            self.changes += 1;
        }
    }

    /// Takes the echo and the position of a heartbeat. Returns `false` if the caller must close the links to `peer`.
    pub fn on_heartbeat(&mut self, now_ns: u64, peer: StoreId, echo_ns: u64, position: u64) -> bool {
        let Some(contact) = self.contacts.get_mut(&peer) else { return true };
        // The time of arrival would prove nothing, because the messages of a dead process can be late.
        let is_echo_of_this_boot = (self.started_ns + 1..now_ns + RUNNING_NS).contains(&echo_ns);
        if is_echo_of_this_boot {
            contact.running_until_ns = contact.running_until_ns.max(echo_ns.min(now_ns) + RUNNING_NS);
        }
        // A boot that has not served may still choose a reset, so it must not be remembered.
        if position == 0 {
            return true;
        }
        match self.record.seen.get(&peer) {
            Some(seen) if seen.boot() == contact.history.boot() => self.advance(peer, position),
            // The remembered boot has written beyond the start of this one. A new greeting must decide between them.
            Some(seen) if seen.fork(&contact.history).is_some() => return false,
            _ => {
                let history = History { position, ..contact.history.clone() };
                self.change_urgently().seen.insert(peer, history);
            }
        }
        true
    }

    /// Returns whether the heartbeats may carry the store's position. A peer that remembers this boot refuses those
    /// that know another, so the store must first be sure that it would not choose a reset after a crash.
    pub fn has_served(&self) -> bool {
        self.served_change.is_some_and(|change| change <= self.saved_change)
    }

    /// Records which of the `replicas` serve, and ends the waits that are over. Call this several times per second.
    pub fn tick(&mut self, local: Local<'_>, replicas: impl Iterator<Item = LiveReplica>) {
        debug_assert!(self.awaited.is_subset(&self.unheard), "the start must not wait for a peer that has agreed");
        if local.now_ns >= self.wait_until_ns {
            self.awaited.clear();
        }
        self.refusals.retain(|_, refusals| local.now_ns < refusals.last_ns + CONFLICT_NS);
        self.active.clear();
        if self.is_starting() {
            return;
        }
        for LiveReplica { name, has_written } in replicas {
            let (shard_id, _) = name;
            let Some(shard) = local.map.shard(shard_id) else { continue };
            let has_majority = self.has_working_majority(local.now_ns, shard);
            if has_majority {
                self.active.insert(name);
            }
            // An eventual replica accepts writes without the other owners. The only replica of a shard never counts,
            // because no other replica could conflict with it.
            let needs_no_majority = local.map.eventual_pool(shard.id).is_some() && shard.replicas.len() != 1;
            if has_written && (has_majority || needs_no_majority) {
                self.mark_served(name, local.position);
            }
        }
    }

    /// Returns whether this store and at least one running peer hold a majority of the replicas of `shard`.
    fn has_working_majority(&self, now_ns: u64, shard: &ShardInfo) -> bool {
        // The group may have changed its voters before the map shows the end of the move.
        [Vec::from_iter(shard.previous()), Vec::from_iter(shard.wanted())].iter().any(|voters| {
            let peers = voters.iter().filter(|replica| self.running(now_ns, replica.store).is_some()).count();
            let own = usize::from(voters.iter().any(|replica| replica.store == self.me));
            peers > 0 && peers + own > voters.len() / 2
        })
    }

    fn mark_served(&mut self, name: ReplicaName, position: u64) {
        debug_assert!(!self.is_starting(), "a store must not serve while it waits for its witnesses");
        let previous = self.record.served.insert(name, position);
        // A fork is at the start of a boot, so only the first position of each boot needs a save of its own.
        let is_first_of_boot = previous.is_none_or(|previous| previous < self.record.boot_start());
        if is_first_of_boot {
            self.change_urgently();
            self.served_change.get_or_insert(self.changes);
        }
    }

    /// Forgets the stores that are not among `peers`, and the replicas for which `is_hosted` is false.
    pub fn retain(&mut self, map: &ClusterMap, peers: &BTreeSet<StoreId>, is_hosted: impl Fn(&ReplicaName) -> bool) {
        if std::mem::replace(&mut self.contacts_epoch, map.epoch) != map.epoch {
            self.contacts.retain(|store, _| !map.is_expelled(store.node));
        }
        let Record { seen, served, diverged, outdated, .. } = &mut self.record;
        seen.retain(|store, _| peers.contains(store));
        served.retain(|name, _| is_hosted(name));
        diverged.retain(&is_hosted);
        outdated.retain(&is_hosted);
    }

    /// Records that a replica differs from the majority of its shard. Returns whether that is news.
    pub fn on_diverged(&mut self, name: ReplicaName) -> bool {
        let is_new = self.record.diverged.insert(name);
        is_new && self.change_urgently().to_keep.insert(name)
    }

    /// Records that the files of a replica are kept.
    pub fn on_kept(&mut self, name: ReplicaName) {
        self.change_urgently().to_keep.remove(&name);
    }

    /// Returns the peers that this store keeps refusing.
    pub fn conflicts(&self) -> impl Iterator<Item = StoreId> {
        self.refusals.iter().filter(|(_, refusals)| refusals.duration_ns() >= CONFLICT_NS).map(|(&peer, _)| peer)
    }
}

/// Returns the fingerprint of the address that `map` has for `store`, or 0.
fn listed_address(map: &ClusterMap, store: StoreId) -> u32 {
    map.address(store).map_or(0, Address::fingerprint)
}
