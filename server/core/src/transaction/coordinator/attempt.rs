//! One transaction at its coordinator, from the first `Prepare` until the decision.
//!
//! The first attempt prepares all shards in parallel, and waits for no lock. After a conflict, the next attempt
//! locks them one by one in ring order, and waits. Waits thus never form a cycle. It goes on to the next shard as soon
//! as one has granted its locks, so the `Prepare` records of all shards still commit side by side.

use super::plan::Plan;
use crate::commit_time::CommitTime;
use crate::transaction::{Output, RESEND_NS};
use ringkv_wire::command::Abort;
use ringkv_wire::ids::ShardId;
use ringkv_wire::msg::client::WriteResult;
use ringkv_wire::status::Status;
use ringkv_wire::transaction::log::{AttemptId, Writer};
use ringkv_wire::transaction::peer::{Body, PartResult, Vote};
use ringkv_wire::value::NEVER_MS;
use smallvec::SmallVec;
use std::collections::BTreeMap;

/// Above this number of shards, only those that have had a conflict are locked one by one. Otherwise the first locks
/// would be held for too many round trips.
const ORDERED_SHARDS_MAX: u64 = 32;
/// On a slow cluster, that number falls as far as this, so that the round trips fit into [`ORDERED_NS_MAX`].
const ORDERED_SHARDS_MIN: u64 = 8;
const ORDERED_NS_MAX: u64 = 400_000_000;
/// The time that a byte may take on the way to a participant and to its followers, as at 20 Mbit/s.
pub(super) const BYTE_NS: u64 = 400;

/// The request whose reply a participant owes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Asked {
    Prepare,
    CheckExpiry,
}

/// The progress of one share.
#[derive(Debug, Default)]
struct Progress {
    asked: Option<Asked>,
    heard_ns: u64,
    resend_ns: u64,
    /// Whether the shard may hold or await locks for this attempt.
    is_prepared: bool,
    /// Whether the shard has granted the locks, and still owes its vote.
    is_granted: bool,
    result: Option<PartResult>,
    is_expiry_checked: bool,
    /// Whether the part waits for its locks. It outlasts the attempt.
    waits: bool,
}

impl Progress {
    /// Returns whether the next round must wait for a reply of this shard. A grant is enough for it to begin.
    fn blocks_next_round(&self) -> bool {
        self.asked.is_some() && !self.is_granted
    }

    /// Returns whether the part has read a key with a TTL, and the shard has not confirmed that the key still exists.
    fn has_unchecked_expiry(&self) -> bool {
        !self.is_expiry_checked && self.result.as_ref().is_some_and(|result| result.expiry_ms != NEVER_MS)
    }
}

/// The reason for which an attempt cannot go on as it is.
#[derive(Debug)]
pub(super) enum End {
    /// The attempt must be repeated under a new ID.
    Restart,
    /// The client must retry, or give up with this status.
    Abandon(Status),
    /// The outcome is known, and must be recorded.
    Decide(WriteResult),
}

#[derive(Debug)]
pub(super) struct Attempt {
    pub id: AttemptId,
    /// The epoch of the map that the plan follows.
    pub epoch: u64,
    plan: Plan,
    progress: Vec<Progress>,
    has_conflict: bool,
    /// Whether all shards are locked one by one after a conflict.
    is_small: bool,
}

impl Attempt {
    /// With `expects_conflict`, there is no parallel attempt, which would log its other parts in vain.
    pub fn new(id: AttemptId, epoch: u64, plan: Plan, expects_conflict: bool, commit_time: CommitTime) -> Attempt {
        let ordered_max = commit_time.count_within(ORDERED_NS_MAX).clamp(ORDERED_SHARDS_MIN, ORDERED_SHARDS_MAX);
        let is_small = plan.shares.len() as u64 <= ordered_max;
        let waits = expects_conflict && is_small;
        let progress = plan.shares.iter().map(|_| Progress { waits, ..Progress::default() }).collect();
        Attempt { id, epoch, plan, progress, has_conflict: false, is_small }
    }

    pub fn shards(&self) -> impl ExactSizeIterator<Item = ShardId> {
        self.plan.shares.iter().map(|share| share.shard)
    }

    /// Sends the first messages.
    pub fn start<R>(&mut self, now_ns: u64, out: &mut Output<R>) {
        let end = self.advance(now_ns, out);
        debug_assert!(end.is_none(), "an attempt needs at least one vote");
    }

