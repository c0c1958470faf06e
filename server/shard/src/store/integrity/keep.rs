//! Keeps the files of a diverged replica for the operator (FORMAT.md §4.5): its tables as hard links, and the later
//! writes in its log as text.
//!
//! The replica may hold acknowledged writes that its shard has lost. Hard links preserve them without a copy, so the
//! cluster can replace the replica at once. Until they are durable, the store adopts no map, which could delete the
//! replica. It then reports the loss until the operator removes the files.

use super::IntegrityTaskResult;
use crate::data_dir::{DIVERGED_SUFFIX, after_reset};
use crate::file_pair::split_path;
use crate::host::StoreDisk;
use crate::store::env::mailbox::TaskResult;
use crate::store::handlers::IntegrityHandler;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use ringkv_core::lineage::ReplicaName;
use ringkv_storage::disk::{Disk, DiskBuf, OpenMode, remove_dir_all};
use ringkv_storage::engine::TABLES_DIR;
use ringkv_storage::error::{DiskError, StorageError};
use ringkv_storage::tree::TableSet;
use ringkv_storage::wal::Wal;
use ringkv_wire::command::{Action, Command, Step};
use ringkv_wire::entry::{Entry, EntryKind, OpKind, Operations};
use ringkv_wire::eventual::log::Changes;
use ringkv_wire::eventual::object::{Object, ObjectKey};
use ringkv_wire::ids::{KeyspaceId, Now, ShardId};
use ringkv_wire::ring::topology::ClusterMap;
use ringkv_wire::transaction::log::{Part, Record};
use serde_json::{Value, json};

/// The interval at which a store retries, and looks whether the operator has removed the files, ns.
const INTERVAL_NS: u64 = 1_000_000_000;
/// The bytes of entries per read, and of text per write.
const BATCH_BYTES: usize = 1 << 20;

/// Returns the shards of which the store with the first directory `dir` has kept files.
pub(super) async fn list(disk: &StoreDisk, dir: &str) -> Result<Vec<ShardId>, DiskError> {
    match disk.list(&format!("{dir}{DIVERGED_SUFFIX}")).await {
        Err(DiskError::NotFound { .. }) => Ok(Vec::new()),
        names => Ok(names?.iter().filter_map(|name| name.split_once('-')?.0.parse().ok()).collect()),
    }
}

impl IntegrityHandler<'_> {
    /// Starts to keep the files of the next replica, or to list those that are kept.
    pub(super) fn keep_files(&mut self, now: Now) {
        let name = self.integrity.lineage.record().to_keep.first().copied();
        let is_due = self.integrity.keep_from_ns.is_some_and(|from_ns| now.boot_ns >= from_ns);
        let has_work = name.is_some() || !self.integrity.kept.is_empty();
        if !is_due || !has_work {
            return;
        }
        self.integrity.keep_from_ns = None;
        let disk = self.env.host.disk();
        let wal = self.wal.storage.clone();
        let dir = self.env.config.dir.clone();
        let from = after_reset(&dir, self.env.map.reset_epoch(self.env.config.id));
        let tables = name.and_then(|(shard, _)| self.shards.tree(shard)).map(|state| state.tree.levels().tables());
        let map = self.env.map.clone();
        let task = async move {
            if let Some((shard, id)) = name
                && let Some(tables) = tables
            {
                let to = format!("{dir}{DIVERGED_SUFFIX}/{shard}-{}", id.0);
                link_tables(&disk, &tables, &from, &to).await?;
                write_log(&disk, &wal, &map, shard, tables.flush_point().index + 1, &to).await?;
                // Both folders may be new, and a name is durable only once its parent is synced.
                let (kept_dir, _) = split_path(&to);
                let (data_dir, _) = split_path(&dir);
                for folder in [&to, kept_dir, data_dir] {
                    disk.sync_dir(folder).await?;
                }
            }
            Ok(list(&disk, &dir).await?)
        };
        self.env.spawn(async move {
            let result = task.await;
            TaskResult::Integrity(Box::new(IntegrityTaskResult::Kept { name, result }))
        });
    }

    pub(super) fn on_kept(&mut self, now: Now, name: Option<ReplicaName>, result: Result<Vec<ShardId>, StorageError>) {
        debug_assert!(self.integrity.keep_from_ns.is_none(), "only one task may work on the kept files at a time");
        self.integrity.keep_from_ns = Some(now.boot_ns + INTERVAL_NS);
        match result {
            Ok(kept) => self.integrity.kept = kept,
            Err(error) => {
                return tracing::warn!(
                    "store {} cannot keep the files of a diverged replica, and will try again: {error}; if this \
                     lasts, check the disk",
                    self.env.config.id
                );
            }
        }
        if let Some(name) = name {
            debug_assert!(self.integrity.holds_map(), "the store must stay with its map until the files are kept");
            // The next replica follows without a pause, because the map waits for all of them.
            self.integrity.keep_from_ns = Some(0);
            self.integrity.lineage.on_kept(name);
            self.follow_record(now);
        }
    }
}

async fn link_tables(disk: &StoreDisk, tables: &TableSet<StoreDisk>, from: &str, to: &str) -> Result<(), DiskError> {
    // An earlier attempt may have been interrupted.
    remove_dir_all(disk, to).await?;
    disk.create_dir(to).await?;
    for name in tables.file_names() {
        match disk.link(&format!("{from}/{TABLES_DIR}/{name}"), &format!("{to}/{name}")).await {
            Err(DiskError::NotFound { .. }) => {}
            linked => linked?,
        }
    }
    Ok(())
}

