//! Requests that go to one chosen store. The real client would find the leader by itself, and hide the attempts.

use std::time::Duration;

use anyhow::{Context, anyhow, ensure};
use bytes::Bytes;
use ringkv::ReadLevel;
use ringkv_net::admin::round_trip;
use ringkv_net::{Dialer, Stream};
use ringkv_process::machine::facts::wall_ms;
use ringkv_wire::codec::Reader;
use ringkv_wire::entry::{OpKind, Operation, Operations};
use ringkv_wire::eventual::clock::Dot;
use ringkv_wire::eventual::object::Object;
use ringkv_wire::eventual::request as eventual;
use ringkv_wire::frame::{self, Kind, Message};
use ringkv_wire::hello::{HandshakeStatus, Hello};
use ringkv_wire::ids::{ClientId, StoreId};
use ringkv_wire::limits::{EVENTUAL_KEY_BYTES_MAX, EXPIRY_DEFAULT_MS, KEY_BYTES_MAX};
use ringkv_wire::msg::client::{
    ReadRequest, ReadResult, RequestHeader, StatusHeader, WriteRequest, decode_read_reply, decode_write_reply,
};
use ringkv_wire::ring::topology::{ClusterMap, KeyspaceInfo, ShardInfo};
use ringkv_wire::status::Status;
use tokio::time::timeout;

/// One key, and the identity under which it is written. A store applies a repeated strong write only once.
pub struct Target<'m> {
    pub map: &'m ClusterMap,
    pub keyspace: &'m KeyspaceInfo,
    pub shard: &'m ShardInfo,
    pub key: Bytes,
    client: ClientId,
    expiry_ms: u64,
}

/// What a store is asked to do with the key.
#[derive(Debug, Clone)]
pub enum Call {
    /// A strong put, or without a value a strong delete.
    Write(Option<Bytes>),
    /// A strong read.
    Read(ReadLevel),
    /// Operations on an eventual keyspace, with R or W.
    Eventual(eventual::Operations, Option<u8>),
}

/// A store's reply. The fields that do not apply to the call are empty.
#[derive(Debug)]
pub struct Reply {
    /// Its status is that of the operation, if the store has accepted the request as a whole.
    pub header: StatusHeader,
    /// The version of a strong write.
    pub version: u64,
    /// The value of a strong read.
    pub value: Option<Bytes>,
    /// The time until the value of a read expires. It is zero for an eventual object that has expired.
    pub ttl: Option<Duration>,
    /// The nodes that have stored an eventual write, or the replicas that an eventual read reflects.
    pub copies: u8,
    /// R or W, as the coordinator applied it.
    pub quorum: u8,
    /// The object of an eventual read.
    pub object: Option<Object>,
    /// The name of the last eventual write.
    pub dot: Option<Dot>,
}

/// The reason why there is no reply.
#[derive(Debug)]
pub struct NoReply {
    /// Whether the store may have received the request.
    pub was_sent: bool,
    pub cause: anyhow::Error,
}

impl Reply {
    /// Returns a sentence about the TTL, to follow another one. It is empty if the value has no TTL.
    pub fn expiry_text(&self) -> String {
        match self.ttl {
            None => String::new(),
            Some(Duration::ZERO) => " Its value has expired.".to_owned(),
            Some(ttl) => format!(" It expires in {}.", humantime::format_duration(ttl)),
        }
    }
}

impl Call {
    /// Returns whether the call changes the key.
    pub fn is_write(&self) -> bool {
        matches!(self, Call::Write(_) | Call::Eventual(eventual::Operations::Update(_), _))
    }
}

