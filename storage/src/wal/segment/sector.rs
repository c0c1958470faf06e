//! Checksummed 512-byte WAL sectors (FORMAT.md §1.1).
//!
//! Each sector ends with its batch number, its index in the segment, and a CRC. A torn write leaves only valid or zero
//! sectors, so recovery can distinguish it from corruption and from a misdirected write.

/// Size of a sector, the unit that a disk writes atomically.
pub(crate) const SECTOR_BYTES: usize = 512;
/// Number of bytes of batch data in a sector.
pub(crate) const PAYLOAD_BYTES: usize = 496;
const NUMBER_OFFSET: usize = 496;
const INDEX_OFFSET: usize = 504;
const CRC_OFFSET: usize = 508;
/// Set in the index of a batch's first sector, so that client data cannot be mistaken for a batch header.
const BATCH_START_BIT: u32 = 1 << 31;
const _: () = assert!(CRC_OFFSET + 4 == SECTOR_BYTES && PAYLOAD_BYTES == NUMBER_OFFSET);

/// The initial CRC value for a store's sectors. It makes the sectors of another store fail verification.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Seed(u32);

impl Seed {
    pub(crate) fn new(store_identity: &[u8; 16]) -> Seed {
        Seed(ringkv_wire::checksum(store_identity))
    }
}

/// The classification of a sector.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SectorState {
    /// Never written.
    Zero,
    /// Intact and at the right position. `number` is the batch number, and `starts_batch` marks the batch's first
    /// sector.
    Valid { number: u64, starts_batch: bool },
    /// The checksum is wrong: the sector is corrupt or belongs to another store.
    Corrupt { expected: u32, got: u32 },
    /// Intact, but written for sector `index`.
    Misdirected { index: u32 },
}

fn u32_at(sector: &[u8; SECTOR_BYTES], at: usize) -> u32 {
    u32::from_le_bytes([sector[at], sector[at + 1], sector[at + 2], sector[at + 3]])
}

/// Returns the sector's batch number without verifying the checksum.
pub(crate) fn batch_number(sector: &[u8; SECTOR_BYTES]) -> u64 {
    u64::from(u32_at(sector, NUMBER_OFFSET)) | u64::from(u32_at(sector, NUMBER_OFFSET + 4)) << 32
}

/// Writes the batch number, index and checksum after the payload already in `sector`.
pub(crate) fn seal(sector: &mut [u8; SECTOR_BYTES], number: u64, index: u32, starts_batch: bool, seed: Seed) {
    assert!(number != 0);
    assert!(index < BATCH_START_BIT);
    let index = if starts_batch { index | BATCH_START_BIT } else { index };
    sector[NUMBER_OFFSET..INDEX_OFFSET].copy_from_slice(&number.to_le_bytes());
    sector[INDEX_OFFSET..CRC_OFFSET].copy_from_slice(&index.to_le_bytes());
    let crc = ringkv_wire::checksum_append(seed.0, &sector[..CRC_OFFSET]);
    sector[CRC_OFFSET..].copy_from_slice(&crc.to_le_bytes());
}

/// Copies a batch into its sectors, and seals each one while it is still in the CPU cache.
///
/// The first sector is sealed last, because the batch header has a checksum of all records.
pub(super) struct SectorWriter<'b> {
    sectors: &'b mut [[u8; SECTOR_BYTES]],
    /// The payload so far, including the room for the header.
    filled_bytes: usize,
    /// The position of the next sector to seal.
    next_unsealed: usize,
    number: u64,
    first_index: u32,
    seed: Seed,
}

impl<'b> SectorWriter<'b> {
    /// Starts batch `number` at sector `first_index` of its segment. The writer sets every byte of `buf`.
    pub(super) fn new(buf: &'b mut [u8], header_bytes: usize, number: u64, first_index: u32, seed: Seed) -> Self {
        let (sectors, _) = buf.as_chunks_mut();
        SectorWriter { sectors, filled_bytes: header_bytes, next_unsealed: 1, number, first_index, seed }
    }

