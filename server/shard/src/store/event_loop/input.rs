//! Dispatches network input: the events of connections, decoded messages, and the writes that leave the write queue.

use crate::host::{ConnId, NetEvent};
use crate::store::Store;
use crate::store::cluster::StoreCommand;
use crate::store::consensus::requests::write::Passed;
use crate::store::handlers::event::Event;
use crate::store::net::{Deferred, Inbound, ReplyTo};
use crate::store::slice;
use crate::store::wal::WriteInput;
use bytes::Bytes;
use ringkv_storage::throttle::scheduler::Activity;
use ringkv_wire::eventual::peer::Message;
use ringkv_wire::frame::Kind;
use ringkv_wire::ids::{Now, StoreId};
use ringkv_wire::msg::admin::AdminReply;
use ringkv_wire::msg::meta::MetaMessage;
use ringkv_wire::msg::peer::PeerMessage;
use ringkv_wire::msg::query::{QueryKind, QueryRequest};
use ringkv_wire::msg::snapshot::SnapshotMessage;
use ringkv_wire::status::Status;
use ringkv_wire::transaction;

/// The number of keys from which a connection's replies are worth a send of their own before its next request.
const PIPELINED_KEYS_MIN: u64 = 128;

impl Store {
    /// Processes all peer events, and as many client events as the slice allows. Returns whether the input
    /// consisted of reads that need no timer, as do the functions that handle its pieces.
    pub(super) fn process_net_events(&mut self, now: Now, mut events: Vec<NetEvent>) -> bool {
        let mut has_only_reads = !events.is_empty() || self.net.has_deferred_input();
        let has_write_work = self.has_write_work(now);
        let mut is_direct = self.net.begin_input(&self.env, now, &events, has_write_work);
        // A handshake is processed before the next event is classified, which may be that connection's data.
        for event in events.drain(..) {
            let urgent = if is_direct { Some(event) } else { self.net.defer_client_event(&self.env, event) };
            has_only_reads &= urgent.is_none_or(|event| self.on_net_event(now, event));
            is_direct = is_direct && !self.net.is_slice_spent() && !self.net.has_queued_input();
        }
        self.net.recycle_events(events);
        if !is_direct {
            while let Some(input) = self.net.next_deferred(&self.env) {
                has_only_reads &= self.on_deferred(now, input);
            }
            self.counters.ingress_deferred += u64::from(self.net.has_deferred_input());
        }
        has_only_reads
    }

    fn on_deferred(&mut self, now: Now, input: Deferred) -> bool {
        match input {
            Deferred::Event(event) => self.on_net_event(now, event),
            Deferred::Rest(conn, None) => self.on_messages(now, conn),
            Deferred::Rest(conn, Some(read)) => {
                let needs_no_timer = self.reads().on_read_parts(now, read);
                let has_only_reads = self.end_quantum_if_due(now, conn) || self.on_messages(now, conn);
                needs_no_timer && has_only_reads
            }
        }
    }

    /// Handles the complete messages of `conn` until its quantum ends, and at least one.
    fn on_messages(&mut self, now: Now, conn: ConnId) -> bool {
        let mut has_only_reads = self.events.is_empty();
        // Large input must lengthen the timeouts before any replica takes another step.
        self.dispatch_events(now);
        let mut keys_sent = self.keys_read();
        while let Some(message) = self.net().next_message(now, conn) {
            // If pipelined reads got their replies together, the client and the store would alternate.
            let is_read = matches!(message.kind, Kind::Read | Kind::Eventual);
            if is_read && self.keys_read() >= keys_sent + PIPELINED_KEYS_MIN {
                self.send_early_replies();
                keys_sent = self.keys_read();
            }
            if !message.kind.is_between_stores() {
                self.net.spend(slice::REQUEST_COST + message.body.len());
            }
            has_only_reads &= self.on_message(now, message) && self.events.is_empty();
            self.dispatch_events(now);
            if self.end_quantum_if_due(now, conn) {
                break;
            }
        }
        has_only_reads
    }

    /// Defers the further input of `conn` if it must wait, and returns whether it must.
    #[inline]
    fn end_quantum_if_due(&mut self, now: Now, conn: ConnId) -> bool {
        self.net.end_slice_if_nearly_spent();
        let must_wait = self.net.must_wait(conn);
        if must_wait {
            self.net().end_decoding(now, conn);
            self.net.defer_rest(conn);
        }
        must_wait
    }

