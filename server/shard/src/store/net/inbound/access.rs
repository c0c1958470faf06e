//! Accepts or rejects handshakes, and carries out the decisions of [`ringkv_core::access`].

use super::{Conn, PARTIAL_BYTES_MAX};
use crate::host::{ConnId, Host};
use crate::store::Store;
use crate::store::net::ReplyTo;
use crate::store::net::shared_frames::SharedFrames;
use bytes::Bytes;
use ringkv_core::access::{Denial, Principal, authenticate};
use ringkv_wire::frame::{Decoder, Kind};
use ringkv_wire::hello::{ANY_STORE, HandshakeStatus, Hello, Role};
use ringkv_wire::ids::Now;
use ringkv_wire::protocol::negotiate;
use ringkv_wire::status::Status;

/// Interval at which a store looks for idle connections whose token has expired, ns.
const CREDENTIAL_CHECK_NS: u64 = 500_000_000;

impl<H: Host> Store<H> {
    pub(super) fn on_handshake(&mut self, now: Now, conn: ConnId, hello: &Hello) {
        let (principal, version) = match self.validate_handshake(now, conn, hello) {
            Ok(accepted) => accepted,
            Err(status) => {
                self.counters.access_denied += u64::from(status.is_denial());
                self.log_rejected_hello(conn, hello, status);
                self.send_hello(conn, status);
                return self.host.close(conn);
            }
        };
        let open = Conn {
            role: hello.role,
            principal,
            version,
            peer: hello.from,
            link: hello.link,
            received_ns: 0,
            decoder: Decoder::new(PARTIAL_BYTES_MAX),
            partial_bytes: 0,
            shared: SharedFrames::default(),
            out: Vec::new(),
            open_reply: None,
            last_out_bytes: 0,
            in_flight: 0,
            progress: Default::default(),
        };
        self.net.conns.open.insert(conn, open);
        self.send_hello(conn, HandshakeStatus::Accepted);
        if hello.role == Role::Store {
            self.compare_epochs(hello.from, hello.epoch);
        }
    }

    fn send_hello(&self, conn: ConnId, status: HandshakeStatus) {
        let (lowest, highest) = self.config.profile.versions;
        let hello = Hello {
            versions: (if status == HandshakeStatus::Outdated { self.newest_map().version } else { lowest }, highest),
            cluster: self.map.cluster,
            role: Role::Store,
            status,
            from: self.config.id,
            epoch: self.map.epoch,
            ..Hello::client(Default::default(), Default::default())
        };
        self.host.send(conn, Bytes::copy_from_slice(&hello.encode()));
    }

    /// Returns the sender of `hello` and the protocol version of the connection, or the status of the rejection.
    fn validate_handshake(&self, now: Now, conn: ConnId, hello: &Hello) -> Result<(Principal, u16), HandshakeStatus> {
        let (me, map) = (self.config.id, self.newest_map());
        let version = negotiate(self.config.profile.versions, hello.versions);
        let version = version.ok_or(HandshakeStatus::UnsupportedVersion)?;
        // A client may leave the cluster id and the target unset. A store must name the cluster.
        if hello.cluster != map.cluster && (hello.cluster != Default::default() || hello.role == Role::Store) {
            return Err(HandshakeStatus::WrongCluster);
        }
        let principal = authenticate(&map, self.host.transport(conn), hello, now.wall_ms)?;
        let wrong_node = hello.target.node.0 != 0 && hello.target.node != me.node;
        let wrong_store = hello.target.store != ANY_STORE && hello.target.store != me.store;
        if wrong_node || (wrong_store && hello.target.node.0 != 0) {
            return Err(HandshakeStatus::WrongStore);
        }
        // A node that the map does not list yet is accepted: it brings the newer map.
        if hello.role == Role::Store && self.map.is_removed(hello.from.node) {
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
        let (conn, from) = (reply_to.conn, self.remote_name(reply_to.conn));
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
                return self.host.close(conn);
            }
        };
        self.net.conns.add_in_flight(conn, 1);
        self.reject(reply_to, status);
    }

    /// Closes the connections whose token has expired, at most twice per second. A busy connection is checked with
    /// each message instead.
    pub(crate) fn check_credentials(&mut self, now: Now) {
        if self.map.security.is_none() || now.boot_ns < self.net.conns.next_credential_check_ns {
            return;
        }
        self.net.conns.next_credential_check_ns = now.boot_ns + CREDENTIAL_CHECK_NS;
        // A failed store takes no more maps, but still answers some requests.
        let of_node = self.context.as_ref().and_then(|context| context.newest_map()).filter(|_| self.failed.is_some());
        of_node.into_iter().for_each(|map| self.offer_map(map));
        self.close_invalid_conns(now);
    }

    /// Closes the connections whose token is revoked or has expired. Their pending requests get no reply.
    pub(crate) fn close_invalid_conns(&mut self, now: Now) {
        let map = self.newest_map();
        let invalid = self.net.conns.open.iter().filter(|(_, open)| !open.principal.is_valid(&map, now.wall_ms));
        for (conn, sender) in invalid.map(|(&conn, open)| (conn, open.principal.clone())).collect::<Vec<_>>() {
            tracing::info!(
                "closed a connection of {sender} at {}: it is revoked or has expired",
                self.remote_name(conn)
            );
            self.net.conns.remove(conn);
            self.host.close(conn);
        }
    }
}
