//! Test fixtures: stores written by the real WAL and engine, and helpers that run `kvctl` on them.

use ringkv_wire::version;
use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::SystemTime;

use bytes::Bytes;
pub use pollster::block_on;
use ringkv_storage::disk::posix::PosixDisk;
use ringkv_storage::engine::{Engine, EngineOptions};
use ringkv_storage::tree::{FlushPoint, Tree};
use ringkv_storage::wal::{HardState, Record, ShardState, Wal, WalOptions, store_identity};
use ringkv_testbed::files_under;
use ringkv_wire::entry::{Entry, EntryKind, OpKind, Operation, Operations};
use ringkv_wire::ids::{ClientId, Generation, Incarnation, KeyspaceId, MemberId, ShardId, StoreId};
use ringkv_wire::msg::config::Configuration;
use serde_json::Value;

use crate::harness::Output;

pub const INCARNATION: u64 = 0x1234_5678_9abc_def0;
pub const SHARDS: [ShardId; 2] = [ShardId::new(1, 0), ShardId::new(1, 7)];

/// A data directory with one store.
pub struct Fixture {
    dir: tempfile::TempDir,
    /// Root enters no directory of another user that lies directly in a shared one.
    _parent: tempfile::TempDir,
}

impl Fixture {
    /// Creates a data directory with an identity file and an empty store directory.
    pub fn empty() -> Fixture {
        let parent = tempfile::tempdir().unwrap();
        let dir = tempfile::tempdir_in(&parent).unwrap();
        let identity = format!(
            "version = 5\ncluster = \"{:032x}\"\nnode = 3\nstores = 1\nincarnation = \"{INCARNATION:016x}\"\n\
             seeded = false\ninitialized = true\nboots = 1\n",
            1
        );
        fs::write(dir.path().join("identity"), identity).unwrap();
        fs::write(dir.path().join("LOCK"), "pid 1\n").unwrap();
        fs::create_dir(dir.path().join("store-0000")).unwrap();
        Fixture { dir, _parent: parent }
    }

    /// Creates a WAL with `entries` entries in each of two shards, one batch per index. A final batch adds a vote and
    /// one more entry to the second shard.
    pub fn with_wal(entries: u64) -> Fixture {
        let fixture = Fixture::empty();
        block_on(async {
            let disk = PosixDisk::open(fixture.dir.path()).unwrap();
            let identity = store_identity(StoreId::new(3, 0), Incarnation(INCARNATION));
            let options = WalOptions { segment_bytes: 128 << 10, ..WalOptions::new(identity) };
            let (wal, _) = Wal::open(disk, "store-0000/log", options).await.unwrap();
            wal.append(SHARDS.map(state).to_vec()).await.unwrap();
            for index in 1..=entries {
                wal.maintain().await.unwrap();
                wal.append(SHARDS.map(|shard| entry(shard, index)).to_vec()).await.unwrap();
            }
            let hard = HardState { term: 9, vote: Some(MemberId::initial(StoreId::new(2, 1))) };
            let voted = Record::HardState { shard: SHARDS[1], generation: Generation(1), hard };
            wal.append(vec![voted, entry(SHARDS[1], entries + 1)]).await.unwrap();
        });
        fixture
    }

    /// Creates a tree with two tables. The older has keys 000 to 999. The newer overwrites every 10th key and deletes
    /// key 005.
    pub fn with_tables() -> Fixture {
        Fixture::with_tables_of(&[], Vec::new())
    }

    /// Like [`Fixture::with_tables`], with these voters and with a session table in both tables.
    pub fn with_voters(voters: &[StoreId]) -> Fixture {
        Fixture::with_tables_of(voters, sessions())
    }

    fn with_tables_of(voters: &[StoreId], session_records: Vec<(KeyspaceId, Bytes, Bytes)>) -> Fixture {
        let fixture = Fixture::empty();
        block_on(async {
            let tree = fixture.tree().await;
            for key in 0..1000 {
                put(&tree, 1 + key, key, incompressible_value(key));
            }
            tree.flush(flush_point(1000, voters), session_records.clone()).await.unwrap();
            for key in (0..1000).step_by(10) {
                put(&tree, 1001 + key, key, vec![b'w'; 50]);
            }
            tree.delete(version::new(2000, 0), KeyspaceId(1), b"key 005\n");
            tree.flush(flush_point(2000, voters), session_records).await.unwrap();
        });
        fixture
    }

