//! Repeats an optimistic attempt. After a conflict, the leaders of its keys give it a turn, for which other writers
//! wait. Turns only save attempts: the conditions of a commit keep it correct.

use crate::cluster::databases::Database;
use crate::cluster::failure::Failure;
use bytes::Bytes;
use ringkv::internal::TurnGuard;
use ringkv_session::transaction::Footprint;
use ringkv_wire::command::Command;
use ringkv_wire::ids::KeyspaceId;
use std::time::Duration;
use tokio::time::Instant;

/// Maximum delay before an attempt that has got no turn.
const BACKOFF_MAX: Duration = Duration::from_millis(32);

/// The attempts to read or change some keys at one instant. Dropping it ends the turn.
pub struct Attempts<'a> {
    keyspace: KeyspaceId,
    turn: TurnGuard<'a>,
    /// Whether an attempt has tried to write.
    writes: bool,
    timeout: Duration,
    deadline: Option<Instant>,
}

impl<'a> Attempts<'a> {
    /// Prepares attempts that may go on for `timeout`. It starts at the first conflict, because the first attempt may
    /// wait for a slow client.
    pub fn new(database: &'a Database, timeout: Duration) -> Attempts<'a> {
        Attempts {
            keyspace: database.id,
            turn: TurnGuard::new(&database.client),
            writes: false,
            timeout,
            deadline: None,
        }
    }

    /// Returns the commit `command`, changed so that it does not wait for its own turn.
    pub fn mark(&mut self, mut command: Command) -> Command {
        self.writes |= command.may_write();
        self.turn.mark_command(&mut command);
        command
    }

    /// Waits until the next attempt is due, after one on `keys` has met a conflict.
    ///
    /// # Errors
    /// If the timeout has passed.
    pub async fn conflict(&mut self, keys: &[Bytes]) -> Result<(), Failure> {
        let now = Instant::now();
        let left = self.deadline.get_or_insert(now + self.timeout).saturating_duration_since(now);
        if left.is_zero() {
            return Err(Failure::CONTENDED);
        }
        let footprint = Footprint::of_keys(self.keyspace, keys.iter().cloned(), self.writes);
        if !Box::pin(self.turn.take(footprint, left)).await {
            tokio::time::sleep(BACKOFF_MAX.mul_f64(rand::random())).await;
        }
        Ok(())
    }
}
