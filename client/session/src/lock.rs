//! The commands of a lock with a TTL and a fencing token. The client and the simulator both send these.
//!
//! A lock is a key whose value is a random owner ID. The *fencing token* is the version of the write that created the
//! key, so each holder has a higher token than all earlier ones (Burrows, "The Chubby lock service", §2.4).
//! A waiter first asks the shard's leader to queue it, with a [`Place`].

use crate::scan::malformed_reply;
use crate::scope::RingScope;
use crate::{Error, KeyRange, KeyspaceId, ShardId};
use bytes::Bytes;
use ringkv_wire::command::{Action, Check, Command, Condition, Step, TtlChange};
use ringkv_wire::msg::lock::{LockRequest, QueueReply};
use ringkv_wire::msg::query::{Query, QueryKind};
use ringkv_wire::ring::topology::ClusterMap;

/// The commands for one attempt to acquire a lock, and for holding it if the attempt succeeds.
///
/// The attempt after one of unknown outcome needs a new recipe. The first may be applied late, and with a shared owner
/// ID it would make the later attempt's lost lock appear held again, under a token that is outdated.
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

    /// Returns the command that frees the lock, or leaves its queue. Its condition fails unless the lock is held.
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

/// A waiter's place in the queue of a lock. It outlasts a change of the leader, a split, and a change of the recipe.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Place(u64);

impl Place {
    /// Returns a query that waits until `recipe` is first, for at most `wait_ms` and 2 s. The first query does not
    /// wait, so that the waiter knows its place before a leader fails.
    ///
    /// # Errors
    /// Fails if the key or the TTL is invalid, or if `map` has no such strong keyspace.
    pub fn query(
        self,
        map: &ClusterMap,
        keyspace: KeyspaceId,
        recipe: &LockRecipe,
        wait_ms: u64,
    ) -> Result<Query, Error> {
        recipe.acquire().validate()?;
        let shard = RingScope::new(map, keyspace, &KeyRange::key(&recipe.key))?.shards(map).pop().unwrap_or_default();
        let wait_ms = if self.0 == 0 { 0 } else { wait_ms.min(QueryKind::Lock.wait_ms()) as u16 };
        let owner = recipe.owner[..].try_into().unwrap_or_default();
        let payload = LockRequest { place: self.0, wait_ms, owner, key: recipe.key.clone() }.encode().into();
        Ok(Query { shard, keyspace, kind: QueryKind::Lock, payload })
    }

    /// Takes the reply to a query, and returns whether the waiter must send [`LockRecipe::acquire`] now. Returns `None`
    /// if the shard has split. Until it has the lock, the waiter sends the next query at once.
    ///
    /// # Errors
    /// Fails if the reply is malformed.
    pub fn on_reply(&mut self, shard: ShardId, payload: Bytes) -> Result<Option<bool>, Error> {
        if payload.is_empty() {
            return Ok(None);
        }
        let QueueReply { place, may_proceed } = QueueReply::decode(payload).map_err(|_| malformed_reply(shard))?;
        self.0 = place;
        Ok(Some(may_proceed))
    }
}
