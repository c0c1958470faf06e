//! SSTable reader: opens a table, locates keys with its filter and index, and reads blocks on demand.
//!
//! The footer and properties of an open table are always in memory. The index and filter are *pinned* in memory if the
//! store's [`MemoryBudget`] allows it. Otherwise lookups read index pages through the block cache.
//!
//! A failed read of a block or section is retried once, because a disk can return wrong bytes for an intact file.
//! Corruption that persists puts the table into one of two states:
//!
//! - *Degraded*: the filter is corrupt, or the index is corrupt but was recovered. All keys remain readable, and
//!   compaction rewrites the table.
//! - *Corrupt*: any other part is corrupt. Reads of that part fail, and compaction skips the table. The
//!   state ends if the whole table verifies later.

pub(super) mod export;
pub(crate) mod pinned;

use crate::cache::{BlockSlots, BlockSource};
use crate::disk::{ALIGN, Disk, DiskBuf, Mapped, OpenMode};
use crate::error::{DiskError, StorageError, check_crc, corruption};
use crate::key::{TreeKey, Value, encoded_key};
use crate::sst::TableId;
use crate::sst::block::compression::Compression;
use crate::sst::block::view::BlockView;
use crate::sst::block::{Block, compression_of};
use crate::sst::context::{FileRef, MemoryBudget, TableContext};
use crate::sst::filter::Filter;
use crate::sst::footer::{FOOTER_BYTES, Footer, Section};
use crate::sst::index::paged::PageDirectory;
use crate::sst::index::{BlockHandle, Head, Index, OwnedKey, prefix, rebuild, shared_prefix_len};
use crate::sst::properties::Properties;
use crate::sst::reader::pinned::{PinnedFilter, PinnedIndex, Pinning, SectionLoader, filter_bytes, index_bytes};
use crate::throttle::yield_budget::{LARGE_STEP_BYTES, yield_now};
use crate::util::lock;
use bytes::Bytes;
use std::ops::Deref;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, Weak};

/// The identity of a table file, as recorded in the manifest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TableRef {
    /// The table's ID, which must match its footer.
    pub id: TableId,
    /// The file number. See [`table_name`].
    pub number: u64,
    /// Length of the file in bytes.
    pub bytes: u64,
}

/// Returns the file name of table file `number`: 16 hexadecimal digits followed by `.sst`.
pub fn table_name(number: u64) -> String {
    format!("{number:016x}.sst")
}

/// Parses the file number from a table's file name. Returns `None` for any other name.
pub fn table_number(name: &str) -> Option<u64> {
    let digits = name.strip_suffix(".sst").filter(|digits| digits.len() == 16)?;
    u64::from_str_radix(digits, 16).ok()
}

/// An open table: a file handle plus a [`TableState`], to which it dereferences.
pub struct Table<D: Disk> {
    disk: D,
    file: D::File,
    state: Arc<TableState>,
    file_ref: Arc<FileRef>,
}

/// The in-memory state of an open table. Threads can share it, each with its own file handle.
pub struct TableState {
    path: String,
    table_ref: TableRef,
    /// Identifies this table in the block cache. Unique among the tables that share a cache.
    cache_id: u64,
    /// Cache location of each block. Empty if the index is not pinned.
    slots: Arc<BlockSlots>,
    footer: Footer,
    properties: Properties,
    budget: MemoryBudget,
    index: Option<PinnedIndex>,
    filter: Option<PinnedFilter>,
    /// State that survives a change of pinning, which creates a new `TableState`.
    shared: Arc<SharedState>,
}

#[derive(Default)]
struct SharedState {
    /// Directory for paged index lookups. It is built from the full index when that is unpinned or loaded temporarily.
    page_directory: OnceLock<PageDirectory>,
    /// The state with a temporarily loaded index. Concurrent users share it, and it is freed after the last one.
    temp_pinned: Mutex<Weak<TableState>>,
    /// The latest confirmed corruption that the table cannot work around.
    corruption: Mutex<Option<StorageError>>,
    /// Whether `corruption` is set, for the frequent checks.
    is_corrupt: AtomicBool,
    /// The first confirmed corruption of the filter. The filter is then disabled, so lookups of absent keys read a
    /// block.
    filter_corruption: OnceLock<StorageError>,
    /// The first confirmed corruption of the index, and an intact copy, taken from memory or rebuilt from the blocks.
    ///
    /// The copy stays in memory while the table is open, even when the index is unpinned and not charged to the budget.
    recovered_index: OnceLock<(StorageError, Mapped)>,
    dead_data: Arc<DeadData>,
}