    /// Creates a tree whose only run is in the last level and has several tables, flushed at index 1100.
    ///
    /// It holds the session table (if `voters` is not empty) and keys 000 to 999. Values from key 500 on are
    /// compressible.
    pub fn fully_compacted(voters: &[StoreId]) -> Fixture {
        let fixture = Fixture::empty();
        let session_records = if voters.is_empty() { Vec::new() } else { sessions() };
        block_on(async {
            let options = EngineOptions { table_bytes: 8 << 10, ..EngineOptions::default() };
            let tree = fixture.tree_with(options).await;
            for (first, last, step) in [(0, 999, 1), (1000, 1099, 10)] {
                for index in (first..=last).step_by(step) {
                    let key = index % 1000;
                    let value = if key < 500 { incompressible_value(index) } else { vec![b'w'; 100] };
                    put(&tree, 1 + index, key, value);
                }
                tree.flush(flush_point(1 + last, voters), session_records.clone()).await.unwrap();
            }
            tree.compact_fully().await.unwrap();
        });
        fixture
    }

    /// Creates a tree with several levels: 6,000 keys in the last level, and scattered overwrites above it.
    pub fn leveled(voters: &[StoreId]) -> Fixture {
        let fixture = Fixture::empty();
        block_on(async {
            let options = EngineOptions { table_bytes: 4096, runs_max: 1, ..EngineOptions::default() };
            let tree = fixture.tree_with(options).await;
            let mut index = 0;
            for round in 0..60 {
                let keys = if round < 2 { 6000 } else { 10 };
                for at in 0..keys {
                    index += 1;
                    let key = if round < 2 { at } else { (round * 997 + at * 61) % 6000 };
                    tree.put(
                        version::new(index, 0),
                        KeyspaceId(1),
                        format!("key {key:04}\n").as_bytes(),
                        incompressible_value(index).into(),
                    );
                }
                tree.flush(flush_point(index, voters), sessions()).await.unwrap();
                if round == 1 {
                    tree.compact_fully().await.unwrap();
                }
                while tree.compactor().needs_compaction() {
                    tree.compact().await.unwrap();
                }
            }
        });
        fixture
    }

    /// Opens the tree with the storage engine.
    pub async fn tree(&self) -> Tree<PosixDisk> {
        self.tree_with(EngineOptions::default()).await
    }

    async fn tree_with(&self, options: EngineOptions) -> Tree<PosixDisk> {
        let disk = PosixDisk::open(self.dir.path()).unwrap();
        let options = EngineOptions { seed: rand::random(), version_bits: version::POSITION_BITS, ..options };
        Engine::open(disk, "store-0000", options).await.unwrap().tree(SHARDS[1])
    }

    /// Returns the paths of the table files, oldest first.
    pub fn tables(&self) -> Vec<PathBuf> {
        files_under(&self.store_dir().join("tables")).into_keys().collect()
    }

    pub fn data_dir(&self) -> &Path {
        self.dir.path()
    }

    pub fn store_dir(&self) -> PathBuf {
        self.dir.path().join("store-0000")
    }

    /// Returns the contents and modification time of every file in the data directory.
    pub fn files(&self) -> BTreeMap<PathBuf, (Vec<u8>, SystemTime)> {
        let read = |(path, metadata): (PathBuf, fs::Metadata)| {
            (path.clone(), (fs::read(path).unwrap(), metadata.modified().unwrap()))
        };
        files_under(self.dir.path()).into_iter().map(read).collect()
    }

    /// Runs `kvctl repair` on the store.
    pub fn repair(&self, flags: &[&str]) -> Output {
        kvctl(&["repair", "--store"], &self.store_dir(), flags)
    }

    /// Runs `kvctl` on the store, and asserts that no file's contents or modification time changed.
    pub fn inspect(&self, subcommand: &[&str], flags: &[&str]) -> Output {
        self.inspect_path(subcommand, &self.store_dir(), flags)
    }

    /// Like [`Fixture::inspect`], with `--json` as the only flag.
    pub fn json(&self, subcommand: &[&str]) -> Output {
        self.inspect(subcommand, &["--json"])
    }

