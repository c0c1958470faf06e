//! Table factory: creates table files with unique file numbers and table ids, on any thread.

use crate::disk::Disk;
use crate::engine::EngineOptions;
use crate::error::StorageError;
use crate::manifest::join;
use crate::sst::TableId;
use crate::sst::builder::{Grouping, TableBuilder};
use crate::sst::context::ObsoleteFiles;
use crate::sst::reader::table_name;
use crate::sst::writer::TableWriter;
use crate::throttle::yield_budget::{JobKind, JobShares, YieldBudget};
use crate::util::lock;
use rand_chacha::ChaCha12Rng;
use rand_chacha::rand_core::{Rng, SeedableRng};
use ringkv_wire::ids::ShardId;
use std::rc::Rc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

/// Allocates unique file numbers and table ids. Clones share one allocator.
#[derive(Clone, Debug)]
pub(crate) struct IdAllocator(Arc<IdState>);

#[derive(Debug)]
struct IdState {
    next_file: AtomicU64,
    rng: Mutex<ChaCha12Rng>,
}

impl IdAllocator {
    /// Creates an allocator whose file numbers start at `first`.
    pub fn new(first: u64, rng: ChaCha12Rng) -> IdAllocator {
        IdAllocator(Arc::new(IdState { next_file: AtomicU64::new(first), rng: Mutex::new(rng) }))
    }

    /// Returns an unused table file number.
    pub fn next_file_number(&self) -> u64 {
        self.0.next_file.fetch_add(1, Ordering::Relaxed)
    }

    fn next_table_id(&self, shard: ShardId) -> TableId {
        let mut id = random_id(&mut lock(&self.0.rng));
        id[..4].copy_from_slice(&shard.0.to_le_bytes());
        TableId(id)
    }
}

/// Returns whether a tree of `shard` has written the table `id`. A table's ID starts with that shard's ID.
pub(crate) fn is_written_by(id: TableId, shard: ShardId) -> bool {
    id.0.starts_with(&shard.0.to_le_bytes())
}

/// State shared by all threads that create tables for one engine.
#[derive(Clone, Debug)]
pub struct FactoryContext {
    /// Directory of the table files.
    pub(crate) dir: String,
    pub(crate) ids: IdAllocator,
    pub(crate) options: EngineOptions,
    pub(crate) grouping: Grouping,
    pub(crate) obsolete: ObsoleteFiles,
}

/// Creates tables on one thread.
pub struct TableFactory<D> {
    /// The disk of this thread.
    pub disk: D,
    /// Yield ratio between the flushes and compactions of this thread.
    pub(crate) shares: Rc<JobShares>,
    /// The state shared with the factories of other threads.
    pub context: FactoryContext,
}

impl<D: Disk> TableFactory<D> {
    /// Creates the factory of another thread than the engine's. `disk` must have the same root as the engine's disk.
    pub fn new(disk: D, context: FactoryContext) -> TableFactory<D> {
        TableFactory { disk, shares: Rc::default(), context }
    }

    /// Creates a table file of `shard`, with the compression configured for `level`.
    pub(crate) async fn create_table(
        &self,
        shard: ShardId,
        level: u8,
        kind: JobKind,
    ) -> Result<TableWriter<D>, StorageError> {
        let FactoryContext { dir, ids, options, grouping, obsolete } = &self.context;
        let number = ids.next_file_number();
        let id = ids.next_table_id(shard);
        let builder =
            TableBuilder::new(id, options.block_bytes, options.compression_of(level)).with_grouping(*grouping);
        let path = join(dir, &table_name(number));
        let extras = (obsolete.clone(), YieldBudget::for_job(&self.shares, kind));
        TableWriter::create(self.disk.clone(), path, number, id, builder, extras).await
    }
}

/// Returns the id generator for one opening of the engine. `number` is a manifest number, and `stream` separates
/// manifest ids from table ids.
pub(crate) fn id_rng(seed: u64, number: u64, stream: u64) -> ChaCha12Rng {
    let mut bytes = [0; 32];
    for (to, word) in bytes.as_chunks_mut().0.iter_mut().zip([seed, number, stream, 0]) {
        *to = word.to_le_bytes();
    }
    ChaCha12Rng::from_seed(bytes)
}

/// Draws a 128-bit id from `rng`.
pub(crate) fn random_id(rng: &mut ChaCha12Rng) -> [u8; 16] {
    let mut bytes = [0; 16];
    rng.fill_bytes(&mut bytes);
    bytes
}
