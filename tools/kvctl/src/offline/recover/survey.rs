//! The survey of a stopped node: its newest cluster map, and how far each of its replicas has come.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::time::SystemTime;

use anyhow::{Context, ensure};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use ringkv_core::recovery::{self, Plan, Survey};
use ringkv_shard::data_dir::store_dir;
use ringkv_shard::map_file::{DirectoryState, StoredMap, decode_node_copy, encode_node_copy};
use ringkv_shard::offline::describe_replicas;
use ringkv_storage::disk::posix::PosixDisk;
use ringkv_storage::engine::TABLES_DIR;
use ringkv_wire::ids::{ClusterId, NodeId, ShardId, StoreId};
use ringkv_wire::msg::recovery::Replica;
use serde::{Deserialize, Serialize};

use super::files::NodeFiles;
use crate::offline::repair::assess::TableHealth;
use crate::offline::tables::{TableFile, list_store_tables};
use crate::offline::{read_only_disk, wal};
use crate::output::progress_bar;

/// The file of a [`Survey`]. It is JSON, and only the kvctl that wrote it needs to read it.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SurveyFile {
    pub node: NodeId,
    /// The node's boot count, which shows whether it has run since.
    pub boots: u32,
    /// The Unix time of the survey, µs.
    pub time_us: u64,
    /// The newest map of the node's stores, with a checksum, in Base64.
    pub map: String,
    /// The stores that cannot start, because their WAL, manifest or map is corrupt.
    pub corrupt_stores: Vec<StoreId>,
    /// Whether a store has found that its directory is an older copy, or its WAL has lost its end.
    pub is_outdated: bool,
    pub replicas: Vec<Replica>,
}

impl SurveyFile {
    /// Reads the node's files without changing them. With `verify`, that includes every block of every table.
    pub async fn take(files: &NodeFiles, verify: bool) -> anyhow::Result<SurveyFile> {
        let disk = read_only_disk(&files.path)?;
        let dir = files.path.display();
        let mut maps = Vec::new();
        let mut corrupt_stores = Vec::new();
        let mut replicas = Vec::new();
        let mut is_outdated = false;
        for store in files.stores() {
            let stored = files.load_map(&disk, store).await?.1;
            is_outdated |= matches!(stored, Some(StoredMap { directory: DirectoryState::Outdated(_), .. }));
            match read_replicas((files, &disk), store, stored.as_ref(), verify, &mut is_outdated).await? {
                Some(found) => replicas.extend(found),
                None => corrupt_stores.push(store),
            }
            maps.extend(stored.map(|stored| stored.map));
        }
        ensure!(
            maps.iter().all(|map| map.cluster == files.cluster),
            "a recovery of {dir} was interrupted; repeat `kvctl recover apply` with the same surveys"
        );
        let map = maps.into_iter().max_by_key(|map| map.epoch);
        let map = map.with_context(|| format!("no store in {dir} has a cluster map; leave this node out"))?;
        let time_us = SystemTime::UNIX_EPOCH.elapsed().map_or(0, |time| time.as_micros() as u64);
        let map = BASE64_STANDARD.encode(encode_node_copy(&map));
        Ok(SurveyFile { node: files.node, boots: files.boots(), time_us, map, corrupt_stores, is_outdated, replicas })
    }

    fn decode(&self, is_copy: bool) -> anyhow::Result<Survey> {
        let SurveyFile { node, time_us, map, corrupt_stores, is_outdated, replicas, .. } = self.clone();
        let map = BASE64_STANDARD.decode(map).ok().and_then(|bytes| decode_node_copy(&bytes));
        let map = map.with_context(|| format!("the survey of node {node} is corrupt; copy it again"))?;
        Ok(Survey { node, time_us, map, corrupt_stores, is_outdated, is_copy, replicas })
    }

    /// Creates the file `path`. An existing survey is kept, because other nodes may have applied it.
    pub fn write(&self, path: &Path) -> anyhow::Result<()> {
        let created = ringkv_files::create_new(path, serde_json::to_vec(self)?);
        created.with_context(|| format!("cannot create {}", path.display()))
    }

    pub fn read(path: &Path) -> anyhow::Result<SurveyFile> {
        let bytes = fs::read(path).with_context(|| format!("cannot read {}", path.display()))?;
        // The parser's message could quote the file, which may be a credential given by mistake.
        let survey = serde_json::from_slice(&bytes).ok();
        survey.with_context(|| format!("{} is no complete file of `kvctl recover survey`", path.display()))
    }
}

