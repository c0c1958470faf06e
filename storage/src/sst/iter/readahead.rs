//! The piece of a table that comes behind the one a walk is in, read meanwhile.

use crate::disk::Disk;
use crate::disk::eager_future::EagerFuture;
use crate::error::StorageError;
use crate::sst::reader::Table;
use bytes::Bytes;
use std::convert::Infallible;
use std::ops::Range;
use std::sync::Arc;

/// A read that goes on while a walk does something else. [`Infallible`]: a walk that reads when it needs something, and may go to
/// another thread.
pub trait Readahead: Sized {
    /// Begins to read bytes of a table's file; none when it is read when it is needed.
    fn start<D: Disk>(table: &Arc<Table<D>>, range: Range<u64>) -> impl Future<Output = Option<Self>>;
    /// What was read.
    fn wait(self) -> impl Future<Output = Result<Bytes, StorageError>>;
}

/// The walk of a flush, of a merge, of a tree's owner.
pub(crate) type AsyncReadahead = EagerFuture<Result<Bytes, StorageError>>;

impl Readahead for AsyncReadahead {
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

impl Readahead for Infallible {
    async fn start<D: Disk>(_: &Arc<Table<D>>, _: Range<u64>) -> Option<Infallible> {
        None
    }

    async fn wait(self) -> Result<Bytes, StorageError> {
        match self {}
    }
}
