//! The inbound connections of a hollow node. Clients get maps, statuses, pins and empty scans. Any other request is
//! refused as busy, so that its sender turns to a real node.

use std::rc::Rc;

use anyhow::Context;
use bytes::Bytes;
use ringkv_core::access::{Principal, authenticate};
use ringkv_wire::frame::{Kind, Message};
use ringkv_wire::hello::{ANY_STORE, HandshakeStatus, Hello, Role};
use ringkv_wire::ids::ShardId;
use ringkv_wire::msg::admin::{AdminReply, AdminRequest, Command};
use ringkv_wire::msg::client::{StatusHeader, StatusRequest};
use ringkv_wire::msg::node::{decode_map_request, encode_status_reply};
use ringkv_wire::msg::pin::{PinId, PinReply, PinRequest, PinStep, Refusal, hold_ms};
use ringkv_wire::msg::query::{QueryKind, QueryRequest};
use ringkv_wire::msg::scan::ScanReply;
use ringkv_wire::status::Status;
use tokio::net::TcpStream;

use super::node::Node;
use super::now;
use super::status::LOG_INDEX;
use super::store::Store;
use crate::fleet::connection::{Accepted, Connection};

/// The most rounds of snapshots that the progress lists.
const PINS_MAX: usize = 256;

/// The pause of a shard's writes for a snapshot.
#[derive(Clone, Copy)]
pub(super) struct HollowHold {
    id: PinId,
    start_ns: u64,
}

struct Client {
    connection: Connection,
    principal: Principal,
    version: u16,
}

/// Serves one connection until it fails or closes.
pub(super) async fn serve(node: Rc<Node>, socket: TcpStream) -> anyhow::Result<()> {
    let Accepted { mut connection, transport, hello } = Box::pin(Connection::accept(socket, node.tls.as_ref())).await?;
    let number = if hello.target.store == ANY_STORE { 0 } else { hello.target.store };
    let store = node.stores().get(usize::from(number)).context("the node has no such store")?;
    let version = hello.versions.1.min(node.profile.versions.1);
    let sender = authenticate(&node.map(), transport, &hello, now().wall_ms);
    let status = sender.as_ref().err().copied().unwrap_or(HandshakeStatus::Accepted);
    let time_ms = if hello.role == Role::Client { now().wall_ms } else { 0 };
    connection
        .out
        .extend(Hello { status, address: node.profile.address.fingerprint(), time_ms, ..store.hello() }.encode());
    let Ok(principal) = sender else { return connection.flush().await };
    if hello.role == Role::Store {
        return store.serve_peer(connection, hello.from).await;
    }
    let mut client = Client { connection, principal, version };
    loop {
        let request = client.connection.next().await?;
        store.answer(&mut client, request)?;
    }
}

impl Store {
    fn header(&self, status: Status) -> StatusHeader {
        StatusHeader { epoch: self.map().epoch, ..StatusHeader::new(status) }
    }

    fn answer(&self, client: &mut Client, Message { kind, id, body }: Message) -> anyhow::Result<()> {
        let connection = &mut client.connection;
        match kind {
            Kind::Map => self.send_map(client, id, decode_map_request(body)?),
            Kind::Status => {
                let json = self.status_json(StatusRequest::decode(&body))?;
                self.node.shared.progress.borrow_mut().status_bytes += json.len() as u64;
                connection.push(Kind::StatusReply, id, |out| encode_status_reply(&self.header(Status::Ok), &json, out));
            }
            Kind::Query => self.answer_query(connection, id, QueryRequest::decode(body)?)?,
            Kind::Admin if self.is_join_of_member(&body) => {
                connection.push(Kind::AdminReply, id, |out| AdminReply::Done { epoch: self.map().epoch }.encode(out));
            }
            _ => connection.push(Kind::Refused, id, |out| self.header(Status::Busy).encode(0, out)),
        }
        Ok(())
    }

    /// Returns whether `request` comes from a real node that waits for its first map.
    fn is_join_of_member(&self, request: &[u8]) -> bool {
        let Ok(AdminRequest { command: Command::Join(profile), .. }) = AdminRequest::decode(request) else {
            return false;
        };
        self.map().nodes.iter().any(|node| node.incarnation == profile.incarnation)
    }

    fn send_map(&self, client: &mut Client, id: u64, known_epoch: u64) {
        let newest = self.node.shared.newest.borrow();
        // The map follows the first byte of its meta message.
        let encoded = &newest.message[1..];
        client.connection.push(Kind::MapReply, id, |out| {
            StatusHeader { epoch: newest.map.epoch, ..StatusHeader::new(Status::Ok) }.encode(0, out);
            match &client.principal {
                _ if known_epoch >= newest.map.epoch => {}
                Principal::Node(_) => out.extend_from_slice(encoded),
                other => newest.map.encode_for_client(encoded, client.version, other.token(), out),
            }
        });
    }

    /// Answers as the shard's leader, whichever store leads.
    fn answer_query(&self, connection: &mut Connection, id: u64, request: QueryRequest) -> anyhow::Result<()> {
        let shard = request.query.shard;
        let payload: Option<Bytes> = match request.query.kind {
            QueryKind::Pin => Some(self.pin(shard, PinRequest::decode(request.query.payload)?).encode()),
            QueryKind::Scan | QueryKind::PinnedScan => Some(ScanReply { rows: Vec::new(), next: None }.encode()),
            _ => None,
        };
        let generation = request.header.generation;
        let header = |status| StatusHeader { shard, generation, index: LOG_INDEX, ..self.header(status) };
        match payload {
            Some(payload) => connection.push(Kind::QueryReply, id, |out| {
                header(Status::Ok).encode(0, out);
                out.extend_from_slice(&payload);
            }),
            None => connection.push(Kind::Refused, id, |out| header(Status::Busy).encode(0, out)),
        }
        Ok(())
    }

    /// A hold has the lease of a real one. Unlike that, it ignores renewals.
    fn pin(&self, shard: ShardId, PinRequest { id, step }: PinRequest) -> PinReply {
        let now = now();
        let mut progress = self.node.shared.progress.borrow_mut();
        if progress.pins.len() < PINS_MAX {
            progress.pins.insert(id.0);
        }
        let hold = self.holds.borrow().get(&shard).copied().filter(|hold| hold.id == id);
        match step {
            PinStep::Probe | PinStep::Renew { .. } => return PinReply::Done,
            PinStep::Take | PinStep::TakeStale => {}
            PinStep::Hold => {
                self.holds.borrow_mut().insert(shard, hold.unwrap_or(HollowHold { id, start_ns: now.boot_ns }));
            }
            PinStep::Resume => {
                let held_ms = hold.map(|hold| (now.boot_ns - hold.start_ns) / 1_000_000);
                progress.longest_hold_ms = progress.longest_hold_ms.max(held_ms.unwrap_or(0));
                if held_ms.is_none_or(|ms| ms > hold_ms(self.map().shards.len())) {
                    return PinReply::Refused(Refusal::Interrupted);
                }
            }
        }
        PinReply::Pinned { store: self.id, index: LOG_INDEX, log_time_ms: now.wall_ms, wall_ms: now.wall_ms }
    }
}
