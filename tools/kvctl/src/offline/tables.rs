//! Read-only access to a store's SSTables, shared by `kvctl sst` and `kvctl repair`.

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::read_only_disk;
use bytes::Bytes;
use ringkv_storage::disk::posix::PosixDisk;
use ringkv_storage::disk::{ALIGN, Disk, DiskBuf, OpenMode};
use ringkv_storage::engine::TABLES_DIR;
use ringkv_storage::error::StorageError;
use ringkv_storage::key::TreeKey;
use ringkv_storage::manifest::{FlushPoint, TableEntry, read_trees};
use ringkv_storage::sst::TableId;
use ringkv_storage::sst::block::compression::Compression;
use ringkv_storage::sst::context::TableContext;
use ringkv_storage::sst::footer::{FOOTER_BYTES, Footer};
use ringkv_storage::sst::iter::TableIter;
use ringkv_storage::sst::reader::{Table, TableRef, table_name, table_number};
use ringkv_storage::sst::verify::verify_table;
use ringkv_wire::ids::{KeyspaceId, ShardId};
use serde::Serialize;

/// A table file and its manifest entry, if it has one.
pub struct TableFile {
    /// The directory that the file's path is relative to.
    pub root: PathBuf,
    disk: PosixDisk,
    path: String,
    listed: Option<ListedTable>,
}

/// A table's entry in the manifest, and its position in the tree.
#[derive(Clone)]
pub struct ListedTable {
    /// The shard whose tree contains the table.
    pub shard: ShardId,
    /// Number of newer sorted runs in the tree.
    pub newer_runs: usize,
    /// The manifest entry.
    pub entry: TableEntry,
}

/// An open table.
pub struct OpenTable {
    table: Arc<Table<PosixDisk>>,
    footer: Footer,
}

/// Number of blocks per compression codec.
#[derive(Clone, Copy, Default, Serialize)]
pub struct CompressionCounts {
    /// Uncompressed blocks.
    pub uncompressed: u64,
    pub lz4: u64,
    pub zstd: u64,
}

impl fmt::Display for CompressionCounts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let CompressionCounts { uncompressed, lz4, zstd } = self;
        let kinds = [(uncompressed, "uncompressed"), (lz4, "lz4"), (zstd, "zstd")];
        let present = kinds.into_iter().filter(|(count, _)| **count > 0).map(|(count, name)| format!("{count} {name}"));
        f.write_str(&present.collect::<Vec<_>>().join(", "))
    }
}

/// One version of one key.
pub struct Record {
    pub keyspace: KeyspaceId,
    pub key: Bytes,
    pub version: u64,
    pub value: Option<Bytes>,
    /// Expiry in log time, in milliseconds. `u64::MAX` means that the record never expires.
    pub expiry_ms: u64,
}

impl Record {
    /// Returns the keyspace and key.
    pub fn tree_key(&self) -> TreeKey<'_> {
        (self.keyspace, &self.key)
    }

    /// Borrows the record as the storage engine's record type.
    pub fn as_sst_record(&self) -> ringkv_storage::key::Record<'_> {
        ringkv_storage::key::Record { version: self.version, value: self.value.as_deref(), expiry_ms: self.expiry_ms }
    }
}

/// The table files of a store.
pub struct StoreTables {
    /// First the tables that the manifest lists: by tree, newest run first, and by key within a run. Then the unlisted
    /// files.
    pub files: Vec<TableFile>,
    /// The flush point of each tree.
    pub trees: BTreeMap<ShardId, FlushPoint>,
    /// The error from reading the manifest, if any. All files are then unlisted.
    pub error: Option<StorageError>,
}

/// Formats a key as `keyspace:key`, with non-printable bytes escaped.
pub fn display_key((keyspace, key): TreeKey<'_>) -> String {
    format!("{}:{}", keyspace.0, key.escape_ascii())
}

/// Returns a table file that is read without a manifest.
pub fn standalone_table(path: &Path) -> anyhow::Result<TableFile> {
    let root = path.parent().filter(|parent| !parent.is_empty()).unwrap_or(Path::new("."));
    let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
    let disk = read_only_disk(root)?;
    Ok(TableFile { root: root.to_owned(), disk, path: name.to_owned(), listed: None })
}