/// What the engine has learned about a table's dead data since it opened the table.
#[derive(Default)]
pub(crate) struct DeadData {
    /// Bytes of older tables that this table's entries delete or overwrite, once they are measured.
    pub hidden_bytes: Measurement,
    /// The number of this table's keys that an older table has too, from the same measurement.
    pub hidden_entries: Measurement,
    /// Cost of the dead entries that scans have skipped at keys whose newest record is in this table.
    pub skip_cost: AtomicU64,
    /// The skip cost of the tables from which this one was compacted within its level.
    pub inherited_skip_cost: AtomicU64,
}

/// A number that may not be measured yet. It is stored plus 1.
#[derive(Debug, Default)]
pub(crate) struct Measurement(AtomicU64);

impl Measurement {
    pub(crate) fn get(&self) -> Option<u64> {
        self.0.load(Ordering::Relaxed).checked_sub(1)
    }

    pub(crate) fn set(&self, value: Option<u64>) {
        self.0.store(value.map_or(0, |value| value.saturating_add(1)), Ordering::Relaxed);
    }
}

/// An open table without a file handle, which can be sent to another thread.
#[derive(Clone)]
pub(crate) struct DetachedTable {
    state: Arc<TableState>,
    file_ref: Arc<FileRef>,
}

impl DetachedTable {
    /// Combines the table with `file`, which `disk` opened at the table's path.
    ///
    /// The file closes before `file_ref` can queue the path for deletion. This order matters: the last close of an
    /// unlinked file blocks while the kernel frees its space.
    pub(crate) fn attach<D: Disk>(self, disk: D, file: D::File) -> Arc<Table<D>> {
        Arc::new(Table { disk, file, state: self.state, file_ref: self.file_ref })
    }
}

impl Deref for DetachedTable {
    type Target = TableState;
    fn deref(&self) -> &TableState {
        &self.state
    }
}

impl<D: Disk> Deref for Table<D> {
    type Target = TableState;
    fn deref(&self) -> &TableState {
        &self.state
    }
}

/// Result of looking up a key in one block.
#[derive(Clone, Debug)]
pub enum GetResult {
    /// The block holds this value, which may have expired.
    Value(Value),
    /// The block holds a tombstone for the key.
    Deleted,
    /// The block has no entry for the key.
    NotFound,
}

impl GetResult {
    /// Returns the value, or `None` if the key is deleted or absent.
    pub fn value(self) -> Option<Value> {
        match self {
            GetResult::Value(value) => Some(value),
            GetResult::Deleted | GetResult::NotFound => None,
        }
    }
}

impl<D: Disk> Table<D> {
    /// Returns the table unchanged, or the underlying error if it is degraded.
    pub(crate) fn reject_degraded(self: Arc<Table<D>>) -> Result<Arc<Table<D>>, StorageError> {
        self.degradation().map_or(Ok(self), Err)
    }

