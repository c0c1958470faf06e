//! Forward and reverse iteration over one SSTable, with readahead.
//!
//! An iterator reads 128 KiB chunks and bypasses the block cache, so that long scans do not evict hot blocks. Most user
//! scans are short, however. An iterator that is given a cache therefore starts with 16 KiB chunks and uses the cache,
//! until it has fetched 8 blocks that were not cached. It also takes the keys of large values from the index, if that
//! has them, and reads such a value only on request.

pub(crate) mod readahead;

use crate::cache::{IterCache, fits_in_slot};
use crate::disk::Disk;
use crate::error::{StorageError, corruption};
use crate::key::prefix::{KEY_PREFIX_BYTES, KeyPrefix};
use crate::key::{CurrentEntry, Direction, KEYSPACE_BYTES, KeyRange, Record, TreeKey, decode_key};
use crate::sst::block::{Block, LARGE_BLOCK_BYTES, large};
use crate::sst::index::BlockHandle;
use crate::sst::iter::readahead::Readahead;
use crate::sst::reader::Table;
use bytes::Bytes;
use std::ops::Range;
use std::sync::Arc;

/// Maximum size of one read during a long scan.
const READAHEAD_BYTES: u64 = 128 << 10;
/// Maximum size of one read while the scan may still be short. Such a read takes barely longer than one block.
const SHORT_READAHEAD_BYTES: u64 = 16 << 10;
/// Number of cache misses after which an iterator stops using the block cache.
const CACHED_BLOCKS_MAX: usize = 8;

/// An iterator over the records of one table, in ascending or descending key order.
///
/// The iterator yields every record, including tombstones and expired values. `A` selects the readahead strategy.
pub struct TableIter<D: Disk, A: Readahead = !> {
    table: Arc<Table<D>>,
    direction: Direction,
    /// Number of the next block to load, or `None` after the last one.
    next_block: Option<usize>,
    /// Last block, in iteration order, that can overlap the requested range.
    last_block: usize,
    /// The block cache, and the number of misses left before the iterator stops using it.
    cache: Option<(A::Cache, usize)>,
    /// File offset and bytes of the most recently read chunk.
    buffer: (u64, Bytes),
    /// The in-flight read of the next chunk: its file offset, its last block number, and the read itself.
    readahead: Option<(u64, usize, A)>,
    block: Option<Block>,
    block_number: usize,
    /// The length of the value that `block` lacks, if it does. See [`TableIter::release_large_value`].
    released_bytes: Option<usize>,
    /// Whether a value whose head is in the index starts out released.
    uses_heads: bool,
    /// Position of the current entry in `block`. `entry` and `key` hold the decoded entry and its encoded key.
    position: usize,
    entry: DecodedEntry,
    key: KeyBuf,
    /// Range of the current key's suffix in the raw block.
    suffix: Range<usize>,
    /// The [`KeyPrefix`] of the bytes that all keys of `block` share.
    block_key_prefix: KeyPrefix,
}

/// The decoded fields of the current entry.
#[derive(Default)]
struct DecodedEntry {
    version: u64,
    /// Range of the value in the raw block, or `None` for a tombstone.
    value: Option<Range<usize>>,
    expiry_ms: u64,
}

impl<D: Disk> TableIter<D> {
    /// Creates a forward iterator over the whole table, positioned before the first record.
    pub fn new(table: Arc<Table<D>>) -> TableIter<D> {
        TableIter::starting_at(table, 0)
    }

    /// Creates a forward iterator positioned before the first record of block `next_block`.
    pub fn starting_at(table: Arc<Table<D>>, next_block: usize) -> TableIter<D> {
        TableIter::from_block(table, next_block)
    }
}

impl<D: Disk, A: Readahead> TableIter<D, A> {
    /// Like [`TableIter::starting_at`], but for any readahead strategy.
    pub(crate) fn from_block(table: Arc<Table<D>>, next_block: usize) -> TableIter<D, A> {
        let last_block = last_block_of(&table);
        TableIter {
            table,
            direction: Direction::Forward,
            next_block: Some(next_block),
            last_block,
            cache: None,
            buffer: (0, Bytes::new()),
            readahead: None,
            block: None,
            block_number: 0,
            released_bytes: None,
            uses_heads: false,
            position: 0,
            entry: DecodedEntry::default(),
            key: KeyBuf::default(),
            suffix: 0..0,
            block_key_prefix: KeyPrefix::default(),
        }
    }

