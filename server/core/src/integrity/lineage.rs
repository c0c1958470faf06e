//! Finds copied and rolled-back data directories: a store must continue the history that its peers have seen.
//!
//! Two stores exchange a [`Greeting`] before a link carries anything else, and each judges the other's. Heartbeats then
//! advance the positions that the peers remember. `docs/design/copies.md` explains the rules.

mod record;
#[cfg(test)]
mod tests;

pub use record::{Record, ReplicaName};

use crate::clock::Jump;
use crate::meta::report_interval_ns;
use ringkv_wire::address::Address;
use ringkv_wire::ids::{ShardId, StoreId};
use ringkv_wire::msg::greeting::{Greeting, History, Rollback};
use ringkv_wire::ring::topology::{ClusterMap, ShardInfo};
use std::collections::{BTreeMap, BTreeSet};

const SECOND_NS: u64 = 1_000_000_000;
/// The longest wait of a starting store for its peers' greetings.
const START_WAIT_NS: u64 = 2 * SECOND_NS;
/// A boot counts as running for this long after it was last known to be alive.
const RUNNING_NS: u64 = SECOND_NS;
/// Another boot of this store that still runs this long after the start cannot be its predecessor.
const DUPLICATE_NS: u64 = 5 * SECOND_NS;
/// Refusals are a conflict once they have lasted this long, and until they pause this long.
const CONFLICT_NS: u64 = 4 * SECOND_NS;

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

/// The consequence of a greeting. Only after [`Verdict::Accept`] may the link be used.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The histories agree.
    Accept {
        /// Whether the peer has restarted, so that the caller must close its earlier connections.
        is_new_boot: bool,
    },
    /// A later attempt will probably succeed.
    Wait,
    /// The two sides know different copies of this store.
    Conflict(StoreId),
    /// This store's directory is a copy that runs in the wrong place. The node must exit.
    Copy,
    /// This store's directory is an older copy, and has not served. The store must ask for a reset.
    RolledBack,
    /// This store or the peer has served from an older copy. The caller stops the replicas that the record now lists.
    Resolved(StoreId),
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
    /// The number of changes to `record`, and the last one that should be saved without delay.
    changes: u64,
    urgent_change: u64,
    /// The last change that must be durable before another link opens.
    blocking_change: u64,
    saved_change: u64,
    /// The change that has recorded the first majority of this boot.
    served_change: Option<u64>,
    contacts: BTreeMap<StoreId, Contact>,
    /// The replicas that are part of a working majority now.
    active: BTreeSet<ReplicaName>,
    started_ns: u64,
    /// The peers that the start waits for, and the end of that wait.
    awaited: BTreeSet<StoreId>,
    wait_until_ns: u64,
    /// The peers that could still show that this boot began from an older copy.
    unheard: BTreeSet<StoreId>,
    /// Whether a node that is no peer may hold hints with writes that this directory lacks. That is ruled out if the
    /// directory's last boot has shut down, and a peer has seen no boot after it.
    may_lack_hinted_writes: bool,
    /// The first and the last of the recent refusals of each peer, boot ns.
    refusals: BTreeMap<StoreId, (u64, u64)>,
}

impl Lineage {
    /// Creates the state of a boot, which the durable `record` [includes](Record::begin_boot).
    pub fn new(me: StoreId, address: &Address, record: Record) -> Lineage {
        Lineage { me, address: address.fingerprint(), record, ..Lineage::default() }
    }

    /// Begins the wait for the peers. A new directory cannot be a copy, and does not wait.
    pub fn start(&mut self, local: Local<'_>) {
        let may_be_copy = !local.awaits_reset && self.record.history.position > 1;
        let peers = local.map.shards_on(self.me).flat_map(ShardInfo::stores);
        self.awaited = peers.filter(|peer| may_be_copy && peer.node != self.me.node).collect();
        self.unheard = self.awaited.clone();
        let peer_nodes = BTreeSet::from_iter(self.awaited.iter().map(|peer| peer.node)).len();
        self.may_lack_hinted_writes = peer_nodes > 0 && peer_nodes + 1 < local.map.nodes.len();
        self.started_ns = local.now_ns;
        self.wait_until_ns = local.now_ns + START_WAIT_NS;
    }

    /// Returns the state that outlasts a restart.
    pub fn record(&self) -> &Record {
        &self.record
    }

