//! Deletes obsolete table files concurrently with flushes and compactions.
//!
//! Deleting one file can take tens of milliseconds on a file system that is mounted with `discard`.

use super::Reply;
use ringkv_storage::disk::Disk;
use ringkv_storage::engine::Engine;
use ringkv_storage::error::StorageError;
use std::pin::Pin;
use std::task::Context;
use std::time::{Duration, Instant};

/// Minimum interval between purges for which no caller is waiting.
const PURGE_INTERVAL: Duration = Duration::from_millis(100);

type PurgeFuture = Pin<Box<dyn Future<Output = ()>>>;
type PendingReplies = Vec<(Reply, Result<(), StorageError>)>;

/// Runs one purge at a time.
pub(super) struct FilePurger {
    in_flight: Option<(PurgeFuture, PendingReplies)>,
    /// Replies to send when the next purge has finished.
    waiting: PendingReplies,
    next_at: Instant,
}

impl FilePurger {
    /// Creates an idle purger.
    pub fn new(now: Instant) -> FilePurger {
        FilePurger { in_flight: None, waiting: PendingReplies::new(), next_at: now }
    }

    /// Sends a compaction's `result` to `replies` after the next purge has deleted the files that it replaced.
    pub fn reply_after_purge(&mut self, replies: impl Iterator<Item = Reply>, result: &Result<(), StorageError>) {
        self.waiting.extend(replies.map(|reply| (reply, result.clone())));
    }

    /// Starts a purge if one is due and none is running. Returns whether it started one.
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

    /// Polls the running purge, and sends its replies when it finishes.
    pub fn poll(&mut self, cx: &mut Context<'_>) {
        if let Some((_, replies)) = self.in_flight.take_if(|(work, _)| work.as_mut().poll(cx).is_ready()) {
            replies.into_iter().for_each(|(reply, result)| drop(reply.send(result)));
        }
    }
}
