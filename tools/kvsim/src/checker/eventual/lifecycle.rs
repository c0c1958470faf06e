//! Checks the recovery, the hand-over and the deletion of replicas, and follows the maps and the faults that end them.

use super::entries::Finding;
use super::replica::{Fate, LATEST, ReplicaLog};
use super::write_set::WriteSet;
use super::{Author, Dir, Eventual, ReplicaKey, is_listed, name};
use ringkv_wire::eventual::clock::Actor;
use ringkv_wire::eventual::log::{Phase, ReplicaState};
use ringkv_wire::ids::MemberId;
use ringkv_wire::ring::topology::{ClusterMap, ReplicaInfo, ReplicaRole};
use ringkv_wire::version::index_of;
use std::collections::BTreeMap;
use std::sync::Arc;

impl Eventual {
    /// Records the next committed map.
    pub(super) fn on_newest_map(&mut self, map: Arc<ClusterMap>) {
        self.mark_destroyed(|(store, epoch)| epoch < map.reset_epoch(store));
        self.map = map;
        self.record_sizes();
    }

    fn fates(&mut self, is_affected: impl Fn(Dir) -> bool + Copy) -> impl Iterator<Item = &mut Fate> {
        let replicas = self.replicas.values_mut().filter(move |log| is_affected(log.dir)).map(|log| &mut log.fate);
        let hints = self.hints.iter_mut().filter(move |(dir, _)| is_affected(**dir)).map(|(_, log)| &mut log.fate);
        replicas.chain(hints).filter(|fate| fate.ended_at.is_none())
    }

    /// Records that a fault may have made some objects of the affected directories unreadable.
    pub(super) fn mark_damaged(&mut self, is_affected: impl Fn(Dir) -> bool + Copy) {
        self.fates(is_affected).for_each(|fate| fate.is_damaged = true);
    }

    /// Records that a fault has destroyed the affected directories.
    pub(super) fn mark_destroyed(&mut self, is_affected: impl Fn(Dir) -> bool + Copy) {
        let ended_at = Some(self.now);
        self.fates(is_affected).for_each(|fate| *fate = Fate { is_damaged: true, ended_at });
    }

    /// Checks a replica that its store has created, or has recovered up to `index`.
    pub(super) fn on_open(&mut self, replica: ReplicaKey, index: u64, state: &ReplicaState, is_corrupt: bool) {
        let dir = self.dir_of(replica.1.store);
        let mut findings = Vec::new();
        let fate = Fate { is_damaged: self.unreliable.contains(&dir.0), ended_at: None };
        let log = self.replicas.entry(replica).or_insert_with(|| ReplicaLog::new(dir, state.clone(), fate));
        let durable = log.durable;
        log.forget_opened_states(index);
        let logged = log.state(index).clone();
        let essence = |state: &ReplicaState| (state.actor, state.phase, state.seen.clone(), state.timestamp);
        // A manifest that has lost the edit of a compaction lists tables that are deleted.
        let may_lack_tables = log.fate.is_damaged || is_corrupt;
        if (index < durable && is_corrupt) || (state.has_lost_data && may_lack_tables) {
            log.fate.is_damaged = true;
        } else if index < durable && !log.is_discharged {
            findings.push(("Durability after restart", format!("was durable up to {durable}, but ends at {index}")));
        } else if index > 0 && essence(&logged) != essence(state) {
            findings.push(("Durability after restart", format!("has logged {logged:?}, but recovers {state:?}")));
        }
        if index == 0 {
            *log = ReplicaLog::new(dir, state.clone(), log.fate);
        }
        log.truncate_after(index);
        log.durable = index;
        log.was_opened_corrupt = is_corrupt;
        if state.has_lost_data {
            log.push_state(index, state.clone());
        }
        let actors = self.actors.iter().filter(|(_, author)| author.replica == replica).map(|(actor, _)| *actor);
        Vec::from_iter(actors).into_iter().for_each(|actor| self.take_back_writes(actor, index));
        let author = self.actors.entry(state.actor).or_insert(Author { replica, writes: BTreeMap::new() });
        if author.replica != replica {
            findings.push(("Dot reused", format!("has the actor {} of {}", state.actor, author.replica.1)));
        }
        self.report(replica, findings);
    }

    /// Voids the writes of `actor` after `index`, up to the last one that has left the store.
    fn take_back_writes(&mut self, actor: Actor, index: u64) {
        let Some(author) = self.actors.get_mut(&actor) else { return };
        while let Some(last) = author.writes.last_entry().filter(|last| index_of(*last.key()) > index) {
            let (key, n) = last.get();
            let history = self.keys.get_mut(key).expect("the key has a history");
            if history.writes[*n].is_sent {
                return;
            }
            history.writes[*n].is_void = true;
            // A sole owner may have purged a delete of its own in a later entry, which the crash has taken too.
            history.purged = history.purged.clone().without(&WriteSet::from_iter([*n]));
            self.counted.push("eventual_writes_taken_back");
            last.remove();
        }
    }

