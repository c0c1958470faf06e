//! Single-flight block reads: concurrent lookups that need the same block share one disk read.
//!
//! The module also bounds the number and the memory of the reads in flight.

use crate::error::StorageError;
use crate::sst::block::Block;
use crate::tree::blocks::block_fetch::FetchBlock;
use crate::util::async_mutex::AsyncMutex;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::rc::Rc;
use std::task::{Poll, Waker};

/// A block up to this size is small. Small and large blocks have separate limits, so that neither waits for the other.
const SMALL_READ_BYTES: usize = 8 << 10;
/// A small block waits while this many small reads are in flight.
const SMALL_READS_MAX: usize = 256;
/// A larger block waits while the large reads in flight have this many bytes.
const LARGE_READS_BYTES_MAX: usize = 8 << 20;

/// The block reads in flight.
#[derive(Default)]
pub(crate) struct InflightReads {
    /// Keyed by the table's cache id and the block number.
    reads: RefCell<BTreeMap<(u64, usize), Rc<InflightRead>>>,
    small_reads: Semaphore,
    large_bytes: Semaphore,
}

/// A FIFO counting semaphore. The last permit may exceed the limit, so that a read of any size can start.
#[derive(Default)]
struct Semaphore {
    used: Cell<usize>,
    /// Orders the reads that wait. The read that holds the lock registers `first_waiter`.
    queue: AsyncMutex,
    first_waiter: Cell<Option<Waker>>,
}

impl Semaphore {
    async fn acquire(&self, units: usize, limit: usize) -> Permit<'_> {
        if self.queue.is_busy() || self.used.get() >= limit {
            let _guard = self.queue.lock().await;
            poll_fn(|cx| {
                if self.used.get() < limit {
                    return Poll::Ready(());
                }
                self.first_waiter.set(Some(cx.waker().clone()));
                Poll::Pending
            })
            .await;
        }
        self.used.update(|used| used + units);
        Permit(self, units)
    }
}

/// Holds this many units of a semaphore until it is dropped.
struct Permit<'s>(&'s Semaphore, usize);

impl Drop for Permit<'_> {
    fn drop(&mut self) {
        self.0.used.update(|used| used - self.1);
        self.0.first_waiter.take().into_iter().for_each(Waker::wake);
    }
}

#[derive(Default)]
struct InflightRead {
    /// Whether a lookup is performing the read.
    has_owner: Cell<bool>,
    /// Result of the read. Waiters share an error too, because each retry would wait for the disk and fail the same
    /// way.
    result: RefCell<Option<Result<Block, StorageError>>>,
    wakers: RefCell<Vec<Waker>>,
}

/// Held by the lookup that performs the read. Dropping it wakes the waiters, and one of them takes over if the read was
/// canceled.
struct ReadOwner<'f>(&'f InflightRead);

impl Drop for ReadOwner<'_> {
    fn drop(&mut self) {
        self.0.has_owner.set(false);
        self.0.wakers.take().into_iter().for_each(Waker::wake);
    }
}

/// Registration of one lookup that needs a block.
struct ReadWaiter<'f> {
    reads: &'f InflightReads,
    block_key: (u64, usize),
    in_flight: Rc<InflightRead>,
}

impl InflightReads {
    /// Returns whether a read waits for others to end.
    pub(crate) fn has_queue(&self) -> bool {
        self.small_reads.queue.is_busy() || self.large_bytes.queue.is_busy()
    }

    fn join(&self, block_key: (u64, usize)) -> ReadWaiter<'_> {
        let in_flight = self.reads.borrow_mut().entry(block_key).or_default().clone();
        ReadWaiter { reads: self, block_key, in_flight }
    }
}

impl Drop for ReadWaiter<'_> {
    fn drop(&mut self) {
        // Only this waiter and the map hold the entry, so this is the last waiter.
        if Rc::strong_count(&self.in_flight) == 2 {
            self.reads.reads.borrow_mut().remove(&self.block_key);
        }
    }
}

impl FetchBlock for &InflightReads {
    async fn fetch(
        &self,
        block_key: (u64, usize),
        read: impl Future<Output = Result<Block, StorageError>>,
    ) -> Result<Block, StorageError> {
        let waiter = self.join(block_key);
        let in_flight = waiter.in_flight.as_ref();
        // Wait for the result, or become the owner (`None`) if there is no owner.
        let result = poll_fn(|cx| {
            let result = in_flight.result.borrow().clone();
            if result.is_some() || !in_flight.has_owner.replace(true) {
                return Poll::Ready(result);
            }
            in_flight.wakers.borrow_mut().push(cx.waker().clone());
            Poll::Pending
        });
        if let Some(result) = result.await {
            return result;
        }
        let _owner = ReadOwner(in_flight);
        let read = read.await;
        in_flight.result.replace(Some(read.clone()));
        read
    }

    async fn admit_read(&self, bytes: usize) -> impl Sized {
        match bytes <= SMALL_READ_BYTES {
            true => self.small_reads.acquire(1, SMALL_READS_MAX),
            false => self.large_bytes.acquire(bytes, LARGE_READS_BYTES_MAX),
        }
        .await
    }
}

