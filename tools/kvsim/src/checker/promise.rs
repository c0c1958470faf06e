//! The promise of availability: 5 s after the last change of the faults, each call on a shard with a sound majority
//! succeeds.
//!
//! Every client passes its calls through [`Checker::promise_call`], so the promise covers every kind of call of every
//! workload. A promised call gets at least the promised timeout. It has succeeded if the cluster has answered it, and
//! an abort is an answer too.

use super::Checker;
use crate::world::net::Machine;
use ringkv_session::{Call, Cause, Command, Completion, Error, EventualCall, EventualOp};
use ringkv_wire::eventual::history::PastOwners;
use ringkv_wire::eventual::request::Update;
use ringkv_wire::ids::{KeyspaceId, MemberId, NodeId, ShardId};
use ringkv_wire::limits::VALUE_BYTES_MAX;
use ringkv_wire::msg::query::QueryKind;
use ringkv_wire::ring::topology::{ClusterMap, ReplicaInfo, ReplicaRole, ShardInfo};
use ringkv_wire::status::Status;
use std::cell::RefMut;
use std::collections::BTreeSet;

const MS: u64 = 1_000_000;
/// The time that a cluster has to work around a fault.
pub const BOUND_MS: u64 = 5_000;
/// The timeout of a promised call. A leader that is only a little slow may serve it.
const CALL_MS: u64 = 3_000;
/// The time after which the leaders must also have left the nodes that are only a little slow.
const REST_MS: u64 = 20_000;
/// The timeout of a promised call from then on, if the faulty nodes do not answer at all.
const CALL_AT_REST_MS: u64 = 500;
/// On slow links, a call may wait for this many bytes of other calls. More than that is overload.
pub const TRANSFER_BYTES: usize = 4 * VALUE_BYTES_MAX;
/// Only the workloads of slow links have values of this size.
const LARGE_BYTES: usize = 1 << 20;
/// The start of the keys that no transaction or lock uses. A call on such a key needs only its own shard.
pub const PRIVATE_PREFIX: &str = "promise";

/// What the cluster owes its clients at present.
#[derive(Default)]
pub struct Promise {
    /// The nodes without a fault. Nothing is promised while there is none.
    sound: BTreeSet<NodeId>,
    /// The last change of those nodes or of the allowance.
    since_ns: u64,
    /// The time that slow nodes or links add to each bound and timeout.
    allowance_ms: u64,
    /// The time that a call may also wait for the turn of another client.
    pub turn_ms: u64,
    /// Whether no faulty node answers. A node that answers and then fails may cost a call a whole attempt timeout.
    pub is_minority_silent: bool,
    /// The lasting faults and the latest status, for the message of a violation.
    pub situation: String,
    /// The bytes that the leaders had to send for the large values of the ended calls. Retries do not count.
    demanded_bytes: usize,
}

/// A call that must succeed, unless the faults change before it ends.
pub struct PromisedCall {
    description: String,
    shards: Vec<ShardId>,
    since_ns: u64,
    demanded_bytes: usize,
}

impl Promise {
    /// Counts a put or a reply of `bytes`, which a leader must send `copies` times.
    pub fn count_demand(&mut self, bytes: usize, copies: usize) {
        self.demanded_bytes += if bytes >= LARGE_BYTES { copies * bytes } else { 0 };
    }

    /// Sets the nodes that have no fault. A change starts the bound anew.
    pub fn set_terms(&mut self, now_ns: u64, sound: BTreeSet<NodeId>, allowance_ms: u64) {
        if sound != self.sound || allowance_ms != self.allowance_ms {
            self.sound = sound;
            self.allowance_ms = allowance_ms;
            self.since_ns = now_ns;
        }
    }

    /// Returns the time of the last change of the faults.
    pub fn since_ns(&self) -> u64 {
        self.since_ns
    }

    /// Returns the time that the cluster has to work around a fault.
    pub fn bound_ms(&self) -> u64 {
        BOUND_MS + self.allowance_ms
    }

    /// Returns the time from which the leaders must stay where they are.
    pub fn rest_ns(&self) -> u64 {
        self.since_ns + (REST_MS + self.allowance_ms) * MS
    }

