//! The manifest: the durable list of the SSTables in each tree (FORMAT.md §3).
//!
//! As in LevelDB, the manifest is an append-only file of edits, and the file `CURRENT` names the active manifest.
//! Unlike in LevelDB, an edit holds the whole state of a tree, not a delta. The manifest is rewritten to a new file on
//! every open, when it grows large, and after a failed write.

mod current;
mod inspect;
pub mod record;
mod recover;
mod sector;

pub use inspect::read_trees;
pub use record::{Bounds, FlushPoint, TableEntry, TreeRecord};

use crate::disk::{ALIGN, Disk, DiskBuf, OpenMode, remove_if_exists};
use crate::error::{DiskError, StorageError, corruption};
use crate::util::async_mutex::{AsyncMutex, AsyncMutexGuard, LockFuture};
use current::Current;
use ringkv_wire::ids::ShardId;
use sector::SECTOR_BYTES;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

/// The manifest is rewritten when its later edits exceed the size of its first edit by this many bytes.
const REWRITE_BYTES: u64 = 1 << 20;
/// Minimum number of bytes by which the file is extended.
const GROW_BYTES: u64 = 64 << 10;
const CURRENT: &str = "CURRENT";
const MANIFEST: &str = "MANIFEST-";

/// A handle to the manifest of a store. Clones refer to the same manifest.
#[derive(Clone)]
pub struct Manifest<D: Disk>(Rc<Inner<D>>);

struct Inner<D: Disk> {
    disk: D,
    dir: String,
    lock: AsyncMutex,
    state: RefCell<State<D>>,
}

struct State<D: Disk> {
    /// The state of all trees after the last acknowledged edit.
    trees: BTreeMap<ShardId, TreeRecord>,
    /// The trees of the edits that have failed since then. Recovery may still find those edits.
    in_doubt: BTreeSet<ShardId>,
    /// The active file, or `None` if the next edit must go to a new file.
    open: Option<OpenManifest<D>>,
    /// The highest manifest number used in this directory.
    number: u64,
    /// Generates manifest IDs (see [`Manifest::open`]).
    new_id: Box<dyn FnMut() -> [u8; 16]>,
    /// Set while `CURRENT` is being replaced. It stays set if that future is dropped, because the rename may still
    /// happen.
    switching: bool,
    /// Numbers of the manifest files that `CURRENT` names, named or may name, and of files whose removal failed.
    files: Vec<u64>,
}

struct OpenManifest<D: Disk> {
    file: D::File,
    current: Current,
    /// Byte offset of the next edit.
    end: u64,
    next_edit: u64,
    first_edit_bytes: u64,
    size: u64,
}

/// An exclusive lock on the manifest. Only its holder can change the manifest.
pub struct Edit<D: Disk> {
    manifest: Rc<Inner<D>>,
    _guard: AsyncMutexGuard,
}

impl<D: Disk> Manifest<D> {
    /// Reads the manifest in `dir` and rewrites it to a new file, which makes the recovered state durable.
    ///
    /// If `CURRENT` is missing and `has_tables` is false, the store is new. On a full disk, the old manifest is synced
    /// instead, and the first edit that finds space rewrites it. `new_id` returns a random ID for the manifest with the
    /// given number.
    ///
    /// # Errors
    /// - [`StorageError::Corruption`] if `CURRENT` or the manifest is corrupt or missing.
    /// - [`StorageError::UnsupportedVersion`] if a newer ringkv wrote the manifest.
    /// - [`StorageError::ObsoleteVersion`] if the manifest has an older format.
    /// - [`StorageError::Disk`] if an I/O operation failed.
    pub async fn open(
        disk: D,
        dir: &str,
        has_tables: bool,
        mut new_id: impl FnMut(u64) -> [u8; 16] + 'static,
    ) -> Result<Manifest<D>, StorageError> {
        let names = disk.list(dir).await?;
        let prepared = names.iter().filter_map(|name| parse_number(name, "CURRENT-"));
        let manifests = names.iter().filter_map(|name| parse_number(name, MANIFEST));
        let number = manifests.clone().chain(prepared).max().unwrap_or(0);
        let loaded = LoadedManifest::read(&disk, dir, &names, has_tables).await?;
        let trees = loaded.as_ref().map(|loaded| loaded.trees.clone()).unwrap_or_default();
        let files = manifests.collect();
        let mut counter = number;
        let new_id = Box::new(move || {
            counter += 1;
            new_id(counter)
        });
        let state = State {
            trees: trees.clone(),
            in_doubt: BTreeSet::new(),
            open: None,
            number,
            new_id,
            switching: false,
            files,
        };
        let inner = Inner { disk, dir: dir.to_owned(), lock: AsyncMutex::default(), state: RefCell::new(state) };
        match (inner.rewrite(trees).await, loaded) {
            (Err(StorageError::Disk(DiskError::NoSpace { .. })), Some(loaded)) => {
                loaded.make_durable(&inner.disk, dir).await?
            }
            (rewritten, _) => rewritten?,
        }
        for name in names.iter().filter(|name| name.starts_with(CURRENT) && *name != CURRENT) {
            let _ = inner.disk.remove(&join(dir, name)).await;
        }
        Ok(Manifest(Rc::new(inner)))
    }

