//! An open table: point lookups over its mapped index and filter, blocks read when needed.

pub(super) mod export;
pub(crate) mod pinned;

use crate::cache::{BlockSlots, BlockSource};
use crate::disk::{ALIGN, Disk, DiskBuf, Mapped, OpenMode};
use crate::error::{DiskError, StorageError, corruption};
use crate::key::{TreeKey, Value, encode_key};
use crate::sst::block::compression::Compression;
use crate::sst::block::view::BlockView;
use crate::sst::block::{Block, compression_of};
use crate::sst::context::{FileRef, MemoryBudget, TableContext};
use crate::sst::filter::Filter;
use crate::sst::footer::{FOOTER_BYTES, Footer, Section};
use crate::sst::index::paged::PageDirectory;
use crate::sst::index::{BlockHandle, Index, prefix, rebuild, shared_prefix_len};
use crate::sst::properties::Properties;
use crate::sst::reader::pinned::{PinnedFilter, PinnedIndex, Pinning, SectionLoader, filter_bytes, index_bytes};
use crate::sst::{TableId, format_v1};
use bytes::Bytes;
use std::ops::Deref;
use std::sync::{Arc, Mutex, OnceLock, PoisonError, Weak};

/// What the manifest knows of a table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TableRef {
    /// Its id.
    pub id: TableId,
    /// The number in its file's name.
    pub number: u64,
    /// The file's length.
    pub bytes: u64,
}

/// The name of table file `number`, in its directory.
pub fn table_name(number: u64) -> String {
    format!("{number:016x}.sst")
}

/// The number in a table file's name.
pub fn table_number(name: &str) -> Option<u64> {
    let digits = name.strip_suffix(".sst").filter(|digits| digits.len() == 16)?;
    u64::from_str_radix(digits, 16).ok()
}

/// An open table, shared by its readers.
pub struct Table<D: Disk> {
    disk: D,
    file: D::File,
    state: Arc<TableState>,
    file_ref: Arc<FileRef>,
}

/// What is known of an open table without its disk: the same for readers on other threads, each with a file of their own.
pub struct TableState {
    path: String,
    table_ref: TableRef,
    /// Tells it from every other table of this process in the block cache.
    cache_id: u64,
    /// Where its blocks are there; of no blocks when its index is not in memory.
    slots: Arc<BlockSlots>,
    footer: Footer,
    properties: Properties,
    budget: MemoryBudget,
    index: Option<PinnedIndex>,
    filter: Option<PinnedFilter>,
    /// What the table has in common with itself as it was opened before.
    shared: Arc<SharedState>,
}

#[derive(Default)]
struct SharedState {
    /// What lookups go by when its index is not in memory, once it was read.
    page_directory: OnceLock<PageDirectory>,
    /// The table with its index in memory, while somebody needs all of that: they share it.
    temp_pinned: Mutex<Weak<TableState>>,
    /// The first thing found wrong with its bytes.
    corruption: OnceLock<StorageError>,
    /// The first thing found wrong with its filter: it has none any more, and lookups of keys that are not there read a block.
    filter_corruption: OnceLock<StorageError>,
    /// The first thing found wrong with its index, and what it was, from memory or made again from its blocks: that stays, beside the room.
    recovered_index: OnceLock<(StorageError, Mapped)>,
}

/// An open table on its way to another disk, where it has a file of its own.
#[derive(Clone)]
pub(crate) struct DetachedTable {
    state: Arc<TableState>,
    file_ref: Arc<FileRef>,
}

