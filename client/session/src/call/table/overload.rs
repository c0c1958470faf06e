//! Passes the pending calls to [overload control](crate::overload).

use super::{CallState, CallTable, Payload};
use crate::call::CallId;
use crate::error::Error;
use crate::overload::QueueId;
use ringkv_wire::ids::{KeyspaceId, StoreId};
use std::collections::BTreeMap;

impl CallState {
    /// Returns the first key of a strong read or write. That of a transaction is empty.
    fn first_key(&self) -> Option<(KeyspaceId, &[u8])> {
        match &self.payload {
            Payload::Read(keyspace, keys, _) => Some((*keyspace, keys.get(0)?)),
            Payload::Write(ops) => ops.first().map(|op| (op.keyspace, &op.key[..])),
            Payload::Eventual(_) | Payload::Other => None,
        }
    }

    /// Returns whether no key has a result, is in flight, or may have been applied.
    fn is_unsent(&self) -> bool {
        self.progress.iter().all(|key| key.is_some_and(|key| !key.in_flight && !key.maybe_applied))
    }
}

impl CallTable {
    /// Adds a pending call to its queue. A new call may be refused instead. `store_of` locates a key.
    pub fn join_queue(
        &mut self,
        call: CallId,
        is_new: bool,
        store_of: impl FnOnce(KeyspaceId, &[u8]) -> Option<StoreId>,
    ) -> Result<(), Error> {
        let Some(state) = self.table.get_mut(call.0).filter(|state| state.times.queue.is_none()) else { return Ok(()) };
        let now_ns = self.now_ns.max(state.times.start_ns);
        let store = state.first_key().filter(|(_, key)| !key.is_empty()).and_then(|(id, key)| store_of(id, key));
        let Some(queue) = self.overload.queue_for(now_ns, &state.times, store) else { return Ok(()) };
        if is_new {
            self.overload.admit(now_ns, queue, &state.times)?;
        }
        self.overload.join(queue, &state.times, state.bytes);
        state.times.queue = Some(queue);
        Ok(())
    }

    /// Records that a store has served a request slowly.
    #[cold]
    pub fn on_slow_reply(&mut self, now_ns: u64) {
        self.overload.on_slow_reply(now_ns, self.table.used());
    }

    /// Refuses the unsent calls that would only time out, with an unknown outcome. Returns whether there were any.
    pub fn shed(&mut self) -> bool {
        let mut sent_bytes: BTreeMap<QueueId, usize> = BTreeMap::new();
        let mut unsent = Vec::new();
        for (id, state) in self.table.iter() {
            match state.times.queue {
                Some(queue) if state.is_unsent() => unsent.push((CallId(id), queue, state.times)),
                Some(queue) => *sent_bytes.entry(queue).or_default() += state.bytes,
                None => {}
            }
        }
        let ahead_bytes = |queue| sent_bytes.get(queue).copied().unwrap_or(0);
        let mut has_shed = false;
        for (call, queue, times) in &unsent {
            if self.overload.is_hopeless(self.now_ns, *queue, times, ahead_bytes(queue)) {
                let error = self.overload.refuse(self.now_ns, times);
                self.abort(*call, |_| error.clone());
                has_shed = true;
            }
        }
        has_shed
    }
}
