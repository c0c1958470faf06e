//! Removes the files of tables that nobody reads any more, beside flushes and merges: to free the blocks of one can take tens of
//! milliseconds, where the file system tells the disk of each (`discard`).

use super::Reply;
use crate::disk::Disk;
use crate::engine::Engine;
use crate::error::StorageError;
use std::pin::Pin;
use std::task::Context;
use std::time::{Duration, Instant};

/// Between two sweeps that nobody waits for.
const PURGE_INTERVAL: Duration = Duration::from_millis(100);

type PurgeFuture = Pin<Box<dyn Future<Output = ()>>>;
type PendingReplies = Vec<(Reply, Result<(), StorageError>)>;

/// One sweep at a time.
pub(super) struct FilePurger {
    in_flight: Option<(PurgeFuture, PendingReplies)>,
    /// Who hears of something after the next sweep.
    waiting: PendingReplies,
    next_at: Instant,
}

impl FilePurger {
    /// None goes on.
    pub fn new(now: Instant) -> FilePurger {
        FilePurger { in_flight: None, waiting: PendingReplies::new(), next_at: now }
    }

    /// Tells these what a merge came to, when the files that it has replaced are gone.
    pub fn reply_after_purge(&mut self, replies: impl Iterator<Item = Reply>, result: &Result<(), StorageError>) {
        self.waiting.extend(replies.map(|reply| (reply, result.clone())));
    }

    /// Begins one when it is wanted: whether it did.
    pub fn start_if_due<D: Disk>(&mut self, engine: &Engine<D>, now: Instant) -> bool {
        let wanted = !self.waiting.is_empty() || (self.next_at <= now && engine.has_obsolete_files());
        if self.in_flight.is_some() || !wanted {
            return false;
        }
        let engine = engine.clone();
        let work = Box::pin(async move { engine.purge_obsolete_files().await });
        self.in_flight = Some((work, std::mem::take(&mut self.waiting)));
        self.next_at = now + PURGE_INTERVAL;
        true
    }

    /// Goes on with it.
    pub fn poll(&mut self, cx: &mut Context<'_>) {
        if let Some((_, replies)) = self.in_flight.take_if(|(work, _)| work.as_mut().poll(cx).is_ready()) {
            replies.into_iter().for_each(|(reply, result)| reply.send(result));
        }
    }
}
