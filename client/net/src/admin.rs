//! Sends admin commands, map requests and status requests to nodes, each on a connection of its own
//! (`wire/PROTOCOL.md` §6.7).
//!
//! The connections have the admin role, for which a node reserves room when clients have used up its connections.
//!
//! All functions are cancel-safe, and need a tokio runtime with I/O and timers.

use crate::{Dialer, Stream};
use ringkv_wire::address::Address;
use ringkv_wire::frame::{self, Decoder, Kind, Message};
use ringkv_wire::hello::{ANY_STORE, HandshakeStatus, Hello, Role};
use ringkv_wire::ids::{ClientId, ClusterId, StoreId};
use ringkv_wire::limits::{ADMIN_REQUEST_BYTES_MAX, MESSAGE_BYTES_MAX};
use ringkv_wire::msg::admin::{AdminReply, AdminRequest, Command};
use ringkv_wire::msg::client::StatusRequest;
use ringkv_wire::msg::node::{decode_map_reply, decode_status_reply, encode_map_request};
use ringkv_wire::ring::topology::ClusterMap;
use ringkv_wire::status::Status;
use std::collections::BTreeMap;
use std::io;
use std::time::Duration;
use tokio::io::AsyncReadExt;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

/// The time limit of one attempt, including the lookup. A store answers within 4 to 8 s, by cluster size.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(10);
/// The time limit of one attempt of [`Command::Init`]. The founder may wait 30 s for the other nodes.
const INIT_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(75);
/// The pause between two passes over the seeds.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// How long a map or status request waits for a store that is opening its files or has no room.
const STARTING_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause between two connections to such a store.
const STARTING_INTERVAL: Duration = Duration::from_millis(20);
/// A longer timeout is shortened to this one, so that the deadline cannot overflow.
const TIMEOUT_MAX: Duration = Duration::from_secs(365 * 86_400);
/// The target of a hello that any store may answer.
const ANY: StoreId = StoreId::new(0, ANY_STORE);

/// The reason why a request failed. Only after [`AdminError::OutcomeUnknown`] may a command have been applied.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AdminError {
    /// The cluster refused the command, and a retry will not help. Holds the cause and a remedy.
    #[error("{0}")]
    Refused(String),
    /// The cluster refused the credential, or its token lacks a right. A retry will not help. Holds the cause.
    #[error("access denied (not applied): {0}")]
    Denied(String),
    /// The node at this address has not founded or joined a cluster yet.
    #[error("{0} belongs to no cluster yet; run `kvctl cluster init` once to found one")]
    NoCluster(Address),
    /// The node at this address belongs to another cluster than the requested one.
    #[error("{0} belongs to another cluster; check the seeds")]
    WrongCluster(Address),
    /// No node accepted the request. Holds each address that was tried, with its last error.
    #[error("cannot reach {0}")]
    Unreachable(String),
    /// The request has changed nothing, and has no usable answer. Holds the cause and a remedy.
    #[error("{0}")]
    Unavailable(String),
    /// The command was sent, but no definite reply arrived. Holds the last address and its error.
    #[error("the command may or may not have been applied ({0}); check with `kvctl status`")]
    OutcomeUnknown(String),
}

/// Sends `command` to the cluster of `seeds`, and returns [`AdminReply::Done`] or [`AdminReply::Plan`].
///
/// The function tries the seeds in turn until `timeout` has passed. `id` comes from [`crate::unique_id`]. Every attempt
/// repeats it, so the cluster applies the command at most once.
///
/// ```no_run
/// # use ringkv_wire::msg::admin::Command;
/// # use std::time::Duration;
/// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
/// let dialer = ringkv_net::Dialer::new(Duration::from_secs(2));
/// let seeds = ["db1:7400".parse()?];
/// let command = Command::DropKeyspace { name: "sessions".into(), id: None };
/// ringkv_net::admin::call(&dialer, &seeds, ringkv_net::unique_id(), command, Duration::from_secs(30)).await?;
/// # Ok(()) }
/// ```
///
/// # Errors
/// [`AdminError::Refused`] and [`AdminError::Denied`] at once, and [`AdminError::NoCluster`] as soon as every seed has
/// said so. After `timeout`:
/// [`AdminError::OutcomeUnknown`] if any attempt may have been applied, and otherwise the reply of a seed or the last
/// connection error of each seed.
pub async fn call(
    dialer: &Dialer,
    seeds: &[Address],
    id: u64,
    command: Command,
    timeout: Duration,
) -> Result<AdminReply, AdminError> {
    call_cluster(dialer, seeds, ClusterId::default(), &AdminRequest { id, command, ticket: None }, timeout).await
}

