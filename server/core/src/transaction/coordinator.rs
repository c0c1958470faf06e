//! The coordinator of two-phase commit: runs the attempts of one leader, and completes the commits of its shard.
//!
//! An attempt lives in the leader's memory, and only a `Decide` record of the same shard and term can commit it. The
//! coordinator may thus give up an attempt without any entry until it has queued that record, and a later leader that
//! finds no commit record knows that the attempt has aborted.

mod attempt;
mod plan;

use super::state::TransactionState;
use super::{MS, Output, RESEND_NS, Usage};
use crate::commit_time::{CommitTime, Timeout};
use crate::sessions::ApplyDecision;
use attempt::{Attempt, BYTE_NS, End};
use plan::Plan;
use ringkv_wire::ids::{ClientId, KeyspaceId, Position, ShardId};
use ringkv_wire::limits::{READ_VALUE_BYTES_MAX, RECORDED_OUTPUT_BYTES_MAX};
use ringkv_wire::msg::client::WriteResult;
use ringkv_wire::ring::topology::ClusterMap;
use ringkv_wire::status::Status;
use ringkv_wire::transaction::log::{AttemptId, Decision, RecordKind, Writer};
use ringkv_wire::transaction::peer::Body;
use ringkv_wire::transaction::{Token, Transaction};
use std::collections::BTreeMap;

/// The time for all attempts of one request, unless it is large. It starts again at each grant of locks.
const REQUEST: Timeout = Timeout { min_ms: 2_000, commits: 16 };
/// The age of a request beyond which grants do not extend its time.
const EXTENDED_REQUEST: Timeout = Timeout { min_ms: 8_000, commits: 64 };
/// The time without any answer of a shard after which an attempt is given up.
const SILENCE: Timeout = Timeout { min_ms: 500, commits: 4 };
/// The largest factor by which slow participants lengthen the timeouts, and the time for which they do.
const BACKOFF_MAX: u64 = 4;
const BACKOFF_NS: u64 = 60_000 * MS;
/// The time for which a silent shard is probed after the last transaction that has needed it.
const PROBING_NS: u64 = 10_000 * MS;
/// Approximate memory of each part of an attempt, without its keys and values.
const SHARE_BYTES: usize = 1024;

/// A client's transaction that the session table would admit.
#[derive(Debug)]
pub struct Request<R> {
    /// The caller's handle for the reply.
    pub reply_to: R,
    /// The retry token.
    pub token: Token,
    /// The ring position of the transaction, which the coordinating shard owns.
    pub home: Position,
    /// A valid transaction.
    pub transaction: Transaction,
}

#[derive(Debug)]
struct Running<R> {
    reply_to: R,
    token: Token,
    home: Position,
    attempt: Attempt,
    /// The keyspace and the bytes with which the transaction counts toward [`Usage`].
    charge: (KeyspaceId, usize),
    started_ns: u64,
    /// The time from which [`REQUEST`] counts.
    timed_from_ns: u64,
    /// The whole outcome, once the `Decide` record is queued.
    outcome: Option<WriteResult>,
}

/// A commit record whose writers have not all acknowledged.
#[derive(Debug)]
struct Commit {
    writers: Vec<Writer>,
    resend_ns: u64,
}

/// The attempts and the open commits of one leader. `R` is the caller's handle of a client's request.
#[derive(Debug)]
pub struct Coordinator<R> {
    term: u64,
    running: BTreeMap<AttemptId, Running<R>>,
    by_token: BTreeMap<(ClientId, u64), AttemptId>,
    commits: BTreeMap<AttemptId, Commit>,
    /// The number of `Forget` records that are not applied yet.
    forgetting: usize,
    /// The shards whose last request has timed out, each with the time at which a transaction last needed it.
    silent: BTreeMap<ShardId, u64>,
    next_probe_ns: u64,
    /// The factor of the timeouts other than those for locks, and the time until which it applies.
    backoff: (u64, u64),
    /// The highest number of any attempt.
    last_number: u64,
    usage: Usage,
    pub(super) commit_time: CommitTime,
}

impl<R> Coordinator<R> {
    pub(super) fn new(term: u64, state: &TransactionState) -> Coordinator<R> {
        let commits = state.commits.iter().map(|(&id, it)| (id, Commit { writers: it.writers.to_vec(), resend_ns: 0 }));
        let (running, by_token, silent) = Default::default();
        Coordinator {
            term,
            running,
            by_token,
            commits: commits.collect(),
            forgetting: 0,
            silent,
            next_probe_ns: 0,
            backoff: (1, 0),
            last_number: 0,
            usage: Usage::default(),
            commit_time: CommitTime::default(),
        }
    }

