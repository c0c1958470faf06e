//! Checksummed manifest sectors, which let recovery distinguish a torn write from corruption (FORMAT.md §3.2).
//!
//! Unlike WAL sectors, they have no start flag. WAL recovery searches for batch headers, whereas an edit always starts
//! at the end of the previous edit.

use zerocopy::little_endian::{U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

/// Size of a sector, the unit that a disk writes atomically.
pub(super) const SECTOR_BYTES: usize = size_of::<Layout>();
/// Number of payload bytes in a sector.
pub(super) const PAYLOAD_BYTES: usize = 496;

#[derive(Clone, Copy, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct Layout {
    payload: [u8; PAYLOAD_BYTES],
    number: U64,
    index: U32,
    crc: U32,
}

const _: () = assert!(size_of::<Layout>() == 512);
const _: () = assert!(std::mem::offset_of!(Layout, number) == 496);
const _: () = assert!(std::mem::offset_of!(Layout, crc) == 508);

/// The classification of a sector.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Sector<'s> {
    /// Never written.
    Zero,
    /// Intact and at the right position.
    Valid {
        /// Number of the edit that the sector belongs to.
        number: u64,
        /// The sector's part of the edit.
        payload: &'s [u8],
    },
    /// Corrupt or misdirected. A crash cannot cause this.
    Corrupt {
        /// The stored checksum.
        expected: u32,
        /// The computed checksum.
        got: u32,
    },
}

/// Fills `out` with the sectors of edit `number`, padding `payload` with zeros.
///
/// `index` is the first sector's position in the file, `seed` is the CRC of the manifest's ID, and `number` must not be
/// 0.
pub(super) fn pack(seed: u32, number: u64, index: u32, payload: &[u8], out: &mut [u8]) {
    assert!(number > 0, "edit number 0 is reserved for unwritten sectors");
    assert!(out.len().is_multiple_of(SECTOR_BYTES), "the buffer must be a multiple of the sector size");
    assert!(payload.len() <= out.len() / SECTOR_BYTES * PAYLOAD_BYTES, "the payload must fit in the buffer");
    let mut parts = payload.chunks(PAYLOAD_BYTES);
    for (at, to) in (index..).zip(out.as_chunks_mut::<SECTOR_BYTES>().0) {
        let mut layout =
            Layout { payload: [0; PAYLOAD_BYTES], number: U64::new(number), index: U32::new(at), crc: U32::new(0) };
        let part = parts.next().unwrap_or_default();
        layout.payload[..part.len()].copy_from_slice(part);
        layout.crc = U32::new(crc32c::crc32c_append(seed, &layout.as_bytes()[..SECTOR_BYTES - 4]));
        to.copy_from_slice(layout.as_bytes());
    }
}

/// Classifies the 512 `bytes` that were read from sector `index` of the file.
pub(super) fn classify(seed: u32, index: u32, bytes: &[u8]) -> Sector<'_> {
    let Ok(layout) = Layout::ref_from_bytes(bytes) else { return Sector::Corrupt { expected: 0, got: 0 } };
    let got = crc32c::crc32c_append(seed, &bytes[..SECTOR_BYTES - 4]);
    let expected = layout.crc.get();
    if expected == got && layout.index.get() == index && layout.number.get() != 0 {
        return Sector::Valid { number: layout.number.get(), payload: &layout.payload };
    }
    if bytes.iter().all(|b| *b == 0) { Sector::Zero } else { Sector::Corrupt { expected, got } }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checksum_covers_payload_position_and_file() {
        let mut out = vec![0; 3 * SECTOR_BYTES];
        let payload: Vec<u8> = (0..1000).map(|i| i as u8).collect();
        pack(7, 9, 4, &payload, &mut out);
        let mut read = Vec::new();
        for (at, bytes) in out.chunks(SECTOR_BYTES).enumerate() {
            let Sector::Valid { number: 9, payload } = classify(7, 4 + at as u32, bytes) else {
                panic!("sector {at} is not valid")
            };
            read.extend_from_slice(payload);
        }
        assert_eq!(read[..1000], payload[..]);
        assert!(read[1000..].iter().all(|b| *b == 0));
        let first = &out[..SECTOR_BYTES];
        assert!(matches!(classify(7, 5, first), Sector::Corrupt { .. }), "a wrong position must be detected");
        assert!(matches!(classify(8, 4, first), Sector::Corrupt { .. }), "a wrong file must be detected");
        assert_eq!(classify(7, 0, &[0; SECTOR_BYTES]), Sector::Zero);
        for bit in 0..SECTOR_BYTES * 8 {
            let mut corrupt = first.to_vec();
            corrupt[bit / 8] ^= 1 << (bit % 8);
            assert!(matches!(classify(7, 4, &corrupt), Sector::Corrupt { .. }), "bit {bit}");
        }
    }
}
