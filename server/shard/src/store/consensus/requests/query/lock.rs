//! Holds the requests of lock waiters in the [queues](ringkv_core::lock_queue) of the shards that the store leads.

use crate::store::consensus::requests::lookup::PendingRead;
use crate::store::handlers::QueryHandler;
use crate::store::shard_state::Slot;
use ringkv_core::share::Shares;
use ringkv_storage::tree::LookupKey;
use ringkv_wire::ids::Now;
use ringkv_wire::msg::lock::LockRequest;
use ringkv_wire::msg::query::Query;
use ringkv_wire::status::Status;

/// Maximum number of waiters in a store. Further ones are rejected as busy.
const WAITERS_MAX: usize = 32_768;

impl QueryHandler<'_> {
    /// Accepts a confirmed request, or returns the status for its rejection.
    pub(super) fn queue_waiter(&mut self, slot: Slot, read: &PendingRead, query: Query) -> Result<(), Status> {
        let state = &self.shards[slot];
        let mut request = LockRequest::decode(query.payload).map_err(|_| Status::Malformed)?;
        request.wait_ms = request.wait_ms.min(read.wait_ms_max);
        let key = LookupKey::new(query.keyspace, &request.key);
        state.check_ownership(&self.env.map, read.epoch, key).map_or(Ok(()), Err)?;
        let waiters = Shares::from_iter(self.consensus.lock_queues.values().flat_map(|it| it.waiters().iter()));
        let has_room = waiters.admits(query.keyspace, WAITERS_MAX);
        let queues = self.consensus.lock_queues.entry((state.shard, state.generation)).or_default();
        let reply_to = read.reply_to;
        let applied = state.replica.applied();
        if !queues.wait(reply_to.received_ns, (query.keyspace, &request), reply_to, applied, has_room) {
            return Err(Status::Busy);
        }
        // Waiters have their own limit, so that they cannot make the connection's other requests fail as busy.
        self.net.conns.remove_in_flight(reply_to.conn);
        Ok(())
    }

    /// Answers the waiters that may take their lock or whose wait has ended, and those of shards with another leader.
    pub(crate) fn answer_lock_waiters(&mut self, now: Now) {
        if self.consensus.lock_queues.is_empty() {
            return;
        }
        let mut all = std::mem::take(&mut self.consensus.lock_queues);
        all.retain(|&(shard, generation), queues| {
            match self.shards.leader_slot(self.env, shard, generation) {
                Ok(slot) => {
                    queues.take_replies(now.boot_ns, self.env.commit_time).into_iter().for_each(|(reply_to, reply)| {
                        self.counters.lock_waits += 1;
                        self.net.conns.add_in_flight(reply_to.conn, 1);
                        let header = self.replies().status_header(Some(slot), Status::Ok);
                        self.replies().send_query_reply(reply_to, header, &reply.encode());
                    })
                }
                Err((slot, status)) => std::mem::take(queues).into_requests().for_each(|reply_to| {
                    self.net.conns.add_in_flight(reply_to.conn, 1);
                    self.replies().reject_for(slot, reply_to, status);
                }),
            }
            queues.waiters().total() > 0
        });
        self.consensus.lock_queues = all;
    }
}