    /// Aborts this attempt, and starts the one with `id`.
    pub fn restart<R>(&mut self, now_ns: u64, id: AttemptId, out: &mut Output<R>) {
        assert!(id.number > self.id.number, "a new attempt needs a new ID, or it would count the old votes");
        self.abort(out);
        self.progress.iter_mut().for_each(|it| *it = Progress { waits: it.waits, ..Progress::default() });
        self.id = id;
        self.has_conflict = false;
        self.start(now_ns, out);
    }

    /// Tells each prepared shard to discard its part.
    pub fn abort<R>(&mut self, out: &mut Output<R>) {
        self.resolve(&[], out);
    }

    /// Tells each prepared shard that is not among the `writers` to discard its part.
    pub fn resolve<R>(&mut self, writers: &[Writer], out: &mut Output<R>) {
        let mut writers = SmallVec::<ShardId, 4>::from_iter(writers.iter().map(|writer| writer.shard));
        writers.sort_unstable();
        for (share, progress) in self.plan.shares.iter().zip(&mut self.progress) {
            let was_prepared = std::mem::take(&mut progress.is_prepared);
            if was_prepared && writers.binary_search(&share.shard).is_err() {
                out.send(share.shard, self.id, Body::Resolve { commit_index: 0 });
            }
        }
    }

    /// Returns the shards whose parts may write. All shards must have voted.
    pub fn writers(&self) -> Vec<Writer> {
        debug_assert!(self.progress.iter().all(|it| it.is_prepared), "an attempt must not commit after an abort");
        let writing = self.plan.shares.iter().zip(&self.progress).filter(|(share, _)| share.part.may_write());
        writing
            .filter_map(|(share, it)| Some(Writer { shard: share.shard, index: it.result.as_ref()?.index }))
            .collect()
    }

    fn ask<R>(&mut self, now_ns: u64, at: usize, asked: Asked, out: &mut Output<R>) {
        let progress = &mut self.progress[at];
        debug_assert!(progress.asked.is_none(), "a shard owes at most one reply");
        debug_assert_eq!(progress.result.is_some(), asked == Asked::CheckExpiry, "only an expiry check follows a vote");
        progress.asked = Some(asked);
        progress.heard_ns = now_ns;
        progress.is_prepared |= asked == Asked::Prepare;
        self.send(now_ns, at, out);
    }

    fn send<R>(&mut self, now_ns: u64, at: usize, out: &mut Output<R>) {
        let share = &self.plan.shares[at];
        let progress = &mut self.progress[at];
        let body = match (progress.asked, &progress.result) {
            (Some(Asked::Prepare), _) => {
                // A new leader may lack a granted part. A wait there could form a cycle with the later shards.
                let waits = progress.waits && !progress.is_granted;
                Body::Prepare { epoch: self.epoch, waits, part: share.part.clone() }
            }
            (Some(Asked::CheckExpiry), Some(result)) => Body::CheckExpiry { expiry_ms: result.expiry_ms },
            _ => return,
        };
        progress.resend_ns = now_ns + RESEND_NS + share.part.bytes() as u64 * BYTE_NS;
        out.send(share.shard, self.id, body);
    }

    /// Handles a message of the participant `from`.
    pub fn on_reply<R>(&mut self, now_ns: u64, from: ShardId, body: Body, out: &mut Output<R>) -> Option<End> {
        let at = self.shards().position(|shard| shard == from)?;
        let progress = &mut self.progress[at];
        // A redirect does not show that the shard has a leader, so the silence goes on.
        if let Body::Redirect { .. } = body {
            progress.resend_ns = now_ns;
            return None;
        }
        progress.heard_ns = now_ns;
        match (progress.asked?, body) {
            (Asked::Prepare, Body::Granted) => {
                progress.is_granted = true;
                return self.advance(now_ns, out);
            }
            (Asked::Prepare, Body::Vote(Vote::Evaluated(result))) => {
                // A condition that fails under its lock fails the transaction at that instant, whatever the others say.
                if let Some(abort) = self.plan.shares[at].failed_condition(&result) {
                    return Some(aborted(abort));
                }
                progress.result = Some(result);
            }
            (Asked::Prepare, Body::Vote(Vote::Conflict)) if self.is_small => {
                self.progress.iter_mut().for_each(|it| it.waits = true);
                return Some(End::Restart);
            }
            // The other votes show further shards for which the next attempt should wait.
            (Asked::Prepare, Body::Vote(Vote::Conflict)) => {
                progress.waits = true;
                self.has_conflict = true;
            }
            (Asked::Prepare, Body::Vote(Vote::Refused(status))) => return Some(End::Abandon(status)),
            (Asked::CheckExpiry, Body::ExpiryChecked { has_expired: true }) => return Some(End::Restart),
            (Asked::CheckExpiry, Body::ExpiryChecked { has_expired: false }) => progress.is_expiry_checked = true,
            // `Pending`, or the late reply to an earlier request, shows only that the shard works.
            _ => return None,
        }
        progress.asked = None;
        progress.is_granted = false;
        self.advance(now_ns, out)
    }

