//! The check that a sole replica makes before it proposes commands: can it read their keys?
//!
//! A committed command whose key is in a corrupt block stops applying until a peer has repaired the tree. A sole
//! replica has no such peer, so it reads the keys first, and refuses the command instead. Later writes wait behind the
//! check, because they must not overtake earlier ones.

use super::Batch;
use super::load::{CONCURRENT_GETS_MAX, Wanted, sort_and_merge, uncached, wanted_keys};
use crate::host::StoreDisk;
use crate::store::consensus::requests::write::Passed;
use crate::store::env::mailbox::TaskResult;
use crate::store::handlers::WriteHandler;
use crate::store::net::ReplyTo;
use crate::store::shard_state::{ReplicaKey, Slot};
use bytes::Bytes;
use futures_util::future::{FutureExt, LocalBoxFuture};
use futures_util::stream::{self, StreamExt};
use ringkv_core::command::reads;
use ringkv_storage::tree::{DiskGet, Tree};
use ringkv_wire::command::Command;
use ringkv_wire::entry::OpKind;
use ringkv_wire::ids::{KeyspaceId, Now};
use ringkv_wire::limits::OPERATIONS_MAX;
use ringkv_wire::msg::client::{WriteRequest, WriteResult};
use ringkv_wire::status::Status;
use std::collections::{BTreeSet, VecDeque};

/// Size of the waiting requests above which further ones are rejected as busy.
const WAITING_BYTES_MAX: usize = 8 << 20;

/// The write requests that wait for the check. While there are any, a task is reading keys.
#[derive(Default)]
pub(crate) struct Preflight {
    waiting: VecDeque<(ReplyTo, WriteRequest)>,
    bytes: usize,
}

impl Preflight {
    /// Removes the oldest waiting request.
    pub(crate) fn pop(&mut self) -> Option<(ReplyTo, WriteRequest)> {
        self.waiting.pop_front().inspect(|(_, request)| self.bytes -= request.body.len())
    }
}

/// The result of the task that has read the keys of the oldest `requests` requests.
pub(crate) struct PreflightResult {
    requests: usize,
    unreadable: BTreeSet<(KeyspaceId, Bytes)>,
}

impl WriteHandler<'_> {
    /// Returns whether a request must pass [`WriteHandler::start_preflight`] before it is proposed.
    #[inline]
    pub(in crate::store::consensus) fn needs_preflight(&self, slot: Slot, batch: &Batch<'_>) -> bool {
        let state = &self.shards[slot];
        let reads_disk = || !uncached(&state.tree, wanted_keys(batch.commands())).is_empty();
        !state.replica.proposals.preflight.waiting.is_empty()
            || (!batch.commands.is_empty() && !state.replica.has_peers() && reads_disk())
    }

    pub(in crate::store::consensus) fn start_preflight(
        &mut self,
        slot: Slot,
        reply_to: ReplyTo,
        request: WriteRequest,
    ) {
        let preflight = &mut self.shards[slot].replica.proposals.preflight;
        if preflight.bytes > WAITING_BYTES_MAX {
            let now_ns = self.env.timing.iteration_start().boot_ns;
            self.wal.write_priority.on_overload(now_ns, reply_to.tenant, Some(request.header.shard));
            return self.replies().reject_for(Some(slot), reply_to, Status::Busy);
        }
        preflight.bytes += request.body.len();
        preflight.waiting.push_back((reply_to, request));
        if preflight.waiting.len() == 1 {
            self.read_waiting_keys(slot);
        }
    }

    fn read_waiting_keys(&self, slot: Slot) {
        let state = &self.shards[slot];
        let mut wanted = Vec::new();
        let mut requests = 0;
        for (_, request) in &state.replica.proposals.preflight.waiting {
            wanted.extend(Batch::decode(&request.body).iter().flat_map(|batch| wanted_keys(batch.commands())));
            requests += 1;
            if wanted.len().max(requests) >= OPERATIONS_MAX {
                break;
            }
        }
        sort_and_merge(&mut wanted);
        let key = state.key();
        let unreadable = try_keys(uncached(&state.tree, wanted));
        self.env.spawn_read(async move {
            TaskResult::Preflight { key, result: PreflightResult { requests, unreadable: unreadable.await } }
        });
    }

    /// Proposes or refuses the requests whose keys were read.
    pub(crate) fn on_preflight(&mut self, now: Now, key: ReplicaKey, result: &PreflightResult) {
        let Some(slot) = self.shards.slot_of(key) else { return };
        if !result.unreadable.is_empty() {
            self.counters.unreadable += result.unreadable.len() as u64;
            self.raft().check_corruption(slot);
        }
        for _ in 0..result.requests {
            let Some((reply_to, request)) = self.shards[slot].replica.proposals.preflight.pop() else { break };
            match refusal(&request, &result.unreadable) {
                Some(results) => self.replies().send_write_reply(Some(slot), reply_to, &results),
                None => self.handle_write(now, reply_to, request, Passed::Preflight),
            }
        }
        self.propose_open_entries(now);
        if !self.shards[slot].replica.proposals.preflight.waiting.is_empty() {
            self.read_waiting_keys(slot);
        }
    }
}

/// Reads the `wanted` keys, and returns those that fail.
async fn try_keys(wanted: Vec<(Wanted, DiskGet<StoreDisk>)>) -> BTreeSet<(KeyspaceId, Bytes)> {
    let gets = stream::iter(wanted).map(async |(key, get)| {
        get.expect_reuse();
        get.read_up_to(key.bytes).await.is_err().then(|| key.name())
    });
    gets.buffer_unordered(CONCURRENT_GETS_MAX).filter_map(std::future::ready).collect().await
}

/// Returns a task that finds the unreadable keys of `commands`, or `None` if all their keys are in memory.
pub(in crate::store::consensus) fn unreadable_keys<'c>(
    tree: &Tree<StoreDisk>,
    commands: impl Iterator<Item = (KeyspaceId, &'c Command)>,
) -> Option<LocalBoxFuture<'static, BTreeSet<(KeyspaceId, Bytes)>>> {
    let wanted = uncached(tree, wanted_keys(commands));
    (!wanted.is_empty()).then(|| try_keys(wanted).boxed_local())
}

/// Returns the results that refuse a request, if one of its commands needs an `unreadable` key. The client gives up
/// those commands, and sends the other operations again.
fn refusal(request: &WriteRequest, unreadable: &BTreeSet<(KeyspaceId, Bytes)>) -> Option<Vec<WriteResult>> {
    unreadable.first()?;
    let batch = Batch::decode(&request.body).ok()?;
    let mut commands = batch.commands.iter();
    let results = batch.operations.ops.iter().map(|op| {
        let command = if op.kind == OpKind::Command { commands.next() } else { None };
        let fails =
            command.into_iter().flat_map(reads).any(|(key, _)| unreadable.contains(&(op.keyspace, key.clone())));
        WriteResult::new(if fails { Status::Unreadable } else { Status::Busy }, 0)
    });
    Some(results.collect::<Vec<_>>()).filter(|results| results.iter().any(|it| it.status == Status::Unreadable))
}
