//! A survey of the node's seeds: one handshake with each of their IP addresses, which tells the seed's cluster.

use crate::host::listener::HELLO_TIMEOUT;
use futures_util::future::join_all;
use ringkv_net::{Dialer, Resolver, admin};
use ringkv_wire::address::Address;
use ringkv_wire::hello::{ANY_STORE, HandshakeStatus, Hello, Role};
use ringkv_wire::ids::{ClientId, ClusterId, Incarnation, StoreId};
use ringkv_wire::msg::admin::{AdminRequest, Command};
use ringkv_wire::ring::topology::{ClusterMap, NodeProfile};
use std::fmt;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::time::{Instant, timeout, timeout_at};

/// Maximum number of IP addresses that are contacted for one name. The lowest ones are used, so that all nodes agree.
const IPS_PER_SEED_MAX: usize = 16;
/// The time limit for telling a seed that this node is waiting. It covers a handshake and a request.
const ANNOUNCE_TIMEOUT: Duration = HELLO_TIMEOUT.saturating_mul(2);

/// The node's seeds, and the means to contact them.
#[derive(Clone, Debug)]
pub(super) struct Seeds {
    pub addresses: Vec<Address>,
    pub dialer: Dialer,
    resolver: Resolver,
}

/// What a survey has found at one IP address of a seed.
#[derive(Clone, Debug)]
pub(super) struct Probe {
    /// The seed as configured.
    pub seed: Address,
    /// The IP address, or `None` if the name did not resolve.
    pub ip: Option<SocketAddr>,
    pub state: SeedState,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum SeedState {
    /// No handshake succeeded, for this reason.
    Unreachable(String),
    /// The seed has refused the node's join token or certificate, for this reason.
    Denied(HandshakeStatus),
    /// The seed's cluster has removed or evicted this node, and gives it no map.
    HasRemoved(ClusterId),
    /// The seed has no cluster. By the incarnation, a node recognizes itself among its seeds.
    Waiting(Incarnation),
    /// The seed belongs to a cluster. The epoch is 0 while the seed is starting.
    Member { cluster: ClusterId, epoch: u64 },
}

impl Seeds {
    pub fn new(addresses: Vec<Address>, dialer: Dialer) -> Seeds {
        Seeds { addresses, dialer, resolver: Resolver::system() }
    }

    /// Contacts all seeds at once, and returns the results in the order of their IP addresses. Takes at most 2 s.
    pub async fn survey(&self) -> Vec<Probe> {
        let deadline = Instant::now() + HELLO_TIMEOUT;
        let mut probes = join_all(self.addresses.iter().map(|seed| self.probe_seed(seed, deadline))).await.concat();
        probes.sort_by_key(|probe| probe.ip);
        probes
    }

    /// Tells each of the `probes` that has no cluster that the node `profile` is waiting for one.
    pub async fn announce(&self, probes: &[Probe], profile: &NodeProfile) {
        let request = &AdminRequest { id: rand::random(), command: Command::Join(profile.clone()), ticket: None };
        let waiting = probes.iter().filter(|probe| matches!(probe.state, SeedState::Waiting(_)));
        // The replies do not matter: the next survey shows what has become of each seed.
        join_all(waiting.map(|probe| async move {
            let to = probe.address();
            timeout(ANNOUNCE_TIMEOUT, admin::request(&self.dialer, &to, ClusterId::default(), request)).await
        }))
        .await;
    }

    /// Fetches a map of `cluster` that is newer than `epoch`, from the first of the `probes` that delivers one.
    pub async fn fetch_newer(&self, probes: &[Probe], cluster: ClusterId, epoch: u64) -> Option<ClusterMap> {
        let offered_epoch = |probe: &Probe| match probe.state {
            SeedState::Member { cluster: theirs, epoch } if theirs == cluster => epoch,
            _ => 0,
        };
        let mut newer: Vec<&Probe> = probes.iter().filter(|probe| offered_epoch(probe) > epoch).collect();
        newer.sort_by_key(|probe| std::cmp::Reverse(offered_epoch(probe)));
        for probe in newer {
            match admin::fetch_map(&self.dialer, &probe.address(), cluster).await {
                Ok(map) if has_secrets(&map) => return Some(map),
                Ok(_) => {}
                Err(e) => tracing::debug!("cannot fetch the cluster map: {e}"),
            }
        }
        None
    }

    async fn probe_seed(&self, seed: &Address, deadline: Instant) -> Vec<Probe> {
        let resolved = timeout_at(deadline, self.resolver.resolve(seed)).await;
        let mut ips = match resolved.unwrap_or_else(|_| Err("the lookup timed out".into())) {
            Ok(ips) => ips,
            Err(e) => {
                let state = SeedState::Unreachable(ringkv_net::DialError::Lookup(e).to_string());
                return vec![Probe { seed: seed.clone(), ip: None, state }];
            }
        };
        ips.sort_unstable();
        ips.dedup();
        ips.truncate(IPS_PER_SEED_MAX);
        join_all(ips.into_iter().map(|ip| async move {
            let state = timeout_at(deadline, self.handshake(ip)).await;
            let state = state.unwrap_or_else(|_| SeedState::Unreachable("the connection timed out".into()));
            Probe { seed: seed.clone(), ip: Some(ip), state }
        }))
        .await
    }