    /// Like [`Fixture::inspect`], for another path in the data directory.
    pub fn inspect_path(&self, subcommand: &[&str], path: &Path, flags: &[&str]) -> Output {
        let before = self.files();
        let output = kvctl(subcommand, path, flags);
        assert!(self.files() == before, "{subcommand:?} {flags:?} changed the directory");
        output
    }
}

/// Runs `kvctl SUBCOMMAND.. PATH FLAGS..`.
pub fn kvctl(subcommand: &[&str], path: &Path, flags: &[&str]) -> Output {
    Output::of(Command::new(env!("CARGO_BIN_EXE_kvctl")).args(subcommand).arg(path).args(flags))
}

/// Puts the key with the number `key`, in the version of the log entry `index`.
pub fn put(tree: &Tree<PosixDisk>, index: u64, key: u64, value: Vec<u8>) {
    tree.put(version::new(index, 0), KeyspaceId(1), format!("key {key:03}\n").as_bytes(), value.into());
}

/// Returns whether `key` is in the key range of a corruption report.
pub fn covers(corruption: &Value, key: &str) -> bool {
    corruption["keys_from"].as_str() <= Some(key) && Some(key) < corruption["keys_to"].as_str()
}

/// Flips one bit of the byte at `offset`.
pub fn flip_bit(path: &Path, offset: u64) {
    let mut byte = [0];
    let file = fs::File::options().read(true).write(true).open(path).unwrap();
    file.read_exact_at(&mut byte, offset).unwrap();
    overwrite(path, offset, &[byte[0] ^ 4]);
}

/// Overwrites part of a file.
pub fn overwrite(path: &Path, offset: u64, bytes: &[u8]) {
    fs::File::options().write(true).open(path).unwrap().write_all_at(bytes, offset).unwrap();
}

/// Returns a flush point at `index` for a shard with these voters.
pub fn flush_point(index: u64, voters: &[StoreId]) -> FlushPoint {
    let mut config = Vec::new();
    let voters: Vec<_> = voters.iter().copied().map(MemberId::initial).collect();
    Configuration::from_voters(&voters).encode(&mut config);
    FlushPoint { index, term: 1, config: config.into(), ..FlushPoint::default() }
}

/// Returns the records of an empty session table, as passed to a flush.
pub fn sessions() -> Vec<(KeyspaceId, Bytes, Bytes)> {
    vec![(KeyspaceId(0), "sessions".into(), vec![0; 4].into())]
}

/// Like [`sessions`], plus the copy that a single-replica shard writes. An 8 KiB record between the two puts them in
/// different blocks.
pub fn sessions_with_copy() -> Vec<(KeyspaceId, Bytes, Bytes)> {
    let own = |key: &'static str, bytes| (KeyspaceId(0), Bytes::from(key), Bytes::from(vec![0; bytes]));
    vec![own("again", 4), own("between", 8 << 10), own("sessions", 4)]
}

/// Returns 100 pseudo-random bytes.
fn incompressible_value(key: u64) -> Vec<u8> {
    (0..100).map(|at| ringkv_wire::splitmix::mix(key * 100 + at) as u8).collect()
}

fn state(shard: ShardId) -> Record {
    let hard = HardState { term: 1, vote: None };
    Record::ShardState(ShardState { hard, ..ShardState::new_voter(shard, Generation(1)) })
}

/// Returns an entry with a put of a 3,000-byte value and a delete.
fn entry(shard: ShardId, index: u64) -> Record {
    let op = |seq, kind, key: String, value: Vec<u8>| Operation {
        seq,
        expiry_ms: 1,
        keyspace: KeyspaceId(1),
        kind,
        key: key.into(),
        value: value.into(),
    };
    let ops = vec![
        op(1, OpKind::Put, format!("key {index:03}\n"), vec![index as u8; 3000]),
        op(2, OpKind::Delete, "a".to_owned(), Vec::new()),
    ];
    let mut body = Vec::new();
    Operations { client: ClientId([7; 16]), first_open_seq: 1, ops }.encode(&mut body);
    let body = Bytes::from(body);
    let body_crc = ringkv_wire::checksum(&body);
    let generation = Generation(1);
    let kind = EntryKind::Operations;
    Record::Entry(Entry { shard, generation, term: 1, index, log_time_ms: 1, kind, body_crc, body })
}