    pub(super) fn is_idle(&self) -> bool {
        self.len() == 0 && self.forgetting == 0 && self.silent.is_empty()
    }

    /// Returns the number of running transactions and of open commits.
    #[expect(clippy::len_without_is_empty, reason = "no caller needs `is_empty`")]
    pub fn len(&self) -> usize {
        self.running.len() + self.commits.len()
    }

    /// Returns the approximate memory of those.
    pub fn usage(&self) -> Usage {
        self.usage.clone().with_shared(self.commits.len() * SHARE_BYTES)
    }

    /// Returns the time at which the oldest running transaction arrived, boot ns.
    pub fn oldest_start_ns(&self) -> Option<u64> {
        self.running.values().map(|running| running.started_ns).min()
    }

    /// Returns whether this leader runs the attempt `id`, and has not queued its decision.
    pub fn is_undecided(&self, id: AttemptId) -> bool {
        self.running.get(&id).is_some_and(|running| running.outcome.is_none())
    }

    /// Returns the handle of the request for which this leader runs the attempt `id`.
    pub fn reply_to(&self, id: AttemptId) -> Option<&R> {
        self.running.get(&id).map(|running| &running.reply_to)
    }

    /// Lets a retry take over the running transaction with the same token. Returns `reply_to` if there is none.
    pub fn join(&mut self, token: &Token, reply_to: R, out: &mut Output<R>) -> Option<R> {
        let id = self.by_token.get(&(token.client, token.seq));
        let Some(running) = id.and_then(|id| self.running.get_mut(id)) else { return Some(reply_to) };
        out.replies.push(match running.token.operation() == token.operation() {
            true => (std::mem::replace(&mut running.reply_to, reply_to), Err(Status::Unknown)),
            // The session table decides between the two, once the first has ended.
            false => (reply_to, Err(Status::Busy)),
        });
        None
    }

    /// Starts a transaction whose token [`Coordinator::join`] does not know. It is refused if one of its shards is
    /// silent, so that it locks nothing in vain, or if the `usage` of the store's coordinators exceeds `budget_bytes`.
    pub fn begin(
        &mut self,
        now_ns: u64,
        map: &ClusterMap,
        request: Request<R>,
        (usage, budget_bytes): (Usage, usize),
        out: &mut Output<R>,
    ) {
        let Request { reply_to, token, home, transaction } = request;
        let sent_bytes = transaction.bytes();
        let value_reads = transaction.value_reads();
        let keyspace = transaction.rights().into_keys().next().unwrap_or_default();
        let Some(plan) = Plan::new(map, (out.shard.pool(), home), transaction) else {
            return out.replies.push((reply_to, Err(Status::Moved)));
        };
        let bytes = 4 * sent_bytes + value_reads * READ_VALUE_BYTES_MAX + plan.shares.len() * SHARE_BYTES;
        if let Some(share) = plan.shares.iter().find(|share| self.silent.contains_key(&share.shard)) {
            self.silent.insert(share.shard, now_ns);
            out.counts.abandoned += 1;
            return out.replies.push((reply_to, Err(Status::ParticipantDown)));
        } else if !usage.admits(keyspace, bytes, budget_bytes) {
            return out.replies.push((reply_to, Err(Status::Busy)));
        }
        let cluster = AttemptId::short_cluster_id(map.cluster);
        let number = self.next_number(now_ns);
        let id = AttemptId { number, shard: out.shard, term: self.term, cluster };
        let mut attempt = Attempt::new(id, map.epoch, plan);
        attempt.start(now_ns, out);
        let timed_from_ns = now_ns + 4 * sent_bytes as u64 * BYTE_NS;
        let charge = (keyspace, bytes);
        self.insert(Running {
            reply_to,
            token,
            home,
            attempt,
            charge,
            started_ns: now_ns,
            timed_from_ns,
            outcome: None,
        });
    }

    /// The numbers follow the boot clock, because the caller may drop an idle leader and create another in one term.
    fn next_number(&mut self, now_ns: u64) -> u64 {
        self.last_number = now_ns.max(self.last_number + 1);
        self.last_number
    }

    fn backoff(&self, now_ns: u64) -> u64 {
        if now_ns < self.backoff.1 { self.backoff.0 } else { 1 }
    }

