//! Chooses one replica of each shard, and reads its rows.
//!
//! The choice is Raft's election restriction (§5.4.1): the most up-to-date log of a majority has every committed entry.
//! That log may end with writes that were never acknowledged. They are applied too, as after a restart of the cluster.

use crate::node::Node;
use crate::replay::Sessions;
use crate::tables::{self, Merge, Rows};
use crate::wal::{self, Entry};
use anyhow::{Context, ensure};
use ringkv_storage::disk::files::Root;
use ringkv_storage::disk::posix::PosixDisk;
use ringkv_storage::manifest::{TableEntry, read_trees};
use ringkv_wire::ids::{KeyspaceId, NodeId, ShardId};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

/// The keyspace of a shard's session table.
const INTERNAL_KEYSPACE: KeyspaceId = KeyspaceId(0);

pub struct Replica {
    /// The directory of its store.
    pub dir: PathBuf,
    disk: PosixDisk,
    voters: usize,
    /// The term and the index of its last entry.
    last: (u64, u64),
    tables: Vec<TableEntry>,
    /// The entries that the tables do not reflect.
    entries: Vec<Entry>,
}

/// Returns the most up-to-date replica of each shard. Fails unless `nodes` hold a majority of every shard.
pub fn choose(nodes: &[Node]) -> anyhow::Result<BTreeMap<ShardId, Replica>> {
    let mut chosen: BTreeMap<ShardId, Replica> = BTreeMap::new();
    let mut holders: BTreeMap<ShardId, BTreeSet<NodeId>> = BTreeMap::new();
    for node in nodes {
        let is_same_cluster = node.identity.cluster == nodes[0].identity.cluster;
        ensure!(is_same_cluster, "{} and {} belong to two clusters", nodes[0].dir.display(), node.dir.display());
        for (dir, identity) in node.stores() {
            let unreadable =
                || format!("cannot read {}; leave its node out if the others are a majority", dir.display());
            for (shard, replica) in read_store(&dir, identity).with_context(unreadable)? {
                holders.entry(shard).or_default().insert(NodeId(node.identity.node));
                if chosen.get(&shard).is_none_or(|best| replica.last > best.last) {
                    chosen.insert(shard, replica);
                }
            }
        }
    }
    for shard in nodes.iter().flat_map(Node::shards) {
        let found = holders.get(&shard).map_or(0, BTreeSet::len);
        let has_majority = chosen.get(&shard).is_some_and(|replica| 2 * found > replica.voters);
        ensure!(
            has_majority,
            "shard {shard} is on {found} of these nodes, which is no majority, so acknowledged writes could be \
             missing; name the data directories of all nodes"
        );
    }
    Ok(chosen)
}

fn read_store(dir: &Path, identity: [u8; 16]) -> anyhow::Result<Vec<(ShardId, Replica)>> {
    let logs = wal::read(&dir.join("log"), identity)?;
    let disk = PosixDisk::with_root(Root::read_only(dir)?)?;
    let mut trees = pollster::block_on(read_trees(&disk, "", true))?;
    let mut replicas = Vec::new();
    for (shard, mut log) in logs {
        let tree = trees.remove(&shard).unwrap_or_default();
        let flushed = tree.flush_point;
        let needed = log.compacted_index.max(log.flushed_index);
        ensure!(flushed.index >= needed, "the tables of {shard} end at index {}, not at {needed}", flushed.index);
        // A node may have crashed between the installation of a snapshot and its record in the WAL.
        let continues_tables = flushed.index == log.compacted_index
            || log.entries.get(&flushed.index).is_some_and(|entry| entry.term == flushed.term);
        let unflushed = log.entries.split_off(&(flushed.index + 1));
        let entries = if continues_tables { unflushed.into_values().collect() } else { Vec::new() };
        let last = entries.last().map_or((flushed.term, flushed.index), |entry| (entry.term, entry.index));
        let disk = disk.clone();
        let replica = Replica { dir: dir.to_owned(), disk, voters: log.voters, last, tables: tree.tables, entries };
        replicas.push((shard, replica));
    }
    ensure!(trees.is_empty(), "the WAL lacks shards that the manifest lists");
    Ok(replicas)
}

impl Replica {
    /// Calls `write` with each live key and its value. Memory holds the unflushed writes, and a part of each run.
    pub fn for_each_row(
        &self,
        mut write: impl FnMut(KeyspaceId, &[u8], &[u8]) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let mut stored = Merge::new(tables::sorted_runs(&self.disk, &self.tables)?)?;
        let mut internal = BTreeMap::new();
        while stored.next_key().is_some_and(|(keyspace, _)| *keyspace == INTERNAL_KEYSPACE) {
            internal.extend(stored.next().transpose()?.and_then(|((_, key), value)| Some((key, value?))));
        }
        let writes = Sessions::decode(&internal)?.replay(&self.entries)?;
        let sources: Vec<Rows> = vec![Box::new(writes.into_iter().map(Ok)), Box::new(stored)];
        for row in Merge::new(sources)? {
            if let ((keyspace, key), Some(value)) = row? {
                write(keyspace, &key, &value)?;
            }
        }
        Ok(())
    }
}