    /// Opens the table at `path` and verifies its footer and properties. See [`TableState::degradation`] for one that
    /// opens with damage.
    ///
    /// The index and filter are verified and pinned if they fit in the budget of `context`, and are otherwise verified
    /// when first read. `cache_id` must be unique among the tables that share a block cache.
    ///
    /// # Errors
    /// - [`StorageError::Corruption`] if the file is missing, does not match `table_ref`, or fails verification.
    /// - [`StorageError::UnsupportedVersion`] or [`StorageError::ObsoleteVersion`] if the table has another format.
    /// - [`StorageError::Disk`] if a read fails.
    pub async fn open_lenient(
        disk: D,
        path: String,
        table_ref: TableRef,
        cache_id: u64,
        context: &TableContext,
    ) -> Result<Arc<Table<D>>, StorageError> {
        let file = match disk.open(&path, OpenMode::Read).await {
            Err(DiskError::NotFound { .. }) => {
                return Err(corruption(&path, 0, format!("table {}", table_ref.id), "no file"));
            }
            file => file?,
        };
        let bytes = disk.size(&file).await?;
        if bytes != table_ref.bytes || bytes < ALIGN as u64 || !bytes.is_multiple_of(ALIGN as u64) {
            return Err(corruption(&path, bytes, format!("{} bytes", table_ref.bytes), format!("{bytes} bytes")));
        }
        let last = read_span(&disk, &file, &path, bytes - FOOTER_BYTES as u64, FOOTER_BYTES).await?;
        let footer = Footer::decode(&last, bytes, &path)?;
        if footer.id != table_ref.id {
            return Err(corruption(
                &path,
                bytes - FOOTER_BYTES as u64,
                format!("table {}", table_ref.id),
                format!("table {}", footer.id),
            ));
        }
        let properties = read_properties(&disk, &file, &path, &footer).await?;
        let state = TableState {
            path: path.clone(),
            table_ref,
            cache_id,
            slots: Arc::default(),
            footer,
            properties,
            budget: context.budget.clone(),
            index: None,
            filter: None,
            shared: Arc::default(),
        };
        let file_ref = FileRef::new(path, context.obsolete.clone());
        let table = Table { disk, file, state: Arc::new(state), file_ref };
        table.with_pinning(table.state.pinning_within_budget()).await
    }

    /// Returns a new handle to this table that pins exactly `pinning`, even if that exceeds the memory budget.
    ///
    /// A section that fails verification twice is recorded as corrupt.
    pub(crate) async fn with_pinning(&self, pinning: Pinning) -> Result<Arc<Table<D>>, StorageError> {
        let state = &self.state;
        let index = match &state.index {
            _ if pinning < Pinning::Index => None,
            Some(index) => Some(index.clone()),
            None => Some(self.load_index(&state.budget).await?),
        };
        let filter = match &state.filter {
            _ if pinning < Pinning::All => None,
            Some(filter) => Some(filter.clone()),
            None => self.load_filter().await?,
        };
        let slots = match (&state.index, &index) {
            (Some(_), Some(_)) => state.slots.clone(),
            (None, Some(_)) => Arc::new(BlockSlots::new(state.footer.blocks as usize)),
            (_, None) => Arc::default(),
        };
        if index.is_none() {
            state.build_page_directory();
        }
        Ok(Arc::new(self.with_sections(index, filter, slots)))
    }

    /// Returns a handle that has the index in memory for as long as the handle lives. Block caching is unaffected.
    ///
    /// A temporarily loaded index is not charged to the budget, because that would force other tables to unpin theirs.
    pub(crate) async fn with_index(&self) -> Result<Table<D>, StorageError> {
        if self.state.index.is_some() {
            return Ok(self.with_state(self.state.clone()));
        }
        // Poisoning is harmless: a panic under this lock cannot leave a partial update.
        let temp_pinned = || lock(&self.state.shared.temp_pinned);
        let state = temp_pinned().upgrade();
        if let Some(state) = state {
            return Ok(self.with_state(state));
        }
        let index = self.load_index(&MemoryBudget::default()).await?;
        let table = self.with_sections(Some(index), self.state.filter.clone(), self.state.slots.clone());
        table.state.build_page_directory();
        *temp_pinned() = Arc::downgrade(&table.state);
        Ok(table)
    }

    /// Returns a handle to the same file with a different `state`.
    fn with_state(&self, state: Arc<TableState>) -> Table<D> {
        Table { disk: self.disk.clone(), file: self.file.clone(), state, file_ref: self.file_ref.clone() }
    }

    fn with_sections(
        &self,
        index: Option<PinnedIndex>,
        filter: Option<PinnedFilter>,
        slots: Arc<BlockSlots>,
    ) -> Table<D> {
        let TableState { path, table_ref, cache_id, footer, properties, budget, shared, .. } = &*self.state;
        let state = TableState {
            path: path.clone(),
            table_ref: *table_ref,
            cache_id: *cache_id,
            slots,
            footer: footer.clone(),
            properties: properties.clone(),
            budget: budget.clone(),
            index,
            filter,
            shared: shared.clone(),
        };
        self.with_state(Arc::new(state))
    }

