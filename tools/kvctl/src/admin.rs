//! The connection through which the administrative subcommands fetch maps and reports, and send commands.
//!
//! It does not use the data client, because it must work without any keyspace and with stores that the seed's map
//! does not list yet.

use std::time::Duration;

use anyhow::{anyhow, bail};
use futures_util::StreamExt;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use ringkv::cli::Seeds;
use ringkv::{ClusterMap, StoreId};
use ringkv_net::Dialer;
use ringkv_net::admin::{self, AdminError, StatusConnection};
use ringkv_wire::access::{Grant, Right};
use ringkv_wire::address::Address;
use ringkv_wire::eventual::request::{ObjectPage, Request};
use ringkv_wire::ids::ClusterId;
use ringkv_wire::msg::admin::{AdminReply, AdminRequest, Command, CompactionReport, PlanReport};
use ringkv_wire::msg::client::StatusHeader;
use ringkv_wire::ring::topology::NodeState;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::ClusterArgs;

/// The time limit for connecting to one address. It leaves time to try another.
pub const DIAL_TIMEOUT: Duration = Duration::from_secs(3);
/// The pause before a seed that did not answer is tried again.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// The time for which a command waits for all seeds to name their cluster. A seed that is down delays it this long.
const SEED_CHECK_TIMEOUT: Duration = Duration::from_millis(300);
/// The most nodes of the map that stand in for a seed which stops answering.
const FALLBACKS_MAX: usize = 8;

/// A cluster that has answered.
pub struct Admin {
    /// The newest map that has been fetched.
    pub map: ClusterMap,
    dialer: Dialer,
    /// The seed that answered first, and then other nodes.
    addresses: Vec<Address>,
    args: ClusterArgs,
}

/// Returns an error for a command that kvctl refuses by itself.
pub fn refused(reason: String) -> anyhow::Error {
    AdminError::Refused(reason).into()
}

/// Returns a dialer for administrative connections, with the credential of `args`.
pub fn dialer(args: &ClusterArgs) -> anyhow::Result<Dialer> {
    Ok(Dialer::new(DIAL_TIMEOUT).with_credential(args.credential()?))
}

/// Returns the addresses of the seeds. There is at least one.
pub fn seed_addresses(args: &ClusterArgs) -> anyhow::Result<Vec<Address>> {
    let seeds = Seeds::from_flag_or_env(&args.seeds);
    let parse = |seed: &String| seed.parse::<Address>().map_err(|error| unreachable(args, &error.to_string()));
    seeds.addresses().iter().map(parse).collect()
}

/// Fails if the seeds belong to different clusters. The command would otherwise go to whichever answers first.
pub async fn check_one_cluster(args: &ClusterArgs) -> anyhow::Result<()> {
    let (seeds, dialer) = (seed_addresses(args)?, dialer(args)?);
    if seeds.len() < 2 {
        return Ok(());
    }
    let cluster_of = async |seed| {
        let map = timeout(SEED_CHECK_TIMEOUT, admin::fetch_map(&dialer, seed, ClusterId::default())).await;
        Some((seed, map.ok()?.ok()?.cluster))
    };
    let found: Vec<_> = join_all(seeds.iter().map(cluster_of)).await.into_iter().flatten().collect();
    if let Some([(first, ours), (second, theirs)]) = found.windows(2).find(|pair| pair[0].1 != pair[1].1) {
        bail!("{first} belongs to cluster {ours}, but {second} to cluster {theirs}; give seeds of one cluster only");
    }
    Ok(())
}

/// Returns an error that names the seeds and their source.
fn unreachable(args: &ClusterArgs, cause: &str) -> anyhow::Error {
    anyhow!(Seeds::from_flag_or_env(&args.seeds).explain_cause(cause))
}

/// Fetches the map of `seed`. A seed that cannot be reached may be starting, so it is tried until `deadline`.
pub async fn probe(dialer: &Dialer, seed: &Address, deadline: Instant) -> Result<ClusterMap, AdminError> {
    let mut last = AdminError::Unreachable(format!("{seed}: timed out without an answer; is kvnode running?"));
    loop {
        match timeout_at(deadline, admin::fetch_map(dialer, seed, ClusterId::default())).await {
            Ok(Err(error @ AdminError::Unreachable(_))) if Instant::now() < deadline => last = error,
            Ok(result) => return result,
            Err(_) => return Err(last),
        }
        sleep(RETRY_INTERVAL).await;
    }
}

