//! The handle through which maps and reports are fetched, and commands are sent.
//!
//! It does not use the data client, because it must work without any keyspace and with stores that the seed's map
//! does not list yet.

pub(crate) mod clock;
pub(crate) mod commands;
pub(crate) mod eviction;
pub(crate) mod fan_out;
mod recovery;
pub(crate) mod usage;

use std::time::Duration;

use ringkv_net::admin;
use ringkv_net::{Dialer, unique_id};
use ringkv_wire::access::{Grant, Right, TokenInfo};
use ringkv_wire::address::Address;
use ringkv_wire::msg::admin::{AdminReply, AdminRequest, Command, PlanReport};
use ringkv_wire::ring::topology::NodeInfo;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::{AdminError, Builder, ClusterMap, NodeId, StoreId};

/// The pause before the next node is asked for a map.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// The most nodes of the map that stand in for seeds which stop answering.
const FALLBACKS_MAX: usize = 8;
/// The number of shards for which a wait pauses for one more interval.
const SHARDS_PER_INTERVAL: usize = 4_096;

/// A handle for administering one cluster.
///
/// Each request has a connection of its own, so the handle outlasts restarts of the nodes. The calls that take
/// `&mut self` update [`Admin::map`]. Clone the handle for concurrent calls.
#[derive(Clone, Debug)]
pub struct Admin {
    /// The newest map that has been fetched. It lists the nodes, keyspaces and shards.
    pub map: ClusterMap,
    pub(crate) dialer: Dialer,
    pub(crate) seeds: Vec<Address>,
    /// The node that is asked first.
    pub(crate) contact: Address,
    pub(crate) store_timeout: Duration,
    pub(crate) command_timeout: Duration,
}

impl Admin {
    /// Returns the default options. Set [`Builder::seeds`], and call [`Builder::connect`].
    pub fn builder() -> Builder {
        Builder::default()
    }

    /// Returns the node of [`Admin::map`] with this ID, name or address. See [`find_node`](crate::find_node).
    pub fn node(&self, text: &str) -> Result<&NodeInfo, AdminError> {
        crate::find_node(&self.map, text)
    }

    /// Applies any `command` that changes the map, at most once. Returns the epoch of a map that reflects it.
    ///
    /// # Errors
    /// - [`AdminError::Refused`] if the command is invalid or unsafe, and [`AdminError::Denied`] without the right.
    /// - [`AdminError::OutcomeUnknown`] if no definite reply has arrived in time.
    /// - Another variant if no node has received the command.
    pub async fn apply(&self, command: Command) -> Result<u64, AdminError> {
        match self.call(command).await? {
            AdminReply::Done { epoch } => Ok(epoch),
            other => Err(AdminError::OutcomeUnknown(format!("unexpected reply {other:?}"))),
        }
    }

    /// Fetches a map of at least `epoch`, unless [`Admin::map`] is that new.
    ///
    /// # Errors
    /// [`AdminError::Unavailable`] if no node has sent one in time.
    pub async fn refresh(&mut self, epoch: u64) -> Result<(), AdminError> {
        let deadline = Instant::now() + self.store_timeout;
        while self.map.epoch < epoch {
            let address = &self.contact;
            let cause = match timeout_at(deadline, admin::fetch_map(&self.dialer, address, self.map.cluster)).await {
                Ok(Ok(map)) if map.epoch >= epoch => {
                    self.map = map;
                    break;
                }
                Ok(Ok(map)) => format!("{address} has only epoch {}", map.epoch),
                Ok(Err(error)) => error.into_cause(),
                Err(_) => format!("{address}: timed out without an answer"),
            };
            self.change_contact();
            sleep(RETRY_INTERVAL).await;
            if Instant::now() >= deadline {
                return Err(AdminError::Unavailable(format!(
                    "cannot fetch the map of epoch {epoch} in time ({cause}); check the cluster with `kvctl status`"
                )));
            }
        }
        Ok(())
    }

    /// Takes the contact's map, if that arrives in time and is newer.
    pub(crate) async fn try_refresh(&mut self) {
        let fetch = admin::fetch_map(&self.dialer, &self.contact, self.map.cluster);
        if let Ok(Ok(map)) = timeout(self.store_timeout, fetch).await
            && map.epoch > self.map.epoch
        {
            self.map = map;
        }
    }

    /// Returns the moves that would follow the `assumed` commands, and fetches the map on which they are based. Without
    /// commands, these are the moves that the cluster needs as it is. Nothing changes.
    ///
    /// # Errors
    /// Those of [`Admin::apply`], with [`AdminError::Unavailable`] in place of an unknown outcome.
    pub async fn plan(&mut self, assumed: Vec<Command>) -> Result<PlanReport, AdminError> {
        match self.query(Command::Plan(assumed)).await? {
            AdminReply::Plan(report) => self.refresh(report.epoch).await.map(|()| report),
            other => Err(unexpected(&other)),
        }
    }

    /// Returns the tokens of a secured cluster, sorted by name. The errors are those of [`Admin::plan`].
    pub async fn tokens(&self) -> Result<Vec<TokenInfo>, AdminError> {
        match self.query(Command::ListTokens).await? {
            AdminReply::Tokens(tokens) => Ok(tokens),
            other => Err(unexpected(&other)),
        }
    }

