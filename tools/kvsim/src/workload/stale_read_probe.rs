//! A client that provokes stale reads from deposed leaders.
//!
//! The probe writes through every newly elected leader. As soon as the write is acknowledged, it reads the key from the
//! shard's other replicas. A deposed leader that wrongly trusts its lease returns a stale value at exactly that moment.
//! The production session rarely does this, because it stays with the known leader or follows redirects.
//! After a write to the child of a split, the probe also reads the key from all replicas of the parent.
//!
//! No fault targets the probe's machine, so it also reaches leaders that are partitioned from all other machines.

mod connections;

use crate::checker::{Checker, PendingCall};
use crate::model::{HashRange, Location};
use crate::workload::client::value;
use crate::workload::history::History;
use crate::workload::processes::Clients;
use crate::world::cluster::{Cluster, KEYSPACE};
use crate::world::host::VirtualHost;
use bytes::Bytes;
use connections::Connections;
use lincheck::{Kind, Outcome};
use ringkv_session::{Call, Command, Completion, WriteAck};
use ringkv_shard::host::{Host, HostExt};
use ringkv_wire::entry::{OpKind, Operation, Operations};
use ringkv_wire::frame::{self, Message};
use ringkv_wire::ids::{ClientId, ShardId, StoreId};
use ringkv_wire::limits::EXPIRY_DEFAULT_MS;
use ringkv_wire::msg::client::{
    ReadLevel, ReadRequest, ReadResult, RequestHeader, WriteRequest, decode_read_reply, decode_write_reply,
};
use ringkv_wire::ring::topology::{ClusterMap, DEFAULT_POOL, ShardInfo, ShardState};
use ringkv_wire::status::{self, Status};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;

/// The deadline sent with each request.
const DEADLINE_MS: u32 = 2_000;
/// The probe reads from every store that has had a replica in this many of the newest maps.
const RECENT_MAPS: usize = 4;
/// The interval at which the probe looks for new nodes, and sends its clock. Without recent readings, its reads would
/// not use the leases.
const POLL_NS: u64 = 100_000_000;

/// A request in flight, with its index in the history.
enum PendingRequest {
    /// A put, with the leader and shard that it was sent to.
    Put(usize, StoreId, ShardId),
    Get(usize),
}

/// The probe client. It speaks the wire protocol directly, so that it can choose the store for each request.
pub struct StaleReadProbe {
    host: VirtualHost,
    /// The first map. The probe sends its epoch, so that a store with an old map does not turn the request away.
    map: Arc<ClusterMap>,
    checker: Rc<Checker>,
    history: Rc<History>,
    number: u64,
    id: ClientId,
    level: ReadLevel,
    /// Newly elected leaders that the probe has not written to yet.
    new_leaders: RefCell<Vec<(StoreId, ShardId)>>,
    conns: RefCell<Connections>,
    /// Element `i` is the request with ID `i + 1`, or `None` once its reply has arrived.
    pending: RefCell<Vec<Option<(PendingRequest, PendingCall)>>>,
}

impl StaleReadProbe {
    /// Starts the probe on a new machine and subscribes it to the checker's election callback.
    pub fn start(cluster: &Cluster, clients: &Clients, history: Rc<History>) {
        let map = cluster.map();
        let number = clients.allocate_number();
        let id = ClientId([number as u8 + 1; 16]);
        let host = cluster.tool_host(cluster.net.add_machine(), cluster.exec.new_group());
        let probe = Rc::new(StaleReadProbe {
            conns: RefCell::new(Connections::new(host.clone(), id)),
            host: host.clone(),
            map,
            checker: cluster.checker.clone(),
            history,
            number,
            id,
            level: if cluster.plan.workload.no_lease { ReadLevel::ReadIndex } else { ReadLevel::Linearizable },
            new_leaders: RefCell::default(),
            pending: RefCell::default(),
        });
        let weak = Rc::downgrade(&probe);
        cluster.checker.set_election_callback(Rc::new(move |store, shard| {
            if let Some(probe) = weak.upgrade().filter(|_| shard.pool() == DEFAULT_POOL) {
                probe.new_leaders.borrow_mut().push((store, shard));
                probe.host.wake();
            }
        }));
        host.spawn(async move { probe.drive().await });
    }

    async fn drive(&self) {
        let mut events = Vec::new();
        let mut next_poll_ns = 0;
        loop {
            if self.host.boot_ns() >= next_poll_ns {
                next_poll_ns = self.host.boot_ns() + POLL_NS;
                self.conns.borrow().send_clock_to_all();
            }
            let until_ns = self.conns.borrow_mut().connect(&self.checker.newest_map());
            self.host.wait(until_ns.min(next_poll_ns)).await;
            self.host.take_events(&mut events);
            for event in events.drain(..) {
                let messages = self.conns.borrow_mut().on_event(event);
                messages.into_iter().for_each(|message| self.on_reply(message));
            }
            for (leader, shard) in self.new_leaders.take() {
                self.put(leader, shard);
            }
        }
    }

    fn range(&self, shard: ShardId) -> HashRange {
        HashRange::of(&self.map, shard).expect("the default pool is never deleted")
    }

    /// Returns the key that the probe uses in `shard`.
    fn key(&self, shard: ShardId) -> Bytes {
        key_in(&self.map, self.range(shard), "rover").into()
    }

    fn header(&self, shard: ShardId) -> RequestHeader {
        let initial = self.map.shard(self.range(shard).root().shard()).expect("the first map has the initial shards");
        let generation = initial.generation;
        let epoch = self.map.epoch;
        RequestHeader { shard, generation, epoch, deadline_ms: DEADLINE_MS, attempt: 0 }
    }

