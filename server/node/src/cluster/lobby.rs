//! The server of a node that has no cluster yet. It answers admin requests only (`wire/PROTOCOL.md` §6.7).
//!
//! The lobby remembers which nodes are waiting to join, so that [`Command::Init`] can found a cluster of all of them.
//! A secured lobby has no tokens yet, so it answers only the holder of a node's certificate.

use crate::cluster::init;
use crate::cluster::seeds::Seeds;
use crate::host::listener::{HELLO_TIMEOUT, reject};
use crate::tls::Tls;
use ringkv_net::Stream;
use ringkv_shard::host::Transport;
use ringkv_wire::frame::{self, Decoder, Kind, Message};
use ringkv_wire::hello::{HandshakeStatus, Hello, Role};
use ringkv_wire::ids::{ClientId, Incarnation, StoreId};
use ringkv_wire::limits::ADMIN_REQUEST_BYTES_MAX;
use ringkv_wire::msg::admin::{AdminReply, AdminRequest, Command};
use ringkv_wire::ring::topology::{ClusterMap, NodeProfile};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::rc::Rc;
use std::time::{Duration, Instant};
use tokio::io::AsyncReadExt;
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::time::timeout;

/// How long a node counts as waiting after its last `Join`. With a seed that times out, its rounds take 2.25 s.
pub(super) const WAITING_WINDOW: Duration = Duration::from_secs(3);
/// Maximum number of waiting nodes that are remembered. Further nodes join after the cluster is founded.
const WAITING_MAX: usize = 1024;
/// Maximum number of open admin connections. Further ones are closed at once.
const CONNECTIONS_MAX: u32 = 512;

pub(super) struct Lobby {
    pub profile: NodeProfile,
    pub seeds: Seeds,
    pub tls: Option<Tls>,
    /// Takes a first map to the task that owns the data directory. That task accepts at most one.
    pub founded: mpsc::Sender<ClusterMap>,
    /// The last `Init` and the time of its first attempt, so that a retry does not restart the wait.
    pub last_init: Cell<Option<(u64, Instant)>>,
    /// The other nodes that have sent `Join`, with the time of the last one.
    waiting: RefCell<BTreeMap<Incarnation, (NodeProfile, Instant)>>,
    /// The node's first map, once it is durable.
    map: watch::Sender<Option<ClusterMap>>,
    connections: Semaphore,
}

impl Lobby {
    /// Returns the lobby, and the receiver of the first map that an `Init` builds.
    pub fn new(profile: NodeProfile, seeds: Seeds, tls: Option<Tls>) -> (Lobby, mpsc::Receiver<ClusterMap>) {
        let (founded, receiver) = mpsc::channel(1);
        let map = watch::Sender::new(None);
        let connections = Semaphore::new(CONNECTIONS_MAX as usize);
        let (last_init, waiting) = Default::default();
        (Lobby { profile, seeds, tls, founded, last_init, waiting, map, connections }, receiver)
    }

    /// Serves a connection whose hello has been read.
    pub fn admit(self: &Rc<Lobby>, stream: Stream, transport: Transport, hello: Hello) {
        let may_administer =
            hello.role == Role::Admin && matches!(transport, Transport::Unsecured | Transport::Certified(_));
        let lobby = self.clone();
        tokio::task::spawn_local(async move {
            // Other senders are rejected at once, and must not take the permits of administration.
            let permit = may_administer.then(|| lobby.connections.try_acquire());
            let Ok(_permit) = permit.transpose() else { return };
            if let Err(e) = lobby.serve(stream, may_administer).await {
                tracing::debug!(error = %e, "closing a connection");
            }
        });
    }

    /// Answers the pending requests with the node's durable first `map`, and waits briefly until the replies are sent.
    pub async fn close(&self, map: ClusterMap) {
        self.map.send_replace(Some(map));
        let _ = timeout(Duration::from_millis(250), self.connections.acquire_many(CONNECTIONS_MAX)).await;
    }