    /// Fetches the map that a store of `map` has, in one attempt. The error is the cause.
    #[doc(hidden)]
    pub async fn store_map(&self, map: &ClusterMap, store: StoreId) -> Result<ClusterMap, String> {
        let dialer = self.dialer_to(map, store.node);
        self.ask_store(map, store, |to| admin::fetch_store_map(&dialer, to, map.cluster, store)).await
    }

    /// Returns a dialer that finds `node` at any address that works from this machine.
    #[doc(hidden)]
    pub fn dialer_to(&self, map: &ClusterMap, node: NodeId) -> Dialer {
        self.dialer.toward(map, node, &self.seeds)
    }

    /// Returns the pause between two polls whose cost grows with the map. A small cluster gets `shortest`.
    #[doc(hidden)]
    pub fn poll_interval(&self, shortest: Duration) -> Duration {
        shortest.saturating_mul(1 + (self.map.shards.len() / SHARDS_PER_INTERVAL) as u32)
    }

    /// Returns the addresses to try, in cyclic order from the contact. The seeds are among them, because the addresses
    /// in the map may be unreachable from here.
    fn addresses(&self) -> Vec<Address> {
        let active = self.map.active_nodes();
        let members = active.take(FALLBACKS_MAX).map(|node| self.dialer.working_address(self.map.cluster, node));
        let mut addresses: Vec<Address> = members.chain(self.seeds.iter().cloned()).collect();
        addresses.sort_by_key(|address| (*address < self.contact, address.clone()));
        addresses.dedup();
        addresses
    }

    fn change_contact(&mut self) {
        if let Some(next) = self.addresses().into_iter().find(|address| *address != self.contact) {
            self.contact = next;
        }
    }

    pub(crate) async fn call(&self, command: Command) -> Result<AdminReply, AdminError> {
        let request = AdminRequest { id: unique_id(), command, ticket: None };
        admin::call_cluster(&self.dialer, &self.addresses(), self.map.cluster, &request, self.command_timeout).await
    }

    /// Sends a `command` that changes nothing, so that its outcome is never in doubt.
    async fn query(&self, command: Command) -> Result<AdminReply, AdminError> {
        self.call(command).await.map_err(|error| match error {
            AdminError::OutcomeUnknown(cause) => AdminError::Unavailable(format!(
                "the meta group does not answer ({cause}); check it with `kvctl status`"
            )),
            error => error,
        })
    }

    /// Sends `command` once, and returns the reply, which may be `Unavailable`. Unless the command is done, the next
    /// call goes to another node.
    pub(crate) async fn attempt(&mut self, command: Command) -> Result<AdminReply, AdminError> {
        let to = &self.contact;
        let request = AdminRequest { id: unique_id(), command, ticket: None };
        let reply = timeout(self.command_timeout, admin::request(&self.dialer, to, self.map.cluster, &request));
        let reply = reply.await.unwrap_or_else(|_| Err(AdminError::OutcomeUnknown(format!("{to}: no reply in time"))));
        if !matches!(reply, Ok(AdminReply::Done { .. })) {
            self.change_contact();
        }
        reply
    }

    /// Fails unless the credential has `right` on the whole cluster. A call that asks many stores checks this first,
    /// because it would otherwise report each of them as down.
    pub(crate) fn require(&self, right: Right) -> Result<(), AdminError> {
        match self.map.security.as_ref().map(|security| &security.tokens[..]) {
            Some([own]) if !own.allows(right, None) => {
                Err(AdminError::Denied(format!("token {} lacks the grant {}", own.name, Grant::cluster(right))))
            }
            _ => Ok(()),
        }
    }

    /// Sends `command` to `store` itself, in one attempt. A repeated `id` only reports on the earlier work.
    pub(crate) async fn command_store(
        &self,
        map: &ClusterMap,
        store: StoreId,
        id: u64,
        command: Command,
    ) -> Result<AdminReply, String> {
        let dialer = self.dialer_to(map, store.node);
        self.ask_store(map, store, |to| admin::command_store(&dialer, to, map.cluster, store, id, command)).await
    }

    /// Runs one request to a store of `map` within the time limit. The error is the cause.
    pub(crate) async fn ask_store<'m, T, F: Future<Output = Result<T, AdminError>>>(
        &self,
        map: &'m ClusterMap,
        store: StoreId,
        ask: impl FnOnce(&'m Address) -> F,
    ) -> Result<T, String> {
        let address = map.client_address(store).ok_or("the map has no such store, or its node is evicted")?;
        match timeout(self.store_timeout, ask(address)).await {
            Ok(Err(AdminError::NoCluster(_))) => Err(format!("{address}: the node there belongs to no cluster yet")),
            Ok(result) => result.map_err(AdminError::into_cause),
            Err(_) => Err(format!("{address}: no reply within the timeout")),
        }
    }
}

fn unexpected(reply: &AdminReply) -> AdminError {
    AdminError::Unavailable(format!("unexpected reply {reply:?}; use the tools of the nodes' release"))
}
