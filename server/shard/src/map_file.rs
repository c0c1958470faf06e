//! The two files in which a store keeps its cluster map (FORMAT.md §4.3).
//!
//! A store must never go back to a map older than one that it has acted on. It therefore writes both copies before it
//! acts, one after the other, and loads the newer valid one.

use crate::file_pair::FilePair;
use bytes::Bytes;
use ringkv_storage::disk::Disk;
use ringkv_storage::error::StorageError;
use ringkv_wire::checksum;
use ringkv_wire::codec::{Put, Reader, WireError};
use ringkv_wire::limits::VERSION;
use ringkv_wire::ring::topology::ClusterMap;
use std::sync::Arc;

/// The magic number, which includes the format version.
const MAGIC: [u8; 8] = *b"RKVMAP01";
/// The same for the node's own copy of the map.
const NODE_MAGIC: &[u8] = b"RKVNODE1";

/// The state of the directory that belongs to the store's last reset in the stored map.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DirectoryState {
    /// The store has not served from the directory yet, and may create it.
    Unused,
    /// The directory holds the store's WAL. If the WAL is missing, the store has lost state.
    InUse,
    /// Both map files were lost. The store trusts no directory until the reset with this token is granted.
    Unknown(u64),
    /// The directory is intact, but an older copy. Only an offline recovery may use it.
    Outdated(u64),
}

impl DirectoryState {
    /// Returns the token of the reset that the store waits for.
    pub(crate) fn reset_token(self) -> Option<u64> {
        if let DirectoryState::Unknown(token) | DirectoryState::Outdated(token) = self { Some(token) } else { None }
    }
}

/// The contents of a map file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredMap {
    /// The cluster map.
    pub map: Arc<ClusterMap>,
    /// The state of the store's directory.
    pub directory: DirectoryState,
}

/// The map files of one store.
#[derive(Debug)]
pub struct MapFiles(FilePair);

impl MapFiles {
    /// Reads the map files of the store with the directory `dir` and the
    /// [WAL identity](crate::config::StoreConfig::wal_identity) `identity`. Returns the newer valid copy, or `None` if
    /// both are missing or corrupt.
    ///
    /// # Errors
    /// Fails if there is no valid copy and a file could not be read. [`StorageError::UnsupportedVersion`] if a copy is
    /// intact, but this build does not support its protocol version: the store must not take that for corruption.
    pub async fn load<D: Disk>(
        disk: &D,
        dir: &str,
        identity: [u8; 16],
    ) -> Result<(MapFiles, Option<StoredMap>), StorageError> {
        let (files, record) = FilePair::load(disk, format!("{dir}.map"), MAGIC, identity).await?;
        match record.map(decode) {
            Some(Err(WireError::UnsupportedVersion { got })) => {
                Err(StorageError::UnsupportedVersion { path: files.path(0), got: got.into(), known: VERSION.into() })
            }
            stored => Ok((MapFiles(files), stored.and_then(Result::ok))),
        }
    }

    /// Makes both copies of `stored` durable. After an error or a crash, a load returns `stored` or an earlier value
    /// that is not older than the last successful save.
    ///
    /// # Errors
    /// Fails if a file cannot be written.
    pub async fn save<D: Disk>(&mut self, disk: &D, stored: &StoredMap) -> Result<(), StorageError> {
        let state = match stored.directory {
            DirectoryState::Unused => 1,
            DirectoryState::InUse => 2,
            DirectoryState::Unknown(_) => 3,
            DirectoryState::Outdated(_) => 4,
        };
        let mut record = vec![state];
        record.put_u64(stored.directory.reset_token().unwrap_or(0));
        stored.map.encode(&mut record);
        Ok(self.0.save(disk, &record, 2).await?)
    }
}

fn decode(record: Bytes) -> Result<StoredMap, WireError> {
    let mut r = Reader::new(record);
    let directory = match (r.u8()?, r.u64()?) {
        (1, 0) => DirectoryState::Unused,
        (2, 0) => DirectoryState::InUse,
        (3, token) => DirectoryState::Unknown(token),
        (4, token) => DirectoryState::Outdated(token),
        (got, _) => return Err(WireError::invalid("directory state", got)),
    };
    Ok(StoredMap { map: Arc::new(ClusterMap::decode_stored(r.into_remaining())?), directory })
}

