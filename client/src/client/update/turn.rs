//! The turns that the updates of different clients take at the leader, once one of them has had a conflict.
//!
//! A turn only avoids conflicts. The condition of the write keeps an update correct without one.

use crate::client::attempts::Attempts;
use crate::client::results;
use crate::internal::ClientExt;
use crate::request::{Mode, Options};
use crate::{Bytes, Client, Result};
use ringkv_session::lock::{LockRecipe, Place};
use ringkv_session::{Command, Error as Detail};
use ringkv_wire::msg::lock::TurnKind;
use ringkv_wire::value::ttl_to_ms;
use std::time::Duration;

/// The least time for the reply to a query, after its wait in the queue.
const REPLY_TIMEOUT: Duration = Duration::from_millis(500);
/// The longest wait of one query. A waiter then notices a leader that has stopped.
const WAIT_MAX: Duration = Duration::from_secs(1);

/// One update's place in the queue of its key. Dropping it leaves the queue.
pub(super) struct UpdateTurn<M: Mode> {
    client: Client<M>,
    waiter: LockRecipe,
    place: Place,
    /// Whether the leader may have the waiter.
    pub is_queued: bool,
    reply_timeout: Duration,
}

impl<M: Mode> UpdateTurn<M> {
    pub fn new(client: &Client<M>, key: Bytes) -> UpdateTurn<M> {
        UpdateTurn::of(client, LockRecipe::new(key, 0, ringkv_net::unique_id().into()))
    }

    fn of(client: &Client<M>, waiter: LockRecipe) -> UpdateTurn<M> {
        UpdateTurn {
            client: client.clone(),
            waiter,
            place: Place::default(),
            is_queued: false,
            reply_timeout: REPLY_TIMEOUT,
        }
    }

    /// Gives the queries the time of a few reads that take `read_time`. A timeout would bypass the queue.
    pub fn allow_for(&mut self, read_time: Duration) {
        self.reply_timeout = REPLY_TIMEOUT.max(3 * read_time);
    }

    /// Returns whether the leader says that other updates come first. A failed query must not fail the update.
    async fn must_wait(&mut self, kind: TurnKind, wait: Duration) -> bool {
        let options =
            Options { level: Some(crate::ReadLevel::Linearizable), ..Options::within(wait + self.reply_timeout) };
        let is_turn: Result<Option<bool>> = async {
            let map = self.client.map().run(options).await?;
            let query = self.place.query_of(kind, &map, self.client.keyspace, &self.waiter, ttl_to_ms(wait))?;
            let reply = results::query(self.client.submit(Command::Query(query), options).await?)?;
            Ok(self.place.on_reply(reply.header.shard, reply.payload)?)
        }
        .await;
        matches!(is_turn, Ok(Some(false)))
    }

    /// Joins the queue or keeps its place, and waits until the update is the first.
    pub async fn wait(&mut self, attempts: &Attempts) -> Result<()> {
        self.is_queued = true;
        while self.must_wait(TurnKind::Update, attempts.limit.left().min(WAIT_MAX)).await {
            if attempts.limit.left().is_zero() {
                return Err(Detail::Contended.into());
            }
        }
        Ok(())
    }

    /// Leaves the queue if the update is in it, and returns whether other updates are.
    pub async fn end(&mut self) -> bool {
        let has_waiters = self.must_wait(TurnKind::EndUpdate, Duration::ZERO).await;
        self.is_queued = false;
        has_waiters
    }
}

impl<M: Mode> Drop for UpdateTurn<M> {
    fn drop(&mut self) {
        if self.is_queued {
            // If this fails, the leader removes the waiter after 2 s.
            let mut turn = UpdateTurn::of(&self.client, self.waiter.clone());
            self.client.mode.clean_up(Box::pin(async move { _ = turn.end().await }));
        }
    }
}
