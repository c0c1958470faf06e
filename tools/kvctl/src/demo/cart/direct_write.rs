//! A strong write from a client that reaches only one node. The real client would find the leader on another node.

use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::{Context, ensure};
use ringkv::{ClusterMap, StoreId};
use ringkv_wire::codec::Reader;
use ringkv_wire::entry::{OpKind, Operation, Operations};
use ringkv_wire::frame::{self, Decoder, Kind};
use ringkv_wire::hello::{HandshakeStatus, Hello};
use ringkv_wire::ids::ClientId;
use ringkv_wire::limits::{EXPIRY_DEFAULT_MS, MESSAGE_BYTES_MAX};
use ringkv_wire::msg::client::{RequestHeader, StatusHeader, WriteRequest};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

/// The deadline that the request states, ms.
const DEADLINE_MS: u32 = 10_000;

/// Sends one put to `store`, and returns the header of the reply. The caller must limit the time.
pub async fn put(
    map: &ClusterMap,
    store: StoreId,
    keyspace: &str,
    (key, value): (&'static str, &'static str),
) -> anyhow::Result<StatusHeader> {
    let keyspace = map.keyspace(keyspace).context("the map lacks the keyspace")?.id;
    let shard = map.shard_of(keyspace, key.as_bytes()).context("the map lacks the key's shard")?;
    let (generation, client) = (shard.generation, ClientId(rand::random()));
    let header = RequestHeader { shard: shard.id, generation, epoch: map.epoch, deadline_ms: DEADLINE_MS, attempt: 0 };
    let expiry_ms = SystemTime::now().duration_since(UNIX_EPOCH)?.as_millis() as u64 + EXPIRY_DEFAULT_MS;
    let put = Operation { seq: 1, expiry_ms, keyspace, kind: OpKind::Put, key: key.into(), value: value.into() };
    let (mut body, mut request) = (Vec::new(), Vec::new());
    WriteRequest::encode(&header, &Operations { client, first_open_seq: 1, ops: vec![put] }, &mut body);
    frame::encode(Kind::Write, 1, &body, &mut request);

    let address = map.client_address(store).context("the map lacks the store")?;
    let hello = Hello { cluster: map.cluster, ..Hello::client(client, store) };
    let (mut socket, reply) = crate::admin::dialer().dial(address, hello).await?;
    ensure!(reply.status == HandshakeStatus::Accepted, "{address}: {}", reply.status);
    socket.write_all(&request).await?;
    let (mut decoder, mut buffer) = (Decoder::new(MESSAGE_BYTES_MAX), [0; 256]);
    loop {
        match decoder.next()? {
            Some(message) if message.kind == Kind::Progress => {}
            Some(message) => return Ok(StatusHeader::decode(&mut Reader::new(message.body))?.0),
            None => {
                let length = socket.read(&mut buffer).await?;
                ensure!(length > 0, "{address} closed the connection before it replied");
                decoder.feed(&buffer[..length]);
            }
        }
    }
}
