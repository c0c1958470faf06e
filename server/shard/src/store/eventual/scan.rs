//! Reads key ranges of an eventual tree in a task, for a pull, a purge, a hint delivery or a client's scan.

use super::EventualTaskResult;
use crate::host::StoreDisk;
use crate::store::env::mailbox::TaskResult;
use crate::store::handlers::EventualHandler;
use crate::store::shard_state::ReplicaKey;
use bytes::Bytes;
use ringkv_core::eventual::{Rows, Scan};
use ringkv_storage::error::StorageError;
use ringkv_storage::throttle::scheduler::Activity;
use ringkv_storage::tree::{Page, PageLimits, Tree};
use ringkv_wire::eventual::log::OBJECTS;

/// A scan ends at this number of rows, or at this size of their keys and values.
const ROWS_MAX: usize = 2048;
const BYTES_MAX: usize = 512 << 10;
/// The cost of starting a range, in the unit of [`Rows::read_bytes`].
const RANGE_BYTES: usize = 1 << 10;

type Range = (Bytes, Option<Bytes>);

impl EventualHandler<'_> {
    pub(super) fn start_scan(&mut self, key: ReplicaKey, Scan { ranges, is_salvage, purpose }: Scan) {
        let tree = self.shards.eventual[&key.shard].tree.clone();
        self.env.spawn_scan(async move {
            Activity::Scan.enter();
            let rows = scan(&tree, &ranges, is_salvage).await.ok();
            TaskResult::Eventual(Box::new(EventualTaskResult::Scanned(key, purpose, rows)))
        });
    }
}

fn limits(rows: usize, bytes: usize) -> PageLimits {
    PageLimits {
        rows: rows.max(1),
        bytes,
        records: 4 * ROWS_MAX,
        keys_only: false,
        oversized_start: true,
        reverse: false,
    }
}

async fn scan(tree: &Tree<StoreDisk>, ranges: &[Range], is_salvage: bool) -> Result<Rows, StorageError> {
    let mut found = Rows::default();
    for range @ (start, end) in ranges {
        if found.rows.len() >= ROWS_MAX || found.read_bytes >= BYTES_MAX {
            found.next = Some(start.clone());
            break;
        }
        if tree.reader().needs_ordering() {
            tree.reader().order_memtables().await;
        }
        let before = found.rows.len();
        let room = limits(ROWS_MAX - found.rows.len(), BYTES_MAX - found.read_bytes);
        found.next = match read(tree.reader().page(OBJECTS, start, end.as_deref(), room), &mut found.rows).await {
            Err(error) if is_salvage && error.is_corruption() => {
                found.rows.truncate(before);
                salvage(tree, range, &mut found.rows).await?
            }
            result => result?,
        };
        let sizes = found.rows[before..].iter().map(|(key, value)| key.len() + value.len());
        found.read_bytes += RANGE_BYTES + sizes.sum::<usize>();
        if found.next.is_some() {
            break;
        }
    }
    Ok(found)
}

/// Appends the rows of `page`, and returns the key at which the next page starts.
async fn read(page: Page<StoreDisk>, rows: &mut Vec<(Bytes, Bytes)>) -> Result<Option<Bytes>, StorageError> {
    let end = page.read(|key, record| {
        let row = Bytes::from([key, record.value.unwrap_or_default()].concat());
        rows.push((row.slice(..key.len()), row.slice(key.len()..)));
    });
    Ok(end.await?.map(|end| end.next_key.into()))
}

/// Reads the memtables and each sorted run apart, so that a corrupt table does not hide the newer writes to its range.
/// Older states of a key do no harm, because merging them changes nothing.
async fn salvage(
    tree: &Tree<StoreDisk>,
    (start, end): &Range,
    rows: &mut Vec<(Bytes, Bytes)>,
) -> Result<Option<Bytes>, StorageError> {
    let sources = tree.levels().run_count() + 1;
    let mut next = None;
    for page in
        tree.reader().pages_by_source(OBJECTS, start, end.as_deref(), limits(ROWS_MAX / sources, BYTES_MAX / sources))
    {
        match read(page, rows).await {
            Ok(end) => next = next.into_iter().chain(end).min(),
            Err(error) if error.is_corruption() => {}
            Err(error) => return Err(error),
        }
    }
    Ok(next)
}