/// Like [`call`], but skips the seeds that do not belong to `cluster`. Zero means the first cluster that answers.
pub async fn call_cluster(
    dialer: &Dialer,
    mut seeds: &[Address],
    mut cluster: ClusterId,
    request: &AdminRequest,
    timeout: Duration,
) -> Result<AdminReply, AdminError> {
    let deadline = Instant::now() + timeout.min(TIMEOUT_MAX);
    let mut worst = AdminError::Unreachable("the cluster, because no seed was given".into());
    let mut unreachable = BTreeMap::new();
    while !seeds.is_empty() {
        let mut without_cluster = 0;
        for seed in seeds {
            let limit = deadline.min(Instant::now() + attempt_timeout(&request.command));
            let error = match attempt(dialer, seed, &mut cluster, request, limit).await {
                Ok(AdminReply::Refused(reason)) => return Err(AdminError::Refused(reason)),
                Ok(AdminReply::Unavailable(reason)) => AdminError::OutcomeUnknown(format!("{seed}: {reason}")),
                Ok(AdminReply::NoCluster) => AdminError::NoCluster(seed.clone()),
                Ok(reply) => return Ok(reply),
                // An earlier attempt may have applied the command, for example one that revokes the sender's token.
                Err(AdminError::Denied(_)) if matches!(worst, AdminError::OutcomeUnknown(_)) => return Err(worst),
                Err(error @ (AdminError::Refused(_) | AdminError::Denied(_))) => return Err(error),
                Err(AdminError::Unreachable(cause)) => {
                    // An attempt that the deadline has cut short says less than an earlier one.
                    if Instant::now() < deadline || !unreachable.contains_key(seed) {
                        unreachable.insert(seed, cause);
                    }
                    AdminError::Unreachable(unreachable.values().cloned().collect::<Vec<_>>().join(", or "))
                }
                Err(error) => error,
            };
            without_cluster += usize::from(matches!(error, AdminError::NoCluster(_)));
            let may_have_founded =
                matches!((&request.command, &error), (Command::Init(_), AdminError::OutcomeUnknown(_)));
            if error.weight() >= worst.weight() {
                worst = error;
            }
            if without_cluster == seeds.len() || Instant::now() >= deadline {
                return Err(worst);
            }
            if may_have_founded {
                // Another seed would found a second cluster.
                seeds = std::slice::from_ref(seed);
                break;
            }
        }
        sleep_until(deadline.min(Instant::now() + RETRY_INTERVAL)).await;
        if Instant::now() >= deadline {
            break;
        }
    }
    Err(worst)
}

/// Sends `request` to the node at `to` once, and returns its reply, which is never [`AdminReply::Renew`].
///
/// `cluster` is the cluster to which the node must belong, or zero for any. The attempt takes at most 10 s, or 75 s for
/// [`Command::Init`].
///
/// # Errors
/// [`AdminError::Refused`] if the request exceeds 64 KiB, [`AdminError::WrongCluster`] or [`AdminError::Unreachable`]
/// if it was not sent, and [`AdminError::OutcomeUnknown`] if no valid reply arrived.
pub async fn request(
    dialer: &Dialer,
    to: &Address,
    mut cluster: ClusterId,
    request: &AdminRequest,
) -> Result<AdminReply, AdminError> {
    attempt(dialer, to, &mut cluster, request, Instant::now() + attempt_timeout(&request.command)).await
}

/// Fetches the cluster map from the node at `to`, in one attempt of at most 10 s.
///
/// `cluster` is the cluster to which the node must belong, or zero for any.
///
/// # Errors
/// [`AdminError::NoCluster`], [`AdminError::WrongCluster`], or [`AdminError::Unreachable`] for any other failure.
pub async fn fetch_map(dialer: &Dialer, to: &Address, cluster: ClusterId) -> Result<ClusterMap, AdminError> {
    fetch_store_map(dialer, to, cluster, ANY).await
}

/// Returns the hello and the map of the node at `to`, whatever its cluster, in one attempt that ends at `deadline`.
///
/// # Errors
/// Those of [`fetch_map`].
pub async fn identify(dialer: &Dialer, to: &Address, deadline: Instant) -> Result<(Hello, ClusterMap), AdminError> {
    let (socket, hello) = connect_to_store(dialer, to, ClusterId::default(), ANY, deadline).await?;
    Ok((hello, request_map(socket, to, hello.cluster, deadline).await?))
}

