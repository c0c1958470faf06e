//! An admin client over the virtual network. Joining nodes and the simulated operator use it.

use crate::world::host::VirtualHost;
use bytes::Bytes;
use ringkv_admin::{Replies, Survey, parse_status};
use ringkv_shard::host::{ConnId, Host, HostExt, NetEvent};
use ringkv_wire::address::Address;
use ringkv_wire::codec::Reader;
use ringkv_wire::frame::{self, Decoder, Kind, Message};
use ringkv_wire::hello::{ANY_STORE, HandshakeStatus, Hello, Role};
use ringkv_wire::ids::{ClientId, StoreId};
use ringkv_wire::limits::MESSAGE_BYTES_MAX;
use ringkv_wire::msg::admin::{AdminReply, AdminRequest, Command};
use ringkv_wire::msg::client::StatusHeader;
use ringkv_wire::msg::node::encode_map_request;
use ringkv_wire::ring::topology::ClusterMap;

/// Time for a seed to complete the handshake.
const CONNECT_TIMEOUT_NS: u64 = 500_000_000;
/// Time for a seed to reply. The meta leader may wait 2 s for the stores.
const REPLY_TIMEOUT_NS: u64 = 4_000_000_000;
/// Pause between two attempts.
const RETRY_DELAY_NS: u64 = 100_000_000;

/// Sends one request at a time, each attempt on a new connection to a random seed.
pub struct AdminClient {
    host: VirtualHost,
    seeds: Vec<Address>,
}

impl AdminClient {
    /// Creates a client that is the only user of `host`.
    pub fn new(host: VirtualHost, seeds: Vec<Address>) -> AdminClient {
        AdminClient { host, seeds }
    }

    /// Repeats `command` under one request ID until it is applied. Returns the reason if it is refused.
    pub async fn call(&self, command: Command) -> Result<(), String> {
        self.call_through(std::iter::repeat_with(|| self.random_seed()), command).await
    }

    /// Like [`AdminClient::call`], with one attempt at each of `stores` in turn.
    pub async fn call_through(
        &self,
        stores: impl Iterator<Item = (&Address, StoreId)>,
        command: Command,
    ) -> Result<(), String> {
        let request = AdminRequest { id: self.host.random(), command, ticket: None };
        for to in stores {
            let reply = self.attempt(to, request.clone()).await;
            tracing::info!(target: "kvsim", "admin {:?}: {reply:?}", request.command);
            match reply {
                Some(AdminReply::Done { .. } | AdminReply::Plan(_) | AdminReply::Compaction(_)) => return Ok(()),
                Some(AdminReply::Refused(reason)) => return Err(reason),
                _ => self.host.exec().sleep(RETRY_DELAY_NS).await,
            }
        }
        Err("no store has applied the command".to_owned())
    }

    /// Makes one attempt at a random seed. Returns `None` if a reply does not arrive.
    pub async fn ask(&self, command: Command) -> Option<AdminReply> {
        let request = AdminRequest { id: self.host.random(), command, ticket: None };
        let reply = self.attempt(self.random_seed(), request.clone()).await;
        tracing::info!(target: "kvsim", "admin {:?}: {reply:?}", request.command);
        reply
    }

    /// Sends `request` to one store, and renews its ticket as needed. Returns `None` if a reply does not arrive.
    async fn attempt(&self, to: (&Address, StoreId), mut request: AdminRequest) -> Option<AdminReply> {
        loop {
            match self.send(to, &request).await? {
                AdminReply::Renew(ticket) => request.ticket = Some(ticket),
                reply => return Some(reply),
            }
        }
    }

    /// Sends `request` to one store once.
    pub async fn send(&self, to: (&Address, StoreId), request: &AdminRequest) -> Option<AdminReply> {
        let mut body = Vec::new();
        request.encode(&mut body);
        let reply = self.exchange(to, Kind::Admin, &body).await.filter(|reply| reply.kind == Kind::AdminReply)?;
        Some(AdminReply::decode(&reply.body).expect("an admin reply must be valid"))
    }

    /// Makes one attempt to fetch the map of a seed.
    pub async fn fetch_map(&self) -> Option<ClusterMap> {
        let mut body = Vec::new();
        encode_map_request(0, &mut body);
        let reply =
            self.exchange(self.random_seed(), Kind::Map, &body).await.filter(|reply| reply.kind == Kind::MapReply)?;
        let mut reader = Reader::new(reply.body);
        StatusHeader::decode(&mut reader).ok()?;
        ClusterMap::decode(reader.into_remaining()).ok()
    }

    /// Asks each store of `map` for its status, and assesses the replies as `kvctl status` does.
    pub async fn survey(&self, map: &ClusterMap) -> Survey {
        let mut replies = Replies::new();
        for node in &map.nodes {
            for store in node.store_ids() {
                let Some(reply) = self.exchange((&node.address, store), Kind::Status, &[]).await else { break };
                let mut reader = Reader::new(reply.body);
                StatusHeader::decode(&mut reader).expect("a status reply must be valid");
                replies.insert(store, parse_status(&String::from_utf8_lossy(&reader.into_remaining())));
            }
        }
        Survey::new(map.clone(), replies)
    }

    fn random_seed(&self) -> (&Address, StoreId) {
        (&self.seeds[(self.host.random() % self.seeds.len() as u64) as usize], StoreId::new(0, ANY_STORE))
    }

    async fn exchange(&self, (to, store): (&Address, StoreId), kind: Kind, body: &[u8]) -> Option<Message> {
        let hello = Hello { role: Role::Admin, ..Hello::client(ClientId::default(), store) };
        let conn = self.host.connect(to, hello);
        let mut request = Vec::new();
        frame::encode(kind, 1, body, &mut request);
        let reply = self.await_reply(conn, request.into()).await;
        self.host.close(conn);
        reply
    }

    async fn await_reply(&self, own: ConnId, request: Bytes) -> Option<Message> {
        let mut decoder = Decoder::new(MESSAGE_BYTES_MAX);
        let mut events = Vec::new();
        let mut deadline_ns = self.host.now().boot_ns + CONNECT_TIMEOUT_NS;
        while self.host.now().boot_ns < deadline_ns {
            self.host.wait(deadline_ns).await;
            self.host.take_events(&mut events);
            for event in events.drain(..) {
                match event {
                    NetEvent::Opened { conn, hello, .. }
                        if conn == own && hello.status == HandshakeStatus::Accepted =>
                    {
                        self.host.send(conn, request.clone());
                        deadline_ns = self.host.now().boot_ns + REPLY_TIMEOUT_NS;
                    }
                    NetEvent::Opened { conn, .. } | NetEvent::Closed { conn } if conn == own => return None,
                    NetEvent::Received { conn, bytes } if conn == own => {
                        decoder.feed(&bytes);
                        while let Some(reply) = decoder.next().ok()? {
                            if reply.kind != Kind::Progress {
                                return Some(reply);
                            }
                        }
                    }
                    _ => {}
                }
            }
        }
        None
    }
}