    /// Acquires the edit lock. The caller's place in the queue is fixed by this call, not by the first poll.
    pub fn edit(&self) -> impl Future<Output = Edit<D>> + 'static {
        let acquire: LockFuture = self.0.lock.lock();
        let manifest = self.0.clone();
        async move { Edit { manifest, _guard: acquire.await } }
    }

    /// Returns the state of all trees after the last acknowledged edit.
    pub fn trees(&self) -> BTreeMap<ShardId, TreeRecord> {
        self.0.state.borrow().trees.clone()
    }

    /// Checks that the manifest's files are still in place. See [`Disk::check_path`].
    pub(crate) fn check_files(&self) -> Result<(), DiskError> {
        let inner = &self.0;
        let state = self.0.state.borrow();
        // During an edit or a switch, a later check covers the files.
        let Some(open) = &state.open else { return Ok(()) };
        inner.disk.check_path(&inner.manifest_path(open.current.number), Some(&open.file))?;
        inner.disk.check_path(&join(&inner.dir, CURRENT), None)
    }

    /// Returns whether the file holds exactly the acknowledged edits. Only then may unreferenced SSTables be removed.
    pub fn is_consistent(&self) -> bool {
        let state = self.0.state.borrow();
        // No file is open after an open on a full disk. Removing the orphans may be the only way to get space then.
        (state.open.is_some() || state.in_doubt.is_empty()) && !state.switching
    }

    /// Returns the highest manifest number used.
    pub fn number(&self) -> u64 {
        self.0.state.borrow().number
    }

    /// Returns the size of the active file in bytes, or 0 if the next edit needs a new file.
    pub fn bytes(&self) -> u64 {
        self.0.state.borrow().open.as_ref().map_or(0, |open| open.size)
    }
}

impl<D: Disk> Edit<D> {
    /// Durably replaces the state of `shard` with `record`.
    ///
    /// # Errors
    /// [`StorageError::Disk`] if an I/O operation failed. The in-memory state is then unchanged, but recovery after a
    /// crash may find the edit. [`StorageError::Interrupted`] if an earlier edit was canceled while replacing
    /// `CURRENT`.
    pub async fn apply(&self, shard: ShardId, record: TreeRecord) -> Result<(), StorageError> {
        self.write(shard, Some(record)).await
    }

    /// Durably removes the tree of `shard`. Writes nothing if recovery cannot find the tree.
    ///
    /// # Errors
    /// As for [`Edit::apply`].
    pub async fn remove(&self, shard: ShardId) -> Result<(), StorageError> {
        let may_exist = {
            let state = self.manifest.state.borrow();
            state.trees.contains_key(&shard) || state.in_doubt.contains(&shard)
        };
        if may_exist { self.write(shard, None).await } else { Ok(()) }
    }

    async fn write(&self, shard: ShardId, record: Option<TreeRecord>) -> Result<(), StorageError> {
        let (was_certain, was_closed) = {
            let mut state = self.manifest.state.borrow_mut();
            (state.in_doubt.insert(shard), state.open.is_none() && !state.switching)
        };
        let result = self.append_or_rewrite(shard, record).await;
        let mut state = self.manifest.state.borrow_mut();
        if result.is_ok() {
            state.in_doubt.clear();
        } else if was_certain && was_closed && !state.files.contains(&state.number) {
            // The new manifest could not be created, so recovery cannot find the edit. On a full disk, the edit's
            // tables must be removable.
            state.in_doubt.remove(&shard);
        }
        result
    }