    async fn handshake(&self, ip: SocketAddr) -> SeedState {
        match self.dialer.dial(&ip.into(), probe_hello()).await {
            Err(e) => SeedState::Unreachable(e.to_string()),
            Ok((_, Hello { status, .. })) if status.is_denial() => SeedState::Denied(status),
            Ok((_, Hello { status: HandshakeStatus::Removed, cluster, .. })) => SeedState::HasRemoved(cluster),
            Ok((_, Hello { cluster, epoch, .. })) if cluster != ClusterId::default() => {
                SeedState::Member { cluster, epoch }
            }
            Ok((_, Hello { status: HandshakeStatus::Accepted, client, .. })) => {
                SeedState::Waiting(Incarnation(u128::from_le_bytes(client.0) as u64))
            }
            Ok((_, Hello { status, .. })) => SeedState::Unreachable(format!("the handshake failed with {status:?}")),
        }
    }
}

/// Returns a hello that asks any store of a node for the identity of that node.
pub(super) fn probe_hello() -> Hello {
    Hello { role: Role::Admin, ..Hello::client(ClientId(rand::random()), StoreId::new(0, ANY_STORE)) }
}

impl Probe {
    /// Returns the address that leads to the probed node.
    pub fn address(&self) -> Address {
        self.ip.map_or_else(|| self.seed.clone(), Address::from)
    }

    /// Returns the seed's cluster, if it has one.
    pub fn cluster(&self) -> Option<ClusterId> {
        match self.state {
            SeedState::Member { cluster, .. } => Some(cluster),
            SeedState::Unreachable(_) | SeedState::Denied(_) | SeedState::HasRemoved(_) | SeedState::Waiting(_) => None,
        }
    }
}

impl fmt::Display for Probe {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "seed {}", self.seed)?;
        if self.address() != self.seed {
            write!(f, " at {}", self.address())?;
        }
        match &self.state {
            SeedState::Unreachable(reason) => write!(f, " is unreachable ({reason})"),
            SeedState::Denied(HandshakeStatus::ExpiredToken) => write!(f, " says that the join token has expired"),
            SeedState::Denied(HandshakeStatus::BadToken) => write!(f, " does not know the join token"),
            SeedState::Denied(_) => write!(f, " does not admit a node by this certificate"),
            SeedState::HasRemoved(_) => write!(f, " says that this node was removed"),
            SeedState::Waiting(_) => write!(f, " has no cluster yet"),
            SeedState::Member { cluster, .. } => write!(f, " belongs to cluster {cluster}"),
        }
    }
}

/// Returns whether `map` is the copy for a member. A seed that does not take this node for one sends that of a client.
pub(super) fn has_secrets(map: &ClusterMap) -> bool {
    map.security.as_ref().is_none_or(|security| !security.trust.bytes.is_empty())
}

/// Describes the results of a survey for the operator.
pub(super) fn describe(probes: &[Probe]) -> String {
    probes.iter().map(Probe::to_string).collect::<Vec<_>>().join(", ")
}

/// Describes the mistake if a node advertises a loopback address although one of its seeds is on another machine.
pub(super) fn loopback_mistake(probes: &[Probe], advertised: &Address) -> Option<String> {
    let has_loopback_ip =
        |seed: &Address| probes.iter().any(|probe| probe.seed == *seed && probe.address().is_loopback());
    let remote = probes.iter().find(|probe| probe.ip.is_some() && !has_loopback_ip(&probe.seed))?;
    advertised.is_loopback().then(|| {
        format!(
            "this node advertises the loopback address {advertised}, at which the seed {} cannot reach it; pass \
             --tls or --insecure, and --listen or --advertise with an address that the other machines can reach",
            remote.seed
        )
    })
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub fn probe(seed: &str, ip: &str, state: SeedState) -> Probe {
        Probe { seed: seed.parse().unwrap(), ip: ip.parse().ok(), state }
    }

    #[test]
    fn loopback_address_is_a_mistake_only_with_a_remote_seed() {
        let at = |seed, ip| probe(seed, ip, SeedState::Unreachable(String::new()));
        let mistake = |probes: &[Probe], own: &str| loopback_mistake(probes, &own.parse().unwrap());
        let remote = [at("127.0.0.2:1", "127.0.0.2:1"), at("db1:1", "10.0.0.1:1")];
        assert!(mistake(&remote, "127.0.0.1:1").unwrap().contains("the seed db1:1 cannot reach it"));
        assert_eq!(mistake(&remote, "db2:1"), None);
        let local = [at("db1:1", "10.0.0.1:1"), at("db1:1", "127.0.1.1:1"), at("unresolved:1", "")];
        assert_eq!(mistake(&local, "127.0.0.1:1"), None);
    }

    #[tokio::test]
    async fn survey_reports_silent_and_closed_ports() {
        let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let closed = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
        let seeds = Seeds::new(vec![silent.local_addr().unwrap().into(), closed.into()], Dialer::new(HELLO_TIMEOUT));
        let text = describe(&seeds.survey().await);
        assert!(text.contains("timed out") && text.contains(&format!("seed {closed} is unreachable")), "{text}");
    }
}
