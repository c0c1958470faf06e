//! The node's part in cluster membership: founding, joining, and keeping its copy of the cluster map current.
//!
//! [`enter`] runs before the stores open, and [`start_upkeep`] while they run. `docs/design/cluster.md` explains the
//! design.

mod admission;
mod copies;
mod full_stop;
mod init;
mod join;
mod lobby;
mod lone;
mod seeds;
mod shared_map;
mod upkeep;

pub use copies::refuse_copy;
pub use lone::{found_alone, refuse_second_cluster};
pub use shared_map::SharedMap;
pub use upkeep::start_upkeep;

use crate::config::{Config, ConfigError, TlsSettings};
use crate::data_dir::{DataDir, Membership, saved_map};
use crate::error::{Exclusion, NodeError};
use crate::host::core_thread::ConnLimits;
use crate::host::listener::{accept_loop, reject};
use crate::monitor::Monitor;
use crate::tls::Tls;
use lobby::Lobby;
use ringkv_core::spreading::store_count;
use ringkv_net::Stream;
use ringkv_pki::KEY_FILE;
use ringkv_shard::host::Transport;
use ringkv_wire::hello::{HandshakeStatus, Hello};
use ringkv_wire::limits::VERSION_MIN;
use ringkv_wire::ring::topology::ClusterMap;
use seeds::Seeds;
use std::net::TcpListener;
use std::rc::Rc;

/// The node's port. [`enter`] answers on it while it waits, and then the supervisor.
#[derive(Clone, Copy)]
pub struct Port<'a> {
    /// The non-blocking listener.
    pub listener: &'a TcpListener,
    /// The limits on connections.
    pub limits: ConnLimits,
    /// The node's map, once its stores run.
    pub map: Option<&'a SharedMap>,
    /// Answers the HTTP requests.
    pub monitor: &'a Monitor,
    /// The certificates of a secured node.
    pub tls: Option<&'a Tls>,
}

impl Port<'_> {
    /// Accepts connections until the current `LocalSet` is dropped.
    pub(crate) fn accept(self, on_hello: impl Fn(Stream, Transport, Hello) + 'static) -> Result<(), NodeError> {
        let socket = self.listener.try_clone().and_then(tokio::net::TcpListener::from_std);
        let socket = socket.map_err(|source| NodeError::Start { what: "the listener", source })?;
        let tls = self.tls.cloned();
        let serve_http = self.monitor.http_server();
        let limits = self.limits;
        let map = self.map.cloned();
        let handshakes_max = move || limits.handshakes_for(map.as_ref().map_or(0, |map| store_count(&map.get())));
        tokio::task::spawn_local(accept_loop(socket, handshakes_max, tls, on_hello, serve_http));
        Ok(())
    }
}

/// Returns the map with which the node starts. A new node first waits for a cluster, which may take any time.
///
/// On return, the node's membership is durable. The caller must run the future on a `LocalSet`, and drop that set
/// before it uses the port again. Cancelling the future, or a crash, leaves a directory from which a later call
/// continues.
///
/// # Errors
/// Fails if the cluster refuses or has removed the node, or if the data directory cannot be read or written.
pub async fn enter(config: &Config, dir: &mut DataDir, port: Port<'_>) -> Result<SharedMap, NodeError> {
    saved_map::check_version(dir.path(), (VERSION_MIN, config.max_protocol_version)).map_err(Exclusion::Version)?;
    // A node that is not a member yet enters with all its stores.
    if let (None, Some(stores)) = (dir.identity().membership, config.stores) {
        dir.grow(stores)?;
    }
    port.tls.iter().try_for_each(|tls| tls.load_key(dir))?;
    let (membership, map) = match (dir.identity().membership, saved_map::load(dir.path(), dir.identity())) {
        (Some(membership), Some(map)) => (membership, map),
        (Some(membership), None) => (membership, recover_map(config, dir, membership, port).await?),
        (None, Some(map)) => (dir.record_membership(&map)?, map),
        (None, None) => wait_for_cluster(config, dir, port).await?,
    };
    if map.is_expelled(membership.node) {
        return Err(Exclusion::Removed(membership.node).into());
    }
    match port.tls {
        Some(tls) => tls.adopt(&map).map_err(|e| ConfigError(e.0))?,
        None if map.security.is_some() => {
            let remedy = "pass --tls, or --tls-dir if the cluster uses your own certificates";
            return Err(ConfigError(format!("cluster {} is secured; {remedy}", map.cluster)).into());
        }
        None => {}
    }
    let listed_key = map.node(membership.node).and_then(|node| node.key);
    if listed_key.zip(port.tls).is_some_and(|(listed, tls)| listed != tls.member().key()) {
        let what =
            format!("{KEY_FILE} does not hold this node's key; restore it, or empty the directory and join again");
        return Err(dir.corruption(what).into());
    }
    if saved_map::needs_full_stop(dir.path()) {
        full_stop::refuse_old_peers(config, &map, membership.node, port).await?;
    }
    admission::clean_up(dir.path());
    Ok(SharedMap::new(membership, map, port.tls.map(|tls| tls.member().clone())))
}

