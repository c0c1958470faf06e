//! Reads corrupt trees again, because a read error may pass. Repair from a peer goes on meanwhile.

use crate::host::HostExt;
use crate::store::env::failures::READ_PATIENCE_NS;
use crate::store::env::mailbox::TaskResult;
use crate::store::handlers::BackgroundHandler;
use crate::store::handlers::event::Event;
use crate::store::shard_state::{Recheck, ReplicaKey};
use ringkv_storage::error::StorageError;
use ringkv_wire::ids::Now;

/// The shortest interval between two reads of a corrupt tree, ns. It grows to a quarter of the corruption's age.
const INTERVAL_NS: u64 = 1_000_000_000;

impl BackgroundHandler<'_> {
    /// Starts to read each corrupt tree that is due.
    pub(crate) fn recheck_tick(&mut self, now: Now) {
        for state in self.shards.trees_mut() {
            let key = state.key();
            let had_corrupt_table = state.tree.levels().corruption().is_some();
            if !had_corrupt_table && !state.replica.is_corrupt() {
                state.maintenance.recheck = None;
                continue;
            }
            let first = Recheck { since_ns: now.boot_ns, next_ns: now.boot_ns + INTERVAL_NS, had_corrupt_table };
            let recheck = state.maintenance.recheck.get_or_insert(first);
            if now.boot_ns >= recheck.next_ns && !self.snapshots.is_receiving(key) {
                recheck.next_ns = u64::MAX;
                recheck.had_corrupt_table = had_corrupt_table;
                let read = state.tree.scrubber().recheck();
                let job = async move { TaskResult::Rechecked { key, result: read.await } };
                self.env.host.spawn(self.throttle.cpu.throttled(self.env, job));
            }
        }
    }

    /// Ends the corruption of a tree that is readable again. The store reopens if that takes a recovery, because a
    /// table is closed or the replica has stopped applying.
    pub(crate) fn on_rechecked(&mut self, now: Now, key: ReplicaKey, result: Result<(), StorageError>) {
        let Some(state) = self.shards.tree_mut(key) else { return };
        let Some(recheck) = &mut state.maintenance.recheck else { return };
        recheck.next_ns = now.boot_ns + ((now.boot_ns - recheck.since_ns) / 4).clamp(INTERVAL_NS, READ_PATIENCE_NS);
        let had_corrupt_table = recheck.had_corrupt_table;
        let remaining = state.tree.levels().corruption();
        let replica = self.shards.slot_of(key).map(|slot| &mut self.shards[slot].replica);
        if result.is_err() || self.snapshots.is_receiving(key) || replica.as_ref().is_some_and(|it| it.is_busy()) {
            return;
        }
        match remaining.map_or_else(|| replica.map_or(Ok(()), |replica| replica.clear_corruption()), Err) {
            Ok(()) => {
                self.counters.corruptions_cleared += 1;
                tracing::info!("store {} can read the tables of shard {} again", self.env.config.id, key.shard);
            }
            Err(error) if had_corrupt_table || error.is_device_error() => self.events.push(Event::Failed(error)),
            // Recovery would find the same wrong bytes, which are in no table.
            Err(_) => {}
        }
    }
}