/// Plans the recovery from the surveys of all survivors, in any order. The copies of a fork may differ in age.
pub fn plan(files: &[SurveyFile], is_fork: bool) -> anyhow::Result<Plan> {
    let surveys = files.iter().map(|file| file.decode(is_fork)).collect::<Result<Vec<_>, _>>()?;
    let mut cluster = new_cluster_id(files)?;
    // The flag changes the plan, so nodes that disagree on it must not talk to each other either.
    cluster.0[0] ^= u8::from(is_fork);
    let mut plan = recovery::plan(&surveys, cluster)?;
    // With the keys of their originals, the copies would count as members there. They report new keys when they start.
    plan.map.nodes.iter_mut().filter(|_| is_fork).for_each(|node| node.key = None);
    Ok(plan)
}

/// Hashes the surveys, so that survivors that were given different ones cannot talk to each other.
fn new_cluster_id(files: &[SurveyFile]) -> anyhow::Result<ClusterId> {
    let mut files = Vec::from_iter(files);
    files.sort_by_key(|file| file.node);
    let digest = ring::digest::digest(&ring::digest::SHA256, &serde_json::to_vec(&files)?);
    Ok(ClusterId(digest.as_ref()[..16].try_into()?))
}

/// Returns the replicas of `store`, or `None` if the store would find itself corrupt.
///
/// A WAL that has only lost its last batches is as useful as an older copy, and sets `is_outdated`.
async fn read_replicas(
    (files, disk): (&NodeFiles, &PosixDisk),
    store: StoreId,
    stored: Option<&StoredMap>,
    verify: bool,
    is_outdated: &mut bool,
) -> anyhow::Result<Option<Vec<Replica>>> {
    let dir = match stored {
        Some(StoredMap { directory: DirectoryState::Unused, .. }) => return Ok(Some(Vec::new())),
        Some(StoredMap { directory: DirectoryState::InUse | DirectoryState::Outdated(_), map }) => {
            files.store_dir(store, map.reset_epoch(store))
        }
        Some(StoredMap { directory: DirectoryState::Unknown(_), .. }) | None => return Ok(None),
    };
    if !dir.path.join(TABLES_DIR).try_exists().with_context(|| dir.path.display().to_string())? {
        return Ok(None);
    }
    let (Ok(inspected), tables) = (wal::read_remains(&dir, |_| {}).await?, list_store_tables(&dir.path).await?) else {
        return Ok(None);
    };
    match tables.error {
        Some(error) if error.is_corruption() => return Ok(None),
        Some(error) => return Err(error).with_context(|| dir.path.display().to_string()),
        None => {}
    }
    if let Some(lost_end) = wal::find_lost_end(&dir, &inspected).await? {
        ringkv_process::errln!("kvctl: store {store} may lack its last writes: {lost_end}");
        *is_outdated = true;
    }
    let corrupt = if verify { corrupt_shards(store, &tables.files).await } else { BTreeSet::new() };
    let name = store_dir(store.store, stored.map_or(0, |stored| stored.map.reset_epoch(store)));
    let flush_point = |shard| tables.trees.get(&shard).cloned();
    let listed = || tables.files.iter().filter_map(|file| file.listed());
    let table_count = |shard| listed().filter(|table| table.shard == shard).count();
    let logs = &inspected.recovered.shards;
    let mut replicas =
        describe_replicas(disk, (store, &name, dir.wal_identity), logs, flush_point, table_count).await?;
    replicas.iter_mut().flatten().for_each(|replica| replica.is_corrupt = corrupt.contains(&replica.shard));
    Ok(replicas)
}

/// Verifies the `tables` of `store`, and returns the shards that have unreadable records.
async fn corrupt_shards(store: StoreId, tables: &[TableFile]) -> BTreeSet<ShardId> {
    let listed = || tables.iter().filter_map(|file| Some((file, file.listed()?)));
    let bytes = listed().map(|(_, table)| table.entry.file.bytes).fold(0, u64::saturating_add);
    let bar = progress_bar(Some(bytes), &format!("verifying {store} {{wide_bar}} {{bytes}}/{{total_bytes}}, {{eta}}"));
    let mut corrupt = BTreeSet::new();
    for (file, table) in listed() {
        // A read error counts as corruption, so that one bad sector does not prevent the recovery of the other shards.
        if TableHealth::assess(file).await.map_or(true, |health| health.has_lost_records()) {
            corrupt.insert(table.shard);
        }
        bar.inc(table.entry.file.bytes);
    }
    corrupt
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cluster_id_depends_on_the_surveys_but_not_on_their_order() {
        let file = |&node: &u32| {
            let (map, corrupt_stores, replicas) = Default::default();
            SurveyFile { node: NodeId(node), boots: 1, time_us: 1, is_outdated: false, map, corrupt_stores, replicas }
        };
        let id = |nodes: &[u32]| new_cluster_id(&Vec::from_iter(nodes.iter().map(file))).unwrap();
        assert_eq!(id(&[1, 4]), id(&[4, 1]));
        assert_ne!(id(&[1, 4]), id(&[1]));
    }
}
