//! Decides whether a link between two stores may open.
//!
//! Both sides send a [`Greeting`] before any other message, and each judges the other's. The receiver asks four
//! questions in this order, and the first objection is the [`Verdict`]:
//!
//! 1. Does the peer continue the history that this store has seen of it?
//! 2. Does this store continue the history that the peer has seen of it?
//! 3. Do both know the same copy of each store that shares a shard with both?
//! 4. If the histories agree, do the addresses show a copy?
//!
//! Each objection closes the connection, and the dialing side tries again. A wait or a conflict deletes nothing, so
//! these are the verdicts whenever it is uncertain which side is the original.

use super::{Contact, Lineage, Local, RUNNING_NS, Refusals, SECOND_NS, START_WAIT_NS, UNKNOWN_FORK, listed_address};
use crate::meta::report_interval_ns;
use ringkv_wire::ids::StoreId;
use ringkv_wire::msg::greeting::{Greeting, History};
use ringkv_wire::ring::topology::{ClusterMap, ReplicaRole, ShardInfo};
use std::collections::BTreeSet;

/// Another boot of this store that still runs this long after the start cannot be its predecessor.
const DUPLICATE_NS: u64 = 5 * SECOND_NS;
/// The time for which a peer that has moved can seem to run twice, with a margin.
const MOVE_NS: u64 = 2 * RUNNING_NS;
/// A store that exchanges no heartbeats with this one counts as running for this many report intervals.
const SILENT_REPORTS: u64 = 3;
/// The number of contacts from which stores that the map lacks are no longer remembered.
const CONTACTS_MAX: usize = u16::MAX as usize;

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

/// A greeting that has arrived.
#[derive(Clone, Copy)]
struct Received<'a> {
    peer: StoreId,
    greeting: &'a Greeting,
    /// A boot time that precedes the writing of the greeting.
    asked_ns: u64,
    /// Whether this store's map has the address that the peer advertises.
    is_peer_listed: bool,
}

impl Lineage {
    /// Returns the greeting for `peer`.
    pub fn greeting(&self, local: Local<'_>, peer: StoreId) -> Greeting {
        let mut seen = Vec::from_iter(self.record.seen.get(&peer).map(|history| (peer, history.clone())));
        // A store that awaits its reset runs no log that could conflict with that of the peer.
        if !local.awaits_reset {
            for store in self.third_parties(local.map, peer) {
                seen.extend(self.newest(local.now_ns, store).map(|history| (store, history.clone())));
            }
        }
        Greeting {
            epoch: local.map.epoch,
            address: self.address,
            receiver_address: listed_address(local.map, peer),
            running_boot: self.running(local.now_ns, peer).map_or(0, History::boot),
            accepted_boot: self.boot_of(peer),
            is_listed: self.is_listed_in(local.map),
            is_waiting: self.awaited.contains(&peer),
            awaits_reset: local.awaits_reset,
            history: History { position: local.position, ..self.record.history.clone() },
            seen,
            rollback: self.record.rollback.clone(),
        }
    }

    /// Judges the greeting of `peer`. `asked_ns` is a boot time that precedes the writing of that greeting.
    pub fn on_greeting(&mut self, local: Local<'_>, peer: StoreId, asked_ns: u64, greeting: &Greeting) -> Verdict {
        self.on_progress(local.position, local.map.epoch);
        let is_peer_listed = listed_address(local.map, peer) == greeting.address;
        let received = Received { peer, greeting, asked_ns, is_peer_listed };
        let objection = self
            .check_peer(local, received)
            .or_else(|| self.check_self(local, received))
            .or_else(|| self.check_third_parties(local, received))
            .or_else(|| self.check_addresses(local, received));
        // The outcome of a rollback must be durable first, or a crash could let a stopped replica run again.
        let awaits_save = self.blocking_change > self.saved_change;
        let Some(verdict) = objection else {
            return if awaits_save { Verdict::Wait } else { self.accept(local, received) };
        };
        let stops_nothing = matches!(verdict, Verdict::Wait | Verdict::Conflict(_));
        debug_assert!(stops_nothing || is_peer_listed, "only a listed peer may stop this store or its replicas");
        debug_assert!(awaits_save || !matches!(verdict, Verdict::Resolved(_)), "a rollback must block new links");
        if matches!(verdict, Verdict::Conflict(_)) && local.map.address(peer).is_some() {
            self.refuse(local.now_ns, peer);
        }
        verdict
    }

