//! Interpreter for the Raft test scripts.
//!
//! Nothing happens without a command. Time advances only with `advance`, `sleep` and `timeout`. Messages arrive only
//! with `deliver`, `stabilize` and `advance`, and writes become durable only with `persist`, `stabilize` and `advance`.
//!
//! | Command | Effect |
//! |---|---|
//! | `boot 3` | Starts 3 voters with empty disks. All clocks read 1 s. |
//! | `boot 2 learner 1` | Starts 2 voters and 1 learner. |
//! | `advance 200ms` | Advances time while timers, disks and the network run normally. |
//! | `sleep 200ms` | Advances time without ticking any replica. |
//! | `timeout 1` | Advances time to the next deadline of replica 1, and ticks only that replica. |
//! | `tick 1` | Ticks replica 1. |
//! | `deliver [2->1]` | Delivers the queued messages of all links, or of one link. |
//! | `drop 1->2` | Discards the queued messages of a link. |
//! | `hold 1->2`, `release` | Sets the queued messages of a link aside; queues all such messages again. |
//! | `partition 1->2`, `partition 1`, `heal` | Takes down one link or all links of a replica; restores all links. |
//! | `persist 1 [all]` | Makes the oldest write, or all writes, of replica 1 durable. |
//! | `stabilize` | Persists and delivers until idle. Hides messages and writes. |
//! | `propose 1 hello`, `propose 1 big 70000 x5` | Proposes a string, or 5 entries of 70,000 bytes. |
//! | `configure 1 voters 1,2 [outgoing 2,3]` | Proposes a configuration. `learners 4` may replace `outgoing`. |
//! | `read 1 [index]` | Requests a read. `index` forces ReadIndex. |
//! | `transfer 1 [2]` | Starts a leadership transfer, optionally to a given replica. |
//! | `stop 1` | Sends `Input::Stop`. |
//! | `crash 1 [keep 2]`, `restart 1` | Crashes a replica, optionally persisting 2 pending writes; restarts it. |
//! | `recreate 3 id 2` | Deletes the replica on node 3, and starts an empty one there with replica ID 2. |
//! | `pause 1`, `resume 1` | Freezes and unfreezes a replica, like SIGSTOP and SIGCONT. |
//! | `flush 1`, `compact 1 5` | Makes the applied state durable; compacts the log up to index 5. |
//! | `fetched 1 2 [none]` | Completes a WAL read for follower 2 with up to 2 entries, or none. |
//! | `snapshot 1->2 [failed]` | Completes or fails a snapshot transfer. |
//! | `wall 1 +5000` | Shifts the wall clock of replica 1, in ms. |
//! | `status`, `log 1`, `time 1` | Prints the state of all replicas, one replica's log, or its log time. |
//!
//! In the output, `3@2` is the entry at index 3 with term 2, `t2` is term 2, `r5` is heartbeat round 5, and `of 1`
//! names the known leader (`-` for none).

use crate::raft::replica::{Replica, member};
use crate::raft::show;
use bytes::Bytes;
use ringkv_core::effects::{Effects, Outgoing};
use ringkv_core::raft::Input;
use ringkv_wire::entry::EntryKind;
use ringkv_wire::ids::{MemberId, Now, ReplicaId};
use ringkv_wire::msg::config::Configuration;
use std::collections::BTreeSet;

const MS: u64 = 1_000_000;

#[derive(Default)]
struct World {
    now_ns: u64,
    wall_offset: Vec<i64>,
    nodes: Vec<Replica>,
    paused: BTreeSet<usize>,
    queue: Vec<(MemberId, MemberId, Outgoing)>,
    held: Vec<(MemberId, MemberId, Outgoing)>,
    cut_links: BTreeSet<(u32, u32)>,
    token: u64,
    lines: Vec<String>,
    /// Hides messages and writes from the output.
    quiet: bool,
}

/// Runs a script and returns its text, with the actual output in place of the golden output.
pub fn run(script: &str) -> String {
    let mut world = World { now_ns: 1_000 * MS, ..World::default() };
    let mut out = String::new();
    for line in script.lines() {
        if let Some(command) = line.strip_prefix("> ") {
            out.push_str(line);
            out.push('\n');
            world.command(command);
            for line in world.lines.drain(..) {
                out.push_str(&format!("  {line}\n"));
            }
        } else if line.is_empty() || line.starts_with('#') {
            out.push_str(line);
            out.push('\n');
        }
    }
    out
}