    /// Doubles the timeouts, because an attempt was given up although its participant works. The commit time
    /// omits the stores that share no shard with this one.
    fn raise_backoff(&mut self, now_ns: u64) {
        self.backoff = ((2 * self.backoff(now_ns)).min(BACKOFF_MAX), now_ns + BACKOFF_NS);
    }

    fn insert(&mut self, running: Running<R>) {
        self.usage.add(running.charge.0, running.charge.1);
        self.by_token.insert((running.token.client, running.token.seq), running.attempt.id);
        self.running.insert(running.attempt.id, running);
    }

    fn remove(&mut self, id: AttemptId) -> Option<Running<R>> {
        let running = self.running.remove(&id)?;
        self.usage.remove(running.charge.0, running.charge.1);
        self.by_token.remove(&(running.token.client, running.token.seq));
        Some(running)
    }

    pub(super) fn on_reply(&mut self, now_ns: u64, from: ShardId, id: AttemptId, body: Body, out: &mut Output<R>) {
        let is_redirect = matches!(body, Body::Redirect { .. });
        // A probe has the number 0. Any other reply of a silent shard was only late.
        if !is_redirect && self.silent.remove(&from).is_some() && id.number != 0 {
            self.raise_backoff(now_ns);
        }
        if let Some(commit) = self.commits.get_mut(&id) {
            commit.writers.retain(|writer| writer.shard != from || body != Body::Resolved);
            commit.resend_ns = if is_redirect { now_ns } else { commit.resend_ns };
        } else if let Some(running) = self.running.get_mut(&id).filter(|running| running.outcome.is_none()) {
            // Under overload, the locks would otherwise go to the requests that are about to be given up.
            if body == Body::Granted {
                let extension_ns = EXTENDED_REQUEST.ns(self.commit_time) - REQUEST.ns(self.commit_time);
                running.timed_from_ns = running.timed_from_ns.max(now_ns.min(running.started_ns + extension_ns));
            }
            if let Some(end) = running.attempt.on_reply(now_ns, from, body, out) {
                self.end(now_ns, id, end, out);
            }
        }
    }

    fn end(&mut self, now_ns: u64, id: AttemptId, end: End, out: &mut Output<R>) {
        let Some(mut running) = self.remove(id) else { return };
        debug_assert!(running.outcome.is_none(), "only the log can end an attempt whose decision is queued");
        match end {
            End::Restart => {
                out.counts.conflicts += 1;
                running.attempt.restart(now_ns, AttemptId { number: self.next_number(now_ns), ..id }, out);
            }
            End::Abandon(status) => {
                out.counts.abandoned += 1;
                running.attempt.resolve(&[], out);
                return out.replies.push((running.reply_to, Err(status)));
            }
            // A failure needs the record too: a retry may have failed because of its own earlier commit.
            End::Decide(outcome) => {
                let writers = if outcome.status == Status::Ok { running.attempt.writers() } else { Vec::new() };
                if outcome.status != Status::Ok {
                    running.attempt.resolve(&[], out);
                }
                let is_kept = outcome.output.len() <= RECORDED_OUTPUT_BYTES_MAX;
                let recorded = if is_kept { outcome.clone() } else { WriteResult::new(Status::ResultEvicted, 0) };
                let decision = Decision { home: running.home, token: running.token, outcome: recorded, writers };
                out.append(id, RecordKind::Decide(Box::new(decision)));
                running.outcome = Some(outcome);
            }
        }
        self.insert(running);
    }

    /// Reports an applied `Decide` record: the session table's verdict on its token, and the version of the writes if
    /// this shard has made them all, or else 0.
    pub fn on_decided(
        &mut self,
        now_ns: u64,
        (id, decision): (AttemptId, &Decision),
        (verdict, version): (ApplyDecision, u64),
        out: &mut Output<R>,
    ) {
        let Some(Running { reply_to, mut attempt, outcome: Some(outcome), .. }) = self.remove(id) else { return };
        let writers = if verdict == ApplyDecision::Execute { &decision.writers[..] } else { &[] };
        attempt.resolve(writers, out);
        let others = Vec::from_iter(writers.iter().copied().filter(|writer| writer.shard != out.shard));
        if !others.is_empty() {
            self.commits.entry(id).or_insert(Commit { writers: others, resend_ns: 0 }).send(now_ns, id, out);
        }
        let reply = match verdict {
            ApplyDecision::Execute => {
                *if outcome.status == Status::Ok { &mut out.counts.committed } else { &mut out.counts.failed } += 1;
                Ok(WriteResult { version, ..outcome })
            }
            ApplyDecision::Duplicate(recorded) => Ok(recorded),
            ApplyDecision::Reject(status) => Err(status),
        };
        out.replies.push((reply_to, reply));
    }

