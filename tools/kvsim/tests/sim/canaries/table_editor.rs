//! Edits the entries of stored tables in place and recomputes the block checksums.
//!
//! The parser is independent of the storage engine's, and follows `storage/FORMAT.md` §2.

use kvsim::world::flaw::StoreContext;
use ringkv_storage::disk::fault::FaultDisk;
use ringkv_storage::sst::TableId;

const FOOTER_BYTES: usize = 128;
const TRAILER_BYTES: usize = 24;

/// A mutable view of one entry in a block.
pub struct BlockEntry<'b> {
    /// The entry's keyspace.
    pub keyspace: u32,
    /// The entry's key, without the keyspace.
    pub key: &'b [u8],
    /// The entry's value, which is empty for a tombstone.
    pub value: &'b mut [u8],
    /// The varint of the entry's expiry, which is empty if the entry has none.
    pub expiry: &'b mut [u8],
    /// The byte of the key's hash by which a lookup finds the entry.
    pub tag: &'b mut u8,
}

fn read_le<const N: usize>(bytes: &[u8], at: usize) -> usize {
    bytes[at..at + N].iter().rev().fold(0, |sum, byte| sum << 8 | usize::from(*byte))
}

fn is_valid_block(block: &[u8], id: &TableId, offset: usize) -> bool {
    let end = block.len().saturating_sub(4);
    end >= 4 && id.checksum(offset as u64, &block[..end]) as usize == read_le::<4>(block, end)
}

/// Reads a varint at `*at` and advances `at` past it.
fn varint(bytes: &[u8], at: &mut usize) -> usize {
    let mut number = 0;
    let mut shift = 0;
    loop {
        let byte = usize::from(bytes[*at]);
        *at += 1;
        number |= (byte & 0x7f) << shift;
        shift += 7;
        if byte < 0x80 {
            return number;
        }
    }
}

/// Calls `edit` on every entry of a block, and returns whether any changed. Compressed blocks are skipped.
fn edit_block(block: &mut [u8], edit: &mut dyn FnMut(BlockEntry) -> bool) -> bool {
    let trailer = block.len() - TRAILER_BYTES;
    if block[trailer + 16] != 0 {
        return false;
    }
    let count = read_le::<2>(block, trailer + 12);
    let offsets = read_le::<2>(block, trailer + 14);
    let entries = offsets + 3 * count;
    let prefix = block[..offsets].to_vec();
    let mut changed = false;
    for entry in 0..count {
        let mut at = entries + read_le::<2>(block, offsets + 2 * entry);
        let head = varint(block, &mut at);
        let value = if head & 3 == 2 { 0 } else { varint(block, &mut at) };
        varint(block, &mut at);
        let expiry_start = at;
        if head & 3 == 3 {
            varint(block, &mut at);
        }
        let suffix_end = at + (head >> 2);
        let full_key = [&prefix, &block[at..suffix_end]].concat();
        let keyspace = u32::from_be_bytes(full_key[..4].try_into().expect("four bytes"));
        let (before, after) = block.split_at_mut(suffix_end);
        let (before, expiry) = before[..at].split_at_mut(expiry_start);
        let tag = &mut before[offsets + 2 * count + entry];
        changed |= edit(BlockEntry { keyspace, key: &full_key[4..], value: &mut after[..value], expiry, tag });
    }
    changed
}

/// Returns the offset and the length of each block of a table.
fn block_places(bytes: &[u8], footer: &[u8]) -> Vec<(usize, usize)> {
    let index = read_le::<8>(footer, 40);
    let blocks = read_le::<4>(footer, 56);
    let is_grouped = read_le::<2>(footer, 4) == 5;
    let entries = if is_grouped { blocks.div_ceil(32) } else { blocks };
    let mut places = Vec::new();
    for at in (index + 8 * entries..).step_by(24).take(entries) {
        let offset = read_le::<8>(bytes, at);
        if !is_grouped {
            places.push((offset, read_le::<4>(bytes, at + 8)));
            continue;
        }
        let record = index + 32 * entries + read_le::<4>(bytes, at + 16) + read_le::<2>(bytes, at + 20);
        let mut end = offset;
        for word in
            bytes.get(record..).unwrap_or_default().as_chunks::<4>().0.iter().take(32.min(blocks - places.len()))
        {
            let word = read_le::<4>(word, 0);
            let start = if word >> 31 == 1 { end.next_multiple_of(4096) } else { end };
            end = offset + word % (1 << 30);
            places.push((start, end.saturating_sub(start)));
        }
    }
    places
}

/// Calls `edit` on every uncompressed entry in the store's tables. `edit` returns whether it changed the entry.
pub fn edit(ctx: &StoreContext, edit: impl FnMut(BlockEntry) -> bool) {
    edit_dir(&ctx.host.fault_disk(), &ctx.config.dir, edit);
}

/// Like [`edit`], for the store in `dir`.
pub fn edit_dir(disk: &FaultDisk, dir: &str, mut edit: impl FnMut(BlockEntry) -> bool) {
    let dir = format!("{dir}/tables/");
    for path in disk.paths().into_iter().filter(|path| path.starts_with(&dir)) {
        let mut bytes = disk.peek(&path).unwrap_or_default();
        let Some(footer) = bytes.len().checked_sub(FOOTER_BYTES).map(|at| bytes[at..].to_vec()) else { continue };
        if !footer.starts_with(b"RKST") {
            continue; // A crash left the table without a footer.
        }
        let id = TableId(footer[8..24].try_into().expect("sixteen bytes"));
        for (offset, length) in block_places(&bytes, &footer) {
            let Some(block) = bytes.get_mut(offset..offset + length).filter(|block| is_valid_block(block, &id, offset))
            else {
                continue; // A torn block, in an orphan table that the manifest does not list.
            };
            if edit_block(block, &mut edit) {
                let crc = id.checksum(offset as u64, &block[..length - 4]);
                block[length - 4..].copy_from_slice(&crc.to_le_bytes());
                disk.poke(&path, offset as u64, block);
            }
        }
    }
}