/// Like [`fetch_map`] for any cluster, but tries until `deadline`, because a node that is unreachable may be starting.
///
/// # Errors
/// Those of [`fetch_map`].
pub async fn await_map(dialer: &Dialer, to: &Address, deadline: Instant) -> Result<ClusterMap, AdminError> {
    let mut last = cannot_reach(to, "timed out without an answer; is kvnode running?");
    loop {
        match timeout_at(deadline, fetch_map(dialer, to, ClusterId::default())).await {
            Ok(Err(error @ AdminError::Unreachable(_))) if Instant::now() < deadline => last = error,
            Ok(result) => return result,
            Err(_) => return Err(last),
        }
        sleep(RETRY_INTERVAL / 2).await;
    }
}

/// Like [`fetch_map`], but asks one particular store of the node.
///
/// # Errors
/// Those of [`fetch_map`].
pub async fn fetch_store_map(
    dialer: &Dialer,
    to: &Address,
    cluster: ClusterId,
    store: StoreId,
) -> Result<ClusterMap, AdminError> {
    let deadline = Instant::now() + ATTEMPT_TIMEOUT;
    request_map(connect_to_store(dialer, to, cluster, store, deadline).await?.0, to, cluster, deadline).await
}

async fn request_map(
    mut socket: Stream,
    to: &Address,
    cluster: ClusterId,
    deadline: Instant,
) -> Result<ClusterMap, AdminError> {
    let mut body = Vec::new();
    encode_map_request(0, &mut body);
    let reply = exchange(&mut socket, Kind::Map, &body, deadline).await.map_err(|e| cannot_reach(to, e))?;
    match decode_map_reply(reply.body).map_err(|e| cannot_reach(to, e))? {
        (_, Some(map)) if is_same_cluster(cluster, map.cluster) => Ok(map),
        (_, Some(_)) => Err(AdminError::WrongCluster(to.clone())),
        (header, None) => Err(cannot_reach(to, format!("the reply has no cluster map: {}", header.status))),
    }
}

/// Fetches the status report of `store` from the node at `to`, as JSON text, in one attempt of at most 10 s.
///
/// # Errors
/// Those of [`fetch_map`].
pub async fn fetch_status(
    dialer: &Dialer,
    to: &Address,
    cluster: ClusterId,
    store: StoreId,
) -> Result<String, AdminError> {
    let deadline = Instant::now() + ATTEMPT_TIMEOUT;
    StatusConnection::open(dialer, to, cluster, store, deadline)
        .await?
        .fetch(StatusRequest::Report, deadline)
        .await
        .map(|(json, _)| json)
}

/// A connection to one store, for a caller that fetches its status report or its objects again and again.
#[derive(Debug)]
pub struct StatusConnection {
    socket: Stream,
    to: Address,
}

impl StatusConnection {
    /// Connects to `store` of the node at `to`, in one attempt that ends at `deadline`.
    ///
    /// # Errors
    /// Those of [`fetch_map`].
    pub async fn open(
        dialer: &Dialer,
        to: &Address,
        cluster: ClusterId,
        store: StoreId,
        deadline: Instant,
    ) -> Result<StatusConnection, AdminError> {
        Ok(StatusConnection { socket: connect_to_store(dialer, to, cluster, store, deadline).await?.0, to: to.clone() })
    }

    /// Fetches `part` of the status as JSON text. Only a success returns the connection, so that a late reply is never
    /// taken for the answer to the next request.
    ///
    /// # Errors
    /// [`AdminError::Unreachable`] if no report has arrived by `deadline`.
    pub async fn fetch(
        mut self,
        part: StatusRequest,
        deadline: Instant,
    ) -> Result<(String, StatusConnection), AdminError> {
        let reply = exchange(&mut self.socket, Kind::Status, part.body(), deadline).await;
        let reply = reply.map_err(|e| cannot_reach(&self.to, e))?;
        let (header, json) = decode_status_reply(reply.body).map_err(|e| cannot_reach(&self.to, e))?;
        match header.status {
            Status::Ok => Ok((json, self)),
            Status::Forbidden => Err(AdminError::Denied(header.status.to_string())),
            status => Err(cannot_reach(&self.to, status)),
        }
    }

    /// Waits until the store closes the connection or sends something unasked. The caller must then drop it.
    pub async fn closed(&self) {
        let _any_outcome = self.socket.socket().peek(&mut [0]).await;
    }
}

