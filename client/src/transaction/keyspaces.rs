//! The further keyspaces of a transaction.
//!
//! The client of such a keyspace may be lazy, have a newer map, or belong to another cluster. A write can neither wait
//! nor fail, so it is then deferred, with all later writes. The next read or the end of the run checks the client.

use super::{KEYS_MAX, Transaction};
use crate::driver::lock;
use crate::request::{Mode, Options};
use crate::{Client, Error, Result};
use ringkv_session::{Condition, KeyspaceId, Step};
use std::collections::VecDeque;
use std::sync::{Arc, Mutex};

/// A part of the commit.
pub(super) enum Item {
    Write(Step),
    Require(Condition),
}

pub(super) type Deferred<M> = Arc<Mutex<VecDeque<(Client<M>, Item)>>>;

impl<M: Mode> Transaction<M> {
    /// Returns the client that names the keyspace of this handle.
    pub(super) fn target(&self) -> &Client<M> {
        self.other.as_ref().unwrap_or(&self.client)
    }

    /// Adds `item` to the run, in the keyspace of `target`.
    pub(super) fn record(&self, target: &Client<M>, item: Item) {
        let mut deferred = lock(&self.deferred);
        match self.client.accepted_id(target) {
            Some(keyspace) if deferred.is_empty() => self.apply(keyspace, item),
            _ if deferred.len() <= KEYS_MAX => deferred.push_back((target.clone(), item)),
            // `apply_deferred` fails from now on.
            _ => {}
        }
    }

    fn apply(&self, keyspace: KeyspaceId, item: Item) {
        let _has_ended = self.with_run(|run| {
            match item {
                Item::Write(step) => run.write(keyspace, step),
                Item::Require(condition) => run.require(keyspace, condition),
            }
            Ok(())
        });
    }

    /// Applies the deferred items in order. Returns the client of the first one that must still wait.
    fn apply_deferred(&self) -> Result<Option<Client<M>>> {
        let mut deferred = lock(&self.deferred);
        if deferred.len() > KEYS_MAX {
            return Err(Error::invalid("a transaction has at most 20,000 writes; split it"));
        }
        while let Some(keyspace) = deferred.front().and_then(|(target, _)| self.client.accepted_id(target)) {
            deferred.pop_front().into_iter().for_each(|(_, item)| self.apply(keyspace, item));
        }
        Ok(deferred.front().map(|(target, _)| target.clone()))
    }

    /// Applies all deferred items, and returns the transaction's client in the keyspace of this handle.
    pub(super) async fn look_up_keyspaces(&self, mut options: Options) -> Result<Client<M>> {
        loop {
            let unchecked = match (self.apply_deferred()?, self.client.accepted_id(self.target())) {
                (None, Some(keyspace)) => return Ok(Client { keyspace, ..self.client.clone() }),
                (waiting, _) => waiting.as_ref().unwrap_or(self.target()).as_async()?,
            };
            self.client.accept(&unchecked, &mut options).await?;
        }
    }
}
