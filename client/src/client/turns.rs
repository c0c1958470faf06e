//! FIFO queues for the updates of one client, by key. Of concurrent attempts on a key, only one could succeed.

use bytes::Bytes;
use ringkv_session::KeyspaceId;
use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tokio::task::unconstrained;

type Key = (KeyspaceId, Bytes);
/// Tokio's mutex serves its waiters in order.
type Queue = Arc<tokio::sync::Mutex<()>>;

/// The queue of each key that has updates, with their number.
#[derive(Default)]
pub(crate) struct Turns(Mutex<HashMap<Key, (Queue, usize)>>);

/// Keeps the queue of a key in the table.
pub(crate) struct Ticket<'a> {
    turns: &'a Turns,
    key: Key,
    queue: Queue,
}

impl Turns {
    pub fn join(&self, key: Key) -> Ticket<'_> {
        let mut queues = self.lock();
        let (queue, tickets) = queues.entry(key.clone()).or_default();
        *tickets += 1;
        Ticket { turns: self, key, queue: queue.clone() }
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<Key, (Queue, usize)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Ticket<'_> {
    /// Waits for the earlier updates. The first poll takes a place in the queue, even if the task's budget is used up.
    pub async fn turn(&self) -> tokio::sync::MutexGuard<'_, ()> {
        unconstrained(self.queue.lock()).await
    }
}

impl Drop for Ticket<'_> {
    fn drop(&mut self) {
        let mut queues = self.turns.lock();
        match queues.get_mut(&self.key) {
            Some((_, tickets @ 2..)) => *tickets -= 1,
            _ => drop(queues.remove(&self.key)),
        }
    }
}