    /// Records a refusal of `peer`. Returns how long its refusals have lasted, ns.
    fn refuse(&mut self, now_ns: u64, peer: StoreId) -> u64 {
        let refusals = self.refusals.entry(peer).or_insert(Refusals { first_ns: now_ns, last_ns: now_ns });
        refusals.last_ns = now_ns;
        refusals.duration_ns()
    }

    /// Checks that the peer continues the history that this store has seen.
    ///
    /// A peer that does not is refused, and learns the reason from this store's greeting. It then asks for a reset, or
    /// returns with the admission that it has served from the older copy. Only that admission makes this store yield.
    fn check_peer(&mut self, local: Local<'_>, received: Received<'_>) -> Option<Verdict> {
        let Received { peer, greeting, is_peer_listed, .. } = received;
        let history = &greeting.history;

        // Two boots of one store must never be linked at once, because each could vote.
        let runs_twice = self.running(local.now_ns, peer).is_some_and(|running| running.boot() != history.boot());
        if runs_twice {
            // A node that has just restarted or moved looks the same for a moment.
            if is_peer_listed {
                return Some(Verdict::Wait);
            }
            let refused_ns = self.refuse(local.now_ns, peer);
            return Some(if refused_ns >= MOVE_NS { Verdict::Conflict(peer) } else { Verdict::Wait });
        }

        // Such a peer runs no replica, and needs its links to ask for the reset.
        if greeting.awaits_reset {
            return None;
        }
        let seen = self.record.seen.get(&peer)?;
        let fork = history.fork(seen);
        // Within one boot, a heartbeat on another link may have overtaken the greeting.
        let is_behind = history.is_behind(seen) && history.boot() != seen.boot();
        if fork.is_none() && !is_behind {
            return None;
        }

        // The admission of an earlier rollback says nothing about this one.
        let admission = greeting.rollback.as_ref().filter(|rollback| Some(rollback.position) == fork);
        // If each side has left the other's history, they belong to two copies of a cluster, and neither yields.
        let may_yield = is_peer_listed && self.own_fork(local, greeting).is_none();
        match admission {
            Some(rollback) if may_yield => {
                self.yield_to(local.map, peer, history, rollback);
                Some(Verdict::Resolved(peer))
            }
            _ => Some(Verdict::Conflict(peer)),
        }
    }

    /// Returns the position at which this store has left the history that the peer has seen. It may be
    /// [`UNKNOWN_FORK`].
    fn own_fork(&self, local: Local<'_>, greeting: &Greeting) -> Option<u64> {
        if local.awaits_reset {
            return None;
        }
        let (_, seen) = greeting.seen.iter().find(|(store, _)| *store == self.me)?;
        let own = &self.record.history;
        own.fork(seen).or(own.is_behind(seen).then_some(UNKNOWN_FORK))
    }

    /// Checks that this store continues the history that the peer has seen.
    ///
    /// The peer can have two kinds of evidence. A *fork* proves that another copy of this directory has served. A
    /// *duplicate* is another boot that answers the peer now, and may be only this store's predecessor. The address
    /// tells a copy that runs beside its original, which must exit, from one that has replaced it, which is a rollback.
    fn check_self(&mut self, local: Local<'_>, received: Received<'_>) -> Option<Verdict> {
        let Received { greeting, asked_ns, is_peer_listed, .. } = received;
        let fork = self.own_fork(local, greeting);
        let has_forked = fork.is_some();
        let has_duplicate = greeting.running_boot != 0 && greeting.running_boot != self.record.history.boot();
        if !has_forked && !has_duplicate {
            return None;
        }

        // The map in an older copy may precede a move of the node, so the newer map decides.
        let peer_has_newer_map = greeting.epoch > local.map.epoch;
        let listed = if peer_has_newer_map { greeting.receiver_address } else { listed_address(local.map, self.me) };
        let has_moved = listed != self.address;
        let position = fork.unwrap_or(self.record.boot_start());
        let continued = self.record.served_since(position);

        // A peer that is not listed may be a copy itself. And if this store has served while another copy may still
        // run, both can hold acknowledged writes. In either case, only the operator can choose.
        let may_both_hold_writes = !continued.is_empty() && (has_moved || has_duplicate);
        if !is_peer_listed || may_both_hold_writes {
            return Some(if has_forked { Verdict::Conflict(self.me) } else { Verdict::Wait });
        }

        // A directory that was only moved has its whole history, and its predecessor soon stops answering. A listed
        // store that has finished its start never exits for a duplicate, because it is probably the original.
        let is_older_copy_elsewhere = has_forked && has_moved;
        let is_duplicate_lasting = has_duplicate && asked_ns >= self.started_ns + DUPLICATE_NS;
        let is_second_process = is_duplicate_lasting && (has_moved || self.is_starting());
        if is_older_copy_elsewhere || is_second_process {
            debug_assert!(continued.is_empty(), "a copy that has served must not exit");
            return Some(Verdict::Copy);
        }

        // The start must not end by its timeout while the other boot runs.
        if has_duplicate {
            self.wait_until_ns = local.now_ns + START_WAIT_NS;
            return Some(Verdict::Wait);
        }

        debug_assert!(has_forked && !has_moved, "a rollback is a fork at the listed address");
        Some(self.on_own_rollback(local.map, greeting.epoch, position, continued))
    }

