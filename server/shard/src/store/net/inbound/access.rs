//! Accepts or rejects handshakes, and carries out the decisions of [`ringkv_core::access`].

use super::{Conn, PARTIAL_BYTES_MAX};
use crate::host::{ConnId, Transport};
use crate::store::handlers::NetHandler;
use crate::store::net::ReplyTo;
use crate::store::net::shared_frames::SharedFrames;
use bytes::Bytes;
use ringkv_core::access::{Denial, Principal, authenticate};
use ringkv_core::client_clock::ClientClock;
use ringkv_core::share::Tenant;
use ringkv_wire::frame::{Decoder, Kind};
use ringkv_wire::hello::{ANY_STORE, HandshakeStatus, Hello, Role};
use ringkv_wire::ids::{Now, StoreId};
use ringkv_wire::protocol::negotiate;
use ringkv_wire::status::Status;

/// Interval at which a store looks for idle connections whose token has expired, ns.
const CREDENTIAL_CHECK_NS: u64 = 500_000_000;

impl NetHandler<'_> {
    /// Answers the hello of an inbound connection. Returns the remote store if it has accepted one.
    pub(crate) fn on_handshake(&mut self, now: Now, conn: ConnId, hello: &Hello) -> Option<StoreId> {
        // A client that asks several seeds at once closes the slower connections.
        let transport = self.env.host.transport(conn)?;
        let (principal, version) = match self.validate_handshake(now, transport, hello) {
            Ok(accepted) => accepted,
            Err(status) => {
                self.counters.access_denied += u64::from(status.is_denial());
                self.env.log_rejected_hello(conn, hello, status);
                self.send_hello(conn, status, 0);
                self.env.host.close(conn);
                return None;
            }
        };
        let open = Conn {
            role: hello.role,
            tenant: Tenant::of(&principal),
            principal,
            version,
            peer: hello.from,
            link: hello.link,
            is_accepted: false,
            has_carried_meta: false,
            has_left: false,
            opened_ns: now.boot_ns,
            received_ns: 0,
            clock: ClientClock::new(now.boot_ns),
            decoder: Decoder::new(PARTIAL_BYTES_MAX),
            partial_bytes: 0,
            shared: SharedFrames::default(),
            out: Vec::new(),
            open_reply: None,
            last_out_bytes: 0,
            in_flight: 0,
            progress: Default::default(),
        };
        self.net.conns.insert(conn, open);
        let stamps_updates = hello.role == Role::Client;
        self.send_hello(conn, HandshakeStatus::Accepted, if stamps_updates { now.wall_ms } else { 0 });
        (hello.role == Role::Store).then_some(hello.from)
    }

    fn send_hello(&self, conn: ConnId, status: HandshakeStatus, time_ms: u64) {
        let (lowest, highest) = self.env.config.profile.versions;
        let listed = self.env.map.address(self.env.config.id).filter(|it| **it == self.env.config.profile.address);
        let hello = Hello {
            versions: (
                if status == HandshakeStatus::Outdated { self.env.newest_map().version } else { lowest },
                highest,
            ),
            cluster: self.env.map.cluster,
            role: Role::Store,
            status,
            from: self.env.config.id,
            epoch: self.env.map.epoch,
            address: listed.map_or(0, |address| address.fingerprint()),
            time_ms,
            ..Hello::client(Default::default(), Default::default())
        };
        self.env.host.send(conn, Bytes::copy_from_slice(&hello.encode()));
    }

    /// Returns the sender of `hello` and the protocol version of the connection, or the status of the rejection.
    fn validate_handshake(
        &self,
        now: Now,
        transport: Transport,
        hello: &Hello,
    ) -> Result<(Principal, u16), HandshakeStatus> {
        let me = self.env.config.id;
        let map = self.env.newest_map();
        let version = negotiate(self.env.config.profile.versions, hello.versions);
        let version = version.ok_or(HandshakeStatus::UnsupportedVersion)?;
        // A client may leave the cluster id and the target unset. A store must name the cluster.
        if hello.cluster != map.cluster && (hello.cluster != Default::default() || hello.role == Role::Store) {
            return Err(HandshakeStatus::WrongCluster);
        }
        let principal = authenticate(&map, transport, hello, now.wall_ms)?;
        let wrong_node = hello.target.node.0 != 0 && hello.target.node != me.node;
        let wrong_store = hello.target.store != ANY_STORE && hello.target.store != me.store;
        if wrong_node || (wrong_store && hello.target.node.0 != 0) {
            return Err(HandshakeStatus::WrongStore);
        }
        // A node that the map does not list yet is accepted: it brings the newer map.
        if hello.role == Role::Store && map.is_expelled(hello.from.node) {
            return Err(HandshakeStatus::Removed);
        }
        if hello.role == Role::Store && version < map.version {
            return Err(HandshakeStatus::Outdated);
        }
        Ok((principal, version))
    }

    /// Responds to a message of `kind` that the store does not handle.
    #[cold]
    pub(super) fn deny(&mut self, reply_to: ReplyTo, kind: Kind, denial: Denial) {
        let conn = reply_to.conn;
        let from = self.env.remote_name(reply_to.conn);
        let status = match denial {
            Denial::Undecided(status) => status,
            Denial::Lacks(grant) => {
                let Some(sender) = self.net.conns.principal(conn) else { return };
                tracing::warn!(
                    "refused a request of {sender} at {from}, which lacks the grant {grant}; if it needs that, create \
                     another token"
                );
                self.counters.access_denied += 1;
                Status::Forbidden
            }
            Denial::WrongKind => {
                tracing::warn!(
                    "closed a connection from {from}, which sent a message of kind {} that it may not send; run the \
                     same ringkv release on both sides",
                    kind as u8
                );
                self.net.conns.remove(conn);
                return self.env.host.close(conn);
            }
        };
        self.net.conns.add_in_flight(conn, 1);
        self.replies().reject(reply_to, status);
    }

    /// Closes the connections whose token is revoked or has expired. Their pending requests get no reply.
    pub(crate) fn close_invalid_conns(&mut self, now: Now) {
        let map = self.env.newest_map();
        // A store has no token that could expire, so only a new map can make its connections invalid.
        let is_new_map = std::mem::replace(&mut self.net.conns.checked_epoch, map.epoch) != map.epoch;
        let conns = &self.net.conns;
        let stores = is_new_map.then(|| conns.open.iter().filter(|(_, open)| open.role == Role::Store));
        let checked = conns.clients().chain(stores.into_iter().flatten());
        let invalid = checked.filter(|(_, open)| !open.principal.is_valid(&map, now.wall_ms));
        for (conn, sender) in invalid.map(|(&conn, open)| (conn, open.principal.clone())).collect::<Vec<_>>() {
            tracing::info!(
                "closed a connection of {sender} at {}: it is revoked or has expired",
                self.env.remote_name(conn)
            );
            self.net.conns.remove(conn);
            self.env.host.close(conn);
        }
    }

    /// Returns whether it is time to look for expired tokens, at most twice per second. A busy connection is checked
    /// with each message instead.
    pub(crate) fn take_credential_check(&mut self, now: Now) -> bool {
        let is_due = self.env.map.security.is_some() && now.boot_ns >= self.net.conns.next_credential_check_ns;
        if is_due {
            self.net.conns.next_credential_check_ns = now.boot_ns + CREDENTIAL_CHECK_NS;
        }
        is_due
    }
}