#[cfg(test)]
mod tests {
    use crate::disk::fault::{Fault, FaultDisk, Injection, block_on};
    use crate::engine::{Engine, EngineOptions};
    use crate::tree::{FlushPoint, Tree};
    use bytes::Bytes;
    use futures_util::future::{FutureExt, LocalBoxFuture, join_all};
    use futures_util::poll;
    use ringkv_wire::ids::{KeyspaceId, ShardId};

    const KEYSPACE: KeyspaceId = KeyspaceId(1);
    const KEYS: u64 = 400;

    /// Opens an engine without a block cache, and flushes a table with about 8 entries per block.
    fn engine(disk: &FaultDisk) -> (Engine<FaultDisk>, Tree<FaultDisk>) {
        let options = EngineOptions { caches_blocks: false, block_bytes: 512, ..EngineOptions::default() };
        let engine = block_on(Engine::open(disk.clone(), "e", options)).expect("opens");
        let tree = engine.tree(ShardId(1));
        (0..KEYS).for_each(|key| tree.put(1, KEYSPACE, &key.to_be_bytes(), Bytes::from(vec![key as u8; 50])));
        block_on(tree.flush(FlushPoint { index: 1, ..FlushPoint::default() }, Vec::new())).expect("flushes");
        disk.set_yields(9);
        (engine, tree)
    }

    /// Starts a get for each key.
    fn gets<'k>(tree: &'k Tree<FaultDisk>, keys: &'k [[u8; 8]]) -> Vec<LocalBoxFuture<'k, Option<u8>>> {
        let get = |key: &'k [u8; 8]| {
            let get = tree.get(KEYSPACE, key);
            async move { get.await.ok().flatten().map(|found| found.value[0]) }.boxed_local()
        };
        keys.iter().map(get).collect()
    }

    #[test]
    fn small_reads_wait_at_their_limit_but_a_large_one_does_not() {
        use super::{FetchBlock, InflightReads, SMALL_READS_MAX};
        let reads = &InflightReads::default();
        let mut permits: Vec<_> = (0..SMALL_READS_MAX).map(|_| block_on(reads.admit_read(4096))).collect();
        let mut next = reads.admit_read(4096).boxed_local();
        assert!((&mut next).now_or_never().is_none() && reads.admit_read(1 << 20).now_or_never().is_some());
        permits.pop();
        assert!(next.now_or_never().is_some());
    }

    #[test]
    fn concurrent_gets_share_block_reads() {
        let disk = FaultDisk::new(9);
        let (engine, tree) = engine(&disk);
        disk.inject(Injection { path: ".sst".into(), skip: KEYS / 5, fault: Fault::Eio });
        let keys: Vec<_> = (0..KEYS).map(u64::to_be_bytes).collect();
        let found = block_on(join_all(gets(&tree, &keys)));
        assert!(found.iter().zip(0..).all(|(found, key)| *found == Some(key as u8)), "{found:?}");
        assert_eq!(disk.pending_injections(), 1, "each block is read only once");
        assert!(engine.0.reads_in_flight.reads.borrow().is_empty(), "finished reads are removed");
    }

    #[test]
    fn concurrent_gets_share_unpinned_index_reads() {
        let disk = FaultDisk::new(9);
        drop(engine(&disk));
        let options = EngineOptions { cache_bytes: 0, ..EngineOptions::default() };
        let engine = block_on(Engine::open(disk.clone(), "e", options)).expect("opens");
        let tree = engine.tree(ShardId(1));
        let keys = (0..KEYS).map(u64::to_be_bytes).collect::<Vec<_>>();
        // Allow reads of the whole index, two index pages, and the blocks.
        disk.inject(Injection { path: ".sst".into(), skip: KEYS / 5 + 3, fault: Fault::Eio });
        let found = block_on(join_all(gets(&tree, &keys)));
        assert!(found.iter().zip(0..).all(|(found, key)| *found == Some(key as u8)), "{found:?}");
        assert_eq!(disk.pending_injections(), 1, "nothing is read twice");
    }

    #[test]
    fn waiter_sees_owner_error_and_takes_over_on_cancel() {
        let disk = FaultDisk::new(9);
        let (engine, tree) = engine(&disk);
        // Fail the read and its retry.
        (0..2).for_each(|_| disk.inject(Injection { path: ".sst".into(), skip: 0, fault: Fault::Eio }));
        let keys = [0, 1, 2].map(u64::to_be_bytes);
        let found = block_on(join_all(gets(&tree, &keys)));
        assert_eq!((found, disk.pending_injections()), (vec![None; 3], 0));
        assert_eq!(block_on(join_all(gets(&tree, &keys))), [Some(0), Some(1), Some(2)], "errors are not cached");

        let mut gets = gets(&tree, &keys).into_iter();
        let mut first = gets.next().expect("a key");
        let mut second = gets.next().expect("a key");
        block_on(async {
            assert!(poll!(&mut first).is_pending() && poll!(&mut second).is_pending());
            drop(first);
            assert_eq!(second.await, Some(1));
        });
        assert!(engine.0.reads_in_flight.reads.borrow().is_empty());
    }
}
