//! The environment of the randomized Raft simulation: clocks, network, disks, fault injection and invariant checks.

mod membership;

use crate::raft::replica::{Replica, member};
use bytes::Bytes;
use membership::Membership;
use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::{Rng, SeedableRng};
use ringkv_core::effects::{Effects, Outgoing, Persist};
use ringkv_core::raft::{Input, Role};
use ringkv_wire::entry::{Entry, EntryKind};
use ringkv_wire::ids::{MemberId, Now};
use ringkv_wire::msg::config::Configuration;
use std::collections::BTreeMap;

/// A planted bug that the invariant checks must detect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Canary {
    Disabled,
    /// Messages that promise durability are sent before the write completes.
    SendBeforePersist,
    /// A crash loses the term and the vote.
    ForgetVote,
    /// A paused replica serves reads using the clock value from before the pause.
    StaleClock,
    /// A crash loses the last durable entry.
    LoseEntry,
    /// A crash restores the initial configuration in place of the flushed one.
    ForgetConfig,
    /// A flush records the active configuration, which may be uncommitted.
    FlushActiveConfig,
    /// Configuration entries are encoded without their outgoing voters.
    SkipJoint,
    /// A leader follows a map that is older than its configuration.
    IgnoreRevision,
    /// A replica that is created again on a store gets the ID of its predecessor.
    ReuseReplicaId,
}

/// The size of a run.
#[derive(Clone, Copy)]
pub struct Shape {
    /// Number of initial voters.
    pub voters: usize,
    /// Number of stores without an initial replica. The membership changes at random unless this is 0.
    pub spares: usize,
    pub steps: usize,
}

struct InFlightMessage {
    due_ns: u64,
    from: MemberId,
    to: MemberId,
    message: Outgoing,
}

/// A snapshot in flight. `at` is the (index, term, log time) of its last entry.
struct SnapshotTransfer {
    due_ns: u64,
    leader: usize,
    to: MemberId,
    at: (u64, u64, u64),
    config: (u64, Configuration),
}

struct Clock {
    rate_permille: u64,
    wall_offset_ms: u64,
    paused_since_ns: u64,
    paused_until_ns: u64,
    /// Until this time, the network drops all messages from the replica.
    drop_outbound_until_ns: u64,
    drop_inbound_until_ns: u64,
}

struct PendingRead {
    node: usize,
    /// The highest index known to be committed when the read was issued.
    min_index: u64,
}

pub struct World {
    rng: ChaCha8Rng,
    now_ns: u64,
    canary: Canary,
    nodes: Vec<Replica>,
    clocks: Vec<Clock>,
    in_flight: Vec<InFlightMessage>,
    snapshot_transfers: Vec<SnapshotTransfer>,
    membership: Membership,
    changes_membership: bool,
    faults: bool,
    fault_interval: u64,
    token: u64,
    reads: BTreeMap<u64, PendingRead>,
    proposed: BTreeMap<u64, usize>,
    leaders: BTreeMap<u64, MemberId>,
    /// Every entry ever appended, by (index, term), with the term of its predecessor.
    appended: BTreeMap<(u64, u64), (Entry, u64)>,
    applied: BTreeMap<u64, Entry>,
    /// Index and term of every entry that its proposer has applied, and so could have acknowledged to a client.
    acknowledged: BTreeMap<u64, u64>,
    pub reads_confirmed: usize,
    pub reads_by_lease: usize,
    pub snapshots_installed: usize,
    /// How often each notable event occurred.
    pub coverage: BTreeMap<&'static str, usize>,
    pub trace: Vec<String>,
}

type CheckResult = Result<(), String>;

