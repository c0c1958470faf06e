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
        let part = |at: usize, n: usize| bytes.get(at..at + n).unwrap_or_default();
        if bytes.len() != ALIGN {
            return Err(corruption(path, 0, format!("{ALIGN} bytes"), format!("{} bytes", bytes.len())));
        }
        let expected = read_u32_le(part(CRC_OFFSET, 4));
        let got = crc32c::crc32c(part(0, CRC_OFFSET));
        if part(0, 4) != MAGIC || expected != got {
            return Err(corruption(path, 0, format!("magic RKCU and crc {expected:#010x}"), format!("{got:#010x}")));
        }
        check_version(path, u16::from_le_bytes([bytes[4], bytes[5]]), MANIFEST_VERSION..=MANIFEST_VERSION)?;
        let mut id = [0; 16];
        id.copy_from_slice(part(16, 16));
        let number = u64::from(read_u32_le(part(8, 4))) | u64::from(read_u32_le(part(12, 4))) << 32;
        Ok(Current { number, id })
    }
}

fn read_u32_le(bytes: &[u8]) -> u32 {
    bytes.iter().rev().fold(0, |number, byte| number << 8 | u32::from(*byte))
}
