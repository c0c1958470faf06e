//! The watch of the blocking client.

use super::Client;
use crate::fork::Process;
use crate::{Batch, Cursor, Error, Event, KeyRange};
use futures_util::stream::{FusedStream, StreamExt};
use std::time::Duration;

/// The writes to a range of keys, as batches or as an iterator of events. See [`crate::Watch`] for its guarantees.
///
/// The iterator waits for each event without a time limit, and ends after the first error that a retry cannot cure.
/// Polls stay open between calls, so the first read of a watch starts an I/O thread for the client.
///
/// ```
/// # let cluster = ringkv_testing::TestCluster::start(1)?;
/// # let client = cluster.blocking_client()?;
/// # client.set_watch_retention("default", Some(std::time::Duration::from_secs(3600)))?;
/// let watch = client.watch(ringkv::KeyRange::prefix("job/"))?;
/// client.put("job/7", "queued")?;
/// for event in watch.take(1) {
///     assert_eq!(event?.key, "job/7");
/// }
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug)]
#[must_use = "a watch reports nothing unless it is read"]
pub struct Watch {
    inner: crate::Watch,
    /// The process whose connections `inner` uses.
    process: Process,
    client: Client,
}

impl Client {
    /// Starts to watch `range`. See [`crate::Client::watch`].
    pub fn watch(&self, range: KeyRange) -> Result<Watch, Error> {
        let inner = self.run(async |client| client.watch(range).await)?;
        Ok(Watch { inner, process: Process::current(), client: self.clone() })
    }

    /// Resumes a watch of `range` after `cursor`. See [`crate::Client::watch_from`].
    pub fn watch_from(&self, range: KeyRange, cursor: &Cursor) -> Result<Watch, Error> {
        let inner = self.run(async |client| client.watch_from(range, cursor).await)?;
        Ok(Watch { inner, process: Process::current(), client: self.clone() })
    }
}

impl Watch {
    /// Waits for the next events. See [`crate::Watch::next_batch`].
    pub fn next_batch(&mut self) -> Result<Batch, Error> {
        self.run(async |watch| watch.next_batch().await)
    }

    /// Waits for the next events for at most `timeout`. See [`crate::Watch::next_batch_timeout`].
    pub fn next_batch_timeout(&mut self, timeout: Duration) -> Result<Option<Batch>, Error> {
        self.run(async |watch| watch.next_batch_timeout(timeout).await)
    }

    /// Returns the position after the last event that this watch has returned.
    pub fn cursor(&self) -> Cursor {
        self.inner.cursor()
    }

    fn run<T>(&mut self, call: impl AsyncFnOnce(&mut crate::Watch) -> Result<T, Error>) -> Result<T, Error> {
        // Without the thread, the open polls would time out while the application handles a batch.
        self.client.connection()?.start_io_thread()?;
        let (client, waiter) = self.client.prepare()?;
        if !self.process.is_current() {
            self.inner.move_to(client);
            self.process = Process::current();
        }
        waiter.block_on(call(&mut self.inner))
    }
}

impl Iterator for Watch {
    type Item = Result<Event, Error>;

    fn next(&mut self) -> Option<Result<Event, Error>> {
        if self.inner.is_terminated() {
            return None;
        }
        self.run(async |watch| watch.next().await.transpose()).transpose()
    }
}