fn number(word: &str) -> u64 {
    word.trim_end_matches("ms").parse().unwrap_or_else(|_| panic!("expected a number, got {word}"))
}

fn link(word: &str) -> (u32, u32) {
    let (from, to) = word.split_once("->").unwrap_or_else(|| panic!("expected a link such as 1->2, got {word}"));
    (number(from) as u32, number(to) as u32)
}

impl World {
    fn command(&mut self, command: &str) {
        let words: Vec<&str> = command.split_whitespace().collect();
        let at = |i: usize| number(words[i]) as usize - 1;
        match words.as_slice() {
            ["boot", n, rest @ ..] => self.boot(number(n) as u32, rest.get(1).map_or(0, |n| number(n) as u32)),
            ["advance", ms] => self.advance(number(ms)),
            ["sleep", ms] => self.now_ns += number(ms) * MS,
            ["timeout", _] => self.timeout(at(1)),
            ["deliver"] => self.deliver(None),
            ["deliver", on] => self.deliver(Some(link(on))),
            ["drop", on] => self.queue.retain(|(from, to, _)| (from.store.node.0, to.store.node.0) != link(on)),
            ["partition", on] => self.partition(on),
            ["hold", on] => self.hold(link(on)),
            ["release"] => self.queue.append(&mut self.held),
            ["recreate", _, "id", id] => self.recreate(at(1), ReplicaId(number(id))),
            ["heal"] => self.cut_links.clear(),
            ["persist", _] => self.persist(at(1)),
            ["persist", _, "all"] => (0..self.nodes[at(1)].queue.len()).for_each(|_| self.persist(at(1))),
            ["stabilize"] => self.quietly(|world| world.run_until_idle()),
            ["propose", _, "big", bytes, times] => {
                for _ in 0..number(times.trim_start_matches('x')) {
                    self.propose(at(1), EntryKind::Operations, vec![7; number(bytes) as usize]);
                }
            }
            ["propose", _, payload] => self.propose(at(1), EntryKind::Operations, payload.as_bytes().to_vec()),
            ["configure", _, "voters", voters, rest @ ..] => self.configure(at(1), voters, rest),
            ["read", _, rest @ ..] => {
                self.token += 1;
                let token = self.token;
                self.step(at(1), Input::Read { token, read_index: !rest.is_empty() });
            }
            ["transfer", _, rest @ ..] => {
                let to = rest.first().map(|n| self.members(n)[0]);
                self.step(at(1), Input::TransferLeader { to });
            }
            ["stop", _] => self.step(at(1), Input::Stop),
            ["tick", _] => self.step(at(1), Input::Tick),
            ["crash", _, rest @ ..] => self.nodes[at(1)].crash(rest.get(1).map_or(0, |n| number(n) as usize)),
            ["restart", _] => {
                let now = self.now(at(1));
                self.nodes[at(1)].boot(now, 0);
            }
            ["pause", _] => _ = self.paused.insert(at(1)),
            ["resume", _] => _ = self.paused.remove(&at(1)),
            ["flush", _] => self.nodes[at(1)].flush_tree(),
            ["compact", _, index] => self.compact_log(at(1), number(index)),
            ["fetched", _, to, rest @ ..] => self.fetched(at(1), number(to) as u32, rest.is_empty()),
            ["snapshot", on] => self.transfer_snapshot(link(on)),
            ["snapshot", on, "failed"] => {
                let (from, to) = link(on);
                self.step(from as usize - 1, Input::SnapshotDone { to: self.nodes[to as usize - 1].me, index: 0 });
            }
            ["wall", _, by] => self.wall_offset[at(1)] += by.parse::<i64>().expect("milliseconds"),
            ["status"] => self.status(),
            ["log", _] => self.log(at(1)),
            ["time", _] => {
                let raft = self.nodes[at(1)].raft.as_ref().expect("the replica is running");
                let log_time = raft.log_time_now(self.now(at(1)));
                let wall = self.now(at(1)).wall_ms;
                self.lines.push(format!("log time {log_time}, own wall clock {wall}"));
            }
            _ => panic!("unknown command: {command}"),
        }
    }

    /// Returns the current replicas on the nodes in a list such as `1,2`.
    fn members(&self, list: &str) -> Vec<MemberId> {
        list.split(',').map(|n| self.nodes[number(n) as usize - 1].me).collect()
    }

    fn hold(&mut self, on: (u32, u32)) {
        self.held.extend(self.queue.extract_if(.., |(from, to, _)| (from.store.node.0, to.store.node.0) == on));
    }

