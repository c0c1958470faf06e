//! Decides which stored records a tree shows: those whose keys it owns, and whose values have not expired.

use crate::disk::Disk;
use crate::engine::table_factory::is_written_by;
use crate::key::KeyFilter;
use crate::sst::TableId;
use crate::tree::SharedTables;
use crate::tree::run::LiveTable;
use crate::tree::version::Version;
use ringkv_wire::ids::{KeyspaceId, ShardId};
use std::cell::{Cell, Ref, RefCell};
use std::sync::Arc;

/// The key filters and the log time of a tree. See [`Tree::visibility`](crate::tree::Tree::visibility).
///
/// A hidden record must stay hidden, because a compaction may have dropped it. The filters therefore only narrow, and
/// the log time goes back only when a snapshot replaces all records. It is never before that of the flush point.
pub struct Visibility {
    shard: ShardId,
    /// Selects the keys that the tree owns. `None` means all keys.
    key_filter: RefCell<Option<KeyFilter>>,
    /// Selects the keys of inherited tables that belong to the tree.
    inherited_filter: RefCell<Option<KeyFilter>>,
    /// Current log time. Reads do not see values whose expiry is at or before it.
    log_time_ms: Cell<u64>,
}

impl Visibility {
    pub(super) fn new(shard: ShardId, key_filter: Option<KeyFilter>, log_time_ms: u64) -> Visibility {
        Visibility {
            shard,
            key_filter: key_filter.into(),
            inherited_filter: RefCell::default(),
            log_time_ms: log_time_ms.into(),
        }
    }

    #[inline]
    pub(crate) fn log_time_ms(&self) -> u64 {
        self.log_time_ms.get()
    }

    /// Advances the log time, in milliseconds, against which reads check expiry. A lower value is ignored.
    ///
    /// Flushes and compactions use the log time of the latest flush point instead. The tables therefore hold the state
    /// at that flush point, no matter when they are compacted.
    #[inline]
    pub fn set_log_time(&self, log_time_ms: u64) {
        self.log_time_ms.set(self.log_time_ms().max(log_time_ms));
    }

    /// Sets the log time to that of an installed snapshot, even if that is earlier.
    pub(crate) fn reset_log_time(&self, log_time_ms: u64) {
        self.log_time_ms.set(log_time_ms);
    }

    /// Restricts the tree to the keys for which `key_filter` returns true, for example after a keyspace was dropped.
    ///
    /// Other keys become invisible to reads at once and are dropped by flushes and compactions, so a later call must
    /// never widen the set. `key_filter` is also called for the internal keyspace 0.
    pub fn restrict_keys(&self, key_filter: impl Fn(KeyspaceId, &[u8]) -> bool + Send + Sync + 'static) {
        self.key_filter.replace(Some(Arc::new(move |(keyspace, key)| key_filter(keyspace, key))));
    }

    /// Marks the tree as that of a child, which owns only the keys of inherited tables for which `is_own` is true.
    ///
    /// Iterators, pages and compactions skip the other keys. Point lookups do not, so the caller must ask only for its
    /// own keys. The owner must call this after each opening, before it reads or compacts the tree.
    pub fn restrict_inherited(&self, is_own: impl Fn(KeyspaceId, &[u8]) -> bool + Send + Sync + 'static) {
        self.inherited_filter.replace(Some(Arc::new(move |(keyspace, key)| is_own(keyspace, key))));
    }

    /// Returns the filter for point lookups, which ignores [`Visibility::restrict_inherited`].
    #[inline]
    pub(crate) fn lookup_filter(&self) -> Ref<'_, Option<KeyFilter>> {
        self.key_filter.borrow()
    }

    /// Returns the filter for iterating over `version`, or `None` if the tree owns all its keys.
    pub(crate) fn key_filter(&self, version: &Version<impl Disk>) -> Option<KeyFilter> {
        let inherited = self.inherited_filter.borrow().clone();
        let inherited = inherited.filter(|_| version.live_tables().any(|live| self.is_inherited(live)));
        match (self.key_filter.borrow().clone(), inherited) {
            (Some(first), Some(second)) => Some(Arc::new(move |key| first(key) && second(key))),
            (first, second) => first.or(second),
        }
    }

    /// Whether the tree is that of a child of a split.
    pub(crate) fn is_child(&self) -> bool {
        self.inherited_filter.borrow().is_some()
    }

    pub(crate) fn is_inherited_id(&self, id: TableId) -> bool {
        self.is_child() && !is_written_by(id, self.shard)
    }

    pub(crate) fn is_inherited(&self, live: &LiveTable<impl Disk>) -> bool {
        self.is_inherited_id(live.entry.file.id)
    }

    /// Whether `live` is inherited and not `shared`, so that its rewrite frees the file.
    pub(crate) fn is_last_link(&self, live: &LiveTable<impl Disk>, shared: &SharedTables) -> bool {
        self.is_inherited(live) && !shared.contains(&live.entry.file.id.0)
    }
}
