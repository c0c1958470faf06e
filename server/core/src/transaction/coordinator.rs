//! The coordinator of two-phase commit: runs the attempts of one leader, and completes the commits of its shard.
//!
//! An attempt lives in the leader's memory, and only a `Decide` record of the same shard and term can commit it. The
//! coordinator may thus give up an attempt without any entry until it has queued that record, and a later leader that
//! finds no commit record knows that the attempt has aborted.

mod attempt;
mod plan;

use super::state::TransactionState;
use super::{Charge, MS, Output, RESEND_NS, Reply, Usage};
use crate::commit_time::{CommitTime, Timeout};
use crate::sessions::ApplyDecision;
use attempt::{Attempt, BYTE_NS, End};
use plan::Plan;
use ringkv_wire::ids::{ClientId, Position, ShardId};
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
/// The attempt number of all probes. No attempt has it.
const PROBE_NUMBER: u64 = 0;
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
    /// Whether the part of the coordinating shard must wait for a turn.
    pub meets_turn: bool,
}

/// A `Decide` record that the shard has applied.
#[derive(Debug)]
pub struct AppliedDecision<'a> {
    /// The attempt.
    pub id: AttemptId,
    /// The content of the record.
    pub decision: &'a Decision,
    /// The session table's verdict on the token.
    pub verdict: ApplyDecision,
    /// The version of the writes if this shard has made them all, or else 0.
    pub version: u64,
}

/// The fields of a [`Token`] by which a retry finds its running transaction.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct TokenKey {
    client: ClientId,
    seq: u64,
}

impl TokenKey {
    fn of(token: &Token) -> TokenKey {
        TokenKey { client: token.client, seq: token.seq }
    }
}

/// A temporary factor of the timeouts, other than those for locks.
#[derive(Debug)]
struct Backoff {
    factor: u64,
    until_ns: u64,
}

impl Backoff {
    fn factor_at(&self, now_ns: u64) -> u64 {
        if now_ns < self.until_ns { self.factor } else { 1 }
    }

    /// Doubles the timeouts, because an attempt was given up although its participant works. The commit time
    /// omits the stores that share no shard with this one.
    fn raise(&mut self, now_ns: u64) {
        self.factor = (2 * self.factor_at(now_ns)).min(BACKOFF_MAX);
        self.until_ns = now_ns + BACKOFF_NS;
    }
}

#[derive(Debug)]
struct Running<R> {
    reply_to: R,
    token: Token,
    home: Position,
    attempt: Attempt,
    charge: Charge,
    started_ns: u64,
    /// The time from which [`REQUEST`] counts.
    timed_from_ns: u64,
    /// The whole outcome, once the `Decide` record is queued.
    outcome: Option<WriteResult>,
}

impl<R> Running<R> {
    /// Returns whether the `Decide` record is not queued yet, so that the coordinator may still give up the attempt.
    fn is_undecided(&self) -> bool {
        self.outcome.is_none()
    }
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
    by_token: BTreeMap<TokenKey, AttemptId>,
    commits: BTreeMap<AttemptId, Commit>,
    /// The number of `Forget` records that are not applied yet.
    forgetting: usize,
    /// The shards whose last request has timed out, each with the time at which a transaction last needed it.
    silent: BTreeMap<ShardId, u64>,
    next_probe_ns: u64,
    backoff: Backoff,
    /// The highest number of any attempt.
    last_number: u64,
    usage: Usage,
    pub(super) commit_time: CommitTime,
}

