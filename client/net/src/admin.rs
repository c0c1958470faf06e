//! Sends admin commands, map requests and status requests to nodes, each on a connection of its own
//! (`wire/PROTOCOL.md` §6.7).
//!
//! All functions are cancel-safe, and need a tokio runtime with I/O and timers.

use crate::Dialer;
use ringkv_wire::address::Address;
use ringkv_wire::frame::{self, Decoder, Kind, Message};
use ringkv_wire::hello::{ANY_STORE, HandshakeStatus, Hello, Role};
use ringkv_wire::ids::{ClientId, ClusterId, StoreId};
use ringkv_wire::limits::MESSAGE_BYTES_MAX;
use ringkv_wire::msg::admin::{AdminReply, AdminRequest, Command};
use ringkv_wire::msg::node::{decode_map_reply, decode_status_reply, encode_map_request};
use ringkv_wire::ring::topology::ClusterMap;
use ringkv_wire::status::Status;
use std::io;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep_until, timeout_at};

/// The time limit of one attempt, including the lookup. A store answers within about 5 s.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(10);
/// The time limit of one attempt of [`Command::Init`]. The founder may wait 30 s for the other nodes.
const INIT_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(75);
/// The pause between two passes over the seeds.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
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
    /// The node at this address has not founded or joined a cluster yet.
    #[error("{0} belongs to no cluster yet; run `kvctl cluster init` once to found one")]
    NoCluster(Address),
    /// The node at this address belongs to another cluster than the requested one.
    #[error("{0} belongs to another cluster; check the seeds")]
    WrongCluster(Address),
    /// No node accepted the request. Holds the last address and its error.
    #[error("cannot reach {0}")]
    Unreachable(String),
    /// The command was sent, but no definite reply arrived. Holds the last address and its error.
    #[error("the command may or may not have been applied ({0}); check with `kvctl status`")]
    OutcomeUnknown(String),
}

