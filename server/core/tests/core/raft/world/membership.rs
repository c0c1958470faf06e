//! Random membership changes, and the invariants of configurations.
//!
//! A model of the cluster map sets random targets. Each store learns new maps late, creates the replicas that its map
//! lists, and deletes the others. Leaders follow the production group reconciler.

use super::{Canary, CheckResult, World};
use crate::raft::replica::{Disk, Replica, member};
use ringkv_core::effects::{Effects, Persist};
use ringkv_core::raft::{Input, ReconcileStep, Target};
use ringkv_wire::entry::{Entry, EntryKind};
use ringkv_wire::ids::{MemberId, ReplicaId, StoreId};
use ringkv_wire::msg::config::Configuration;
use ringkv_wire::msg::peer::PeerBody;
use std::collections::{BTreeMap, BTreeSet};

/// One version of the cluster map. Its epoch is its position in [`Membership::maps`], plus 1.
#[derive(Clone)]
struct Map {
    /// The epoch that last changed `wanted`.
    revision: u64,
    wanted: BTreeSet<MemberId>,
    /// The wanted replicas, and the unwanted ones that the group may still need.
    listed: BTreeSet<MemberId>,
    settled: bool,
}

impl Map {
    /// Returns the replica that `store` must host. Any listed replica with a lower ID on that store is lost.
    fn replica_on(&self, store: StoreId) -> Option<MemberId> {
        self.listed.iter().copied().rfind(|member| member.store == store)
    }
}

pub struct Membership {
    maps: Vec<Map>,
    /// For each store, the position in `maps` of the latest map that it knows.
    known: Vec<usize>,
    /// The committed configurations by log index. Index 0 is the initial one.
    committed: BTreeMap<u64, Configuration>,
    /// The last durable state of each deleted replica. Its acknowledgments may still be in flight.
    deleted: BTreeMap<MemberId, Disk>,
}

impl Membership {
    pub fn new(initial: &Configuration, stores: usize) -> Membership {
        let wanted = set_of(&initial.voters);
        let maps = vec![Map { revision: 1, listed: wanted.clone(), wanted, settled: false }];
        Membership {
            maps,
            known: vec![0; stores],
            committed: BTreeMap::from([(0, initial.clone())]),
            deleted: BTreeMap::new(),
        }
    }

    fn latest(&self) -> &Map {
        self.maps.last().expect("the first map")
    }

    /// Returns the last configuration in the history of `log`: its entries, after the committed prefix that it lacks.
    pub fn last_config(&self, log: &Disk) -> (u64, Configuration) {
        let stored = log.entries.iter().rev().find_map(|entry| Some((entry.index, decode(entry)?)));
        stored.unwrap_or_else(|| {
            let (index, config) = self.committed.range(..=log.compacted.0).next_back().expect("the initial one");
            (*index, config.clone())
        })
    }
}

fn set_of(members: &[MemberId]) -> BTreeSet<MemberId> {
    members.iter().copied().collect()
}

fn decode(entry: &Entry) -> Option<Configuration> {
    (entry.kind == EntryKind::Configuration).then(|| Configuration::decode(entry.body.clone()).expect("a valid body"))
}

fn encode(config: &Configuration) -> bytes::Bytes {
    let mut body = Vec::new();
    config.encode(&mut body);
    body.into()
}

/// Plants [`Canary::SkipJoint`]: removes the outgoing voters from every configuration entry in `out`.
pub fn strip_outgoing_voters(out: &mut Effects) {
    let persisted = out.persist.iter_mut().filter_map(|record| match record {
        Persist::Entry(entry) => Some(entry),
        Persist::HardState { .. } => None,
    });
    let sent = out.send.iter_mut().flat_map(|(_, message)| match &mut message.body {
        PeerBody::Append { entries, .. } => entries.as_mut_slice(),
        _ => &mut [],
    });
    for entry in persisted.chain(sent).chain(out.apply.iter_mut().map(|committed| &mut committed.entry)) {
        if let Some(config) = decode(entry) {
            entry.body = encode(&Configuration { outgoing: Vec::new(), ..config });
        }
    }
}

