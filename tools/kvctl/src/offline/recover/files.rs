//! The files of a stopped node that a recovery reads and replaces: the identity and the copies of the cluster map.
//!
//! # Invariants
//!
//! - The directory stays locked from the check of its identity to the last write.
//! - A plan changes only the nodes from whose surveys it was computed.
//! - The identity names the new cluster only once all stores have its map.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, bail};
use ringkv_core::recovery::Plan;
use ringkv_shard::data_dir::{IDENTITY_FILE, Identity, MAP_FILE, Membership, store_dir};
use ringkv_shard::map_file::{MapFiles, StoredMap, encode_node_copy};
use ringkv_shard::offline::install_map;
use ringkv_storage::disk::posix::PosixDisk;
use ringkv_storage::disk::private::replace_file;
use ringkv_wire::ids::{ClusterId, NodeId, StoreId};

use crate::offline::data_dir::{LockMode, StoreDir, lock_data_dir, read_identity, write_as_owner};

/// The locked data directory of a member of a cluster.
pub struct NodeFiles {
    pub path: PathBuf,
    pub node: NodeId,
    pub cluster: ClusterId,
    identity: Identity,
    _lock: Option<File>,
}

impl NodeFiles {
    pub fn lock(path: &Path, mode: LockMode) -> anyhow::Result<NodeFiles> {
        let not_a_node = || format!("{} has no identity file; pass a node's data directory", path.display());
        // The first read rejects a wrong directory. Only the second is final, because the node may have run until then.
        read_identity(path)?.with_context(not_a_node)?;
        let lock = lock_data_dir(path, mode)?;
        let identity = read_identity(path)?.with_context(not_a_node)?;
        let Some(Membership { cluster, node }) = identity.membership else {
            bail!("the node of {} has never joined a cluster, so it is no survivor; leave it out", path.display());
        };
        Ok(NodeFiles { path: path.to_owned(), node, cluster, identity, _lock: lock })
    }

    pub fn boots(&self) -> u32 {
        self.identity.boots
    }

    pub fn stores(&self) -> impl Iterator<Item = StoreId> + use<> {
        let node = self.node;
        (0..self.identity.stores).map(move |store| StoreId { node, store })
    }

    /// Returns the directory that `store` uses after its reset of `reset_epoch`, which is 0 if it has had none.
    pub fn store_dir(&self, store: StoreId, reset_epoch: u64) -> StoreDir {
        StoreDir::within(&self.path, &self.identity, store, reset_epoch)
    }

    pub async fn load_map(&self, disk: &PosixDisk, store: StoreId) -> anyhow::Result<(MapFiles, Option<StoredMap>)> {
        Ok(MapFiles::load(disk, &store_dir(store.store, 0), self.store_dir(store, 0).wal_identity).await?)
    }

    /// Moves the node to the recovered cluster. The identity changes last: until then no store starts, and the call can
    /// be repeated.
    pub async fn apply(&self, plan: &Plan) -> anyhow::Result<()> {
        assert!(plan.survivors.contains(&self.node), "a node without a survey must not enter the new cluster");
        assert_eq!(self.cluster, plan.old.cluster, "the caller must have refused the surveys of another cluster");
        let _owner = write_as_owner(&self.path.join(IDENTITY_FILE))?;
        let disk = PosixDisk::open(&self.path)?;
        let map = Arc::new(plan.map.clone());
        for store in self.stores() {
            install_map(&disk, store, self.load_map(&disk, store).await?, map.clone()).await?;
        }
        let key = self.path.join(ringkv_pki::KEY_FILE);
        if key.exists() && map.node(self.node).is_some_and(|node| node.key.is_none()) {
            fs::remove_file(&key).with_context(|| format!("cannot delete {}", key.display()))?;
        }
        self.replace(MAP_FILE, &encode_node_copy(&map))?;
        let membership = Some(Membership { cluster: map.cluster, node: self.node });
        self.replace(IDENTITY_FILE, Identity { membership, ..self.identity }.encode().as_bytes())
    }

    fn replace(&self, name: &str, content: &[u8]) -> anyhow::Result<()> {
        replace_file(&self.path, name, content)
            .with_context(|| format!("cannot write {}", self.path.join(name).display()))
    }
}