    fn put(&self, leader: StoreId, shard: ShardId) {
        if !self.conns.borrow().is_connected(leader) {
            return;
        }
        let name = self.history.unique_name(self.number);
        let key = self.key(shard);
        let value = value(&name, 1);
        let op_index = self.history.begin(self.number, &key_string(&key), Kind::Put, Some(name));
        let call = Call::new(Command::Put { keyspace: KEYSPACE, key: key.clone(), value: value.clone() });
        let mut pending = self.pending.borrow_mut();
        pending.push(Some((PendingRequest::Put(op_index, leader, shard), self.checker.begin_call(&call))));
        // The probe never retries, so it declares all earlier sequence numbers closed.
        let seq = pending.len() as u64;
        let expiry_ms = self.host.now().wall_ms + EXPIRY_DEFAULT_MS;
        let op = Operation { seq, expiry_ms, keyspace: KEYSPACE, kind: OpKind::Put, key, value };
        let mut body = Vec::new();
        let ops = Operations { client: self.id, first_open_seq: seq, ops: vec![op] };
        WriteRequest::encode(&self.header(shard), &ops, &mut body);
        self.conns.borrow().send(leader, frame::Kind::Write, seq, &body);
    }

    fn get(&self, store: StoreId, shard: ShardId, key: &Bytes) {
        if !self.conns.borrow().is_connected(store) {
            return;
        }
        let op_index = self.history.begin(self.number, &key_string(key), Kind::Get, None);
        let call = Call::new(Command::Get { keyspace: KEYSPACE, key: key.clone() });
        let mut pending = self.pending.borrow_mut();
        pending.push(Some((PendingRequest::Get(op_index), self.checker.begin_call(&call))));
        let mut body = Vec::new();
        let keys = std::iter::once((KEYSPACE, &key[..]));
        ReadRequest::encode_from_iter(&self.header(shard), self.level, keys, &mut body);
        self.conns.borrow().send_clock(store);
        self.conns.borrow().send(store, frame::Kind::Read, pending.len() as u64, &body);
    }

    fn on_reply(&self, message: Message) {
        let pending = self.pending.borrow_mut().get_mut((message.id as usize).wrapping_sub(1)).and_then(Option::take);
        match pending {
            Some((PendingRequest::Put(op_index, leader, shard), call)) => {
                self.on_write_reply(op_index, call, leader, shard, message.body)
            }
            Some((PendingRequest::Get(op_index), call)) => self.on_read_reply(op_index, call, message.body),
            None => {}
        }
    }

    fn on_write_reply(&self, op_index: usize, call: PendingCall, leader: StoreId, shard: ShardId, reply: Bytes) {
        let (header, results) = decode_write_reply(reply).expect("a put must get a write reply").swap_remove(0);
        let status = results.first().map_or(header.status, |result| result.status);
        let version = results.first().map(|result| result.version);
        if let (Status::Ok, Some(version)) = (status, version) {
            self.checker.end_call(call, &Completion::Write(Ok(WriteAck { version })));
        }
        match status.outcome() {
            status::Outcome::Applied => self.history.end(op_index, Outcome::Ok, version),
            status::Outcome::NotApplied => self.history.end(op_index, Outcome::Failed, None),
            status::Outcome::Unknown => {}
        }
        let maps = self.checker.maps();
        let key = self.key(shard);
        for asked in std::iter::once(shard).chain(self.range(shard).parent().map(HashRange::shard)) {
            // A deposed leader may already be missing from the newest map.
            let recent = maps.iter().rev().take(RECENT_MAPS).filter_map(|map| map.shard(asked));
            let stores: BTreeSet<StoreId> = recent.flat_map(ShardInfo::stores).collect();
            for store in stores.into_iter().filter(|&store| (store, asked) != (leader, shard) && status == Status::Ok) {
                self.get(store, asked, &key);
            }
        }
    }

    fn on_read_reply(&self, op_index: usize, call: PendingCall, reply: Bytes) {
        let (_, results) = decode_read_reply(reply).expect("a get must get a read reply").swap_remove(0);
        let found = match results.iter().next() {
            Some(ReadResult::Found(value)) => Some(value),
            Some(ReadResult::Absent) => None,
            Some(ReadResult::Retry | ReadResult::Unreadable | ReadResult::Locked | ReadResult::Uncached) | None => {
                return self.history.end(op_index, Outcome::Failed, None);
            }
        };
        self.checker.end_call(call, &Completion::Get(Ok(found.clone())));
        self.history.end_read(op_index, Ok(found));
    }
}

fn key_string(key: &Bytes) -> String {
    String::from_utf8_lossy(key).into_owned()
}

/// Returns the first key in `range` that is made of the prefix `name` and a number.
pub fn key_in(map: &ClusterMap, range: HashRange, name: &str) -> String {
    let is_inside = |key: &String| Location::of(map, KEYSPACE, key.as_bytes()).is_some_and(|at| range.contains(at));
    (0..u32::MAX).map(|n| format!("{name}{n}")).find(is_inside).expect("the range belongs to the workload's keyspace")
}

/// Returns one key for each serving shard of the default pool, made of the prefix `name` and a number.
pub fn key_per_shard(map: &ClusterMap, name: &str) -> BTreeMap<ShardId, String> {
    let shards = map.shards.iter().filter(|it| it.id.pool() == DEFAULT_POOL && it.state != ShardState::Splitting);
    shards.filter_map(|shard| Some((shard.id, key_in(map, HashRange::of(map, shard.id)?, name)))).collect()
}