/// Writes the entries of `shard` from `index` on, as far as they are readable.
async fn write_log(
    disk: &StoreDisk,
    wal: &Wal<StoreDisk>,
    map: &ClusterMap,
    shard: ShardId,
    mut index: u64,
    to: &str,
) -> Result<(), StorageError> {
    let file = disk.open(&format!("{to}/writes.jsonl"), OpenMode::Create).await?;
    // The tables have only the IDs, which the cluster may use again if a rollback has undone this map.
    let keyspaces = map.keyspaces.iter().filter(|keyspace| keyspace.pool == shard.pool());
    let lines = keyspaces.map(|it| format!("{}\n", json!({"kind": "keyspace", "keyspace": it.name, "id": it.id.0})));
    let mut text = String::from_iter(lines);
    let mut offset = 0;
    loop {
        let entries = match wal.read_entries(shard, index, BATCH_BYTES).await {
            Err(error) if error.is_corruption() => Vec::new(),
            entries => entries?,
        };
        index += entries.len() as u64;
        entries.iter().for_each(|entry| describe(map, entry, &mut text));
        let is_at_end = entries.is_empty();
        let is_batch_complete = is_at_end || text.len() >= BATCH_BYTES;
        if is_batch_complete && !text.is_empty() {
            let buf = pad_to_pages(&std::mem::take(&mut text));
            let length = buf.len() as u64;
            disk.write_at(&file, offset, buf).await.0?;
            offset += length;
        }
        if is_at_end {
            return Ok(disk.sync(&file).await?);
        }
    }
}

/// Lengthens the last of the `lines` with spaces, because direct I/O writes whole pages.
fn pad_to_pages(lines: &str) -> DiskBuf {
    debug_assert!(lines.ends_with('\n'), "a batch must consist of whole lines");
    let mut buf = DiskBuf::zeroed(lines.len());
    let length = buf.len();
    buf.fill(b' ');
    buf[..lines.len()].copy_from_slice(lines.as_bytes());
    buf.swap(lines.len() - 1, length - 1);
    buf
}

/// One write, as the kept log shows it.
struct Write {
    kind: &'static str,
    row: Value,
}

impl Write {
    /// Describes a write without a TTL.
    fn new(kind: &'static str, key: &[u8], value: Option<&[u8]>) -> Write {
        Write { kind, row: row(key, value, None) }
    }
}

/// Returns a key and a value in the form that `kvctl import` reads.
fn row(key: &[u8], value: Option<&[u8]>, ttl_ms: Option<u64>) -> Value {
    let field = |name: &str, bytes: &[u8]| match str::from_utf8(bytes) {
        Ok(text) => (name.to_owned(), json!(text)),
        Err(_) => (format!("{name}_base64"), json!(STANDARD.encode(bytes))),
    };
    let optional = [value.map(|value| field("value", value)), ttl_ms.map(|ms| ("ttl_ms".into(), json!(ms)))];
    optional.into_iter().flatten().chain([field("key", key)]).collect()
}

/// Returns the write of a command's step, unless that only reads.
fn describe_step(step: &Step) -> Option<Write> {
    let (kind, value) = match &step.action {
        Action::Get => return None,
        Action::Put(value) => ("put", Some(value.clone())),
        Action::Delete => ("delete", None),
        Action::Increment(amount) => ("increment", Some(amount.to_string().into())),
        Action::Append(suffix) => ("append", Some(suffix.clone())),
        Action::Touch => ("expire", None),
    };
    Some(Write { kind, row: row(&step.key, value.as_deref(), step.ttl.ttl_ms()) })
}

/// Appends one line for each write in `entry`, except for those to dropped keyspaces.
fn describe(map: &ClusterMap, entry: &Entry, text: &mut String) {
    let mut add = |id: KeyspaceId, write: Write, is_conditional: bool| {
        if map.is_dropped(id) {
            return;
        }
        let name = map.keyspace_by_id(id).map(|keyspace| &keyspace.name);
        let line = json!({
            "index": entry.index, "time_ms": entry.log_time_ms, "kind": write.kind, "keyspace": name, "row": write.row,
            "conditional": is_conditional,
        });
        text.push_str(&format!("{line}\n"));
    };
    if entry.kind == EntryKind::Operations {
        for op in Operations::decode_all(&entry.body).into_iter().flatten().flat_map(|request| request.ops) {
            match op.kind {
                OpKind::Put => add(op.keyspace, Write::new("put", &op.key, Some(&op.value)), false),
                OpKind::Delete => add(op.keyspace, Write::new("delete", &op.key, None), false),
                OpKind::Locked | OpKind::OverLimit => {}
                OpKind::Command => {
                    let Ok(command) = Command::decode(&op.key, op.value) else { continue };
                    for write in command.steps.iter().filter_map(describe_step) {
                        add(op.keyspace, write, !command.conditions.is_empty());
                    }
                }
            }
        }
    } else if entry.kind == EntryKind::Transactions {
        // Another shard may hold the decision, so each write counts as conditional.
        let records = Record::decode_entry(entry.body.clone()).unwrap_or_default();
        for (keyspace, command) in records.iter().filter_map(Record::part).flat_map(Part::commands) {
            command.steps.iter().filter_map(describe_step).for_each(|write| add(keyspace, write, true));
        }
    } else if entry.kind == EntryKind::Objects {
        for change in Changes::decode(entry.body.clone()).into_iter().flat_map(|changes| changes.changes) {
            let Ok(key) = ObjectKey::from_bytes(change.key) else { continue };
            let Some(Ok(object)) = change.value.map(Object::decode) else { continue };
            if object.is_tombstone() {
                add(key.keyspace(), Write::new("delete", key.key(), None), false);
                continue;
            }
            for value in object.values() {
                add(key.keyspace(), Write::new("item", key.key(), Some(&value)), false);
            }
        }
    }
}
