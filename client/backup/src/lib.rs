//! The backups, exports and imports of `kvctl`. See `docs/design/backup.md`.
//!
//! - [`location`] opens a [`repository`] of checksummed or encrypted files. A [`manifest`] lists the *units* of a
//!   backup, which are hash ranges. A unit has one *slice* per keyspace, and a slice is a list of [`layer`]s.
//! - [`cluster`] reads a running cluster, and [`create`] writes its backup. [`restore`] loads a backup into a cluster,
//!   and [`prune`] deletes old ones.
//! - [`mod@line`] is the format of an export, and [`import`] writes its lines.
//!
//! No module reads this machine's date. All times are those of a cluster.
//!
//! The `release` profile optimizes this crate, but not `kvctl`. Generic and `async` functions are compiled in the crate
//! that calls them, so the public calls that loop over keys take trait objects and return boxed futures.

pub mod cluster;
pub mod create;
pub mod import;
pub mod layer;
pub mod line;
pub mod location;
pub mod manifest;
pub mod prune;
pub mod repository;
pub mod restore;

#[cfg(test)]
mod tests;

use indicatif::ProgressBar;
use tokio::task::JoinSet;

/// A boxed future that may fail.
pub type Work<'a, T> = futures_util::future::LocalBoxFuture<'a, anyhow::Result<T>>;

/// The parallelism of a command, and its progress bar.
#[derive(Clone)]
pub struct Jobs {
    /// The most units in progress. Each is a task of the tokio runtime, and holds up to about 100 MiB.
    pub limit: usize,
    /// The command sets the bar's length and position, a verb as its prefix, and the counted noun as its message.
    pub bar: ProgressBar,
}

impl Jobs {
    fn start_phase(&self, verb: &'static str, length: u64, noun: &'static str) {
        // Unlike the setters, these two calls draw no frame with only a part of the labels.
        self.bar.clone().with_prefix(verb).with_message(noun).set_length(length);
        self.bar.reset();
    }

    /// Runs `jobs`, and returns their results in any order. The first error cancels the other jobs.
    async fn run<T: Send + 'static>(
        &self,
        mut jobs: impl Iterator<Item: Future<Output = anyhow::Result<T>> + Send + 'static>,
    ) -> anyhow::Result<Vec<T>> {
        let mut running = JoinSet::new();
        let mut results = Vec::new();
        loop {
            for job in jobs.by_ref().take(self.limit.max(1) - running.len()) {
                running.spawn(job);
            }
            let Some(result) = running.join_next().await else { return Ok(results) };
            results.push(result??);
        }
    }
}

/// Returns the error of a command that has changed nothing, because a check has failed.
fn refused(reason: impl Into<String>) -> anyhow::Error {
    ringkv_admin::AdminError::Refused(reason.into()).into()
}