    /// Returns the waiting nodes: this node first, and the others by name, with `n9` before `n10`.
    pub fn waiting_nodes(&self) -> Vec<NodeProfile> {
        let waiting = self.waiting.borrow();
        let recent = waiting.values().filter(|(_, at)| at.elapsed() < WAITING_WINDOW).map(|(profile, _)| profile);
        let mut nodes: Vec<NodeProfile> = std::iter::once(&self.profile).chain(recent).cloned().collect();
        nodes[1..].sort_by(|a, b| (a.name.len(), &a.name).cmp(&(b.name.len(), &b.name)));
        nodes
    }

    async fn serve(&self, mut stream: Stream, may_administer: bool) -> io::Result<()> {
        let cluster = self.map.borrow().as_ref().map(|map| map.cluster);
        match cluster {
            Some(cluster) => return reject(stream, HandshakeStatus::Starting, cluster).await,
            None if !may_administer => {
                return reject(stream, HandshakeStatus::NoCluster, Default::default()).await;
            }
            None => {}
        }
        let incarnation = ClientId(u128::from(self.profile.incarnation.0).to_le_bytes());
        let role = Role::Store;
        let status = HandshakeStatus::Accepted;
        stream.send(&Hello { role, status, ..Hello::client(incarnation, StoreId::default()) }.encode()).await?;
        let mut decoder = Decoder::new(ADMIN_REQUEST_BYTES_MAX);
        loop {
            let message = timeout(HELLO_TIMEOUT, read_message(&mut stream, &mut decoder)).await??;
            if message.kind != Kind::Admin {
                return Err(io::Error::other(format!("a node without a cluster cannot answer {:?}", message.kind)));
            }
            let reply = match AdminRequest::decode(&message.body) {
                // An `Init` whose sender has given up must not found a cluster later.
                Ok(request) => tokio::select! {
                    biased;
                    reply = self.answer(request) => reply,
                    () = closed(&stream) => return Ok(()),
                },
                Err(e) => AdminReply::Refused(format!("the request is invalid: {e}; use a kvctl of this version")),
            };
            let mut out = Vec::new();
            frame::encode_with(Kind::AdminReply, message.id, &mut out, |body| reply.encode(body));
            timeout(HELLO_TIMEOUT, stream.send(&out)).await??;
        }
    }

    async fn answer(&self, request: AdminRequest) -> AdminReply {
        match request.command {
            Command::Join(profile) => self.remember(profile),
            Command::Init(options) => {
                let mut maps = self.map.subscribe();
                tokio::select! {
                    biased;
                    Ok(map) = maps.wait_for(Option::is_some) => {
                        map.as_ref().map_or(AdminReply::NoCluster, |map| init::reply_from_map(map, request.id))
                    }
                    reply = init::run(self, request.id, options) => reply,
                }
            }
            _ => AdminReply::NoCluster,
        }
    }

    fn remember(&self, profile: NodeProfile) -> AdminReply {
        if let Err(reason) = profile.validate() {
            return AdminReply::Refused(reason);
        }
        let mut waiting = self.waiting.borrow_mut();
        waiting.retain(|&incarnation, (_, at)| incarnation != profile.incarnation && at.elapsed() < WAITING_WINDOW);
        if profile.incarnation != self.profile.incarnation && waiting.len() < WAITING_MAX {
            waiting.insert(profile.incarnation, (profile, Instant::now()));
        }
        AdminReply::NoCluster
    }
}

async fn read_message(stream: &mut Stream, decoder: &mut Decoder) -> io::Result<Message> {
    let mut chunk = [0; 4096];
    loop {
        if let Some(message) = decoder.next().map_err(io::Error::other)? {
            return Ok(message);
        }
        match stream.read(&mut chunk).await? {
            0 => return Err(io::ErrorKind::UnexpectedEof.into()),
            n => decoder.feed(&chunk[..n]),
        }
    }
}

/// Waits until the remote end has closed the connection. Never returns if further input arrives first.
async fn closed(stream: &Stream) {
    if let Ok(1..) = stream.socket().peek(&mut [0]).await {
        std::future::pending().await
    }
}
