use super::*;
use crate::key::Record;
use crate::sst::TableId;
use crate::sst::block::BlockBuilder;
use crate::sst::block::compression::Compressor;
use bytes::Bytes;
use ringkv_wire::ids::KeyspaceId;

const BLOCKS: usize = 4000;
const K: KeyspaceId = KeyspaceId(1);

fn key(block: usize) -> [u8; 8] {
    (block as u64).to_be_bytes()
}

/// A block with one key and some bytes that belong to it.
fn block(number: usize) -> Block {
    block_of(number, 3000)
}

fn block_of(number: usize, bytes: usize) -> Block {
    let (mut builder, mut out, id) = (BlockBuilder::default(), Vec::new(), TableId([1; 16]));
    builder.add((K, &key(number)), number as u64, &Record::new(number as u64 + 1, Some(&vec![number as u8; bytes])));
    builder.finish(&id, 0, &mut Compressor::default(), &mut out);
    Block::verify(Bytes::from(out), &id, 0, "t").expect("just made")
}

/// How many blocks are there, each being what it should be.
fn count(cache: &BlockCache, slots: &Arc<BlockSlots>) -> usize {
    let cached = |number: &usize| {
        let version = cache.with_block((1, slots), *number, |view| {
            let entry = view.find((K, &key(*number)), *number as u64).expect("the block of this key");
            assert_eq!(entry.record.value, Some(&[*number as u8; 3000][..]), "block {number}");
            entry.record.version
        });
        version.inspect(|version| assert_eq!(*version, *number as u64 + 1)).is_some()
    };
    (0..BLOCKS).filter(cached).count()
}

#[test]
fn shrinking_budget_frees_memory_and_keeps_blocks_intact() {
    let (cache, slots) = (BlockCache::new(12 << 20, 3), Arc::new(BlockSlots::new(BLOCKS)));
    (0..BLOCKS).for_each(|number| cache.insert((1, &slots), number, &block(number)));
    let chunks = |cache: &BlockCache| cache.slots.borrow().chunks.len();
    let (many, before) = (count(&cache, &slots), chunks(&cache));
    assert!(many > 2000 && before >= 5, "{many} blocks in {before} chunks");
    for budget in [9 << 20, 3 << 20, 1 << 20] {
        cache.set_budget(budget);
        let left = count(&cache, &slots);
        assert!(cache.bytes() <= budget as u64 && left > budget / 8192, "{left} blocks in {budget} bytes");
        let max = budget / (CHUNK_SLOTS * SLOT_BYTES) + 2;
        assert!(chunks(&cache) <= max, "{} chunks for {budget} bytes", chunks(&cache));
    }
    cache.set_budget(12 << 20);
    (0..BLOCKS).for_each(|number| cache.insert((1, &slots), number, &block(number)));
    assert!(count(&cache, &slots) > 2000, "what it gave back it may have again");
}

#[test]
fn large_blocks_displace_slot_memory() {
    let (cache, slots) = (BlockCache::new(12 << 20, 3), Arc::new(BlockSlots::new(BLOCKS)));
    (0..BLOCKS).for_each(|number| cache.insert((1, &slots), number, &block(number)));
    assert!(cache.chunk_count() >= 5);
    let large = Arc::new(BlockSlots::new(BLOCKS));
    // A full cache keeps what is read again, and what is hit longer than the small ones, which are not.
    for number in (0..8).flat_map(|_| 0..1200) {
        cache.insert((2, &large), number, &block_of(number, 5000));
        cache.with_block((2, &large), number, |_| ());
        assert!(lock(&cache.free).len() <= 2 * CHUNK_SLOTS, "after {number} large blocks");
    }
    let cached = (0..1200).filter(|number| large.is_cached(*number)).count();
    assert!(cached > 500 && cache.chunk_count() <= 3, "{cached} large blocks, {} chunks", cache.chunk_count());
}

/// Several tables whose blocks have the same numbers, in slots and beside them: all are there, and none is another one's.
pub(crate) fn tables_do_not_share_blocks(cache: &impl BlockSource) {
    let tables: Vec<_> = (1..4).map(|handle| (handle, Arc::new(BlockSlots::new(60)))).collect();
    let of = |handle: u64, at: usize| handle as usize * 60 + at;
    let bytes = |at: usize| if at.is_multiple_of(2) { 3000 } else { 5000 };
    for at in 0..60 {
        tables.iter().for_each(|(handle, slots)| {
            cache.insert((*handle, slots), at, &block_of(of(*handle, at), bytes(at)));
        });
    }
    for (at, (handle, slots)) in (0..60).flat_map(|at| tables.iter().map(move |table| (at, table))) {
        let number = of(*handle, at);
        let found = cache.with_block((*handle, slots), at, |view| {
            let entry = view.find((K, &key(number)), number as u64);
            entry.and_then(|entry| entry.record.value.map(<[u8]>::to_vec))
        });
        let found = found.unwrap_or_else(|| panic!("block {at} of table {handle} is not there"));
        assert!(found == Some(vec![number as u8; bytes(at)]), "block {at} of table {handle} is another one");
    }
}

