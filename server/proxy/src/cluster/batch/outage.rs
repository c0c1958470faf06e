//! Gives a pipeline one deadline, although each of its calls has its own timeout.
//!
//! After a batch has timed out, the client's remaining commands on the shards of its failed keys get an error without a
//! call. So do all others in strict order, or if no command of the batch has succeeded.
//! A deadline by the clock would also fail a long pipeline on a healthy cluster, and the shards that are up.

use crate::cluster::databases::Database;
use crate::cluster::failure::Failure;
use bytes::Bytes;
use ringkv_wire::ids::ShardId;
use std::borrow::Cow;
use std::cell::RefCell;
use std::collections::HashSet;
use std::time::Duration;
use tokio::time::Instant;

/// The time after which a client that never pauses gets another try.
const RECORD_TIME: Duration = Duration::from_secs(5);

/// The timeouts of the commands that one client has sent without waiting for replies.
#[derive(Debug, Default)]
pub struct Outage(RefCell<Option<Box<State>>>);

#[derive(Debug)]
struct State {
    /// The failed shards, or `None` for all. A shard that has split since [`Database::map`] stands for its children.
    shards: Option<HashSet<ShardId>>,
    since: Instant,
}

impl Outage {
    /// The error of a command that the outage covers.
    pub const FAILURE: Failure = Failure::Text(Cow::Borrowed(
        "NOTAPPLIED the command was not sent, because an earlier one of the pipeline has failed; retry later",
    ));

    /// Records that the cluster has answered nothing.
    pub fn record_total(&self) {
        self.0.replace(Some(Box::new(State { shards: None, since: Instant::now() })));
    }

    /// Like [`Outage::record_total`], for the shards of `keys`.
    pub fn record_keys<'k>(&self, database: &Database, keys: impl Iterator<Item = &'k Bytes>) {
        let mut shards = self.0.take().and_then(|state| state.shards).unwrap_or_default();
        shards.extend(keys.filter_map(|key| shard_of(database, key)));
        self.0.replace(Some(Box::new(State { shards: Some(shards), since: Instant::now() })));
    }

    /// Returns whether something has timed out.
    pub fn is_recorded(&self) -> bool {
        let mut state = self.0.borrow_mut();
        state.is_some() && state.take_if(|state| state.since.elapsed() >= RECORD_TIME).is_none()
    }

    /// Returns whether no command may make a call.
    pub fn is_total(&self) -> bool {
        self.is_recorded() && self.0.borrow().as_ref().is_some_and(|state| state.shards.is_none())
    }

    /// Returns whether one of `keys` is in a shard that [`Outage::record_keys`] has named.
    pub fn covers<'k>(&self, database: &Database, mut keys: impl Iterator<Item = &'k Bytes>) -> bool {
        let state = self.0.borrow();
        let Some(shards) = state.as_ref().and_then(|state| state.shards.as_ref()) else { return false };
        keys.any(|key| shard_of(database, key).is_some_and(|shard| shards.contains(&shard)))
    }

    /// Forgets the record, because the client's next commands belong to a new pipeline.
    pub fn clear(&self) {
        self.0.take();
    }
}

fn shard_of(database: &Database, key: &[u8]) -> Option<ShardId> {
    Some(database.map.shard_of(database.id, key)?.id)
}