impl<'m> Target<'m> {
    /// Looks up the shard of `key`. Fails if the keyspace is unknown, or the key is empty or too long.
    pub fn new(map: &'m ClusterMap, keyspace: &str, key: Bytes) -> anyhow::Result<Target<'m>> {
        let keyspace = map.keyspace(keyspace).context("the keyspace does not exist; see `kvctl keyspace list`")?;
        let bytes_max = if keyspace.eventual.is_some() { EVENTUAL_KEY_BYTES_MAX } else { KEY_BYTES_MAX };
        ensure!((1..=bytes_max).contains(&key.len()), "the key has {} bytes; it needs 1 to {bytes_max}", key.len());
        let shard = map.shard_of(keyspace.id, &key).context("the map lacks the key's shard")?;
        let expiry_ms = wall_ms() + EXPIRY_DEFAULT_MS;
        Ok(Target { map, keyspace, shard, key, client: ClientId(rand::random()), expiry_ms })
    }

    /// Sends `call` to `store` once, on a new connection. The handshake may take half of `limit`, and the reply all.
    pub async fn send(&self, store: StoreId, call: &Call, limit: Duration) -> Result<Reply, NoReply> {
        let mut socket = self.connect(store, limit / 2).await.map_err(|cause| NoReply { was_sent: false, cause })?;
        let reply = timeout(limit, round_trip(&mut socket, &self.encode(call, limit))).await;
        let reply = reply.map_err(|_| anyhow!("no reply within {limit:?}"));
        reply.and_then(|message| decode(message?)).map_err(|cause| NoReply { was_sent: true, cause })
    }

    async fn connect(&self, store: StoreId, limit: Duration) -> anyhow::Result<Stream> {
        let address = self.map.client_address(store).context("the map lacks the store")?;
        let hello = Hello { cluster: self.map.cluster, ..Hello::client(self.client, store) };
        let (socket, reply) = Dialer::new(limit).dial(address, hello).await?;
        ensure!(reply.status == HandshakeStatus::Accepted, "{}", reply.status);
        Ok(socket)
    }

    fn encode(&self, call: &Call, limit: Duration) -> Vec<u8> {
        let Target { map, shard, client, expiry_ms, .. } = *self;
        let keyspace = self.keyspace.id;
        let generation = shard.generation;
        let deadline_ms = limit.as_millis() as u32;
        let header = RequestHeader { shard: shard.id, generation, epoch: map.epoch, deadline_ms, attempt: 0 };
        let mut body = Vec::new();
        let mut request = Vec::new();
        let kind = match call.clone() {
            Call::Write(value) => {
                let kind = if value.is_some() { OpKind::Put } else { OpKind::Delete };
                let key = self.key.clone();
                let value = value.unwrap_or_default();
                let ops = vec![Operation { seq: 1, expiry_ms, keyspace, kind, key, value }];
                WriteRequest::encode(&header, &Operations { client, first_open_seq: 1, ops }, &mut body);
                Kind::Write
            }
            Call::Read(level) => {
                ReadRequest::encode_from_iter(&header, level, [(keyspace, &self.key[..])].into_iter(), &mut body);
                Kind::Read
            }
            Call::Eventual(operations, quorum) => {
                // An unfit store passes on only the first attempts, and no other attempt follows this one.
                let header = RequestHeader { attempt: u16::MAX, ..header };
                eventual::Request { header, keyspace, quorum, is_strict: false, operations, attempts: None }
                    .encode(&mut body);
                Kind::Eventual
            }
        };
        frame::encode(kind, 1, &body, &mut request);
        request
    }
}

fn decode(Message { kind, body, .. }: Message) -> anyhow::Result<Reply> {
    let (header, _) = StatusHeader::decode(&mut Reader::new(body.clone()))?;
    let mut reply = Reply { header, version: 0, value: None, ttl: None, copies: 0, quorum: 0, object: None, dot: None };
    match kind {
        Kind::WriteReply => {
            if let Some(result) = decode_write_reply(body)?.first().and_then(|(_, results)| results.first()) {
                reply.header.status = result.status;
                reply.version = result.version;
            }
        }
        Kind::ReadReply => match decode_read_reply(body)?.first().and_then(|(_, results)| results.iter().next()) {
            Some(ReadResult::Found(found)) => (reply.value, reply.ttl) = (Some(found.value), found.ttl),
            Some(ReadResult::Locked) => reply.header.status = Status::Locked,
            Some(ReadResult::Absent) | None => {}
            Some(_) => reply.header.status = Status::Unreadable,
        },
        Kind::EventualReply => {
            let eventual::Reply { copies, quorum, results, now_ms, .. } = eventual::Reply::decode(body)?;
            reply.copies = copies;
            reply.quorum = quorum;
            for result in results {
                match result {
                    eventual::OpResult::Absent => {}
                    eventual::OpResult::Found(bytes) => reply.object = Some(Object::decode(bytes)?),
                    eventual::OpResult::Written(dot) => reply.dot = Some(dot),
                    eventual::OpResult::Failed(status) => reply.header.status = status,
                }
            }
            reply.ttl = reply.object.as_ref().and_then(|object| object.ttl(now_ms));
        }
        _ => {}
    }
    Ok(reply)
}