    /// Creates an iterator positioned at the first record of `range` in `direction`. It reads the first blocks
    /// through `cache`. With a cache, any value may be [released](TableIter::released_bytes).
    ///
    /// The iterator stops only at a block boundary, so it can yield keys past the far end of `range`. The caller must
    /// check that bound.
    ///
    /// # Errors
    /// Fails if the index or a block cannot be read or is corrupt.
    pub(crate) async fn seek_with_cache(
        table: Arc<Table<D>>,
        range: &KeyRange,
        direction: Direction,
        cache: Option<A::Cache>,
    ) -> Result<TableIter<D, A>, StorageError> {
        if let Some(cache) = cache.as_ref().filter(|_| table.index().is_none()) {
            cache.permit_disk_read()?;
        }
        let table = with_index(table).await?;
        let cache = cache.map(|cache| (cache, CACHED_BLOCKS_MAX));
        let mut iter = TableIter { direction, uses_heads: cache.is_some(), cache, ..TableIter::from_block(table, 0) };
        let start = Some(range.start.as_slice());
        let end = range.end.as_deref();
        // Iteration starts at `bound`. The `opposite` bound limits readahead to the blocks that the range needs.
        let ((bound, opposite), back) = match direction {
            Direction::Forward => ((start, end), Direction::Reverse),
            Direction::Reverse => ((end, start), Direction::Forward),
        };
        iter.next_block = Some(block_at(&iter.table, bound, direction));
        iter.last_block = block_at(&iter.table, opposite, back);
        iter.load_block().await?;
        if let (Some(block), Some(bound)) = (iter.block.as_ref().and_then(Block::view), bound) {
            // The start bound is inclusive and the end bound is exclusive, so a reverse scan starts one entry
            // earlier. If this block has no such entry, the scan starts in the following block.
            let first_from = block.lower_bound(bound);
            match direction {
                Direction::Forward if first_from == block.count() => return iter.load_block().await.map(|_| iter),
                Direction::Forward => iter.position = first_from,
                Direction::Reverse if first_from == 0 => return iter.load_block().await.map(|_| iter),
                Direction::Reverse => iter.position = first_from - 1,
            }
            iter.decode_entry();
        }
        Ok(iter)
    }

