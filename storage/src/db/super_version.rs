//! What there is at one moment, for readers on any thread.

use crate::cache::BlockSource;
use crate::db::blocking_disk::{BlockingDisk, block_on};
use crate::db::catalog::FIRST_TREE_KEYSPACE;
use crate::db::error::Error;
use crate::db::journal::Op;
use crate::db::sharded_cache::ShardedCache;
use crate::key::{Direction, KeyRange, Value, decode_key};
use crate::memtable::concurrent::{ConcurrentMemtable, ConcurrentMemtableIter};
use crate::tree::LookupKey;
use crate::tree::iter::{MergeIter, Source};
use crate::tree::run::{Run, RunIter};
use crate::tree::version::{LookupStep, ResumePoint, Version};
use ringkv_wire::ids::KeyspaceId;
use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::Arc;

/// Tables as readers have them open.
pub(crate) type ReaderTables = Version<BlockingDisk>;

/// Merges what a view has, on any thread.
pub(crate) type DbIter = MergeIter<BlockingDisk, Infallible>;

/// What a look at memory comes to.
pub(crate) enum CachedLookup {
    /// All is told.
    Resolved(Option<Value>),
    /// A block must be read.
    NeedsIo(ResumePoint),
}

/// Memtables and tables of one moment. A newer one replaces it whole; whoever holds it goes on seeing what it has.
#[derive(Clone)]
pub(crate) struct SuperVersion {
    /// What is written to.
    pub active: Arc<ConcurrentMemtable>,
    /// What is being flushed, newest first.
    pub frozen: Vec<Arc<ConcurrentMemtable>>,
    /// What was flushed.
    pub tables: Arc<ReaderTables>,
    /// Trees that are there no more; none: none.
    pub dropped: Option<Arc<DroppedKeyspaces>>,
}

/// Keyspaces of removed trees.
pub(crate) type DroppedKeyspaces = BTreeSet<KeyspaceId>;

impl SuperVersion {
    /// An error when a tree is there no more.
    #[inline]
    fn check_not_dropped(&self, tree: KeyspaceId) -> Result<(), Error> {
        match &self.dropped {
            Some(dropped) if dropped.contains(&tree) => Err(Error::TreeRemoved),
            _ => Ok(()),
        }
    }

    fn memtables(&self) -> impl Iterator<Item = &Arc<ConcurrentMemtable>> {
        std::iter::once(&self.active).chain(&self.frozen)
    }

    /// Fetches what a lookup touches first.
    #[inline]
    pub fn prefetch_slot(&self, hash: u64) {
        self.active.prefetch_slot(hash);
    }

    /// Goes on fetching.
    #[inline]
    pub fn prefetch_record(&self, hash: u64) {
        self.active.prefetch_record(hash);
    }

    /// The newest write of a key with a version up to `version`, whether it expired or not.
    #[inline]
    pub fn get(&self, cache: &ShardedCache, key: LookupKey<'_>, version: u64) -> Result<Option<Value>, Error> {
        match self.get_cached(cache, key, version)? {
            CachedLookup::Resolved(value) => Ok(value),
            CachedLookup::NeedsIo(unread) => self.read_from_disk(cache, key, unread),
        }
    }

    /// [`View::get`] as far as memory knows: nothing is read.
    #[inline]
    pub fn get_cached(&self, cache: &ShardedCache, key: LookupKey<'_>, version: u64) -> Result<CachedLookup, Error> {
        self.check_not_dropped(key.keyspace)?;
        let mut memtables = self.memtables();
        if let Some(record) = memtables.find_map(|memtable| memtable.get(key.tree_key(), key.hash, version)) {
            return Ok(CachedLookup::Resolved(record.to_value()));
        }
        Ok(match self.tables.get_cached(0, cache, key)? {
            LookupStep::Done(found) => CachedLookup::Resolved(found.value()),
            LookupStep::NeedsIo(unread) => CachedLookup::NeedsIo(unread),
        })
    }

    /// Goes on where a look at this key ended, reading blocks.
    pub fn read_from_disk(
        &self,
        cache: &impl BlockSource,
        key: LookupKey<'_>,
        unread: ResumePoint,
    ) -> Result<Option<Value>, Error> {
        self.tables.mark_read();
        Ok(block_on(self.tables.resume_get(unread, cache, key))?.value())
    }

    /// Whether nobody wrote any of these keys behind a version. Tables that are not newer hold nothing newer, and memory knows all the
    /// rest.
    pub fn is_unchanged(&self, ops: &[Op<'_>], since: u64) -> bool {
        self.flushed_seq() <= since
            && ops
                .iter()
                .all(|op| self.newest_version(LookupKey::new(op.keyspace, op.key)).is_none_or(|newest| newest <= since))
    }

    /// The version of a key's newest write, when memory knows it.
    fn newest_version(&self, key: LookupKey<'_>) -> Option<u64> {
        self.memtables().find_map(|memtable| memtable.newest_version(key.tree_key(), key.hash))
    }

    /// Everything up to here is in tables.
    pub fn flushed_seq(&self) -> u64 {
        self.tables.flush_point.as_ref().map_or(0, |at| at.index)
    }

    /// Walks a span: of each key what has a version up to `version`. A table of these keys that could not be opened is an error.
    pub fn iter(
        &self,
        cache: &Arc<ShardedCache>,
        key_range: &Arc<KeyRange>,
        direction: Direction,
        version: u64,
    ) -> Result<DbIter, Error> {
        decode_key(&key_range.start).map_or(Ok(()), |start| self.check_not_dropped(start.0))?;
        if let Some(error) = self.tables.open_error_in(key_range) {
            return Err(error.into());
        }
        // The names of trees are read at every opening, by nobody who will go on.
        if decode_key(&key_range.start).is_none_or(|start| start.0.0 >= FIRST_TREE_KEYSPACE) {
            self.tables.mark_read();
        }
        let memory = self.memtables().flat_map(|memtable| {
            let runs = memtable.sorted_runs().into_iter();
            runs.map(|run| {
                Source::Concurrent(ConcurrentMemtableIter::new(memtable.clone(), run, key_range, direction, version))
            })
        });
        let run = |run: &Arc<Run<BlockingDisk>>| {
            RunIter::new(run.clone(), key_range.clone(), direction).with_cache(cache.clone())
        };
        let tables = self.tables.runs.iter().map(|each| Source::Run(Box::new(run(each))));
        Ok(MergeIter::from_sources(memory.chain(tables).collect(), key_range.clone(), direction))
    }
}