    /// Returns the number of the record's last change if that is not saved, and whether the save is urgent.
    pub fn unsaved_change(&self) -> Option<(u64, bool)> {
        (self.changes > self.saved_change).then_some((self.changes, self.urgent_change > self.saved_change))
    }

    /// Records that the record is durable as of `change`.
    pub fn on_saved(&mut self, change: u64) {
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
    #[inline]
    pub fn is_confirmed(&self) -> bool {
        self.unheard.is_empty() && !self.may_lack_hinted_writes && !self.record.follows_recovery
    }

    /// Returns whether a history that a rollback has undone may have used IDs which the map shows as unused.
    pub fn doubts_ids(&self) -> bool {
        !self.unheard.is_empty() || self.record.rollback.is_some() || self.record.doubted_epoch > 0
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
        self.contacts.get(&peer).is_some_and(|contact| contact.address != listed_address(map, peer))
            && listed_address(map, self.me) == self.address
    }

    fn running(&self, now_ns: u64, peer: StoreId) -> Option<&History> {
        self.contacts.get(&peer).filter(|contact| now_ns < contact.running_until_ns).map(|contact| &contact.history)
    }

    /// Returns the newest known history of `store`, even if its boot has not served yet.
    fn newest(&self, now_ns: u64, store: StoreId) -> Option<&History> {
        let known = self.running(now_ns, store).into_iter().chain(self.record.seen.get(&store));
        known.max_by_key(|history| (history.reset_epoch, history.position))
    }

    /// Returns the shards that have replicas on this store and on `peer`.
    fn shared<'m>(&self, map: &'m ClusterMap, peer: StoreId) -> impl Iterator<Item = &'m ShardInfo> + use<'m> {
        map.shards_on(self.me).filter(move |shard| map.replica_on(shard, peer).is_some())
    }

    fn third_parties(&self, map: &ClusterMap, peer: StoreId) -> BTreeSet<StoreId> {
        self.shared(map, peer).flat_map(ShardInfo::stores).filter(|&it| it != peer && it != self.me).collect()
    }

    /// Returns the greeting for `peer`.
    pub fn greeting(&self, local: Local<'_>, peer: StoreId) -> Greeting {
        let others = self.third_parties(local.map, peer).into_iter().filter(|_| !local.awaits_reset);
        let others = others.filter_map(|store| Some((store, self.newest(local.now_ns, store)?.clone())));
        Greeting {
            epoch: local.map.epoch,
            address: self.address,
            receiver_address: listed_address(local.map, peer),
            running_boot: self.running(local.now_ns, peer).map_or(0, History::boot),
            accepted_boot: self.boot_of(peer),
            is_listed: listed_address(local.map, self.me) == self.address,
            is_waiting: self.awaited.contains(&peer),
            awaits_reset: local.awaits_reset,
            history: History { position: local.position, ..self.record.history.clone() },
            seen: self.record.seen.get(&peer).map(|it| (peer, it.clone())).into_iter().chain(others).collect(),
            rollback: self.record.rollback.clone(),
        }
    }

    /// Judges the greeting of `peer`. `asked_ns` is a boot time that precedes the writing of that greeting.
    pub fn on_greeting(&mut self, local: Local<'_>, peer: StoreId, asked_ns: u64, greeting: &Greeting) -> Verdict {
        self.record.history.position = local.position;
        let is_listed = listed_address(local.map, peer) == greeting.address;
        let objection = self
            .check_peer(local, peer, is_listed, greeting)
            .or_else(|| self.check_self(local, asked_ns, is_listed, greeting))
            .or_else(|| self.check_third_parties(local, peer, greeting))
            .or_else(|| self.check_addresses(local, peer, is_listed, greeting));
        match objection {
            None if self.blocking_change > self.saved_change => Verdict::Wait,
            None => self.accept(local, peer, asked_ns, greeting),
            Some(verdict) => {
                if matches!(verdict, Verdict::Conflict(_)) && local.map.address(peer).is_some() {
                    self.refuse(local.now_ns, peer);
                }
                verdict
            }
        }
    }

    /// Records a refusal of `peer`. Returns how long its refusals have lasted, ns.
    fn refuse(&mut self, now_ns: u64, peer: StoreId) -> u64 {
        let (first_ns, last_ns) = self.refusals.entry(peer).or_insert((now_ns, 0));
        *last_ns = now_ns;
        now_ns - *first_ns
    }