    fn recreate(&mut self, i: usize, replica: ReplicaId) {
        let now = self.now(i);
        self.nodes[i] = Replica::new(MemberId { replica, ..self.nodes[i].me }, Configuration::default());
        self.nodes[i].boot(now, 0);
    }

    fn now(&self, i: usize) -> Now {
        let wall_ms = (self.now_ns / MS).saturating_add_signed(self.wall_offset[i]);
        Now { boot_ns: self.now_ns, wall_ms }
    }

    fn boot(&mut self, voters: u32, learners: u32) {
        let stores = |range: std::ops::RangeInclusive<u32>| range.map(member).collect::<Vec<_>>();
        let mut config = Configuration::from_voters(&stores(1..=voters));
        config.learners = stores(voters + 1..=voters + learners);
        for store in stores(1..=voters + learners) {
            self.wall_offset.push(0);
            self.nodes.push(Replica::new(store, config.clone()));
            let i = self.nodes.len() - 1;
            let now = self.now(i);
            // The random bits make the election timeouts 150, 175, 200, ... ms.
            self.nodes[i].boot(now, i as u64 * 25 * MS);
        }
    }

    fn quietly(&mut self, run: impl FnOnce(&mut World)) {
        let before = std::mem::replace(&mut self.quiet, true);
        run(self);
        self.quiet = before;
    }

    fn step(&mut self, i: usize, input: Input) {
        let now = self.now(i);
        let node = &mut self.nodes[i];
        let Some(raft) = &mut node.raft else { return };
        let before = show::role(raft);
        let mut out = Effects::default();
        raft.step(now, i as u64 * 25 * MS, input, &mut out);
        let after = show::role(raft);
        let me = node.me;
        if before != after {
            self.lines.push(format!("{} {before} -> {after}", show::node(me)));
        }
        if self.quiet {
            show::client_results(show::node(me), &out, &mut self.lines);
        } else {
            show::events(me, &out, &mut self.lines);
            let send = out.send.iter().map(|(to, m)| show::message(me, *to, m));
            let after = out.after_persist.iter().map(|(to, m)| show::message(me, *to, m) + ", once durable");
            self.lines.extend(send.chain(after));
        }
        node.take_effects(&mut out);
        self.queue.extend(out.send.into_iter().map(|(to, message)| (me, to, message)));
    }

    fn propose(&mut self, i: usize, kind: EntryKind, body: Vec<u8>) {
        self.token += 1;
        let token = self.token;
        self.step(i, Input::Propose { kind, body: Bytes::from(body), body_crc: 0, token });
    }

    fn configure(&mut self, i: usize, voters: &str, rest: &[&str]) {
        let mut config = Configuration::from_voters(&self.members(voters));
        match rest {
            ["outgoing", list] => config.outgoing = self.members(list),
            ["learners", list] => config.learners = self.members(list),
            _ => {}
        }
        let mut body = Vec::new();
        config.encode(&mut body);
        self.propose(i, EntryKind::Configuration, body);
    }

    fn partition(&mut self, on: &str) {
        if on.contains("->") {
            _ = self.cut_links.insert(link(on));
            return;
        }
        let me = number(on) as u32;
        for other in 1..=self.nodes.len() as u32 {
            self.cut_links.extend([(me, other), (other, me)]);
        }
    }

    fn deliver(&mut self, on: Option<(u32, u32)>) {
        let cuts = self.cut_links.clone();
        let paused = self.paused.clone();
        let chosen = |from: &MemberId, to: &MemberId| {
            on.is_none_or(|on| on == (from.store.node.0, to.store.node.0))
                && !paused.contains(&(to.store.node.0 as usize - 1))
        };
        let due: Vec<_> = self.queue.extract_if(.., |(from, to, _)| chosen(from, to)).collect();
        for (from, to, message) in due {
            if cuts.contains(&(from.store.node.0, to.store.node.0)) {
                continue;
            }
            self.step(
                to.store.node.0 as usize - 1,
                Input::Message { from, to: to.replica, term: message.term, body: message.body },
            );
        }
    }

    fn persist(&mut self, i: usize) {
        let me = self.nodes[i].me;
        let Some((persist_seq, after)) = self.nodes[i].sync_one() else { return };
        self.queue.extend(after.into_iter().map(|(to, message)| (me, to, message)));
        self.step(i, Input::Persisted { persist_seq });
    }

