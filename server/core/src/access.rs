//! The policy of access control: who may connect, and which messages they may send. See `docs/design/security.md`.
//!
//! A store calls [`authenticate`] for each hello and [`authorize`] for each message, and nothing else checks rights.
//! The matches in this module have no wildcard arms, so a new kind of message or command does not compile without a
//! rule.

use bytes::Bytes;
use ringkv_wire::access::{Grant, Right, TokenInfo};
use ringkv_wire::entry::EntryOperations;
use ringkv_wire::eventual::request::{Operations, Request};
use ringkv_wire::frame::{Kind, Message};
use ringkv_wire::hello::{HandshakeStatus, Hello, Role};
use ringkv_wire::ids::{KeyspaceId, NodeId};
use ringkv_wire::msg::admin::{AdminRequest, Command};
use ringkv_wire::msg::client::StatusRequest;
use ringkv_wire::msg::client::{ReadRequest, WriteRequest};
use ringkv_wire::msg::query::{QueryKind, QueryRequest};
use ringkv_wire::ring::topology::ClusterMap;
use ringkv_wire::status::Status;
use ringkv_wire::transaction;
use std::fmt;

pub use ringkv_wire::access::Transport;

/// The authenticated sender of a connection's messages.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Principal {
    /// Any sender in a cluster that is not secured. It has all rights.
    Anyone,
    /// This member of the cluster. It has all rights.
    Node(NodeId),
    /// The holder of this token.
    Token(Box<TokenInfo>),
}

/// The reason why a store does not handle a message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Denial {
    /// The sender's token lacks this grant. The store replies with [`Status::Forbidden`].
    Lacks(Grant),
    /// The store cannot tell which grant the request needs, and replies with this status.
    Undecided(Status),
    /// The sender may never send this kind of message. The store closes the connection.
    WrongKind,
}

impl Principal {
    /// Returns the sender's token, if it has authenticated with one.
    pub fn token(&self) -> Option<&TokenInfo> {
        if let Principal::Token(token) = self { Some(token) } else { None }
    }

    /// Returns whether the sender has `right` on the whole cluster.
    pub fn has(&self, right: Right) -> bool {
        self.token().is_none_or(|token| token.allows(right, None))
    }

    /// Returns whether the sender may stay connected at `wall_ms`, given the store's newest `map`.
    pub fn is_valid(&self, map: &ClusterMap, wall_ms: u64) -> bool {
        match (self, &map.security) {
            (Principal::Node(node), _) => !map.is_expelled(*node),
            (Principal::Anyone, None) => true,
            (Principal::Anyone, Some(_)) | (Principal::Token(_), None) => false,
            (Principal::Token(token), Some(security)) => {
                let is_same = |it: &TokenInfo| (&it.grants, it.expires_ms) == (&token.grants, token.expires_ms);
                !token.has_expired(wall_ms) && security.token(&token.hash).is_some_and(is_same)
            }
        }
    }

    /// Returns the [`TokenInfo::origin`] of a token that the sender creates.
    pub fn origin(&self) -> Option<NodeId> {
        if let Principal::Node(node) = self { Some(*node) } else { self.token()?.origin }
    }
}

/// Names the sender in the log.
impl fmt::Display for Principal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Principal::Anyone => f.write_str("a client"),
            Principal::Node(node) => write!(f, "the key of node {node}"),
            Principal::Token(token) => write!(f, "token {}", token.name),
        }
    }
}

/// Identifies the sender of `hello`, at the wall-clock time `wall_ms`.
///
/// # Errors
/// The status with which the store must reject the handshake.
pub fn authenticate(
    map: &ClusterMap,
    transport: Transport,
    hello: &Hello,
    wall_ms: u64,
) -> Result<Principal, HandshakeStatus> {
    match (transport, &map.security) {
        (Transport::Removed, _) => Err(HandshakeStatus::Removed),
        (Transport::Node(node), _) if map.is_expelled(node) => Err(HandshakeStatus::Removed),
        (Transport::Node(node), _) if hello.role != Role::Store || hello.from.node == node => Ok(Principal::Node(node)),
        (Transport::Unsecured, None) => Ok(Principal::Anyone),
        _ if hello.role == Role::Store => Err(HandshakeStatus::NotANode),
        // A node with TLS cannot authenticate a client if its map has no tokens, so it refuses the client.
        (_, None) | (Transport::Unsecured, Some(_)) => Err(HandshakeStatus::NoToken),
        (_, Some(security)) => {
            let token = match (hello.token, transport) {
                (Some(token), _) => security.authenticate(&token, map.epoch, wall_ms)?,
                (None, Transport::Certified(authority)) => {
                    security.token(&authority).ok_or(HandshakeStatus::NoToken)?
                }
                (None, _) => return Err(HandshakeStatus::NoToken),
            };
            Ok(Principal::Token(Box::new(token.clone())))
        }
    }
}