    /// Checks that the peer continues the history that this store has seen.
    fn check_peer(&mut self, local: Local<'_>, peer: StoreId, is_listed: bool, greeting: &Greeting) -> Option<Verdict> {
        let history = &greeting.history;
        if self.running(local.now_ns, peer).is_some_and(|running| running.boot() != history.boot()) {
            // A node that has just moved looks the same for a moment.
            let is_lasting = !is_listed && self.refuse(local.now_ns, peer) >= 2 * RUNNING_NS;
            return Some(if is_lasting { Verdict::Conflict(peer) } else { Verdict::Wait });
        }
        let seen = self.record.seen.get(&peer).filter(|_| !greeting.awaits_reset)?;
        // A heartbeat on another link may have overtaken the greeting.
        let fork = history.fork(seen);
        let is_behind = history.is_behind(seen) && history.boot() != seen.boot();
        if fork.is_none() && !is_behind {
            return None;
        }
        // If each side has left the other's history, they belong to two copies of a cluster, and neither yields.
        let may_yield = is_listed && self.own_fork(local, greeting).is_none();
        let Some(rollback) = greeting.rollback.as_ref().filter(|it| may_yield && Some(it.position) == fork) else {
            return Some(Verdict::Conflict(peer));
        };
        self.yield_to(local.map, peer, history, rollback);
        Some(Verdict::Resolved(peer))
    }

    /// Gives up the replicas whose shards have gone on from the older copy of `peer`.
    fn yield_to(&mut self, map: &ClusterMap, peer: StoreId, history: &History, rollback: &Rollback) {
        // The next map may then lack a whole shard, if that was created after the copy.
        let is_map_undone = rollback.continued.iter().any(|(shard, _)| *shard == ShardId::META);
        for shard in self.shared(map, peer) {
            let name_on = |store| map.replica_on(shard, store).map(|replica| (shard.id, replica.id));
            let Some(own) = name_on(self.me).filter(|own| !self.active.contains(own)) else { continue };
            let has_diverged = name_on(peer).is_some_and(|theirs| rollback.continued.contains(&theirs));
            self.record.to_keep.extend((has_diverged || is_map_undone).then_some(own));
            self.record.diverged.extend(has_diverged.then_some(own));
        }
        let record = self.change_urgently();
        record.seen.insert(peer, history.clone());
        if !rollback.continued.is_empty() {
            record.doubted_epoch = map.epoch;
        }
        self.blocking_change = self.changes;
    }

    /// Returns the position at which this store has left the history that the peer has seen.
    fn own_fork(&self, local: Local<'_>, greeting: &Greeting) -> Option<u64> {
        let (_, seen) = greeting.seen.iter().find(|(store, _)| *store == self.me).filter(|_| !local.awaits_reset)?;
        self.record.history.fork(seen).or(self.record.history.is_behind(seen).then_some(u64::MAX))
    }

    /// Checks that this store continues the history that the peer has seen. Only a peer that `is_listed` can stop it.
    fn check_self(&mut self, local: Local<'_>, asked_ns: u64, is_listed: bool, greeting: &Greeting) -> Option<Verdict> {
        let fork = self.own_fork(local, greeting);
        let is_duplicate = ![0, self.record.history.boot()].contains(&greeting.running_boot);
        if fork.is_none() && !is_duplicate {
            return None;
        }
        let has_newer_map = greeting.epoch > local.map.epoch;
        let listed = if has_newer_map { greeting.receiver_address } else { listed_address(local.map, self.me) };
        let has_moved = listed != self.address;
        let position = fork.or(self.record.history.boots.last().map(|boot| boot.start)).unwrap_or(0);
        let served = self.record.served.iter().filter(|(_, last)| **last >= position);
        let mut continued: Vec<ReplicaName> = served.map(|(name, _)| *name).collect();
        if !is_listed || (!continued.is_empty() && (has_moved || is_duplicate)) {
            return Some(if fork.is_some() { Verdict::Conflict(self.me) } else { Verdict::Wait });
        }
        let is_second = (has_moved || self.is_starting()) && asked_ns >= self.started_ns + DUPLICATE_NS;
        if (fork.is_some() && has_moved) || (is_duplicate && is_second) {
            return Some(Verdict::Copy);
        }
        if is_duplicate {
            self.wait_until_ns = local.now_ns + START_WAIT_NS;
            return Some(Verdict::Wait);
        }
        // A reset would also discard the only replica of a shard.
        let has_sole = position != u64::MAX && local.map.shards_on(self.me).any(|shard| shard.replicas.len() == 1);
        if continued.is_empty() && !has_sole {
            self.awaited.clear();
            return Some(Verdict::RolledBack);
        }
        if self.record.rollback.as_ref().is_some_and(|known| known.position == position) {
            return Some(Verdict::Conflict(self.me));
        }
        let map = local.map;
        let me = self.me;
        // An eventual replica has written under a new actor, so the other owners can merge its writes.
        continued.retain(|(shard, _)| map.eventual_pool(*shard).is_none());
        let epoch = if continued.is_empty() { greeting.epoch.max(map.epoch) } else { map.epoch };
        self.record.unjudged = Some((epoch, continued.iter().copied().collect()));
        self.judge_replicas(map, |_| true);
        self.change_urgently().rollback = Some(Rollback { position, continued });
        self.blocking_change = self.changes;
        Some(Verdict::Resolved(me))
    }