    fn loader(&self) -> SectionLoader<'_, D> {
        let is_multi_keyspace = self.state.is_multi_keyspace();
        SectionLoader { disk: &self.disk, file: &self.file, path: &self.path, footer: &self.footer, is_multi_keyspace }
    }

    /// Loads the index and charges it to `budget`. Retries once, then tries to rebuild it from the blocks.
    pub(super) async fn load_index(&self, budget: &MemoryBudget) -> Result<PinnedIndex, StorageError> {
        if let Some((_, bytes)) = self.shared.recovered_index.get() {
            return Ok(self.loader().pin_index(bytes.clone(), budget).await);
        }
        let mut read = self.loader().index(budget).await;
        if read.is_err() {
            read = self.loader().index(budget).await;
        }
        let Err(error) = read else { return read };
        match self.rebuild_index(&error).await {
            Some(bytes) => Ok(self.loader().pin_index(bytes, budget).await),
            None => {
                self.record_corruption(&error);
                Err(error)
            }
        }
    }

    /// Rebuilds a corrupt index from the blocks and keeps the result. Returns `None` if that is not possible.
    async fn rebuild_index(&self, error: &StorageError) -> Option<Mapped> {
        // A failed rebuild marks the table corrupt. Do not try again, or every lookup would reread all blocks.
        if !error.is_corruption() || self.is_corrupt() {
            return None;
        }
        let section = rebuild::index(self).await.ok().flatten()?;
        Some(self.keep_recovered_index(Mapped::new(section), error))
    }

    /// Loads the filter, with one retry. Returns `None` if the table has no filter or the filter is corrupt.
    async fn load_filter(&self) -> Result<Option<PinnedFilter>, StorageError> {
        if !self.has_filter() {
            return Ok(None);
        }
        let filter = match self.loader().filter(&self.budget).await {
            Ok(filter) => Ok(filter),
            Err(_) => self.loader().filter(&self.budget).await,
        };
        filter.or_else(|error| {
            self.record_corruption_in(Some(&self.footer.filter), &error);
            if self.has_filter() { Err(error) } else { Ok(None) }
        })
    }

    /// Returns the table without its file handle, for use on another thread.
    pub(crate) fn detach(&self) -> DetachedTable {
        DetachedTable { state: self.state.clone(), file_ref: self.file_ref.clone() }
    }

    /// Returns a handle that shares this table's file handle and state, and reads through `disk`.
    pub(crate) fn with_disk<E: Disk<File = D::File>>(&self, disk: E) -> Arc<Table<E>> {
        self.detach().attach(disk, self.file.clone())
    }

    /// Returns the in-memory state. Holding it does not keep the file alive.
    pub(crate) fn state(&self) -> Arc<TableState> {
        self.state.clone()
    }

    /// Marks the table as removed from the manifest. Its file is queued for deletion when the last handle is dropped.
    pub fn mark_obsolete(&self) {
        self.file_ref.mark_obsolete();
    }

    /// Returns the on-disk bytes of the index, filter or properties, from memory if pinned, or else read and verified.
    ///
    /// A section that fails verification twice is recorded as corrupt.
    pub(super) async fn section_bytes(&self, section: &Section) -> Result<Mapped, StorageError> {
        if let Some(bytes) = self.pinned_section(section) {
            return Ok(bytes.clone());
        }
        let source = self.loader();
        match source.section(section).await {
            Ok(bytes) => Ok(bytes),
            Err(_) if *section == self.footer.index => Ok(self.load_index(&MemoryBudget::default()).await?.bytes),
            Err(_) => {
                let retry = source.section(section).await;
                retry.inspect_err(|error| self.record_corruption_in(Some(section), error))
            }
        }
    }

    /// Reads and verifies a block, and offers it to `cache`. This does not first look the block up in the cache.
    ///
    /// # Errors
    /// Fails if the block cannot be read or verified in 2 attempts. If the cause is corruption, the table is marked
    /// corrupt.
    pub async fn read_block(&self, handle: BlockHandle, cache: &impl BlockSource) -> Result<Block, StorageError> {
        // Pinning keeps the future of `fetch` from holding two copies of this one.
        let read = pin!(async {
            let _permit = cache.admit_read(handle.bytes as usize).await;
            let block = match self.read_once(handle).await {
                Ok(block) => block,
                Err(_) => self.read_once(handle).await.inspect_err(|error| self.record_corruption(error))?,
            };
            cache.insert((self.cache_id, &self.slots), handle.number, &block);
            Ok(block)
        });
        cache.fetch((self.cache_id, handle.number), read).await
    }

    async fn read_once(&self, handle: BlockHandle) -> Result<Block, StorageError> {
        let bytes = self.read_raw(handle.offset, handle.bytes as usize).await?;
        self.verify_block(bytes, handle)
    }

    /// Reads and verifies a block, bypassing the cache, and returns the codec that it is stored with.
    ///
    /// # Errors
    /// Fails if the block cannot be read or verified. There is no retry, and the table is not marked corrupt.
    pub async fn compression_of(&self, handle: BlockHandle) -> Result<Compression, StorageError> {
        let bytes = self.read_raw(handle.offset, handle.bytes as usize).await?;
        self.verify_block(bytes.clone(), handle)?;
        Ok(compression_of(&bytes).unwrap_or_default())
    }

    /// Reads `bytes` bytes at `offset` of the file without verifying them. No alignment is required.
    ///
    /// # Errors
    /// [`StorageError::Corruption`] if the file ends too early, and [`StorageError::Disk`] if the read fails.
    pub async fn read_raw(&self, offset: u64, bytes: usize) -> Result<Bytes, StorageError> {
        read_span(&self.disk, &self.file, &self.path, offset, bytes).await
    }

    /// Like [`Table::read_raw`], for a large block. Yields while it prepares the buffer.
    pub(super) async fn read_large(&self, handle: BlockHandle) -> Result<Bytes, StorageError> {
        let bytes = handle.bytes as usize;
        let buf = DiskBuf::zeroed_in_steps(handle.offset as usize % ALIGN + bytes, LARGE_STEP_BYTES, yield_now).await;
        let read = self.disk.read_at(&self.file, handle.offset / ALIGN as u64 * ALIGN as u64, buf).await;
        span_of(read, &self.path, handle.offset, handle.offset as usize % ALIGN, bytes)
    }

    /// Fails if another program has deleted the file. An open file stays readable, but only until the next start.
    pub(super) fn check_path(&self) -> Result<(), StorageError> {
        self.disk.check_path(self.path(), None).map_err(|_| corruption(self.path(), 0, "a table", "no such file"))
    }
}