/// Returns the cause in an error, without the words that suit only a whole command.
pub fn cause(error: AdminError) -> String {
    match error {
        AdminError::Unreachable(cause) | AdminError::OutcomeUnknown(cause) => cause,
        other => other.to_string(),
    }
}

impl Admin {
    /// Fetches the map from the seed that answers first.
    pub async fn connect(args: &ClusterArgs) -> anyhow::Result<Admin> {
        let (dialer, seeds, deadline) = (dialer(args)?, seed_addresses(args)?, Instant::now() + args.timeout());
        let ask = async |seed| (seed, probe(&dialer, seed, deadline).await);
        let mut probes: FuturesUnordered<_> = seeds.iter().map(ask).collect();
        let mut errors = Vec::new();
        while let Some((seed, result)) = probes.next().await {
            match result {
                Ok(map) => {
                    let active = map.nodes.iter().filter(|node| node.state == NodeState::Active);
                    let others = active.map(|node| node.client_address.as_ref().unwrap_or(&node.address));
                    let others = others.filter(|address| *address != seed).take(FALLBACKS_MAX);
                    let addresses = std::iter::once(seed).chain(others).cloned().collect();
                    return Ok(Admin { map, dialer: dialer.clone(), addresses, args: args.clone() });
                }
                Err(denied @ AdminError::Denied(_)) => return Err(denied.into()),
                Err(error) => errors.push(error),
            }
        }
        match errors.iter().find(|error| matches!(error, AdminError::NoCluster(_))) {
            Some(no_cluster) => Err(no_cluster.clone().into()),
            None => Err(unreachable(args, &errors.into_iter().map(cause).collect::<Vec<_>>().join("; "))),
        }
    }

    /// Fetches a map of at least `epoch`, unless [`Admin::map`] is that new.
    pub async fn refresh(&mut self, epoch: u64) -> anyhow::Result<()> {
        let deadline = Instant::now() + self.args.timeout();
        let mut last = "no node has answered".to_owned();
        while self.map.epoch < epoch {
            let Some(address) = self.addresses.first().filter(|_| Instant::now() < deadline) else {
                bail!("cannot fetch the map of epoch {epoch} in time ({last}); check the cluster with `kvctl status`");
            };
            last = match timeout_at(deadline, admin::fetch_map(&self.dialer, address, self.map.cluster)).await {
                Ok(Ok(map)) if map.epoch >= epoch => {
                    self.map = map;
                    break;
                }
                Ok(Ok(map)) => format!("{address} has only epoch {}", map.epoch),
                Ok(Err(error)) => cause(error),
                Err(_) => format!("{address}: timed out without an answer"),
            };
            self.addresses.rotate_left(1);
            sleep(RETRY_INTERVAL).await;
        }
        Ok(())
    }

    async fn call(&self, command: Command) -> Result<AdminReply, AdminError> {
        admin::call(&self.dialer, &self.addresses, ringkv_net::unique_id(), command, self.args.meta_timeout()).await
    }

    /// Applies `command` at most once, and returns the epoch of a map that reflects it.
    pub async fn apply(&self, command: Command) -> anyhow::Result<u64> {
        match self.call(command).await? {
            AdminReply::Done { epoch } => Ok(epoch),
            other => Err(AdminError::OutcomeUnknown(format!("unexpected reply {other:?}")).into()),
        }
    }

    /// Returns the cluster's keys, which only an administrator may read.
    pub async fn read_trust(&self) -> anyhow::Result<ringkv_wire::access::Trust> {
        match self.call(Command::ReadTrust).await? {
            AdminReply::Trust(trust) => Ok(trust),
            other => bail!("unexpected reply {other:?}; use the kvctl of the nodes' build"),
        }
    }

    /// Sends `command` once, and returns the reply, which may be `Unavailable`. Unless the command is done, the next
    /// call goes to another node.
    pub async fn attempt(&mut self, command: Command) -> Result<AdminReply, AdminError> {
        let to = self.addresses.first().ok_or(AdminError::Unreachable("the cluster".to_owned()))?;
        let request = AdminRequest { id: ringkv_net::unique_id(), command };
        let reply = timeout(self.args.meta_timeout(), admin::request(&self.dialer, to, self.map.cluster, &request));
        let reply = reply.await.unwrap_or_else(|_| Err(AdminError::OutcomeUnknown(format!("{to}: no reply in time"))));
        if !matches!(reply, Ok(AdminReply::Done { .. })) {
            self.addresses.rotate_left(1);
        }
        reply
    }

