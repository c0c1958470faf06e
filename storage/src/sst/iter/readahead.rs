//! Readahead strategies: an iterator can read the next chunk of a table while it consumes the current one.

use crate::cache::IterCache;
use crate::disk::Disk;
use crate::disk::eager_future::EagerFuture;
use crate::error::StorageError;
use crate::sst::reader::Table;
use bytes::Bytes;
use std::ops::{Deref, Range};
use std::rc::Rc;
use std::sync::Arc;

/// An in-flight read of a table's next chunk.
///
/// The implementation for `!` disables asynchronous readahead. Such an iterator reads on demand, and can be
/// sent to another thread.
pub trait Readahead: Sized {
    /// A handle to a block cache. It can be sent to another thread if the iterator can.
    type Cache: Deref<Target: IterCache> + Clone;
    /// Starts to read the byte `range` of the table's file. Returns `None` if this strategy reads only on demand.
    fn start<D: Disk>(table: &Arc<Table<D>>, range: Range<u64>) -> impl Future<Output = Option<Self>>;
    /// Waits for the read and returns the unverified bytes.
    fn wait(self) -> impl Future<Output = Result<Bytes, StorageError>>;
}

/// Asynchronous readahead, for iterators that stay on the thread of their tree, such as those of compaction.
pub(crate) type AsyncReadahead = EagerFuture<Result<Bytes, StorageError>>;

impl Readahead for AsyncReadahead {
    type Cache = Rc<dyn IterCache>;

    async fn start<D: Disk>(table: &Arc<Table<D>>, range: Range<u64>) -> Option<AsyncReadahead> {
        let table = table.clone();
        Some(
            EagerFuture::start(async move { table.read_raw(range.start, (range.end - range.start) as usize).await })
                .await,
        )
    }

    fn wait(self) -> impl Future<Output = Result<Bytes, StorageError>> {
        EagerFuture::finish(self)
    }
}

impl Readahead for ! {
    type Cache = Arc<dyn IterCache + Send + Sync>;

    async fn start<D: Disk>(_: &Arc<Table<D>>, _: Range<u64>) -> Option<!> {
        None
    }

    async fn wait(self) -> Result<Bytes, StorageError> {
        match self {}
    }
}
