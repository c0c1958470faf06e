//! HEADER NEEDED.

use crate::store::shard_state::INTERNAL_KEYSPACE;
use bytes::Bytes;
use ringkv_core::sessions::Sessions;
use ringkv_storage::disk::Disk;
use ringkv_storage::error::StorageError;
use ringkv_storage::tree::Tree;
use ringkv_wire::ids::{KeyspaceId, ShardId};

/// The key under which the tree's own keyspace says how many pieces the session table has; its pieces follow as
/// `sessions/` and their number.
const SESSIONS_KEY: &str = "sessions";
/// The same once more, in front of that.
const SESSIONS_COPY_KEY: &str = "again";
/// Between the two, and longer than a block, however it is stored: no bad sector takes both.
static SESSIONS_PADDING: (&[u8], [u8; 4 << 10]) = (b"between", incompressible_bytes());
/// A piece is one record: well below the longest value.
const SESSIONS_CHUNK_BYTES: usize = 4 << 20;

/// The session table as records to be sealed into the tree; twice when nobody else has it.
pub(super) fn session_records(sessions: &Sessions, is_sole_replica: bool) -> Vec<(KeyspaceId, Bytes, Bytes)> {
    let bytes = Bytes::from(sessions.encode());
    let mut records = chunk_records(SESSIONS_KEY, &bytes);
    if is_sole_replica {
        records.extend(chunk_records(SESSIONS_COPY_KEY, &bytes));
        records.push((
            INTERNAL_KEYSPACE,
            Bytes::from_static(SESSIONS_PADDING.0),
            Bytes::from_static(&SESSIONS_PADDING.1),
        ));
    }
    records
}

fn chunk_records(name: &'static str, bytes: &Bytes) -> Vec<(KeyspaceId, Bytes, Bytes)> {
    let chunks = bytes.len().div_ceil(SESSIONS_CHUNK_BYTES);
    let count = Bytes::copy_from_slice(&(chunks as u32).to_le_bytes());
    let mut records = vec![(INTERNAL_KEYSPACE, Bytes::from(name), count)];
    for chunk in 0..chunks {
        let (from, to) = (chunk * SESSIONS_CHUNK_BYTES, bytes.len().min((chunk + 1) * SESSIONS_CHUNK_BYTES));
        records.push((INTERNAL_KEYSPACE, sessions_chunk_key(name, chunk as u32), bytes.slice(from..to)));
    }
    records
}

/// The key of one piece of the session table of this name.
fn sessions_chunk_key(name: &str, chunk: u32) -> Bytes {
    Bytes::from(format!("{name}/{chunk:08}"))
}

/// Bytes that nothing makes smaller (the generator of Numerical Recipes).
const fn incompressible_bytes<const N: usize>() -> [u8; N] {
    let (mut bytes, mut state, mut at) = ([0; N], 1u32, 0);
    while at < N {
        state = state.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
        bytes[at] = (state >> 24) as u8;
        at += 1;
    }
    bytes
}

/// The session table that was sealed into the tree with its last flush; where that is damaged, its copy if there is one.
pub(super) async fn load_sessions<D: Disk>(tree: &Tree<D>, budget: usize) -> Result<Sessions, StorageError> {
    let mut corruption = None;
    for name in [SESSIONS_KEY, SESSIONS_COPY_KEY] {
        match load_sessions_at_key(tree, name, budget).await {
            Ok(Some(sessions)) => return Ok(sessions),
            Ok(None) => {}
            Err(error) if error.is_corruption() => corruption = corruption.or(Some(error)),
            Err(error) => return Err(error),
        }
    }
    corruption.map_or_else(|| Ok(Sessions::new(budget)), Err)
}

/// The session table of this name; none: the tree never had one.
async fn load_sessions_at_key<D: Disk>(
    tree: &Tree<D>,
    name: &str,
    budget: usize,
) -> Result<Option<Sessions>, StorageError> {
    let corrupt = |got: String| corruption_error(tree.shard(), "a session table", got);
    let Some(count) = tree.get(INTERNAL_KEYSPACE, name.as_bytes()).await? else { return Ok(None) };
    // An earlier one shows where a repair left out what was rotten, and a copy from before there were peers.
    let (last, written_at) = (tree.flushed().map_or(0, |at| at.index), count.version);
    if written_at != last {
        return Err(corrupt(format!("that of index {written_at}, not of {last}")));
    }
    let count = <[u8; 4]>::try_from(&count.value[..]).map_err(|e| corrupt(e.to_string()))?;
    let mut bytes = Vec::new();
    for chunk in 0..u32::from_le_bytes(count) {
        let stored =
            tree.get(INTERNAL_KEYSPACE, &sessions_chunk_key(name, chunk)).await?.filter(|it| it.version == last);
        let stored = stored.ok_or_else(|| corrupt(format!("no piece {chunk}")))?;
        bytes.extend_from_slice(&stored.value);
    }
    Sessions::decode(&bytes, budget).map(Some).map_err(|e| corrupt(e.to_string()))
}

pub(super) fn corruption_error(shard: ShardId, expected: &str, got: String) -> StorageError {
    StorageError::Corruption { path: format!("shard {shard}"), offset: 0, expected: expected.to_owned(), got }
}