/// Returns the content of the file in which a node keeps its own copy of `map` (FORMAT.md §4.2).
pub fn encode_node_copy(map: &ClusterMap) -> Vec<u8> {
    let mut bytes = NODE_MAGIC.to_vec();
    map.encode(&mut bytes);
    bytes.extend(checksum(&bytes).to_le_bytes());
    bytes
}

/// Decodes the output of [`encode_node_copy`]. Returns `None` if it is corrupt.
pub fn decode_node_copy(bytes: &[u8]) -> Option<ClusterMap> {
    ClusterMap::decode_stored(Bytes::copy_from_slice(node_copy_body(bytes)?)).ok()
}

/// Returns the protocol version of an intact node's copy, even if this build cannot decode the map of that version.
pub fn node_copy_version(bytes: &[u8]) -> Option<u16> {
    node_copy_body(bytes)?.first_chunk().copied().map(u16::from_le_bytes)
}

fn node_copy_body(bytes: &[u8]) -> Option<&[u8]> {
    let (content, _) = bytes.split_last_chunk().filter(|(content, crc)| checksum(content).to_le_bytes() == **crc)?;
    content.strip_prefix(NODE_MAGIC)
}

#[cfg(test)]
mod tests {
    use super::*;
    use ringkv_storage::disk::fault::{FaultDisk, block_on};
    use ringkv_wire::ids::ClusterId;

    fn stored(epoch: u64) -> StoredMap {
        let map = ClusterMap { epoch, ..ClusterMap::from_members(ClusterId([7; 16]), &[], &[], &[]) };
        StoredMap { map: Arc::new(map), directory: DirectoryState::Unknown(epoch) }
    }

    /// The layout is that of FORMAT.md §4.3. The golden tests of the wire crate freeze the map itself.
    #[test]
    fn file_has_the_layout_of_release_0_3() {
        block_on(async {
            let disk = FaultDisk::new(1);
            let stored = stored(5);
            MapFiles::load(&disk, "store", [1; 16]).await.unwrap().0.save(&disk, &stored).await.unwrap();
            let mut body = [&[1; 16][..], &2u64.to_le_bytes(), &[3], &5u64.to_le_bytes()].concat();
            stored.map.encode(&mut body);
            let file = [&b"RKVMAP01"[..], &(body.len() as u32).to_le_bytes(), &checksum(&body).to_le_bytes(), &body];
            assert!(
                ["store.map.0", "store.map.1"].iter().all(|path| disk.peek(path).unwrap().starts_with(&file.concat()))
            );
        });
    }

    #[test]
    fn map_of_a_later_release_is_an_error_and_not_corruption() {
        block_on(async {
            let disk = FaultDisk::new(1);
            let mut later = stored(1);
            Arc::make_mut(&mut later.map).version = VERSION + 1;
            MapFiles::load(&disk, "store", [1; 16]).await.unwrap().0.save(&disk, &later).await.unwrap();
            let error = MapFiles::load(&disk, "store", [1; 16]).await.unwrap_err();
            assert!(matches!(error, StorageError::UnsupportedVersion { .. }), "{error}");
        });
    }

    #[test]
    fn one_corrupt_copy_never_lowers_the_epoch() {
        for corrupt in [&[0][..], &[1], &[0, 1]] {
            block_on(async {
                let disk = FaultDisk::new(1);
                let (mut files, _) = MapFiles::load(&disk, "store", [1; 16]).await.unwrap();
                for epoch in 1..=3 {
                    files.save(&disk, &stored(epoch)).await.unwrap();
                }
                let disk = disk.crash_power();
                assert_eq!(MapFiles::load(&disk, "store", [2; 16]).await.unwrap().1, None, "another store's files");
                for &copy in corrupt {
                    assert!(disk.flip_bit(&files.0.path(copy), 40, 1));
                }
                let (_, loaded) = MapFiles::load(&disk, "store", [1; 16]).await.unwrap();
                assert_eq!(loaded, (corrupt.len() == 1).then(|| stored(3)));
            });
        }
    }
}