#[test]
fn blocks_of_different_tables_do_not_collide() {
    tables_do_not_share_blocks(&BlockCache::new(12 << 20, 3));
}

#[test]
fn spare_chunk_is_used_and_stays_within_budget() {
    let (cache, slots) = (BlockCache::new(12 << 20, 3), Arc::new(BlockSlots::new(BLOCKS)));
    assert!(!cache.needs_spare_chunk(u64::MAX), "nobody has used it");
    let mut prepared = 0;
    for number in 0..BLOCKS {
        let before = cache.chunk_count();
        cache.insert((1, &slots), number, &block(number));
        assert!(
            cache.slots.borrow().spare_chunk.is_none() || cache.chunk_count() == before,
            "what is ready is taken first"
        );
        if cache.needs_spare_chunk(u64::MAX) {
            prepared += 1;
            let mut chunk = prefaulted_chunk();
            chunk.words_mut()[CHUNK_SLOTS * SLOT_BYTES / size_of::<u64>() - 1] = prepared;
            cache.set_spare_chunk(chunk);
            assert!(!cache.needs_spare_chunk(u64::MAX), "one is enough");
        }
    }
    let (chunks, capacity) = (cache.chunk_count(), (12 << 20) / (SLOT_BYTES + BLOCK_OVERHEAD_BYTES));
    assert_eq!(chunks, capacity.div_ceil(CHUNK_SLOTS), "as many as without");
    assert_eq!(prepared as usize, chunks - 1, "all but the first, and none too many");
    assert!(cache.slots.borrow().spare_chunk.is_none());
    let last = |pages: &Pages| pages.words().last().copied();
    assert!(cache.slots.borrow().chunks.iter().skip(1).zip(1..).all(|(pages, mark)| last(pages) == Some(mark)));
    assert!(count(&cache, &slots) > 2000);

    let (small, slots) = (BlockCache::new(12 << 20, 3), Arc::new(BlockSlots::new(BLOCKS)));
    small.insert((1, &slots), 0, &block(0));
    assert!(small.needs_spare_chunk(3 << 20) && !small.needs_spare_chunk(2 << 20), "not for more than there is");
    small.set_spare_chunk(prefaulted_chunk());
    small.set_budget(1 << 20);
    assert!(small.slots.borrow().spare_chunk.is_none(), "a smaller budget takes it");
    small.set_spare_chunk(prefaulted_chunk());
    assert!(small.slots.borrow().spare_chunk.is_none(), "what is not wanted is not kept");
}

#[test]
fn blocks_of_dropped_tables_are_evicted_early() {
    let cache = BlockCache::new(64 << 20, 3);
    for table in 2..8 {
        let slots = Arc::new(BlockSlots::new(1000));
        (0..1000).for_each(|number| cache.insert((table, &slots), number, &block(number)));
    }
    let slots = Arc::new(BlockSlots::new(BLOCKS));
    (0..1000).for_each(|number| cache.insert((1, &slots), number, &block(number)));
    assert_eq!(count(&cache, &slots), 1000, "those of a table that is there stay");
    let max = 1400 * (SLOT_BYTES + BLOCK_OVERHEAD_BYTES) as u64;
    assert!(
        cache.bytes() < max && cache.chunk_count() <= 4,
        "{} bytes in {} chunks",
        cache.bytes(),
        cache.chunk_count()
    );
}

#[test]
fn full_cache_admits_only_recently_reread_blocks() {
    let (cache, slots) = (BlockCache::new(4 << 20, 3), Arc::new(BlockSlots::new(BLOCKS)));
    let capacity = (4 << 20) / (SLOT_BYTES + BLOCK_OVERHEAD_BYTES);
    let read = |number: usize| cache.insert((1, &slots), number, &block(number));
    let cached = |numbers: std::ops::Range<usize>| numbers.filter(|&number| slots.is_cached(number)).count();
    (0..capacity).for_each(read);
    assert_eq!(cached(0..capacity), capacity, "there is room for all");
    (capacity..2 * capacity).for_each(read);
    assert_eq!((cached(0..capacity), cached(capacity..2 * capacity)), (capacity, 0), "each was read once");
    (capacity..capacity + 100).for_each(read);
    assert_eq!(cached(capacity..capacity + 100), 100, "they are read again");
    assert_eq!(count(&cache, &slots), capacity);
    // By now the others were read too long ago.
    (2 * capacity..BLOCKS).for_each(read);
    let before = cached(capacity + 100..2 * capacity);
    (capacity + 100..2 * capacity).for_each(read);
    assert_eq!((before, cached(capacity + 100..2 * capacity)), (0, 0));
}