impl DetachedTable {
    /// The table through a file that this disk opened at its path. All files have to go before the name does: whoever closes one last
    /// that has no name any more frees its blocks, and waits for that.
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

/// What a block says of a key.
#[derive(Clone, Debug)]
pub enum GetResult {
    /// This version.
    Value(Value),
    /// Deleted here.
    Deleted,
    /// Not in it.
    NotFound,
}

impl GetResult {
    /// The value, if there is one.
    pub fn value(self) -> Option<Value> {
        match self {
            GetResult::Value(value) => Some(value),
            GetResult::Deleted | GetResult::NotFound => None,
        }
    }
}

impl<D: Disk> Table<D> {
    /// Opens the table at `path`, checking footer and properties, and index and filter as far as there is room for them: what is not
    /// in memory is checked when it is read. `handle` is its number in the block cache.
    pub async fn open(
        disk: D,
        path: String,
        table_ref: TableRef,
        cache_id: u64,
        context: &TableContext,
    ) -> Result<Arc<Table<D>>, StorageError> {
        Table::open_lenient(disk, path, table_ref, cache_id, context).await?.reject_degraded()
    }

    /// This one, unless it is worn.
    pub(crate) fn reject_degraded(self: Arc<Table<D>>) -> Result<Arc<Table<D>>, StorageError> {
        self.degradation().map_or(Ok(self), Err)
    }

    /// The same where it may be worn: it has all its keys then, and no filter, or an index that is not the file's.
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

    /// The same table with so much of it in memory, whether there is room or not. What fails its check twice is remembered as damage.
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

