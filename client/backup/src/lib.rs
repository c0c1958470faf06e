//! The backups, exports and imports of `kvctl`. See `docs/design/backup.md`.
//!
//! - [`location`] opens a [`repository`] of checksummed or encrypted files. A [`manifest`] lists the *units* of a
//!   backup, which are hash ranges. A unit has one *slice* per keyspace, and a slice is a list of [`layer`]s.
//! - [`cluster`] reads a running cluster, and [`create`] writes its backup. [`restore`] loads a backup into a cluster,
//!   [`verify`] checks one, and [`prune`] deletes old ones.
//! - [`export`] takes the snapshot of an export, [`mod@line`] is its format, and [`import`] writes its lines.
//!   Their expiries come from a [`clock`].
//!
//! No module reads this machine's date. All times are those of a cluster.
//!
//! No module prints. A command reports its warnings and its progress to the caller's [`Reporter`].

pub mod clock;
pub mod cluster;
pub mod create;
pub mod export;
pub mod import;
pub mod layer;
pub mod line;
pub mod location;
pub mod manifest;
pub mod prune;
pub mod reporter;
pub mod repository;
pub mod restore;
pub mod verify;

#[cfg(test)]
mod tests;

use std::sync::Arc;

use tokio::task::JoinSet;

use reporter::Reporter;

/// One day, ms.
const DAY_MS: u64 = 86_400_000;

/// A boxed future that may fail.
pub type Work<'a, T> = futures_util::future::LocalBoxFuture<'a, anyhow::Result<T>>;

/// The parallelism of a command, and its reporter.
#[derive(Clone)]
pub struct Jobs {
    /// The most units in progress. Each is a task of the tokio runtime, and holds up to about 100 MiB.
    pub limit: usize,
    /// Receives the warnings and the progress.
    pub reporter: Arc<dyn Reporter>,
}

impl Jobs {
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
            match result.unwrap_or_else(|panic| Err(panic.into())) {
                Ok(value) => results.push(value),
                Err(error) => {
                    running.shutdown().await;
                    return Err(error);
                }
            }
        }
    }
}

/// Returns the error of a command that has changed nothing, because a check has failed.
fn refused(reason: impl Into<String>) -> anyhow::Error {
    ringkv_admin::AdminError::Refused(reason.into()).into()
}
