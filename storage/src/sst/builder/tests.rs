use super::*;
use crate::cache::BlockCache;
use crate::disk::fault::{FaultDisk, block_on};
use crate::sst::block::Block;
use crate::sst::index::Index;
use crate::sst::iter::tests as scan;
use crate::sst::reader::find_in;
use bytes::Bytes;

const ID: TableId = TableId([3; 16]);

fn table(entries: &[(&[u8], Option<&[u8]>)], target: usize) -> (Vec<u8>, Footer) {
    let mut builder = TableBuilder::new(ID, target, Compression::None);
    for (key, value) in entries {
        builder.add((KeyspaceId(1), key), &Record::new(5, *value));
    }
    let footer = builder.finish();
    let mut bytes = vec![0; builder.pending_bytes()];
    assert_eq!(builder.take(&mut bytes), bytes.len());
    assert_eq!(builder.pending_bytes(), 0);
    (bytes, footer)
}

#[test]
fn footer_offsets_match_sections() {
    let keys: Vec<[u8; 4]> = (0..500u32).map(u32::to_be_bytes).collect();
    let value = [9; 50];
    let entries: Vec<_> = keys.iter().map(|key| (key.as_slice(), Some(value.as_slice()))).collect();
    let (bytes, footer) = table(&entries, 4096);
    assert_eq!(bytes.len() as u64, footer.file_bytes);
    let read = Footer::decode(&bytes[bytes.len() - FOOTER_BYTES..], footer.file_bytes, "t").unwrap();
    assert_eq!(read, footer);
    let part = |range: &std::ops::Range<u64>| &bytes[range.start as usize..range.end as usize];
    let index = Index::of(part(&footer.index.range), &footer).unwrap();
    assert!(index.verify(footer.blocks_bytes));
    let mut seen = 0;
    for number in 0..index.blocks() {
        let handle = index.handle(number).unwrap();
        assert_eq!(handle.offset % 4096, 0, "blocks of small entries must be page-aligned");
        let block = Bytes::copy_from_slice(part(&(handle.offset..handle.end())));
        seen += Block::verify(block, &ID, handle.offset, "t").unwrap().count();
    }
    assert_eq!(seen, 500);
    let properties = Properties::decode(part(&footer.properties.range)).unwrap();
    assert_eq!((properties.entries, properties.value_bytes, properties.version_max), (500, 25_000, 5));
    assert_eq!(properties.smallest(), (KeyspaceId(1), keys[0].as_slice()));
    assert_eq!(properties.largest(), (KeyspaceId(1), keys[499].as_slice()));
}

#[test]
fn large_entry_gets_its_own_block() {
    let big = vec![1; 100_000];
    let (bytes, footer) = table(&[(b"a", Some(b"x")), (b"b", Some(&big)), (b"c", Some(b"")), (b"d", None)], 4096);
    let index = Index::of(&bytes[footer.index.range.start as usize..], &footer).unwrap();
    let counts: Vec<_> = (0..3)
        .map(|number| {
            let handle = index.handle(number).unwrap();
            let part = Bytes::copy_from_slice(&bytes[handle.offset as usize..handle.end() as usize]);
            Block::verify(part, &ID, handle.offset, "t").unwrap().count()
        })
        .collect();
    assert_eq!((footer.blocks, counts), (3, vec![1, 1, 2]));
}

#[test]
fn single_block_table_has_no_filter() {
    let (_, footer) = table(&[(b"a", None)], 4096);
    assert_eq!((footer.blocks, footer.filter_partitions), (1, 0));
    assert!(footer.filter.range.is_empty());
}

#[test]
fn all_keys_are_found_when_filter_build_fails() {
    let key = |n: u32| (KeyspaceId(1), n.to_be_bytes().to_vec());
    let entries = (0..300).map(|n| (key(n), (1, Some(vec![n as u8; 50])))).collect();
    let builder =
        TableBuilder { filter: FilterBuilder::failing(), ..TableBuilder::new(scan::ID, 512, Compression::None) };
    let table = scan::table_from_builder(&FaultDisk::new(1), &entries, builder);
    let cache = BlockCache::new(1 << 20);
    assert!(table.lacks_filter() && table.filter().is_none());
    for (keyspace, key) in entries.keys() {
        let hash = key_hash(*keyspace, key);
        let key = (*keyspace, key.as_slice());
        let number = table.locate(key, table.table_ref().id.filter_hash(hash)).expect("a candidate block");
        let block =
            block_on(table.read_block(table.block_handle(number).expect("block exists"), &cache)).expect("valid block");
        assert!(find_in(block.view().expect("valid block"), key, hash).value().is_some(), "{key:?}");
    }
}

#[test]
fn incremental_output_equals_one_shot_output() {
    let big = vec![7; 300_000];
    let entries: Vec<(Vec<u8>, Vec<u8>)> =
        (0..2000u32).map(|n| (n.to_be_bytes().to_vec(), big[..(n as usize * 37) % 900].to_vec())).collect();
    let slices: Vec<_> = entries.iter().map(|(key, value)| (key.as_slice(), Some(value.as_slice()))).collect();
    let (whole, _) = table(&slices, 4096);
    let mut builder = TableBuilder::new(ID, 4096, Compression::None);
    let mut chunks = Vec::new();
    let mut page = [0; 8192];
    for (key, value) in slices {
        builder.add((KeyspaceId(1), key), &Record::new(5, value));
        while builder.pending_bytes() >= page.len() {
            let taken = builder.take(&mut page);
            chunks.extend_from_slice(&page[..taken]);
        }
    }
    builder.finish();
    while builder.pending_bytes() > 0 {
        let taken = builder.take(&mut page);
        chunks.extend_from_slice(&page[..taken]);
    }
    assert_eq!(chunks, whole);
}

#[test]
fn large_block_does_not_move_while_it_is_taken() {
    let mut builder = TableBuilder::new(ID, 4096, Compression::None);
    builder.add((KeyspaceId(1), b"a"), &Record::new(5, Some(&[7; 8 * ALIGN])));
    for _ in 0..8 {
        assert_eq!(builder.drained_bytes, 0);
        assert_eq!(builder.take(&mut [0; ALIGN]), ALIGN);
    }
    assert!(builder.out.len() < ALIGN, "the taken bytes must be released");
}

#[test]
fn footer_detects_bit_flips_and_unsupported_version() {
    use crate::error::StorageError;
    let (bytes, footer) = table(&[(b"a", None)], 4096);
    let last = &bytes[bytes.len() - FOOTER_BYTES..];
    for bit in 0..FOOTER_BYTES * 8 {
        let mut corrupt = last.to_vec();
        corrupt[bit / 8] ^= 1 << (bit % 8);
        let got = Footer::decode(&corrupt, footer.file_bytes, "t");
        assert!(matches!(got, Err(StorageError::Corruption { .. })), "bit {bit}: {got:?}");
    }
    let of_version = |version| Footer::decode(&Footer { version, ..footer.clone() }.encode(), footer.file_bytes, "t");
    assert!(matches!(of_version(1), Err(StorageError::ObsoleteVersion { got: 1, known: 2, .. })));
    assert!(matches!(of_version(6), Err(StorageError::UnsupportedVersion { got: 6, known: 5, .. })));
}
