//! Damage to whole files of a stopped node, as a file system check, a faulty disk cache or an operator can cause it.

use super::Fault;
use crate::world::cluster::{end_faults_and_latency, parse_store_path, replace_file, store_dir};
use ringkv_shard::data_dir::WAL_DIR;
use ringkv_shard::offline::durable_batch;
use ringkv_storage::disk::fault::{FaultDisk, block_on};
use ringkv_storage::wal::inspect::inspect;

/// A part of the path of each kind of file. The WAL is the most frequent, because it holds the votes.
const KINDS: [&str; 10] =
    ["/log/", "/log/", "/log/", "/log/", "MANIFEST", "CURRENT", "/tables/", "/lineage.", ".map.", "store-"];

/// A way in which a file loses data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileDamage {
    /// The file ends early.
    Truncated,
    /// The file has 0 bytes.
    Emptied,
    /// The file keeps its size, but ends in zeros.
    Zeroed,
    /// The file is deleted.
    Missing,
    /// The file has the content of an earlier time.
    Older,
}

impl FileDamage {
    /// All kinds.
    pub const ALL: [FileDamage; 5] = [Self::Truncated, Self::Emptied, Self::Zeroed, Self::Missing, Self::Older];

    /// Returns the damaged `content`, or `None` for no file. A file that loses its end keeps `kept_bytes`.
    pub fn apply(self, mut content: Vec<u8>, kept_bytes: usize, older: Option<Vec<u8>>) -> Option<Vec<u8>> {
        match self {
            Self::Truncated => content.truncate(kept_bytes),
            Self::Emptied => content.clear(),
            Self::Zeroed => content[kept_bytes..].fill(0),
            Self::Missing => return None,
            Self::Older => return older,
        }
        Some(content)
    }
}

/// Returns the offset of the first byte of `content` that has changed since `older`, if one has.
pub fn first_change(content: &[u8], older: &[u8]) -> Option<usize> {
    (0..content.len()).find(|&at| content[at] != older.get(at).copied().unwrap_or(0))
}

impl Fault {
    pub(super) async fn damage_file(&self) {
        let cluster = self.cluster();
        let Some(n) = self.pick_node(self.enabled_nodes().into_iter().filter(|&n| cluster.may_damage(n))) else {
            return;
        };
        let node = &self.nodes()[n];
        let id = node.id();
        let older = node.disk().fork(0);
        self.sleep_between_ms(0, *self.rng.pick(&[100, 1_000, 5_000])).await;
        // A store that has opened again has rewritten both copies of its map and its lineage.
        let open_stores = cluster.views().iter().filter(|view| Some(view.id.node) == id).count();
        if open_stores == usize::from(node.store_count()) && cluster.may_damage(n) {
            cluster.kill(n, self.rng.ratio(1, 2));
            self.damage_random_file(n, &older);
            cluster.start(n);
        }
    }

    fn damage_random_file(&self, n: usize, older_disk: &FaultDisk) {
        let disk = self.nodes()[n].disk();
        let kind = *self.rng.pick(&KINDS);
        let paths = Vec::from_iter(disk.paths().into_iter().filter(|path| path.contains(kind)));
        if paths.is_empty() {
            return;
        }
        let path = self.rng.pick(&paths);
        // A power loss can bring back the name of a deleted file without its content.
        let content = disk.peek(path).unwrap_or_default();
        let older = older_disk.peek(path);
        // Most of a preallocated file is unused, so half of the cuts aim at its recent writes.
        let changed_at = first_change(&content, older.as_deref().unwrap_or_default()).filter(|_| self.rng.ratio(1, 2));
        let cut_at = changed_at.unwrap_or_else(|| self.rng.below(content.len() as u64 + 1) as usize);
        let kept_bytes = cut_at - cut_at % *self.rng.pick(&[1, 512, 4096]);
        let damage = *self.rng.pick(&FileDamage::ALL);
        let content = damage.apply(content, kept_bytes, older);
        if block_on(self.is_undetectable(n, path, damage, content.as_deref())) {
            return self.cluster().checker.count("file_damage_undetectable");
        }
        tracing::info!(target: "kvsim", "{path} on machine {n} is {damage:?}, at offset {kept_bytes}");
        self.cluster().damage_file(n, path, content.as_deref());
    }

    /// Returns whether the damage is one of the two kinds in FORMAT.md §8 that leave a WAL as an earlier crash would
    /// have: an older version of a segment, or the loss of the whole last file, that keeps the saved position.
    async fn is_undetectable(&self, n: usize, path: &str, damage: FileDamage, content: Option<&[u8]>) -> bool {
        let Some((store, reset_epoch, _)) = parse_store_path(path).filter(|_| path.contains("/log/")) else {
            return false;
        };
        let identity = self.nodes()[n].wal_identity(store);
        let dir = store_dir(store, reset_epoch);
        let wal_dir = format!("{dir}/{WAL_DIR}");
        let disk = self.nodes()[n].disk().fork(0);
        end_faults_and_latency(&disk);
        let is_last_file =
            disk.paths().iter().rfind(|other| other.starts_with(&wal_dir)).is_some_and(|last| last == path);
        let Ok(before) = inspect(&disk, &wal_dir, identity, |_| {}).await else { return false };
        replace_file(&disk, path, content).await;
        let Ok(after) = inspect(&disk, &wal_dir, identity, |_| {}).await else { return false };
        let loses_last_file = is_last_file && after.segments.len() < before.segments.len();
        let saved_batch = durable_batch(&disk, &dir, identity).await.expect("the disk has no fault");
        let loses_only_unsaved_batches = (saved_batch..before.last_batch).contains(&after.last_batch);
        (damage == FileDamage::Older || loses_last_file) && loses_only_unsaved_batches
    }
}
