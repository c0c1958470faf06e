//! Reading a table in the order of its keys, either way: many blocks at a time past the block cache, or, for the first blocks of a walk
//! that is probably short, a few at a time through it.

pub(crate) mod readahead;

use crate::cache::{IterCache, fits_in_slot};
use crate::disk::Disk;
use crate::error::{StorageError, corruption};
use crate::key::prefix::{KEY_PREFIX_BYTES, KeyPrefix};
use crate::key::{CurrentEntry, Direction, KEYSPACE_BYTES, KeyRange, Record, TreeKey, decode_key};
use crate::sst::block::Block;
use crate::sst::index::BlockHandle;
use crate::sst::iter::readahead::Readahead;
use crate::sst::reader::Table;
use crate::util::short_bytes;
use bytes::Bytes;
use std::convert::Infallible;
use std::ops::Range;
use std::sync::Arc;

/// Bytes read at once.
const READAHEAD_BYTES: u64 = 128 << 10;
/// The same while a walk is probably short: takes a disk hardly longer than one block.
const SHORT_READAHEAD_BYTES: u64 = 16 << 10;
/// So many blocks of a walk are looked for in the cache, and kept there.
const CACHED_BLOCKS_MAX: usize = 8;

/// A scan over the records of a table, in order.
pub struct TableIter<D: Disk, A = Infallible> {
    table: Arc<Table<D>>,
    direction: Direction,
    /// The number of the block that comes next.
    next_block: Option<usize>,
    /// The last block that the walk can need.
    last_block: usize,
    /// Where the first blocks are looked for and kept, and how many more of them.
    cache: Option<(Arc<dyn IterCache>, usize)>,
    /// Bytes read ahead and where they start.
    buffer: (u64, Bytes),
    /// The piece behind it: where it starts, its last block, and its read.
    readahead: Option<(u64, usize, A)>,
    block: Option<Block>,
    /// The entry in that block, what it says, and its key as it is laid.
    position: usize,
    entry: DecodedEntry,
    key: KeyBuf,
    /// Where in the block stands what that key has behind the block's prefix; the prefix's front.
    suffix: Range<usize>,
    block_key_prefix: KeyPrefix,
}

/// What the entry says that a scan stands at.
#[derive(Default)]
struct DecodedEntry {
    version: u64,
    /// Where in the block the value stands.
    value: Option<Range<usize>>,
    expiry_ms: u64,
}

impl<D: Disk> TableIter<D> {
    /// A scan over all records, before the first one.
    pub fn new(table: Arc<Table<D>>) -> TableIter<D> {
        TableIter::starting_at(table, 0)
    }

    /// A scan at the first record of a span, seen in this direction; it ends with a block, behind the
    /// span's end.
    pub async fn seek(
        table: Arc<Table<D>>,
        range: &KeyRange,
        direction: Direction,
    ) -> Result<TableIter<D>, StorageError> {
        TableIter::seek_with_cache(table, range, direction, None).await
    }

    /// A scan from a block on.
    pub fn starting_at(table: Arc<Table<D>>, next_block: usize) -> TableIter<D> {
        TableIter::from_block(table, next_block)
    }
}