    /// Returns whether calls that start at `now_ns` are promised.
    pub fn is_due(&self, now_ns: u64) -> bool {
        !self.sound.is_empty() && now_ns >= self.since_ns + self.bound_ms() * MS
    }

    /// Returns whether `node` has no fault.
    pub fn is_sound(&self, node: NodeId) -> bool {
        self.sound.contains(&node)
    }

    /// Returns whether a majority of the replicas of `shard` is sound, both before and after its move.
    pub fn has_majority(&self, map: &ClusterMap, shard: &ShardInfo) -> bool {
        self.has_quorum(map, shard, 0)
    }

    /// Like [`Promise::has_majority`], where the majority must also have `quorum` replicas.
    fn has_quorum(&self, map: &ClusterMap, shard: &ShardInfo, quorum: usize) -> bool {
        let suffices = |replicas: Vec<&ReplicaInfo>| {
            let sound = replicas.iter().filter(|it| self.is_sound(it.store.node) && !map.is_lost(it)).count();
            2 * sound > replicas.len() && sound >= quorum
        };
        suffices(shard.previous().collect()) && suffices(shard.wanted().collect())
    }

    /// Returns the shards that `command` needs, or `None` if the promise does not cover it.
    fn needed_shards(&self, map: &ClusterMap, command: &Command) -> Option<Vec<ShardId>> {
        let pool_of = |keyspace: KeyspaceId| Some(map.keyspace_by_id(keyspace)?.pool);
        // A transaction that is prepared in a shard without a majority may keep keys of any other shard locked.
        let pool = match command {
            Command::Get { keyspace, key } | Command::Put { keyspace, key, .. }
                if key.starts_with(PRIVATE_PREFIX.as_bytes()) =>
            {
                return Some(vec![map.shard_of(*keyspace, key)?.id]);
            }
            Command::Get { keyspace, .. } | Command::GetMany { keyspace, .. } => pool_of(*keyspace)?,
            Command::Put { keyspace, .. } | Command::PutMany { keyspace, .. } => pool_of(*keyspace)?,
            Command::Delete { keyspace, .. } | Command::Atomic { keyspace, .. } => pool_of(*keyspace)?,
            Command::Transaction(transaction) => pool_of(transaction.keys().next()?.0)?,
            Command::Query(query) => query.shard.pool(),
            Command::Eventual(call) => return Some(vec![self.eventual_shard(map, call)?]),
            Command::Map => return Some(Vec::new()),
            // The pin may be left on any one of the stores.
            Command::StoreQuery(page) if page.query.kind == QueryKind::Scan => {
                return page.stores.iter().all(|store| self.is_sound(store.node)).then(Vec::new);
            }
            // These name a store or a map that only a faulty node may have.
            Command::StoreQuery(_) | Command::Status { .. } | Command::RefreshMap { .. } => return None,
            Command::Sleep | Command::Stats => return None,
        };
        Some(map.shards.iter().map(|shard| shard.id).filter(|shard| shard.pool() == pool).collect())
    }

    /// Returns the shard of an eventual call, if its sound owners suffice for the call's options.
    fn eventual_shard(&self, map: &ClusterMap, call: &EventualCall) -> Option<ShardId> {
        let setting = map.keyspace_by_id(call.keyspace)?.eventual?;
        let (shard, default_quorum) = match &call.op {
            EventualOp::Get | EventualOp::LastWrite => (map.shard_of(call.keyspace, &call.key)?, setting.read_quorum),
            EventualOp::Update(_) => (map.shard_of(call.keyspace, &call.key)?, setting.write_quorum),
            // A scan reads its owners one after the other.
            EventualOp::Scan(read) if read.only.is_none() => (map.shard(read.shard)?, setting.read_quorum),
            EventualOp::Scan(_) | EventualOp::Inspect(_) => return None,
        };
        // An owner that has failed and left still counts, so that the quorums overlap with earlier ones.
        let majority = map.eventual_pool(shard.id)?.majority();
        let wanted = call.quorum.or(default_quorum);
        let mut quorum = wanted.unwrap_or(majority);
        if call.is_strict || call.update().is_none() {
            let replicas = map.pool(shard.id.pool())?.replicas;
            // The larger of R and W makes up for the owners beyond N.
            let surplus = (shard.counted_owners().count() as u8).saturating_sub(replicas);
            quorum += if wanted.is_some_and(|wanted| 2 * wanted >= replicas) { surplus } else { 0 };
            if map.past_owners(shard.id).iter().any(|past| self.needs_past_owner(shard, past, wanted, replicas)) {
                return None;
            }
        }
        // A newcomer coordinates only after its move, and a leaver only before. Moves have a bound of their own.
        let is_moving = |node| shard.replicas.iter().any(|it| it.store.node == node && it.role != ReplicaRole::Staying);
        let has_coordinator = call.via.is_none_or(|node| self.is_sound(node) && !is_moving(node));
        (has_coordinator && self.has_quorum(map, shard, quorum.into())).then_some(shard.id)
    }