    /// Returns the current key, or `None` before the first record and after the last.
    #[inline]
    pub(crate) fn key(&self) -> Option<TreeKey<'_>> {
        self.block.as_ref().and_then(|_| decode_key(self.key.bytes()))
    }

    /// Returns the [`KeyPrefix`] of the current key.
    ///
    /// It is computed from the block, because reloading the freshly written key buffer would stall store forwarding.
    #[inline]
    pub(crate) fn key_prefix(&self) -> Option<KeyPrefix> {
        let block = self.block.as_ref()?;
        match (block.prefix().len().checked_sub(KEYSPACE_BYTES), block.prefix_chunk_at(self.suffix.start)) {
            (Some(shared), Some(from)) => Some(self.block_key_prefix.with_suffix(shared, from, self.suffix.len())),
            _ => decode_key(self.key.bytes()).map(KeyPrefix::of),
        }
    }

    /// Returns the current record, or `None` before the first record and after the last.
    #[inline]
    pub fn current(&self) -> Option<CurrentEntry<'_>> {
        let block = self.block.as_ref()?;
        let DecodedEntry { version, ref value, expiry_ms } = self.entry;
        let value = value.as_ref().map(|value| &block.raw()[value.clone()]);
        Some(CurrentEntry { key: decode_key(self.key.bytes())?, record: Record { version, value, expiry_ms } })
    }

    /// Returns whether the current record is a value that has not expired at `log_time_ms`.
    #[inline]
    pub(crate) fn has_value(&self, log_time_ms: u64) -> bool {
        self.block.is_some() && self.entry.value.is_some() && self.entry.expiry_ms > log_time_ms
    }

    /// Returns the current value without copying, or `None` for a tombstone or if there is no current record.
    ///
    /// The result can keep the whole readahead chunk in memory.
    pub fn value(&self) -> Option<Bytes> {
        Some(self.block.as_ref()?.buffer().slice(self.entry.value.clone()?))
    }

    /// Frees the current value if it is large. The key stays readable, and the value reads as empty until
    /// [`TableIter::restore_value`].
    pub(crate) fn release_large_value(&mut self) {
        if let Some(block) = self.block.as_mut().filter(|block| block.count() == 1)
            && let Some(value) = self.entry.value.as_mut().filter(|value| value.len() > LARGE_BLOCK_BYTES)
        {
            *block = block.truncated(value.start);
            self.released_bytes = Some(value.len());
            *value = 0..0;
        }
    }

    /// Returns the length of the current value, if that is released.
    pub(crate) fn released_bytes(&self) -> Option<usize> {
        self.released_bytes
    }

    /// Reads a released value.
    pub(crate) async fn restore_value(&mut self) -> Result<(), StorageError> {
        self.next_block = Some(self.block_number);
        self.read_block().await.map(drop)
    }

    /// Advances by one record. Returns `false` at the end.
    ///
    /// # Errors
    /// See [`TableIter::next_block`].
    pub async fn next(&mut self) -> Result<bool, StorageError> {
        if self.next_in_block() {
            return Ok(true);
        }
        self.load_block().await
    }

    /// Advances by one record without I/O. Returns `false`, and does not move, if the current block is exhausted.
    #[inline]
    pub fn next_in_block(&mut self) -> bool {
        let Some(block) = &self.block else { return false };
        match self.direction {
            Direction::Forward if self.position + 1 < block.count() => self.position += 1,
            Direction::Reverse if self.position > 0 => self.position -= 1,
            _ => return false,
        }
        self.decode_entry();
        true
    }

    /// Decodes the entry at `position` into `entry`, `key` and `suffix`.
    #[inline]
    fn decode_entry(&mut self) {
        if let Some(block) = &self.block
            && let Some(view) = block.view()
            && let Some(entry) = view.entry_inline(self.position)
        {
            self.suffix = block.range_of(entry.suffix);
            self.key.set_suffix(block.prefix().len(), entry.suffix, block.prefix_chunk_at(self.suffix.start));
            let Record { version, expiry_ms, value } = entry.record;
            self.entry = DecodedEntry { version, value: value.map(|value| block.range_of(value)), expiry_ms };
        }
    }

    /// Moves to the first record, in iteration order, of the next block. Returns `false` at the end.
    async fn load_block(&mut self) -> Result<bool, StorageError> {
        let number = self.next_block.filter(|_| self.uses_heads);
        let Some((number, head)) = number.and_then(|number| Some((number, self.table.head(number)?))) else {
            return self.read_block().await;
        };
        let record = Record { version: head.version, value: Some(&[]), expiry_ms: head.expiry_ms };
        self.block = Some(Block::of_entry((head.key.0, &head.key.1), &record));
        self.block_number = number;
        self.next_block = self.block_after(number);
        self.released_bytes = Some(head.value_bytes as usize);
        Ok(self.enter_block())
    }

    /// Like [`TableIter::load_block`], but never leaves out a value.
    async fn read_block(&mut self) -> Result<bool, StorageError> {
        // Free the old block first, because both may be large.
        self.block = None;
        self.released_bytes = None;
        if let Some((handle, block)) = self.next_block().await? {
            self.block_number = handle.number;
            self.block = Some(block);
        }
        Ok(self.enter_block())
    }

    /// Moves to the first record of `block` in iteration order. Returns `false` if there is no block.
    fn enter_block(&mut self) -> bool {
        self.position = match (&self.block, self.direction) {
            (Some(block), Direction::Reverse) => block.count() - 1,
            _ => 0,
        };
        let prefix = self.block.as_ref().map_or(&[][..], Block::prefix);
        self.key.set_suffix(0, prefix, None);
        self.block_key_prefix = decode_key(prefix).map_or(KeyPrefix::default(), KeyPrefix::of);
        self.decode_entry();
        self.block.is_some()
    }

    /// Makes `number` the block that [`TableIter::next_block`] returns.
    pub(crate) fn skip_to_block(&mut self, number: usize) {
        self.next_block = Some(number);
    }

    /// Returns the next verified block, or `None` at the end. The current record does not change.
    ///
    /// # Errors
    /// Fails if the index or the block cannot be read or is corrupt. As in [`Table::read_block`], a failed read is
    /// retried once before the table is marked corrupt.
    pub async fn next_block(&mut self) -> Result<Option<(BlockHandle, Block)>, StorageError> {
        let Some(number) = self.next_block else { return Ok(None) };
        if self.table.index().is_none() {
            self.table = with_index(self.table.clone()).await?;
        }
        let Some(handle) = self.handle(number) else { return Ok(None) };
        let block = match self.cached_block(handle) {
            Some(block) => block,
            None => self.fetch_block(handle).await?,
        };
        self.next_block = self.block_after(handle.number);
        Ok(Some((handle, block)))
    }

    /// Looks the block up in the cache, if the iterator still uses one.
    fn cached_block(&self, handle: BlockHandle) -> Option<Block> {
        let (cache, _) = self.cache.as_ref()?;
        cache.get_block(self.table.cache_ref(), handle.number)
    }

    async fn fetch_block(&mut self, handle: BlockHandle) -> Result<Block, StorageError> {
        if let Some((cache, _)) = &self.cache {
            cache.permit_disk_read()?;
            // A salvage scans thousands of ranges within one block. Scrubbing uses no cache, and still reads the block.
            if let Some(error @ StorageError::Corruption { offset, .. }) = self.table.corruption()
                && offset == handle.offset
            {
                return Err(error);
            }
        }
        let max_bytes = if self.cache.is_some() { SHORT_READAHEAD_BYTES } else { READAHEAD_BYTES };
        let block = match self.read(handle, max_bytes).await {
            Ok(block) => block,
            Err(_) => {
                // Retry with this block alone, because the unreadable sector may belong to a neighbor.
                self.buffer = (0, Bytes::new());
                self.readahead = None;
                let retry = self.read(handle, 0).await;
                retry.inspect_err(|error| self.table.record_corruption(error))?
            }
        };
        if let Some((cache, _)) = &self.cache {
            cache.put_block(self.table.cache_ref_shared(), handle.number, &self.detach_block(handle, block.clone()));
        }
        self.cache.iter_mut().for_each(|(_, left)| *left -= 1);
        self.cache.take_if(|(_, left)| *left == 0);
        Ok(block)
    }

    /// Prepares a block that was just read for caching, by copying it if it would keep the whole chunk in memory.
    ///
    /// A block that fits in a cache slot needs no copy here, because the cache copies it.
    pub(crate) fn detach_block(&self, handle: BlockHandle, block: Block) -> Block {
        let shares_chunk = self.buffer.1.len() > handle.bytes as usize && !fits_in_slot(&block);
        let copy = if shares_chunk { block.view().map(Block::from_view) } else { None };
        copy.unwrap_or(block)
    }

    /// Returns a verified block from the buffered chunk. If necessary, first reads a new chunk of up to `max_bytes`.
    async fn read(&mut self, handle: BlockHandle, max_bytes: u64) -> Result<Block, StorageError> {
        let (start, bytes) = &self.buffer;
        if handle.offset < *start || handle.end() > start + bytes.len() as u64 {
            self.fill_buffer(handle, max_bytes).await?;
        }
        let from = (handle.offset - self.buffer.0) as usize;
        let range = from..from + handle.bytes as usize;
        if self.buffer.1.len() < range.end {
            return Err(corruption(self.table.path(), handle.offset, "a block", "a truncated read"));
        }
        let stored = self.buffer.1.slice(range);
        if stored.len() > LARGE_BLOCK_BYTES {
            self.buffer = (0, Bytes::new());
        }
        if large::is_large(&stored) {
            return Box::pin(large::verify(stored, self.table.table_ref().id, handle.offset, self.table.path())).await;
        }
        self.table.verify_block(stored, handle)
    }

    fn handle(&self, number: usize) -> Option<BlockHandle> {
        self.table.index()?.handle(number)
    }

    /// Fills the buffer with the chunk that starts at block `first`, reusing a matching in-flight read.
    ///
    /// From the second chunk of a long scan on, this also starts to read the following chunk, unless that is large.
    async fn fill_buffer(&mut self, first: BlockHandle, max_bytes: u64) -> Result<(), StorageError> {
        let is_sequential = !self.buffer.1.is_empty() && max_bytes == READAHEAD_BYTES;
        let (range, last) = self.chunk_from(first, max_bytes);
        self.buffer = (range.start, Bytes::new());
        self.buffer.1 = match self.readahead.take() {
            Some((start, pending_last, pending)) if start == range.start && pending_last == last => {
                pending.wait().await?
            }
            // A large block is a chunk by itself.
            _ if first.bytes as usize > LARGE_BLOCK_BYTES => Box::pin(self.table.read_large(first)).await?,
            _ => self.table.read_raw(range.start, (range.end - range.start) as usize).await?,
        };
        let next = self.block_after(last).and_then(|next| self.handle(next));
        if let Some(next) = next.filter(|next| is_sequential && next.bytes as usize <= LARGE_BLOCK_BYTES) {
            let (range, last) = self.chunk_from(next, max_bytes);
            self.readahead = A::start(&self.table, range.clone()).await.map(|pending| (range.start, last, pending));
        }
        Ok(())
    }

    /// Returns the block after `number` in iteration order, or `None` if `number` is the last one needed.
    fn block_after(&self, number: usize) -> Option<usize> {
        match self.direction {
            _ if number == self.last_block => None,
            Direction::Forward => number.checked_add(1),
            Direction::Reverse => number.checked_sub(1),
        }
    }

    /// Plans one read that starts at block `first` and extends in iteration order to at most `max_bytes`.
    ///
    /// Returns the byte range and the number of its last block. The range always includes `first`.
    fn chunk_from(&self, first: BlockHandle, max_bytes: u64) -> (Range<u64>, usize) {
        let mut range = first.offset..first.end();
        let mut number = first.number;
        let mut last = first.number;
        while let Some(handle) = self.block_after(number).and_then(|next| self.handle(next)) {
            number = handle.number;
            let both = range.start.min(handle.offset)..range.end.max(handle.end());
            if both.end - both.start > max_bytes {
                break;
            }
            // Do not end the range with a cached block. Such a block is read only if an uncached one follows it.
            if self.cache.is_none() || !self.table.cache_ref().1.is_cached(number) {
                range = both;
                last = number;
            }
        }
        (range, last)
    }
}

