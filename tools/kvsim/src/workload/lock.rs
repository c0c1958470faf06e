//! Contenders for one lock, which use the client's [`LockRecipe`]. Some holders stall until their TTL is over.
//!
//! Every command of a holder that succeeds is recorded with the holder's fencing token. In the order of the versions,
//! the tokens must never fall: once the next holder has the lock, no renewal, guarded write or release of an earlier
//! one may succeed. This check is independent of the model.
//!
//! Most contenders queue. None may get its turn while the same leader must still have an earlier one in its queue.

use super::mix::{Turn, step};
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
/// The longest wait for a turn in one attempt.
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

/// Runs one contender, or three that arrive together. Those of different turns rarely form a queue.
pub(super) async fn contend(turn: &Turn) {
    let contender = async |number: u64| {
        turn.sleep_ms(number * 15).await;
        hold(turn).await;
    };
    join_all((0..*turn.rng.pick(&[1, 3])).map(&contender)).await;
}

/// Tries to take the lock, renews it and writes under it a few times, and usually releases it.
async fn hold(turn: &Turn) {
    let rng = &turn.rng;
    let ttl_ms = *turn.rng.pick(&[50, 200, 400]);
    let Some((recipe, token)) = acquire(turn, ttl_ms).await else { return };
    for _ in 0..rng.between(1, 3) {
        let stalls = rng.ratio(1, 3);
        turn.sleep_ms(if stalls { ttl_ms + rng.below(1_000) } else { rng.below(ttl_ms / 2) }).await;
        let write = step(&RESOURCE, Action::Put(token.to_string().into()));
        let guarded = Command { conditions: vec![recipe.condition()], steps: vec![write] };
        match turn.atomic(if rng.ratio(1, 2) { recipe.renew() } else { guarded }).await {
            Ok(commit) => record(turn, commit.version, token),
            Err(Error::Aborted(_)) => return,
            Err(_) => {}
        }
    }
    if rng.ratio(3, 4)
        && let Ok(commit) = turn.atomic(recipe.release()).await
    {
        record(turn, commit.version, token);
    }
}

/// Returns the recipe and the fencing token, or `None` if the lock stays held or the cluster does not answer.
async fn acquire(turn: &Turn, ttl_ms: u64) -> Option<(LockRecipe, u64)> {
    let recipe = LockRecipe::new(LOCK, ttl_ms, u128::from(turn.rng.next_u64()) << 64 | u128::from(turn.rng.next_u64()));
    let queues = turn.rng.ratio(2, 3);
    let mut place = Place::default();
    for _ in 0..ACQUIRE_ATTEMPTS {
        match if queues { wait_for_turn(turn, &recipe, &mut place).await } else { Some(true) } {
            Some(true) => {}
            Some(false) => continue,
            None => break,
        }
        let highest = turn.caller.history.ledgers.tokens.borrow().values().next_back().copied();
        match turn.atomic(recipe.acquire()).await {
            Ok(commit) => {
                let token = commit.version;
                if highest >= Some(token) {
                    turn.report_violation(format!("Fencing: the token {token} follows the token {highest:?}"));
                }
                record(turn, token, token);
                return Some((recipe, token));
            }
            Err(Error::Aborted(_)) if queues => {}
            Err(Error::Aborted(_)) => return None,
            Err(_) => break,
        }
    }
    turn.caller.history.ledgers.waiters.borrow_mut().remove(recipe.owner());
    drop(turn.atomic(recipe.release()).await);
    None
}

/// Sends one query, and checks its reply against the other waiters. Returns `None` if it has no answer.
async fn wait_for_turn(turn: &Turn, recipe: &LockRecipe, place: &mut Place) -> Option<bool> {
    let checker = turn.checker();
    let exec = turn.caller.client.host().exec();
    let query = place.query(&checker.newest_map(), KEYSPACE, recipe, WAIT_MS).expect("the lock is valid");
    let shard = query.shard;
    let sent_ns = exec.now_ns();
    let Completion::Query(Ok(reply)) = turn.submit(turn.new_call(SessionCommand::Query(query))).await else {
        return None;
    };
    let is_turn = place.on_reply(shard, reply.payload).expect("the store must send a valid reply")?;
    let leader = (shard, checker.model().shard(shard).term(reply.header.index)?);
    let now_ns = exec.now_ns();
    let mut waiters = turn.caller.history.ledgers.waiters.borrow_mut();
    // The leader's clock may run 9% fast.
    waiters.retain(|owner, other| owner != recipe.owner() && now_ns < other.sent_ns + GRACE_NS / 10 * 9);
    let is_ahead = |other: &&Waiter| other.leader == leader && other.answered_ns < sent_ns && other.place < *place;
    if !is_turn {
        waiters.insert(recipe.owner().clone(), Waiter { place: *place, leader, sent_ns, answered_ns: now_ns });
    } else if let Some(other) = waiters.values().find(is_ahead).filter(|_| !checker.has_wrong_clocks()) {
        turn.report_violation(format!("Lock order: {place:?} of {shard} has its turn before {:?}", other.place));
    }
    Some(is_turn)
}

fn record(turn: &Turn, version: u64, token: u64) {
    let mut tokens = turn.caller.history.ledgers.tokens.borrow_mut();
    let before = tokens.range(..version).next_back().filter(|(_, other)| **other > token);
    let after = tokens.range(version..).next().filter(|(_, other)| **other < token);
    if let Some((other_version, other)) = before.or(after) {
        turn.report_violation(format!(
            "Fencing: two holders interleave: token {token} acted at version {version}, and token {other} at \
             {other_version}"
        ));
    }
    tokens.insert(version, token);
}
