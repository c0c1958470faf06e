use super::slots::CHUNK_SLOTS;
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

/// Builds a block with one entry, whose key, version and value derive from `number`.
fn block(number: usize) -> Block {
    block_of(number, 3000)
}

fn block_of(number: usize, bytes: usize) -> Block {
    let mut builder = BlockBuilder::default();
    let mut out = Vec::new();
    let id = TableId([1; 16]);
    builder.add((K, &key(number)), number as u64, &Record::new(number as u64 + 1, Some(&vec![number as u8; bytes])));
    builder.finish(&id, 0, &mut Compressor::default(), &mut out);
    Block::verify(Bytes::from(out), &id, 0, "t").expect("a freshly built block is valid")
}

/// Counts the cached blocks of table 1, and checks the contents of each.
fn count(cache: &BlockCache, slots: &Arc<BlockSlots>) -> usize {
    let cached = |number: &usize| {
        let version = cache.with_block((1, slots), *number, |view| {
            let entry = view.find((K, &key(*number)), *number as u64).expect("block contains its key");
            assert_eq!(entry.record.value, Some(&[*number as u8; 3000][..]), "block {number}");
            entry.record.version
        });
        version.inspect(|version| assert_eq!(*version, *number as u64 + 1)).is_some()
    };
    (0..BLOCKS).filter(cached).count()
}

#[test]
fn shrinking_budget_frees_memory_and_keeps_blocks_intact() {
    let cache = BlockCache::new(12 << 20);
    let slots = Arc::new(BlockSlots::new(BLOCKS));
    (0..BLOCKS).for_each(|number| cache.insert((1, &slots), number, &block(number)));
    let chunks = BlockCache::chunk_count;
    let many = count(&cache, &slots);
    let before = chunks(&cache);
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
    assert!(count(&cache, &slots) > 2000, "the cache must grow again with its budget");
}

#[test]
fn large_blocks_displace_slot_memory() {
    let cache = BlockCache::new(12 << 20);
    let slots = Arc::new(BlockSlots::new(BLOCKS));
    (0..BLOCKS).for_each(|number| cache.insert((1, &slots), number, &block(number)));
    assert!(cache.chunk_count() >= 5);
    let large = Arc::new(BlockSlots::new(BLOCKS));
    // The large blocks are reread and hit, so the full cache admits them and evicts the idle small blocks.
    for number in (0..8).flat_map(|_| 0..1200) {
        cache.insert((2, &large), number, &block_of(number, 5000));
        cache.with_block((2, &large), number, |_| ());
        assert!(cache.entries.borrow().slots.unused() <= 2 * CHUNK_SLOTS, "after {number} large blocks");
    }
    let cached = (0..1200).filter(|number| large.is_cached(*number)).count();
    assert!(cached > 500 && cache.chunk_count() <= 3, "{cached} large blocks, {} chunks", cache.chunk_count());
}

/// Tables with the same block numbers each get their own blocks, both in slots and on the heap.
#[test]
fn blocks_of_different_tables_do_not_collide() {
    let cache = BlockCache::new(12 << 20);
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
        let found = found.unwrap_or_else(|| panic!("block {at} of table {handle} is not cached"));
        assert!(found == Some(vec![number as u8; bytes(at)]), "block {at} of table {handle} has wrong contents");
    }
}