impl<R> Coordinator<R> {
    pub(super) fn new(term: u64, state: &TransactionState) -> Coordinator<R> {
        let commits = state.commits.iter().map(|(&id, it)| (id, Commit { writers: it.writers.to_vec(), resend_ns: 0 }));
        Coordinator {
            term,
            running: BTreeMap::new(),
            by_token: BTreeMap::new(),
            commits: commits.collect(),
            forgetting: 0,
            silent: BTreeMap::new(),
            next_probe_ns: 0,
            backoff: Backoff { factor: 1, until_ns: 0 },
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
        self.running.get(&id).is_some_and(|running| running.is_undecided())
    }

    /// Returns the handle of the request for which this leader runs the attempt `id`.
    pub fn reply_to(&self, id: AttemptId) -> Option<&R> {
        self.running.get(&id).map(|running| &running.reply_to)
    }

    /// Lets a retry take over the running transaction with the same token. Returns `reply_to` if there is none.
    pub fn join(&mut self, token: &Token, reply_to: R, out: &mut Output<R>) -> Option<R> {
        let id = self.by_token.get(&TokenKey::of(token));
        let Some(running) = id.and_then(|id| self.running.get_mut(id)) else { return Some(reply_to) };
        if running.token.operation() == token.operation() {
            // The client now waits for the retry. The earlier request still needs a reply, and may yet take effect.
            let earlier = std::mem::replace(&mut running.reply_to, reply_to);
            out.reject(earlier, Status::Unknown);
        } else {
            // The session table decides between the two, once the first has ended.
            out.reject(reply_to, Status::Busy);
        }
        None
    }

    /// Starts a transaction whose token [`Coordinator::join`] does not know. It is refused if one of its shards is
    /// silent, so that it locks nothing in vain, or if the `usage` of the store's coordinators exceeds `budget_bytes`.
    pub fn begin(
        &mut self,
        now_ns: u64,
        map: &ClusterMap,
        request: Request<R>,
        usage: Usage,
        budget_bytes: usize,
        out: &mut Output<R>,
    ) {
        let Request { reply_to, token, home, transaction, meets_turn } = request;
        let sent_bytes = transaction.bytes();
        let value_reads = transaction.value_reads();
        let keyspace = transaction.rights().into_keys().next().unwrap_or_default();
        let plan = match Plan::new(map, out.shard.pool(), home, transaction) {
            Ok(plan) => plan,
            Err(status) => return out.reject(reply_to, status),
        };
        let plan_bytes = plan.shares.len() * SHARE_BYTES + plan.range_bytes;
        let bytes = 4 * sent_bytes + value_reads * READ_VALUE_BYTES_MAX + plan_bytes;
        if let Some(share) = plan.shares.iter().find(|share| self.silent.contains_key(&share.shard)) {
            self.silent.insert(share.shard, now_ns);
            out.counts.abandoned += 1;
            return out.reject(reply_to, Status::ParticipantDown);
        }
        if !usage.admits(keyspace, bytes, budget_bytes) {
            return out.reject(reply_to, Status::Busy);
        }
        let cluster = AttemptId::short_cluster_id(map.cluster);
        let number = self.next_number(now_ns);
        let id = AttemptId { number, shard: out.shard, term: self.term, cluster };
        let mut attempt = Attempt::new(id, map.epoch, plan, meets_turn, self.commit_time);
        attempt.start(now_ns, out);
        // A large request gets more time, because its bytes must reach all replicas of its shards.
        let timed_from_ns = now_ns + 4 * sent_bytes as u64 * BYTE_NS;
        let charge = Charge { keyspace, bytes };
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

    fn insert(&mut self, running: Running<R>) {
        let id = running.attempt.id;
        assert_eq!(id.term, self.term, "a leader may run only the attempts of its own term");
        self.usage.add(running.charge.keyspace, running.charge.bytes);
        let same_token = self.by_token.insert(TokenKey::of(&running.token), id);
        debug_assert!(same_token.is_none(), "a token has at most one running attempt");
        let same_id = self.running.insert(id, running);
        assert!(same_id.is_none(), "two attempts must not share an ID");
    }

    fn remove(&mut self, id: AttemptId) -> Option<Running<R>> {
        let running = self.running.remove(&id)?;
        self.usage.remove(running.charge.keyspace, running.charge.bytes);
        let of_token = self.by_token.remove(&TokenKey::of(&running.token));
        debug_assert_eq!(of_token, Some(id), "a retry must be able to find the running attempt");
        debug_assert!(!self.running.is_empty() || self.usage.total_bytes() == 0, "an attempt must release its memory");
        Some(running)
    }

    pub(super) fn on_reply(&mut self, now_ns: u64, from: ShardId, id: AttemptId, body: Body, out: &mut Output<R>) {
        // A redirect does not show that the shard has a leader.
        let is_redirect = matches!(body, Body::Redirect { .. });
        let ends_silence = !is_redirect && self.silent.remove(&from).is_some();
        // A silent shard that answers anything but a probe was only late.
        if ends_silence && id.number != PROBE_NUMBER {
            self.backoff.raise(now_ns);
        }
        if let Some(commit) = self.commits.get_mut(&id) {
            if body == Body::Resolved {
                commit.writers.retain(|writer| writer.shard != from);
            } else if is_redirect {
                commit.resend_ns = now_ns;
            }
        } else if let Some(running) = self.running.get_mut(&id).filter(|running| running.is_undecided()) {
            // A grant restarts the request's time. Under overload, the locks would otherwise go to the requests that
            // are about to be given up.
            if body == Body::Granted {
                let extension_ns = EXTENDED_REQUEST.ns(self.commit_time) - REQUEST.ns(self.commit_time);
                let restart_ns = now_ns.min(running.started_ns + extension_ns);
                running.timed_from_ns = running.timed_from_ns.max(restart_ns);
            }
            if let Some(end) = running.attempt.on_reply(now_ns, from, body, out) {
                self.end(now_ns, id, end, out);
            }
        }
    }

    fn end(&mut self, now_ns: u64, id: AttemptId, end: End, out: &mut Output<R>) {
        let Some(mut running) = self.remove(id) else { return };
        debug_assert!(running.is_undecided(), "only the log can end an attempt whose decision is queued");
        match end {
            End::Restart => {
                out.counts.conflicts += 1;
                running.attempt.restart(now_ns, AttemptId { number: self.next_number(now_ns), ..id }, out);
            }
            End::Abandon(status) => {
                out.counts.abandoned += 1;
                running.attempt.abort(out);
                return out.reject(running.reply_to, status);
            }
            // A failure needs the record too: a retry may have failed because of its own earlier commit.
            End::Decide(outcome) => {
                let writers = if outcome.status == Status::Ok {
                    running.attempt.writers()
                } else {
                    // This attempt writes nothing under any verdict, so its locks need not wait for the record.
                    running.attempt.abort(out);
                    Vec::new()
                };
                // The session table keeps no large output. The client gets it from this leader's memory.
                let is_kept = outcome.output.len() <= RECORDED_OUTPUT_BYTES_MAX;
                let recorded = if is_kept { outcome.clone() } else { WriteResult::new(Status::ResultEvicted, 0) };
                let decision = Decision { home: running.home, token: running.token, outcome: recorded, writers };
                out.append(id, RecordKind::Decide(Box::new(decision)));
                running.outcome = Some(outcome);
            }
        }
        self.insert(running);
    }

    /// Reports an applied `Decide` record. The participants and the client then learn the outcome.
    pub fn on_decided(&mut self, now_ns: u64, applied: AppliedDecision<'_>, out: &mut Output<R>) {
        let AppliedDecision { id, decision, verdict, version } = applied;
        let Some(Running { reply_to, mut attempt, outcome: Some(outcome), .. }) = self.remove(id) else { return };
        // The attempt aborts unless the session table has admitted its token, so a transaction commits at most once.
        let writers = if verdict == ApplyDecision::Execute { &decision.writers[..] } else { &[] };
        attempt.resolve(writers, out);
        // The record itself has ended this shard's own part.
        let others = Vec::from_iter(writers.iter().copied().filter(|writer| writer.shard != out.shard));
        if !others.is_empty() {
            self.commits.entry(id).or_insert(Commit { writers: others, resend_ns: 0 }).send(now_ns, id, out);
        }
        let result = match verdict {
            ApplyDecision::Execute => {
                match outcome.status {
                    Status::Ok => out.counts.committed += 1,
                    _ => out.counts.failed += 1,
                }
                Ok(WriteResult { version, ..outcome })
            }
            ApplyDecision::Duplicate(recorded) => Ok(recorded),
            ApplyDecision::Reject(status) => Err(status),
        };
        out.replies.push(Reply { reply_to, result });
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
        // Only the leader that an attempt names can decide it. If that is this leader, an earlier one, or one of an
        // ancestor shard, `state` has each decision that can ever commit, apart from those of the running attempts.
        let is_past = match id.shard == out.shard {
            true => id.term <= self.term,
            false => lineage(out.shard).any(|shard| shard == id.shard),
        };
        // A recovery gives the cluster a new ID, and no leader from before it can decide anything.
        let precedes_recovery = id.cluster != AttemptId::short_cluster_id(map.cluster);
        if let Some(record) = state.commits.get(&id) {
            // The participant may have inherited its part in a split. A part that only reads is discarded.
            let own = record.writers.iter().find(|writer| lineage(from).any(|shard| shard == writer.shard));
            out.send(from, id, Body::Resolve { commit_index: own.map_or(0, |writer| writer.index) });
        } else if self.running.contains_key(&id) {
            out.send(from, id, Body::Pending);
        } else if is_past || precedes_recovery {
            // Presumed abort: a commit record stays until all writers have resolved their parts.
            out.send(from, id, Body::Resolve { commit_index: 0 });
        }
    }

    pub(super) fn tick(&mut self, now_ns: u64, map: &ClusterMap, out: &mut Output<R>) {
        self.tick_attempts(now_ns, map, out);
        if now_ns >= self.next_probe_ns {
            self.probe_silent_shards(now_ns, map, out);
        }
        self.tick_commits(now_ns, map, out);
    }

    /// Repeats the requests of the undecided attempts, and gives up those that cannot succeed in time.
    fn tick_attempts(&mut self, now_ns: u64, map: &ClusterMap, out: &mut Output<R>) {
        let mut ended = Vec::new();
        let backoff = self.backoff.factor_at(now_ns);
        let mut is_slow = false;
        for (&id, running) in self.running.iter_mut().filter(|(_, running)| running.is_undecided()) {
            let attempt = &mut running.attempt;
            // A wait for locks gets no more time, because the attempt blocks the keys that it has locked already.
            let factor = if attempt.awaits_locks() { 1 } else { backoff };
            let has_timed_out = now_ns >= running.timed_from_ns + factor * REQUEST.ns(self.commit_time);
            // A shard that has split never votes. The client's retry gets a plan with its children.
            let is_plan_outdated = attempt.epoch != map.epoch && attempt.shards().any(|shard| map.has_split(shard));
            let end = if has_timed_out {
                is_slow |= !attempt.awaits_locks();
                Some(End::Abandon(Status::Locked))
            } else if is_plan_outdated {
                Some(End::Abandon(Status::Busy))
            } else {
                attempt.tick(now_ns, backoff * SILENCE.ns(self.commit_time), &mut self.silent, out)
            };
            ended.extend(end.map(|end| (id, end)));
        }
        ended.into_iter().for_each(|(id, end)| self.end(now_ns, id, end, out));
        if is_slow {
            self.backoff.raise(now_ns);
        }
    }

    /// No attempt goes to a silent shard, so only a probe can show that it works again.
    fn probe_silent_shards(&mut self, now_ns: u64, map: &ClusterMap, out: &mut Output<R>) {
        self.next_probe_ns = now_ns + RESEND_NS;
        self.silent.retain(|&shard, needed_ns| now_ns < *needed_ns + PROBING_NS && !map.has_split(shard));
        let cluster = AttemptId::short_cluster_id(map.cluster);
        let id = AttemptId { number: PROBE_NUMBER, shard: out.shard, term: self.term, cluster };
        self.silent.keys().for_each(|&shard| out.send(shard, id, Body::Probe));
    }

    /// Forgets the commits that all writers have acknowledged, and repeats the others.
    fn tick_commits(&mut self, now_ns: u64, map: &ClusterMap, out: &mut Output<R>) {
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
            if running.is_undecided() {
                running.attempt.abort(out);
                out.reject(running.reply_to, Status::NotLeader);
            } else {
                // The next leader may still commit the decision, so the parts must keep their locks.
                out.reject(running.reply_to, Status::Unknown);
            }
        }
    }
}

impl Commit {
    fn send<R>(&mut self, now_ns: u64, id: AttemptId, out: &mut Output<R>) {
        self.resend_ns = now_ns + RESEND_NS;
        self.writers.iter().for_each(|it| out.send(it.shard, id, Body::Resolve { commit_index: it.index }));
    }
}
