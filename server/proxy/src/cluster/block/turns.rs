//! Keeps the proxy's own clients from starving each other's optimistic attempts.
//!
//! An attempt that has met a conflict takes a *turn* on its keys. While a key has a queue for turns, all writers of
//! that key join it. Turns only save attempts: the conditions of a commit keep it correct, so every wait may end early.

use crate::cluster::failure::Failure;
use crate::lock;
use bytes::Bytes;
use ringkv_wire::ids::KeyspaceId;
use std::collections::HashMap;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::OwnedMutexGuard;
use tokio::time::{Instant, timeout_at};

/// The longest time for which an attempt keeps a turn, and for which a write that needs no read waits. A long script or
/// an unavailable key of the attempt must not block the others.
const TURN_TIME_MAX: Duration = Duration::from_millis(500);
/// The number of attempts in one turn. The writes that were already on their way can spoil the first ones.
const TURN_ATTEMPTS_MAX: u32 = 3;
/// The most keys for which one attempt starts a queue.
const QUEUES_STARTED_MAX: usize = 16;
/// Maximum delay before the next attempt after a conflict.
const BACKOFF_MAX: Duration = Duration::from_millis(32);

type QueueId = (KeyspaceId, Bytes);

/// The queues of all workers.
#[derive(Debug, Default)]
pub struct Turns {
    queues: Mutex<HashMap<QueueId, Queue>>,
    /// The length of `queues`. Without conflicts, a write reads only this.
    count: AtomicUsize,
}

#[derive(Debug, Default)]
struct Queue {
    turn: Arc<tokio::sync::Mutex<()>>,
    places: usize,
}

struct Place<'a> {
    turns: &'a Turns,
    id: QueueId,
    turn: Arc<tokio::sync::Mutex<()>>,
    guard: Option<OwnedMutexGuard<()>>,
}

impl Turns {
    /// Lets the attempts that wait for `keys` go before a write that needs no read.
    pub async fn give_way(&self, keyspace: KeyspaceId, keys: impl Iterator<Item = &Bytes>) {
        if self.count.load(Relaxed) > 0 {
            Box::pin(self.take(keyspace, keys, 0, Instant::now() + TURN_TIME_MAX)).await;
        }
    }

    /// Starts queues for the first `started` of `keys`, and waits in all queues of `keys`, at most until `deadline`.
    async fn take(
        &self,
        keyspace: KeyspaceId,
        keys: impl Iterator<Item = &Bytes>,
        started: usize,
        deadline: Instant,
    ) -> Vec<Place<'_>> {
        let mut places = Vec::new();
        {
            let mut queues = lock(&self.queues);
            for (at, id) in keys.map(|key| (keyspace, key.clone())).enumerate() {
                let queue =
                    if at < started { Some(queues.entry(id.clone()).or_default()) } else { queues.get_mut(&id) };
                if let Some(queue) = queue {
                    queue.places += 1;
                    places.push(Place { turns: self, id, turn: queue.turn.clone(), guard: None });
                }
            }
            self.count.store(queues.len(), Relaxed);
        }
        // All writers wait in the order of the keys, so their waits form no cycle.
        places.sort_unstable_by(|a, b| a.id.1.cmp(&b.id.1));
        places.dedup_by(|a, b| a.id == b.id);
        for place in &mut places {
            place.guard = timeout_at(deadline, place.turn.clone().lock_owned()).await.ok();
        }
        places
    }
}

impl Drop for Place<'_> {
    fn drop(&mut self) {
        let mut queues = lock(&self.turns.queues);
        let Some(queue) = queues.get_mut(&self.id) else { return };
        queue.places -= 1;
        if queue.places == 0 {
            queues.remove(&self.id);
            self.turns.count.store(queues.len(), Relaxed);
        }
    }
}

/// The attempts to commit one change of some keys.
pub struct Attempts<'a> {
    turns: &'a Turns,
    keyspace: KeyspaceId,
    keys: &'a [Bytes],
    backoff: Backoff,
    conflicts: u32,
    places: Vec<Place<'a>>,
    /// The end of the current turn, and the number of attempts that it has had.
    turn: (Instant, u32),
}

impl<'a> Attempts<'a> {
    /// Prepares attempts on `keys`, which may go on for `timeout`.
    pub fn new(turns: &'a Turns, keyspace: KeyspaceId, keys: &'a [Bytes], timeout: Duration) -> Attempts<'a> {
        let backoff = Backoff::start(timeout);
        let turn = (Instant::now(), 0);
        Attempts { turns, keyspace, keys, backoff, conflicts: 0, places: Vec::new(), turn }
    }

    /// Runs `attempt` when it is due.
    pub async fn run<T>(&mut self, attempt: impl Future<Output = T>) -> T {
        if self.places.is_empty() && (self.conflicts > 0 || self.turns.count.load(Relaxed) > 0) {
            let started = if self.conflicts > 0 { QUEUES_STARTED_MAX } else { 0 };
            self.places = self.turns.take(self.keyspace, self.keys.iter(), started, self.backoff.deadline).await;
            self.turn = (Instant::now() + TURN_TIME_MAX, 0);
        }
        let mut attempt = std::pin::pin!(attempt);
        if !self.places.is_empty()
            && let Ok(result) = timeout_at(self.turn.0, &mut attempt).await
        {
            return result;
        }
        self.places.clear();
        attempt.await
    }

    /// Records that the last attempt has met a conflict.
    ///
    /// # Errors
    /// If the timeout has passed.
    pub async fn conflict(&mut self) -> Result<(), Failure> {
        self.conflicts += 1;
        self.turn.1 += 1;
        if self.turn.1 < TURN_ATTEMPTS_MAX && Instant::now() < self.backoff.deadline {
            return Ok(());
        }
        // The other writer is not a client of this proxy, so the turn would only delay the waiting clients.
        self.places.clear();
        self.backoff.wait().await
    }
}

/// The random delays between the attempts of a command that meets conflicts.
pub struct Backoff {
    deadline: Instant,
    delay_max: Duration,
}

impl Backoff {
    /// Starts the `timeout` of the attempts.
    pub fn start(timeout: Duration) -> Backoff {
        Backoff { deadline: Instant::now() + timeout, delay_max: Duration::from_millis(1) }
    }

    /// Waits until the next attempt is due.
    ///
    /// # Errors
    /// If the timeout has passed.
    pub async fn wait(&mut self) -> Result<(), Failure> {
        if Instant::now() >= self.deadline {
            return Err(Failure::CONTENDED);
        }
        tokio::time::sleep(self.delay_max.mul_f64(rand::random())).await;
        self.delay_max = BACKOFF_MAX.min(self.delay_max * 2);
        Ok(())
    }
}
