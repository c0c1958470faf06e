//! A test replica on a simulated disk that distinguishes pending writes from durable ones. Both the scripts and the
//! randomized simulation use it.

use ringkv_core::effects::{Effects, Outgoing, Persist};
use ringkv_core::raft::{InitialState, Input, Raft};
use ringkv_wire::entry::Entry;
use ringkv_wire::ids::{Generation, MemberId, Now, ShardId, StoreId};
use ringkv_wire::msg::config::Configuration;
use std::collections::VecDeque;

/// The shard that all tests use.
pub const SHARD: ShardId = ShardId(1);

/// Returns the initial replica on the only store of `node`.
pub const fn member(node: u32) -> MemberId {
    MemberId::initial(StoreId::new(node, 0))
}

/// The durable state, which survives a crash.
#[derive(Clone, Debug)]
pub struct Disk {
    pub term: u64,
    pub vote: Option<MemberId>,
    pub compacted: (u64, u64),
    pub entries: Vec<Entry>,
    /// (index, term, log time) of the last entry that is durable in the state machine.
    pub flushed: (u64, u64, u64),
    /// The configuration at `flushed`.
    pub config: (u64, Configuration),
}

impl Disk {
    pub fn last_index(&self) -> u64 {
        self.compacted.0 + self.entries.len() as u64
    }

    pub fn get(&self, index: u64) -> Option<&Entry> {
        self.entries.get(usize::try_from(index.checked_sub(self.compacted.0 + 1)?).ok()?)
    }

    pub fn write(&mut self, write: &Write) {
        match write {
            Write::Records(records) => records.iter().for_each(|record| match record {
                Persist::HardState { term, vote } => (self.term, self.vote) = (*term, *vote),
                Persist::Entry(entry) => {
                    assert!(entry.index > self.compacted.0 && entry.index <= self.last_index() + 1, "gap in the log");
                    self.entries.truncate((entry.index - self.compacted.0 - 1) as usize);
                    self.entries.push(entry.clone());
                }
            }),
            // A reset invalidates all earlier entries (`storage/FORMAT.md` §1.3).
            Write::Reset { index, term } => (self.compacted, self.entries) = ((*index, *term), Vec::new()),
        }
    }

    /// Makes the log start after (`index`, `term`). If the log lacks that entry, all entries are discarded.
    pub fn compact_to(&mut self, index: u64, term: u64) {
        if index <= self.compacted.0 {
            return;
        }
        if self.get(index).is_some_and(|entry| entry.term == term) {
            self.entries.drain(..(index - self.compacted.0) as usize);
        } else {
            self.entries.clear();
        }
        self.compacted = (index, term);
    }
}

/// A disk write.
#[derive(Clone, Debug)]
pub enum Write {
    Records(Vec<Persist>),
    Reset { index: u64, term: u64 },
}

/// A pending write, with the messages to send once it is durable.
#[derive(Clone, Debug)]
pub struct Batch {
    pub persist_seq: u64,
    pub write: Write,
    pub after_persist: Vec<(MemberId, Outgoing)>,
}

/// One replica, running or crashed.
pub struct Replica {
    pub me: MemberId,
    /// Whether the replica exists on its store. If not, it cannot be started.
    pub hosted: bool,
    pub disk: Disk,
    pub raft: Option<Raft>,
    /// Writes that are not durable yet, in order.
    pub queue: VecDeque<Batch>,
    /// The latest durable persist sequence number since the last boot.
    pub durable_seq: u64,
    /// (index, term, log time) of the last applied entry. `config` is the configuration at that entry.
    pub applied: (u64, u64, u64),
    pub config: (u64, Configuration),
    /// The log as the running replica sees it: the disk plus all pending writes.
    pub logical: Disk,
}

impl Replica {
    pub fn new(me: MemberId, config: Configuration) -> Replica {
        let config = (0, config);
        let compacted = (0, 0);
        let flushed = (0, 0, 0);
        let disk = Disk { term: 0, vote: None, compacted, entries: Vec::new(), flushed, config: config.clone() };
        let logical = disk.clone();
        let queue = VecDeque::new();
        Replica { me, hosted: true, disk, raft: None, queue, durable_seq: 0, applied: flushed, config, logical }
    }

