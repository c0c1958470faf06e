//! Writing records in order as tables, slice by slice.

use crate::disk::Disk;
use crate::engine::EngineState;
use crate::engine::maker::Maker;
use crate::error::StorageError;
use crate::gate::{Pace, Work};
use crate::iter::{Head, MergeIter};
use crate::manifest::{Bounds, TableEntry};
use crate::sst::TreeKey;
use crate::sst::reader::TableRef;
use crate::sst::resident::Resident;
use crate::sst::view::{key_of, order};
use crate::sst::writer::{Finished, TableWriter, Unborn};
use crate::tree::Inside;
use crate::tree::run::Member;
use std::cmp::Ordering;
use std::collections::VecDeque;
use std::iter::Peekable;
use std::rc::Rc;
use std::sync::Arc;

/// Where tables are cut, and what is left out.
#[derive(Clone)]
pub(crate) struct Shape {
    /// From memtables: not from tables.
    pub(crate) is_flush: bool,
    /// The level of the result.
    pub(crate) level: u8,
    /// Its run.
    pub(crate) run: u64,
    /// Nothing is older: tombstones are left out.
    pub(crate) to_the_oldest: bool,
    /// What of it is the tree's, when not all is.
    pub(crate) inside: Option<Inside>,
    /// What has expired by then is a tombstone, ms.
    pub(crate) log_time_ms: u64,
    /// Cut before a table gets longer.
    pub(crate) table_bytes: u64,
    /// Cut before each of these keys, as they are laid, unless the table is still shorter than `piece_bytes`.
    pub(crate) guards: Vec<Vec<u8>>,
    /// See `guards`.
    pub(crate) piece_bytes: u64,
}

/// Tables that are durable with their names, and that nobody knows yet. Dropped, they go.
pub(crate) struct Written {
    level: u8,
    run: u64,
    tables: Vec<(TableRef, Unborn)>,
}

impl Written {
    /// These, and those of the same run that lie behind them.
    pub(crate) fn and(mut self, behind: Written) -> Written {
        self.tables.extend(behind.tables);
        self
    }
}

/// The same, open. Dropped, they go.
pub(crate) struct Made<D: Disk> {
    tables: Vec<(Member<D>, Unborn)>,
}

impl<D: Disk> Made<D> {
    /// Opens what was written.
    pub(crate) async fn open(engine: &Rc<EngineState<D>>, written: Written) -> Result<Made<D>, StorageError> {
        let Written { level, run, tables } = written;
        let mut made = Made { tables: Vec::with_capacity(tables.len()) };
        for (place, unborn) in tables {
            let table = engine.open_table(place).await?;
            if table.resident() < Resident::All {
                // What it is made of goes when the manifest names it: until then all of it was read back.
                table.holding(Resident::All).await?.sound()?;
            }
            let bounds = Bounds::of(table.properties().least(), table.properties().greatest());
            let entry = Arc::new(TableEntry { place, level, run, bounds });
            made.tables.push((Member { entry, table: Ok(table) }, unborn));
        }
        Ok(made)
    }

    /// As members of a version.
    pub(crate) fn members(&self) -> Vec<Member<D>> {
        self.tables.iter().map(|(member, _)| member.clone()).collect()
    }

    /// Bytes of their files.
    pub(crate) fn bytes(&self) -> u64 {
        self.tables.iter().map(|(member, _)| member.entry.place.bytes).sum()
    }

    /// Their blocks.
    pub(crate) fn blocks(&self) -> usize {
        let tables = self.tables.iter().filter_map(|(member, _)| member.table.as_ref().ok());
        tables.map(|table| table.footer().blocks as usize).sum()
    }

    /// The manifest names them now.
    pub(crate) fn keep(self) {
        self.tables.into_iter().for_each(|(_, unborn)| unborn.keep());
    }
}

/// Tables whose files are synced at once: what the file system writes for one sync serves others that wait.
const SYNCS_MAX: usize = 8;

/// Tables that are written; the last ones are synced while the next one is made.
#[derive(Default)]
struct Closed {
    synced: Vec<(TableRef, Unborn)>,
    syncing: VecDeque<Finished>,
}

impl Closed {
    async fn add(&mut self, finished: Finished) -> Result<(), StorageError> {
        self.syncing.push_back(finished);
        self.wait_for(SYNCS_MAX).await
    }

    /// Until so many are not synced yet.
    async fn wait_for(&mut self, left: usize) -> Result<(), StorageError> {
        while self.syncing.len() > left {
            if let Some(first) = self.syncing.pop_front() {
                self.synced.push(first.synced().await?);
            }
        }
        Ok(())
    }