    /// Returns whether a quorum of `past` may consist of faulty and former owners alone, and be one with which a quorum
    /// of `wanted` must overlap at this count of `replicas`.
    fn needs_past_owner(&self, shard: &ShardInfo, past: &PastOwners, wanted: Option<u8>, replicas: u8) -> bool {
        let is_faulty = |member: &MemberId| !self.is_sound(member.store.node);
        let absent = past.members.iter().filter(|it| is_faulty(it) || shard.has_removed(**it)).count() as u8;
        let may_be_quorum = match wanted {
            Some(wanted) => absent + wanted > past.size.min(replicas),
            None => 2 * absent > past.size || absent + replicas / 2 + 1 > past.size.max(replicas),
        };
        may_be_quorum && past.members.iter().any(is_faulty)
    }

    /// Returns whether each of `shards` that still exists has a sound majority.
    fn covers(&self, map: &ClusterMap, shards: &[ShardId]) -> bool {
        shards.iter().filter_map(|&id| map.shard(id)).all(|shard| self.has_majority(map, shard))
    }
}

impl Checker {
    /// Returns the promise. Drop the reference before the simulation goes on.
    pub fn promise(&self) -> RefMut<'_, Promise> {
        self.promise.borrow_mut()
    }

    /// Gives `call` at least the promised timeout if it must succeed, and returns what [`Checker::judge_call`] needs.
    pub fn promise_call(&self, call: &mut Call) -> Option<PromisedCall> {
        let promise = self.promise();
        let now_ns = self.exec.now_ns();
        if !promise.is_due(now_ns) {
            return None;
        }
        let map = self.newest_map();
        let shards = promise.needed_shards(&map, &call.command).filter(|shards| promise.covers(&map, shards))?;
        if self.needs_faulty_owner(&promise, &map, &call.command) {
            return None;
        }
        let must_be_prompt = promise.is_minority_silent && now_ns >= promise.rest_ns();
        let call_ms = if must_be_prompt { CALL_AT_REST_MS } else { CALL_MS + promise.turn_ms };
        // A store holds a long poll on purpose, and a new leader starts that wait anew.
        let wait_ms = if let Command::Query(query) = &call.command { query.kind.wait_ms() } else { 0 };
        let timeout_ms = call.timeout_ms?.max(call_ms + promise.allowance_ms + 2 * wait_ms);
        call.timeout_ms = Some(timeout_ms);
        let elapsed_ms = (now_ns - promise.since_ns) / MS;
        let kind = kind_of(&call.command) + &call.level.map_or(String::new(), |level| format!(" ({level:?})"));
        let description =
            format!("{kind} with a timeout of {timeout_ms} ms, {elapsed_ms} ms after the last fault began");
        Some(PromisedCall { description, shards, since_ns: promise.since_ns, demanded_bytes: promise.demanded_bytes })
    }

    /// Returns whether `command` has a context whose writes no sound owner has.
    fn needs_faulty_owner(&self, promise: &Promise, map: &ClusterMap, command: &Command) -> bool {
        let Command::Eventual(call) = command else { return false };
        let Some(context) = call.update().and_then(Update::context) else { return false };
        let owners = map.shard_of(call.keyspace, &call.key).into_iter().flat_map(ShardInfo::previous);
        let mut sound = owners.filter(|owner| promise.is_sound(owner.store.node));
        !sound.any(|owner| self.has_writes(owner.store, call.keyspace, &call.key, context.clock()))
    }

    /// Reports a promised call that the cluster has not answered.
    pub fn judge_call(&self, call: PromisedCall, client: Machine, completion: &Completion) {
        let promise = self.promise();
        if promise.since_ns != call.since_ns || !promise.covers(&self.newest_map(), &call.shards) {
            return;
        }
        let is_overloaded = promise.demanded_bytes - call.demanded_bytes > TRANSFER_BYTES;
        drop(promise);
        match find_failure(completion, self.has_wrong_clocks()) {
            Some(_) if is_overloaded => self.count("calls_failed_in_overload"),
            Some(failure) => {
                self.report_broken_promise(&format!("{} fails on {client:?}: {failure}", call.description))
            }
            None => self.count("promised_calls"),
        }
    }

    /// Reports `problem` with the lasting faults and the latest status.
    pub fn report_broken_promise(&self, problem: &str) {
        let message = format!("Promise: {problem}; {}", self.promise().situation);
        self.report_violation(message);
    }
}