impl World {
    /// Runs one seed. Returns the final state, or a description of the first violation.
    pub fn run(seed: u64, shape: Shape, canary: Canary) -> Result<World, String> {
        let replicas = shape.voters + shape.spares;
        let stores: Vec<_> = (1..=replicas as u32).map(member).collect();
        let config = Configuration::from_voters(&stores[..shape.voters]);
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let clocks = (0..replicas)
            .map(|_| Clock {
                rate_permille: 950 + rng.next_u64() % 100,
                wall_offset_ms: if rng.next_u64().is_multiple_of(4) { rng.next_u64() % 10_000_000 } else { 5_000_000 },
                paused_since_ns: 0,
                paused_until_ns: 0,
                drop_outbound_until_ns: 0,
                drop_inbound_until_ns: 0,
            })
            .collect();
        let mut world = World {
            rng,
            now_ns: 1_000_000_000,
            canary,
            nodes: stores.iter().map(|&store| Replica::new(store, config.clone())).collect(),
            clocks,
            in_flight: Vec::new(),
            snapshot_transfers: Vec::new(),
            membership: Membership::new(&config, replicas),
            changes_membership: shape.spares > 0,
            faults: true,
            fault_interval: if canary == Canary::ForgetVote { 1 } else { 1 + seed % 4 },
            token: 0,
            reads: BTreeMap::new(),
            proposed: BTreeMap::new(),
            leaders: BTreeMap::new(),
            appended: BTreeMap::new(),
            applied: BTreeMap::new(),
            acknowledged: BTreeMap::new(),
            reads_confirmed: 0,
            reads_by_lease: 0,
            snapshots_installed: 0,
            coverage: BTreeMap::new(),
            trace: Vec::new(),
        };
        for i in 0..replicas {
            world.nodes[i].hosted = i < shape.voters;
            world.boot(i)?;
        }
        for _ in 0..shape.steps {
            world.run_once()?;
        }
        world.heal()?;
        Ok(world)
    }

    pub fn committed(&self) -> usize {
        self.applied.len()
    }

    fn below(&mut self, n: u64) -> u64 {
        self.rng.next_u64() % n
    }

    fn one_in(&mut self, n: u64) -> bool {
        self.faults && self.below(n) == 0
    }

    fn now(&self, i: usize) -> Now {
        let clock = &self.clocks[i];
        let paused = self.now_ns < clock.paused_until_ns;
        let time_ns = if paused { clock.paused_since_ns } else { self.now_ns };
        let boot_ns = time_ns / 1_000 * clock.rate_permille;
        Now { boot_ns, wall_ms: clock.wall_offset_ms + self.now_ns / 1_000_000 }
    }

    fn count(&mut self, event: &'static str, occurred: bool) {
        *self.coverage.entry(event).or_default() += usize::from(occurred);
    }

    /// Starts the replica of store `i`, if it has one.
    fn boot(&mut self, i: usize) -> CheckResult {
        if !self.nodes[i].hosted {
            return Ok(());
        }
        let now = self.now(i);
        let random = self.rng.next_u64();
        self.nodes[i].boot(now, random);
        self.check_recovered_config(i)
    }

    /// Advances time by up to 12 ms, then runs the network, timers, disks, clients and fault injection.
    fn run_once(&mut self) -> CheckResult {
        self.now_ns += self.below(12_000_000);
        self.deliver()?;
        self.finish_snapshot_transfers()?;
        for i in 0..self.nodes.len() {
            if self.now_ns < self.clocks[i].paused_until_ns {
                continue;
            }
            let due = self.nodes[i].raft.as_ref().is_some_and(|raft| raft.next_deadline_ns() <= self.now(i).boot_ns);
            if due {
                self.step(i, Input::Tick)?;
            }
            if self.below(3) > 0 {
                self.persist(i)?;
            }
        }
        let hosted: Vec<_> = (0..self.nodes.len()).filter(|&i| self.nodes[i].hosted).collect();
        let i = hosted[self.below(hosted.len() as u64) as usize];
        self.run_clients(i)?;
        self.inject_faults(i)?;
        if self.changes_membership {
            self.run_membership()?;
        }
        self.check_leaders()
    }

