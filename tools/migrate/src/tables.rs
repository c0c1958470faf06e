//! Reads the SSTables of a tree as one sorted stream.

use bytes::Bytes;
use pollster::block_on;
use ringkv_storage::disk::posix::PosixDisk;
use ringkv_storage::engine::TABLES_DIR;
use ringkv_storage::error::StorageError;
use ringkv_storage::manifest::TableEntry;
use ringkv_storage::sst::context::TableContext;
use ringkv_storage::sst::iter::TableIter;
use ringkv_storage::sst::reader::{Table, TableRef, table_name};
use ringkv_wire::ids::KeyspaceId;
use std::collections::BTreeMap;
use std::sync::Arc;

pub type Key = (KeyspaceId, Vec<u8>);
/// A key and its value, or `None` for a tombstone.
pub type Row = (Key, Option<Bytes>);
/// Rows in ascending order of key.
pub type Rows = Box<dyn Iterator<Item = Result<Row, StorageError>>>;

/// Returns the sorted runs of a tree with these `tables`, newest first. Each keeps one table open at a time.
pub fn sorted_runs(disk: &PosixDisk, tables: &[TableEntry]) -> Result<Vec<Rows>, StorageError> {
    let mut runs: Vec<Rows> = Vec::new();
    // The manifest lists the tables by run, newest first.
    for run in tables.chunk_by(|a, b| (a.level, a.run) == (b.level, b.run)) {
        // The bounds in the manifest may be truncated, so only the tables themselves tell their order.
        let mut files = BTreeMap::new();
        for entry in run {
            let table = open(disk, entry.file)?;
            let (keyspace, key) = table.properties().smallest();
            files.insert((keyspace, key.to_vec()), entry.file);
        }
        let disk = disk.clone();
        runs.push(Box::new(files.into_values().flat_map(move |file| table_rows(&disk, file))));
    }
    Ok(runs)
}

fn open(disk: &PosixDisk, file: TableRef) -> Result<Arc<Table<PosixDisk>>, StorageError> {
    let path = format!("{TABLES_DIR}/{}", table_name(file.number));
    block_on(Table::open_lenient(disk.clone(), path, file, 0, &TableContext::default()))
}

fn table_rows(disk: &PosixDisk, file: TableRef) -> Rows {
    let mut iter: TableIter<PosixDisk> = match open(disk, file) {
        Ok(table) => TableIter::new(table),
        Err(error) => return Box::new(std::iter::once(Err(error))),
    };
    Box::new(std::iter::from_fn(move || match block_on(iter.next()) {
        Ok(true) => iter.current().map(|entry| Ok(((entry.key.0, entry.key.1.to_vec()), iter.value()))),
        Ok(false) => None,
        Err(error) => Some(Err(error)),
    }))
}

/// A merge of sorted sources, in which an earlier source hides the later ones. The caller must stop at an error.
pub struct Merge {
    sources: Vec<Rows>,
    /// The next row of each source, by its key and the number of the source.
    heads: BTreeMap<(Key, usize), Option<Bytes>>,
}

impl Merge {
    pub fn new(sources: Vec<Rows>) -> Result<Merge, StorageError> {
        let mut merge = Merge { sources, heads: BTreeMap::new() };
        (0..merge.sources.len()).try_for_each(|source| merge.advance(source))?;
        Ok(merge)
    }

    pub fn next_key(&self) -> Option<&Key> {
        self.heads.keys().next().map(|(key, _)| key)
    }

    fn advance(&mut self, source: usize) -> Result<(), StorageError> {
        let row = self.sources[source].next().transpose()?;
        self.heads.extend(row.map(|(key, value)| ((key, source), value)));
        Ok(())
    }

    /// Moves all sources past `key`, which the source `newest` has just yielded.
    fn pass(&mut self, key: &Key, newest: usize) -> Result<(), StorageError> {
        self.advance(newest)?;
        while let Some(hidden) = self.heads.first_entry().filter(|head| head.key().0 == *key) {
            let ((_, source), _) = hidden.remove_entry();
            self.advance(source)?;
        }
        Ok(())
    }
}

impl Iterator for Merge {
    type Item = Result<Row, StorageError>;

    fn next(&mut self) -> Option<Self::Item> {
        let ((key, source), value) = self.heads.pop_first()?;
        Some(self.pass(&key, source).map(|()| (key, value)))
    }
}
