//! The asynchronous form: the same database for futures on any executor.
//!
//! What memory answers is done in the first poll. What waits is done by threads of a pool, so that no executor's thread ever does.

mod pool;
mod range;
mod serial_queue;
mod snapshot;
#[cfg(test)]
pub(super) mod tests;
mod tree;

pub use range::AsyncRange;
pub(super) use serial_queue::SerialQueues;
pub use snapshot::AsyncSnapshot;
pub use tree::AsyncTree;

use crate::db::background::{Job, Reply, job_result, sleep};
use crate::db::journal::Position;
use crate::db::state::{AppliedWrite, Core, Precondition};
use crate::db::super_version::{CachedLookup, SuperVersion};
use crate::db::{Batch, Builder, Db, Durability, Error, Stats};
use crate::disk::blocking_thread::OneshotReceiver;
use crate::error::StorageError;
use crate::key::Value;
use crate::tree::LookupKey;
use crate::tree::version::ResumePoint;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// A [`Db`] whose calls are futures, for any executor; see [the module](crate::db#in-an-async-program). Clones are the same database, and
/// so is the [`Db`] that it is of.
#[derive(Clone, Debug)]
pub struct AsyncDb(Db);

impl AsyncDb {
    pub(super) fn new(db: Db) -> AsyncDb {
        AsyncDb(db)
    }

    pub(super) async fn open_with(builder: Builder, path: PathBuf) -> Result<AsyncDb, Error> {
        pool_result(pool::run(move || builder.open(path)).await).map(AsyncDb)
    }

    /// Opens a database, as [`Db::open`]; [`Builder::open_async`] takes settings.
    ///
    /// # Errors
    /// As [`Db::open`].
    pub async fn open(path: impl AsRef<Path>) -> Result<AsyncDb, Error> {
        Db::builder().open_async(path).await
    }

    /// The same database for threads that may wait.
    pub fn blocking(&self) -> &Db {
        &self.0
    }

    fn core(&self) -> &Core {
        self.0.core()
    }

    /// The tree of this name, made when there is none; as [`Db::tree`].
    ///
    /// # Errors
    /// As [`Db::tree`].
    pub async fn tree(&self, name: &str) -> Result<AsyncTree, Error> {
        let existing = self.0.existing_tree(name);
        let tree = match existing {
            Some(tree) => tree,
            None => {
                let (db, name) = (self.0.clone(), name.to_owned());
                pool_result(self.0.0.queues.writes.run(move || db.tree(&name)).await)?
            }
        };
        Ok(AsyncTree::new(tree))
    }

    /// Removes a tree with all that is in it; as [`Db::remove_tree`].
    ///
    /// # Errors
    /// As [`Db::remove_tree`].
    pub async fn remove_tree(&self, name: &str) -> Result<bool, Error> {
        let (db, name) = (self.0.clone(), name.to_owned());
        pool_result(self.0.0.queues.writes.run(move || db.remove_tree(&name)).await)
    }

    /// An empty batch; its trees are told by [`AsyncTree::blocking`].
    pub fn batch(&self) -> Batch {
        self.0.batch()
    }

    /// Writes all of a batch, or on an error nothing; as [`Db::write`].
    ///
    /// # Errors
    /// As [`Db::write`].
    ///
    /// # Panics
    /// When a tree in it is another database's.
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

    /// Makes all that was written before this call durable; as [`Db::sync`].
    ///
    /// # Errors
    /// As [`Db::sync`].
    pub async fn sync(&self) -> Result<(), Error> {
        sync_to(&self.0, Position(self.core().visible_seq.load(Ordering::Acquire))).await
    }

    /// What there is now; as [`Db::snapshot`].
    pub fn snapshot(&self) -> AsyncSnapshot {
        AsyncSnapshot::new(self.0.snapshot())
    }

    /// Makes tables of all that was written before this call; as [`Db::flush`].
    ///
    /// # Errors
    /// As [`Db::flush`].
    pub async fn flush(&self) -> Result<(), Error> {
        self.rotate_and_request(Job::WaitForFlush).await
    }

    /// Flushes, then waits until no merge is wanted; as [`Db::settle`].
    ///
    /// # Errors
    /// As [`Db::settle`].
    pub async fn wait_for_compaction(&self) -> Result<(), Error> {
        self.rotate_and_request(Job::WaitForCompaction).await
    }

    /// Flushes, then merges all tables; as [`Db::compact`].
    ///
    /// # Errors
    /// As [`Db::compact`].
    pub async fn compact(&self) -> Result<(), Error> {
        self.rotate_and_request(Job::CompactAll).await
    }

    /// Makes `dir` a database with all that was written before this call; as [`Db::checkpoint`].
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

    /// As [`Db::stats`].
    pub fn stats(&self) -> Stats {
        self.0.stats()
    }

    /// Drops this handle where one may wait. When it is the last one of the database, the database is closed when this returns; whoever
    /// drops the last one elsewhere waits there for the end of what the database's threads are at.
    pub async fn close(self) {
        // A handle that no thread took is dropped all the same.
        let _ = pool::run(move || drop(self)).await;
    }
}

/// What a job of the pool came to.
fn pool_result<T>(response: Option<Result<T, Error>>) -> Result<T, Error> {
    response.unwrap_or(Err(Error::Storage(StorageError::Interrupted { what: "work for a future" })))
}

/// Goes on with a write that was tried: makes it if it had to wait, syncs it if it is to be, waits what it owes. False when it was not to
/// be made; see [`Core::write`].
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
            let (batch, db_clone) = (batch(), db.clone());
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
        // It is written, whether there is a thread to wait on or not.
        let _ = db.0.queues.writes.run(delay).await;
    }
    Ok(true)
}

/// Waits until everything before a position is durable.
async fn sync_to(db: &Db, position: Position) -> Result<(), Error> {
    if db.core().journal.is_synced(position)? {
        return Ok(());
    }
    let db_clone = db.clone();
    pool_result(db.0.queues.syncs.run(move || Ok(db_clone.core().journal.sync_to(position)?)).await)
}

/// The newest write of a key with a version up to `version`, unless it has expired.
async fn find(db: &Db, view: &Arc<SuperVersion>, key: LookupKey<'_>, version: u64) -> Result<Option<Value>, Error> {
    let core = db.core();
    match view.get_cached(&core.cache, key, version)? {
        CachedLookup::Resolved(found) => Ok(core.unexpired(found)),
        CachedLookup::NeedsIo(unread) => read_from_disk(db, view.clone(), key, unread).await,
    }
}

/// Goes on with a lookup where a block must be read.
async fn read_from_disk(
    db: &Db,
    view: Arc<SuperVersion>,
    key: LookupKey<'_>,
    unread: ResumePoint,
) -> Result<Option<Value>, Error> {
    let (db_clone, keyspace, key) = (db.clone(), key.keyspace, key.key.to_vec());
    let read = move || view.read_from_disk(&*db_clone.core().cache, LookupKey::new(keyspace, &key), unread);
    let response: OneshotReceiver<Result<Option<Value>, Error>> = pool::run(read);
    Ok(db.core().unexpired(pool_result(response.await)?))
}