    async fn append_or_rewrite(&self, shard: ShardId, record: Option<TreeRecord>) -> Result<(), StorageError> {
        let inner = &self.manifest;
        if inner.state.borrow().switching {
            return Err(StorageError::Interrupted { what: "a manifest switch" });
        }
        let full =
            inner.state.borrow().open.as_ref().is_none_or(|open| open.end >= open.first_edit_bytes * 2 + REWRITE_BYTES);
        if full {
            let mut trees = inner.state.borrow().trees.clone();
            set_tree(&mut trees, shard, record.clone());
            let rewritten = inner.rewrite(trees).await;
            // If the rewrite failed but the old file is still usable, fall back to appending.
            if rewritten.is_ok() || inner.state.borrow().open.is_none() {
                return rewritten;
            }
        }
        inner.append(shard, record).await
    }
}

impl<D: Disk> Inner<D> {
    async fn append(&self, shard: ShardId, record: Option<TreeRecord>) -> Result<(), StorageError> {
        // Take the file out of the state. If the write fails or this future is dropped, the next edit uses a new file.
        let taken = self.state.borrow_mut().open.take();
        let Some(mut open) = taken else { return Err(StorageError::Interrupted { what: "a manifest edit" }) };
        let buf = record::encode_edit(
            open.current.seed(),
            open.next_edit,
            sector_index(open.end),
            [(shard, record.as_ref())].into_iter(),
        );
        let bytes = buf.len() as u64;
        if open.end + bytes > open.size {
            let size = open.end + bytes.max(GROW_BYTES);
            if let Err(error) = self.disk.allocate(&open.file, size).await {
                // The edit was not written, so the file remains usable.
                self.state.borrow_mut().open = Some(open);
                return Err(error.into());
            }
            open.size = size;
        }
        self.disk.write_durable(&open.file, open.end, buf).await.0?;
        open.end += bytes;
        open.next_edit += 1;
        let mut state = self.state.borrow_mut();
        state.open = Some(open);
        set_tree(&mut state.trees, shard, record);
        Ok(())
    }

    /// Writes `trees` to a new manifest, points `CURRENT` at it, and removes the old manifests.
    async fn rewrite(&self, trees: BTreeMap<ShardId, TreeRecord>) -> Result<(), StorageError> {
        let current = {
            let mut state = self.state.borrow_mut();
            state.number += 1;
            Current { number: state.number, id: (state.new_id)() }
        };
        let next = self.temp_current_path(current.number);
        let created = self.create_files(&current, &next, &trees).await;
        let open = match created {
            Ok(open) => open,
            Err(error) => {
                self.remove(current.number).await;
                return Err(error);
            }
        };
        {
            let mut state = self.state.borrow_mut();
            state.switching = true;
            state.files.push(current.number);
            state.open = None;
        }
        // Until the directory is synced, `CURRENT` may name either manifest. Both are kept, and neither takes edits.
        let renamed = self.disk.rename(&next, &join(&self.dir, CURRENT)).await;
        let durable = match renamed {
            Ok(()) => self.disk.sync_dir(&self.dir).await,
            error => error,
        };
        let stale = {
            let mut state = self.state.borrow_mut();
            state.switching = false;
            durable?;
            state.open = Some(open);
            state.trees = trees;
            std::mem::replace(&mut state.files, vec![current.number])
        };
        for number in stale.into_iter().filter(|number| *number != current.number) {
            self.remove(number).await;
        }
        Ok(())
    }

    /// Removes the files of a manifest that `CURRENT` does not name. A failed removal is retried by the next rewrite.
    async fn remove(&self, number: u64) {
        for path in [self.manifest_path(number), self.temp_current_path(number)] {
            if remove_if_exists(&self.disk, &path).await.is_err() {
                self.state.borrow_mut().files.push(number);
            }
        }
    }

    /// Durably creates a new manifest, and its `CURRENT` file under the temporary name `next`.
    async fn create_files(
        &self,
        current: &Current,
        next: &str,
        trees: &BTreeMap<ShardId, TreeRecord>,
    ) -> Result<OpenManifest<D>, StorageError> {
        let first = record::encode_edit(current.seed(), 1, 0, trees.iter().map(|(shard, tree)| (*shard, Some(tree))));
        let end = first.len() as u64;
        let size = end + GROW_BYTES;
        let file = self.disk.open(&self.manifest_path(current.number), OpenMode::Create).await?;
        self.disk.allocate(&file, size).await?;
        self.disk.write_durable(&file, 0, first).await.0?;
        let current_file = self.disk.open(next, OpenMode::Create).await?;
        let buf = current.encode();
        self.disk.allocate(&current_file, buf.len() as u64).await?;
        self.disk.write_durable(&current_file, 0, buf).await.0?;
        self.disk.sync_dir(&self.dir).await?;
        Ok(OpenManifest { file, current: *current, end, next_edit: 2, first_edit_bytes: end, size })
    }

