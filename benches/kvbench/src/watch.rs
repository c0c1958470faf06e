//! A watcher that records the events of a run's keys, so that `lincheck` can compare them with the run's writes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context;
use ringkv::watch::Cursor;
use ringkv::{Advice, Client, Error, KeyRange};
use tokio::time::{sleep, timeout};

use crate::history::Recorder;

/// The watcher replaces its watch after each of these times in turn. The short times test resumption from a cursor, and
/// the long ones leave failovers to the watch itself.
const LIFETIMES_MS: [u64; 5] = [30, 100, 400, 1_500, 5_000];
/// The longest wait for the start of the watch, and for the last events after the run.
const WAIT_MAX: Duration = Duration::from_secs(30);
/// The pause after an error that allows a retry.
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// Records the events of the keys with one prefix. It regularly drops its watch and resumes from the cursor's text, as
/// a restarted program would.
#[derive(Debug)]
pub struct Watcher {
    client: Client,
    range: KeyRange,
    cursor: String,
    resumptions: usize,
    history: Arc<Recorder>,
    /// The highest version among the events of each key.
    versions: BTreeMap<String, u64>,
}

impl Watcher {
    /// Takes a cursor at the current end of the change logs. The events will go to `history`.
    ///
    /// # Errors
    /// Returns an error if the keyspace does not allow watches, or if a shard is unavailable for 30 s.
    pub async fn start(client: Client, prefix: &str, history: Arc<Recorder>) -> anyhow::Result<Watcher> {
        let range = KeyRange::prefix(prefix);
        let started = Instant::now();
        let cursor = loop {
            match client.watch(range.clone()).await {
                Err(error) if error.advice() == Advice::Retry && started.elapsed() < WAIT_MAX => {
                    sleep(RETRY_DELAY).await
                }
                watch => break watch.context("starting the watch")?.cursor().to_string(),
            }
        };
        Ok(Watcher { client, range, cursor, resumptions: 0, history, versions: BTreeMap::new() })
    }

    /// Records events until the future is dropped. Returns only if the watch fails for good.
    pub async fn follow(&mut self) -> anyhow::Error {
        loop {
            if let Err(error) = self.follow_until(|_| false).await {
                return error;
            }
        }
    }

    /// Waits for the events up to the highest version of each key in the history. Returns the number of resumptions.
    /// An event that does not arrive within 30 s is left for `lincheck` to report.
    ///
    /// # Errors
    /// Returns an error if the watch fails for good.
    pub async fn finish(mut self) -> anyhow::Result<usize> {
        let wanted = self.history.highest_versions();
        let has_all = |seen: &BTreeMap<String, u64>| wanted.iter().all(|(key, version)| seen.get(key) >= Some(version));
        timeout(WAIT_MAX, self.follow_until(has_all)).await.unwrap_or(Ok(()))?;
        Ok(self.resumptions)
    }

    async fn follow_until(&mut self, is_done: impl Fn(&BTreeMap<String, u64>) -> bool) -> anyhow::Result<()> {
        while !is_done(&self.versions) {
            let lifetime = Duration::from_millis(LIFETIMES_MS[self.resumptions % LIFETIMES_MS.len()]);
            self.resumptions += 1;
            let cursor: Cursor = self.cursor.parse().context("parsing the watch's cursor")?;
            match timeout(lifetime, self.resume(&cursor, &is_done)).await {
                Ok(Err(error)) if error.advice() == Advice::Retry => sleep(RETRY_DELAY).await,
                Ok(result) => result.context("the watch failed")?,
                Err(_elapsed) => {}
            }
        }
        Ok(())
    }

    async fn resume(
        &mut self,
        cursor: &Cursor,
        is_done: &impl Fn(&BTreeMap<String, u64>) -> bool,
    ) -> Result<(), Error> {
        let mut watch = self.client.watch(self.range.clone()).resume(cursor).await?;
        while !is_done(&self.versions) {
            let batch = watch.next_batch().await?;
            for event in &batch.events {
                self.history.record_event(&event.key, event.value.as_deref(), event.version, Instant::now());
                let highest = self.versions.entry(String::from_utf8_lossy(&event.key).into_owned()).or_default();
                *highest = event.version.max(*highest);
            }
            self.cursor = batch.cursor.to_string();
        }
        Ok(())
    }
}
