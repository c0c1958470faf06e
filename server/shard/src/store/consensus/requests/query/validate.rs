//! Confirms for a read-only transaction that its keys are unchanged. See `docs/design/transactions.md`.

use crate::store::consensus::apply::CONCURRENT_GETS_MAX;
use crate::store::consensus::transactions::TaskKind;
use crate::store::handlers::QueryHandler;
use crate::store::net::ReplyTo;
use crate::store::shard_state::Slot;
use bytes::Bytes;
use futures_util::stream::{self, StreamExt, TryStreamExt};
use ringkv_storage::tree::{Lookup, LookupKey};
use ringkv_wire::msg::client::StatusHeader;
use ringkv_wire::msg::query::Query;
use ringkv_wire::status::Status;
use ringkv_wire::transaction::validation::{CHANGED, Observation, UNCHANGED, decode_request};

/// Returns whether a key that now has this version and expiry is as it was observed, at the log time `now_ms`.
fn is_unchanged(observation: Observation, found: Option<(u64, u64)>, now_ms: u64) -> bool {
    match (observation, found) {
        (Observation::Version(expected), Some((version, expiry_ms))) => version == expected && expiry_ms > now_ms,
        (Observation::AbsentAt(_), None) => true,
        _ => false,
    }
}

impl QueryHandler<'_> {
    /// Serves a confirmed query. All its lookups see the tree as of this call.
    pub(super) fn serve_validation(&mut self, slot: Slot, read: (ReplyTo, u64), header: StatusHeader, query: Query) {
        let (reply_to, epoch) = read;
        let bytes = query.payload.len();
        let Ok(keys) = decode_request(query.payload) else {
            return self.answer_validation(reply_to, header, Err(Status::Malformed));
        };
        let state = &self.shards[slot];
        let now_ms = self.shards.read_time_ms(slot, &header);
        let lookups = Vec::from_iter(keys.iter().map(|(key, _)| LookupKey::new(query.keyspace, key)));
        if let Some(status) = lookups.iter().find_map(|&key| state.check_ownership(&self.env.map, epoch, key)) {
            return self.answer_validation(reply_to, header, Err(status));
        }
        // A locked key may have changed already, and an absent one may have come and gone.
        let mut holds = lookups.iter().zip(&keys).all(|(key, (_, observation))| {
            let may_have_existed = |index| state.replica.removals.may_be_removed_after(key.hash, index);
            !state.replica.transactions.blocks_read(key.keyspace, key.key)
                && !matches!(*observation, Observation::AbsentAt(index) if may_have_existed(index))
        });
        let mut observed = keys.iter();
        let mut uncached: Vec<&(Bytes, Observation)> = Vec::new();
        let gets = state.tree.reader().multi_get(lookups.iter().copied(), |found| match (found, observed.next()) {
            (Lookup::Found { version, expiry_ms, .. }, Some(it)) => {
                holds &= is_unchanged(it.1, Some((version, expiry_ms)), now_ms)
            }
            (Lookup::Absent, Some(it)) => holds &= is_unchanged(it.1, None, now_ms),
            (_, it) => uncached.extend(it),
        });
        if !holds || uncached.is_empty() {
            return self.answer_validation(reply_to, header, Ok(holds));
        }
        if !self.consensus.transactions.task_bytes.admits(query.keyspace, self.env.buffer_bytes() / 4) {
            return self.answer_validation(reply_to, header, Err(Status::Busy));
        }
        // Each get copies its value, and does not yield once the block is cached. A key must therefore not repeat.
        let mut gets = Vec::from_iter(uncached.into_iter().zip(gets));
        gets.sort_by_key(|((key, _), _)| key);
        gets.dedup_by_key(|(observed, _)| *observed);
        self.counters.reads_from_disk += gets.len() as u64;
        let gets = Vec::from_iter(gets.into_iter().map(|(&(_, observation), get)| (get, observation)));
        let bytes = bytes + size_of_val(&gets[..]);
        let task = async move {
            let gets = stream::iter(gets).map(async |(get, observation)| {
                Ok(is_unchanged(observation, get.read_up_to(0).await?.map(|it| (it.version, it.expiry_ms)), now_ms))
            });
            let is_unchanged = gets.buffer_unordered(CONCURRENT_GETS_MAX).try_all(std::future::ready).await;
            TaskKind::Validation { reply_to, header, is_unchanged }
        };
        self.env.spawn_scan(self.consensus.transactions.task(state, query.keyspace, bytes, task));
    }

    pub(in crate::store::consensus) fn answer_validation(
        &mut self,
        reply_to: ReplyTo,
        header: StatusHeader,
        is_unchanged: Result<bool, Status>,
    ) {
        self.counters.validations += u64::from(is_unchanged.is_ok());
        self.counters.validations_failed += u64::from(is_unchanged == Ok(false));
        match is_unchanged {
            Ok(holds) => self.replies().send_query_reply(reply_to, header, if holds { UNCHANGED } else { CHANGED }),
            Err(status) => self.replies().reject_with(reply_to, StatusHeader { status, ..header }),
        }
    }
}
