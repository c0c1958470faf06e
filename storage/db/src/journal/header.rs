//! Segment header encoding. The header occupies the segment's first sector (`storage/FORMAT.md` §6.1).

use ringkv_storage::error::{StorageError, check_version, corruption};
use zerocopy::little_endian::{U16, U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

/// Header size, and offset of the first frame. It is one sector, so a torn write leaves the old or the new header.
pub(super) const HEADER_BYTES: usize = 512;
/// The format version that this build writes, and the newest that it reads.
pub(super) const VERSION: u16 = 2;
const MAGIC: [u8; 4] = *b"RKDL";
const PREPARED: u16 = 1;
const ACTIVE: u16 = 2;

/// On-disk layout of the header. The rest of the sector is zero.
#[derive(Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
struct RawHeader {
    magic: [u8; 4],
    version: U16,
    state: U16,
    number: U64,
    salt: U32,
    zero: U32,
    first_seq: U64,
    synced: U64,
    zeros: [u8; 20],
    crc: U32,
}
const RAW_HEADER_BYTES: usize = size_of::<RawHeader>();
const _: () = assert!(RAW_HEADER_BYTES == 64 && RAW_HEADER_BYTES <= HEADER_BYTES);

/// A decoded segment header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SegmentHeader {
    /// The segment number, at least 1.
    pub number: u64,
    /// Seeds the frame checksums. It changes whenever the file is recycled.
    pub salt: u32,
    /// `None` if the segment is only prepared. Any bytes after the header are then ignored.
    pub activation: Option<Activation>,
}

/// The journal's state when the writer started to use a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Activation {
    /// Sequence number of the segment's first record, at least 1. All older segments end before it.
    pub first_seq: u64,
    /// Sync watermark: all records up to this sequence number were durable.
    pub synced: u64,
}

impl SegmentHeader {
    /// Returns the segment's first sector.
    pub fn encode(&self) -> [u8; HEADER_BYTES] {
        let activation = self.activation.unwrap_or(Activation { first_seq: 0, synced: 0 });
        let mut raw = RawHeader {
            magic: MAGIC,
            version: U16::new(VERSION),
            state: U16::new(if self.activation.is_some() { ACTIVE } else { PREPARED }),
            number: U64::new(self.number),
            salt: U32::new(self.salt),
            zero: U32::ZERO,
            first_seq: U64::new(activation.first_seq),
            synced: U64::new(activation.synced),
            zeros: [0; 20],
            crc: U32::ZERO,
        };
        raw.crc = U32::new(raw.checksum());
        let mut sector = [0; HEADER_BYTES];
        sector[..RAW_HEADER_BYTES].copy_from_slice(raw.as_bytes());
        sector
    }

    /// Decodes the header at the start of `bytes`, which come from the file `path` with segment number `number`.
    ///
    /// An invalid header is always corruption, never the result of a power loss. A header is synced before the file
    /// gets its name, and is later replaced by single-sector writes.
    pub fn decode(bytes: &[u8], path: &str, number: u64) -> Result<SegmentHeader, StorageError> {
        let Ok((raw, _)) = RawHeader::read_from_prefix(bytes) else {
            return Err(corruption(path, 0, "a segment header", format!("{} bytes", bytes.len())));
        };
        if raw.magic != MAGIC {
            return Err(corruption(path, 0, format!("magic {MAGIC:?}"), format!("{:?}", raw.magic)));
        }
        if raw.crc.get() != raw.checksum() {
            return Err(corruption(path, 60, format!("crc {:08x}", raw.checksum()), format!("{:08x}", raw.crc.get())));
        }
        check_version(path, raw.version.get(), 0..=VERSION)?;
        let activation = Activation { first_seq: raw.first_seq.get(), synced: raw.synced.get() };
        let activation = match raw.state.get() {
            PREPARED => None,
            ACTIVE if activation.synced < activation.first_seq => Some(activation),
            state => {
                return Err(corruption(
                    path,
                    6,
                    "a valid state that is consistent with the sequence numbers",
                    format!("state {state}, {activation:?}"),
                ));
            }
        };
        let header = SegmentHeader { number: raw.number.get(), salt: raw.salt.get(), activation };
        // A prepared header may not match the file name, because recycling writes it before the rename.
        if activation.is_some() && header.number != number {
            return Err(corruption(path, 8, format!("segment number {number}"), header.number));
        }
        Ok(header)
    }
}

impl RawHeader {
    fn checksum(&self) -> u32 {
        crc32c::crc32c(&self.as_bytes()[..RAW_HEADER_BYTES - 4])
    }
}