    /// The same table with its index in memory while this is kept, blocks being cached as they are by now. It takes nothing of the room:
    /// what comes and goes would have others let go what they need.
    pub(crate) async fn with_index(&self) -> Result<Table<D>, StorageError> {
        if self.state.index.is_some() {
            return Ok(self.with_state(self.state.clone()));
        }
        // Nothing is left half changed by a panic under this lock.
        let temp_pinned = || self.state.shared.temp_pinned.lock().unwrap_or_else(PoisonError::into_inner);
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

    /// This file, with so much known of it.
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

    pub(super) async fn load_index(&self, budget: &MemoryBudget) -> Result<PinnedIndex, StorageError> {
        if let Some((_, bytes)) = self.shared.recovered_index.get() {
            return Ok(self.loader().pin_index(bytes.clone(), budget));
        }
        let mut read = self.loader().index(budget).await;
        if read.is_err() {
            read = self.loader().index(budget).await;
        }
        let Err(error) = read else { return read };
        match self.rebuild_index(&error).await {
            Some(bytes) => Ok(self.loader().pin_index(bytes, budget)),
            None => {
                self.record_corruption(&error);
                Err(error)
            }
        }
    }

    /// The index from the blocks, where it is damaged and they are not.
    async fn rebuild_index(&self, error: &StorageError) -> Option<Mapped> {
        // Looked for once: where a block is damaged too, all of them would be read again for each who asks.
        if !error.is_corruption() || self.is_corrupt() || self.footer.version == 1 {
            return None;
        }
        let section = rebuild::index(self).await.ok().flatten()?;
        Some(self.keep_recovered_index(Mapped::new(section), error))
    }

    /// None when it has none, or none any more.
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

    /// The same table without its disk, for another thread.
    pub(crate) fn detach(&self) -> DetachedTable {
        DetachedTable { state: self.state.clone(), file_ref: self.file_ref.clone() }
    }

    /// Whether another open table is this one with the same of it in memory.
    pub(crate) fn shares_state_with<E: Disk>(&self, other: &Table<E>) -> bool {
        Arc::ptr_eq(&self.state, &other.state)
    }

    /// This file, with as much in memory as another open table of the same has.
    pub(crate) fn with_state_of<E: Disk>(&self, other: &Table<E>) -> Arc<Table<D>> {
        Arc::new(self.with_state(other.state.clone()))
    }

    /// The manifest no longer names it: its file goes when its last reader has gone.
    pub fn mark_obsolete(&self) {
        self.file_ref.mark_obsolete();
    }

    /// Index, filter or properties as they stand in the file: from memory, else read and verified. What fails twice is remembered as
    /// damage.
    pub(super) async fn section_bytes(&self, section: &Section) -> Result<Mapped, StorageError> {
        if let Some(bytes) = self.pinned_section(section) {
            return Ok(bytes.clone());
        }
        let source = self.loader();
        match source.section(section, "a section", &|_| true).await {
            Ok(bytes) => Ok(bytes),
            Err(_) if *section == self.footer.index && self.footer.version > 1 => {
                Ok(self.load_index(&MemoryBudget::default()).await?.bytes)
            }
            Err(_) => {
                let retry = source.section(section, "a section", &|_| true).await;
                retry.inspect_err(|error| self.record_corruption_in(Some(section), error))
            }
        }
    }

    /// Reads a block, verifies it, and keeps it in `cache`. One that fails is read once more: the disk may have given the
    /// wrong bytes of a sound file. What fails twice is remembered as damage.
    pub async fn read_block(&self, handle: BlockHandle, cache: &impl BlockSource) -> Result<Block, StorageError> {
        let read = async {
            let block = match self.read_once(handle).await {
                Ok(block) => block,
                Err(_) => self.read_once(handle).await.inspect_err(|error| self.record_corruption(error))?,
            };
            cache.insert((self.cache_id, &self.slots), handle.number, &block);
            Ok(block)
        };
        cache.fetch((self.cache_id, handle.number), read).await
    }

    async fn read_once(&self, handle: BlockHandle) -> Result<Block, StorageError> {
        let bytes = self.read_raw(handle.offset, handle.bytes as usize).await?;
        self.verify_block(bytes, handle)
    }

    /// How a block was made smaller. It is read and verified past the block cache, once: a failure is told and forgotten.
    pub async fn compression_of(&self, handle: BlockHandle) -> Result<Compression, StorageError> {
        let bytes = self.read_raw(handle.offset, handle.bytes as usize).await?;
        self.verify_block(bytes.clone(), handle)?;
        // Version 1 stored blocks as they were.
        let stored = (self.footer.version > 1).then(|| compression_of(&bytes));
        Ok(stored.flatten().unwrap_or_default())
    }

    /// Bytes of the file, unverified. A range behind the file's end is damage.
    pub async fn read_raw(&self, offset: u64, bytes: usize) -> Result<Bytes, StorageError> {
        read_span(&self.disk, &self.file, &self.path, offset, bytes).await
    }
}

impl TableState {
    /// Id, file number, length.
    pub fn table_ref(&self) -> TableRef {
        self.table_ref
    }
    /// The file's path.
    pub fn path(&self) -> &str {
        &self.path
    }
    /// What it holds, in numbers.
    pub fn properties(&self) -> &Properties {
        &self.properties
    }
    /// What of it is in memory.
    pub(crate) fn pinning(&self) -> Pinning {
        match (&self.index, &self.filter) {
            (None, _) => Pinning::Nothing,
            (Some(_), None) if self.has_filter() => Pinning::Index,
            (Some(_), _) => Pinning::All,
        }
    }
    /// What index and filter take in memory when they are there, bytes.
    pub(crate) fn pinnable_bytes(&self) -> (usize, usize) {
        (
            index_bytes(&self.footer, self.is_multi_keyspace()),
            if self.has_filter() { filter_bytes(&self.footer) } else { 0 },
        )
    }
    /// Whether it has keys of several keyspaces.
    fn is_multi_keyspace(&self) -> bool {
        self.properties.smallest().0 != self.properties.largest().0
    }
    /// As much of it as there is room for.
    fn pinning_within_budget(&self) -> Pinning {
        let (index, filter) = self.pinnable_bytes();
        match () {
            () if self.budget.has_capacity(index + filter) => Pinning::All,
            () if self.budget.has_capacity(index) => Pinning::Index,
            () => Pinning::Nothing,
        }
    }
    /// Index, filter or properties, where a byte of the file belongs to one.
    pub(super) fn section_at(&self, offset: u64) -> Option<&Section> {
        let Footer { index, filter, properties, .. } = &self.footer;
        [index, filter, properties].into_iter().find(|section| section.range.contains(&offset))
    }
    /// A section as it stands in the file, if it is in memory.
    pub(super) fn pinned_section(&self, section: &Section) -> Option<&Mapped> {
        match (&self.index, &self.filter) {
            (Some(index), _) if *section == self.footer.index && self.footer.version > 1 => Some(&index.bytes),
            (_, Some(filter)) if *section == self.footer.filter => Some(&filter.bytes),
            _ => None,
        }
    }
    /// Whether it was made with a filter, and that is sound as far as is known.
    pub fn has_filter(&self) -> bool {
        self.footer.filter_partitions > 0 && self.shared.filter_corruption.get().is_none()
    }
    /// Whether its filter could not be made, or is damaged: one of a single block needs none.
    pub(crate) fn lacks_filter(&self) -> bool {
        !self.has_filter() && self.footer.blocks > 1
    }
    /// What was found wrong with its filter or its index, if anything was: it goes on without them, and is to be written again.
    pub fn degradation(&self) -> Option<StorageError> {
        let of_index = || self.shared.recovered_index.get().map(|(error, _)| error);
        self.shared.filter_corruption.get().or_else(of_index).cloned()
    }
    /// Whether its filter or its index was found damaged.
    pub(crate) fn is_degraded(&self) -> bool {
        self.shared.filter_corruption.get().is_some() || self.shared.recovered_index.get().is_some()
    }
    /// The index as it was written, where the file's is damaged.
    pub(super) fn recovered_index(&self) -> Option<&Mapped> {
        self.shared.recovered_index.get().map(|(_, bytes)| bytes)
    }
    /// Where the blocks end and the index starts.
    pub(crate) fn footer(&self) -> &Footer {
        &self.footer
    }
    /// What was found wrong with its bytes, if anything was: merges leave it alone.
    pub fn corruption(&self) -> Option<StorageError> {
        self.shared.corruption.get().cloned()
    }
    /// Whether something was found wrong with its bytes.
    pub fn is_corrupt(&self) -> bool {
        self.shared.corruption.get().is_some()
    }
    /// Remembers an error that a second try gave again, if it is damage and the first one.
    pub(crate) fn record_corruption(&self, error: &StorageError) {
        if error.is_corruption() {
            self.shared.corruption.get_or_init(|| error.clone());
        }
    }