/// Sends a command such as [`Command::Repair`] to `store` of the node at `to`, in one attempt of up to 10 s.
///
/// # Errors
/// Those of [`command_store`].
pub async fn call_store(
    dialer: &Dialer,
    to: &Address,
    cluster: ClusterId,
    store: StoreId,
    command: Command,
) -> Result<(), AdminError> {
    command_store(dialer, to, cluster, store, crate::unique_id(), command).await.map(drop)
}

/// Sends a command that the receiving store answers itself, and returns the reply if the store has accepted it.
///
/// `id` must be 64 random bits. For [`Command::Compact`] and [`Command::Verify`], the first request with an ID starts
/// the work, and later ones only report on it. The one attempt takes at most 10 s.
///
/// # Errors
/// Those of [`fetch_map`], and [`AdminError::Refused`] if the store has failed. Repeating the request is always safe.
pub async fn command_store(
    dialer: &Dialer,
    to: &Address,
    cluster: ClusterId,
    store: StoreId,
    id: u64,
    command: Command,
) -> Result<AdminReply, AdminError> {
    let deadline = Instant::now() + ATTEMPT_TIMEOUT;
    let (mut socket, _) = connect_to_store(dialer, to, cluster, store, deadline).await?;
    let mut body = Vec::new();
    AdminRequest { id, command, ticket: None }.encode(&mut body);
    let reply = exchange(&mut socket, Kind::Admin, &body, deadline).await.map_err(|e| cannot_reach(to, e))?;
    if reply.kind == Kind::Refused {
        return Err(refusal(to, reply));
    }
    match AdminReply::decode(&reply.body) {
        Ok(reply @ (AdminReply::Compaction(_) | AdminReply::Verification(_) | AdminReply::Done { .. })) => Ok(reply),
        Ok(AdminReply::Refused(reason)) => Err(AdminError::Refused(reason)),
        _ => Err(cannot_reach(to, "the store did not accept the request")),
    }
}

impl AdminError {
    /// Returns whether the cluster may have applied the command despite this error.
    pub fn may_be_applied(&self) -> bool {
        matches!(self, AdminError::OutcomeUnknown(_))
    }

    /// Returns the cause, without the words that suit only a whole command.
    pub fn into_cause(self) -> String {
        match self {
            AdminError::Unreachable(cause) | AdminError::OutcomeUnknown(cause) => cause,
            other => other.to_string(),
        }
    }

    /// Ranks the errors of several attempts. The one that tells the caller the most has the highest weight.
    fn weight(&self) -> u8 {
        match self {
            AdminError::Unreachable(_) | AdminError::Unavailable(_) => 0,
            AdminError::NoCluster(_) | AdminError::WrongCluster(_) => 1,
            AdminError::Refused(_) | AdminError::Denied(_) | AdminError::OutcomeUnknown(_) => 2,
        }
    }
}

fn cannot_reach(to: &Address, cause: impl std::fmt::Display) -> AdminError {
    AdminError::Unreachable(format!("{to}: {cause}"))
}

fn attempt_timeout(command: &Command) -> Duration {
    if matches!(command, Command::Init(_)) { INIT_ATTEMPT_TIMEOUT } else { ATTEMPT_TIMEOUT }
}

/// Returns false only if both IDs are known and differ.
fn is_same_cluster(a: ClusterId, b: ClusterId) -> bool {
    a == b || a == ClusterId::default() || b == ClusterId::default()
}

/// Sends `request` on one connection, and renews its ticket as needed. Sets `cluster` to that of the node, so that a
/// retry cannot change a second cluster.
async fn attempt(
    dialer: &Dialer,
    to: &Address,
    cluster: &mut ClusterId,
    request: &AdminRequest,
    deadline: Instant,
) -> Result<AdminReply, AdminError> {
    let mut body = Vec::new();
    request.encode(&mut body);
    if body.len() > ADMIN_REQUEST_BYTES_MAX {
        let bytes = body.len();
        let limit = ADMIN_REQUEST_BYTES_MAX;
        return Err(AdminError::Refused(format!("the command has {bytes} bytes, but the limit is {limit}")));
    }
    let (mut socket, hello) = dial(dialer, to, *cluster, ANY, deadline).await?;
    check_reply(to, *cluster, &hello)?;
    if *cluster == ClusterId::default() {
        *cluster = hello.cluster;
    }
    let unknown = |cause: String| AdminError::OutcomeUnknown(format!("{to}: {cause}"));
    let mut has_sent_ticket = false;
    loop {
        let reply = exchange(&mut socket, Kind::Admin, &body, deadline).await.map_err(|e| unknown(e.to_string()))?;
        let reply = match reply.kind {
            Kind::AdminReply => AdminReply::decode(&reply.body).map_err(|e| unknown(e.to_string()))?,
            // A renewal may answer an earlier attempt, while the one with a ticket is still on its way.
            Kind::Refused if has_sent_ticket => return Err(unknown(refusal(to, reply).into_cause())),
            Kind::Refused => return Err(refusal(to, reply)),
            kind => return Err(unknown(format!("unexpected reply of kind {kind:?}"))),
        };
        let AdminReply::Renew(ticket) = reply else { return Ok(reply) };
        body = Vec::new();
        has_sent_ticket = true;
        AdminRequest { ticket: Some(ticket), ..request.clone() }.encode(&mut body);
    }
}

