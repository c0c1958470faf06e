//! The loops in which a starting node asks its seeds for a cluster map. They never give up.

use crate::cluster::seeds::{Probe, SeedState, Seeds, describe, has_secrets, loopback_mistake};
use crate::data_dir::Membership;
use crate::error::NodeError;
use rand::seq::IndexedRandom;
use ringkv_net::{Dialer, admin};
use ringkv_wire::ids::ClusterId;
use ringkv_wire::msg::admin::{AdminReply, AdminRequest, Command};
use ringkv_wire::ring::topology::{ClusterMap, NodeProfile};
use std::time::{Duration, Instant};

/// The pause between two rounds.
const RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// The time between two log lines that say what the node waits for.
const LOG_INTERVAL: Duration = Duration::from_secs(60);
/// The same, if the cause has changed.
const LOG_CHANGE_INTERVAL: Duration = Duration::from_secs(2);

/// Repeats `Join` to the seeds until one of them has a cluster that admits the node. Returns a map that lists the node.
///
/// The `member` dialer fetches that map. In a secured cluster it proves the node's key, because no token gets secrets.
///
/// # Errors
/// [`NodeError::Join`] if the cluster refuses the node, if the seeds belong to different clusters, or if the seeds
/// could not reach the node.
pub(super) async fn join(seeds: &Seeds, member: &Dialer, profile: &NodeProfile) -> Result<ClusterMap, NodeError> {
    let mut pacer = Pacer::default();
    loop {
        let probes = seeds.survey().await;
        if let Some(mistake) = loopback_mistake(&probes, &profile.address).or_else(|| mixed_clusters(&probes)) {
            return Err(NodeError::Join(mistake));
        }
        if let Some(seed) = probes.iter().find(|probe| matches!(probe.state, SeedState::Denied(_))) {
            let remedy = "create a join token with `kvctl node token`; a node with --tls-dir needs one only if its \
                          CA was in use during an eviction, so also compare the nodes' ca.crt";
            return Err(NodeError::Join(format!("{seed}; {remedy}")));
        }
        // A random choice keeps one seed that is cut off from its cluster from blocking the join.
        let members: Vec<_> = probes.iter().filter_map(|probe| Some((probe, probe.cluster()?))).collect();
        let chosen = members.choose(&mut rand::rng()).copied();
        let status = match chosen {
            Some((seed, cluster)) => match ask_to_join(seeds, member, seed, cluster, profile).await? {
                Ok(map) => return Ok(map),
                Err(cause) => format!("waiting to join cluster {cluster}: {cause}; check it with `kvctl status`"),
            },
            None => {
                seeds.announce(&probes, profile).await;
                format!(
                    "waiting for a cluster: {}; to found a new cluster, start all its nodes and run `kvctl cluster \
                     init` once; to join an existing one, check --seeds",
                    describe(&probes)
                )
            }
        };
        pacer.pause(status).await;
    }
}

/// Sends one `Join` to a member of `cluster`. The inner error is the reason why the caller should try again.
async fn ask_to_join(
    seeds: &Seeds,
    member: &Dialer,
    seed: &Probe,
    cluster: ClusterId,
    profile: &NodeProfile,
) -> Result<Result<ClusterMap, String>, NodeError> {
    // The incarnation makes a repeated join harmless, so each attempt may have its own request ID.
    let to = seed.address();
    let request = AdminRequest { id: rand::random(), command: Command::Join(profile.clone()), ticket: None };
    Ok(match admin::request(&seeds.dialer, &to, cluster, &request).await {
        Ok(AdminReply::Done { .. }) => match admin::fetch_map(member, &to, cluster).await {
            Ok(map) if Membership::find(&map, profile.incarnation).is_some() && has_secrets(&map) => Ok(map),
            Ok(_) => Err(format!("the map of {to} does not list this node yet")),
            Err(e) => Err(e.to_string()),
        },
        Ok(AdminReply::Refused(reason)) => return Err(NodeError::Join(reason)),
        Ok(AdminReply::Unavailable(reason)) => Err(format!("{to}: {reason}")),
        Ok(_) => Err(format!("{to} sent an unexpected reply")),
        Err(e @ admin::AdminError::Denied(_)) => return Err(NodeError::Join(e.to_string())),
        Err(e) => Err(e.to_string()),
    })
}

/// Describes the mistake if two seeds belong to different clusters.
fn mixed_clusters(probes: &[Probe]) -> Option<String> {
    let mut members = probes.iter().filter(|probe| probe.cluster().is_some());
    let first = members.next()?;
    let other = members.find(|probe| probe.cluster() != first.cluster())?;
    Some(format!("{first}, but {other}; give --seeds the nodes of one cluster only"))
}

/// Asks the seeds until one has a map that lists the member, or that shows its removal.
pub(super) async fn fetch_as_member(seeds: &Seeds, Membership { cluster, node }: Membership) -> ClusterMap {
    let mut pacer = Pacer::default();
    loop {
        let probes = seeds.survey().await;
        if let Some(map) = seeds.fetch_newer(&probes, cluster, 0).await.filter(|map| node < map.next_node) {
            return map;
        }
        let status = format!(
            "no copy of the cluster map is readable; waiting for a seed of cluster {cluster}: {}; give --seeds a \
             running member",
            describe(&probes)
        );
        pacer.pause(status).await;
    }
}

/// Spaces out the rounds of a loop, and its log lines.
#[derive(Default)]
struct Pacer {
    /// The last status that was logged, and when.
    logged: Option<(String, Instant)>,
    /// The time of the first log line.
    started: Option<Instant>,
}

impl Pacer {
    async fn pause(&mut self, status: String) {
        let interval = |last: &String| if *last == status { LOG_INTERVAL } else { LOG_CHANGE_INTERVAL };
        if self.logged.as_ref().is_none_or(|(last, at)| at.elapsed() >= interval(last)) {
            // A short wait is normal, because the nodes of a new cluster start before it is founded.
            if self.started.get_or_insert_with(Instant::now).elapsed() < LOG_INTERVAL {
                tracing::info!("{status}");
            } else {
                tracing::warn!("{status}");
            }
            self.logged = Some((status, Instant::now()));
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}
