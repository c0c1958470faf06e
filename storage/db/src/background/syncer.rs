//! The thread that makes buffered writes durable, by syncing the journal periodically and on close.
//!
//! It does nothing else, so that neither a slow flush nor a failed scheduler can hold back a sync.

use crate::journal::JournalState;
use ringkv_storage::error::{DiskError, StorageError};
use std::sync::Arc;
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::thread::{self, JoinHandle};
use std::time::Duration;

/// Owns the thread.
pub(crate) struct Syncer {
    /// Dropping the sender stops the thread.
    stop: Sender<()>,
    thread: JoinHandle<()>,
}

impl Syncer {
    /// Starts to sync `journal`, with `pause` between two syncs. In that pause, other threads can take the sync lock.
    pub fn start(journal: Arc<JournalState>, pause: Duration) -> Result<Syncer, StorageError> {
        let (stop, stopped) = channel();
        let work = move || {
            let mut is_open = true;
            while is_open {
                is_open = stopped.recv_timeout(pause) == Err(RecvTimeoutError::Timeout);
                // The error has poisoned the journal, so the next write or sync returns it.
                if let Err(error) = journal.sync_to(journal.end()) {
                    return tracing::error!("the database may have lost its latest writes: {error}; check the disk");
                }
            }
        };
        let failed = |error| DiskError::io("", "start the sync thread", error);
        let thread = thread::Builder::new().name("ringkv-sync".to_owned()).spawn(work).map_err(failed)?;
        Ok(Syncer { stop, thread })
    }

    /// Blocks until the thread has synced all earlier writes and has exited.
    pub fn finish(self) {
        drop(self.stop);
        // The thread logs its own errors.
        let _ = self.thread.join();
    }
}
