//! Test harness: a tree and an in-memory Raft log that feeds it, driven as a store would drive them.

use bytes::Bytes;
use ringkv_storage::disk::Disk;
use ringkv_storage::disk::fault::{FaultDisk, block_on};
use ringkv_storage::engine::{Engine, EngineOptions};
use ringkv_storage::error::StorageError;
use ringkv_storage::key::NEVER_MS;
use ringkv_storage::sst::block::compression::Compression;
use ringkv_storage::tree::{FlushPoint, Lookup, LookupKey, Tree, Value};
use ringkv_wire::ids::{KeyspaceId, ShardId};
use std::collections::BTreeMap;

pub const DIR: &str = "store-0000";
pub const SHARD: ShardId = ShardId(3);
pub const SYSTEM_KEYSPACE: KeyspaceId = KeyspaceId(0);

pub type Map = BTreeMap<(KeyspaceId, Bytes), Value>;

/// A log entry. Its index is its position in the log plus 1.
#[derive(Clone, Debug)]
pub struct Write {
    pub keyspace: KeyspaceId,
    pub key: Bytes,
    pub value: Option<Bytes>,
    pub expiry_ms: u64,
}

/// Returns [`options`] under which a flushed table is as large as its values.
pub fn uncompressed_flushes(seed: u64) -> EngineOptions {
    EngineOptions { compression: Compression::None, ..options(seed) }
}

/// Returns options with small blocks, so that even small tables have several.
pub fn options(seed: u64) -> EngineOptions {
    EngineOptions {
        cache_bytes: 64 << 10,
        caches_blocks: true,
        block_bytes: 512,
        runs_max: 3,
        table_bytes: 8 << 10,
        compression: Compression::Lz4,
        bottommost_compression: Compression::Zstd,
        seed,
        version_bits: 0,
    }
}

/// Returns the log time of the entry at `index`.
pub fn log_time_ms(index: u64) -> u64 {
    index * 10
}

pub fn flush_point(index: u64) -> FlushPoint {
    FlushPoint {
        index,
        term: 2,
        log_time_ms: log_time_ms(index),
        config_index: 1,
        config: Bytes::from_static(b"config"),
    }
}

pub fn session_records(index: u64) -> Vec<(KeyspaceId, Bytes, Bytes)> {
    vec![(SYSTEM_KEYSPACE, Bytes::from_static(b"sessions"), Bytes::copy_from_slice(&index.to_le_bytes()))]
}

pub fn open(disk: &FaultDisk, seed: u64) -> Result<Engine<FaultDisk>, StorageError> {
    open_with(disk, options(seed))
}

pub fn open_with(disk: &FaultDisk, options: EngineOptions) -> Result<Engine<FaultDisk>, StorageError> {
    block_on(Engine::open(disk.clone(), DIR, options)).inspect(Engine::allow_grouped_indexes)
}

/// A tree and its log. The log survives every crash and defines the expected contents of the tree.
pub struct Replica {
    pub disk: FaultDisk,
    pub engine: Engine<FaultDisk>,
    pub tree: Tree<FaultDisk>,
    pub log: Vec<Write>,
    /// Highest index whose flush was acknowledged.
    pub acknowledged: u64,
    /// Options for every open. Each open uses a different seed.
    pub options: EngineOptions,
    boots: u64,
}

impl Replica {
    pub fn new(disk: FaultDisk) -> Replica {
        Replica::with_options(disk, options(0))
    }

    pub fn with_options(disk: FaultDisk, options: EngineOptions) -> Replica {
        let engine = open_with(&disk, options.clone()).expect("cannot open an empty disk");
        let tree = engine.tree(SHARD);
        Replica { disk, engine, tree, log: Vec::new(), acknowledged: 0, options, boots: 0 }
    }

    /// Returns the memory budget for indexes and filters.
    pub fn pinned_budget_bytes(&self) -> u64 {
        (self.options.cache_bytes - self.options.cache_bytes / 8) as u64
    }

    /// Returns an independent replica on a fork of the disk, with a copy of the log. The log is not replayed.
    pub fn fork(&self, seed: u64) -> Replica {
        let disk = self.disk.fork(seed);
        let options = EngineOptions { seed: 1000 + seed, ..self.options.clone() };
        let engine = open_with(&disk, options.clone()).expect("cannot open the forked disk");
        let tree = engine.tree(SHARD);
        let log = self.log.clone();
        let acknowledged = self.acknowledged;
        Replica { disk, engine, tree, log, acknowledged, options, boots: 2000 }
    }

    pub fn write(&mut self, keyspace: u32, key: &[u8], value: Option<&[u8]>) {
        self.write_with_expiry(keyspace, key, value, NEVER_MS);
    }

    pub fn write_with_expiry(&mut self, keyspace: u32, key: &[u8], value: Option<&[u8]>, expiry_ms: u64) {
        let key = Bytes::copy_from_slice(key);
        let value = value.map(Bytes::copy_from_slice);
        self.log.push(Write { keyspace: KeyspaceId(keyspace), key, value, expiry_ms });
        apply(&self.tree, self.log.len() as u64, &self.log[self.log.len() - 1]);
    }

    pub fn index(&self) -> u64 {
        self.log.len() as u64
    }

    pub fn flush(&mut self) -> Result<(), StorageError> {
        let index = self.index();
        block_on(self.tree.flush(flush_point(index), session_records(index)))?;
        self.acknowledged = index;
        Ok(())
    }

    /// Runs compactions until none is due.
    pub fn compact_while_due(&self) {
        while self.tree.compactor().needs_compaction() {
            block_on(self.tree.compact()).expect("compaction failed");
        }
    }

