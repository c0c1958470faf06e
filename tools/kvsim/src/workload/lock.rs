//! Contenders for one lock, which use the client's [`LockRecipe`]. Some holders stall until their TTL is over.
//!
//! Every command of a holder that succeeds is recorded with the holder's fencing token. In the order of the versions,
//! the tokens must never fall: once the next holder has the lock, no renewal, guarded write or release of an earlier
//! one may succeed. This check is independent of the model.

use super::mix::{Turn, step};
use bytes::Bytes;
use ringkv_session::lock::{LockRecipe, poll_delay_ms};
use ringkv_session::{Error, Outcome};
use ringkv_wire::command::{Action, Command};
use std::collections::BTreeMap;

const LOCK: Bytes = Bytes::from_static(b"{lock}");
/// The key that the lock guards.
const RESOURCE: Bytes = Bytes::from_static(b"{lock}resource");
/// The number of attempts after which a contender gives up.
const ACQUIRE_ATTEMPTS: u32 = 2;

/// The holder's token for each version at which a command of a holder has succeeded.
pub(super) type Tokens = BTreeMap<u64, u64>;

/// Tries to take the lock, renews it and writes under it a few times, and usually releases it.
pub(super) async fn hold(turn: &Turn) {
    let (rng, ttl_ms) = (&turn.rng, *turn.rng.pick(&[50, 200, 400]));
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
    for failures in 0..ACQUIRE_ATTEMPTS {
        let owner = u128::from(turn.rng.next_u64()) << 64 | u128::from(turn.rng.next_u64());
        let recipe = LockRecipe::new(LOCK, ttl_ms, owner);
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
            Err(Error::Aborted(_)) => turn.sleep_ms(poll_delay_ms(failures + 4, turn.rng.next_u64())).await,
            Err(error) => {
                if error.outcome() != Outcome::NotApplied {
                    drop(turn.atomic(recipe.release()).await);
                }
                return None;
            }
        }
    }
    None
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
