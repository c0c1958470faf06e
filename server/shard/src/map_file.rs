//! The two files in which a store keeps its cluster map (FORMAT.md §4.3).
//!
//! A store must never go back to a map older than one that it has acted on. It therefore writes both copies before it
//! acts, one after the other, and loads the newer valid one. The files are preallocated and overwritten in place, so a
//! store with a full disk can still record the map that lets it delete replicas.

use bytes::Bytes;
use ringkv_storage::disk::{Disk, DiskBuf, OpenMode};
use ringkv_storage::error::{DiskError, StorageError};
use ringkv_wire::checksum;
use ringkv_wire::codec::{Put, Reader, WireError};
use ringkv_wire::limits::{MESSAGE_BYTES_MAX, VERSION};
use ringkv_wire::ring::topology::ClusterMap;
use std::sync::Arc;

/// The magic number, which includes the format version.
const MAGIC: [u8; 8] = *b"RKVMAP01";
/// The same for the node's own copy of the map.
const NODE_MAGIC: &[u8] = b"RKVNODE1";
/// Minimum size of a file, bytes.
const FILE_BYTES_MIN: u64 = 16 << 10;

/// The state of the directory that belongs to the store's last reset in the stored map.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DirectoryState {
    /// The store has not served from the directory yet, and may create it.
    Unused,
    /// The directory holds the store's WAL. If the WAL is missing, the store has lost state.
    InUse,
    /// Both map files were lost, or the directory was rolled back. The store trusts no directory until the reset with
    /// this token is granted.
    Unknown(u64),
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
pub struct MapFiles {
    /// The store's directory. The files are its siblings.
    dir: String,
    identity: [u8; 16],
    /// The sequence number of the last save.
    sequence: u64,
    /// The copy that the next save overwrites first. The other copy is the most recent valid one.
    first: usize,
    names_are_durable: bool,
}

/// Returns the parent of a path on a [`Disk`], and the path's last component.
pub(crate) fn split_path(path: &str) -> (&str, &str) {
    path.rsplit_once('/').unwrap_or(("", path))
}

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
        let mut files = MapFiles { dir: dir.into(), identity, sequence: 0, first: 0, names_are_durable: false };
        let (mut newest, mut failure) = (None, None);
        for copy in 0..2 {
            match read(disk, &files.path(copy)).await.map(|bytes| files.decode(bytes)) {
                Ok(Some((_, Err(WireError::UnsupportedVersion { got })))) => {
                    let (path, known) = (files.path(copy), VERSION.into());
                    return Err(StorageError::UnsupportedVersion { path, got: got.into(), known });
                }
                Ok(Some((sequence, Ok(stored)))) if sequence > files.sequence => {
                    (files.sequence, files.first, newest) = (sequence, 1 - copy, Some(stored));
                }
                Ok(_) | Err(DiskError::NotFound { .. }) => {}
                Err(error) => failure = Some(error),
            }
        }
        match failure.filter(|_| newest.is_none()) {
            Some(error) => Err(error.into()),
            None => Ok((files, newest)),
        }
    }

    /// Makes both copies of `stored` durable. After an error or a crash, a load returns `stored` or an earlier value
    /// that is not older than the last successful save.
    ///
    /// # Errors
    /// Fails if a file cannot be written.
    pub async fn save<D: Disk>(&mut self, disk: &D, stored: &StoredMap) -> Result<(), StorageError> {
        // The copy that could not be read at the load may be one save ahead.
        self.sequence = self.sequence.saturating_add(2);
        let bytes = self.encode(stored);
        for _ in 0..2 {
            write(disk, &self.path(self.first), &bytes).await?;
            if !self.names_are_durable {
                disk.sync_dir(split_path(&self.dir).0).await?;
            }
            self.first = 1 - self.first;
        }
        self.names_are_durable = true;
        Ok(())
    }

    fn path(&self, copy: usize) -> String {
        format!("{}.map.{copy}", self.dir)
    }

    fn encode(&self, stored: &StoredMap) -> Vec<u8> {
        let (state, token) = match stored.directory {
            DirectoryState::Unused => (1, 0),
            DirectoryState::InUse => (2, 0),
            DirectoryState::Unknown(token) => (3, token),
        };
        let mut body = self.identity.to_vec();
        body.put_u64(self.sequence);
        body.put_u8(state);
        body.put_u64(token);
        stored.map.encode(&mut body);
        let mut bytes = MAGIC.to_vec();
        bytes.put_u32(body.len() as u32);
        bytes.put_u32(checksum(&body));
        bytes.put(&body);
        bytes
    }

    fn decode(&self, bytes: Bytes) -> Option<(u64, Result<StoredMap, WireError>)> {
        let mut r = Reader::new(bytes);
        let (magic, length, crc) = (r.layout::<[u8; 8]>().ok()?, r.u32().ok()?, r.u32().ok()?);
        let mut r = Reader::new(r.take(length as usize).ok().filter(|body| magic == MAGIC && checksum(body) == crc)?);
        r.layout::<[u8; 16]>().ok().filter(|identity| *identity == self.identity)?;
        let sequence = r.u64().ok()?;
        let directory = match (r.u8().ok()?, r.u64().ok()?) {
            (1, 0) => DirectoryState::Unused,
            (2, 0) => DirectoryState::InUse,
            (3, token) => DirectoryState::Unknown(token),
            _ => return None,
        };
        Some((sequence, ClusterMap::decode(r.into_remaining()).map(|map| StoredMap { map: Arc::new(map), directory })))
    }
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
    ClusterMap::decode(Bytes::copy_from_slice(node_copy_body(bytes)?)).ok()
}