/// Returns the error for a request that the store has rejected as a whole, and has therefore not applied.
fn refusal(to: &Address, reply: Message) -> AdminError {
    match decode_status_reply(reply.body).map_or(Status::Busy, |(header, _)| header.status) {
        status @ Status::Forbidden => AdminError::Denied(status.to_string()),
        status @ Status::Malformed => AdminError::Refused(status.to_string()),
        status => cannot_reach(to, status),
    }
}

/// Connects to a store of a cluster. Waits briefly for a store that is opening its files or has no room.
async fn connect_to_store(
    dialer: &Dialer,
    to: &Address,
    cluster: ClusterId,
    store: StoreId,
    deadline: Instant,
) -> Result<(Stream, Hello), AdminError> {
    let patience = Instant::now() + STARTING_TIMEOUT;
    loop {
        let (socket, reply) = dial(dialer, to, cluster, store, deadline).await?;
        let passing = [HandshakeStatus::Starting, HandshakeStatus::Busy, HandshakeStatus::NewToken];
        if passing.contains(&reply.status) && Instant::now() < patience {
            sleep(STARTING_INTERVAL).await;
            continue;
        }
        check_reply(to, cluster, &reply)?;
        // A node without a cluster accepts the admin role too, but has no store.
        return if reply.cluster == ClusterId::default() {
            Err(AdminError::NoCluster(to.clone()))
        } else {
            Ok((socket, reply))
        };
    }
}

async fn dial(
    dialer: &Dialer,
    to: &Address,
    cluster: ClusterId,
    store: StoreId,
    deadline: Instant,
) -> Result<(Stream, Hello), AdminError> {
    let hello = Hello { role: Role::Admin, cluster, ..Hello::client(ClientId::default(), store) };
    let dialed =
        timeout_at(deadline, dialer.dial(to, hello)).await.map_err(|_| cannot_reach(to, "the connection timed out"))?;
    dialed.map_err(|e| cannot_reach(to, e))
}

fn check_reply(to: &Address, cluster: ClusterId, reply: &Hello) -> Result<(), AdminError> {
    match reply.status {
        HandshakeStatus::Accepted if is_same_cluster(cluster, reply.cluster) => Ok(()),
        HandshakeStatus::Accepted | HandshakeStatus::WrongCluster => Err(AdminError::WrongCluster(to.clone())),
        HandshakeStatus::NoCluster => Err(AdminError::NoCluster(to.clone())),
        status if status.is_denial() || status == HandshakeStatus::Removed => {
            Err(AdminError::Denied(status.to_string()))
        }
        status => Err(cannot_reach(to, status)),
    }
}

/// Sends one message and returns its reply.
async fn exchange(socket: &mut Stream, kind: Kind, body: &[u8], deadline: Instant) -> io::Result<Message> {
    let mut request = Vec::new();
    frame::encode(kind, 1, body, &mut request);
    timeout_at(deadline, round_trip(socket, &request))
        .await
        .map_err(|_| io::Error::other("no reply arrived in time"))?
}

/// Sends the frames of one `request`, and waits for its reply without a time limit.
///
/// # Errors
/// Fails if the connection ends first, or if the reply is malformed.
pub async fn round_trip(socket: &mut Stream, request: &[u8]) -> io::Result<Message> {
    socket.send(request).await?;
    let mut decoder = Decoder::new(MESSAGE_BYTES_MAX);
    let mut chunk = vec![0; 64 << 10];
    loop {
        match decoder.next().map_err(io::Error::other)? {
            Some(message) if message.kind == Kind::Progress => continue,
            Some(message) => return Ok(message),
            None => {}
        }
        match socket.read(&mut chunk).await? {
            0 => return Err(io::Error::other("the connection closed before the reply")),
            n => decoder.feed(&chunk[..n]),
        }
    }
}

#[cfg(test)]
mod tests;