impl TableState {
    /// Returns the table's ID, file number and length.
    pub fn table_ref(&self) -> TableRef {
        self.table_ref
    }
    /// Returns the path of the file.
    pub fn path(&self) -> &str {
        &self.path
    }
    /// Returns the table's key range and statistics.
    pub fn properties(&self) -> &Properties {
        &self.properties
    }
    /// Returns which sections are pinned. A table without a filter counts as fully pinned once its index is.
    pub(crate) fn pinning(&self) -> Pinning {
        match (&self.index, &self.filter) {
            (None, _) => Pinning::Nothing,
            (Some(_), None) if self.has_filter() => Pinning::Index,
            (Some(_), _) => Pinning::All,
        }
    }
    /// Returns the memory in bytes needed to pin the index, and to pin the filter.
    pub(crate) fn pinnable_bytes(&self) -> (usize, usize) {
        (
            index_bytes(&self.footer, self.is_multi_keyspace()),
            if self.has_filter() { filter_bytes(&self.footer) } else { 0 },
        )
    }
    /// Returns whether the table has keys of several keyspaces.
    fn is_multi_keyspace(&self) -> bool {
        self.properties.smallest().0 != self.properties.largest().0
    }
    /// Returns the highest pinning level that fits in the remaining budget.
    fn pinning_within_budget(&self) -> Pinning {
        let (index, filter) = self.pinnable_bytes();
        match () {
            () if self.budget.has_capacity(index + filter) => Pinning::All,
            () if self.budget.has_capacity(index) => Pinning::Index,
            () => Pinning::Nothing,
        }
    }
    /// Returns the index, filter or properties section that contains file offset `offset`, if any.
    pub(super) fn section_at(&self, offset: u64) -> Option<&Section> {
        let Footer { index, filter, properties, .. } = &self.footer;
        [index, filter, properties].into_iter().find(|section| section.range.contains(&offset))
    }
    /// Returns the on-disk bytes of `section` if it is pinned.
    pub(super) fn pinned_section(&self, section: &Section) -> Option<&Mapped> {
        match (&self.index, &self.filter) {
            (Some(index), _) if *section == self.footer.index => Some(&index.bytes),
            (_, Some(filter)) if *section == self.footer.filter => Some(&filter.bytes),
            _ => None,
        }
    }
    /// Returns whether the table was written with a filter that is not known to be corrupt.
    pub fn has_filter(&self) -> bool {
        self.footer.filter_partitions > 0 && self.shared.filter_corruption.get().is_none()
    }
    /// Returns whether the filter failed to build or is corrupt. A table with one block needs no filter and lacks none.
    pub(crate) fn lacks_filter(&self) -> bool {
        !self.has_filter() && self.footer.blocks > 1
    }
    /// Returns the error that made the table degraded, if any.
    ///
    /// A degraded table has a corrupt filter or index on disk. It serves all its keys, but should be rewritten.
    pub fn degradation(&self) -> Option<StorageError> {
        let of_index = || self.shared.recovered_index.get().map(|(error, _)| error);
        self.shared.filter_corruption.get().or_else(of_index).cloned()
    }
    /// Returns whether [`TableState::degradation`] would return an error.
    pub(crate) fn is_degraded(&self) -> bool {
        self.shared.filter_corruption.get().is_some() || self.shared.recovered_index.get().is_some()
    }
    /// Returns the intact copy of the index, if the index on disk is corrupt and was recovered.
    pub(super) fn recovered_index(&self) -> Option<&Mapped> {
        self.shared.recovered_index.get().map(|(_, bytes)| bytes)
    }
    /// Returns the record of the table's dead data.
    pub(crate) fn dead_data(&self) -> &Arc<DeadData> {
        &self.shared.dead_data
    }
    /// Returns the decoded footer.
    pub(crate) fn footer(&self) -> &Footer {
        &self.footer
    }
    /// Returns the error that marked the table corrupt, if any. Compaction skips corrupt tables.
    pub fn corruption(&self) -> Option<StorageError> {
        self.is_corrupt().then(|| lock(&self.shared.corruption).clone())?
    }
    /// Returns whether the table has been marked corrupt.
    pub fn is_corrupt(&self) -> bool {
        self.shared.is_corrupt.load(Ordering::Relaxed)
    }
    /// Sets or clears the mark of corruption.
    pub(crate) fn set_corruption(&self, error: Option<StorageError>) {
        let mut mark = lock(&self.shared.corruption);
        self.shared.is_corrupt.store(error.is_some(), Ordering::Relaxed);
        *mark = error;
    }
    /// Marks the table corrupt if `error` is corruption. Call this only after a retry has failed. The latest error
    /// is kept, so that a scan knows the block that the previous scan has failed to read.
    pub(crate) fn record_corruption(&self, error: &StorageError) {
        if error.is_corruption() {
            self.set_corruption(Some(error.clone()));
        }
    }