    fn run_clients(&mut self, i: usize) -> CheckResult {
        let paused = self.now_ns < self.clocks[i].paused_until_ns;
        for _ in 0..if paused { 0 } else { self.below(4) } {
            self.token += 1;
            let token = self.token;
            let body = Bytes::from(self.token.to_le_bytes().to_vec());
            self.proposed.insert(token, i);
            self.step(i, Input::Propose { kind: EntryKind::Operations, body, body_crc: 0, token })?;
        }
        // Send reads to every replica, including deposed leaders that still believe they lead.
        for i in 0..self.nodes.len() {
            let running = self.now_ns >= self.clocks[i].paused_until_ns || self.canary == Canary::StaleClock;
            if running && self.below(3) == 0 {
                self.check_lease_read(i)?;
                self.token += 1;
                let token = self.token;
                let read_index = self.token.is_multiple_of(3);
                self.reads.insert(token, PendingRead { node: i, min_index: self.known_committed() });
                self.step(i, Input::Read { token, read_index })?;
            }
        }
        if self.below(40) == 0 {
            self.flush_tree(i);
            let index = self.nodes[i].disk.flushed.0;
            let kept = self.below(6);
            if let Some(index) = index.checked_sub(kept).filter(|_| self.below(2) == 0) {
                self.compact_log(i, index)?;
            }
        }
        if !paused && self.one_in(150) {
            self.step(i, Input::TransferLeader { to: None })?;
        }
        Ok(())
    }

    /// Checks that any state from which the lease allows an immediate read, even one that lags by a few entries,
    /// contains all writes acknowledged by other leaders. A leader applies its own writes before it acknowledges them.
    fn check_lease_read(&mut self, i: usize) -> CheckResult {
        let now = self.now(i);
        let newest = self.nodes[i].applied.0;
        let Some(raft) = &mut self.nodes[i].raft else { return Ok(()) };
        for applied in newest.saturating_sub(5)..=newest {
            let by_others = |(_, term): &(&u64, &u64)| **term != raft.term();
            let missing = self.acknowledged.range(applied + 1..).find(by_others).map(|(index, _)| *index);
            if let Some(index) = missing.filter(|_| raft.read_by_lease(now, applied)) {
                return Err(format!("stale lease read: served at index {applied}, but {index} was acknowledged"));
            }
        }
        Ok(())
    }

    fn flush_tree(&mut self, i: usize) {
        let node = &mut self.nodes[i];
        node.flush_tree();
        if let Some(raft) = node.raft.as_ref().filter(|_| self.canary == Canary::FlushActiveConfig) {
            node.disk.config = raft.config().clone();
        }
    }

    fn compact_log(&mut self, i: usize, index: u64) -> CheckResult {
        let node = &mut self.nodes[i];
        let durable = node.disk.get(index);
        let logical = node.logical.get(index);
        if durable.is_none() || durable != logical || node.raft.is_none() {
            return Ok(());
        }
        let term = durable.map_or(0, |entry| entry.term);
        node.disk.compact_to(index, term);
        node.logical.compact_to(index, term);
        self.step(i, Input::LogCompacted { index })
    }

    fn inject_faults(&mut self, i: usize) -> CheckResult {
        // The fault rate varies by seed, so that some runs make steady progress and others barely do.
        let interval = self.fault_interval;
        if self.nodes[i].raft.is_none() {
            if self.one_in(20) {
                self.boot(i)?;
            }
        } else if self.one_in(60 * interval) {
            self.crash(i);
        }
        if self.one_in(40 * interval) {
            let until = self.now_ns + self.below(1_000) * 1_000_000;
            let side = self.below(4);
            if side != 0 {
                self.clocks[i].drop_outbound_until_ns = until;
            }
            if side != 1 {
                self.clocks[i].drop_inbound_until_ns = until;
            }
        }
        if self.one_in(40 * interval) {
            let length_ns = self.below(600) * 1_000_000;
            let now = self.now_ns;
            let clock = &mut self.clocks[i];
            if now >= clock.paused_until_ns {
                clock.paused_since_ns = now;
                clock.paused_until_ns = now + length_ns;
            }
        }
        if self.one_in(200) {
            self.clocks[i].wall_offset_ms = self.below(20_000_000);
        }
        Ok(())
    }