fn kind_of(command: &Command) -> String {
    match command {
        Command::Get { .. } | Command::GetMany { .. } => "a get".to_owned(),
        Command::Put { .. } | Command::PutMany { .. } | Command::Delete { .. } => "a write".to_owned(),
        Command::Atomic { .. } => "a command".to_owned(),
        Command::Transaction(_) => "a transaction".to_owned(),
        Command::Query(query) => format!("a query of the kind {:?}", query.kind),
        Command::Eventual(call) if call.update().is_some() => "an eventual write".to_owned(),
        Command::StoreQuery(_) => "a page of a snapshot".to_owned(),
        Command::Eventual(call) if matches!(call.op, EventualOp::Scan(_)) => "a page of an eventual scan".to_owned(),
        Command::Eventual(_) => "an eventual read".to_owned(),
        _ => "a request for the map".to_owned(),
    }
}

/// Describes the first part of a call that the cluster has not answered.
fn find_failure(completion: &Completion, has_wrong_clocks: bool) -> Option<String> {
    let errors: Vec<&Error> = match completion {
        Completion::Eventual(Ok(reply)) if reply.dot.is_some() && reply.copies < reply.quorum => {
            return Some(format!("{} reports {} of {} copies", reply.store, reply.copies, reply.quorum));
        }
        Completion::GetMany(results) => results.iter().filter_map(Result::err).collect(),
        Completion::WriteMany(results) => results.iter().filter_map(|result| result.as_ref().err()).collect(),
        Completion::Get(Err(error)) | Completion::Write(Err(error)) | Completion::Atomic(Err(error)) => vec![error],
        Completion::Eventual(Err(error)) | Completion::Query(Err(error)) | Completion::Map(Err(error)) => vec![error],
        _ => Vec::new(),
    };
    errors.into_iter().find(|error| !is_answer(error, has_wrong_clocks)).map(Error::to_string)
}

/// Returns whether `error` follows from the call and the data alone, so that a cluster without faults returns it too.
fn is_answer(error: &Error, has_wrong_clocks: bool) -> bool {
    match error {
        Error::Rejected(failure) => match failure.cause {
            Cause::Replied(Status::TooLarge | Status::ObjectFull | Status::Overflow) => true,
            // The operator has lowered N below the call's R or W.
            Cause::Replied(Status::BadQuorum) => true,
            // The context names a write that has not spread yet.
            Cause::Replied(Status::ContextAhead) => true,
            // The key holds a write from the future.
            Cause::Replied(Status::RetryUnsafe) => has_wrong_clocks,
            _ => false,
        },
        Error::Deadline(_) | Error::Underreplicated { .. } | Error::NoCluster(_) => false,
        Error::Overloaded { .. } | Error::Congested { .. } => false,
        _ => true,
    }
}