    /// The same of what was found in a section. Without its filter a table has all its keys, and an index that is in memory, and sound
    /// there, does without the file's: a merge makes new ones.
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
                    tracing::warn!(path = self.path, %error, "a table goes on without its filter");
                    error.clone()
                });
            }
            None => self.record_corruption(error),
        }
    }

    /// Keeps the index, whose bytes these are, because the file's is damaged.
    fn keep_recovered_index(&self, bytes: Mapped, error: &StorageError) -> Mapped {
        let (_, bytes) = self.shared.recovered_index.get_or_init(|| {
            tracing::warn!(path = self.path, %error, "a table goes on without the index in its file");
            (error.clone(), bytes)
        });
        bytes.clone()
    }

    /// The index; none when it is not in memory.
    #[inline]
    pub fn index(&self) -> Option<Index<'_>> {
        let pinned = self.index.as_ref()?;
        Some(
            Index::new(&pinned.bytes, self.footer.blocks as usize, self.footer.shared_prefix_bytes)?
                .with_aids(&pinned.aids),
        )
    }
    /// Up to so many keys as they are laid, about as many bytes between each two; none when its index is not in memory.
    pub(crate) fn separators(&self, max: usize) -> Option<Vec<Vec<u8>>> {
        let (index, smallest) = (self.index()?, self.properties.smallest().1);
        let shared = smallest.get(..usize::from(self.footer.shared_prefix_bytes))?;
        let (blocks, parts) = (index.blocks(), index.blocks().min(max + 1));
        let whole = |(keyspace, rest): TreeKey<'_>| {
            let mut encoded = Vec::new();
            encode_key((keyspace, &[shared, rest].concat()), &mut encoded);
            encoded
        };
        (1..parts).map(|part| index.separator(part * blocks / parts).map(whole)).collect()
    }

    /// The filter; none when it has none, or it is not in memory.
    pub fn filter(&self) -> Option<Filter<'_>> {
        Filter::new(&self.filter.as_ref()?.bytes, self.footer.filter_partitions)
    }

    /// What lookups go by when the index is not in memory; none when it was not read yet, or has to be read wholly each time.
    pub(super) fn page_directory(&self) -> Option<&PageDirectory> {
        self.shared.page_directory.get()
    }
    fn build_page_directory(&self) {
        if let (Some(pinned), Some(index), 2..) = (&self.index, self.index(), self.footer.version) {
            self.shared.page_directory.get_or_init(|| PageDirectory::new(&index, &pinned.bytes));
        }
    }
    /// A key as the index compares it at first.
    pub(super) fn prefix_of(&self, key: TreeKey<'_>) -> u64 {
        prefix(key.1, usize::from(self.footer.shared_prefix_bytes))
    }

    /// Asks for the memory that tells where a block stands.
    pub(crate) fn prefetch_handle(&self, number: usize) {
        self.index().into_iter().for_each(|index| index.prefetch_handle(number));
    }

    /// Where a block stands.
    pub(crate) fn block_handle(&self, number: usize) -> Result<BlockHandle, StorageError> {
        let handle = self.index().and_then(|index| index.handle(number));
        handle.ok_or_else(|| corruption(&self.path, self.footer.index.range.start, format!("block {number}"), "none"))
    }

    /// The number of the block that may hold `key`, whose hash is `hash`, when index and filter are in memory; none when the table
    /// surely has no such key.
    pub fn locate(&self, key: TreeKey<'_>, hash: u64) -> Option<usize> {
        let may_be = self.properties.covers(key) && self.may_contain(hash);
        if may_be { self.index()?.find(key) } else { None }
    }

    /// How whoever keeps its blocks knows it.
    pub(crate) fn cache_ref_shared(&self) -> (u64, &Arc<BlockSlots>) {
        (self.cache_id, &self.slots)
    }

    /// How the block cache knows it.
    #[inline]
    pub(crate) fn cache_ref(&self) -> (u64, &BlockSlots) {
        (self.cache_id, &self.slots)
    }

    /// Whether it may hold a key of this hash.
    #[inline]
    pub(crate) fn may_contain(&self, hash: u64) -> bool {
        self.filter().is_none_or(|filter| filter.may_contain(self.table_ref.id.filter_hash(hash)))
    }

    /// The block whose bytes these are.
    pub(crate) fn verify_block(&self, bytes: Bytes, handle: BlockHandle) -> Result<Block, StorageError> {
        match self.footer.version {
            1 => format_v1::convert_block(&bytes, &self.table_ref.id, handle.offset, &self.path),
            _ => Block::verify(bytes, &self.table_ref.id, handle.offset, &self.path),
        }
    }
}

