//! SSTable footer: the last 128 bytes of the file, which locate and checksum each section (`FORMAT.md` §2.5).

use crate::disk::ALIGN;
use crate::error::{StorageError, check_crc, check_version, corruption};
use crate::sst::TableId;
use crate::sst::index::IndexLayout;
use std::ops::Range;
use zerocopy::little_endian::{U16, U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

/// Size of the footer in bytes.
pub const FOOTER_BYTES: usize = size_of::<Layout>();
/// Newest table format version that this build reads. It is written for tables with a grouped index.
pub const TABLE_VERSION: u16 = 5;
/// The version of a table with a flat index and expiring entries.
pub const TABLE_VERSION_TTL: u16 = 4;
/// Oldest table format version that this build reads. It is written for all other tables.
pub const TABLE_VERSION_NO_TTL: u16 = 2;
const MAGIC: [u8; 4] = *b"RKST";

#[derive(Clone, Copy, Debug, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct Layout {
    magic: [u8; 4],
    version: U16,
    flags: U16,
    id: [u8; 16],
    file_bytes: U64,
    blocks_bytes: U64,
    index_offset: U64,
    index_bytes: U64,
    index_entries: U32,
    index_crc: U32,
    filter_offset: U64,
    filter_bytes: U64,
    filter_partitions: U32,
    filter_crc: U32,
    properties_offset: U64,
    properties_bytes: U32,
    properties_crc: U32,
    shared_prefix_bytes: U16,
    zero: [u8; 18],
    crc: U32,
}

const _: () = assert!(size_of::<Layout>() == 128);
const _: () = assert!(std::mem::offset_of!(Layout, index_offset) == 40);
const _: () = assert!(std::mem::offset_of!(Layout, filter_offset) == 64);
const _: () = assert!(std::mem::offset_of!(Layout, properties_offset) == 88);
const _: () = assert!(std::mem::offset_of!(Layout, shared_prefix_bytes) == 104);
const _: () = assert!(std::mem::offset_of!(Layout, crc) == 124);

/// Location and checksum of the index, filter or properties section.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Section {
    /// Byte range in the file.
    pub range: Range<u64>,
    /// CRC-32C of the section, as computed by [`TableId::checksum`].
    pub crc: u32,
}

impl Section {
    /// Describes the section with the contents `bytes` at `offset` of table `id`.
    pub fn of(id: &TableId, offset: u64, bytes: &[u8]) -> Section {
        Section { range: offset..offset + bytes.len() as u64, crc: id.checksum(offset, bytes) }
    }
}

/// A decoded table footer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Footer {
    /// The table's ID.
    pub id: TableId,
    /// Length of the file in bytes.
    pub file_bytes: u64,
    /// Length in bytes of the data block area, which starts at offset 0.
    pub blocks_bytes: u64,
    /// The index section.
    pub index: Section,
    /// Number of data blocks.
    pub blocks: u32,
    /// The filter section. Its range is empty if the table has no filter.
    pub filter: Section,
    /// Number of filter partitions, or 0 if the table has no filter.
    pub filter_partitions: u32,
    /// The properties section.
    pub properties: Section,
    /// Length of the prefix that all keys share. The index omits this prefix from its separators.
    pub shared_prefix_bytes: u16,
    /// Table format version.
    pub version: u16,
}

impl Footer {
    /// Returns the layout of the index, which follows from the version.
    #[inline]
    pub fn index_layout(&self) -> IndexLayout {
        if self.version > TABLE_VERSION_TTL { IndexLayout::Grouped } else { IndexLayout::Flat }
    }