    /// Like [`TableState::record_corruption`], but for an error in `section`, which may only degrade the table.
    ///
    /// A table works without its filter, and without the index on disk if an intact copy is pinned. Compaction later
    /// writes both again.
    pub(super) fn record_corruption_in(&self, section: Option<&Section>, error: &StorageError) {
        let index = &self.footer.index;
        let is_valid = |bytes: &&Mapped| self.footer.id.checksum(index.range.start, bytes) == index.crc;
        let pinned = section
            .filter(|section| *section == index)
            .and_then(|section| self.pinned_section(section))
            .filter(is_valid);
        match pinned {
            _ if !error.is_corruption() => {}
            Some(bytes) => drop(self.keep_recovered_index(bytes.clone(), error)),
            None if section == Some(&self.footer.filter) => {
                self.shared.filter_corruption.get_or_init(|| {
                    tracing::warn!("reads continue without the corrupt filter of an SSTable: {error}; check the disk");
                    error.clone()
                });
            }
            None => self.record_corruption(error),
        }
    }

    /// Keeps the intact index `bytes` in place of the corrupt index on disk, and returns the kept copy.
    fn keep_recovered_index(&self, bytes: Mapped, error: &StorageError) -> Mapped {
        let (_, bytes) = self.shared.recovered_index.get_or_init(|| {
            tracing::warn!("reads continue with a copy of the corrupt index of an SSTable: {error}; check the disk");
            (error.clone(), bytes)
        });
        bytes.clone()
    }