/// Looks `key` up in the block that holds it if any does.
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
    let got = footer.id.checksum(range.start, &bytes);
    if got != *crc {
        return Err(corruption(path, range.start, format!("crc {crc:#010x}"), format!("{got:#010x}")));
    }
    let skips = |properties: &Properties| {
        footer.shared_prefix_bytes <= shared_prefix_len(properties.smallest(), properties.largest())
    };
    let properties = Properties::decode(&bytes).filter(skips);
    properties.ok_or_else(|| corruption(path, range.start, "properties", "none"))
}

struct BufOwner(DiskBuf);

impl AsRef<[u8]> for BufOwner {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

/// Reads `bytes` at `offset`, neither aligned; the answer shares the memory of the pages read.
pub(crate) async fn read_span<D: Disk>(
    disk: &D,
    file: &D::File,
    path: &str,
    offset: u64,
    bytes: usize,
) -> Result<Bytes, StorageError> {
    let start = offset / ALIGN as u64 * ALIGN as u64;
    let skip = (offset - start) as usize;
    let (read, buf) = disk.read_at(file, start, DiskBuf::for_reading(skip + bytes)).await;
    let got = read?;
    if got < skip + bytes {
        return Err(corruption(path, offset, format!("{bytes} bytes"), format!("{} bytes", got.saturating_sub(skip))));
    }
    Ok(Bytes::from_owner(BufOwner(buf)).slice(skip..skip + bytes))
}