/// Waits until the node has joined the cluster of its seeds, or has founded one on request.
async fn wait_for_cluster(
    config: &Config,
    dir: &mut DataDir,
    port: Port<'_>,
) -> Result<(Membership, ClusterMap), NodeError> {
    let first = config.profile(dir.identity().incarnation, dir.identity().stores, None);
    dir.mark_seeded(&format!("{} {}", first.name, first.address))?;
    // A new incarnation gets a new key.
    port.tls.iter().try_for_each(|tls| tls.load_key(dir))?;
    let key = port.tls.map(|tls| tls.member().key());
    let profile = config.profile(dir.identity().incarnation, dir.identity().stores, key);
    // A node with a provisional CA can reach no other node by it, so it founds a cluster alone.
    let provisional = config.tls.as_ref().filter(|settings| settings.dir.is_none()).zip(port.tls);
    let is_alone = provisional.is_some() || config.seeds.is_empty();
    let addresses = if is_alone { vec![config.local_address()] } else { config.seeds.clone() };
    let seeds = Seeds::new(addresses, Tls::dialer(port.tls));
    let (lobby, mut founded) = Lobby::new(profile.clone(), seeds.clone(), port.tls.cloned());
    let lobby = Rc::new(lobby);
    let acceptor = lobby.clone();
    port.accept(move |stream, transport, hello| acceptor.admit(stream, transport, hello))?;
    let join = async {
        let has_token = |it: &&TlsSettings| it.dir.is_none() || it.join_token.is_some() || it.join_token_file.is_some();
        let Some((settings, tls)) = config.tls.as_ref().filter(has_token).zip(port.tls) else {
            return join::join(&seeds, &seeds.dialer, &profile).await;
        };
        tokio::select! {
            biased;
            Err(error) = admission::offer_founding(config, dir.path(), tls), if provisional.is_some() => Err(error),
            joined = admission::join_with_token(config, (settings, tls), dir.path(), &profile) => joined,
        }
    };
    // Only this choice decides the node's cluster, so concurrent requests cannot give it two.
    let (map, verb) = tokio::select! {
        joined = join => (joined?, "joined"),
        Some(map) = founded.recv() => (map, "founded"),
    };
    port.tls.iter().try_for_each(|tls| tls.save_key(dir))?;
    let membership = dir.record_membership(&map)?;
    tracing::info!("{verb} cluster {} as node {} of {} nodes", map.cluster, membership.node.0, map.nodes.len());
    lobby.close(map.clone()).await;
    Ok((membership, map))
}

/// Takes a map from the stores' files, or else from the seeds, for a member whose own copy is unusable.
async fn recover_map(
    config: &Config,
    dir: &DataDir,
    membership: Membership,
    port: Port<'_>,
) -> Result<ClusterMap, NodeError> {
    let map = match saved_map::load_from_stores(dir.path(), dir.identity(), membership.node).await {
        Some(map) => map,
        None if config.tls.as_ref().is_some_and(|settings| settings.dir.is_none()) => {
            let what = "no copy of the cluster map, which has the node's keys, is readable; empty the directory, and \
                        join again with a new token";
            return Err(dir.corruption(what).into());
        }
        None if config.seeds.is_empty() => {
            let what = "no copy of the cluster map is readable; pass --seeds with the address of another member";
            return Err(dir.corruption(what).into());
        }
        None => {
            // The seeds may be down for long, and a liveness probe must not restart the node for that.
            port.accept(move |stream, _, _| {
                tokio::task::spawn_local(reject(stream, HandshakeStatus::Starting, membership.cluster));
            })?;
            join::fetch_as_member(&Seeds::new(config.seeds.clone(), Tls::dialer(port.tls)), membership).await
        }
    };
    if let Err(e) = saved_map::write(dir.path(), &map) {
        tracing::warn!("{e}; the next start looks for a copy again");
    }
    Ok(map)
}