/// Sends `command` to the cluster of `seeds`, and returns [`AdminReply::Done`] or [`AdminReply::Plan`].
///
/// The function tries the seeds in turn until `timeout` has passed. `id` must be 64 random bits. Every attempt repeats
/// it, so the cluster applies the command at most once.
///
/// ```no_run
/// # use ringkv_wire::msg::admin::Command;
/// # use std::time::Duration;
/// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
/// let (dialer, seeds) = (ringkv_net::Dialer::new(Duration::from_secs(2)), ["db1:7400".parse()?]);
/// let command = Command::DropKeyspace { name: "sessions".into() };
/// ringkv_net::admin::call(&dialer, &seeds, rand::random(), command, Duration::from_secs(30)).await?;
/// # Ok(()) }
/// ```
///
/// # Errors
/// [`AdminError::Refused`] at once, and [`AdminError::NoCluster`] as soon as every seed has said so. After `timeout`:
/// [`AdminError::OutcomeUnknown`] if any attempt may have been applied, and otherwise the reply of a seed or the last
/// connection error.
pub async fn call(
    dialer: &Dialer,
    seeds: &[Address],
    id: u64,
    command: Command,
    timeout: Duration,
) -> Result<AdminReply, AdminError> {
    call_cluster(dialer, seeds, ClusterId::default(), &AdminRequest { id, command }, timeout).await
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
    while !seeds.is_empty() {
        let mut without_cluster = 0;
        for seed in seeds {
            let limit = deadline.min(Instant::now() + attempt_timeout(&request.command));
            let error = match attempt(dialer, seed, &mut cluster, request, limit).await {
                Ok(reply @ (AdminReply::Done { .. } | AdminReply::Plan(_))) => return Ok(reply),
                Ok(AdminReply::Refused(reason)) => return Err(AdminError::Refused(reason)),
                Ok(AdminReply::Unavailable(reason)) => AdminError::OutcomeUnknown(format!("{seed}: {reason}")),
                Ok(AdminReply::NoCluster) => AdminError::NoCluster(seed.clone()),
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

/// Sends `request` to the node at `to` once, and returns its reply, which may be of any variant.
///
/// `cluster` is the cluster to which the node must belong, or zero for any. The attempt takes at most 10 s, or 75 s for
/// [`Command::Init`].
///
/// # Errors
/// [`AdminError::WrongCluster`] or [`AdminError::Unreachable`] if the request was not sent, and
/// [`AdminError::OutcomeUnknown`] if no valid reply arrived.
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
    let (mut socket, _) = connect(dialer, to, Role::Client, cluster, store, deadline).await?;
    let mut body = Vec::new();
    encode_map_request(0, &mut body);
    let failed = |cause: String| AdminError::Unreachable(format!("{to}: {cause}"));
    let reply = exchange(&mut socket, Kind::Map, &body, deadline).await.map_err(|e| failed(e.to_string()))?;
    match decode_map_reply(reply.body).map_err(|e| failed(e.to_string()))? {
        (_, Some(map)) if is_same_cluster(cluster, map.cluster) => Ok(map),
        (_, Some(_)) => Err(AdminError::WrongCluster(to.clone())),
        (header, None) => Err(failed(format!("the reply has no cluster map (status {:?})", header.status))),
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
    let (mut socket, _) = connect(dialer, to, Role::Client, cluster, store, deadline).await?;
    let failed = |cause: String| AdminError::Unreachable(format!("{to}: {cause}"));
    let reply = exchange(&mut socket, Kind::Status, &[], deadline).await.map_err(|e| failed(e.to_string()))?;
    match decode_status_reply(reply.body).map_err(|e| failed(e.to_string()))? {
        (header, json) if header.status == Status::Ok => Ok(json),
        (header, _) => Err(failed(format!("the store refused the request with status {:?}", header.status))),
    }
}

impl AdminError {
    /// Ranks the errors of several attempts. The one that tells the caller the most has the highest weight.
    fn weight(&self) -> u8 {
        match self {
            AdminError::Unreachable(_) => 0,
            AdminError::NoCluster(_) | AdminError::WrongCluster(_) => 1,
            AdminError::Refused(_) | AdminError::OutcomeUnknown(_) => 2,
        }
    }
}

fn attempt_timeout(command: &Command) -> Duration {
    if matches!(command, Command::Init(_)) { INIT_ATTEMPT_TIMEOUT } else { ATTEMPT_TIMEOUT }
}

/// Returns false only if both IDs are known and differ.
fn is_same_cluster(a: ClusterId, b: ClusterId) -> bool {
    a == b || a == ClusterId::default() || b == ClusterId::default()
}

/// Sends `request` once. Sets `cluster` to that of the node, so that a retry cannot change a second cluster.
async fn attempt(
    dialer: &Dialer,
    to: &Address,
    cluster: &mut ClusterId,
    request: &AdminRequest,
    deadline: Instant,
) -> Result<AdminReply, AdminError> {
    let (mut socket, hello) = connect(dialer, to, Role::Admin, *cluster, ANY, deadline).await?;
    if *cluster == ClusterId::default() {
        *cluster = hello.cluster;
    }
    let mut body = Vec::new();
    request.encode(&mut body);
    let unknown = |cause: String| AdminError::OutcomeUnknown(format!("{to}: {cause}"));
    let reply = exchange(&mut socket, Kind::Admin, &body, deadline).await.map_err(|e| unknown(e.to_string()))?;
    match reply.kind {
        Kind::AdminReply => AdminReply::decode(&reply.body).map_err(|e| unknown(e.to_string())),
        Kind::Refused => Err(AdminError::Unreachable(format!("{to}: the node refused the request"))),
        kind => Err(unknown(format!("unexpected reply of kind {kind:?}"))),
    }
}

async fn connect(
    dialer: &Dialer,
    to: &Address,
    role: Role,
    cluster: ClusterId,
    store: StoreId,
    deadline: Instant,
) -> Result<(TcpStream, Hello), AdminError> {
    let failed = |cause: &str| AdminError::Unreachable(format!("{to}: {cause}"));
    let hello = Hello { role, cluster, ..Hello::client(ClientId(rand::random()), store) };
    let dialed = timeout_at(deadline, dialer.dial(to, hello)).await.map_err(|_| failed("the connection timed out"))?;
    let (socket, reply) = dialed.map_err(|e| failed(&e.to_string()))?;
    match reply.status {
        HandshakeStatus::Accepted if is_same_cluster(cluster, reply.cluster) => Ok((socket, reply)),
        HandshakeStatus::Accepted | HandshakeStatus::WrongCluster => Err(AdminError::WrongCluster(to.clone())),
        HandshakeStatus::NoCluster => Err(AdminError::NoCluster(to.clone())),
        HandshakeStatus::Starting => Err(failed("the node is still starting")),
        HandshakeStatus::WrongStore => Err(failed("the node at this address does not run that store")),
        HandshakeStatus::Busy => Err(failed("the node has too many connections")),
        status => Err(failed(&format!("the node rejected the handshake with status {status:?}"))),
    }
}

/// Sends one message and returns the first message that arrives.
async fn exchange(socket: &mut TcpStream, kind: Kind, body: &[u8], deadline: Instant) -> io::Result<Message> {
    let round_trip = async {
        let mut request = Vec::new();
        frame::encode(kind, 1, body, &mut request);
        socket.write_all(&request).await?;
        let mut decoder = Decoder::new(MESSAGE_BYTES_MAX);
        let mut chunk = vec![0; 64 << 10];
        loop {
            if let Some(message) = decoder.next().map_err(io::Error::other)? {
                return Ok(message);
            }
            match socket.read(&mut chunk).await? {
                0 => return Err(io::Error::other("the connection closed before the reply")),
                n => decoder.feed(&chunk[..n]),
            }
        }
    };
    timeout_at(deadline, round_trip).await.map_err(|_| io::Error::other("no reply arrived in time"))?
}