    /// Reports an applied `Forget` record.
    pub fn on_forgotten(&mut self) {
        self.forgetting = self.forgetting.saturating_sub(1);
    }

    /// Tells the participant `from` the outcome of `id`. The applied `state` must include an entry of this term.
    pub(super) fn on_inquiry(
        &mut self,
        map: &ClusterMap,
        state: &TransactionState,
        from: ShardId,
        id: AttemptId,
        out: &mut Output<R>,
    ) {
        let lineage = |shard: ShardId| [shard].into_iter().chain(shard.ancestors(map.shard_bits(shard)));
        let is_past = match id.shard == out.shard {
            true => id.term <= self.term,
            false => lineage(out.shard).any(|shard| shard == id.shard),
        };
        if let Some(record) = state.commits.get(&id) {
            let own = record.writers.iter().find(|writer| lineage(from).any(|shard| shard == writer.shard));
            out.send(from, id, Body::Resolve { commit_index: own.map_or(0, |writer| writer.index) });
        } else if self.running.contains_key(&id) {
            out.send(from, id, Body::Pending);
        } else if is_past || id.cluster != AttemptId::short_cluster_id(map.cluster) {
            out.send(from, id, Body::Resolve { commit_index: 0 });
        }
    }

    pub(super) fn tick(&mut self, now_ns: u64, map: &ClusterMap, out: &mut Output<R>) {
        let mut ended = Vec::new();
        let backoff = self.backoff(now_ns);
        let mut is_slow = false;
        for (&id, running) in self.running.iter_mut().filter(|(_, running)| running.outcome.is_none()) {
            // A wait for locks gets no more time, because the attempt blocks the keys that it has locked already.
            let factor = if running.attempt.awaits_locks() { 1 } else { backoff };
            let end = if now_ns >= running.timed_from_ns + factor * REQUEST.ns(self.commit_time) {
                is_slow |= !running.attempt.awaits_locks();
                Some(End::Abandon(Status::Locked))
            } else if running.attempt.epoch != map.epoch && running.attempt.shards().any(|shard| map.has_split(shard)) {
                Some(End::Abandon(Status::Busy))
            } else {
                running.attempt.tick(now_ns, backoff * SILENCE.ns(self.commit_time), &mut self.silent, out)
            };
            ended.extend(end.map(|end| (id, end)));
        }
        ended.into_iter().for_each(|(id, end)| self.end(now_ns, id, end, out));
        if is_slow {
            self.raise_backoff(now_ns);
        }
        if now_ns >= self.next_probe_ns {
            self.next_probe_ns = now_ns + RESEND_NS;
            self.silent.retain(|&shard, needed_ns| now_ns < *needed_ns + PROBING_NS && !map.has_split(shard));
            let cluster = AttemptId::short_cluster_id(map.cluster);
            let id = AttemptId { number: 0, shard: out.shard, term: self.term, cluster };
            self.silent.keys().for_each(|&shard| out.send(shard, id, Body::Probe));
        }
        for (id, _) in self.commits.extract_if(.., |_, commit| commit.writers.is_empty()) {
            self.forgetting += 1;
            out.append(id, RecordKind::Forget);
        }
        for (&id, commit) in self.commits.iter_mut().filter(|(_, commit)| now_ns >= commit.resend_ns) {
            // The descendants of a writer have inherited its part, and each must acknowledge.
            while let Some(at) = commit.writers.iter().position(|writer| map.has_split(writer.shard)) {
                let parent = commit.writers.swap_remove(at);
                let children = map.children_of(parent.shard).into_iter().flatten();
                commit.writers.extend(children.map(|shard| Writer { shard, ..parent }));
            }
            commit.send(now_ns, id, out);
        }
    }

    pub(super) fn step_down(&mut self, out: &mut Output<R>) {
        for mut running in std::mem::take(&mut self.running).into_values() {
            if running.outcome.is_none() {
                running.attempt.resolve(&[], out);
            }
            let status = if running.outcome.is_some() { Status::Unknown } else { Status::NotLeader };
            out.replies.push((running.reply_to, Err(status)));
        }
    }
}

impl Commit {
    fn send<R>(&mut self, now_ns: u64, id: AttemptId, out: &mut Output<R>) {
        self.resend_ns = now_ns + RESEND_NS;
        self.writers.iter().for_each(|it| out.send(it.shard, id, Body::Resolve { commit_index: it.index }));
    }
}
