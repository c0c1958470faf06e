//! The `CURRENT` file, which names the active manifest (FORMAT.md §3.1).

use crate::disk::{ALIGN, DiskBuf};
use crate::error::{StorageError, check_version, corruption};
use crate::manifest::record::MANIFEST_VERSION;

const MAGIC: [u8; 4] = *b"RKCU";
const CRC_OFFSET: usize = ALIGN - 4;

/// The number and random ID of a manifest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Current {
    pub(super) number: u64,
    pub(super) id: [u8; 16],
}

impl Current {
    /// Returns the CRC of the manifest's ID, which seeds the checksums of its sectors.
    pub(super) fn seed(&self) -> u32 {
        crc32c::crc32c(&self.id)
    }

    /// Encodes the file's contents.
    pub(super) fn encode(&self) -> DiskBuf {
        let mut buf = DiskBuf::zeroed(ALIGN);
        buf[..4].copy_from_slice(&MAGIC);
        buf[4..6].copy_from_slice(&MANIFEST_VERSION.to_le_bytes());
        buf[8..16].copy_from_slice(&self.number.to_le_bytes());
        buf[16..32].copy_from_slice(&self.id);
        let crc = crc32c::crc32c(&buf[..CRC_OFFSET]);
        buf[CRC_OFFSET..].copy_from_slice(&crc.to_le_bytes());
        buf
    }

    /// Decodes and verifies the file's contents. `path` is used only in errors.
    pub(super) fn decode(bytes: &[u8], path: &str) -> Result<Current, StorageError> {
        if bytes.len() != ALIGN {
            return Err(corruption(path, 0, format!("{ALIGN} bytes"), format!("{} bytes", bytes.len())));
        }
        let expected = u32::from_le_bytes(field(bytes, CRC_OFFSET));
        let got = crc32c::crc32c(&bytes[..CRC_OFFSET]);
        if field(bytes, 0) != MAGIC || expected != got {
            return Err(corruption(path, 0, format!("magic RKCU and crc {expected:#010x}"), format!("{got:#010x}")));
        }
        check_version(path, u16::from_le_bytes(field(bytes, 4)), MANIFEST_VERSION..=MANIFEST_VERSION)?;
        Ok(Current { number: u64::from_le_bytes(field(bytes, 8)), id: field(bytes, 16) })
    }
}

/// Returns the `N` bytes at offset `at` of a file whose length was checked.
fn field<const N: usize>(bytes: &[u8], at: usize) -> [u8; N] {
    std::array::from_fn(|offset| bytes[at + offset])
}
