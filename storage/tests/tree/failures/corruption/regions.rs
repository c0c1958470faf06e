//! Maps the bytes of table, manifest and `CURRENT` files to the fields defined in FORMAT.md.

use crate::levels::footer_of;
use ringkv_storage::sst::footer::FOOTER_BYTES;
use ringkv_storage::sst::index::Index;
use std::ops::Range;

/// The byte ranges of a file's fields, in no particular order. A name repeats for each occurrence of its field.
#[derive(Default)]
pub struct Regions {
    pub list: Vec<(&'static str, Range<usize>)>,
    offset: usize,
}

impl Regions {
    fn seek(&mut self, at: usize) {
        self.offset = at;
    }

    /// Adds consecutive fields, given as name and length, at the current offset.
    fn fields(&mut self, fields: &[(&'static str, usize)]) {
        for (name, bytes) in fields {
            self.list.push((name, self.offset..self.offset + bytes));
            self.offset += bytes;
        }
    }
}

fn read_le(bytes: &[u8], at: usize, count: usize) -> usize {
    bytes[at..at + count].iter().rev().fold(0, |number, byte| number << 8 | usize::from(*byte))
}

/// Block trailer (FORMAT.md §2.1).
const TRAILER: [(&str, usize); 7] = [
    ("block: base version", 8),
    ("block: uncompressed length", 4),
    ("block: count", 2),
    ("block: prefix length", 2),
    ("block: compression type", 1),
    ("block: zero", 3),
    ("block: crc", 4),
];

/// Index entry (FORMAT.md §2.2).
const INDEX_ENTRY: [(&str, usize); 6] = [
    ("index: block offset", 8),
    ("index: block bytes", 4),
    ("index: keyspace", 4),
    ("index: separator start", 4),
    ("index: separator bytes", 2),
    ("index: zero", 2),
];

/// Filter partition header (FORMAT.md §2.3).
const FILTER_PARTITION: [(&str, usize); 3] = [("filter: descriptor", 20), ("filter: bytes", 4), ("filter: start", 8)];

/// Table properties (FORMAT.md §2.4).
const PROPERTIES: [(&str, usize); 11] = [
    ("properties: entries", 8),
    ("properties: tombstones", 8),
    ("properties: lowest version", 8),
    ("properties: highest version", 8),
    ("properties: key bytes", 8),
    ("properties: value bytes", 8),
    ("properties: smallest keyspace", 4),
    ("properties: largest keyspace", 4),
    ("properties: smallest key length", 2),
    ("properties: largest key length", 2),
    ("properties: zero", 4),
];

/// Table footer (FORMAT.md §2.5).
const FOOTER: [(&str, usize); 20] = [
    ("footer: magic", 4),
    ("footer: version", 2),
    ("footer: flags", 2),
    ("footer: table id", 16),
    ("footer: file bytes", 8),
    ("footer: data bytes", 8),
    ("footer: index offset", 8),
    ("footer: index bytes", 8),
    ("footer: index entries", 4),
    ("footer: index crc", 4),
    ("footer: filter offset", 8),
    ("footer: filter bytes", 8),
    ("footer: filter partitions", 4),
    ("footer: filter crc", 4),
    ("footer: properties offset", 8),
    ("footer: properties bytes", 4),
    ("footer: properties crc", 4),
    ("footer: shared prefix length", 2),
    ("footer: zero", 18),
    ("footer: crc", 4),
];

/// Returns the fields of a table without expiring entries. Bytes outside all fields are zero padding.
pub fn of_table(bytes: &[u8]) -> Regions {
    let footer = footer_of(bytes);
    let mut regions = Regions::default();
    let section = |range: &Range<u64>| range.start as usize..range.end as usize;
    let index_range = section(&footer.index.range);
    let index = Index::of(&bytes[index_range.clone()], &footer).expect("invalid index");
    for handle in (0..index.blocks()).map(|number| index.handle(number).expect("invalid block handle")) {
        block(bytes, handle.offset as usize..handle.end() as usize, &mut regions);
    }
    regions.seek(index_range.start);
    let entries = footer.index_layout().entries(index.blocks());
    regions.fields(&[("index: prefixes", 8 * entries)]);
    (0..entries).for_each(|_| regions.fields(&INDEX_ENTRY));
    regions.fields(&[("index: key area", index_range.end - regions.offset)]);
    let filter = section(&footer.filter.range);
    regions.seek(filter.start);
    (0..footer.filter_partitions).for_each(|_| regions.fields(&FILTER_PARTITION));
    regions.fields(&[("filter: fingerprints", filter.end - regions.offset)]);
    let properties = section(&footer.properties.range);
    regions.seek(properties.start);
    regions.fields(&PROPERTIES);
    regions.fields(&[("properties: keys", properties.end - regions.offset)]);
    regions.seek(bytes.len() - FOOTER_BYTES);
    regions.fields(&FOOTER);
    assert_eq!(regions.offset, bytes.len(), "the footer must end the file");
    regions
}

fn block(bytes: &[u8], range: Range<usize>, regions: &mut Regions) {
    let trailer = range.end - TRAILER.iter().map(|(_, bytes)| bytes).sum::<usize>();
    regions.seek(range.start);
    match bytes[trailer + 16] {
        0 => {
            let count = read_le(bytes, trailer + 12, 2);
            let prefix = read_le(bytes, trailer + 14, 2);
            let parts = [("block: prefix", prefix), ("block: offsets", 2 * count), ("block: tags", count)];
            regions.fields(&parts);
            regions.fields(&[("block: entries", trailer - regions.offset)]);
        }
        1 => regions.fields(&[("block: LZ4 data", trailer - range.start)]),
        2 => regions.fields(&[("block: Zstandard data", trailer - range.start)]),
        other => panic!("unknown compression type {other}"),
    }
    regions.fields(&TRAILER);
}

/// Returns the fields of `CURRENT` (FORMAT.md §3.1).
pub fn of_current() -> Regions {
    let mut regions = Regions::default();
    regions.fields(&[
        ("CURRENT: magic", 4),
        ("CURRENT: version", 2),
        ("CURRENT: zero", 2),
        ("CURRENT: number", 8),
        ("CURRENT: id", 16),
        ("CURRENT: zeros", 4060),
        ("CURRENT: crc", 4),
    ]);
    assert_eq!(regions.offset, 4096);
    regions
}

/// Header of a manifest edit (FORMAT.md §3.2).
const EDIT: [(&str, usize); 8] = [
    ("edit: magic", 4),
    ("edit: version", 2),
    ("edit: zero", 2),
    ("edit: number", 8),
    ("edit: sectors", 4),
    ("edit: record bytes", 4),
    ("edit: records", 4),
    ("edit: trailing zero", 4),
];
const TREE: [(&str, usize); 8] = [
    ("tree: shard", 4),
    ("tree: tables", 4),
    ("tree: flushed index", 8),
    ("tree: term", 8),
    ("tree: log time", 8),
    ("tree: config index", 8),
    ("tree: config bytes", 4),
    ("tree: zero", 4),
];
const TABLE: [(&str, usize); 11] = [
    ("table: id", 16),
    ("table: file number", 8),
    ("table: file bytes", 8),
    ("table: run", 8),
    ("table: level", 1),
    ("table: flags", 1),
    ("table: smallest key length", 2),
    ("table: largest key length", 2),
    ("table: zero", 2),
    ("table: smallest keyspace", 4),
    ("table: largest keyspace", 4),
];
const SECTOR: usize = 512;
const PAYLOAD: usize = 496;

/// Returns the fields of the manifest edit at offset `at`, and the offset of its end.
pub fn of_edit(bytes: &[u8], at: usize) -> (Regions, usize) {
    let sectors = read_le(bytes, at + 16, 4);
    let parts = bytes[at..at + sectors * SECTOR].chunks(SECTOR).map(|sector| &sector[..PAYLOAD]);
    let payload = parts.collect::<Vec<_>>().concat();
    let mut inside = Regions::default();
    inside.fields(&EDIT);
    for _ in 0..read_le(&payload, 24, 4) {
        let start = inside.offset;
        inside.fields(&TREE);
        inside.fields(&[("tree: config", read_le(&payload, start + 40, 4))]);
        for _ in 0..read_le(&payload, start + 4, 4) {
            let start = inside.offset;
            inside.fields(&TABLE);
            let keys = read_le(&payload, start + 42, 2) + read_le(&payload, start + 44, 2);
            inside.fields(&[("table: keys", keys)]);
        }
    }
    assert_eq!(inside.offset, 32 + read_le(&payload, 20, 4), "records must match the length in the header");
    inside.fields(&[("edit: zeros", payload.len() - inside.offset)]);
    let mut regions = Regions::default();
    for (name, range) in inside.list {
        // Convert payload offsets to file offsets, skipping the trailer of each sector.
        let in_file = |at: usize| at / PAYLOAD * SECTOR + at % PAYLOAD;
        range.for_each(|byte| regions.list.push((name, at + in_file(byte)..at + in_file(byte) + 1)));
    }
    for sector in 0..sectors {
        regions.seek(at + sector * SECTOR + PAYLOAD);
        regions.fields(&[("sector: number", 8), ("sector: index", 4), ("sector: crc", 4)]);
    }
    (regions, at + sectors * SECTOR)
}