/// Decides whether `sender`, connected with `role`, may send `message`. `map` gives the names of the keyspaces.
///
/// A request is allowed or refused as a whole. Only a token without the right on the whole cluster makes the function
/// decode a read or a write.
///
/// # Errors
/// The [`Denial`], which says how the store must respond.
#[inline]
pub fn authorize(map: &ClusterMap, sender: &Principal, role: Role, message: &Message) -> Result<(), Denial> {
    let check: fn(&ClusterMap, &TokenInfo, &Bytes) -> Result<(), Denial> = match message.kind {
        Kind::Peer
        | Kind::Snapshot
        | Kind::Progress
        | Kind::Meta
        | Kind::Replication
        | Kind::Heartbeat
        | Kind::Transaction
        | Kind::Greeting => {
            return if role == Role::Store && sender.token().is_none() { Ok(()) } else { Err(Denial::WrongKind) };
        }
        Kind::WriteReply
        | Kind::ReadReply
        | Kind::MapReply
        | Kind::StatusReply
        | Kind::Refused
        | Kind::AdminReply
        | Kind::QueryReply
        | Kind::EventualReply => return Err(Denial::WrongKind),
        // A reading affects only the reads of its own connection.
        Kind::Clock => return Ok(()),
        // A report changes only the status, as a flood of requests could.
        Kind::Refusals => return Ok(()),
        // Every client routes by the map. The store removes the secrets from the client's copy.
        Kind::Map => return Ok(()),
        Kind::Status if message.body == StatusRequest::Clock.body() => return Ok(()),
        // The store leaves out the keyspaces of other tenants.
        Kind::Status if message.body == StatusRequest::Usage.body() => return Ok(()),
        Kind::Status => |_, token, _| require(token, Grant::cluster(Right::Monitor)),
        // A certificate stands in for a key that a fork has deleted, but a former member has one too.
        Kind::Admin if matches!(sender, Principal::Node(id) if map.node(*id).is_none_or(|it| it.key.is_none())) => {
            return Err(Denial::Lacks(Grant::cluster(Right::Admin)));
        }
        Kind::Admin => check_admin,
        Kind::Read => check_read,
        Kind::Write => check_write,
        Kind::Query => check_query,
        Kind::Eventual => check_eventual,
    };
    sender.token().map_or(Ok(()), |token| check(map, token, &message.body))
}

/// Returns the grant that the sender of `command` needs.
pub fn required_grant(command: &Command) -> Grant {
    match command {
        Command::Join(_) => Grant::cluster(Right::Join),
        Command::Plan(_) => Grant::cluster(Right::Monitor),
        Command::RecordBackup => Grant::cluster(Right::Read),
        Command::CreateKeyspace { name, replicas: None, shards: None, .. }
        | Command::EnsureKeyspace { name, .. }
        | Command::SetQuorums { name, .. }
        | Command::WatchKeyspace { name, .. }
        | Command::DropKeyspace { name, .. } => Grant::keyspace(Right::Admin, name),
        // The counts of any pool concern all keyspaces. They use up pools and replicas, multiply the disk space, become
        // the default of later keyspaces, and can prevent a drain or the reset of a store.
        Command::CreateKeyspace { .. }
        | Command::AlterKeyspace { .. }
        | Command::LimitKeyspace { .. }
        | Command::Init(_)
        | Command::Drain(_)
        | Command::Activate(_)
        | Command::EvictLeaders { .. }
        | Command::Remove(_)
        | Command::ForceRemove(_)
        | Command::Evict { .. }
        | Command::PlanRecovery { .. }
        | Command::Recover { .. }
        | Command::RaiseVersions { .. }
        | Command::RecordRestore(_)
        | Command::Split(_)
        | Command::Configure(_)
        | Command::Compact
        | Command::Repair
        | Command::Verify
        | Command::AcceptClock { .. }
        | Command::LeaseRestart { .. }
        | Command::CreateToken { .. }
        | Command::RevokeToken { .. }
        | Command::ListTokens
        | Command::Rotate { .. }
        | Command::RecordRepin { .. }
        | Command::ReplaceTrust { .. } => Grant::cluster(Right::Admin),
    }
}