    fn crash(&mut self, i: usize) {
        let kept = self.below(self.nodes[i].queue.len() as u64 + 1) as usize;
        self.trace.push(format!("{} crash {i}", self.now_ns));
        let node = &mut self.nodes[i];
        node.crash(kept);
        if self.canary == Canary::ForgetVote {
            node.disk.vote = None;
            node.disk.term = node.disk.entries.last().map_or(node.disk.compacted.1, |entry| entry.term);
        }
        if self.canary == Canary::LoseEntry && node.disk.last_index() > node.disk.flushed.0 {
            node.disk.entries.pop();
        }
        if self.canary == Canary::ForgetConfig {
            node.disk.config = self.membership.last_config(&Replica::new(node.me, Configuration::default()).disk);
        }
        self.reads.retain(|_, read| read.node != i);
        self.proposed.retain(|_, at| *at != i);
        self.snapshot_transfers.retain(|transfer| transfer.leader != i);
    }

    fn persist(&mut self, i: usize) -> CheckResult {
        let node = &mut self.nodes[i];
        let Some((persist_seq, after)) = node.sync_one() else { return Ok(()) };
        self.send(i, after);
        self.step(i, Input::Persisted { persist_seq })
    }

    fn send(&mut self, i: usize, messages: Vec<(MemberId, Outgoing)>) {
        let from = self.nodes[i].me;
        for (to, message) in messages {
            let clock = &self.clocks[i];
            let silent = self.now_ns < clock.drop_outbound_until_ns.max(clock.paused_until_ns);
            if silent || self.one_in(12) {
                continue;
            }
            let copies = if self.one_in(15) { 2 } else { 1 };
            for _ in 0..copies {
                let late = if self.one_in(30) { self.below(900) } else { self.below(8) };
                // Some messages must outlive the removal of a replica and the creation of the next one on its store.
                let late = if self.changes_membership && self.one_in(40) { self.below(10_000) } else { late };
                let due_ns = self.now_ns + late * 1_000_000;
                self.in_flight.push(InFlightMessage { due_ns, from, to, message: message.clone() });
            }
        }
    }

    fn deliver(&mut self) -> CheckResult {
        let now = self.now_ns;
        let paused: Vec<bool> = self.clocks.iter().map(|clock| now < clock.paused_until_ns).collect();
        let node_index = |store: MemberId| store.store.node.0 as usize - 1;
        let due: Vec<InFlightMessage> =
            self.in_flight.extract_if(.., |message| message.due_ns <= now && !paused[node_index(message.to)]).collect();
        for InFlightMessage { from, to, message, .. } in due {
            if now < self.clocks[node_index(to)].drop_inbound_until_ns {
                continue;
            }
            let receiver = &self.nodes[node_index(to)];
            self.count("messages to an earlier replica", receiver.raft.is_some() && receiver.me.replica > to.replica);
            self.count("messages from an earlier replica", self.nodes[node_index(from)].me.replica > from.replica);
            self.step(node_index(to), Input::Message { from, to: to.replica, term: message.term, body: message.body })?;
        }
        Ok(())
    }

    fn finish_snapshot_transfers(&mut self) -> CheckResult {
        let now = self.now_ns;
        let due: Vec<SnapshotTransfer> =
            self.snapshot_transfers.extract_if(.., |transfer| transfer.due_ns <= now).collect();
        for SnapshotTransfer { leader, to, at, config, .. } in due {
            let i = to.store.node.0 as usize - 1;
            let lost = self.one_in(4) || self.nodes[i].raft.is_none() || self.nodes[i].me != to;
            if !lost {
                let time = self.now(i);
                let random = self.rng.next_u64();
                let changed = config.0 > self.nodes[i].config.0;
                if let Some(out) = self.nodes[i].install(time, random, at, config) {
                    self.count("snapshots with a newer configuration", changed);
                    self.snapshots_installed += 1;
                    self.handle_effects(i, out)?;
                }
            }
            self.step(leader, Input::SnapshotDone { to, index: if lost { 0 } else { at.0 } })?;
        }
        Ok(())
    }