    /// Checks that both sides know the same copy of each store with which they share a shard. Their logs could
    /// otherwise conflict, and only that store can tell which side has gone on.
    fn check_third_parties(&self, local: Local<'_>, received: Received<'_>) -> Option<Verdict> {
        if local.awaits_reset {
            return None;
        }
        let others = self.third_parties(local.map, received.peer);
        for (store, theirs) in received.greeting.seen.iter().filter(|(store, _)| others.contains(store)) {
            let has_forked = self.newest(local.now_ns, *store).is_some_and(|ours| ours.fork(theirs).is_some());
            if has_forked {
                return Some(Verdict::Conflict(*store));
            }
        }
        None
    }

    /// Checks for a copy whose history is complete.
    ///
    /// Such a copy looks like a node that has moved, and a move must succeed, even of all nodes at once. The only
    /// difference is that the original still runs. A store at a new address is therefore refused only while there is a
    /// sign of the original.
    fn check_addresses(&self, local: Local<'_>, received: Received<'_>) -> Option<Verdict> {
        let Received { peer, greeting, is_peer_listed, .. } = received;
        let peer_lists_me_elsewhere = greeting.receiver_address != 0 && greeting.receiver_address != self.address;

        // A store at its listed address precedes an equal copy, whichever connects first.
        let awaits_original = !is_peer_listed && self.awaited.contains(&peer);
        let peer_awaits_original = peer_lists_me_elsewhere && greeting.is_waiting;
        if awaits_original || peer_awaits_original {
            return Some(Verdict::Wait);
        }
        if is_peer_listed {
            return None;
        }

        // The start awaits no store that had no replica. Its original may not have connected yet.
        let is_joining = |shard| local.map.replica_on(shard, peer).is_none_or(|it| it.role == ReplicaRole::Joining);
        let is_newcomer = local.map.address(peer).is_some() && local.map.shards_on(peer).all(is_joining);
        if is_newcomer && local.now_ns < self.wait_until_ns {
            return Some(Verdict::Wait);
        }

        // The stores of a node move together, so one that runs at another address is a sign of the original.
        let mut siblings = self.contacts.range(StoreId { store: 0, ..peer }..=StoreId { store: u16::MAX, ..peer });
        if siblings.any(|(_, it)| local.now_ns < it.running_until_ns && it.address != greeting.address) {
            return Some(Verdict::Wait);
        }

        let has_third_party = !self.third_parties(local.map, peer).is_empty();
        if has_third_party {
            // The copies of idle stores continue their histories, but a boot that still runs has no successor.
            let knows_copy = greeting.seen.iter().any(|(store, seen)| self.follows_running(local.now_ns, *store, seen));
            return knows_copy.then_some(Verdict::Wait);
        }

        // No third store's history can show a copy, but a copied cluster has its own addresses.
        let each_lists_itself = greeting.is_listed && self.is_listed_in(local.map);
        let each_lists_other_elsewhere = peer_lists_me_elsewhere && local.map.address(peer).is_some();
        if each_lists_itself && each_lists_other_elsewhere {
            return Some(Verdict::Conflict(peer));
        }

        // Copies of only the other nodes list this store at its real address. A link to such a copy would take the
        // place of that to its original, whereas a real move arrives with the meta leader's next map.
        if self.has_meta_leader && self.claims_unknown_move(local.map, received) {
            return Some(Verdict::Wait);
        }

        // Without a common shard, only the reports tell whether the listed process still runs.
        let other = self.contacts.get(&peer).filter(|contact| contact.history.boot() != greeting.history.boot())?;
        let other_still_reports = local.now_ns < other.heard_ns + SILENT_REPORTS * report_interval_ns(local.map);
        other_still_reports.then_some(Verdict::Wait)
    }