/// Returns the protocol version of an intact node's copy, even if this build cannot decode the map of that version.
pub fn node_copy_version(bytes: &[u8]) -> Option<u16> {
    node_copy_body(bytes)?.first_chunk().copied().map(u16::from_le_bytes)
}

fn node_copy_body(bytes: &[u8]) -> Option<&[u8]> {
    let (content, _) = bytes.split_last_chunk().filter(|(content, crc)| checksum(content).to_le_bytes() == **crc)?;
    content.strip_prefix(NODE_MAGIC)
}

async fn read<D: Disk>(disk: &D, path: &str) -> Result<Bytes, DiskError> {
    let file = disk.open(path, OpenMode::Read).await?;
    let size = disk.size(&file).await?.min(MESSAGE_BYTES_MAX as u64);
    if size == 0 {
        return Ok(Bytes::new());
    }
    let (read, buf) = disk.read_at(&file, 0, DiskBuf::zeroed(size as usize)).await;
    Ok(Bytes::copy_from_slice(&buf[..read?]))
}

async fn write<D: Disk>(disk: &D, path: &str, bytes: &[u8]) -> Result<(), DiskError> {
    let file = match disk.open(path, OpenMode::Write).await {
        Err(DiskError::NotFound { .. }) => disk.open(path, OpenMode::Create).await?,
        opened => opened?,
    };
    let mut buf = DiskBuf::zeroed(bytes.len());
    buf[..bytes.len()].copy_from_slice(bytes);
    // The file grows early, so that a larger map still fits after the disk has filled up.
    let (size, needed) = (disk.size(&file).await?, buf.len() as u64);
    if size < 2 * needed {
        match disk.allocate(&file, (4 * needed).max(FILE_BYTES_MIN)).await {
            Err(DiskError::NoSpace { .. }) if size >= needed => {}
            result => result?,
        }
    }
    disk.write_durable(&file, 0, buf).await.0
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
    fn file_has_the_layout_of_release_0_1() {
        block_on(async {
            let (disk, stored) = (FaultDisk::new(1), stored(5));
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
            let (disk, mut later) = (FaultDisk::new(1), stored(1));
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
                    write(&disk, &files.path(copy), &files.encode(&stored(9))[..40]).await.unwrap();
                }
                let (_, loaded) = MapFiles::load(&disk, "store", [1; 16]).await.unwrap();
                assert_eq!(loaded, (corrupt.len() == 1).then(|| stored(3)));
            });
        }
    }
}
