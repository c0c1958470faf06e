//! Fuzz target for the embedded database's journal recovery.
//!
//! The target edits a valid journal segment, recomputes its checksums, and opens the database.

use crate::edits::{Edit, encode_edit, has_edits, parse_edits};
use ringkv_db::{Builder, Db, Durability, Error};
use std::fs;
use std::path::Path;
use std::time::Duration;
use tempfile::TempDir;

/// Size of the segment header, and thus the offset of the first frame.
const HEADER_BYTES: usize = 512;
const FRAME_HEADER_BYTES: usize = 32;
const FRAME_ALIGN: usize = 8;

/// The files of a closed database, and the index of its journal segment among them.
struct Fixture {
    files: Vec<(String, Vec<u8>)>,
    journal_index: usize,
}

thread_local! {
    static FIXTURE: Fixture = build_fixture();
}

fn options() -> Builder {
    Db::builder().memtable_bytes(1 << 20).cache_bytes(1 << 20)
}

/// Creates a temporary directory, in memory if possible, because the decoders do not depend on a real disk.
fn temp_dir() -> TempDir {
    let memory = Path::new("/dev/shm");
    let created = if memory.is_dir() { tempfile::tempdir_in(memory) } else { tempfile::tempdir() };
    created.expect("cannot create a temporary directory")
}

fn build_fixture() -> Fixture {
    let dir = temp_dir();
    let long = Duration::from_secs(1 << 30);
    let db = options().open(dir.path()).expect("cannot create the database");
    let users = db.tree("users").expect("cannot create a tree");
    let rest = db.tree("rest").expect("cannot create a tree");
    (0..20u8).for_each(|n| users.put(&[b'u', n], &[n; 40]).expect("write failed"));
    users.put_with_ttl(b"soon", b"gone", long).expect("write failed");
    users.delete(&[b'u', 3]).expect("write failed");
    let mut batch = db.batch();
    (0..5u8).for_each(|n| batch.put(if n % 2 == 0 { &users } else { &rest }, &[b'b', n], &[n; 9]));
    db.write(batch, Durability::Synced).expect("write failed");
    rest.increment(b"count", 7).expect("increment failed");
    drop((users, rest, db));
    let mut files = Vec::new();
    for sub in ["", "log", "tables"] {
        let Ok(entries) = fs::read_dir(dir.path().join(sub)) else { continue };
        for path in entries.map(|entry| entry.expect("cannot list files").path()).filter(|path| path.is_file()) {
            let name = path.strip_prefix(dir.path()).expect("path is inside the directory");
            files.push((name.display().to_string(), fs::read(&path).expect("read failed")));
        }
    }
    let log = files.iter().position(|(name, bytes)| name.starts_with("log/") && bytes.len() > 1024);
    Fixture { journal_index: log.expect("the journal has records"), files }
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(bytes[at..at + 4].try_into().expect("slice has 4 bytes"))
}

/// Returns the frame offsets of a valid segment.
fn frame_offsets(segment: &[u8]) -> Vec<usize> {
    let mut at = HEADER_BYTES;
    let mut all = Vec::new();
    while at + FRAME_HEADER_BYTES <= segment.len() && u32_at(segment, at) != 0 {
        all.push(at);
        at += (FRAME_HEADER_BYTES + u32_at(segment, at + 8) as usize).next_multiple_of(FRAME_ALIGN);
    }
    all
}

/// Recomputes the checksums of the segment header, and of the frames at the offsets that they have in `original`.
fn fix_checksums(bytes: &mut [u8], original: &[u8]) {
    let crc = crc32c::crc32c(&bytes[..60]);
    bytes[60..64].copy_from_slice(&crc.to_le_bytes());
    let salt = u32_at(bytes, 16);
    for at in frame_offsets(original) {
        let start = at + FRAME_HEADER_BYTES;
        let length = u32_at(bytes, at + 8) as usize;
        if let Some(body) = bytes.get(start..start.saturating_add(length)) {
            let crc = crc32c::crc32c_append(salt, body);
            bytes[at + 4..at + 8].copy_from_slice(&crc.to_le_bytes());
        }
        let crc = crc32c::crc32c_append(salt.wrapping_add((at / FRAME_ALIGN) as u32), &bytes[at + 4..start]);
        bytes[at..at + 4].copy_from_slice(&crc.to_le_bytes());
    }
}

