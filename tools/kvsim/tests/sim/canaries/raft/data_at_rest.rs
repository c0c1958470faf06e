//! Flaws that edit a store's files before it starts, keeping all checksums valid. They imitate bugs in persistence and
//! recovery.

use crate::canaries::table_editor;
use crate::canaries::wal_editor::{self, Batch, COMPACTED, HARD_STATE, OLDEST, SHARD_STATE};
use kvsim::world::flaw::StoreContext;
use std::collections::BTreeMap;

/// Offsets in a shard state record: the term, the voted flag, the compacted index and the compacted term.
const TERM_OFFSET: usize = 16;
const VOTED_OFFSET: usize = 30;
const COMPACTED_OFFSET: usize = 40;
const COMPACTED_TERM_OFFSET: usize = 48;

/// Imitates a store that never persists its term and vote. Only the term of the last entry survives.
pub fn erase_votes(ctx: &StoreContext) {
    wal_editor::edit(ctx, |batches| {
        let mut terms = BTreeMap::<u32, u64>::new();
        for record in batches.iter().flat_map(|batch| &batch.records) {
            let state = (record.kind == SHARD_STATE).then(|| (record.u32_at(0), record.u64_at(COMPACTED_TERM_OFFSET)));
            for (shard, term) in state.into_iter().chain(record.entry_shard_and_term()) {
                let known = terms.entry(shard).or_default();
                *known = term.max(*known);
            }
        }
        for record in batches.iter_mut().flat_map(|batch| &mut batch.records) {
            // Both records hold shard, generation, term, vote and voted flag. A shard state has 8 more bytes before the
            // term.
            let (term_at, voted_at) = match record.kind {
                HARD_STATE => (TERM_OFFSET - 8, VOTED_OFFSET - 8),
                SHARD_STATE => (TERM_OFFSET, VOTED_OFFSET),
                _ => continue,
            };
            let min = terms.get(&record.u32_at(0)).copied().unwrap_or_default();
            record.put_u64(term_at, min.min(record.u64_at(term_at)));
            record.bytes[voted_at - 6..=voted_at].fill(0);
        }
    });
}

/// Number of entries that [`truncate_tail`] removes.
const TRUNCATED_ENTRIES: usize = 3;

/// Imitates a recovery that truncates the WAL a few entries too early.
pub fn truncate_tail(ctx: &StoreContext) {
    wal_editor::edit(ctx, |batches| {
        let mut remaining = TRUNCATED_ENTRIES;
        for batch in batches.iter_mut().rev() {
            while let Some(at) =
                batch.records.iter().rposition(|record| record.kind == wal_editor::ENTRY && remaining > 0)
            {
                batch.records.remove(at);
                remaining -= 1;
            }
        }
    });
}

/// Imitates an undetected gap in the WAL. Removes an entry from the middle of the last segment, and renumbers the
/// shard's later entries.
pub fn drop_middle_entry(ctx: &StoreContext) {
    wal_editor::edit(ctx, |batches| {
        let start = batches.iter().rposition(Batch::is_segment_header).map_or(0, |at| at + 1);
        let batches = &mut batches[start..];
        let entries: Vec<_> = batches.iter().flat_map(|batch| &batch.records).filter_map(|r| r.entry()).collect();
        let Some(lost) = entries.get(entries.len() / 2) else { return };
        let mut found = false;
        for batch in batches {
            batch.records.retain_mut(|record| {
                let Some(mut entry) = record.entry().filter(|entry| entry.shard == lost.shard) else { return true };
                if !found {
                    found = entry == *lost;
                    return !found;
                }
                if entry.index > lost.index {
                    entry.index -= 1;
                    record.set_entry(&entry);
                }
                true
            });
        }
    });
}

/// Imitates a store that recycles WAL segments without recording where its logs now start.
pub fn erase_compacted_index(ctx: &StoreContext) {
    wal_editor::edit(ctx, |batches| {
        for batch in batches {
            batch.records.retain(|record| record.kind != COMPACTED && record.kind != OLDEST);
            for record in batch.records.iter_mut().filter(|record| record.kind == SHARD_STATE) {
                record.put_u64(COMPACTED_OFFSET, 0);
                record.put_u64(COMPACTED_TERM_OFFSET, 0);
            }
        }
    });
}

/// Session table layout: the offset of the first client, the size of a client's header, and the size of one outcome
/// (`storage/FORMAT.md` §5).
const CLIENTS_OFFSET: usize = 16;
const CLIENT_BYTES: usize = 36;
const OUTCOME_BYTES: usize = 25;

/// Changes every client ID in the flushed session table, so that the store no longer recognizes retries.
pub fn scramble_session_ids(ctx: &StoreContext) {
    table_editor::edit(ctx, |item| {
        let table = item.keyspace == 0 && *item.key == *b"sessions/00000000";
        let mut at = CLIENTS_OFFSET;
        while let Some(client) = item.value.get_mut(at..at + CLIENT_BYTES).filter(|_| table) {
            // Change only the last of the 16 bytes, to keep the clients sorted.
            client[15] = client[15].wrapping_add(1);
            let outcomes = u32::from_le_bytes(client[32..36].try_into().expect("four bytes"));
            at += CLIENT_BYTES + outcomes as usize * OUTCOME_BYTES;
        }
        table && at > CLIENTS_OFFSET
    });
}

/// Flips a bit in every user value in node 1's tables.
pub fn corrupt_values(ctx: &StoreContext) {
    if ctx.config.id.node.0 != 1 {
        return;
    }
    table_editor::edit(ctx, |item| {
        let last = item.value.last_mut().filter(|_| item.keyspace != 0);
        last.map(|last| *last ^= 1).is_some()
    });
}
