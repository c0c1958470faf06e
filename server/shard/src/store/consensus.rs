//! Raft replication: connects each shard's Raft state machine to the network, the WAL and the shard's tree.
//!
//! Only this module touches a replica's Raft state. The rest of the store uses the accessors of
//! [`replica::RaftReplica`].
//!
//! - `input` steps Raft, `messages` filters the messages of peers, and `effects` carries out Raft's output.
//! - `requests` proposes client writes, makes reads linearizable, and serves lookups, scans and watches.
//! - `apply` executes committed entries, and keeps the session table and the change logs of watched keyspaces.
//! - `transactions` runs two-phase commit between shard leaders, and holds back the requests that meet its locks.
//! - `recover` builds a replica from its files, with its commit index and its first index.
//! - `retention` coordinates Raft log compaction with the WAL.
//! - `snapshot` transfers tables to a peer, and `repair` uses that transfer to replace a tree with `corruption`.
//! - `split` seals a shard, and starts its children.
//! - `balance` moves leadership between stores.
//! - `membership` changes a group's voters to match the cluster map.

pub(super) mod apply;
mod balance;
mod corruption;
mod effects;
mod input;
mod membership;
mod messages;
pub(super) mod recover;
mod repair;
pub(super) mod replica;
pub(super) mod requests;
mod retention;
pub(super) mod snapshot;
mod split;
pub(super) mod transactions;

use self::apply::Applying;
use self::requests::hold::Holds;
use self::transactions::Transactions;
use crate::store::net::ReplyTo;
use ringkv_core::admission::Reserve;
use ringkv_core::lock_queue::LockQueues;
use ringkv_core::share::Shares;
use ringkv_wire::ids::{Generation, ShardId};
use std::collections::BTreeMap;

/// The replication state that all Raft replicas of a store share.
pub(super) struct Consensus {
    /// Upper bound on the uncommitted entries of the shards that the store leads. It is recomputed above its limit.
    proposed_bytes: usize,
    /// The number of write operations that the replicas have accepted and not answered.
    pending_operations: usize,
    /// The bytes that the steps of those operations may copy.
    pending_copy_bytes: Shares,
    /// The lock writes that have passed an overload of the store.
    overload_reserve: Reserve,
    /// The lock writes that have overridden the priority of another tenant.
    priority_reserve: Reserve,
    /// The last token issued.
    last_token: u64,
    /// No held read must be refused before this time, boot ns.
    held_reads_due_ns: u64,
    /// The lock waiters of each shard that has some.
    lock_queues: BTreeMap<(ShardId, Generation), LockQueues<ReplyTo>>,
    pub(super) applying: Applying,
    pub(super) holds: Holds,
    pub(super) transactions: Transactions,
}

impl Consensus {
    pub(super) fn new() -> Consensus {
        let (pending_copy_bytes, lock_queues, holds, transactions) = Default::default();
        Consensus {
            proposed_bytes: 0,
            pending_operations: 0,
            pending_copy_bytes,
            overload_reserve: Reserve::default(),
            priority_reserve: Reserve::default(),
            last_token: 1,
            held_reads_due_ns: u64::MAX,
            lock_queues,
            applying: Applying::default(),
            holds,
            transactions,
        }
    }

    /// Returns a unique token that matches a proposal or a read with its outcome. It is never 0, which means "none".
    fn new_token(&mut self) -> u64 {
        self.last_token += 1;
        self.last_token
    }

    /// Returns the time of the next timeout of a held read, a lock queue, a hold or a transaction, boot ns.
    pub(super) fn next_deadline_ns(&self) -> u64 {
        self.lock_queues
            .values()
            .map(LockQueues::next_deadline_ns)
            .fold(self.held_reads_due_ns, u64::min)
            .min(self.holds.next_deadline_ns())
            .min(self.transactions.next_deadline_ns())
    }

    /// Returns the number of write operations that are proposed and not answered.
    pub(super) fn pending_operations(&self) -> usize {
        self.pending_operations
    }
}