    fn on_net_event(&mut self, now: Now, event: NetEvent) -> bool {
        match event {
            NetEvent::Opened { conn, hello, inbound } => {
                let peer = match inbound {
                    true => self.net().on_handshake(now, conn, &hello),
                    false => self.net().on_link_opened(now, conn, &hello),
                };
                peer.into_iter().for_each(|peer| self.integrity().greet(now, conn, peer));
            }
            NetEvent::Received { conn, bytes } if self.net.links.awaits_greeting(conn) => {
                if let Some((peer, body)) = self.net().take_greeting(now, conn, bytes) {
                    self.on_greeting(now, conn, peer, body);
                }
            }
            NetEvent::Received { conn, bytes } if self.net.links.is_established(conn) => {
                if let Some(replies) = self.net().take_replies(now, conn, bytes) {
                    self.on_peer_messages(now, replies.peer, replies.raft);
                    for body in replies.meta {
                        self.on_meta_frame(now, conn, replies.peer, body);
                    }
                }
            }
            NetEvent::Received { conn, bytes } => {
                self.net().on_received(now, conn, bytes);
                return self.on_messages(now, conn);
            }
            NetEvent::Closed { conn } => {
                self.net.conns.accepted_peer(conn).inspect(|&peer| self.integrity.lineage.on_disconnected(peer));
                if let Some(peer) = self.net.links.dialed_at_listed_address(conn) {
                    self.integrity.lineage.on_unreachable(peer);
                    self.use_accepted_links(now);
                }
                self.net().on_closed(now, conn);
            }
        }
        false
    }

    fn on_greeting(&mut self, now: Now, conn: ConnId, peer: StoreId, body: Bytes) {
        let epoch = self.integrity().on_greeting(now, conn, peer, body);
        // A store that has found its rollback must stop its replicas before it sends anything.
        self.dispatch_events(now);
        self.use_accepted_links(now);
        if let Some(epoch) = epoch.filter(|_| self.net.conns.is_open(conn)) {
            // The answers to the peer's messages are dropped until the links to it are open.
            self.net.links.retry_now(peer);
            self.cluster().on_greeted(peer, epoch);
        }
    }

    /// Starts to send over the links whose greetings are accepted, unless the store still waits for a peer.
    pub(super) fn use_accepted_links(&mut self, now: Now) {
        while !self.integrity.lineage.is_starting()
            && let Some((peer, epoch)) = self.net.links.establish_next()
        {
            self.eventual().pull_soon(now, Some(peer));
            self.cluster().on_greeted(peer, epoch);
            self.cluster.wake();
        }
    }

    fn on_message(&mut self, now: Now, Inbound { kind, body, reply_to, peer, link }: Inbound) -> bool {
        let conn = reply_to.conn;
        let bytes = body.len();
        match kind {
            Kind::Write | Kind::Read | Kind::Query | Kind::Eventual if self.integrity.lineage.is_starting() => {
                self.replies().reject(reply_to, Status::Starting);
            }
            Kind::Greeting => self.on_greeting(now, conn, peer, body),
            Kind::Write => self.writes().on_write_request(reply_to, body),
            Kind::Read => return self.reads().on_read_request(now, reply_to, body),
            Kind::Query => match QueryRequest::decode(body) {
                // A client's transaction has the wire format of a query.
                Ok(request) if request.query.kind == QueryKind::Transaction => {
                    self.transactions().on_transaction_request(now, reply_to, &request.header, request.query.payload);
                }
                Ok(request) => self.reads().on_query_request(now, reply_to, request),
                Err(_) => self.replies().reject(reply_to, Status::Malformed),
            },
            Kind::Eventual => {
                let keys_before = self.keys_read();
                let needs_no_timer = self.eventual().on_eventual_request(now, reply_to, body);
                self.net.spend((self.keys_read() - keys_before) as usize * slice::LOOKUP_COST);
                return needs_no_timer;
            }
            Kind::Map => self.replies().on_map_request(reply_to, body),
            Kind::Admin => self.run_admin_request(now, reply_to, &body),
            Kind::Status => Activity::Status.run(|| self.on_status_request(reply_to, &body)),
            Kind::Clock | Kind::Refusals => unreachable!("the connection takes the messages that get no reply"),
            Kind::Progress => self.events.push(Event::LargeInput(reply_to.id)),
            Kind::Heartbeat => match self.health().on_heartbeat(now, peer, link, body) {
                Ok(true) => {}
                Ok(false) => self.net().disconnect(now, peer),
                Err(error) => self.net().close_malformed(conn, peer, "heartbeat", error),
            },
            Kind::Peer => match PeerMessage::decode_all(body) {
                Ok(messages) => self.on_peer_messages(now, peer, messages),
                Err(error) => self.net().close_malformed(conn, peer, "Raft", error),
            },
            Kind::Snapshot => match SnapshotMessage::decode(body) {
                Ok(message) => self.snapshots().on_snapshot_message(now, peer, message),
                Err(error) => self.net().close_malformed(conn, peer, "snapshot", error),
            },
            Kind::Meta => self.on_meta_frame(now, conn, peer, body),
            Kind::Transaction if self.integrity.lineage.is_starting() => {}
            // The vote of a copy of the cluster would commit a part that the original shard lacks.
            Kind::Transaction if self.integrity.lineage.is_unverified(&self.env.map, peer) => {}
            Kind::Transaction => match transaction::peer::Message::decode_all(body) {
                Ok(messages) => self.consensus.transactions.receive(peer, messages),
                Err(error) => self.net().close_malformed(conn, peer, "transaction", error),
            },
            Kind::Replication => match Message::decode(body) {
                Ok(message) => self.eventual().on_replication_message(peer, message, bytes),
                Err(error) => self.net().close_malformed(conn, peer, "replication", error),
            },
            _ => self.replies().reject(reply_to, Status::Malformed),
        }
        false
    }