    fn step(&mut self, i: usize, input: Input) -> CheckResult {
        if self.nodes[i].raft.is_none() {
            return Ok(());
        }
        let now = self.now(i);
        let random = self.rng.next_u64();
        let mut out = Effects::default();
        let raft = self.nodes[i].raft.as_mut().expect("the replica is running");
        let config_index = raft.config().0;
        raft.step(now, random, input, &mut out);
        if raft.config().0 < config_index {
            self.count("configurations rolled back", true);
        }
        if self.canary == Canary::SkipJoint {
            membership::strip_outgoing_voters(&mut out);
        }
        self.check_appended(i, &out)?;
        if self.canary == Canary::SendBeforePersist {
            let early = std::mem::take(&mut out.after_persist);
            out.send.extend(early);
        }
        self.nodes[i].take_effects(&mut out);
        self.handle_effects(i, out)
    }

    /// Checks the effects of a step and carries them out.
    fn handle_effects(&mut self, i: usize, out: Effects) -> CheckResult {
        for committed in &out.apply {
            self.check_applied(i, &committed.entry)?;
            if committed.token != 0 && self.proposed.remove(&committed.token) != Some(i) {
                return Err(format!("token {} was applied twice or on the wrong replica", committed.token));
            }
            if committed.token != 0 {
                self.acknowledged.insert(committed.entry.index, committed.entry.term);
            }
        }
        for token in out.dropped.iter().chain(out.rejected.iter().map(|(token, _)| token)) {
            if self.proposed.remove(token).is_none() {
                return Err(format!("token {token} was completed twice"));
            }
        }
        for read_state in &out.reads {
            let Some(read) = self.reads.remove(&read_state.token) else {
                return Err(format!("read {} was completed twice", read_state.token));
            };
            if let Ok(at) = read_state.index {
                self.reads_confirmed += 1;
                self.reads_by_lease += usize::from(at.lease);
                if at.index < read.min_index {
                    let min_index = read.min_index;
                    let lease = at.lease;
                    return Err(format!(
                        "stale read: index {}, but {min_index} was committed (lease: {lease})",
                        at.index
                    ));
                }
            }
        }
        for fetch in &out.fetch {
            let disk = &self.nodes[i].disk;
            let from = fetch.from;
            let entries = disk.get(from).map_or(Vec::new(), |_| {
                disk.entries.iter().filter(|entry| entry.index >= from).take(3).cloned().collect()
            });
            self.step(i, Input::Fetched { to: fetch.to, entries })?;
        }
        for &to in &out.snapshot {
            self.flush_tree(i);
            let due_ns = self.now_ns + self.below(60) * 1_000_000;
            let disk = &self.nodes[i].disk;
            let at = disk.flushed;
            let config = disk.config.clone();
            self.snapshot_transfers.push(SnapshotTransfer { due_ns, leader: i, to, at, config });
        }
        self.send(i, out.send);
        Ok(())
    }

    fn known_committed(&self) -> u64 {
        self.applied.last_key_value().map_or(0, |(&index, _)| index)
    }

    /// Checks Log Matching (Raft figure 3) by induction: each (index, term) identifies one entry and one predecessor
    /// term. Also checks that log time never decreases.
    fn check_appended(&mut self, i: usize, out: &Effects) -> CheckResult {
        let mut before: Option<(u64, u64)> = None;
        for record in &out.persist {
            let Persist::Entry(entry) = record else { continue };
            let node = &self.nodes[i].logical;
            let index = entry.index;
            let term = entry.term;
            let on_disk = || match node.get(index - 1) {
                Some(prev) => (prev.term, prev.log_time_ms),
                None => (node.compacted.1, 0),
            };
            let (prev_term, prev_log_time) = before.unwrap_or_else(on_disk);
            if entry.log_time_ms < prev_log_time {
                return Err(format!("log time decreases at index {index}"));
            }
            before = Some((term, entry.log_time_ms));
            let known = self.appended.entry((index, term)).or_insert_with(|| (entry.clone(), prev_term));
            if *known != (entry.clone(), prev_term) {
                return Err(format!("two different entries have index {index} and term {term}"));
            }
        }
        Ok(())
    }

