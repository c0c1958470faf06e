//! Keeps the files of a diverged replica for the operator (FORMAT.md §4.5): its tables as hard links, and the later
//! writes in its log as text.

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
use ringkv_wire::eventual::log::{Change, Changes};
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
        if now.boot_ns < self.integrity.keep_from_ns || (name.is_none() && self.integrity.kept.is_empty()) {
            return;
        }
        self.integrity.keep_from_ns = u64::MAX;
        let disk = self.env.host.disk();
        let wal = self.wal.storage.clone();
        let dir = self.env.config.dir.clone();
        let from = after_reset(&dir, self.env.map.reset_epoch(self.env.config.id));
        let tables = name.and_then(|(shard, _)| self.shards.tree(shard)).map(|state| state.tree.tables());
        let map = self.env.map.clone();
        let task = async move {
            if let Some(((shard, id), tables)) = name.zip(tables) {
                let to = format!("{dir}{DIVERGED_SUFFIX}/{shard}-{}", id.0);
                link_tables(&disk, &tables, &from, &to).await?;
                write_log(&disk, &wal, &map, (shard, tables.flush_point().index + 1), &to).await?;
                for folder in [&to, split_path(&to).0, split_path(&dir).0] {
                    disk.sync_dir(folder).await?;
                }
            }
            Ok(list(&disk, &dir).await?)
        };
        self.env.spawn(async move { TaskResult::Integrity(Box::new(IntegrityTaskResult::Kept(name, task.await))) });
    }

    pub(super) fn on_kept(&mut self, now: Now, name: Option<ReplicaName>, result: Result<Vec<ShardId>, StorageError>) {
        self.integrity.keep_from_ns = now.boot_ns + INTERVAL_NS;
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
            self.integrity.keep_from_ns = 0;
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
    (shard, mut index): (ShardId, u64),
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
        if text.len() >= BATCH_BYTES || (entries.is_empty() && !text.is_empty()) {
            // Direct I/O writes whole pages, so spaces lengthen the last line.
            let mut buf = DiskBuf::zeroed(text.len());
            let length = buf.len();
            buf.fill(b' ');
            buf[..text.len()].copy_from_slice(text.as_bytes());
            buf.swap(std::mem::take(&mut text).len() - 1, length - 1);
            disk.write_at(&file, offset, buf).await.0?;
            offset += length as u64;
        }
        if entries.is_empty() {
            return Ok(disk.sync(&file).await?);
        }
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

/// Returns the kind and the row of a command's step, unless that only reads.
fn describe_step(step: &Step) -> Option<(&'static str, Value)> {
    let (kind, value) = match &step.action {
        Action::Get => return None,
        Action::Put(value) => ("put", Some(value.clone())),
        Action::Delete => ("delete", None),
        Action::Increment(amount) => ("increment", Some(amount.to_string().into())),
        Action::Append(suffix) => ("append", Some(suffix.clone())),
        Action::Touch => ("expire", None),
    };
    Some((kind, row(&step.key, value.as_deref(), step.ttl.ttl_ms())))
}

/// Appends one line for each write in `entry`, except for those to dropped keyspaces.
fn describe(map: &ClusterMap, entry: &Entry, text: &mut String) {
    let mut add = |id: KeyspaceId, (kind, row): (&str, Value), is_conditional: bool| {
        let name = map.keyspaces.iter().find(|keyspace| keyspace.id == id).map(|keyspace| &keyspace.name);
        let line = json!({
            "index": entry.index, "time_ms": entry.log_time_ms, "kind": kind, "keyspace": name, "row": row,
            "conditional": is_conditional,
        });
        text.extend((!map.is_dropped(id)).then(|| format!("{line}\n")));
    };
    if entry.kind == EntryKind::Operations {
        for op in Operations::decode_all(&entry.body).into_iter().flatten().flat_map(|request| request.ops) {
            match op.kind {
                OpKind::Put => add(op.keyspace, ("put", row(&op.key, Some(&op.value), None)), false),
                OpKind::Delete => add(op.keyspace, ("delete", row(&op.key, None, None)), false),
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
            let Some((key, object)) = decode_object(change) else { continue };
            if object.is_tombstone() {
                add(key.keyspace(), ("delete", row(key.key(), None, None)), false);
                continue;
            }
            for value in object.values() {
                add(key.keyspace(), ("item", row(key.key(), Some(&value), None)), false);
            }
        }
    }
}

fn decode_object(change: Change) -> Option<(ObjectKey, Object)> {
    ObjectKey::from_bytes(change.key).ok().zip(Object::decode(change.value?).ok())
}
