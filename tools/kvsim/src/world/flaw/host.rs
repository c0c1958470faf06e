//! A host wrapper that applies a [`Flaw`]. It decodes each frame, lets the flaw edit it, and encodes it again with
//! valid checksums.

use super::disk::FlawedDisk;
use super::{Flaw, FlawFactory, NoFlaw, StoreContext};
use crate::world::cluster::{StoreFuture, StoreRunner};
use crate::world::host::VirtualHost;
use bytes::Bytes;
use ringkv_shard::config::StoreConfig;
use ringkv_shard::handle::StoreHandle;
use ringkv_shard::host::{ConnId, Host, NetEvent, StoreDisk, Task, Wait};
use ringkv_wire::address::Address;
use ringkv_wire::eventual::peer;
use ringkv_wire::frame::{Decoder, Kind, Message, encode};
use ringkv_wire::hello::{Hello, Link, Role};
use ringkv_wire::ids::{Now, StoreId};
use ringkv_wire::msg::heartbeat::StoreHeartbeat;
use ringkv_wire::msg::meta::MetaMessage;
use ringkv_wire::msg::peer::PeerMessage;
use ringkv_wire::msg::snapshot::SnapshotMessage;
use ringkv_wire::transaction;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::task::{Context, Poll};

/// Returns a runner for the production store on a host with the flaws that `factory` creates.
pub fn flawed_runner(factory: FlawFactory) -> StoreRunner {
    Rc::new(move |host: VirtualHost, config: StoreConfig, handle: StoreHandle| {
        let ctx = StoreContext { host: host.clone(), config: config.clone() };
        run_store(host, Some(factory(&ctx)), config, handle)
    })
}

/// Runs the production store. Without a `flaw`, no frame is decoded on its way.
pub fn run_store(
    host: VirtualHost,
    flaw: Option<Rc<dyn Flaw>>,
    config: StoreConfig,
    handle: StoreHandle,
) -> StoreFuture {
    let edits_frames = flaw.is_some();
    let flaw = flaw.unwrap_or_else(|| Rc::new(NoFlaw));
    let disk = StoreDisk::boxed(FlawedDisk::new(host.clone(), &*flaw));
    let inner = Inner { host, disk, flaw, edits_frames, conns: RefCell::default(), deferred: RefCell::default() };
    ringkv_shard::store::run(Rc::new(FlawedHost(Rc::new(inner))), config, handle)
}

/// The decoding state of one connection.
struct ConnState {
    /// The store at the other end, or `None` for a client.
    peer: Option<StoreId>,
    /// Whether this is a peer's inbound control connection, on which forged messages can be delivered.
    control: bool,
    /// Whether this side has sent its hello, so that all further sends are frames.
    hello_sent: bool,
    incoming: Decoder,
    outgoing: Decoder,
}

impl ConnState {
    fn new(hello: &Hello, inbound: bool) -> ConnState {
        let peer = (!inbound || hello.role == Role::Store).then_some(hello.from);
        let control = inbound && peer.is_some() && hello.link == Link::Control;
        let decoder = || Decoder::new(256 << 20);
        ConnState { peer, control, hello_sent: !inbound, incoming: decoder(), outgoing: decoder() }
    }
}

/// Bytes that are longer than a frame header and fail to decode.
const INVALID_FRAME: [u8; 64] = [0xff; 64];

struct Inner {
    host: VirtualHost,
    disk: StoreDisk,
    flaw: Rc<dyn Flaw>,
    edits_frames: bool,
    conns: RefCell<BTreeMap<ConnId, ConnState>>,
    /// Peer events held back for one event-loop iteration.
    deferred: RefCell<Vec<NetEvent>>,
}

/// A virtual host with a flaw applied. Cloning is cheap.
#[derive(Clone)]
struct FlawedHost(Rc<Inner>);

/// Returns the messages that `bytes` complete, and whether the stream is still valid. A link may have corrupted it.
fn decode_messages(decoder: &mut Decoder, bytes: &[u8]) -> (Vec<Message>, bool) {
    decoder.feed(bytes);
    let mut messages = Vec::new();
    loop {
        match decoder.next() {
            Ok(Some(message)) => messages.push(message),
            end => return (messages, end.is_ok()),
        }
    }
}