    fn manifest_path(&self, number: u64) -> String {
        join(&self.dir, &format!("{MANIFEST}{number:016x}"))
    }

    /// Returns the temporary path of the `CURRENT` file for manifest `number`.
    fn temp_current_path(&self, number: u64) -> String {
        join(&self.dir, &format!("{CURRENT}-{number:016x}"))
    }
}

/// The contents of the manifest that `CURRENT` names.
struct LoadedManifest {
    path: String,
    trees: BTreeMap<ShardId, TreeRecord>,
    /// Offset and bytes of the last edit, followed by a page of zeros if the file has space for one.
    last_edit: (u64, DiskBuf),
}

impl LoadedManifest {
    /// Reads the manifest that `CURRENT` names. `names` are the files in `dir`. Only a store without tables may lack
    /// `CURRENT`, and the result is then `None`.
    async fn read<D: Disk>(
        disk: &D,
        dir: &str,
        names: &[String],
        has_tables: bool,
    ) -> Result<Option<LoadedManifest>, StorageError> {
        let path = join(dir, CURRENT);
        if !names.iter().any(|name| name == CURRENT) {
            let expected = "a CURRENT file, because SSTables exist";
            return if has_tables { Err(corruption(&path, 0, expected, "no file")) } else { Ok(None) };
        }
        let current = Current::decode(&read_file(disk, &path).await?, &path)?;
        let path = join(dir, &format!("{MANIFEST}{:016x}", current.number));
        let bytes = match read_file(disk, &path).await {
            Err(StorageError::Disk(DiskError::NotFound { .. })) => {
                return Err(corruption(&path, 0, "the manifest named by CURRENT", "no file"));
            }
            bytes => bytes?,
        };
        let recovered = recover::recover(&bytes, current.seed(), &path)?;
        let range = recovered.last_range;
        let mut last = DiskBuf::zeroed((range.len() + ALIGN).min(bytes.len() - range.start));
        last[..range.len()].copy_from_slice(&bytes[range.clone()]);
        Ok(Some(LoadedManifest { path, trees: recovered.trees, last_edit: (range.start as u64, last) }))
    }

    /// Makes the loaded state durable without allocating space.
    ///
    /// The last edit and `CURRENT` may have been read before their syncs completed. The edit is written again in place,
    /// and the directory is synced. The zeros after it ensure that no later recovery accepts a further edit.
    async fn make_durable<D: Disk>(self, disk: &D, dir: &str) -> Result<(), StorageError> {
        let file = disk.open(&self.path, OpenMode::Write).await?;
        disk.write_durable(&file, self.last_edit.0, self.last_edit.1).await.0?;
        disk.sync_dir(dir).await?;
        Ok(())
    }
}

async fn read_file<D: Disk>(disk: &D, path: &str) -> Result<DiskBuf, StorageError> {
    let file = disk.open(path, OpenMode::Read).await?;
    let bytes = disk.size(&file).await?;
    let (read, buf) = disk.read_at(&file, 0, DiskBuf::zeroed(bytes as usize)).await;
    let got = read?;
    if got as u64 != bytes || buf.len() != got {
        return Err(corruption(
            path,
            got as u64,
            format!("{} bytes, a multiple of the page size", buf.len()),
            format!("{got} bytes"),
        ));
    }
    Ok(buf)
}

/// Replaces the state of `shard` in `trees`, or removes it if `record` is `None`.
fn set_tree(trees: &mut BTreeMap<ShardId, TreeRecord>, shard: ShardId, record: Option<TreeRecord>) {
    match record {
        Some(record) => trees.insert(shard, record),
        None => trees.remove(&shard),
    };
}

fn sector_index(offset: u64) -> u32 {
    u32::try_from(offset / SECTOR_BYTES as u64).expect("a manifest is rewritten long before 2 TiB")
}

fn parse_number(name: &str, prefix: &str) -> Option<u64> {
    u64::from_str_radix(name.strip_prefix(prefix).filter(|digits| digits.len() == 16)?, 16).ok()
}

/// Joins a directory and a file name. The directory `""` is the disk's root.
pub(crate) fn join(dir: &str, name: &str) -> String {
    if dir.is_empty() { name.to_owned() } else { format!("{dir}/{name}") }
}

#[cfg(test)]
mod tests;