impl<D: Disk, A: Readahead> TableIter<D, A> {
    /// As [`TableScan::starting_at`].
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
            position: 0,
            entry: DecodedEntry::default(),
            key: KeyBuf::default(),
            suffix: 0..0,
            block_key_prefix: KeyPrefix::default(),
        }
    }

    /// As [`TableScan::within`], looking for the first blocks in `near`.
    pub(crate) async fn seek_with_cache(
        table: Arc<Table<D>>,
        range: &KeyRange,
        direction: Direction,
        cache: Option<Arc<dyn IterCache>>,
    ) -> Result<TableIter<D, A>, StorageError> {
        let table = with_index(table).await?;
        let cache = cache.map(|cache| (cache, CACHED_BLOCKS_MAX));
        let mut iter = TableIter { direction, cache, ..TableIter::from_block(table, 0) };
        let (start, end) = (Some(range.start.as_slice()), range.end.as_deref());
        let ((bound, opposite), back) = match direction {
            Direction::Forward => ((start, end), Direction::Reverse),
            Direction::Reverse => ((end, start), Direction::Forward),
        };
        iter.next_block = Some(block_at(&iter.table, bound, direction));
        iter.last_block = block_at(&iter.table, opposite, back);
        iter.load_block().await?;
        if let (Some(block), Some(bound)) = (iter.block.as_ref().and_then(Block::view), bound) {
            let first_from = block.lower_bound(bound);
            match direction {
                Direction::Forward if first_from == block.count() => return iter.into_next_block().await,
                Direction::Forward => iter.position = first_from,
                Direction::Reverse if first_from == 0 => return iter.into_next_block().await,
                Direction::Reverse => iter.position = first_from - 1,
            }
            iter.decode_entry();
        }
        Ok(iter)
    }

    async fn into_next_block(mut self) -> Result<TableIter<D, A>, StorageError> {
        self.load_block().await?;
        Ok(self)
    }

    /// The table scanned.
    pub fn table(&self) -> &Arc<Table<D>> {
        &self.table
    }

    /// The key it stands at; none before the first step and at the end.
    #[inline]
    pub(crate) fn key(&self) -> Option<TreeKey<'_>> {
        self.block.as_ref().and_then(|_| decode_key(self.key.bytes()))
    }

    /// Its front, from the block: what was laid is waited for when it is read again.
    #[inline]
    pub(crate) fn key_prefix(&self) -> Option<KeyPrefix> {
        let block = self.block.as_ref()?;
        match (block.prefix().len().checked_sub(KEYSPACE_BYTES), block.prefix_chunk_at(self.suffix.start)) {
            (Some(shared), Some(from)) => Some(self.block_key_prefix.with_suffix(shared, from, self.suffix.len())),
            _ => decode_key(self.key.bytes()).map(KeyPrefix::of),
        }
    }

    /// The record it stands at; none before the first step and at the end.
    #[inline]
    pub fn current(&self) -> Option<CurrentEntry<'_>> {
        let block = self.block.as_ref()?;
        let DecodedEntry { version, ref value, expiry_ms } = self.entry;
        let value = value.as_ref().map(|value| &block.raw()[value.clone()]);
        Some(CurrentEntry { key: decode_key(self.key.bytes())?, record: Record { version, value, expiry_ms } })
    }

    /// Whether what it stands at is a value, at a log time.
    #[inline]
    pub(crate) fn has_value(&self, log_time_ms: u64) -> bool {
        self.block.is_some() && self.entry.value.is_some() && self.entry.expiry_ms > log_time_ms
    }

    /// The value it stands at, sharing the memory of what was read ahead.
    pub fn value(&self) -> Option<Bytes> {
        Some(self.block.as_ref()?.slice(self.entry.value.clone()?))
    }

    /// Goes one record on; false at the end.
    pub async fn next(&mut self) -> Result<bool, StorageError> {
        if self.next_in_block() {
            return Ok(true);
        }
        self.load_block().await
    }

    /// Goes on inside the block; false at its end.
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

    /// Looks at the entry it came to.
    #[inline]
    fn decode_entry(&mut self) {
        if let Some(block) = &self.block
            && let Some(view) = block.view()
            && let Some(entry) = view.entry_inline(self.position)
        {
            self.suffix = block.range_of(entry.suffix());
            self.key.set_suffix(block.prefix().len(), entry.suffix(), block.prefix_chunk_at(self.suffix.start));
            let Record { version, expiry_ms, value } = entry.record;
            self.entry = DecodedEntry { version, value: value.map(|value| block.range_of(value)), expiry_ms };
        }
    }

    /// Goes to the next block's first record.
    async fn load_block(&mut self) -> Result<bool, StorageError> {
        self.block = self.next_block().await?.map(|(_, block)| block);
        self.position = match (&self.block, self.direction) {
            (Some(block), Direction::Reverse) => block.count() - 1,
            _ => 0,
        };
        let prefix = self.block.as_ref().map_or(&[][..], Block::prefix);
        self.key.set_suffix(0, prefix, None);
        self.block_key_prefix = decode_key(prefix).map_or(KeyPrefix::default(), KeyPrefix::of);
        self.decode_entry();
        Ok(self.block.is_some())
    }

    /// The next block, verified; none at the end. As [`Table::read_block`] it believes in damage only after a second try.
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

    /// A block that somebody keeps.
    fn cached_block(&self, handle: BlockHandle) -> Option<Block> {
        let (cache, _) = self.cache.as_ref()?;
        cache.get_block(self.table.cache_ref(), handle.number)
    }

    async fn fetch_block(&mut self, handle: BlockHandle) -> Result<Block, StorageError> {
        let max_bytes = if self.cache.is_some() { SHORT_READAHEAD_BYTES } else { READAHEAD_BYTES };
        let block = match self.read(handle, max_bytes).await {
            Ok(block) => block,
            Err(_) => {
                // By itself: it may be a neighbour that cannot be read.
                (self.buffer, self.readahead) = ((0, Bytes::new()), None);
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

    /// The block that was just read, as it may be kept: what is kept must not hold the memory of its neighbours.
    pub(crate) fn detach_block(&self, handle: BlockHandle, block: Block) -> Block {
        let shares = self.buffer.1.len() > handle.bytes as usize && !fits_in_slot(&block);
        let alone = if shares { block.view().map(Block::from_view) } else { None };
        alone.unwrap_or(block)
    }

    /// A block, read with neighbours that come next, up to so many bytes in all, unless it was so read before.
    async fn read(&mut self, handle: BlockHandle, max_bytes: u64) -> Result<Block, StorageError> {
        let (start, bytes) = &self.buffer;
        if handle.offset < *start || handle.end() > start + bytes.len() as u64 {
            self.fill_buffer(handle, max_bytes).await?;
        }
        let from = (handle.offset - self.buffer.0) as usize;
        let range = from..from + handle.bytes as usize;
        if self.buffer.1.len() < range.end {
            return Err(corruption(self.table.path(), handle.offset, "a block", "the end"));
        }
        self.table.verify_block(self.buffer.1.slice(range), handle)
    }

    fn handle(&self, number: usize) -> Option<BlockHandle> {
        self.table.index()?.handle(number)
    }

    /// Reads a piece that begins with a block, unless that is on its way; once pieces follow each other, begins to read the next.
    async fn fill_buffer(&mut self, first: BlockHandle, max_bytes: u64) -> Result<(), StorageError> {
        let is_sequential = !self.buffer.1.is_empty() && max_bytes == READAHEAD_BYTES;
        let (range, last) = self.chunk_from(first, max_bytes);
        self.buffer = (range.start, Bytes::new());
        self.buffer.1 = match self.readahead.take() {
            Some((start, pending_last, pending)) if start == range.start && pending_last == last => {
                pending.wait().await?
            }
            _ => self.table.read_raw(range.start, (range.end - range.start) as usize).await?,
        };
        if is_sequential && let Some(next) = self.block_after(last).and_then(|next| self.handle(next)) {
            let (range, last) = self.chunk_from(next, max_bytes);
            self.readahead = A::start(&self.table, range.clone()).await.map(|pending| (range.start, last, pending));
        }
        Ok(())
    }

    /// The block that comes after this one, if the walk needs it.
    fn block_after(&self, number: usize) -> Option<usize> {
        match self.direction {
            _ if number == self.last_block => None,
            Direction::Forward => number.checked_add(1),
            Direction::Reverse => number.checked_sub(1),
        }
    }

    /// Bytes of the file from a block on, in the walk's way, that are read at once; the last block that they reach.
    fn chunk_from(&self, first: BlockHandle, max_bytes: u64) -> (Range<u64>, usize) {
        let (mut range, mut number, mut last) = (first.offset..first.end(), first.number, first.number);
        while let Some(handle) = self.block_after(number).and_then(|next| self.handle(next)) {
            number = handle.number;
            let both = range.start.min(handle.offset)..range.end.max(handle.end());
            if both.end - both.start > max_bytes {
                break;
            }
            // What the cache has is read only where it stands between others.
            if self.cache.is_none() || !self.table.cache_ref().1.is_cached(number) {
                (range, last) = (both, number);
            }
        }
        (range, last)
    }
}

/// Memory for a key that is made at first: room for most, without a second allocation.
const KEY_BUF_INITIAL_BYTES: usize = 64;

/// A key as it is laid.
#[derive(Default)]
struct KeyBuf {
    buf: Vec<u8>,
    /// So many of them are the key.
    len: usize,
}

impl KeyBuf {
    #[inline]
    fn bytes(&self) -> &[u8] {
        &self.buf[..self.len]
    }

    /// Keeps the first `kept` bytes, and lays a part behind them; `from` begins with it, and goes on.
    #[inline]
    fn set_suffix(&mut self, kept: usize, part: &[u8], from: Option<&[u8; KEY_PREFIX_BYTES]>) {
        self.len = kept + part.len();
        if self.buf.len() < self.len {
            self.buf.resize(self.len.max(KEY_BUF_INITIAL_BYTES), 0);
        }
        let to = &mut self.buf[kept..];
        match (from, to.first_chunk_mut()) {
            // Whatever its length: nobody looks at what lies behind it.
            (Some(from), Some(to)) if part.len() <= KEY_PREFIX_BYTES => *to = *from,
            _ => short_bytes::copy(part, to),
        }
    }
}

fn last_block_of(table: &Table<impl Disk>) -> usize {
    (table.footer().blocks as usize).saturating_sub(1)
}

/// A table as a walk over it needs it.
async fn with_index<D: Disk>(table: Arc<Table<D>>) -> Result<Arc<Table<D>>, StorageError> {
    if table.index().is_some() { Ok(table) } else { Ok(Arc::new(table.with_index().await?)) }
}

/// The block where a walk this way begins that has this edge; where one the other way ends.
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