type Contents = Vec<(String, Vec<(Vec<u8>, Vec<u8>)>)>;

/// Reads all keys and values of all trees.
fn read_contents(db: &Db) -> Result<Contents, Error> {
    let tree = |name: String| {
        let items = db.tree(&name)?.range(..).map(|item| item.map(|(key, value)| (key.to_vec(), value.to_vec())));
        Ok((name, items.collect::<Result<_, _>>()?))
    };
    // Skip names that were not valid UTF-8: opening the lossy name would create a new tree.
    db.tree_names().into_iter().filter(|name| !name.contains(char::REPLACEMENT_CHARACTER)).map(tree).collect()
}

/// Edits the journal and opens the database. Errors are allowed, but if the contents can be read, they must be the same
/// after a reopen.
///
/// Checksums are recomputed only if every edit requests it.
pub fn embedded(input: &[u8]) -> bool {
    FIXTURE.with(|fixture| {
        let (name, journal) = &fixture.files[fixture.journal_index];
        let mut bytes = journal.clone();
        let mut fixed = true;
        let used = frame_offsets(journal).last().map_or(HEADER_BYTES, |last| last + 256).min(journal.len());
        for Edit { offset, fix_checksums: fix_edit, bytes: part, .. } in parse_edits(input) {
            fixed &= fix_edit;
            bytes[offset as usize % used..].iter_mut().zip(part).for_each(|(to, from)| *to = *from);
        }
        if fixed {
            fix_checksums(&mut bytes, journal);
        }
        let dir = temp_dir();
        for (name, bytes) in &fixture.files {
            let path = dir.path().join(name);
            fs::create_dir_all(path.parent().expect("path has a parent")).expect("cannot create a directory");
            fs::write(path, bytes).expect("write failed");
        }
        fs::write(dir.path().join(name), &bytes).expect("write failed");
        let Ok(db) = options().open(dir.path()) else { return false };
        let Ok(before) = read_contents(&db) else { return false };
        drop(db);
        let db = options().open(dir.path()).expect("reopen failed after a successful open");
        assert!(read_contents(&db).expect("read failed after reopen") == before, "contents changed after reopen");
        !before.is_empty() && has_edits(input)
    })
}

/// Returns seeds that edit the segment header, frame headers and operations. The journal starts with the operations
/// that name the trees.
pub fn seeds() -> Vec<Vec<u8>> {
    let frame = HEADER_BYTES as u32;
    vec![
        Vec::new(),
        encode_edit(0, 24, 1, &[9]),
        encode_edit(0, 16, 1, &[1, 2, 3, 4]),
        encode_edit(0, frame + 8, 1, &[200, 0, 0, 0]),
        encode_edit(0, frame + 16, 1, &[0xff; 8]),
        // Edits of the first operation: its kind, key length and value length, and the first tree's number.
        encode_edit(0, frame + 32, 1, &[2]),
        encode_edit(0, frame + 34, 1, &[0xff, 0xff]),
        encode_edit(0, frame + 40, 1, &[0xff, 0xff, 0xff, 0xff]),
        encode_edit(0, frame + 49, 1, &[0xff; 4]),
        encode_edit(0, frame + 100, 0, &[1]),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fixture_is_valid_and_checksum_fixing_is_a_no_op() {
        let fixture = build_fixture();
        let journal = &fixture.files[fixture.journal_index].1;
        let mut fixed = journal.clone();
        fix_checksums(&mut fixed, journal);
        assert!(fixed == *journal && frame_offsets(journal).len() > 20);
        // The seeds rely on the first operation being the one that names the first tree.
        assert_eq!(&journal[HEADER_BYTES + 44..HEADER_BYTES + 49], b"users");
    }
}