    /// After an admitted rollback, gives up each hosted replica that may have lost writes. The only replica of a shard
    /// goes on, and its kept files report the loss. Call this before a new replica takes a step, because the directory
    /// that the copy has replaced may have had that replica.
    pub fn judge_replicas(&mut self, map: &ClusterMap, is_hosted: impl Fn(&ReplicaName) -> bool) {
        let Some((epoch, mut judged)) = self.record.unjudged.take() else { return };
        let mut is_complete = map.epoch >= epoch;
        let before = judged.len();
        for shard in map.shards_on(self.me) {
            let Some(replica) = map.replica_on(shard, self.me).filter(|it| it.id.0 <= epoch) else { continue };
            let name = (shard.id, replica.id);
            let Record { to_keep, outdated, .. } = &mut self.record;
            is_complete &= is_hosted(&name);
            if is_hosted(&name) && judged.insert(name) {
                if shard.replicas.len() == 1 { to_keep } else { outdated }.insert(name);
            }
        }
        if is_complete || judged.len() > before {
            self.change_urgently();
        }
        self.record.unjudged = (!is_complete).then_some((epoch, judged));
    }

    /// Checks that both sides know the same copy of each store with which they share a shard. Their logs could
    /// otherwise conflict, and only that store can tell which side has gone on.
    fn check_third_parties(&self, local: Local<'_>, peer: StoreId, greeting: &Greeting) -> Option<Verdict> {
        let others = self.third_parties(local.map, peer);
        let mut seen = greeting.seen.iter().filter(|(store, _)| others.contains(store) && !local.awaits_reset);
        let forked =
            seen.find(|(store, it)| self.newest(local.now_ns, *store).is_some_and(|own| own.fork(it).is_some()));
        forked.map(|(store, _)| Verdict::Conflict(*store))
    }

    fn check_addresses(
        &self,
        local: Local<'_>,
        peer: StoreId,
        is_listed: bool,
        greeting: &Greeting,
    ) -> Option<Verdict> {
        let lists_me = [0, self.address].contains(&greeting.receiver_address);
        // A store at its listed address precedes an equal copy, whichever connects first.
        if (!is_listed && self.awaited.contains(&peer)) || (!lists_me && greeting.is_waiting) {
            return Some(Verdict::Wait);
        }
        if is_listed {
            return None;
        }
        if self.shared(local.map, peer).next().is_some() {
            // The copies of idle stores continue their histories, but a boot that still runs has no successor.
            let follows_running = |(store, it): &(StoreId, History)| {
                let running = self.running(local.now_ns, *store).map(History::boot);
                it.boots.iter().rev().skip(1).any(|boot| Some(boot.id) == running)
            };
            return greeting.seen.iter().any(follows_running).then_some(Verdict::Wait);
        }
        // Stores without a common shard know no history of each other, but a copied cluster has its own addresses.
        let are_settled = greeting.is_listed && listed_address(local.map, self.me) == self.address;
        if are_settled && !lists_me && local.map.address(peer).is_some() {
            return Some(Verdict::Conflict(peer));
        }
        // They exchange no heartbeats either, so only the reports tell whether the listed process still runs.
        let other = self.contacts.get(&peer).filter(|contact| contact.history.boot() != greeting.history.boot())?;
        (local.now_ns < other.heard_ns + 3 * report_interval_ns(local.map)).then_some(Verdict::Wait)
    }