    /// Begins the next round of requests, once the previous one is answered or has its locks.
    fn advance<R>(&mut self, now_ns: u64, out: &mut Output<R>) -> Option<End> {
        if self.progress.iter().any(Progress::blocks_next_round) {
            return None;
        }
        if self.has_conflict {
            return Some(End::Restart);
        }
        // The parts that may wait go first, one at a time.
        if let Some(at) = self.progress.iter().position(|it| it.waits && !it.is_prepared) {
            debug_assert!(
                self.progress[at..].iter().all(|it| !it.is_prepared),
                "a part must not wait while a later shard holds locks, or waits could form a cycle"
            );
            self.ask(now_ns, at, Asked::Prepare, out);
            return None;
        }
        // The other parts cannot deadlock, so they go in parallel.
        if self.ask_all(now_ns, Asked::Prepare, |it| !it.is_prepared, out) {
            return None;
        }
        let awaits_vote = self.progress.iter().any(|it| it.is_granted);
        if awaits_vote {
            return None;
        }
        debug_assert!(self.progress.iter().all(|it| it.result.is_some()), "a commit needs the vote of each shard");
        // No lock stops an expiry, so the keys that were read must outlast the last vote. A lone part without ranges
        // has read all its keys in one entry, and takes effect there.
        let is_instant = matches!(&self.plan.shares[..], [only] if only.part.ranges.is_empty());
        if !is_instant && self.ask_all(now_ns, Asked::CheckExpiry, Progress::has_unchecked_expiry, out) {
            return None;
        }
        Some(match self.plan.join(self.progress.iter().filter_map(|it| it.result.as_ref())) {
            Some(Ok(output)) => End::Decide(WriteResult { status: Status::Ok, version: 0, output }),
            Some(Err(abort)) => aborted(abort),
            None => End::Abandon(Status::Malformed),
        })
    }

    /// Asks each share for which `is_due` is true. Returns whether there is one.
    fn ask_all<R>(
        &mut self,
        now_ns: u64,
        asked: Asked,
        is_due: impl Fn(&Progress) -> bool,
        out: &mut Output<R>,
    ) -> bool {
        let mut has_asked = false;
        for at in 0..self.progress.len() {
            if is_due(&self.progress[at]) {
                self.ask(now_ns, at, asked, out);
                has_asked = true;
            }
        }
        has_asked
    }

    /// Returns whether a part waits for the locks of other transactions, and not only for its own commit.
    pub fn awaits_locks(&self) -> bool {
        self.progress.iter().any(|it| it.waits && it.asked == Some(Asked::Prepare) && !it.is_granted)
    }

    /// Repeats the unanswered requests, and adds the shards that do not answer within `silence_ns` to `silent`.
    pub fn tick<R>(
        &mut self,
        now_ns: u64,
        silence_ns: u64,
        silent: &mut BTreeMap<ShardId, u64>,
        out: &mut Output<R>,
    ) -> Option<End> {
        let mut end = None;
        for at in 0..self.progress.len() {
            let share = &self.plan.shares[at];
            let progress = &self.progress[at];
            // The silence that another attempt has found ends this one too. Otherwise each attempt in the queue of a
            // healthy key would lock it for a whole timeout.
            if progress.result.is_none() && silent.contains_key(&share.shard) {
                end = Some(End::Abandon(Status::ParticipantDown));
            }
            if progress.asked.is_none() || now_ns < progress.resend_ns {
                continue;
            }
            // A shard cannot answer while a large part is still on its way.
            let transfer_ns = 2 * share.part.bytes() as u64 * BYTE_NS;
            if now_ns < progress.heard_ns + silence_ns + transfer_ns {
                self.send(now_ns, at, out);
            } else {
                silent.insert(share.shard, now_ns);
                end = Some(End::Abandon(Status::ParticipantDown));
            }
        }
        end
    }
}

fn aborted(abort: Abort) -> End {
    End::Decide(WriteResult { status: Status::Aborted, version: 0, output: abort.encode() })
}
