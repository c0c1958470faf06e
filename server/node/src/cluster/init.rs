//! The handling of `Init` on a node without a cluster: choosing the founder, waiting for nodes, building the first map.
//!
//! Every node passes `Init` to the seed with the lowest IP address and port that answers. Nodes with the same seeds
//! therefore agree on the founder, and concurrent requests found one cluster.

use crate::cluster::lobby::{Lobby, WAITING_WINDOW};
use crate::cluster::seeds::{Probe, SeedState, describe};
use ringkv_net::admin;
use ringkv_wire::ids::{ClusterId, Incarnation};
use ringkv_wire::msg::admin::{AdminReply, AdminRequest, Command, InitOptions};
use ringkv_wire::ring::topology::{ClusterMap, NodeProfile};
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// How long the founder waits for the number of nodes that the request names.
const NODES_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the founder waits for nodes that may be starting, if the request names no number.
const GRACE_PERIOD: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The replica count of a request that names none.
const DEFAULT_REPLICAS: u8 = 3;
/// Maximum number of nodes that a refusal names.
const LISTED_NODES_MAX: usize = 20;

/// Handles the `Init` with the request ID `id`.
///
/// After it has handed a first map to the node, the function never returns: the reply depends on the map that the node
/// makes durable, and [`reply_from_map`] gives it.
pub(super) async fn run(lobby: &Lobby, id: u64, options: InitOptions) -> AdminReply {
    if options.admin_token.is_some() != lobby.tls.is_some() {
        return AdminReply::Refused("a cluster has an administrator's token if and only if its nodes use TLS".into());
    }
    let since = lobby.last_init.get().filter(|&(last, _)| last == id).map_or_else(Instant::now, |(_, since)| since);
    lobby.last_init.set(Some((id, since)));
    let mut was_complete = false;
    loop {
        let is_confirmation = std::mem::take(&mut was_complete);
        // The survey is repeated, because a seed may start or get a cluster while this node waits.
        let probes = lobby.seeds.survey().await;
        let nodes = lobby.waiting_nodes();
        match choose_founder(&probes, lobby.profile.incarnation, nodes.len() > 1) {
            Founder::Done(seed, cluster) => {
                return match admin::fetch_map(&lobby.seeds.dialer, &seed.address(), cluster).await {
                    Ok(map) => reply_from_map(&map, id),
                    Err(e) => AdminReply::Unavailable(format!("{seed}, but its map is not available: {e}")),
                };
            }
            Founder::Seed(seed) => {
                lobby.seeds.announce(&probes, &lobby.profile).await;
                let request = AdminRequest { id, command: Command::Init(options), ticket: None };
                let reply = admin::request(&lobby.seeds.dialer, &seed.address(), ClusterId::default(), &request).await;
                return match reply {
                    // The seed may have founded a cluster before it failed, so no other node may take its place.
                    Err(admin::AdminError::OutcomeUnknown(cause)) => AdminReply::Refused(format!(
                        "the founding seed did not reply ({cause}), and may have founded the cluster; restart that \
                         node, and check with `kvctl status` before you try again"
                    )),
                    reply => reply.unwrap_or_else(|e| AdminReply::Unavailable(e.to_string())),
                };
            }
            Founder::Nobody if since.elapsed() < NODES_TIMEOUT => {}
            Founder::Nobody => {
                return AdminReply::Refused(format!("{}; start the seeds, or correct --seeds", describe(&probes)));
            }
            Founder::ThisNode => {
                let seeds = lobby.seeds.addresses.len().max(waiting_seeds(&probes).len());
                match is_complete(&nodes, &options, seeds, since.elapsed()) {
                    Ok(false) => {}
                    // A seed that has just founded a cluster may drop one handshake, so two surveys must agree.
                    Ok(true) if !is_confirmation => was_complete = true,
                    Ok(true) => return found(lobby, id, &nodes, &options).await,
                    Err(reason) => return AdminReply::Refused(reason),
                }
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns the reply to the `Init` with the request ID `id`, given that the cluster of `map` exists.
pub(super) fn reply_from_map(map: &ClusterMap, id: u64) -> AdminReply {
    if map.requests.contains(&id) {
        return AdminReply::Done { epoch: map.epoch };
    }
    AdminReply::Refused(format!(
        "cluster {} already exists, and nodes with its seeds join it by themselves; see `kvctl status`",
        map.cluster
    ))
}

async fn found(lobby: &Lobby, id: u64, nodes: &[NodeProfile], options: &InitOptions) -> AdminReply {
    match ringkv_core::meta::found(ClusterId(rand::random()), nodes, options) {
        Ok(mut map) => {
            map.requests.push(id);
            lobby.tls.iter().for_each(|tls| tls.found(&mut map));
            // The send fails if a concurrent request or a join came first.
            let _ = lobby.founded.try_send(map);
            std::future::pending().await
        }
        Err(refusal) => AdminReply::Refused(refusal.to_string()),
    }
}

#[derive(Debug)]
enum Founder<'a> {
    /// This seed already has a cluster.
    Done(&'a Probe, ClusterId),
    Seed(&'a Probe),
    ThisNode,
    /// No seed answers. The seeds may have a cluster, so this node does not found one alone.
    Nobody,
}

/// Chooses the node that handles an `Init`. `has_waiters` tells whether this node is the seed of another node.
fn choose_founder(probes: &[Probe], own: Incarnation, has_waiters: bool) -> Founder<'_> {
    if let Some((seed, cluster)) = probes.iter().find_map(|probe| Some((probe, probe.cluster()?))) {
        return Founder::Done(seed, cluster);
    }
    // Nodes that list only each other as seeds would forward the request in a circle.
    if has_waiters && !waiting_seeds(probes).contains(&own) {
        return Founder::ThisNode;
    }
    match probes.iter().find(|probe| matches!(probe.state, SeedState::Waiting(_))) {
        Some(first) if first.state == SeedState::Waiting(own) => Founder::ThisNode,
        Some(first) => Founder::Seed(first),
        None => Founder::Nobody,
    }
}

fn waiting_seeds(probes: &[Probe]) -> BTreeSet<Incarnation> {
    let incarnation = |probe: &Probe| if let SeedState::Waiting(own) = probe.state { Some(own) } else { None };
    probes.iter().filter_map(incarnation).collect()
}

/// Returns whether the founder should found the cluster with `nodes` now, after it has `waited`.
///
/// # Errors
/// The reason for a refusal, if too few nodes have come or two of them have the same name or address.
fn is_complete(nodes: &[NodeProfile], options: &InitOptions, seeds: usize, waited: Duration) -> Result<bool, String> {
    let mut names = BTreeSet::new();
    let mut addresses = BTreeSet::new();
    if let Some(twin) = nodes.iter().find(|node| !names.insert(&node.name) || !addresses.insert(&node.address)) {
        // A node that was just wiped is listed twice until its old incarnation expires.
        if waited < WAITING_WINDOW {
            return Ok(false);
        }
        return Err(format!(
            "two waiting nodes have the name {:?} or the address {}; give each node its own --name and --advertise",
            twin.name, twin.address
        ));
    }
    let Some(wanted) = options.nodes else {
        let expected = seeds.max(options.replicas.unwrap_or(DEFAULT_REPLICAS).into());
        return Ok(nodes.len() >= expected || waited >= GRACE_PERIOD);
    };
    let is_enough = nodes.len() >= wanted as usize;
    if is_enough || waited < NODES_TIMEOUT {
        return Ok(is_enough);
    }
    let names: Vec<&str> = nodes.iter().take(LISTED_NODES_MAX).map(|node| node.name.as_str()).collect();
    Err(format!(
        "only {} of {wanted} nodes are waiting after {} s ({}); start the others with the same --seeds, and try again",
        nodes.len(),
        NODES_TIMEOUT.as_secs(),
        names.join(", ")
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::seeds::tests::probe;
    use ringkv_wire::ids::NodeId;
    use ringkv_wire::ring::topology::NodeInfo;

    fn nodes(count: u32) -> Vec<NodeProfile> {
        (1..=count).map(|id| NodeInfo::new(NodeId(id), format!("db{id}:1").parse().unwrap(), 1).profile()).collect()
    }

    #[test]
    fn nodes_with_the_same_seeds_choose_the_same_founder() {
        let down = probe("db1:1", "10.0.0.1:1", SeedState::Unreachable("refused".into()));
        let waiting = |n: u64| probe("db:1", &format!("10.0.0.{n}:1"), SeedState::Waiting(Incarnation(n)));
        let probes = [down.clone(), waiting(2), waiting(3)];
        assert!(matches!(choose_founder(&probes, Incarnation(2), true), Founder::ThisNode));
        for (own, is_seed) in [(3, true), (4, false)] {
            let founder = choose_founder(&probes, Incarnation(own), is_seed);
            std::assert_matches!(founder, Founder::Seed(seed) if seed.ip == probes[1].ip);
        }
        assert!(matches!(choose_founder(&probes, Incarnation(4), true), Founder::ThisNode));
        assert!(matches!(choose_founder(&[down], Incarnation(4), false), Founder::Nobody));
        let member = probe("db9:1", "10.0.0.9:1", SeedState::Member { cluster: ClusterId([1; 16]), epoch: 0 });
        assert!(matches!(choose_founder(&[waiting(2), member], Incarnation(2), true), Founder::Done(..)));
    }

    #[test]
    fn founder_waits_for_the_requested_nodes_and_then_names_the_present_ones() {
        let three = InitOptions { nodes: Some(3), ..InitOptions::default() };
        assert_eq!(is_complete(&nodes(3), &three, 5, Duration::ZERO), Ok(true));
        assert_eq!(is_complete(&nodes(2), &three, 1, GRACE_PERIOD), Ok(false));
        let refusal = is_complete(&nodes(2), &three, 1, NODES_TIMEOUT).unwrap_err();
        assert!(refusal.contains("only 2 of 3 nodes are waiting after 30 s (db1:1, db2:1)"), "{refusal}");
    }

    #[test]
    fn founder_waits_briefly_for_the_replicas_and_seeds_by_default() {
        let default = InitOptions::default();
        for (count, seeds, waited, expected) in [
            (3, 1, Duration::ZERO, true),
            (2, 1, Duration::ZERO, false),
            (3, 4, Duration::ZERO, false),
            (1, 4, GRACE_PERIOD, true),
        ] {
            assert_eq!(is_complete(&nodes(count), &default, seeds, waited), Ok(expected), "{count} of {seeds}");
        }
    }

    #[test]
    fn equal_names_are_refused_unless_one_expires() {
        let mut twins = nodes(3);
        twins[2].name = twins[1].name.clone();
        assert_eq!(is_complete(&twins, &InitOptions::default(), 1, Duration::ZERO), Ok(false));
        assert!(is_complete(&twins, &InitOptions::default(), 1, WAITING_WINDOW).unwrap_err().contains("\"db2:1\""));
    }
}