    /// Returns the index, or `None` if it is not in memory.
    #[inline]
    pub fn index(&self) -> Option<Index<'_>> {
        let pinned = self.index.as_ref()?;
        Some(Index::of(&pinned.bytes, &self.footer)?.with_aids(&pinned.aids))
    }
    /// Returns the head of block `number` with its whole key, if the index is in memory and has one.
    pub(crate) fn head(&self, number: usize) -> Option<Head> {
        let mut head = self.index()?.head(number)?;
        let shared = self.properties.smallest().1.get(..usize::from(self.footer.shared_prefix_bytes))?;
        head.key.1.splice(..0, shared.iter().copied());
        Some(head)
    }
    /// Returns up to `max` encoded keys that split the table into parts of about equal size.
    ///
    /// Returns `None` if the index is not in memory.
    pub(crate) fn separators(&self, max: usize) -> Option<Vec<Vec<u8>>> {
        let index = self.index()?;
        let smallest = self.properties.smallest().1;
        let shared = smallest.get(..usize::from(self.footer.shared_prefix_bytes))?;
        let blocks = index.blocks();
        let parts = index.blocks().min(max + 1);
        let whole = |(keyspace, rest): OwnedKey| encoded_key((keyspace, &[shared, &rest].concat()));
        (1..parts).map(|part| index.separator(part * blocks / parts).map(whole)).collect()
    }

    /// Returns the filter, or `None` if the table has none or it is not pinned.
    pub fn filter(&self) -> Option<Filter<'_>> {
        Filter::new(&self.filter.as_ref()?.bytes, self.footer.filter_partitions)
    }

    /// Returns the directory for paged lookups, or `None` if it is not built yet.
    pub(super) fn page_directory(&self) -> Option<&PageDirectory> {
        self.shared.page_directory.get()
    }
    fn build_page_directory(&self) {
        if let (Some(pinned), Some(index)) = (&self.index, self.index()) {
            self.shared.page_directory.get_or_init(|| PageDirectory::new(&index, &pinned.bytes));
        }
    }
    /// Returns the 8-byte prefix of `key` that the index compares first.
    pub(super) fn prefix_of(&self, key: TreeKey<'_>) -> u64 {
        prefix(key.1, usize::from(self.footer.shared_prefix_bytes))
    }

    /// Prefetches the index entry of block `number`, if the index is in memory.
    pub(crate) fn prefetch_handle(&self, number: usize) {
        self.index().into_iter().for_each(|index| index.prefetch_handle(number));
    }

    /// Returns the location of block `number`. The index must be in memory.
    pub(crate) fn block_handle(&self, number: usize) -> Result<BlockHandle, StorageError> {
        let handle = self.index().and_then(|index| index.handle(number));
        handle.ok_or_else(|| self.missing_block_error(number))
    }

    pub(super) fn missing_block_error(&self, number: usize) -> StorageError {
        corruption(&self.path, self.footer.index.range.start, format!("block {number}"), "none")
    }

    /// Returns the number of the only block that can contain `key`, whose hash is `hash`.
    ///
    /// Returns `None` if the key range or the filter rules the key out. The index must be in memory, or the result is
    /// always `None`.
    pub fn locate(&self, key: TreeKey<'_>, hash: u64) -> Option<usize> {
        let may_be = self.properties.covers(key) && self.may_contain(hash);
        if may_be { self.index()?.find(key) } else { None }
    }

    /// Like [`TableState::cache_ref`], but in the form that cache insertion needs.
    pub(crate) fn cache_ref_shared(&self) -> (u64, &Arc<BlockSlots>) {
        (self.cache_id, &self.slots)
    }

    /// Returns the cache ID and slot array that identify this table in block cache lookups.
    #[inline]
    pub fn cache_ref(&self) -> (u64, &BlockSlots) {
        (self.cache_id, &self.slots)
    }

    /// Returns whether the table may contain a key with this hash. Without a pinned filter, the result is `true`.
    #[inline]
    pub(crate) fn may_contain(&self, hash: u64) -> bool {
        self.filter().is_none_or(|filter| filter.may_contain(self.table_ref.id.filter_hash(hash)))
    }

    /// Prefetches the memory that [`TableState::may_contain`] reads.
    #[inline]
    pub(crate) fn prefetch_filter(&self, hash: u64) {
        if let Some(filter) = self.filter() {
            filter.prefetch(self.table_ref.id.filter_hash(hash));
        }
    }

    /// Verifies and decodes the stored `bytes` of a block.
    pub(crate) fn verify_block(&self, bytes: Bytes, handle: BlockHandle) -> Result<Block, StorageError> {
        Block::verify(bytes, &self.table_ref.id, handle.offset, &self.path)
    }
}