impl World {
    /// Changes the target now and then, spreads the maps, and runs the reconcilers.
    pub(super) fn run_membership(&mut self) -> CheckResult {
        if self.one_in(if self.membership.latest().settled { 30 } else { 200 }) {
            self.set_random_target();
        }
        for i in 0..self.nodes.len() {
            if self.now_ns < self.clocks[i].paused_until_ns {
                continue;
            }
            // Every third store learns maps slowly, so that some leaders have an older map than their predecessors.
            let known = self.membership.known[i];
            let latest = self.membership.maps.len() - 1;
            if known < latest && self.below(if i % 3 == 0 { 120 } else { 8 }) == 0 {
                self.membership.known[i] += 1 + self.below((latest - known) as u64) as usize;
                self.reconcile_store(i)?;
            }
            if self.below(2) == 0 {
                self.reconcile_group(i)?;
            }
        }
        Ok(())
    }

    /// Adds up to 2 replicas and removes up to 2. An addition may bring back a replica that is still listed.
    /// Sometimes one voter also loses its state, and is replaced on the same store.
    fn set_random_target(&mut self) {
        let mut map = self.membership.latest().clone();
        let epoch = self.membership.maps.len() as u64 + 1;
        let reuses_ids = self.canary == Canary::ReuseReplicaId;
        let replica = if reuses_ids { ReplicaId::INITIAL } else { ReplicaId(epoch) };
        // The other voters must form a majority without the lost one.
        if map.settled && map.wanted.len() >= 3 && !reuses_ids && self.one_in(3) {
            let lost = map.wanted.pop_first().expect("3 voters");
            map.wanted.insert(MemberId { replica, ..lost });
            map.listed.extend(&map.wanted);
            self.count("voters lost and replaced on their store", true);
        }
        for _ in 0..self.below(3) {
            let victim = self.below(map.wanted.len().max(1) as u64) as usize;
            let victim = map.wanted.iter().nth(victim).copied();
            map.wanted.retain(|member| Some(*member) != victim);
        }
        for _ in 0..self.below(3) {
            let store = member(1 + self.below(self.nodes.len() as u64) as u32).store;
            map.wanted.insert(map.replica_on(store).unwrap_or(MemberId { store, replica }));
        }
        if map.wanted.is_empty() {
            return;
        }
        self.count("targets replaced before they settled", !map.settled);
        map.listed.extend(&map.wanted);
        self.membership.maps.push(Map { revision: epoch, settled: false, ..map });
    }

    /// Creates or deletes the replica of store `i`, as its map says.
    fn reconcile_store(&mut self, i: usize) -> CheckResult {
        let me = self.nodes[i].me;
        let listed = self.membership.maps[self.membership.known[i]].replica_on(me.store);
        if self.nodes[i].hosted && listed != Some(me) {
            self.count("replicas deleted", true);
            self.crash(i);
            self.nodes[i].hosted = false;
            self.membership.deleted.insert(me, self.nodes[i].disk.clone());
        }
        let Some(new) = listed.filter(|_| !self.nodes[i].hosted) else { return Ok(()) };
        self.count("replicas created again on a store", self.membership.deleted.contains_key(&me));
        self.nodes[i] = Replica::new(new, Configuration::default());
        self.boot(i)
    }

    /// Returns the durable state of `member`, or `None` if its store has never created it.
    pub(super) fn disk_of(&self, member: MemberId) -> Option<&Disk> {
        let live = self.nodes.iter().find(|node| node.hosted && node.me == member);
        live.map(|node| &node.disk).or_else(|| self.membership.deleted.get(&member))
    }

