//! Manifest recovery: replays the edits and distinguishes a torn tail from corruption (FORMAT.md §3.4).

use crate::disk::ALIGN;
use crate::error::{StorageError, check_version, corruption};
use crate::manifest::record::{self, EDIT_HEADER_BYTES, EDIT_MAGIC, EditHeader, MANIFEST_VERSION, TreeRecord};
use crate::manifest::sector::{self, SECTOR_BYTES, Sector};
use crate::manifest::set_tree;
use ringkv_wire::ids::ShardId;
use std::collections::BTreeMap;

/// The result of replaying a manifest.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Recovered {
    /// The latest state of each tree.
    pub(super) trees: BTreeMap<ShardId, TreeRecord>,
    /// Number of the last complete edit.
    pub(super) last_edit: u64,
    /// Byte range of that edit in the file.
    pub(super) last_range: std::ops::Range<usize>,
}

/// Replays the contents of a manifest file. `path` is used only in errors.
pub(super) fn recover(bytes: &[u8], seed: u32, path: &str) -> Result<Recovered, StorageError> {
    let mut recovered = Recovered::default();
    let mut at = 0;
    while let Some((end, records)) = read_edit(bytes, at, seed, recovered.last_edit + 1, path)? {
        for (shard, record) in records {
            set_tree(&mut recovered.trees, shard, record);
        }
        recovered.last_edit += 1;
        recovered.last_range = at..end;
        at = end;
    }
    check_tail(bytes, at, seed, recovered.last_edit + 1, path)?;
    if recovered.last_edit == 0 {
        return Err(corruption(path, 0, "edit 1", "no complete edit"));
    }
    Ok(recovered)
}

type Records = Vec<record::TreeChange>;

/// Reads edit `number` at offset `at`. Returns its end offset and records, or `None` if the edit is incomplete.
fn read_edit(
    bytes: &[u8],
    at: usize,
    seed: u32,
    number: u64,
    path: &str,
) -> Result<Option<(usize, Records)>, StorageError> {
    let Some(first) = sector_payload(bytes, at, seed, number) else { return Ok(None) };
    let invalid = |what: &dyn std::fmt::Display| corruption(path, at as u64, format!("edit {number}"), what);
    let header = EditHeader::decode(first).map_err(|e| invalid(&e))?;
    if header.magic == EDIT_MAGIC {
        check_version(path, header.version, MANIFEST_VERSION..=MANIFEST_VERSION)?;
    }
    let sectors = header.sectors as usize;
    let capacity = sectors * sector::PAYLOAD_BYTES;
    let fits = sectors > 0
        && sectors.is_multiple_of(ALIGN / SECTOR_BYTES)
        && EDIT_HEADER_BYTES + header.bytes as usize <= capacity;
    if header.magic != EDIT_MAGIC || header.number != number || !fits {
        return Err(invalid(&format!("{header:?}")));
    }
    let mut body = Vec::new();
    for sector in 0..sectors {
        match sector_payload(bytes, at + sector * SECTOR_BYTES, seed, number) {
            Some(part) => body.extend_from_slice(part),
            None => return Ok(None),
        }
    }
    body.drain(..EDIT_HEADER_BYTES);
    body.truncate(header.bytes as usize);
    let records = record::decode_records(body, header.records).map_err(|e| invalid(&e))?;
    Ok(Some((at + sectors * SECTOR_BYTES, records)))
}

fn sector_payload(bytes: &[u8], at: usize, seed: u32, number: u64) -> Option<&[u8]> {
    match sector::classify(seed, (at / SECTOR_BYTES) as u32, bytes.get(at..at + SECTOR_BYTES)?) {
        Sector::Valid { number: got, payload } if got == number => Some(payload),
        _ => None,
    }
}

/// Checks that a crash while writing edit `number` can explain all data from offset `at` onward.
fn check_tail(bytes: &[u8], at: usize, seed: u32, number: u64, path: &str) -> Result<(), StorageError> {
    let rest = bytes.get(at..).unwrap_or_default();
    for (sector, part) in (at / SECTOR_BYTES..).zip(rest.chunks(SECTOR_BYTES)) {
        let offset = (sector * SECTOR_BYTES) as u64;
        match sector::classify(seed, sector as u32, part) {
            Sector::Zero => {}
            Sector::Valid { number: got, .. } if got == number => {}
            Sector::Valid { number: got, .. } => {
                return Err(corruption(
                    path,
                    offset,
                    format!("edit {number}, which is synced before any later edit"),
                    format!("edit {got}"),
                ));
            }
            Sector::Corrupt { expected, got } => {
                return Err(corruption(path, offset, format!("crc {expected:#010x}"), format!("{got:#010x}")));
            }
        }
    }
    Ok(())
}