    fn run_until_idle(&mut self) {
        for _ in 0..1_000 {
            let running: Vec<usize> = (0..self.nodes.len()).filter(|i| !self.paused.contains(i)).collect();
            let busy = running.iter().any(|&i| !self.nodes[i].queue.is_empty());
            if !busy && self.queue.iter().all(|(_, to, _)| self.paused.contains(&(to.store.node.0 as usize - 1))) {
                return;
            }
            running.into_iter().for_each(|i| self.persist(i));
            self.deliver(None);
        }
        panic!("the group did not become idle within 1,000 rounds");
    }

    /// Returns the earliest deadline among the running replicas, with that replica's position.
    fn next_due(&self) -> Option<(u64, usize)> {
        let running = (0..self.nodes.len()).filter(|i| !self.paused.contains(i));
        running.filter_map(|i| Some((self.nodes[i].raft.as_ref()?.next_deadline_ns(), i))).min()
    }

    fn advance(&mut self, ms: u64) {
        let until = self.now_ns + ms * MS;
        self.quietly(|world| {
            world.run_until_idle();
            while let Some((due, i)) = world.next_due().filter(|(due, _)| *due <= until) {
                world.now_ns = world.now_ns.max(due);
                world.step(i, Input::Tick);
                world.run_until_idle();
            }
        });
        self.now_ns = until;
    }

    fn timeout(&mut self, i: usize) {
        let due = self.nodes[i].raft.as_ref().map_or(0, |raft| raft.next_deadline_ns());
        assert!(due < u64::MAX, "the replica has no timer running");
        self.now_ns = self.now_ns.max(due);
        self.step(i, Input::Tick);
    }

    fn compact_log(&mut self, i: usize, index: u64) {
        let node = &mut self.nodes[i];
        let term = node.disk.get(index).expect("the entry is durable").term;
        node.disk.compact_to(index, term);
        node.logical.compact_to(index, term);
        self.step(i, Input::LogCompacted { index });
    }

    fn fetched(&mut self, i: usize, to: u32, found: bool) {
        let to = self.nodes[to as usize - 1].me;
        let status = self.nodes[i].raft.as_ref().expect("the replica is running").status();
        let next =
            status.peers.iter().find(|peer| peer.member == to).expect("the target is a follower of this leader").next;
        let disk = &self.nodes[i].disk;
        let entries = disk.entries.iter().filter(|entry| found && entry.index >= next).take(2).cloned().collect();
        self.step(i, Input::Fetched { to, entries });
    }

    /// Installs the leader's snapshot on the follower, and reports the result to the leader.
    fn transfer_snapshot(&mut self, (from, to): (u32, u32)) {
        let leader = from as usize - 1;
        let i = to as usize - 1;
        self.nodes[leader].flush_tree();
        let disk = &self.nodes[leader].disk;
        let at = disk.flushed;
        let config = disk.config.clone();
        let now = self.now(i);
        match self.nodes[i].install(now, 0, at, config) {
            Some(_) => self.lines.push(format!("{to} installed {}@{}", at.0, at.1)),
            None => self.lines.push(format!("{to} does not need {}@{}", at.0, at.1)),
        }
        self.step(leader, Input::SnapshotDone { to: self.nodes[to as usize - 1].me, index: at.0 });
    }

    fn status(&mut self) {
        for node in &self.nodes {
            let Some(raft) = &node.raft else {
                self.lines.push(format!("{} down", show::node(node.me)));
                continue;
            };
            let s = raft.status();
            let lease = if raft.has_lease(Now { boot_ns: self.now_ns, wall_ms: 0 }) { ", lease" } else { "" };
            let last = s.last_index;
            let durable = s.durable_index;
            let commit = s.commit;
            let me = show::node(node.me);
            let vote = show::optional_node(raft.hard_state().1);
            self.lines.push(format!(
                "{me} {} vote {vote} last {last} durable {durable} commit {commit}{lease}",
                show::role(raft)
            ));
            for peer in &s.peers {
                let to = show::node(peer.member);
                let state = peer.state;
                let matched = peer.matched;
                let next = peer.next;
                self.lines.push(format!("  {to}: {state:?} matched {matched} next {next}"));
            }
        }
    }

    fn log(&mut self, i: usize) {
        let node = &self.nodes[i];
        let logical: Vec<_> = node.logical.entries.iter().map(show::entry).collect();
        let compacted = node.logical.compacted;
        let durable = node.disk.last_index();
        self.lines.push(format!("after {}@{}: {}; durable to {durable}", compacted.0, compacted.1, logical.join(", ")));
    }
}
