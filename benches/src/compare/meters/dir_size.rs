//! Disk usage sampling for an engine's data directory, and eviction of its files from the page cache.

#![expect(unsafe_code, reason = "madvise evicts mapped pages")]

use super::proc::anonymous_bytes;
use crate::compare::engine::{Engine, FileKind};
use anyhow::{Context, Result};
use rustix::fs::{Advice, fadvise};
use rustix::mm;
use std::collections::BTreeMap;
use std::fs::{self, File, Metadata};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// Peak disk and memory use during a trial, and the bytes written as estimated from file lengths.
pub struct DirUsage {
    engine: Engine,
    dir: PathBuf,
    /// The largest observed length of each table and WAL file, including files deleted since.
    lengths: BTreeMap<PathBuf, (FileKind, u64)>,
    tables_before: u64,
    wal_before: u64,
    /// Peak disk space allocated to all files.
    pub peak_bytes: u64,
    /// Peak disk space allocated to files other than the WAL.
    pub peak_without_wal_bytes: u64,
    /// Peak resident anonymous memory of this process.
    pub anonymous_bytes: u64,
}

impl DirUsage {
    /// Takes the first sample. Bytes that already exist do not count as written.
    pub fn baseline(engine: Engine, dir: &Path) -> DirUsage {
        let dir = dir.to_owned();
        let mut usage = DirUsage {
            engine,
            dir,
            lengths: BTreeMap::new(),
            tables_before: 0,
            wal_before: 0,
            peak_bytes: 0,
            peak_without_wal_bytes: 0,
            anonymous_bytes: 0,
        };
        usage.sample();
        usage.tables_before = usage.total_bytes(FileKind::Table);
        usage.wal_before = usage.total_bytes(FileKind::Wal);
        usage
    }

    /// Samples the directory and the memory use, and updates the peaks.
    pub fn sample(&mut self) {
        let mut total = 0;
        let mut without_wal = 0;
        let lengths = &mut self.lengths;
        let engine = self.engine;
        for_each_file(&self.dir, &mut |path, metadata| {
            let bytes = metadata.blocks() * 512;
            total += bytes;
            without_wal += if engine.is_wal(path) { 0 } else { bytes };
            let kind = engine.file_kind(path);
            if kind != FileKind::Other {
                let longest = &mut lengths.entry(path.to_owned()).or_insert((kind, 0)).1;
                *longest = metadata.len().max(*longest);
            }
        });
        self.peak_bytes = self.peak_bytes.max(total);
        self.peak_without_wal_bytes = self.peak_without_wal_bytes.max(without_wal);
        self.anonymous_bytes = self.anonymous_bytes.max(anonymous_bytes());
    }

    /// Returns the table bytes written since the baseline.
    pub fn tables_written(&self) -> u64 {
        self.total_bytes(FileKind::Table) - self.tables_before
    }

    /// Returns the growth of the WAL files since the baseline, in bytes.
    pub fn wal_written(&self) -> u64 {
        self.total_bytes(FileKind::Wal) - self.wal_before
    }

    fn total_bytes(&self, wanted: FileKind) -> u64 {
        self.lengths.values().filter(|(kind, _)| *kind == wanted).map(|(_, length)| length).sum()
    }
}

/// Returns the disk space allocated to the files under `dir` that `filter` accepts.
pub fn space_bytes(dir: &Path, filter: impl Fn(&Path) -> bool) -> u64 {
    let mut bytes = 0;
    for_each_file(dir, &mut |path, metadata| bytes += if filter(path) { metadata.blocks() * 512 } else { 0 });
    bytes
}

/// Visits every file under `folder`, recursively. Errors are ignored, because the engine deletes files concurrently.
fn for_each_file(folder: &Path, visit: &mut dyn FnMut(&Path, &Metadata)) {
    for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
        let Ok(metadata) = entry.metadata() else { continue };
        if metadata.is_dir() {
            for_each_file(&entry.path(), visit);
        } else {
            visit(&entry.path(), &metadata);
        }
    }
}

/// Evicts the clean pages of all files under `dir` from the page cache, so that the next reads go to the disk.
///
/// Pages that this process has mapped are paged out first, because `POSIX_FADV_DONTNEED` skips mapped pages.
pub fn evict_page_cache(dir: &Path) -> Result<()> {
    unmap_pages(dir);
    let mut result = Ok(());
    for_each_file(dir, &mut |path, _| {
        let done = File::open(path).and_then(|file| Ok(fadvise(&file, 0, None, Advice::DontNeed)?));
        if let Err(source) = done {
            result = Err(source).context(format!("cannot evict the cached pages of {}", path.display()));
        }
    });
    result
}

/// Pages out this process's mappings of files under `dir`. This is best effort: a page that stays only saves one read.
fn unmap_pages(dir: &Path) {
    let dir = fs::canonicalize(dir).unwrap_or_else(|_| dir.to_owned());
    for line in fs::read_to_string("/proc/self/maps").unwrap_or_default().lines() {
        let in_dir = line.split_once('/').is_some_and(|(_, path)| Path::new("/").join(path).starts_with(&dir));
        if let Some((from, to)) = address_range(line).filter(|_| in_dir) {
            // SAFETY: `MADV_PAGEOUT` does not change memory contents, even if the range has been remapped in the
            // meantime. The kernel reloads a page on its next access.
            let _ = unsafe { mm::madvise(from as *mut _, to - from, mm::Advice::LinuxPageOut) };
        }
    }
}

/// Parses the address range at the start of a line of `/proc/self/maps`.
fn address_range(line: &str) -> Option<(usize, usize)> {
    let (from, to) = line.split(' ').next()?.split_once('-')?;
    Some((usize::from_str_radix(from, 16).ok()?, usize::from_str_radix(to, 16).ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn existing_files_are_not_counted_as_written() {
        let dir = tempfile::tempdir().unwrap();
        let file = |name: &str, bytes: usize| fs::write(dir.path().join(name), vec![7; bytes]).unwrap();
        file("1.sst", 10_000);
        let mut usage = DirUsage::baseline(Engine::Rocksdb, dir.path());
        file("2.sst", 20_000);
        file("3.log", 5_000);
        file("MANIFEST", 100);
        usage.sample();
        fs::remove_file(dir.path().join("2.sst")).unwrap();
        usage.sample();
        assert_eq!((usage.tables_written(), usage.wal_written()), (20_000, 5_000));
        assert!(usage.peak_bytes >= 35_000 && usage.peak_bytes > space_bytes(dir.path(), |_| true));
        assert!((30_000..usage.peak_bytes - 4000).contains(&usage.peak_without_wal_bytes));
    }

    #[test]
    fn evicted_pages_are_read_back_from_disk() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("a"), vec![7; 1 << 20]).unwrap();
        evict_page_cache(dir.path()).unwrap();
        assert_eq!(fs::read(dir.path().join("a")).unwrap(), vec![7; 1 << 20]);
        assert_eq!(
            address_range("7f0000001000-7f0000003000 r--s 0 08:01 5 /x"),
            Some((0x7f00_0000_1000, 0x7f00_0000_3000))
        );
    }
}