    /// Checks the change from one entry's phase to the next one's.
    pub(super) fn on_phase(&mut self, replica: ReplicaKey, (old, new): (Phase, Phase)) -> Option<Finding> {
        let (shard, member) = replica;
        if old != new {
            self.replicas.get_mut(&replica)?.stopped_at = (new == Phase::Stopped).then_some(self.now);
        }
        if old == new || new != Phase::Established {
            return None;
        }
        let info = self.map_of(member.store).shard(shard)?.clone();
        if old == Phase::Stopped {
            let is_wanted = info.wanted().any(|wanted| wanted.member() == member);
            // The store may skip the map that ends a failed move, and learn of the next newcomer at once.
            let has_served = |it: &ReplicaInfo| {
                self.replicas
                    .get(&(shard, it.member()))
                    .is_some_and(|log| log.state(LATEST).phase == Phase::Established)
            };
            let awaits_newcomer = info.replicas.iter().any(|it| it.role == ReplicaRole::Joining && !has_served(it));
            return (!is_wanted && !awaits_newcomer)
                .then(|| ("Stopped replica", "serves again, although it is leaving".to_owned()));
        }
        let has_leaver = info.replicas.iter().any(|it| it.role == ReplicaRole::Leaving);
        self.counted.push(if has_leaver { "eventual_handovers" } else { "eventual_rebuilds" });
        // A newer map may have let the leaver resume.
        let is_current = self.map.shard(shard).is_some_and(|newest| newest.revision == info.revision);
        let leaver = info.replicas.iter().find(|it| is_current && it.role == ReplicaRole::Leaving)?.member();
        let own = &self.replicas[&replica];
        let source = self.replicas.get(&(shard, leaver))?;
        if source.state(source.durable).phase != Phase::Stopped {
            return Some(("Early hand-over", format!("serves before {leaver} has stopped")));
        }
        let missing = self.find_missing((shard, leaver), std::iter::once((own, LATEST)))?;
        (!source.fate.is_damaged).then(|| ("Early hand-over", format!("serves without {missing} from {leaver}")))
    }

    /// Describes a write that `replica` durably reflects, and that none of the `heirs` reflects at its given index.
    fn find_missing<'a>(
        &self,
        replica: ReplicaKey,
        heirs: impl Iterator<Item = (&'a ReplicaLog, u64)> + Clone,
    ) -> Option<String> {
        self.keys_of(replica.0).find_map(|(key, history)| {
            let add =
                |all: WriteSet, (heir, index): (&ReplicaLog, u64)| all.union(&heir.reflected(key, history, index));
            let inherited = heirs.clone().fold(history.purged.clone(), add);
            let n = self.replicas[&replica].durably_reflected(key, history).without(&inherited).first()?;
            Some(format!("{} of {}", history.describe(n), name(key)))
        })
    }

    /// Checks that a store may delete a replica: the map must not list it, and another replica must have its writes.
    pub(super) fn on_delete(&mut self, replica: ReplicaKey) {
        let Some(log) = self.replicas.get(&replica).filter(|log| !log.is_discharged) else { return };
        let stopped_at = log.stopped_at.unwrap_or(self.now);
        // A fault may have ended the heir since it pulled from the stopped replica.
        let is_heir = |(member, heir): &(MemberId, &ReplicaLog)| {
            let has_lasted = heir.fate.ended_at.is_none_or(|at| heir.fate.is_damaged && at > stopped_at);
            *member != replica.1 && !is_newcomer(heir) && has_lasted
        };
        // A newcomer holds the last copy of a write only if a fault has destroyed the replica from which it came.
        let is_excused = log.fate.is_damaged || is_newcomer(log);
        let problem = if is_listed(&self.map, replica) {
            Some("is deleted, although the map lists it".to_owned())
        } else {
            let heirs = self.replicas_of(replica.0).filter(is_heir).map(|(_, heir)| (heir, heir.durable));
            let missing = self.find_missing(replica, heirs).filter(|_| !is_excused);
            missing.map(|write| format!("is deleted with the last copy of {write}"))
        };
        let log = self.replicas.get_mut(&replica).expect("the replica is open");
        log.fate.ended_at.get_or_insert(self.now);
        log.is_discharged = problem.is_none();
        if log.has_written_unlisted {
            self.counted.push("eventual_evacuations_delivered");
        }
        self.report(replica, problem.map(|problem| ("Premature deletion", problem)));
    }
}

fn is_newcomer(log: &ReplicaLog) -> bool {
    matches!(log.state(log.durable).phase, Phase::Copying | Phase::CatchingUp)
}
