//! Fuzz targets that call the decoders of single SSTable sections directly.

use bytes::Bytes;
use ringkv_storage::sst::TableId;
use ringkv_storage::sst::block::compression::{Compression, Compressor};
use ringkv_storage::sst::block::{Block, TRAILER_BYTES};
use ringkv_storage::sst::filter::Filter;
use ringkv_storage::sst::footer::{FOOTER_BYTES, Footer};
use ringkv_storage::sst::index::{Index, IndexLayout};
use ringkv_storage::sst::properties::Properties;
use ringkv_wire::ids::KeyspaceId;
use ringkv_wire::ring::hash::key_hash;
use ringkv_wire::splitmix::mix;

const KEYSPACE: KeyspaceId = KeyspaceId(1);

/// Decodes the input as an index, a filter, properties, a footer and a block.
///
/// The first byte is the block count or filter partition count that a footer would declare. The checksums of the footer
/// and the block are recomputed.
pub fn sections(input: &[u8]) -> bool {
    let Some((claimed, section)) = input.split_first() else { return false };
    let claimed = usize::from(*claimed);
    let mut accepted = footer(section) | block(section);
    for layout in [IndexLayout::Flat, IndexLayout::Grouped] {
        if let Some(index) = Index::new(section, layout, claimed, claimed as u16).filter(|it| it.verify(1 << 20)) {
            for number in 0..index.blocks() {
                assert!(index.handle(number).is_some_and(|handle| handle.end() <= 1 << 20));
                let (keyspace, separator) = index.separator(number).expect("each block has a separator");
                let _ignored = index.head(number);
                let key = [vec![0; claimed], separator].concat();
                assert!(index.find((keyspace, &key)).is_some());
            }
            let _ignored = index.find((KEYSPACE, section));
            accepted |= claimed > 0;
        }
    }
    if let Some(filter) = Filter::new(section, claimed as u32).filter(|filter| filter.verify()) {
        for hash in 0..64u64 {
            let _either = filter.may_contain(mix(hash));
        }
        accepted |= claimed > 0;
    }
    if let Some(properties) = Properties::decode(section) {
        let mut reencoded = Vec::new();
        properties.encode(&mut reencoded);
        assert_eq!(Properties::decode(&reencoded), Some(properties));
        accepted = true;
    }
    accepted
}

/// Decodes the last bytes as a footer with a recomputed checksum. An accepted footer must survive a round trip.
fn footer(section: &[u8]) -> bool {
    let _ignored = Footer::decode(section, section.len() as u64, "fuzz");
    let Some(last) = section.len().checked_sub(FOOTER_BYTES).map(|start| &section[start..]) else { return false };
    let mut fixed = last.to_vec();
    // Use the file size that the footer declares, or decoding would stop at the size check.
    let file_bytes = last[24..32].iter().rev().fold(0, |number, byte| number << 8 | u64::from(*byte));
    let mut id = TableId([0; 16]);
    id.0.copy_from_slice(&last[8..24]);
    let offset = file_bytes.saturating_sub(FOOTER_BYTES as u64);
    let crc = id.checksum(offset, &last[..FOOTER_BYTES - 4]);
    fixed[FOOTER_BYTES - 4..].copy_from_slice(&crc.to_le_bytes());
    let Ok(footer) = Footer::decode(&fixed, file_bytes, "fuzz") else { return false };
    let reencoded = Footer::decode(&footer.encode(), file_bytes, "fuzz");
    assert_eq!(reencoded.ok(), Some(footer), "footer changed in a round trip");
    true
}

/// Decompresses a block. The first byte selects the codec, and the next 3 are the uncompressed length. The output must
/// not exceed that length, and must survive a compression round trip.
pub fn compressed(input: &[u8]) -> bool {
    let Some(([codec, a, b, c], stored)) = input.split_first_chunk() else { return false };
    let Some(codec) = Compression::from_kind(*codec % 3) else { return false };
    let raw_len = u32::from_le_bytes([*a, *b, *c, 0]) as usize;
    let Some(raw) = codec.decompress(stored, raw_len.min(codec.max_raw_bytes(stored.len()))) else { return false };
    assert!(raw.len() <= raw_len);
    let mut compressor = Compressor::new(codec);
    if let Some((codec, compressed)) = compressor.compress(&raw) {
        assert!(
            codec.decompress(compressed, raw.len()).as_ref() == Some(&raw),
            "data changed in a compression round trip"
        );
    }
    !raw.is_empty()
}

fn block(section: &[u8]) -> bool {
    let id = TableId([3; 16]);
    let mut fixed = section.to_vec();
    if let Some(at) = fixed.len().checked_sub(4).filter(|_| fixed.len() >= TRAILER_BYTES) {
        let crc = id.checksum(0, &fixed[..at]).to_le_bytes();
        fixed[at..].copy_from_slice(&crc);
    }
    let Ok(block) = Block::verify(Bytes::from(fixed), &id, 0, "fuzz") else { return false };
    let block = block.view().expect("a verified block has entries");
    for at in 0..block.count() {
        let entry = block.entry(at).expect("a verified block has all its entries");
        let (keyspace, key) = block.key(&entry).expect("a verified entry has a key");
        let _one_of_equal_keys = block.find((keyspace, &key), key_hash(keyspace, &key));
    }
    true
}