    /// Flushes the memtable, and runs a full compaction.
    pub fn flush_and_compact_fully(&mut self) {
        self.flush().expect("flush failed");
        block_on(self.tree.compact_fully()).expect("compaction failed");
    }

    /// Returns the expected contents after the whole log is applied, if the last flush was at index `flushed`.
    pub fn expected(&self, flushed: u64) -> Map {
        self.expected_after(self.log.len(), flushed)
    }

    /// Returns the expected contents of the tables alone, if the last flush was at index `flushed`.
    pub fn expected_at(&self, flushed: u64) -> Map {
        self.expected_after(flushed as usize, flushed)
    }

    fn expected_after(&self, writes: usize, flushed: u64) -> Map {
        let mut map = Map::new();
        let now_ms = log_time_ms(writes as u64);
        for (version, write) in (1..).zip(&self.log[..writes]) {
            let key = (write.keyspace, write.key.clone());
            let expiry_ms = write.expiry_ms;
            match write.value.clone().filter(|_| expiry_ms > now_ms) {
                Some(value) => map.insert(key, Value { value, version, expiry_ms }),
                None => map.remove(&key),
            };
        }
        for (keyspace, key, value) in session_records(flushed).into_iter().filter(|_| flushed > 0) {
            map.insert((keyspace, key), Value { value, version: flushed, expiry_ms: NEVER_MS });
        }
        map
    }

    /// Restarts on `disk`: opens the engine, checks that no acknowledged flush is lost, and replays the log.
    pub fn reopen(&mut self, disk: FaultDisk) -> Result<(), StorageError> {
        self.boots += 1;
        self.engine = open_with(&disk, EngineOptions { seed: self.boots, ..self.options.clone() })?;
        self.disk = disk;
        self.tree = self.engine.tree(SHARD);
        let flushed = self.tree.levels().flushed();
        let index = flushed.as_ref().map_or(0, |flushed| flushed.index);
        assert!(index >= self.acknowledged, "flush at {} was lost; recovered {index}", self.acknowledged);
        assert!(flushed.is_none() || flushed == Some(flush_point(index)));
        self.replay();
        Ok(())
    }

    /// Restarts after a power loss, and [checks](Replica::check) the contents.
    #[track_caller]
    pub fn check_after_power_loss(&mut self) {
        self.reopen(self.disk.crash_power()).expect("recovery failed");
        self.check();
    }

    /// Applies the log entries after the flushed index.
    pub fn replay(&mut self) {
        let index = self.tree.levels().flushed_index();
        for (version, write) in (1..).zip(&self.log).skip(index as usize) {
            apply(&self.tree, version, write);
        }
        self.acknowledged = index;
    }

    /// Asserts that `iter`, `get` and `multi_get_cached` all return exactly the expected contents.
    pub fn check(&self) {
        let expected = self.expected(self.tree.levels().flushed_index());
        assert_eq!(scan_all(&self.tree).expect("read failed"), expected);
        check_gets(&self.tree, &expected, &self.log);
    }
}

/// An owned copy of a [`Lookup`], the result of `Reader::multi_get_cached`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CachedLookup {
    /// Version and value.
    Found((u64, Bytes)),
    Absent,
    NeedsIo,
}

pub fn get_cached<D: Disk>(tree: &Tree<D>, keyspace: KeyspaceId, key: &[u8]) -> CachedLookup {
    let mut result = None;
    tree.reader().multi_get_cached([LookupKey::new(keyspace, key)], |found| {
        result = Some(match found {
            Lookup::Found { version, value, .. } => CachedLookup::Found((version, Bytes::copy_from_slice(value))),
            Lookup::Absent => CachedLookup::Absent,
            Lookup::NeedsIo => CachedLookup::NeedsIo,
        });
    });
    result.expect("the callback must run once per key")
}

pub fn versioned(value: &Value) -> (u64, Bytes) {
    (value.version, value.value.clone())
}

pub fn check_gets(tree: &Tree<FaultDisk>, expected: &Map, log: &[Write]) {
    for write in log {
        let want = expected.get(&(write.keyspace, write.key.clone())).cloned();
        match get_cached(tree, write.keyspace, &write.key) {
            CachedLookup::Found(found) => assert_eq!(Some(found), want.as_ref().map(versioned)),
            CachedLookup::Absent => assert_eq!(None, want),
            CachedLookup::NeedsIo => {}
        }
        assert_eq!(block_on(tree.get(write.keyspace, &write.key)).expect("read failed"), want);
    }
}

fn apply(tree: &Tree<FaultDisk>, index: u64, write: &Write) {
    match &write.value {
        Some(value) => tree.put_with_expiry(index, write.keyspace, &write.key, value.clone(), write.expiry_ms),
        None => tree.delete(index, write.keyspace, &write.key),
    }
    tree.visibility().set_log_time(log_time_ms(index));
}

/// Reads the whole tree with an iterator, and asserts that the keys ascend.
pub fn scan_all(tree: &Tree<FaultDisk>) -> Result<Map, StorageError> {
    let mut iter = tree.iter();
    let mut map = Map::new();
    while let Some((keyspace, key, value)) = block_on(iter.next())? {
        let last = map.last_key_value().map(|(key, _)| key.clone());
        assert!(last < Some((keyspace, key.clone())), "keys are out of order");
        map.insert((keyspace, key), value);
    }
    Ok(map)
}

/// Returns the disk after a power loss, or else after a kill of the process.
pub fn crash(disk: &FaultDisk, power: bool) -> FaultDisk {
    if power { disk.crash_power() } else { disk.crash_process() }
}

/// Returns the paths of all table files, sorted.
pub fn table_files(disk: &FaultDisk) -> Vec<String> {
    disk.paths().into_iter().filter(|path| path.ends_with(".sst")).collect()
}