    fn on_meta_frame(&mut self, now: Now, conn: ConnId, peer: StoreId, body: Bytes) {
        // Several stores may send the same map, and decoding a large one takes milliseconds.
        if MetaMessage::map_epoch(&body).is_some_and(|epoch| !self.cluster().lacks_epoch(epoch)) {
            return self.integrity.lineage.on_meta_message(now.boot_ns, peer);
        }
        match MetaMessage::decode(body) {
            Ok(MetaMessage::Digest(digest)) => self.integrity().on_digest(now, peer, digest),
            Ok(message) => {
                self.integrity.lineage.on_meta_message(now.boot_ns, peer);
                self.cluster().receive_meta_message(now, peer, message);
            }
            Err(error) => self.net().close_malformed(conn, peer, "meta", error),
        }
    }

    fn on_peer_messages(&mut self, now: Now, from: StoreId, messages: Vec<PeerMessage>) {
        for message in messages {
            self.replication().receive_peer_message(now, from, message);
            // A store that has found a rollback must not grant a vote that follows in the same frame.
            self.dispatch_events(now);
        }
    }

    fn run_admin_request(&mut self, now: Now, reply_to: ReplyTo, body: &[u8]) {
        let reply = match self.cluster().on_admin_request(reply_to, body) {
            None => return,
            Some(StoreCommand::Compact { id }) => self.background().on_compact_request(id),
            Some(StoreCommand::Verify { id }) => self.integrity().on_verify_request(now, id),
            Some(StoreCommand::Repair) => {
                self.eventual().pull_soon(now, None);
                AdminReply::Done { epoch: self.env.map.epoch }
            }
        };
        self.replies().send_admin_reply(reply_to, &reply);
    }

    /// Passes the writes that may leave the write queue to their replicas. Requests that leave together share entries.
    pub(super) fn release_writes(&mut self, now: Now, is_slice_spent: bool) {
        let open_writes = self.consensus.pending_operations() + self.eventual.open_writes;
        let keys_read = self.keys_read();
        self.wal.writes.observe_load(&self.env, now, keys_read, open_writes, self.wal.batches_in_flight() > 0);
        let is_postponed = self.wal.writes.postpone(now, self.consensus.applying.is_behind(), is_slice_spent);
        if !is_postponed && self.wal.writes.try_release(now, &mut self.counters) {
            while let Some(input) = self.wal.next_released(&self.env, now) {
                self.run_write(now, input);
            }
            self.writes().propose_open_entries(now);
        }
        if self.wal.writes.has_waiting() {
            while let Some(input) = self.wal.next_waiting(&self.env, now) {
                self.run_write(now, input);
            }
            self.writes().propose_open_entries(now);
        }
    }

    fn run_write(&mut self, now: Now, input: WriteInput) {
        match input {
            WriteInput::Request(reply_to, request) => {
                self.writes().handle_write(now, reply_to, request, Passed::Nothing)
            }
            WriteInput::Append(from, message) => self.replication().on_peer_message(now, from, message),
        }
    }
}