#[test]
fn spare_chunk_is_used_and_stays_within_budget() {
    let cache = BlockCache::new(12 << 20);
    let slots = Arc::new(BlockSlots::new(BLOCKS));
    assert!(!cache.needs_spare_chunk(u64::MAX), "an unused cache needs no spare chunk");
    let mut prepared = 0;
    for number in 0..BLOCKS {
        let before = cache.chunk_count();
        cache.insert((1, &slots), number, &block(number));
        assert!(
            cache.entries.borrow().slots.spare_chunk.is_none() || cache.chunk_count() == before,
            "growth must use the spare chunk first"
        );
        if cache.needs_spare_chunk(u64::MAX) {
            prepared += 1;
            let mut chunk = prefaulted_chunk();
            chunk.0.words_mut()[CHUNK_SLOTS * SLOT_BYTES / size_of::<u64>() - 1] = prepared;
            cache.set_spare_chunk(chunk);
            assert!(!cache.needs_spare_chunk(u64::MAX), "one spare chunk is enough");
        }
    }
    let chunks = cache.chunk_count();
    let capacity = (12 << 20) / (SLOT_BYTES + BLOCK_OVERHEAD_BYTES);
    assert_eq!(chunks, capacity.div_ceil(CHUNK_SLOTS), "spare chunks must not add to the chunk count");
    assert_eq!(prepared as usize, chunks - 1, "every chunk but the first must have been a spare");
    assert!(cache.entries.borrow().slots.spare_chunk.is_none());
    for chunk in 1..chunks {
        let last_slot = ((chunk + 1) * CHUNK_SLOTS - 1) as u32;
        assert!(cache.entries.borrow().slots.bytes(last_slot).ends_with(&(chunk as u64).to_ne_bytes()));
    }
    assert!(count(&cache, &slots) > 2000);

    let small = BlockCache::new(12 << 20);
    let slots = Arc::new(BlockSlots::new(BLOCKS));
    small.insert((1, &slots), 0, &block(0));
    assert!(small.needs_spare_chunk(3 << 20) && !small.needs_spare_chunk(2 << 20), "max_bytes must cap growth");
    small.set_spare_chunk(prefaulted_chunk());
    small.set_budget(1 << 20);
    assert!(small.entries.borrow().slots.spare_chunk.is_none(), "a smaller budget must drop the spare chunk");
    small.set_spare_chunk(prefaulted_chunk());
    assert!(small.entries.borrow().slots.spare_chunk.is_none(), "an unneeded spare chunk must be dropped");
}

#[test]
fn blocks_of_dropped_tables_are_evicted_early() {
    let cache = BlockCache::new(64 << 20);
    for table in 2..8 {
        let slots = Arc::new(BlockSlots::new(1000));
        (0..1000).for_each(|number| cache.insert((table, &slots), number, &block(number)));
    }
    let slots = Arc::new(BlockSlots::new(BLOCKS));
    (0..1000).for_each(|number| cache.insert((1, &slots), number, &block(number)));
    assert_eq!(count(&cache, &slots), 1000, "blocks of an open table must stay cached");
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
    let cache = BlockCache::new(4 << 20);
    let slots = Arc::new(BlockSlots::new(BLOCKS));
    let capacity = (4 << 20) / (SLOT_BYTES + BLOCK_OVERHEAD_BYTES);
    let read = |number: usize| cache.insert((1, &slots), number, &block(number));
    let cached = |numbers: std::ops::Range<usize>| numbers.filter(|&number| slots.is_cached(number)).count();
    (0..capacity).for_each(read);
    assert_eq!(cached(0..capacity), capacity, "all blocks fit");
    (capacity..2 * capacity).for_each(read);
    assert_eq!((cached(0..capacity), cached(capacity..2 * capacity)), (capacity, 0), "one miss must not admit");
    (capacity..capacity + 100).for_each(read);
    assert_eq!(cached(capacity..capacity + 100), 100, "a second miss must admit");
    assert_eq!(count(&cache, &slots), capacity);
    // After these misses, the first miss of the remaining blocks is too old to count.
    (2 * capacity..BLOCKS).for_each(read);
    let before = cached(capacity + 100..2 * capacity);
    (capacity + 100..2 * capacity).for_each(read);
    assert_eq!((before, cached(capacity + 100..2 * capacity)), (0, 0));
}

#[test]
fn large_block_releases_only_the_holes_that_it_needs() {
    let cache = BlockCache::new(64 << 30);
    let slots = Arc::new(BlockSlots::new(BLOCKS));
    (0..BLOCKS).for_each(|number| cache.insert((1, &slots), number, &block(number)));
    cache.remove(1, 0..2_000);
    let large = block_of(0, 5000);
    cache.insert((2, &Arc::new(BlockSlots::new(1))), 0, &large);
    assert_eq!(cache.entries.borrow().slots.holes(), 2_000 - weight(&large).div_ceil(SLOT_BYTES));
    assert_eq!(count(&cache, &slots), BLOCKS - 2_000);
}

#[test]
fn blocks_with_hits_outlast_the_others() {
    let cache = BlockCache::new(500 * SLOT_WEIGHT);
    let slots = Arc::new(BlockSlots::new(BLOCKS));
    for number in 0..BLOCKS {
        (0..2).for_each(|_| cache.insert((1, &slots), number, &block(number)));
        assert!(slots.is_cached(number));
        assert!(cache.with_block((1, &slots), number % 20, |_| ()).is_some(), "after block {number}");
    }
    assert_eq!(count(&cache, &slots), 500);
}