fn decode_peer_messages(body: &Bytes) -> Vec<PeerMessage> {
    PeerMessage::decode_all(body.clone()).expect("peer messages must be valid")
}

fn encode_peer_frame(messages: &[PeerMessage], out: &mut Vec<u8>) {
    let mut body = Vec::new();
    messages.iter().for_each(|message| message.encode(&mut body));
    if !body.is_empty() {
        encode(Kind::Peer, 0, &body, out);
    }
}

impl Inner {
    fn on_receive(&self, peer: Option<StoreId>, mut message: Message, out: &mut Vec<u8>) {
        match (message.kind, peer) {
            (kind, _) if self.flaw.drops(kind) => return,
            (Kind::Replication, Some(from)) => {
                let mut replication = peer::Message::decode(message.body).expect("replication messages must be valid");
                if !self.flaw.on_replication(from, &mut replication) {
                    return;
                }
                let mut body = Vec::new();
                replication.encode(&mut body);
                message.body = Bytes::from(body);
            }
            (Kind::Peer, Some(from)) => {
                let mut messages = decode_peer_messages(&message.body);
                self.flaw.on_receive(from, &mut messages);
                return encode_peer_frame(&messages, out);
            }
            (Kind::Transaction, Some(from)) => {
                let mut all = transaction::peer::Message::decode_all(message.body).expect("messages must be valid");
                all.retain_mut(|it| self.flaw.on_transaction(from, it));
                if all.is_empty() {
                    return;
                }
                let mut body = Vec::new();
                all.iter().for_each(|it| it.encode(&mut body));
                message.body = Bytes::from(body);
            }
            (Kind::Heartbeat, Some(_)) if let Ok(mut heartbeat) = StoreHeartbeat::decode(message.body.clone()) => {
                self.flaw.on_heartbeat(&mut heartbeat);
                let mut body = Vec::new();
                heartbeat.encode(&mut body);
                message.body = Bytes::from(body);
            }
            (Kind::Write | Kind::Read | Kind::Query | Kind::Eventual, None) => self.flaw.on_request(&mut message),
            (Kind::Clock, None) => message.id = self.flaw.client_clock_ns(message.id),
            _ => {}
        }
        encode(message.kind, message.id, &message.body, out);
    }

    fn on_send(&self, peer: Option<StoreId>, mut message: Message, out: &mut Vec<u8>) {
        match (message.kind, peer) {
            (Kind::Peer, Some(to)) => {
                let mut messages = decode_peer_messages(&message.body);
                self.flaw.on_send(to, &mut messages);
                return encode_peer_frame(&messages, out);
            }
            (Kind::Snapshot, Some(_)) => {
                let mut snapshot = SnapshotMessage::decode(message.body).expect("snapshot messages must be valid");
                self.flaw.on_snapshot_send(&mut snapshot);
                let mut body = Vec::new();
                snapshot.encode(&mut body);
                message.body = Bytes::from(body);
            }
            (Kind::Meta, Some(to)) => {
                let mut meta = MetaMessage::decode(message.body).expect("meta messages must be valid");
                self.flaw.on_meta_send(to, &mut meta);
                let mut body = Vec::new();
                meta.encode(&mut body);
                message.body = Bytes::from(body);
            }
            (_, None) => self.flaw.on_reply(&mut message),
            _ => {}
        }
        encode(message.kind, message.id, &message.body, out);
    }

    /// Applies the flaw to an incoming event. Returns `None` if there is no complete message to deliver.
    fn rewrite_event(&self, event: NetEvent) -> Option<NetEvent> {
        let mut conns = self.conns.borrow_mut();
        match event {
            NetEvent::Opened { conn, hello, inbound } => {
                conns.insert(conn, ConnState::new(&hello, inbound));
                Some(event)
            }
            NetEvent::Closed { conn } => {
                conns.remove(&conn);
                Some(event)
            }
            NetEvent::Received { conn, bytes } => {
                let Some(state) = conns.get_mut(&conn) else { return Some(NetEvent::Received { conn, bytes }) };
                let peer = state.peer;
                let mut out = Vec::new();
                let (messages, is_valid) = decode_messages(&mut state.incoming, &bytes);
                messages.into_iter().for_each(|message| self.on_receive(peer, message, &mut out));
                // Pass a corruption on, so that the store closes the connection itself.
                out.extend(INVALID_FRAME.iter().filter(|_| !is_valid));
                // Even a part of a message shows the store that the link works.
                Some(NetEvent::Received { conn, bytes: Bytes::from(out) })
            }
        }
    }