    /// Encodes the footer, including its checksum.
    pub fn encode(&self) -> [u8; FOOTER_BYTES] {
        let bytes_of = |range: &Range<u64>| range.end - range.start;
        let mut layout = Layout {
            magic: MAGIC,
            version: U16::new(self.version),
            flags: U16::new(0),
            id: self.id.0,
            file_bytes: U64::new(self.file_bytes),
            blocks_bytes: U64::new(self.blocks_bytes),
            index_offset: U64::new(self.index.range.start),
            index_bytes: U64::new(bytes_of(&self.index.range)),
            index_entries: U32::new(self.blocks),
            index_crc: U32::new(self.index.crc),
            filter_offset: U64::new(self.filter.range.start),
            filter_bytes: U64::new(bytes_of(&self.filter.range)),
            filter_partitions: U32::new(self.filter_partitions),
            filter_crc: U32::new(self.filter.crc),
            properties_offset: U64::new(self.properties.range.start),
            properties_bytes: U32::new(bytes_of(&self.properties.range) as u32),
            properties_crc: U32::new(self.properties.crc),
            shared_prefix_bytes: U16::new(self.shared_prefix_bytes),
            zero: [0; 18],
            crc: U32::new(0),
        };
        let offset = self.file_bytes - FOOTER_BYTES as u64;
        layout.crc = U32::new(self.id.checksum(offset, &layout.as_bytes()[..FOOTER_BYTES - size_of::<U32>()]));
        zerocopy::transmute!(layout)
    }

    /// Decodes `bytes`, the last [`FOOTER_BYTES`] bytes of a file of length `file_bytes`. `path` is used only in
    /// errors.
    ///
    /// # Errors
    /// - [`StorageError::Corruption`] if the length, magic number, checksum or section layout is invalid.
    /// - [`StorageError::UnsupportedVersion`] if the format version is newer than [`TABLE_VERSION`].
    /// - [`StorageError::ObsoleteVersion`] if it is older than [`TABLE_VERSION_NO_TTL`].
    pub fn decode(bytes: &[u8], file_bytes: u64, path: &str) -> Result<Footer, StorageError> {
        let offset = file_bytes.saturating_sub(FOOTER_BYTES as u64);
        let corrupt = |expected: &str, got: String| corruption(path, offset, expected, got);
        let layout =
            Layout::read_from_bytes(bytes).map_err(|_| corrupt("a footer", format!("{} bytes", bytes.len())))?;
        if layout.magic != MAGIC {
            return Err(corrupt("magic RKST", format!("{:02x?}", layout.magic)));
        }
        let id = TableId(layout.id);
        let crc = id.checksum(offset, &bytes[..FOOTER_BYTES - size_of::<U32>()]);
        check_crc(path, offset, layout.crc.get(), crc)?;
        // Check the version after the checksum, so that a corrupt footer is not mistaken for a newer format.
        let version = layout.version.get();
        check_version(path, version, TABLE_VERSION_NO_TTL..=TABLE_VERSION)?;
        let section = |start: U64, bytes: u64, crc: U32| {
            let end = start.get().saturating_add(bytes);
            Section { range: start.get()..end, crc: crc.get() }
        };
        let footer = Footer {
            id,
            file_bytes: layout.file_bytes.get(),
            blocks_bytes: layout.blocks_bytes.get(),
            index: section(layout.index_offset, layout.index_bytes.get(), layout.index_crc),
            blocks: layout.index_entries.get(),
            filter: section(layout.filter_offset, layout.filter_bytes.get(), layout.filter_crc),
            filter_partitions: layout.filter_partitions.get(),
            properties: section(layout.properties_offset, layout.properties_bytes.get().into(), layout.properties_crc),
            shared_prefix_bytes: layout.shared_prefix_bytes.get(),
            version,
        };
        if !footer.sections_in_order(file_bytes) {
            return Err(corrupt("sections in order", format!("{footer:?}")));
        }
        Ok(footer)
    }

    /// Returns whether the sections are adjacent, in order, and consistent with a file of length `file_bytes`.
    fn sections_in_order(&self, file_bytes: u64) -> bool {
        let sections_end = file_bytes.saturating_sub(FOOTER_BYTES as u64);
        self.file_bytes == file_bytes
            && file_bytes.is_multiple_of(ALIGN as u64)
            && self.blocks_bytes <= self.index.range.start
            && self.index.range.end == self.filter.range.start
            && self.filter.range.end == self.properties.range.start
            && self.properties.range.end <= sections_end
            && (self.filter_partitions == 0) == self.filter.range.is_empty()
    }
}
