//! A small record that is kept in two files (FORMAT.md §4.3), so that a torn write or a corrupt file leaves one copy.
//!
//! The files are preallocated and overwritten in place, so a store with a full disk can still save them.

use bytes::Bytes;
use ringkv_storage::disk::{Disk, DiskBuf, OpenMode};
use ringkv_storage::error::DiskError;
use ringkv_wire::checksum;
use ringkv_wire::codec::{Put, Reader};
use ringkv_wire::limits::MESSAGE_BYTES_MAX;

/// Minimum size of a file, bytes.
const FILE_BYTES_MIN: u64 = 16 << 10;

/// The two files of one record.
#[derive(Debug)]
pub(crate) struct FilePair {
    /// The path of the files, without their numbers.
    stem: String,
    /// The magic number, which includes the format version.
    magic: [u8; 8],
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

impl FilePair {
    /// Returns the newer valid copy, or `None` if both are missing, corrupt or of a store with another WAL `identity`.
    /// Fails if there is no valid copy and a file could not be read.
    pub(crate) async fn load<D: Disk>(
        disk: &D,
        stem: String,
        magic: [u8; 8],
        identity: [u8; 16],
    ) -> Result<(FilePair, Option<Bytes>), DiskError> {
        let mut files = FilePair { stem, magic, identity, sequence: 0, first: 0, names_are_durable: false };
        let mut newest = None;
        let mut failure = None;
        for copy in 0..2 {
            match read(disk, &files.path(copy)).await.map(|bytes| FileContent::decode(bytes, magic)) {
                Ok(Some(content)) if content.identity == identity && content.sequence > files.sequence => {
                    files.sequence = content.sequence;
                    files.first = 1 - copy;
                    newest = Some(content.record);
                }
                Ok(_) | Err(DiskError::NotFound { .. }) => {}
                Err(error) => failure = Some(error),
            }
        }
        failure.filter(|_| newest.is_none()).map_or(Ok((files, newest)), Err)
    }

    /// Makes 1 or 2 `copies` of `record` durable, one after the other. The first save after a load must write both.
    pub(crate) async fn save<D: Disk>(&mut self, disk: &D, record: &[u8], copies: usize) -> Result<(), DiskError> {
        // The copy that could not be read at the load may be one save ahead.
        self.sequence = self.sequence.saturating_add(2);
        let body = [&self.identity[..], &self.sequence.to_le_bytes(), record].concat();
        let mut header = self.magic.to_vec();
        header.put_u32(body.len() as u32);
        header.put_u32(checksum(&body));
        for _ in 0..copies {
            write(disk, &self.path(self.first), &header, &body).await?;
            if !self.names_are_durable {
                disk.sync_dir(split_path(&self.stem).0).await?;
            }
            self.first = 1 - self.first;
        }
        self.names_are_durable = true;
        Ok(())
    }

    pub(crate) fn path(&self, copy: usize) -> String {
        format!("{}.{copy}", self.stem)
    }
}

/// The content of one intact file.
struct FileContent {
    identity: [u8; 16],
    sequence: u64,
    record: Bytes,
}

impl FileContent {
    /// Returns `None` if the file is corrupt, or does not start with `expected_magic`.
    fn decode(bytes: Bytes, expected_magic: [u8; 8]) -> Option<FileContent> {
        let mut r = Reader::new(bytes);
        let magic = r.layout::<[u8; 8]>().ok()?;
        let length = r.u32().ok()?;
        let crc = r.u32().ok()?;
        let body = r.take(length as usize).ok().filter(|it| magic == expected_magic && checksum(it) == crc)?;
        let mut r = Reader::new(body);
        Some(FileContent { identity: r.layout().ok()?, sequence: r.u64().ok()?, record: r.into_remaining() })
    }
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

async fn write<D: Disk>(disk: &D, path: &str, header: &[u8], body: &[u8]) -> Result<(), DiskError> {
    let file = match disk.open(path, OpenMode::Write).await {
        Err(DiskError::NotFound { .. }) => disk.open(path, OpenMode::Create).await?,
        opened => opened?,
    };
    let mut buf = DiskBuf::zeroed(header.len() + body.len());
    buf[..header.len()].copy_from_slice(header);
    buf[header.len()..][..body.len()].copy_from_slice(body);
    // The file grows early, so that a larger record still fits after the disk has filled up.
    let size = disk.size(&file).await?;
    let needed = buf.len() as u64;
    if size < 2 * needed {
        match disk.allocate(&file, (4 * needed).max(FILE_BYTES_MIN)).await {
            Err(DiskError::NoSpace { .. }) if size >= needed => {}
            result => result?,
        }
    }
    disk.write_durable(&file, 0, buf).await.0
}