    fn is_client_event(&self, event: &NetEvent) -> bool {
        let (NetEvent::Opened { conn, .. } | NetEvent::Received { conn, .. } | NetEvent::Closed { conn }) = event;
        self.conns.borrow().get(conn).is_some_and(|state| state.peer.is_none())
    }

    /// Builds an event that delivers `message` as if `from` had sent it. Returns `None` if that peer is not connected.
    fn forge(&self, from: StoreId, message: &PeerMessage) -> Option<NetEvent> {
        let conns = self.conns.borrow();
        let open = conns.iter().find(|(_, state)| state.control && state.hello_sent && state.peer == Some(from));
        let (&conn, _) = open?;
        let mut out = Vec::new();
        encode_peer_frame(std::slice::from_ref(message), &mut out);
        Some(NetEvent::Received { conn, bytes: Bytes::from(out) })
    }
}

impl Host for FlawedHost {
    fn disk(&self) -> StoreDisk {
        self.0.disk.clone()
    }

    fn now(&self) -> Now {
        self.0.flaw.now(self.0.host.now())
    }

    fn cpu_ns(&self) -> u64 {
        self.0.host.cpu_ns()
    }

    fn random(&self) -> u64 {
        self.0.host.random()
    }

    fn spawn_boxed(&self, task: Task) {
        self.0.host.spawn_boxed(task);
    }

    fn connect(&self, to: &Address, hello: Hello) -> ConnId {
        self.0.host.connect(to, hello)
    }

    fn send(&self, conn: ConnId, bytes: Bytes) {
        let mut out = Vec::new();
        {
            let mut conns = self.0.conns.borrow_mut();
            let Some(state) = conns.get_mut(&conn).filter(|state| state.hello_sent) else {
                if let Some(state) = conns.get_mut(&conn) {
                    state.hello_sent = true;
                }
                return self.0.host.send(conn, bytes);
            };
            let peer = state.peer;
            let (messages, is_valid) = decode_messages(&mut state.outgoing, &bytes);
            assert!(is_valid, "the store must send valid frames");
            messages.into_iter().for_each(|message| self.0.on_send(peer, message, &mut out));
        }
        self.0.host.send(conn, Bytes::from(out));
    }

    /// The send hook of the virtual host needs complete frames.
    fn send_parts(&self, conn: ConnId, parts: Vec<Bytes>) {
        self.send(conn, parts.concat().into());
    }

    fn backlog_bytes(&self, conn: ConnId) -> usize {
        self.0.host.backlog_bytes(conn)
    }

    fn close(&self, conn: ConnId) {
        self.0.host.close(conn);
    }

    fn wake(&self) {
        self.0.host.wake();
    }

    fn poll_wait(&self, cx: &mut Context<'_>, wait: &mut Wait) -> Poll<()> {
        if wait.is_first_poll {
            wait.until_boot_ns = self.0.flaw.real_deadline_ns(wait.until_boot_ns);
        }
        self.0.host.poll_wait(cx, wait)
    }

    fn take_events(&self, out: &mut Vec<NetEvent>) {
        let inner = &self.0;
        if !inner.edits_frames {
            // `conns` stays empty, so `send` passes its bytes through too.
            return inner.host.take_events(out);
        }
        let mut events = inner.deferred.take();
        inner.host.take_events(&mut events);
        // Let the flaw read the clock first, because it detects a pause by the gap between readings.
        inner.flaw.now(inner.host.now());
        if inner.flaw.delay_peers() {
            let (deferred, now) = events.into_iter().partition(|event| !inner.is_client_event(event));
            *inner.deferred.borrow_mut() = deferred;
            events = now;
            inner.host.wake();
        }
        out.extend(events.into_iter().filter_map(|event| self.0.rewrite_event(event)));
        let forged = self.0.flaw.take_forged();
        out.extend(forged.iter().filter_map(|(from, message)| self.0.forge(*from, message)));
    }
}