    /// Checks that the cluster would accept `commands` now, in this order. Nothing changes.
    pub async fn try_out(&self, commands: Vec<Command>) -> Result<(), AdminError> {
        self.call(Command::Plan(commands)).await.map(drop)
    }

    /// Sends a `command` that changes nothing, so that its outcome is never in doubt.
    pub async fn query(&self, command: Command) -> anyhow::Result<AdminReply> {
        self.call(command).await.map_err(|error| match error {
            AdminError::OutcomeUnknown(cause) => {
                anyhow!("the meta group does not answer ({cause}); check it with `kvctl status`")
            }
            error => error.into(),
        })
    }

    /// Fails unless the credential has `right` on the whole cluster. A command that asks many stores calls this first,
    /// because it would otherwise report each of them as down.
    pub fn require(self, right: Right) -> Result<Admin, AdminError> {
        match self.map.security.as_ref().map(|security| &security.tokens[..]) {
            Some([own]) if !own.allows(right, None) => {
                Err(AdminError::Denied(format!("token {} lacks the grant {}", own.name, Grant::cluster(right))))
            }
            _ => Ok(self),
        }
    }

    /// Returns the moves that would follow the `assumed` commands, and fetches the map on which they are based.
    pub async fn plan(&mut self, assumed: Vec<Command>) -> anyhow::Result<PlanReport> {
        let report = match self.query(Command::Plan(assumed)).await? {
            AdminReply::Plan(report) => report,
            other => bail!("unexpected reply {other:?}; use the kvctl of the nodes' build"),
        };
        self.refresh(report.epoch).await?;
        Ok(report)
    }

    /// Fetches the status JSON of a store of `map`, in one attempt. The error is the cause.
    pub async fn store_status(&self, map: &ClusterMap, store: StoreId) -> Result<String, String> {
        self.ask_store(map, store, async |to| admin::fetch_status(&self.dialer, to, map.cluster, store).await).await
    }

    /// Fetches the map that a store of `map` has, in one attempt. The error is the cause.
    pub async fn store_map(&self, map: &ClusterMap, store: StoreId) -> Result<ClusterMap, String> {
        self.ask_store(map, store, async |to| admin::fetch_store_map(&self.dialer, to, map.cluster, store).await).await
    }

    /// Starts the compaction `id` on a store, or fetches its progress, in one attempt. The error is the cause.
    pub async fn compact_store(&self, store: StoreId, id: u64) -> Result<CompactionReport, String> {
        let ask = async |to: &Address| admin::compact_store(&self.dialer, to, self.map.cluster, store, id).await;
        self.ask_store(&self.map, store, ask).await
    }

    /// Starts anti-entropy on a store of `map`, in one attempt. The error is the cause.
    pub async fn repair_store(&self, map: &ClusterMap, store: StoreId) -> Result<(), String> {
        self.ask_store(map, store, async |to| admin::repair_store(&self.dialer, to, map.cluster, store).await).await
    }

    /// Reads a page of an eventual replica, in one attempt on `connection` or on a new one. The error is the cause.
    pub async fn scan_objects(
        &self,
        store: StoreId,
        connection: Option<StatusConnection>,
        request: &Request,
    ) -> Result<(StatusHeader, Option<ObjectPage>, StatusConnection), String> {
        let deadline = Instant::now() + self.args.timeout();
        let ask = async |to: &Address| {
            let connection = match connection {
                Some(connection) => connection,
                None => StatusConnection::open(&self.dialer, to, self.map.cluster, store, deadline).await?,
            };
            connection.scan_objects(request, deadline).await
        };
        self.ask_store(&self.map, store, ask).await
    }

    async fn ask_store<T>(
        &self,
        map: &ClusterMap,
        store: StoreId,
        ask: impl AsyncFnOnce(&Address) -> Result<T, AdminError>,
    ) -> Result<T, String> {
        let address = map.client_address(store).ok_or("the map has no such store")?;
        match timeout(self.args.timeout(), ask(address)).await {
            Ok(Err(AdminError::NoCluster(_))) => Err(format!("{address}: the node there belongs to no cluster yet")),
            Ok(result) => result.map_err(cause),
            Err(_) => Err(format!("{address}: no reply within the timeout")),
        }
    }
}
