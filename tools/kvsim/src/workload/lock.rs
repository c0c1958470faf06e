//! Contenders for one lock, which use the client's [`LockRecipe`]. Some holders stall until their TTL is over.
//!
//! Every command of a holder that succeeds is recorded with the holder's fencing token. In the order of the versions,
//! the tokens must never fall: once the next holder has the lock, no renewal, guarded write or release of an earlier
//! one may succeed. This check is independent of the model.
//!
//! Most contenders queue. None may be the first while the same leader must still have an earlier one in its queue.

use super::mix::{Job, step};
use crate::world::cluster::KEYSPACE;
use bytes::Bytes;
use futures_util::future::join_all;
use ringkv_core::lock_queue::GRACE_NS;
use ringkv_session::lock::{LockRecipe, Place};
use ringkv_session::{Command as SessionCommand, Completion, Error, ShardId};
use ringkv_wire::command::{Action, Command};
use std::collections::BTreeMap;

const LOCK: Bytes = Bytes::from_static(b"{lock}");
/// The key that the lock guards.
const RESOURCE: Bytes = Bytes::from_static(b"{lock}resource");
/// The number of attempts after which a contender gives up.
const ACQUIRE_ATTEMPTS: u32 = 3;
/// The longest wait in the queue in one attempt.
const WAIT_MS: u64 = 200;

/// The holder's token for each version at which a command of a holder has succeeded.
pub(super) type Tokens = BTreeMap<u64, u64>;

/// The contenders that were told to wait and have not given up, by owner ID.
pub(super) type Waiters = BTreeMap<Bytes, Waiter>;

/// The last answered query of a contender.
pub(super) struct Waiter {
    place: Place,
    /// The shard and the term of the leader that has answered.
    leader: (ShardId, u64),
    sent_ns: u64,
    answered_ns: u64,
}

/// Runs one contender, or three that arrive together. Those of different jobs rarely form a queue.
pub(super) async fn contend(job: &Job) {
    let contender = async |number: u64| {
        job.sleep_ms(number * 15).await;
        hold(job).await;
    };
    join_all((0..*job.rng.pick(&[1, 3])).map(&contender)).await;
}

/// Tries to take the lock, renews it and writes under it a few times, and usually releases it.
async fn hold(job: &Job) {
    let rng = &job.rng;
    let ttl_ms = *job.rng.pick(&[50, 200, 400]);
    let Some((recipe, token)) = acquire(job, ttl_ms).await else { return };
    for _ in 0..rng.between(1, 3) {
        let stalls = rng.ratio(1, 3);
        job.sleep_ms(if stalls { ttl_ms + rng.below(1_000) } else { rng.below(ttl_ms / 2) }).await;
        let write = step(&RESOURCE, Action::Put(token.to_string().into()));
        let guarded = Command { conditions: vec![recipe.condition()], steps: vec![write] };
        match job.atomic(if rng.ratio(1, 2) { recipe.renew() } else { guarded }).await {
            Ok(commit) => record(job, commit.version, token),
            Err(Error::Aborted(_)) => return,
            Err(_) => {}
        }
    }
    if rng.ratio(3, 4)
        && let Ok(commit) = job.atomic(recipe.release()).await
    {
        record(job, commit.version, token);
    }
}

/// Returns the recipe and the fencing token, or `None` if the lock stays held or the cluster does not answer.
async fn acquire(job: &Job, ttl_ms: u64) -> Option<(LockRecipe, u64)> {
    let recipe = LockRecipe::new(LOCK, ttl_ms, u128::from(job.rng.next_u64()) << 64 | u128::from(job.rng.next_u64()));
    let queues = job.rng.ratio(2, 3);
    let mut place = Place::default();
    for _ in 0..ACQUIRE_ATTEMPTS {
        match if queues { wait_in_queue(job, &recipe, &mut place).await } else { Some(true) } {
            Some(true) => {}
            Some(false) => continue,
            None => break,
        }
        let highest = job.caller.history.ledgers.tokens.borrow().values().next_back().copied();
        match job.atomic(recipe.acquire()).await {
            Ok(commit) => {
                let token = commit.version;
                if highest >= Some(token) {
                    job.report_violation(format!("Fencing: the token {token} follows the token {highest:?}"));
                }
                record(job, token, token);
                return Some((recipe, token));
            }
            Err(Error::Aborted(_)) if queues => {}
            Err(Error::Aborted(_)) => return None,
            Err(_) => break,
        }
    }
    job.caller.history.ledgers.waiters.borrow_mut().remove(recipe.owner());
    drop(job.atomic(recipe.release()).await);
    None
}

/// Sends one query, and checks its reply against the other waiters. Returns `None` if it has no answer.
async fn wait_in_queue(job: &Job, recipe: &LockRecipe, place: &mut Place) -> Option<bool> {
    let checker = job.checker();
    let exec = job.caller.client.host().exec();
    let query = place.query(&checker.newest_map(), KEYSPACE, recipe, WAIT_MS).expect("the lock is valid");
    let shard = query.shard;
    let sent_ns = exec.now_ns();
    let Completion::Query(Ok(reply)) = job.submit(job.new_call(SessionCommand::Query(query))).await else {
        return None;
    };
    let is_first = place.on_reply(shard, reply.payload).expect("the store must send a valid reply")?;
    let leader = (shard, checker.model().shard(shard).term(reply.header.index)?);
    let now_ns = exec.now_ns();
    let mut waiters = job.caller.history.ledgers.waiters.borrow_mut();
    // The leader's clock may run 9% fast.
    waiters.retain(|owner, other| owner != recipe.owner() && now_ns < other.sent_ns + GRACE_NS / 10 * 9);
    let is_ahead = |other: &&Waiter| other.leader == leader && other.answered_ns < sent_ns && other.place < *place;
    if !is_first {
        waiters.insert(recipe.owner().clone(), Waiter { place: *place, leader, sent_ns, answered_ns: now_ns });
    } else if let Some(other) = waiters.values().find(is_ahead).filter(|_| !checker.has_wrong_clocks()) {
        job.report_violation(format!("Lock order: {place:?} of {shard} is served before {:?}", other.place));
    }
    Some(is_first)
}

fn record(job: &Job, version: u64, token: u64) {
    let mut tokens = job.caller.history.ledgers.tokens.borrow_mut();
    let before = tokens.range(..version).next_back().filter(|(_, other)| **other > token);
    let after = tokens.range(version..).next().filter(|(_, other)| **other < token);
    if let Some((other_version, other)) = before.or(after) {
        job.report_violation(format!(
            "Fencing: two holders interleave: token {token} acted at version {version}, and token {other} at \
             {other_version}"
        ));
    }
    tokens.insert(version, token);
}
