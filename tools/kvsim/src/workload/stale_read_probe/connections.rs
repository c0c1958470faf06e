//! The stale-read probe's connections: one per store, reopened whenever it closes.

use crate::world::host::VirtualHost;
use bytes::Bytes;
use ringkv_shard::host::{ConnId, Host, NetEvent};
use ringkv_wire::address::Address;
use ringkv_wire::frame::{self, Decoder, Message};
use ringkv_wire::hello::{HandshakeStatus, Hello};
use ringkv_wire::ids::{ClientId, StoreId};
use ringkv_wire::limits::MESSAGE_BYTES_MAX;
use ringkv_wire::ring::topology::ClusterMap;
use std::collections::BTreeMap;

/// Delay before a closed connection is reopened.
const RECONNECT_DELAY_NS: u64 = 100_000_000;

struct Connection {
    address: Address,
    conn: Option<ConnId>,
    open: bool,
    /// The earliest time of the next connection attempt, on the boot-time clock.
    reconnect_at_ns: u64,
    decoder: Decoder,
}

/// One connection to each store in the cluster.
pub struct Connections {
    host: VirtualHost,
    client_id: ClientId,
    /// The epoch of the map that `conns` reflects.
    epoch: u64,
    conns: BTreeMap<StoreId, Connection>,
}

impl Connections {
    /// Creates the set without opening any connection.
    pub fn new(host: VirtualHost, client_id: ClientId) -> Connections {
        Connections { host, client_id, epoch: 0, conns: BTreeMap::new() }
    }

    /// Adds the new stores of `map`, forgets the removed ones, and updates the addresses.
    fn follow(&mut self, map: &ClusterMap) {
        self.epoch = map.epoch;
        for (_, link) in self.conns.extract_if(.., |store, _| map.address(*store).is_none()) {
            link.conn.into_iter().for_each(|conn| self.host.close(conn));
        }
        for node in &map.nodes {
            for store in node.store_ids() {
                let address = node.address.clone();
                let decoder = Decoder::new(MESSAGE_BYTES_MAX);
                let link = Connection { address, conn: None, open: false, reconnect_at_ns: 0, decoder };
                self.conns.entry(store).or_insert(link).address = node.address.clone();
            }
        }
    }

    /// Opens the connections to the stores of `map` that are due. Returns the boot time in nanoseconds at which the
    /// next one is due, or `u64::MAX` if none is waiting.
    pub fn connect(&mut self, map: &ClusterMap) -> u64 {
        if map.epoch != self.epoch {
            self.follow(map);
        }
        let now_ns = self.host.now().boot_ns;
        let mut next_ns = u64::MAX;
        for (&store, link) in self.conns.iter_mut().filter(|(_, link)| link.conn.is_none()) {
            if link.reconnect_at_ns <= now_ns {
                link.conn = Some(self.host.connect(&link.address, Hello::client(self.client_id, store)));
            } else {
                next_ns = next_ns.min(link.reconnect_at_ns);
            }
        }
        next_ns
    }

    /// Handles a network event and returns the messages that it completes.
    pub fn on_event(&mut self, event: NetEvent) -> Vec<Message> {
        let (NetEvent::Opened { conn, .. } | NetEvent::Received { conn, .. } | NetEvent::Closed { conn }) = event;
        let mut messages = Vec::new();
        let Some(link) = self.conns.values_mut().find(|link| link.conn == Some(conn)) else { return messages };
        match event {
            NetEvent::Opened { hello, .. } => link.open = hello.status == HandshakeStatus::Accepted,
            NetEvent::Received { bytes, .. } => {
                link.decoder.feed(&bytes);
                while let Some(message) = link.decoder.next().expect("the probe's links must not corrupt data") {
                    messages.extend(Some(message).filter(|message| message.kind != frame::Kind::Progress));
                }
            }
            NetEvent::Closed { .. } => {
                link.conn = None;
                link.open = false;
                link.reconnect_at_ns = self.host.now().boot_ns + RECONNECT_DELAY_NS;
                link.decoder = Decoder::new(MESSAGE_BYTES_MAX);
            }
        }
        messages
    }

    /// Returns whether `store` has accepted the handshake of the current connection.
    pub fn is_connected(&self, store: StoreId) -> bool {
        self.conns.get(&store).is_some_and(|link| link.open)
    }

    /// Sends a reading of the probe's clock to `store`, if it is connected.
    pub fn send_clock(&self, store: StoreId) {
        if self.is_connected(store) {
            self.send(store, frame::Kind::Clock, self.host.boot_ns(), &[]);
        }
    }

    /// Sends a reading of the probe's clock to each connected store.
    pub fn send_clock_to_all(&self) {
        self.conns.keys().for_each(|&store| self.send_clock(store));
    }

    /// Sends a message to `store`, or drops it if there is no connection.
    pub fn send(&self, store: StoreId, kind: frame::Kind, id: u64, body: &[u8]) {
        let mut out = Vec::new();
        frame::encode(kind, id, body, &mut out);
        if let Some(conn) = self.conns.get(&store).and_then(|link| link.conn) {
            self.host.send(conn, Bytes::from(out));
        }
    }
}
