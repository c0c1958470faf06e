//! The commands of a lock with a TTL and a fencing token. The client and the simulator both send these.
//!
//! A lock is a key whose value is a random owner ID. The *fencing token* is the version of the write that created the
//! key, so each holder has a higher token than all earlier ones (Burrows, "The Chubby lock service", §2.4).

use bytes::Bytes;
use ringkv_wire::command::{Action, Check, Command, Condition, Step, TtlChange};

/// The ceiling of the first delay between two polls, in milliseconds.
const POLL_MIN_MS: u64 = 4;
/// The number of times that the ceiling doubles, which takes it to 256 ms.
const POLL_DOUBLINGS_MAX: u32 = 6;

/// The commands for one attempt to acquire a lock, and for holding it if the attempt succeeds.
///
/// Each attempt needs a new recipe. An attempt of unknown outcome may be applied late. With a shared owner ID, it would
/// make a later attempt's lost lock appear held again, under a token that is outdated.
///
/// ```
/// use ringkv_session::lock::LockRecipe;
///
/// let recipe = LockRecipe::new("leader".into(), 10_000, 0x5eed);
/// assert_eq!(recipe.renew().conditions, [recipe.condition()]);
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LockRecipe {
    key: Bytes,
    owner: Bytes,
    ttl_ms: u64,
}

impl LockRecipe {
    /// Creates the recipe for the lock at `key`. `random` becomes the owner ID, and must be fresh random bits.
    pub fn new(key: Bytes, ttl_ms: u64, random: u128) -> LockRecipe {
        LockRecipe { key, owner: format!("{random:032x}").into(), ttl_ms }
    }

    /// Returns the lock's key.
    pub fn key(&self) -> &Bytes {
        &self.key
    }

    /// Returns the owner ID, which is the key's value while the lock is held: 32 hexadecimal digits.
    pub fn owner(&self) -> &Bytes {
        &self.owner
    }

    /// Returns the command that takes the lock. Its version is the fencing token. Its condition fails if the lock is
    /// held. If its outcome is unknown, the caller should send [`LockRecipe::release`].
    pub fn acquire(&self) -> Command {
        let absent = Condition { key: self.key.clone(), check: Check::Absent };
        self.command(absent, Action::Put(self.owner.clone()), TtlChange::Set(self.ttl_ms))
    }

    /// Returns the command that restarts the TTL. Its condition fails if the lock is lost. The token stays.
    pub fn renew(&self) -> Command {
        self.command(self.condition(), Action::Touch, TtlChange::Set(self.ttl_ms))
    }

    /// Returns the command that frees the lock. Its condition fails if the lock is lost.
    pub fn release(&self) -> Command {
        self.command(self.condition(), Action::Delete, TtlChange::Keep)
    }

    /// Returns the condition that holds exactly while this owner has the lock. It compares the value, because every
    /// renewal changes the version.
    pub fn condition(&self) -> Condition {
        Condition { key: self.key.clone(), check: Check::Value(self.owner.clone()) }
    }

    fn command(&self, condition: Condition, action: Action, ttl: TtlChange) -> Command {
        Command { conditions: vec![condition], steps: vec![Step { key: self.key.clone(), action, ttl }] }
    }
}

/// Returns the delay in milliseconds before a caller looks at a contended key again, after `failures` earlier delays.
///
/// The ceiling doubles from 4 ms to 256 ms. The delay is a random 25% to 100% of it, so that waiters spread out.
pub fn poll_delay_ms(failures: u32, random: u64) -> u64 {
    let max_ms = POLL_MIN_MS << failures.min(POLL_DOUBLINGS_MAX);
    max_ms - random % (max_ms - max_ms / 4 + 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn poll_delay_is_jittered_and_bounded() {
        for (failures, expected) in [(0, (1, 4)), (3, (8, 32)), (u32::MAX, (64, 256))] {
            let delays = || (0..1_000).map(|random| poll_delay_ms(failures, random));
            assert_eq!(delays().min().zip(delays().max()), Some(expected));
        }
    }
}