/// Looks up `key`, whose hash is `hash`, in `block`. A value is copied out of the block, and expiry is not checked.
pub fn find_in(block: BlockView<'_>, key: TreeKey<'_>, hash: u64) -> GetResult {
    let Some(entry) = block.find(key, hash) else { return GetResult::NotFound };
    entry.record.to_value().map_or(GetResult::Deleted, GetResult::Value)
}

async fn read_properties<D: Disk>(
    disk: &D,
    file: &D::File,
    path: &str,
    footer: &Footer,
) -> Result<Properties, StorageError> {
    let Section { range, crc } = &footer.properties;
    let bytes = read_span(disk, file, path, range.start, (range.end - range.start) as usize).await?;
    check_crc(path, range.start, *crc, footer.id.checksum(range.start, &bytes))?;
    let skips = |properties: &Properties| {
        footer.shared_prefix_bytes <= shared_prefix_len(properties.smallest(), properties.largest())
    };
    let properties = Properties::decode(&bytes).filter(skips);
    properties.ok_or_else(|| corruption(path, range.start, "properties", "none"))
}

/// Converts the error of a read from an open table. The disk may have closed the file, and finds out only now that it
/// is missing.
fn read_error(error: DiskError) -> StorageError {
    match error {
        DiskError::NotFound { path } => corruption(&path, 0, "a table", "no file"),
        error => error.into(),
    }
}

struct BufOwner(DiskBuf);

impl AsRef<[u8]> for BufOwner {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

/// Reads `bytes` bytes at `offset` with one read of whole sectors. The result is a slice of the whole read buffer.
pub(crate) async fn read_span<D: Disk>(
    disk: &D,
    file: &D::File,
    path: &str,
    offset: u64,
    bytes: usize,
) -> Result<Bytes, StorageError> {
    let sector_bytes = disk.sector_bytes();
    let skip = (offset % sector_bytes as u64) as usize;
    let buf = DiskBuf::for_sectors((skip + bytes).next_multiple_of(sector_bytes));
    span_of(disk.read_at(file, offset - skip as u64, buf).await, path, offset, skip, bytes)
}

/// Returns the `bytes` bytes at file offset `offset`, from a read that began `skip` bytes earlier.
fn span_of(
    (read, buf): (Result<usize, DiskError>, DiskBuf),
    path: &str,
    offset: u64,
    skip: usize,
    bytes: usize,
) -> Result<Bytes, StorageError> {
    let got = read.map_err(read_error)?;
    if got < skip + bytes {
        return Err(corruption(path, offset, format!("{bytes} bytes"), format!("{} bytes", got.saturating_sub(skip))));
    }
    Ok(Bytes::from_owner(BufOwner(buf)).slice(skip..skip + bytes))
}