    /// Appends `bytes`, which must fit.
    pub(super) fn append(&mut self, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            let sector = &mut self.sectors[self.filled_bytes / PAYLOAD_BYTES];
            let room = &mut sector[self.filled_bytes % PAYLOAD_BYTES..PAYLOAD_BYTES];
            let (head, rest) = bytes.split_at(room.len().min(bytes.len()));
            room[..head.len()].copy_from_slice(head);
            self.filled_bytes += head.len();
            bytes = rest;
        }
        self.seal_before(self.filled_bytes / PAYLOAD_BYTES);
    }

    /// Pads the batch with zeros, writes its `header`, and seals the remaining sectors.
    pub(super) fn finish(mut self, header: &[u8]) {
        let mut from = self.filled_bytes % PAYLOAD_BYTES;
        for sector in &mut self.sectors[self.filled_bytes / PAYLOAD_BYTES..] {
            sector[from..PAYLOAD_BYTES].fill(0);
            from = 0;
        }
        self.seal_before(self.sectors.len());
        self.sectors[0][..header.len()].copy_from_slice(header);
        seal(&mut self.sectors[0], self.number, self.first_index, true, self.seed);
    }

    fn seal_before(&mut self, end: usize) {
        for at in self.next_unsealed..end {
            seal(&mut self.sectors[at], self.number, self.first_index + at as u32, false, self.seed);
        }
        self.next_unsealed = self.next_unsealed.max(end);
    }
}

/// Classifies a sector that was read from position `index` of its segment.
pub(crate) fn classify(sector: &[u8; SECTOR_BYTES], index: u32, seed: Seed) -> SectorState {
    if *sector == [0; SECTOR_BYTES] {
        return SectorState::Zero;
    }
    let expected = u32_at(sector, CRC_OFFSET);
    let got = ringkv_wire::checksum_append(seed.0, &sector[..CRC_OFFSET]);
    let number = batch_number(sector);
    if expected != got || number == 0 {
        return SectorState::Corrupt { expected, got };
    }
    let stored_index = u32_at(sector, INDEX_OFFSET);
    if stored_index & !BATCH_START_BIT != index {
        return SectorState::Misdirected { index: stored_index & !BATCH_START_BIT };
    }
    SectorState::Valid { number, starts_batch: stored_index & BATCH_START_BIT != 0 }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writer_seals_every_sector_and_leaves_no_stale_byte_at_any_length() {
        let seed = Seed::new(&[7; 16]);
        for length in 4..=3 * PAYLOAD_BYTES {
            let mut payload = Vec::from_iter((0..length).map(|n| (n % 251) as u8));
            let mut sectors = [[0xff; SECTOR_BYTES]; 3];
            let mut writer = SectorWriter::new(sectors.as_flattened_mut(), 4, 9, 5, seed);
            payload[4..].chunks(600).for_each(|step| writer.append(step));
            writer.finish(&payload[..4]);
            payload.resize(3 * PAYLOAD_BYTES, 0);
            for (at, expected) in payload.chunks(PAYLOAD_BYTES).enumerate() {
                let state = classify(&sectors[at], 5 + at as u32, seed);
                assert_eq!(state, SectorState::Valid { number: 9, starts_batch: at == 0 });
                assert_eq!(&sectors[at][..PAYLOAD_BYTES], expected, "{length} bytes");
            }
        }
    }

    #[test]
    fn every_bit_flip_is_detected() {
        let seed = Seed::new(&[7; 16]);
        let mut sector = [3; SECTOR_BYTES];
        seal(&mut sector, 9, 5, true, seed);
        assert_eq!(classify(&sector, 5, seed), SectorState::Valid { number: 9, starts_batch: true });
        assert_eq!(classify(&sector, 6, seed), SectorState::Misdirected { index: 5 });
        assert!(matches!(classify(&sector, 5, Seed::new(&[8; 16])), SectorState::Corrupt { .. }));
        for bit in 0..SECTOR_BYTES * 8 {
            let mut flipped = sector;
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert!(matches!(classify(&flipped, 5, seed), SectorState::Corrupt { .. }), "bit {bit}");
        }
        let mut zero = [0; SECTOR_BYTES];
        assert_eq!(classify(&zero, 5, seed), SectorState::Zero);
        zero[100] = 1;
        assert!(matches!(classify(&zero, 5, seed), SectorState::Corrupt { .. }));
    }
}