/// Initial size of a [`KeyBuf`] in bytes. Most keys fit without a second allocation.
const KEY_BUF_INITIAL_BYTES: usize = 64;

/// A reusable buffer for the current encoded key.
#[derive(Default)]
struct KeyBuf {
    buf: Vec<u8>,
    /// Length of the key. Later bytes of `buf` are meaningless.
    len: usize,
}

impl KeyBuf {
    #[inline]
    fn bytes(&self) -> &[u8] {
        &self.buf[..self.len]
    }

    /// Keeps the first `kept` bytes of the key and replaces the rest with `part`.
    ///
    /// `from`, if given, holds 16 readable bytes that start with `part`, which allows a fixed-size copy.
    #[inline]
    fn set_suffix(&mut self, kept: usize, part: &[u8], from: Option<&[u8; KEY_PREFIX_BYTES]>) {
        self.len = kept + part.len();
        if self.buf.len() < self.len {
            self.buf.resize(self.len.max(KEY_BUF_INITIAL_BYTES), 0);
        }
        let to = &mut self.buf[kept..];
        match (from, to.first_chunk_mut()) {
            // Copy all 16 bytes regardless of the length of `part`. The excess lies past `len` and is ignored.
            (Some(from), Some(to)) if part.len() <= KEY_PREFIX_BYTES => *to = *from,
            _ => to[..part.len()].copy_from_slice(part),
        }
    }
}

fn last_block_of(table: &Table<impl Disk>) -> usize {
    (table.footer().blocks as usize).saturating_sub(1)
}

/// Returns `table` with its index in memory, loading the index temporarily if it is not pinned.
async fn with_index<D: Disk>(table: Arc<Table<D>>) -> Result<Arc<Table<D>>, StorageError> {
    if table.index().is_some() { Ok(table) } else { Ok(Arc::new(table.with_index().await?)) }
}

/// Returns the block where a scan from `bound` in `direction` starts, and so where the opposite scan ends.
fn block_at(table: &Table<impl Disk>, bound: Option<&[u8]>, direction: Direction) -> usize {
    match (bound.and_then(decode_key), direction) {
        (Some(key), _) if key < table.properties().smallest() => 0,
        (Some(key), _) if table.properties().covers(key) => {
            table.index().and_then(|index| index.find(key)).unwrap_or(0)
        }
        (None, Direction::Forward) => 0,
        _ => last_block_of(table),
    }
}

#[cfg(test)]
pub(super) mod tests;