    /// All of them, synced.
    async fn all(mut self) -> Result<Vec<(TableRef, Unborn)>, StorageError> {
        self.wait_for(0).await?;
        Ok(self.synced)
    }
}

/// Writes the newest version of each key into new tables, durable with their names. The guards remove the files unless they are
/// kept.
pub(crate) async fn write_tables<D: Disk>(
    maker: &Maker<D>,
    mut records: MergeIter<D>,
    shape: &Shape,
) -> Result<Written, StorageError> {
    let work = if shape.is_flush { Work::Flush } else { Work::Merge };
    let pace = Pace::beside(&maker.share, work);
    let (mut writer, mut closed, mut sorter) = (None, Closed::default(), Sorter::new(shape, pace));
    let mut any = records.next().await?;
    while let Some(head) = records.head().filter(|_| any) {
        match sorter.put(head, &mut writer) {
            Put::Done => {}
            Put::Spent => sorter.pace.rest().await,
            Put::Care => {
                if let Some(writer) = &mut writer {
                    writer.care().await?;
                }
            }
            Put::Nowhere => {
                if let Some(full) = writer.take() {
                    closed.add(full.finish().await?).await?;
                }
                writer = Some(maker.table(shape.level, work).await?);
                continue;
            }
        }
        any = match records.try_next() {
            Some(any) => any,
            None => records.next().await?,
        };
    }
    if let Some(last) = writer {
        closed.add(last.finish().await?).await?;
    }
    let tables = closed.all().await?;
    if !tables.is_empty() {
        maker.disk.sync_dir(&maker.common.dir).await?;
    }
    Ok(Written { level: shape.level, run: shape.run, tables })
}

/// What became of a record.
enum Put {
    /// It is where it belongs, or left out.
    Done,
    /// The same, and the slice of time is used up.
    Spent,
    /// The same, and the writer wants [`TableWriter::care`].
    Care,
    /// Nothing yet: it begins a table.
    Nowhere,
}

/// Says what comes into which table.
struct Sorter<'s> {
    shape: &'s Shape,
    guards: Peekable<std::slice::Iter<'s, Vec<u8>>>,
    pace: Pace,
}

impl<'s> Sorter<'s> {
    fn new(shape: &'s Shape, pace: Pace) -> Sorter<'s> {
        Sorter { shape, guards: shape.guards.iter().peekable(), pace }
    }

    /// Puts a record where it belongs. Not async: what a future keeps while something is waited for stands in memory, and a record
    /// that is stored and read again field by field is waited for longer than anything else is done for it.
    #[inline]
    fn put<D: Disk>(&mut self, head: Head<'_>, writer: &mut Option<TableWriter<D>>) -> Put {
        let shape = self.shape;
        let record = head.record.at(shape.log_time_ms);
        let is_foreign = shape.inside.as_ref().is_some_and(|inside| !inside(head.key));
        if is_foreign || (record.value.is_none() && shape.to_the_oldest) {
            return if self.pace.spend(head.key.1.len()) { Put::Spent } else { Put::Done };
        }
        let passed = self.pass(head.key);
        match writer {
            Some(open) if !self.is_full(open, passed) => match open.put(head.key, &record) {
                true => Put::Care,
                false => Put::Done,
            },
            _ => Put::Nowhere,
        }
    }

    /// Goes on to a key; answers how many guards it passed.
    #[inline]
    fn pass(&mut self, key: TreeKey<'_>) -> usize {
        let mut passed = 0;
        while self.guards.next_if(|guard| is_at_or_behind(key, guard)).is_some() {
            passed += 1;
        }
        passed
    }

    /// Whether a table ends in front of a record that passed so many guards.
    #[inline]
    fn is_full<D: Disk>(&self, writer: &TableWriter<D>, passed: usize) -> bool {
        let shape = self.shape;
        // Keys far from each other, as those of sessions and of sequences: one table would lie above all between them.
        let far = passed > 1 && passed >= shape.guards.len() / 2;
        writer.bytes() >= shape.table_bytes || far || (passed > 0 && writer.bytes() >= shape.piece_bytes)
    }
}

fn is_at_or_behind(key: TreeKey<'_>, guard: &[u8]) -> bool {
    key_of(guard).is_none_or(|guard| order(guard, key) != Ordering::Greater)
}

#[cfg(test)]
#[path = "job_tests.rs"]
mod tests;
