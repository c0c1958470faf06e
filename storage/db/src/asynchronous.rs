//! Executor-independent async API of the embedded database.
//!
//! A call that needs only memory completes in its first poll. Blocking work runs on a thread pool, so it never blocks
//! an executor thread.

mod pool;
mod range;
mod serial_queue;
mod snapshot;
#[cfg(test)]
mod tests;
mod tree;

pub use range::AsyncRange;
pub(crate) use serial_queue::SerialQueues;
pub use snapshot::AsyncSnapshot;
pub use tree::AsyncTree;

use crate::background::{Job, Reply, job_result};
use crate::journal::Position;
use crate::state::{AppliedWrite, Core, Precondition};
use crate::super_version::{CachedLookup, SuperVersion};
use crate::{Batch, Builder, Db, Durability, Error, Stats};
use ringkv_storage::disk::blocking_thread::OneshotReceiver;
use ringkv_storage::error::StorageError;
use ringkv_storage::internals::ResumePoint;
use ringkv_storage::key::Value;
use ringkv_storage::tree::LookupKey;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::sleep;
use std::time::Duration;

/// An async handle to a [`Db`], for any executor. See [the module documentation](crate#async-api).
///
/// Clones refer to the same database, as does the [`Db`] that the handle came from.
#[derive(Clone, Debug)]
pub struct AsyncDb(Db);

impl AsyncDb {
    pub(crate) fn new(db: Db) -> AsyncDb {
        AsyncDb(db)
    }

    pub(crate) async fn open_with(builder: Builder, path: PathBuf) -> Result<AsyncDb, Error> {
        pool_result(pool::run(move || builder.open(path)).await).map(AsyncDb)
    }

    /// Async version of [`Db::open`]. Use [`Builder::open_async`] for custom settings.
    ///
    /// # Errors
    /// As [`Db::open`].
    pub async fn open(path: impl AsRef<Path>) -> Result<AsyncDb, Error> {
        Db::builder().open_async(path).await
    }

    /// Returns the blocking handle to the same database.
    pub fn blocking(&self) -> &Db {
        &self.0
    }

    fn core(&self) -> &Core {
        self.0.core()
    }

    /// Returns the tree called `name`, and creates it if it is missing. See [`Db::tree`].
    ///
    /// # Errors
    /// As [`Db::tree`].
    pub async fn tree(&self, name: &str) -> Result<AsyncTree, Error> {
        let existing = self.0.existing_tree(name);
        let tree = match existing {
            Some(tree) => tree,
            None => {
                let db = self.0.clone();
                let name = name.to_owned();
                pool_result(self.0.0.queues.writes.run(move || db.tree(&name)).await)?
            }
        };
        Ok(AsyncTree::new(tree))
    }

    /// Removes a tree and all its data. See [`Db::remove_tree`].
    ///
    /// # Errors
    /// As [`Db::remove_tree`].
    pub async fn remove_tree(&self, name: &str) -> Result<bool, Error> {
        let db = self.0.clone();
        let name = name.to_owned();
        pool_result(self.0.0.queues.writes.run(move || db.remove_tree(&name)).await)
    }

    /// Creates an empty batch. Pass trees to its methods with [`AsyncTree::blocking`].
    pub fn batch(&self) -> Batch {
        self.0.batch()
    }

    /// Applies `batch` atomically. See [`Db::write`].
    ///
    /// # Errors
    /// As [`Db::write`].
    ///
    /// # Panics
    /// If the batch belongs to another database.
    pub async fn write(&self, batch: Batch, durability: Durability) -> Result<(), Error> {
        let attempt = {
            let ops = batch.ops(&self.0)?;
            if ops.is_empty() { None } else { Some(self.core().try_write(&ops, None)?) }
        };
        match attempt {
            Some(attempt) => finish_write(&self.0, attempt, || batch, None, durability).await.map(drop),
            None if durability == Durability::Synced => self.sync().await,
            None => Ok(()),
        }
    }

    /// Makes all earlier writes durable. See [`Db::sync`].
    ///
    /// # Errors
    /// As [`Db::sync`].
    pub async fn sync(&self) -> Result<(), Error> {
        sync_to(&self.0, Position(self.core().visible_seq.load(Ordering::Acquire))).await
    }

    /// Returns a point-in-time view of all trees. See [`Db::snapshot`].
    pub fn snapshot(&self) -> AsyncSnapshot {
        AsyncSnapshot::new(self.0.snapshot())
    }

    /// Flushes all earlier writes to tables. See [`Db::flush`].
    ///
    /// # Errors
    /// As [`Db::flush`].
    pub async fn flush(&self) -> Result<(), Error> {
        self.rotate_and_request(Job::WaitForFlush).await
    }

