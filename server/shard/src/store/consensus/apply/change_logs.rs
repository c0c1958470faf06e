//! Keeps a shard's change logs in step with the cluster map, and writes their records at apply.

use crate::host::StoreDisk;
use crate::store::handlers::RaftHandler;
use crate::store::shard_state::{ShardState, Slot};
use ringkv_core::change_log::{ChangeLogs, Recorder, StoredRecord};
use ringkv_storage::tree::{Tree, Write};
use ringkv_wire::entry::{Entry, EntryKind};
use ringkv_wire::ids::Now;
use ringkv_wire::msg::watch::WatchedKeyspaces;
use ringkv_wire::value::NEVER_MS;

/// Minimum interval between two proposals of new settings for one shard, ns. It gives the first time to be applied.
const PROPOSAL_INTERVAL_NS: u64 = 100_000_000;

impl RaftHandler<'_> {
    /// Proposes the map's watch settings if this store leads the shard, and the shard does not have them.
    pub(crate) fn propose_watch_settings(&mut self, now: Now, slot: Slot) {
        let state = &mut self.shards[slot];
        let replica = &mut state.replica;
        let may_propose = replica.is_leader() && !replica.is_rebuilding();
        if may_propose
            && now.boot_ns >= replica.leader_timers.next_watch_proposal_ns
            && let Some(settings) = replica.change_logs().pending_settings(&self.env.map, state.shard.pool())
        {
            replica.leader_timers.next_watch_proposal_ns = now.boot_ns + PROPOSAL_INTERVAL_NS;
            let mut body = Vec::new();
            settings.encode(&mut body);
            self.propose_internal(now, slot, EntryKind::Watch, body.into());
        }
    }

    pub(super) fn apply_watch_settings(&mut self, slot: Slot, entry: &Entry, watched: &WatchedKeyspaces) {
        let ShardState { replica, maintenance, .. } = &mut self.shards[slot];
        let logs = &mut replica.sessions.change_logs;
        // A memtable estimates its live size from its range of expiries, which fails for records of two retentions.
        maintenance.removals.wants_flush |= logs.settings().any(|setting| !watched.keyspaces.contains(&setting));
        logs.apply(watched, entry.index, entry.log_time_ms);
        self.sweep_tick(self.env.timing.iteration_start(), slot);
    }
}

/// Writes the change records of `writes`, which are all writes of `entry` in version order.
pub(in crate::store::consensus) fn record_changes<'w>(
    tree: &Tree<StoreDisk>,
    logs: &mut ChangeLogs,
    entry: &Entry,
    writes: impl Iterator<Item = Write<'w>>,
) {
    let mut recorder = Recorder::new(logs, &entry.body, entry.log_time_ms);
    let mut last_version = 0;
    for Write { key, value, version, expiry_ms } in writes {
        last_version = version;
        // The TTL of a transaction's write may end before the entry that resolves it.
        let ttl_ms = (expiry_ms != NEVER_MS).then(|| expiry_ms.saturating_sub(entry.log_time_ms));
        recorder.push(key.keyspace, key.key, value, version, ttl_ms);
    }
    write_records(tree, recorder, last_version);
}

pub(super) fn write_records(tree: &Tree<StoreDisk>, recorder: Recorder<'_>, last_version: u64) {
    for StoredRecord { keyspace, key, value, expiry_ms } in recorder.finish() {
        tree.put_with_expiry(last_version, keyspace, &key, value, expiry_ms);
    }
}