    fn accept(&mut self, local: Local<'_>, peer: StoreId, asked_ns: u64, greeting: &Greeting) -> Verdict {
        self.awaited.remove(&peer);
        if self.unheard.remove(&peer) && self.record.complete_boot == Some(greeting.accepted_boot) {
            self.may_lack_hinted_writes = false;
        }
        // A store that was away thus also refuses a copy that was made meanwhile.
        let others = self.third_parties(local.map, peer);
        for (store, history) in greeting.seen.iter().filter(|(store, _)| others.contains(store)) {
            if self.record.seen.get(store).is_some_and(|seen| seen.boot() == history.boot()) {
                self.advance(*store, history.position);
            }
        }
        let is_new_boot = ![0, greeting.history.boot()].contains(&self.boot_of(peer));
        let known_ns = self.contacts.get(&peer).map_or(0, |contact| contact.running_until_ns);
        let running_until_ns = if greeting.awaits_reset { 0 } else { known_ns.max(asked_ns + RUNNING_NS) };
        if local.map.address(peer).is_some() || self.contacts.len() < usize::from(u16::MAX) {
            let history = greeting.history.clone();
            let address = greeting.address;
            self.contacts.insert(peer, Contact { history, address, running_until_ns, heard_ns: local.now_ns });
        }
        Verdict::Accept { is_new_boot }
    }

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
        if (self.started_ns + 1..now_ns + RUNNING_NS).contains(&echo_ns) {
            contact.running_until_ns = contact.running_until_ns.max(echo_ns.min(now_ns) + RUNNING_NS);
        }
        match self.record.seen.get(&peer) {
            _ if position == 0 => {}
            Some(seen) if seen.boot() == contact.history.boot() => self.advance(peer, position),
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

    /// Call this several times per second, with each Raft replica that knows a leader and each eventual replica, and
    /// with whether it may have accepted a write in this boot.
    pub fn tick(&mut self, local: Local<'_>, replicas: impl Iterator<Item = (ReplicaName, bool)>) {
        if local.now_ns >= self.wait_until_ns {
            self.awaited.clear();
        }
        self.refusals.retain(|_, (_, last_ns)| local.now_ns < *last_ns + CONFLICT_NS);
        self.active.clear();
        for (name, has_written) in replicas {
            let Some(shard) = local.map.shard(name.0).filter(|_| !self.is_starting()) else { continue };
            let peers = shard.previous().filter(|it| self.running(local.now_ns, it.store).is_some()).count();
            let own = usize::from(shard.previous().any(|it| it.store == self.me));
            if peers > 0 && peers + own > shard.previous().count() / 2 {
                self.active.insert(name);
            } else if local.map.eventual_pool(shard.id).is_none() || shard.replicas.len() == 1 {
                continue;
            }
            let start = self.record.history.boots.last().map_or(0, |boot| boot.start);
            if has_written && self.record.served.insert(name, local.position).is_none_or(|last| last < start) {
                self.change_urgently();
                self.served_change.get_or_insert(self.changes);
            }
        }
    }

    /// Forgets the stores that are not among `peers`, and the replicas for which `is_hosted` is false.
    pub fn retain(&mut self, map: &ClusterMap, peers: &BTreeSet<StoreId>, is_hosted: impl Fn(&ReplicaName) -> bool) {
        self.contacts.retain(|store, _| !map.is_expelled(store.node));
        let Record { seen, served, diverged, outdated, .. } = &mut self.record;
        seen.retain(|store, _| peers.contains(store));
        served.retain(|name, _| is_hosted(name));
        diverged.retain(&is_hosted);
        outdated.retain(&is_hosted);
    }

    /// Records that a replica differs from the majority of its shard. Returns whether that is news.
    pub fn on_diverged(&mut self, name: ReplicaName) -> bool {
        self.record.diverged.insert(name) && self.change_urgently().to_keep.insert(name)
    }

    /// Records that the files of a replica are kept.
    pub fn on_kept(&mut self, name: ReplicaName) {
        self.change_urgently().to_keep.remove(&name);
    }

    /// Returns the peers that this store keeps refusing.
    pub fn conflicts(&self) -> impl Iterator<Item = StoreId> {
        self.refusals.iter().filter(|(_, (first_ns, last_ns))| last_ns - first_ns >= CONFLICT_NS).map(|it| *it.0)
    }
}

fn listed_address(map: &ClusterMap, store: StoreId) -> u32 {
    map.address(store).map_or(0, Address::fingerprint)
}