/// Lists the tables of the store in directory `store`. Tables that the manifest lists are included even if their files
/// are missing.
pub async fn list_store_tables(store: &Path) -> anyhow::Result<StoreTables> {
    let disk = read_only_disk(store)?;
    let files = disk.list(TABLES_DIR).await?;
    let mut unlisted: BTreeMap<u64, Option<ListedTable>> =
        files.iter().filter_map(|name| table_number(name)).map(|number| (number, None)).collect();
    let (trees, error) = match read_trees(&disk, "", !unlisted.is_empty()).await {
        Ok(trees) => (trees, None),
        Err(error) => (BTreeMap::new(), Some(error)),
    };
    let mut all = Vec::new();
    for (shard, tree) in &trees {
        // The manifest lists the tables of a sorted run together.
        for (newer_runs, run) in tree.tables.chunk_by(|a, b| (a.level, a.run) == (b.level, b.run)).enumerate() {
            let mut run = Vec::from_iter(run);
            run.sort_by(|a, b| a.bounds.smallest().cmp(&b.bounds.smallest()));
            for entry in run {
                unlisted.remove(&entry.file.number);
                all.push((entry.file.number, Some(ListedTable { shard: *shard, newer_runs, entry: entry.clone() })));
            }
        }
    }
    all.extend(unlisted);
    let file = |(number, listed)| {
        let root = store.to_owned();
        let disk = disk.clone();
        TableFile { root, disk, path: format!("{TABLES_DIR}/{}", table_name(number)), listed }
    };
    let trees = trees.into_iter().map(|(shard, tree)| (shard, tree.flush_point)).collect();
    Ok(StoreTables { files: all.into_iter().map(file).collect(), trees, error })
}

impl TableFile {
    /// Returns the file's path in a form that can be passed to another command.
    pub fn display_path(&self) -> String {
        self.root.join(&self.path).display().to_string()
    }

    /// Returns the manifest entry, if the table is listed.
    pub fn listed(&self) -> Option<&ListedTable> {
        self.listed.as_ref()
    }

    /// Returns the table's key range according to the manifest, if known. A truncated upper bound ends with `…`.
    pub fn key_range(&self) -> Option<(String, String)> {
        let bounds = &self.listed.as_ref()?.entry.bounds;
        let suffix = if bounds.is_largest_truncated() { "…" } else { "" };
        Some((display_key(bounds.smallest()), display_key(bounds.largest()) + suffix))
    }

    /// Opens the table. It must match its manifest entry; an unlisted table is checked only against its own footer.
    ///
    /// A missing file gives `DiskError::NotFound`. A corrupt filter or index does not fail this call: see
    /// [`OpenTable::metadata_error`].
    pub async fn open(&self) -> Result<OpenTable, StorageError> {
        let footer = self.footer().await?;
        let number = self.path.rsplit('/').next().and_then(table_number).unwrap_or_default();
        let own = TableRef { id: footer.id, number, bytes: footer.file_bytes };
        let handle = self.listed.as_ref().map_or(own, |listed| listed.entry.file);
        let table =
            Table::open_lenient(self.disk.clone(), self.path.clone(), handle, 0, &TableContext::default()).await?;
        Ok(OpenTable { table, footer })
    }

    async fn footer(&self) -> Result<Footer, StorageError> {
        let file = self.disk.open(&self.path, OpenMode::Read).await?;
        let bytes = self.disk.size(&file).await?;
        let last = bytes.checked_sub(ALIGN as u64).filter(|last| last.is_multiple_of(ALIGN as u64));
        let Some(last) = last else {
            let expected = "a nonzero multiple of the page size".to_owned();
            let got = format!("{bytes} bytes");
            return Err(StorageError::Corruption { path: self.path.clone(), offset: bytes, expected, got });
        };
        let (read, page) = self.disk.read_at(&file, last, DiskBuf::zeroed(ALIGN)).await;
        read?;
        Footer::decode(&page[ALIGN - FOOTER_BYTES..], bytes, &self.path)
    }
}

impl OpenTable {
    /// Returns the table's counts, sizes and key range as a JSON object.
    pub fn stats(&self) -> serde_json::Value {
        let properties = self.table.properties();
        let footer = &self.footer;
        let bytes_of = |range: &std::ops::Range<u64>| range.end - range.start;
        let per_key = |bytes: f64| (bytes / properties.entries as f64 * 100.0).round() / 100.0;
        let index = bytes_of(&footer.index.range);
        let filter = bytes_of(&footer.filter.range);
        let data = properties.key_bytes + properties.value_bytes;
        serde_json::json!({
            "id": footer.id.to_string(), "format": footer.version, "bytes": footer.file_bytes, "blocks": footer.blocks,
            "entries": properties.entries, "tombstones": properties.tombstones, "version_min": properties.version_min,
            "version_max": properties.version_max, "key_bytes": properties.key_bytes,
            "value_bytes": properties.value_bytes,
            "block_bytes": footer.blocks_bytes, "index_bytes": index, "filter_bytes": filter,
            "index_bytes_per_key": per_key(index as f64), "filter_bits_per_key": per_key(filter as f64 * 8.0),
            "bytes_per_data_byte": (footer.blocks_bytes as f64 / data.max(1) as f64 * 100.0).round() / 100.0,
            "expiring": properties.expiring.map_or(0, |all| all.entries),
            "first_expiry_ms": properties.expiring.map(|all| all.first_ms),
            "last_expiry_ms": properties.expiring.map(|all| all.last_ms),
            "smallest_key": display_key(properties.smallest()), "largest_key": display_key(properties.largest()),
        })
    }

