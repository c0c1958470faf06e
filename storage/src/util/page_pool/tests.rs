use super::*;

const MIB: usize = 1 << 20;

/// Returns a pool whose work the test does with [`settle`].
fn pool(limit_bytes: usize) -> PagePool {
    let pool = PagePool::new();
    pool.is_served.store(true, Relaxed);
    pool.set_limit(limit_bytes);
    pool
}

/// Does all work of `pool`, and returns its size.
fn settle(pool: &PagePool) -> usize {
    assert!((0..1_000).any(|_| !pool.step()), "the pool never runs out of work");
    pool.bytes()
}

#[test]
fn pool_without_a_thread_is_off() {
    let pool = PagePool::new();
    pool.set_limit(64 * MIB);
    assert!(pool.allocate(MIB).is_none());
    pool.free(Chunk { map: MmapMut::map_anon(MIB).unwrap(), is_reusable: true });
    assert_eq!(pool.bytes(), 0);
}

#[test]
fn pool_holds_memory_only_while_it_is_used() {
    let pool = pool(64 * MIB);
    assert!(pool.allocate(CHUNK_BYTES_MIN / 2).is_none());
    assert_eq!(settle(&pool), 0);
    let chunk = pool.allocate(MIB).unwrap();
    pool.release_if_idle();
    assert_eq!(settle(&pool), 4 * MIB - CHUNK_BYTES_MIN, "one chunk of each reserved class");
    pool.release_if_idle();
    pool.free(chunk);
    assert_eq!(settle(&pool), 0);
}

#[test]
fn returned_chunk_is_zeroed_and_reused() {
    let pool = pool(16 * MIB);
    let mut chunk = pool.allocate(2 * MIB).unwrap();
    let address = chunk.map.as_ptr();
    chunk.map.fill(7);
    let reserve_bytes = settle(&pool);
    pool.free(chunk);
    assert_eq!(settle(&pool), reserve_bytes + 2 * MIB);
    let again = pool.allocate(2 * MIB).unwrap();
    assert_eq!(again.map.as_ptr(), address);
    assert!(again.map.iter().all(|&byte| byte == 0));
}

#[test]
fn surplus_makes_room_for_the_reserves_within_any_limit() {
    let pool = pool(8 * MIB);
    let chunks = Vec::from_iter((0..100).map(|_| pool.allocate(MIB).unwrap()));
    chunks.into_iter().for_each(|chunk| pool.free(chunk));
    assert_eq!(pool.bytes(), RETURNED_BYTES_MAX);
    for limit_mib in (0..=8).rev() {
        pool.set_limit(limit_mib * MIB);
        assert!(settle(&pool) <= limit_mib * MIB);
        assert_eq!(pool.lock().ready[class_of(2 * MIB).unwrap()].pop().is_some(), limit_mib >= 4);
    }
}

#[test]
fn purge_frees_everything_at_once() {
    let pool = pool(8 * MIB);
    let chunk = pool.allocate(MIB).unwrap();
    assert!(settle(&pool) > 0);
    pool.free(chunk);
    pool.purge();
    assert_eq!(pool.bytes(), 0);
    assert!(!pool.step());
}