    /// Returns whether the peer's map has recorded a move of the peer that `map` lacks, and no third store can tell
    /// whether that map belongs to a copy.
    fn claims_unknown_move(&self, map: &ClusterMap, received: Received<'_>) -> bool {
        let Received { peer, greeting, is_peer_listed, .. } = received;
        let is_listed_elsewhere = !is_peer_listed && map.address(peer).is_some();
        // A peer with an older map may have returned to its earlier address, and needs a link to report that.
        let has_recorded_move = greeting.is_listed && greeting.epoch >= map.epoch;
        is_listed_elsewhere && has_recorded_move && self.is_listed_in(map) && self.third_parties(map, peer).is_empty()
    }

    /// Returns whether `history` has a boot after the one of `store` that counts as running.
    fn follows_running(&self, now_ns: u64, store: StoreId, history: &History) -> bool {
        let Some(running) = self.running(now_ns, store) else { return false };
        let mut earlier_boots = history.boots.iter().rev().skip(1);
        earlier_boots.any(|boot| boot.id == running.boot())
    }

    fn accept(&mut self, local: Local<'_>, received: Received<'_>) -> Verdict {
        let Received { peer, greeting, asked_ns, .. } = received;
        debug_assert!(self.own_fork(local, greeting).is_none(), "an older copy must not link with its witness");
        self.awaited.remove(&peer);
        if self.claims_unknown_move(local.map, received) {
            self.unconfirmed.insert(peer);
        }

        // If the last boot that the peer knows has shut down in this directory, no other copy has written since.
        let is_first_agreement = self.unheard.remove(&peer);
        let follows_shutdown = self.record.complete_boot == Some(greeting.accepted_boot);
        if is_first_agreement && follows_shutdown {
            self.may_lack_hinted_writes = false;
        }

        // The peer's positions count too, so that a store that was away refuses a copy that was made meanwhile.
        let others = self.third_parties(local.map, peer);
        for (store, history) in greeting.seen.iter().filter(|(store, _)| others.contains(store)) {
            let is_same_boot = self.record.seen.get(store).is_some_and(|seen| seen.boot() == history.boot());
            if is_same_boot {
                self.advance(*store, history.position);
            }
        }

        let previous_boot = self.boot_of(peer);
        let is_new_boot = previous_boot != 0 && previous_boot != greeting.history.boot();
        let known_ns = self.contacts.get(&peer).map_or(0, |contact| contact.running_until_ns);
        // A boot that awaits its reset is part of no majority, and must not delay its successor.
        let running_until_ns = if greeting.awaits_reset { 0 } else { known_ns.max(asked_ns + RUNNING_NS) };
        if local.map.address(peer).is_some() || self.contacts.len() < CONTACTS_MAX {
            let history = greeting.history.clone();
            let address = greeting.address;
            self.contacts.insert(peer, Contact { history, address, running_until_ns, heard_ns: local.now_ns });
        }
        Verdict::Accept { is_new_boot }
    }

    /// Returns the newest known history of `store`, even if its boot has not served yet.
    fn newest(&self, now_ns: u64, store: StoreId) -> Option<&History> {
        let known = self.running(now_ns, store).into_iter().chain(self.record.seen.get(&store));
        known.max_by_key(|history| (history.reset_epoch, history.position))
    }

    /// Returns the other stores of the shards that this store shares with `peer`.
    fn third_parties(&self, map: &ClusterMap, peer: StoreId) -> BTreeSet<StoreId> {
        self.shared(map, peer).flat_map(ShardInfo::stores).filter(|&it| it != peer && it != self.me).collect()
    }
}
