//! Stores a shard's session table, together with the state of its transactions, in the internal keyspace of its tree.
//!
//! Every flush writes the whole session table at the flush's index. Replay therefore starts from a matching table, and
//! a snapshot includes it. A sole replica writes a second copy, because no peer could repair the first.

use crate::data_dir::session_keys::{FlushRecords, SESSIONS_COPY_KEY, SESSIONS_KEY, sessions_chunk_key};
use crate::store::consensus::replica::RaftReplica;
use crate::store::shard_state::INTERNAL_KEYSPACE;
use bytes::Bytes;
use ringkv_core::sessions::{Sessions, StoredState};
use ringkv_core::transaction::TransactionState;
use ringkv_storage::disk::Disk;
use ringkv_storage::error::StorageError;
use ringkv_storage::tree::Tree;
use ringkv_wire::ids::{KeyspaceId, ShardId};
use ringkv_wire::version;

/// A record that sorts between the two copies and is longer than a block even when compressed. One bad sector therefore
/// cannot corrupt both copies.
static SESSIONS_PADDING: [u8; 4 << 10] = incompressible_bytes();
const SESSIONS_PADDING_KEY: &[u8] = b"between";
/// Size of one chunk. Each chunk is one record, well below the maximum value size.
const SESSIONS_CHUNK_BYTES: usize = 4 << 20;

/// Encodes the session table and `transactions` as records for a flush, twice for a sole replica.
pub(in crate::store::consensus) fn session_records(
    sessions: &Sessions,
    transactions: &TransactionState,
    is_sole_replica: bool,
) -> Vec<(KeyspaceId, Bytes, Bytes)> {
    let bytes = Bytes::from(sessions.encode_with(transactions));
    let mut records = chunk_records(SESSIONS_KEY, &bytes, sessions.encoded_bytes_max());
    if is_sole_replica {
        records.extend(chunk_records(SESSIONS_COPY_KEY, &bytes, sessions.encoded_bytes_max()));
        records.push((
            INTERNAL_KEYSPACE,
            Bytes::from_static(SESSIONS_PADDING_KEY),
            Bytes::from_static(&SESSIONS_PADDING),
        ));
    }
    records
}

impl RaftReplica {
    /// Returns the number of records in which a flush stores the session table.
    pub(crate) fn session_record_count(&self) -> u64 {
        let of_one_copy = 1 + self.sessions.bytes().div_ceil(SESSIONS_CHUNK_BYTES).max(1) as u64;
        if self.has_peers() { of_one_copy } else { 2 * of_one_copy + 1 }
    }
}

/// Also deletes the further chunks of an earlier table of `bytes_max`, which may hold the values of prepared parts.
fn chunk_records(name: &'static str, bytes: &Bytes, bytes_max: usize) -> Vec<(KeyspaceId, Bytes, Bytes)> {
    let chunks = bytes.len().div_ceil(SESSIONS_CHUNK_BYTES);
    let count = Bytes::copy_from_slice(&(chunks as u32).to_le_bytes());
    let mut records = vec![(INTERNAL_KEYSPACE, Bytes::from(name), count)];
    for chunk in 0..bytes_max.div_ceil(SESSIONS_CHUNK_BYTES) {
        let [from, to] = [chunk, chunk + 1].map(|chunk| bytes.len().min(chunk * SESSIONS_CHUNK_BYTES));
        records.push((INTERNAL_KEYSPACE, sessions_chunk_key(name, chunk as u32), bytes.slice(from..to)));
    }
    records
}

/// Returns pseudorandom bytes, from the linear congruential generator in Numerical Recipes.
const fn incompressible_bytes<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    let mut state = 1u32;
    let mut at = 0;
    while at < N {
        state = state.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
        bytes[at] = (state >> 24) as u8;
        at += 1;
    }
    bytes
}

/// Loads the session table of the tree's last flush, or its second copy if the first is corrupt. A tree without one
/// yields an empty table.
pub(in crate::store::consensus) async fn load_stored_state<D: Disk>(
    tree: &Tree<D>,
    budget: usize,
) -> Result<StoredState, StorageError> {
    let mut corruption = None;
    for name in [SESSIONS_KEY, SESSIONS_COPY_KEY] {
        match load_copy(tree, name, budget).await {
            Ok(Some(stored)) => return Ok(stored),
            Ok(None) => {}
            Err(error) if error.is_corruption() => corruption = corruption.or(Some(error)),
            Err(error) => return Err(error),
        }
    }
    corruption.map_or_else(|| Ok(StoredState::new(budget)), Err)
}

/// Returns the records of `last_flush` with a gap in each change log, for a replica whose keys a repair changes. Every
/// watch and the next backup then learn that the logs lack writes.
///
/// Returns `None` without a change log, and for a session table that does not decode, which the node reports.
pub fn interrupt_change_logs(last_flush: &FlushRecords) -> Option<FlushRecords> {
    let decode = |name| StoredState::decode(&last_flush.copy(name)?, usize::MAX).ok();
    let mut stored = decode(SESSIONS_KEY).or_else(|| decode(SESSIONS_COPY_KEY))?;
    if stored.sessions.change_logs.is_empty() {
        return None;
    }
    stored.sessions.change_logs.skip_to(0);
    let records = session_records(&stored.sessions, &stored.transactions, true).into_iter();
    Some(FlushRecords(records.map(|(_, key, value)| (key, (!value.is_empty()).then_some(value))).collect()))
}

/// Loads the copy `name`. Returns `None` if the tree has no such copy.
async fn load_copy<D: Disk>(tree: &Tree<D>, name: &str, budget: usize) -> Result<Option<StoredState>, StorageError> {
    let corrupt = |got: String| corruption_error(tree.levels().shard(), "a session table", got);
    let Some(count) = tree.get(INTERNAL_KEYSPACE, name.as_bytes()).await? else { return Ok(None) };
    // Reject a stale table. One becomes visible if an offline repair dropped the newer one, or if the second copy dates
    // from before the replica had peers.
    let last = tree.levels().flushed_index();
    let written_at = version::index_of(count.version);
    if written_at != last {
        return Err(corrupt(format!("a table from index {written_at} instead of {last}")));
    }
    let count = <[u8; 4]>::try_from(&count.value[..]).map_err(|e| corrupt(e.to_string()))?;
    let mut bytes = Vec::new();
    for chunk in 0..u32::from_le_bytes(count) {
        let stored = tree
            .get(INTERNAL_KEYSPACE, &sessions_chunk_key(name, chunk))
            .await?
            .filter(|it| version::index_of(it.version) == last);
        let stored = stored.ok_or_else(|| corrupt(format!("no chunk {chunk}")))?;
        bytes.extend_from_slice(&stored.value);
    }
    StoredState::decode(&bytes, budget).map(Some).map_err(|e| corrupt(e.to_string()))
}

pub(in crate::store::consensus) fn corruption_error(shard: ShardId, expected: &str, got: String) -> StorageError {
    StorageError::Corruption { path: format!("shard {shard}"), offset: 0, expected: expected.to_owned(), got }
}