    /// Flushes the memtable and waits for pending compactions. See [`Db::wait_for_compaction`].
    ///
    /// # Errors
    /// As [`Db::wait_for_compaction`].
    pub async fn wait_for_compaction(&self) -> Result<(), Error> {
        self.rotate_and_request(Job::WaitForCompaction).await
    }

    /// Flushes the memtable and runs a full compaction. See [`Db::compact`].
    ///
    /// # Errors
    /// As [`Db::compact`].
    pub async fn compact(&self) -> Result<(), Error> {
        let db = self.0.clone();
        // Without a pool thread, the next step fails too.
        let _ = pool::run(move || db.free_spare_space()).await;
        self.rotate_and_request(Job::CompactAll).await
    }

    /// Creates a new database in `dir` that holds all earlier writes. See [`Db::checkpoint`].
    ///
    /// # Errors
    /// As [`Db::checkpoint`].
    pub async fn checkpoint(&self, dir: impl AsRef<Path>) -> Result<(), Error> {
        let dir = dir.as_ref().components().collect();
        self.rotate_and_request(|reply| Job::Checkpoint(dir, reply)).await
    }

    async fn rotate_and_request(&self, job: impl FnOnce(Reply) -> Job) -> Result<(), Error> {
        let db = self.0.clone();
        pool_result(self.0.0.queues.writes.run(move || db.rotate_memtable()).await)?;
        job_result(self.core().job_sender.request(job).await)
    }

    /// Returns current sizes and counters. See [`Db::stats`].
    pub fn stats(&self) -> Stats {
        self.0.stats()
    }

    /// Drops this handle on the thread pool. If it is the last handle, the database is closed on return.
    ///
    /// Dropping the last handle directly would block the current thread until the background threads have exited.
    pub async fn close(self) {
        // If no pool thread can be started, the job is dropped, which also drops the handle.
        let _ = pool::run(move || drop(self)).await;
    }
}

/// Unwraps the reply of a pool job. A missing reply (a panic, or no thread) becomes an error.
fn pool_result<T>(response: Option<Result<T, Error>>) -> Result<T, Error> {
    response.unwrap_or(Err(Error::Storage(StorageError::Interrupted { what: "an async database operation" })))
}

/// Completes a write after [`Core::try_write`] returned `attempt`.
///
/// Runs the write on the pool if it could not run inline, syncs it if requested, and serves its throttling delay.
/// Returns false if the precondition failed; see [`Core::write`].
async fn finish_write(
    db: &Db,
    attempt: Option<Option<AppliedWrite>>,
    batch: impl FnOnce() -> Batch,
    precondition: Option<Precondition>,
    durability: Durability,
) -> Result<bool, Error> {
    let written = match attempt {
        Some(written) => written,
        None => {
            let batch = batch();
            let db_clone = db.clone();
            let write = move || db_clone.core().write(&batch.ops(&db_clone)?, precondition);
            pool_result(db.0.queues.writes.run(write).await)?
        }
    };
    let Some(AppliedWrite { position, delay_ns }) = written else { return Ok(false) };
    if durability == Durability::Synced {
        sync_to(db, position).await?;
    }
    if delay_ns > 0 {
        let delay = move || sleep(Duration::from_nanos(delay_ns));
        // The write is already applied, so a failure to run the delay is not an error.
        let _ = db.0.queues.writes.run(delay).await;
    }
    Ok(true)
}

/// Waits until all records up to `position` are durable.
async fn sync_to(db: &Db, position: Position) -> Result<(), Error> {
    if db.core().journal.is_synced(position)? {
        return Ok(());
    }
    let db_clone = db.clone();
    pool_result(db.0.queues.syncs.run(move || Ok(db_clone.core().journal.sync_to(position)?)).await)
}

/// Returns the newest value of `key` at or before `version`, unless it has expired.
async fn find(db: &Db, view: &Arc<SuperVersion>, key: LookupKey<'_>, version: u64) -> Result<Option<Value>, Error> {
    let core = db.core();
    match view.get_cached(&core.cache, key, version)? {
        CachedLookup::Resolved(found) => Ok(core.unexpired(found)),
        CachedLookup::NeedsIo(unread) => read_from_disk(db, view.clone(), key, unread).await,
    }
}

/// Resumes a lookup on the pool, at the block that was not cached.
async fn read_from_disk(
    db: &Db,
    view: Arc<SuperVersion>,
    key: LookupKey<'_>,
    unread: ResumePoint,
) -> Result<Option<Value>, Error> {
    let db_clone = db.clone();
    let keyspace = key.keyspace;
    let key = key.key.to_vec();
    let read = move || view.read_from_disk(&*db_clone.core().cache, LookupKey::new(keyspace, &key), unread);
    let response: OneshotReceiver<Result<Option<Value>, Error>> = pool::run(read);
    Ok(db.core().unexpired(pool_result(response.await)?))
}