    /// Returns the error for a corrupt filter or index, if any. The records are readable without them.
    pub fn metadata_error(&self) -> Option<StorageError> {
        self.table.degradation()
    }

    /// Verifies the whole table.
    pub async fn verify(&self) -> Result<(), StorageError> {
        verify_table(&self.table).await
    }

    /// Reads every block. Returns the counts per codec, and the number and error of each unreadable block.
    pub async fn compression_counts(&self) -> (CompressionCounts, Vec<(usize, StorageError)>) {
        let mut counts = CompressionCounts::default();
        let mut unreadable = Vec::new();
        let handles = self.table.index().map(|index| (0..).map_while(move |number| index.handle(number)));
        for handle in handles.into_iter().flatten() {
            match self.table.compression_of(handle).await {
                Ok(Compression::None) => counts.uncompressed += 1,
                Ok(Compression::Lz4) => counts.lz4 += 1,
                Ok(Compression::Zstd) => counts.zstd += 1,
                Err(error) => unreadable.push((handle.number, error)),
            }
        }
        (counts, unreadable)
    }

    /// Returns the table's ID.
    pub fn id(&self) -> TableId {
        self.footer.id
    }

    /// Returns the smallest and the largest key.
    pub fn key_bounds(&self) -> (TreeKey<'_>, TreeKey<'_>) {
        (self.table.properties().smallest(), self.table.properties().largest())
    }

    /// Returns the lowest keyspace that `block` can contain.
    pub fn first_keyspace(&self, block: usize) -> KeyspaceId {
        let separator = self.table.index().and_then(|index| index.separator(block));
        separator.map_or(self.key_bounds().0.0, |key| key.0)
    }

    /// Returns the number of entries, the lowest version and the highest version.
    pub fn entries_and_versions(&self) -> (u64, u64, u64) {
        let properties = self.table.properties();
        (properties.entries, properties.version_min, properties.version_max)
    }

    /// Returns an iterator over the data blocks.
    pub fn blocks(&self) -> BlockIter {
        BlockIter { table: self.table.clone(), scan: TableIter::new(self.table.clone()), next: 0 }
    }

    /// Returns the key range of `block`. The upper bound is exclusive, except for the table's last block.
    pub fn block_key_range(&self, block: usize) -> (String, String) {
        let properties = self.table.properties();
        let separator = |block| {
            let (keyspace, suffix) = self.table.index()?.separator(block)?;
            // The index omits the prefix that all keys of the table share.
            let shared = properties.smallest().1.get(..usize::from(self.footer.shared_prefix_bytes))?;
            Some(display_key((keyspace, &[shared, &suffix].concat())))
        };
        let from = separator(block).filter(|_| block > 0);
        (
            from.unwrap_or_else(|| display_key(properties.smallest())),
            separator(block + 1).unwrap_or_else(|| display_key(properties.largest())),
        )
    }
}

/// An iterator over a table's data blocks that continues after an unreadable block.
pub struct BlockIter {
    table: Arc<Table<PosixDisk>>,
    scan: TableIter<PosixDisk>,
    next: usize,
}

impl BlockIter {
    /// Returns the next block's number with its records or its read error, or `None` after the last block.
    pub async fn next(&mut self) -> Option<(usize, Result<Vec<Record>, StorageError>)> {
        let number = self.next;
        self.next += 1;
        match self.scan.next_block().await {
            Ok(None) => None,
            Ok(Some((_, block))) => {
                let record = |at| {
                    let entry = block.entry(at)?;
                    let (keyspace, key) = block.view()?.key(&entry)?;
                    let ringkv_storage::key::Record { version, expiry_ms, .. } = entry.record;
                    Some(Record { keyspace, key, version, value: block.value(&entry), expiry_ms })
                };
                Some((number, Ok((0..block.count()).filter_map(record).collect())))
            }
            Err(error) => {
                self.scan = TableIter::starting_at(self.table.clone(), self.next);
                Some((number, Err(error)))
            }
        }
    }
}
