//! Founds the cluster of a node without seeds, unless that node is a member of another one that has lost its directory.
//!
//! An empty directory does not tell the two apart. But the old peers of a member keep calling its address, so the node
//! listens for them first. If they call only later, it stops, because clients would take it for their cluster.

use super::{Port, SharedMap};
use crate::config::{Config, ConfigError};
use crate::data_dir::{DataDir, DirError, Identity, saved_map};
use crate::error::{Exclusion, NodeError};
use crate::host::listener::reject;
use ringkv_wire::hello::{HandshakeStatus, Hello, Role};
use ringkv_wire::ids::{ClusterId, NodeId};
use ringkv_wire::msg::admin::InitOptions;
use std::path::Path;
use std::time::Duration;
use tokio::sync::mpsc::unbounded_channel;

/// How long the node listens for peers on its own machine, which dial again within 500 ms.
const LOCAL_WAIT: Duration = Duration::from_millis(600);
/// The same for other machines, where a dial may first have to repeat a lost packet.
const REMOTE_WAIT: Duration = Duration::from_millis(1_600);
/// An empty file that makes the next start listen too. An automatic restart would otherwise serve until the next call.
const CALLED_FILE: &str = "called";

/// Founds a single-node cluster if the node is new, and has neither seeds nor TLS. Takes at most 1.6 s.
///
/// The caller must run the future on a `LocalSet`, and drop that set before it uses the port again.
///
/// # Errors
/// [`Exclusion::Wiped`] if a member of another cluster calls. Also fails if the directory cannot be written.
pub async fn found_alone(config: &Config, dir: &mut DataDir, port: Port<'_>) -> Result<(), NodeError> {
    let Identity { incarnation, stores, seeded, membership, .. } = *dir.identity();
    if let Some(membership) = membership.filter(|_| dir.path().join(CALLED_FILE).exists()) {
        listen_for_peers(config, port, membership.cluster).await?;
        // A file that stays only costs the next start another wait.
        let _ = std::fs::remove_file(dir.path().join(CALLED_FILE));
    }
    let is_alone = config.seeds.is_empty() && port.tls.is_none();
    if !is_alone || membership.is_some() || saved_map::load(dir.path(), dir.identity()).is_some() {
        return Ok(());
    }
    if seeded {
        return Err(DirError::SeedsRequired { dir: dir.path().to_owned() }.into());
    }
    let cluster = ClusterId(rand::random());
    listen_for_peers(config, port, cluster).await?;
    dir.grow(config.stores.unwrap_or(stores))?;
    let nodes = [config.profile(incarnation, dir.identity().stores, None)];
    let map = ringkv_core::meta::found(cluster, &nodes, &InitOptions::default());
    let map = map.map_err(|refusal| ConfigError(refusal.to_string()))?;
    dir.record_membership(&map)?;
    tracing::info!("founded the single-node cluster {cluster}; others join it with --seeds {}", config.advertise);
    Ok(())
}

/// Stops the node if `hello` comes from an old peer, and the node has always been alone in its own cluster.
pub fn refuse_second_cluster(dir: &Path, map: &SharedMap, hello: &Hello) {
    let Some(exclusion) = old_peer(hello, map.membership().cluster) else { return };
    let own = map.get();
    // A recovered cluster must outlast the calls of its lost nodes, and a secured one those of strangers.
    if own.next_node == NodeId(2) && own.predecessor.is_none() && own.security.is_none() {
        if let Err(e) = std::fs::write(dir.join(CALLED_FILE), []) {
            tracing::warn!("cannot record the call of another cluster: {e}; a restart would serve until the next one");
        }
        map.exclude(exclusion);
    }
}

/// Returns the reason to stop if the sender of `hello` takes this node for a member of another cluster than `own`.
fn old_peer(hello: &Hello, own: ClusterId) -> Option<Exclusion> {
    let is_old_peer = hello.role == Role::Store && hello.cluster != own && hello.target.node != NodeId(0);
    is_old_peer.then_some(Exclusion::Wiped { node: hello.target.node, cluster: hello.cluster })
}

async fn listen_for_peers(config: &Config, port: Port<'_>, own: ClusterId) -> Result<(), NodeError> {
    let (called_tx, mut called_rx) = unbounded_channel();
    port.accept(move |stream, _, hello| {
        let _ = old_peer(&hello, own).map(|exclusion| called_tx.send(exclusion));
        tokio::task::spawn_local(reject(stream, HandshakeStatus::Starting, own));
    })?;
    let wait = if config.advertise.is_loopback() { LOCAL_WAIT } else { REMOTE_WAIT };
    match tokio::time::timeout(wait, called_rx.recv()).await {
        Ok(Some(exclusion)) => Err(exclusion.into()),
        Ok(None) | Err(_) => Ok(()),
    }
}