fn require(token: &TokenInfo, grant: Grant) -> Result<(), Denial> {
    if token.allows(grant.right, grant.keyspace.as_deref()) { Ok(()) } else { Err(Denial::Lacks(grant)) }
}

fn malformed<E>(_: E) -> Denial {
    Denial::Undecided(Status::Malformed)
}

/// Checks `right` on each of `keyspaces`.
fn require_on(
    map: &ClusterMap,
    token: &TokenInfo,
    right: Right,
    keyspaces: impl IntoIterator<Item = KeyspaceId>,
) -> Result<(), Denial> {
    let mut last = None;
    for id in keyspaces.into_iter().filter(|&id| last.replace(id) != Some(id)) {
        match map.keyspaces.binary_search_by_key(&id, |info| info.id).map(|at| &map.keyspaces[at].name) {
            Ok(name) if token.allows(right, Some(name)) => {}
            Ok(name) => return Err(Denial::Lacks(Grant::keyspace(right, name))),
            // The store may get a newer map before it executes the request, so an unknown ID must not pass.
            Err(_) if id >= map.next_keyspace => return Err(Denial::Undecided(Status::Busy)),
            Err(_) => return Err(Denial::Undecided(Status::UnknownKeyspace)),
        }
    }
    Ok(())
}

fn check_admin(_: &ClusterMap, token: &TokenInfo, body: &Bytes) -> Result<(), Denial> {
    match AdminRequest::decode(body).map_err(malformed)?.command {
        Command::ReplaceTrust { .. } => Err(Denial::WrongKind),
        command => require(token, required_grant(&command)),
    }
}

fn check_read(map: &ClusterMap, token: &TokenInfo, body: &Bytes) -> Result<(), Denial> {
    if token.allows(Right::Read, None) {
        return Ok(());
    }
    let parts = ReadRequest::decode_all(body.clone()).map_err(malformed)?;
    require_on(map, token, Right::Read, parts.iter().flat_map(|part| part.keys.iter()).map(|(keyspace, _)| keyspace))
}

/// All keys of an atomic command are in the keyspace of its operation.
fn check_write(map: &ClusterMap, token: &TokenInfo, body: &Bytes) -> Result<(), Denial> {
    if token.allows(Right::Write, None) {
        return Ok(());
    }
    WriteRequest::decode_all(body.clone()).map_err(malformed)?.iter().try_for_each(|part| {
        let operations = EntryOperations::decode(&part.body).map_err(malformed)?;
        require_on(map, token, Right::Write, operations.ops.iter().map(|op| op.keyspace))
    })
}

fn check_query(map: &ClusterMap, token: &TokenInfo, body: &Bytes) -> Result<(), Denial> {
    let query = QueryRequest::decode(body.clone()).map_err(malformed)?.query;
    if query.kind == QueryKind::Pin && token.allows(Right::Read, None) {
        return Ok(());
    }
    if query.kind == QueryKind::Transaction && !token.allows(Right::Write, None) {
        let (_, transaction) = transaction::decode_request(query.payload).map_err(malformed)?;
        return transaction.rights().into_iter().try_for_each(|(id, right)| require_on(map, token, right, [id]));
    }
    require_on(map, token, query.kind.right(), [query.keyspace])
}

fn check_eventual(map: &ClusterMap, token: &TokenInfo, body: &Bytes) -> Result<(), Denial> {
    if token.allows(Right::Write, None) {
        return Ok(());
    }
    let request = Request::decode(body.clone()).map_err(malformed)?;
    let right = match request.operations {
        Operations::Get(_) | Operations::Inspect(_) | Operations::Scan(_) => Right::Read,
        Operations::Update(_) => Right::Write,
    };
    require_on(map, token, right, [request.keyspace])
}