    fn reconcile_group(&mut self, i: usize) -> CheckResult {
        let Some(raft) = &self.nodes[i].raft else { return Ok(()) };
        let map = &self.membership.maps[self.membership.known[i]];
        let map_revision = map.revision;
        let floor = if self.canary == Canary::IgnoreRevision { raft.config().1.revision } else { 0 };
        let wanted = Vec::from_iter(map.wanted.iter().copied());
        let target = Target::new(map_revision.max(floor), &wanted).expect("a valid target");
        match raft.reconcile(&target, self.now(i)) {
            ReconcileStep::Wait => {}
            ReconcileStep::FetchMap => self.count("steps fenced by the revision", true),
            ReconcileStep::Propose(config) => {
                self.token += 1;
                let token = self.token;
                let kind = EntryKind::Configuration;
                let body = encode(&config);
                self.proposed.insert(token, i);
                self.step(i, Input::Propose { kind, body, body_crc: 0, token })?;
            }
            ReconcileStep::TransferLeader(to) => {
                self.count("transfers from an outgoing leader", true);
                self.step(i, Input::TransferLeader { to: Some(to) })?;
            }
            ReconcileStep::Settled => return self.on_settled(map_revision),
        }
        Ok(())
    }

    /// Unlists the unwanted replicas if `revision` is the latest one.
    fn on_settled(&mut self, revision: u64) -> CheckResult {
        let map = self.membership.latest().clone();
        if map.revision == revision && !map.settled {
            self.count("targets settled", true);
            self.membership.maps.push(Map { listed: map.wanted.clone(), settled: true, ..map });
        }
        self.check_members_are_listed()
    }

    /// Returns whether the latest target has settled, and exactly its replicas exist.
    pub(super) fn is_settled(&self) -> bool {
        let map = self.membership.latest();
        let hosted: BTreeSet<_> = self.nodes.iter().filter(|node| node.hosted).map(|node| node.me).collect();
        map.settled && hosted == map.wanted
    }

    /// Checks that no member of the latest committed configuration may be deleted.
    fn check_members_are_listed(&self) -> CheckResult {
        let (index, config) = self.membership.committed.last_key_value().expect("the initial one");
        let members = [&config.voters, &config.outgoing, &config.learners].map(|list| set_of(list));
        match members.iter().flatten().find(|member| !self.membership.latest().listed.contains(member)) {
            Some(member) => Err(format!("unlisted member: {member} is in the committed configuration {index}")),
            None => Ok(()),
        }
    }

    /// Checks that committed voter sets change only through a joint configuration. `entry` has just been committed.
    pub(super) fn check_committed_config(&mut self, entry: &Entry) -> CheckResult {
        let Some(next) = decode(entry) else { return Ok(()) };
        let before = self.membership.committed.last_key_value().expect("the initial one").1.clone();
        let old = set_of(&before.voters);
        let new = set_of(&next.voters);
        let joint = !next.outgoing.is_empty();
        let valid = if joint { before.outgoing.is_empty() && set_of(&next.outgoing) == old } else { new == old };
        if !valid {
            return Err(format!("voters changed without a joint configuration: {before:?} to {next:?}"));
        }
        let added = new.difference(&old).count();
        let removed = old.difference(&new).count();
        self.count("changes that add a learner", !set_of(&next.learners).is_subset(&set_of(&before.learners)));
        self.count("changes that promote a learner", added > 0);
        self.count("changes that remove a voter", removed > 0);
        self.count("changes that add or remove 2 voters", added > 1 || removed > 1);
        self.membership.committed.insert(entry.index, next);
        self.check_members_are_listed()
    }

    /// Checks that the configuration of a replica that has just started is the last one in its history.
    pub(super) fn check_recovered_config(&mut self, i: usize) -> CheckResult {
        let node = &self.nodes[i];
        let active = node.raft.as_ref().expect("the replica is running").config();
        let expected = self.membership.last_config(&node.disk);
        // The initial configuration is not an entry, so a replica that joins later may never learn it.
        if *active != expected && (expected.0 > 0 || *active != (0, Configuration::default())) {
            return Err(format!("wrong configuration after a restart: {active:?} instead of {expected:?}"));
        }
        let compacted = (1..=node.disk.compacted.0).contains(&expected.0);
        self.count("restarts with a compacted configuration", compacted);
        Ok(())
    }
}