    /// Starts the replica from its durable state.
    pub fn boot(&mut self, now: Now, random: u64) {
        assert!(self.raft.is_none(), "the replica is already running");
        let (index, term, log_time_ms) = self.disk.flushed;
        // The state machine is ahead of the log: the crash came after a snapshot but before its log reset.
        if index > self.disk.last_index() || self.disk.get(index).is_some_and(|entry| entry.term != term) {
            self.disk.compact_to(index, term);
        }
        self.queue.clear();
        self.durable_seq = 0;
        self.applied = self.disk.flushed;
        self.config = self.disk.config.clone();
        self.logical = self.disk.clone();
        let disk = &self.disk;
        let initial = InitialState {
            omitted: Vec::new(),
            me: self.me,
            shard: SHARD,
            generation: Generation(1),
            term: disk.term,
            vote: disk.vote,
            compacted_index: disk.compacted.0,
            compacted_term: disk.compacted.1,
            config: disk.config.clone(),
            applied: index,
            log_time_ms,
            entries: disk.entries.clone(),
        };
        self.raft = Some(Raft::new(initial, now, random));
    }

    /// Crashes the replica. The first `kept` pending writes reach the disk, and the rest are lost.
    pub fn crash(&mut self, kept: usize) {
        self.raft = None;
        for batch in self.queue.drain(..).take(kept) {
            self.disk.write(&batch.write);
        }
    }

    /// Runs one step, queues its writes, and returns its effects.
    pub fn step(&mut self, now: Now, random: u64, input: Input) -> Effects {
        let mut out = Effects::default();
        let Some(raft) = &mut self.raft else { return out };
        raft.step(now, random, input, &mut out);
        self.take_effects(&mut out);
        out
    }

    /// Applies the committed entries, queues the writes, and holds back `after_persist` messages until they may be
    /// sent.
    pub fn take_effects(&mut self, out: &mut Effects) {
        for committed in &out.apply {
            let entry = &committed.entry;
            assert_eq!(entry.index, self.applied.0 + 1, "entries must be applied once, in order");
            self.applied = (entry.index, entry.term, entry.log_time_ms);
            if entry.kind == ringkv_wire::entry::EntryKind::Configuration {
                let config = Configuration::decode(entry.body.clone()).expect("a valid configuration");
                self.config = (entry.index, config);
            }
        }
        if !out.persist.is_empty() {
            let write = Write::Records(out.persist.clone());
            self.logical.write(&write);
            self.queue.push_back(Batch { persist_seq: out.persist_seq, write, after_persist: Vec::new() });
        }
        if let Some(last) = self.queue.back_mut() {
            last.after_persist.append(&mut out.after_persist);
        } else {
            out.send.append(&mut out.after_persist);
        }
    }

    /// Makes the oldest pending write durable. Returns the persist sequence number and the messages that it releases.
    pub fn sync_one(&mut self) -> Option<(u64, Vec<(MemberId, Outgoing)>)> {
        let batch = self.queue.pop_front()?;
        self.disk.write(&batch.write);
        self.durable_seq = self.durable_seq.max(batch.persist_seq);
        Some((self.durable_seq, batch.after_persist))
    }

    /// Makes the applied state durable, unless it is ahead of the durable log.
    pub fn flush_tree(&mut self) {
        if self.applied.0 <= self.disk.last_index() && self.applied.0 > self.disk.flushed.0 {
            self.disk.flushed = self.applied;
            self.disk.config = self.config.clone();
        }
    }

    /// Installs a snapshot. The state machine is durable immediately, and the log reset is queued like any other write.
    ///
    /// Returns `None` if the replica is down or does not need the snapshot.
    pub fn install(
        &mut self,
        now: Now,
        random: u64,
        at: (u64, u64, u64),
        config: (u64, Configuration),
    ) -> Option<Effects> {
        let (index, term, log_time_ms) = at;
        if !self.raft.as_ref()?.needs_snapshot(index, term) {
            return None;
        }
        self.disk.flushed = at;
        self.disk.config = config.clone();
        self.applied = at;
        self.config = config.clone();
        let write = Write::Reset { index, term };
        self.logical.write(&write);
        self.queue.push_back(Batch { persist_seq: 0, write, after_persist: Vec::new() });
        Some(self.step(now, random, Input::SnapshotInstalled { index, term, log_time_ms, config }))
    }
}