    /// Checks State Machine Safety (Raft figure 3), and that every applied entry is durable on a quorum.
    fn check_applied(&mut self, i: usize, entry: &Entry) -> CheckResult {
        let index = entry.index;
        let term = entry.term;
        self.trace.push(format!("{} apply {i} {index} {term} {}", self.now_ns, entry.log_time_ms));
        if let Some(known) = self.applied.get(&index) {
            if known != entry {
                return Err(format!("different entries applied at index {index}: terms {} and {term}", known.term));
            }
            return Ok(());
        }
        let holds = |member: &&MemberId| {
            let disk = self.disk_of(**member);
            disk.is_some_and(|disk| index <= disk.flushed.0 || disk.get(index).is_some_and(|entry| entry.term == term))
        };
        // The leader is the first to apply an entry, and it commits with the last configuration in its log.
        let (_, config) = self.membership.last_config(&self.nodes[i].logical);
        for voters in [&config.voters, &config.outgoing].into_iter().filter(|voters| !voters.is_empty()) {
            let holders = voters.iter().filter(holds).count();
            if holders * 2 <= voters.len() {
                return Err(format!("applied entry {index}@{term} is durable on only {holders} of {}", voters.len()));
            }
        }
        self.applied.insert(index, entry.clone());
        self.check_committed_config(entry)
    }

    /// Checks Election Safety and Leader Completeness (Raft figure 3).
    fn check_leaders(&mut self) -> CheckResult {
        for node in &self.nodes {
            let Some(raft) = node.raft.as_ref().filter(|raft| raft.role() == Role::Leader) else { continue };
            let term = raft.term();
            if *self.leaders.entry(term).or_insert(node.me) != node.me {
                return Err(format!("two leaders in term {term}"));
            }
            let newest = self.leaders.keys().next_back() == Some(&term);
            let missing = self.applied.iter().rev().take(20).find(|&(&index, entry)| {
                index > node.logical.compacted.0 && node.logical.get(index).map(|own| own.term) != Some(entry.term)
            });
            if let Some((index, _)) = missing.filter(|_| newest) {
                return Err(format!("the leader of term {term} lacks committed entry {index}"));
            }
        }
        Ok(())
    }

    /// Stops the faults and checks liveness: within a bounded time, the last target must settle and every replica must
    /// apply a new proposal.
    fn heal(&mut self) -> CheckResult {
        self.faults = false;
        for i in 0..self.nodes.len() {
            let clock = &mut self.clocks[i];
            clock.paused_until_ns = 0;
            clock.drop_outbound_until_ns = 0;
            clock.drop_inbound_until_ns = 0;
            if self.nodes[i].raft.is_none() {
                self.boot(i)?;
            }
        }
        for _ in 0..300 {
            self.run_once()?;
        }
        let goal = self.known_committed();
        let before = self.applied.len();
        for _ in 0..4_000 {
            self.run_once()?;
            let everywhere = self.nodes.iter().all(|node| !node.hosted || node.applied.0 > goal);
            let settled = !self.changes_membership || self.is_settled();
            if everywhere && settled && self.applied.len() > before {
                return Ok(());
            }
        }
        let applied: Vec<_> = self.nodes.iter().map(|node| node.applied.0).collect();
        let status: Vec<_> = self.nodes.iter().filter_map(|node| Some(node.raft.as_ref()?.status())).collect();
        Err(format!("no progress after the faults stopped: applied {applied:?}, goal {goal}, {status:#?}"))
    }
}
