//! Calls to eventual keyspaces: their checks, batches, choice of a coordinator and retries.

mod batches;
mod checks;
mod faults;
mod last_write;
mod owners;
mod retries;

use crate::world::{SentRequest, World, bytes, keyspace};
use ringkv_session::*;
use ringkv_wire::eventual::request::{OpResult, Operations, Reply, Request};
use ringkv_wire::eventual::{EventualPool, EventualSetting};
use ringkv_wire::frame::Kind;
use ringkv_wire::ring::topology::{ClusterMap, KeyspaceInfo, PoolInfo, ShardInfo};

const SIBLINGS: KeyspaceId = KeyspaceId(2);
const LWW: KeyspaceId = KeyspaceId(3);
const SET: KeyspaceId = KeyspaceId(4);
const COUNTER: KeyspaceId = KeyspaceId(5);
const DOT: Dot = Dot { actor: Actor(7), counter: 1024 };

/// Returns a session without a map, in a cluster that has one keyspace of each type in a pool of `2^shard_bits` shards.
fn unpolled_world(shard_bits: u8) -> World {
    let mut w = World::new(|_| {});
    let of_type = |(id, resolve): (u32, Resolve)| KeyspaceInfo {
        eventual: Some(EventualSetting { resolve, read_quorum: None, write_quorum: None }),
        ..keyspace(KeyspaceId(id), format!("my-{resolve}"), 2)
    };
    w.map.keyspaces.extend((2..).zip(Resolve::ALL).map(of_type));
    let eventual = Some(EventualPool { created_epoch: 1, owners: 3 });
    w.map.pools.push(PoolInfo { id: 2, replicas: 3, shard_bits, eventual });
    w.map = ClusterMap::from_members(w.map.cluster, &w.map.nodes, &w.map.keyspaces, &w.map.pools);
    w.auto_map_replies = true;
    w
}

/// Returns a session that has its map, in which all eventual keys are in one shard, and the owners of that shard.
fn world() -> (World, [StoreId; 3]) {
    let mut w = unpolled_world(0);
    w.poll();
    let owners = w.eventual_shard().stores().collect::<Vec<_>>().try_into().expect("three owners");
    (w, owners)
}

fn get(key: &str) -> EventualCall {
    EventualCall::new(LWW, bytes(key), EventualOp::Get)
}

fn update(keyspace: KeyspaceId, key: &str, update: Update) -> EventualCall {
    EventualCall::new(keyspace, bytes(key), EventualOp::Update(update))
}

fn put(key: &str, value: &str) -> EventualCall {
    update(LWW, key, Update::Assign(Some(bytes(value))))
}

fn increment(key: &str) -> EventualCall {
    update(COUNTER, key, Update::Increment(1))
}

fn decode(request: &SentRequest) -> Request {
    assert_eq!(request.kind, Kind::Eventual);
    Request::decode(request.body.clone()).expect("a valid request")
}

fn keys(request: &SentRequest) -> Vec<bytes::Bytes> {
    match decode(request).operations {
        Operations::Get(keys) | Operations::Inspect(keys) => keys,
        Operations::Update(updates) => updates.into_iter().map(|(key, _)| key).collect(),
        Operations::Scan(_) => Vec::new(),
    }
}

impl World {
    fn eventual_shard(&mut self) -> &mut ShardInfo {
        self.map.shards.last_mut().expect("an eventual shard")
    }

    fn queue(&mut self, call: EventualCall) -> CallId {
        self.submit(Command::Eventual(Box::new(call)))
    }

    fn start(&mut self, call: EventualCall) -> CallId {
        let call = self.queue(call);
        self.poll();
        call
    }

    /// Returns the next request, which must be for `store`.
    #[track_caller]
    fn request_at(&mut self, store: StoreId) -> SentRequest {
        let request = self.next_request();
        assert_eq!(request.store, store);
        request
    }

    #[track_caller]
    fn refuse_at(&mut self, store: StoreId, status: Status) {
        let request = self.request_at(store);
        self.reject(&request, status, None);
        self.poll();
    }

    #[track_caller]
    fn serve_at(&mut self, store: StoreId) {
        let request = self.request_at(store);
        self.serve(&request, (2, 2));
    }

    /// Lets all operations of `request` succeed.
    fn serve(&mut self, request: &SentRequest, copies_and_quorum: (u8, u8)) {
        let is_write = matches!(decode(request).operations, Operations::Update(_));
        let result = if is_write { OpResult::Written(DOT) } else { OpResult::Absent };
        self.answer(request, copies_and_quorum, vec![result; keys(request).len()]);
    }

    fn answer(&mut self, request: &SentRequest, (copies, quorum): (u8, u8), results: Vec<OpResult>) {
        let header = self.header(if copies < quorum { Status::Underreplicated } else { Status::Ok });
        let mut body = Vec::new();
        Reply { header, copies, quorum, now_ms: 0, results, timestamp: None }.encode(&mut body);
        self.reply(request, Kind::EventualReply, &body);
        self.poll();
    }

    /// Makes the session fetch `self.map` under a new epoch.
    fn publish_map(&mut self) {
        self.map.epoch += 1;
        self.submit(Command::RefreshMap { min_epoch: self.map.epoch });
        self.advance_ms(60);
        assert_eq!(self.session.map().expect("a map").epoch, self.map.epoch);
    }

    #[track_caller]
    fn result(&mut self, call: CallId) -> Result<EventualReply, Error> {
        match self.done.remove(&call) {
            Some(Completion::Eventual(result)) => result.map(|reply| *reply),
            other => panic!("expected a completed call, got {other:?}"),
        }
    }

    /// Returns the status and the outcome of a call that has failed.
    #[track_caller]
    fn failure(&mut self, call: CallId) -> (Option<Status>, Outcome) {
        let error = self.result(call).expect_err("the call must fail");
        (error.status(), error.outcome())
    }
}
