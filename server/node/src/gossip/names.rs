//! A bounded cache of resolved names, so that gossip neither waits for a lookup nor needs one per datagram.
//!
//! An expired answer stays in use until a lookup replaces it. A DNS outage therefore does not make nodes look down.

use rand::seq::SliceRandom;
use ringkv_net::Resolver;
use ringkv_wire::address::Address;
use ringkv_wire::ids::Now;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use tokio::task::JoinSet;

/// Time from the start of a lookup until a datagram for the same name may start the next one.
const REFRESH_NS: u64 = 2_000_000_000;
/// Maximum number of names. It also bounds the pending lookups and the waiting datagrams.
const NAMES_MAX: usize = 4096;
/// Maximum number of a name's IP addresses that get a copy of each datagram. UDP does not tell which one works.
const TARGETS_MAX: usize = 4;

#[derive(Default)]
struct Entry {
    targets: Vec<SocketAddr>,
    refresh_at_ns: u64,
    is_resolving: bool,
    /// The latest datagram, while the name has no answer.
    waiting: Option<Vec<u8>>,
}

pub(super) struct Names {
    resolver: Resolver,
    /// Whether the socket can send to IPv6 addresses.
    ipv6: bool,
    entries: BTreeMap<Address, Entry>,
    lookups: JoinSet<(Address, Result<Vec<SocketAddr>, String>)>,
}

impl Names {
    pub fn new(resolver: Resolver, ipv6: bool) -> Names {
        Names { resolver, ipv6, entries: BTreeMap::new(), lookups: JoinSet::new() }
    }

    /// Returns where to send `datagram` now, and starts a lookup if one is due.
    ///
    /// If the name has no answer yet, [`Names::next_resolved`] returns its latest datagram later.
    pub fn targets(&mut self, now: Now, address: &Address, datagram: &[u8]) -> Vec<SocketAddr> {
        if let Some(literal) = address.socket_addr() {
            return vec![literal];
        }
        if self.entries.len() >= NAMES_MAX && !self.entries.contains_key(address) {
            self.entries.retain(|_, entry| entry.is_resolving || entry.refresh_at_ns > now.boot_ns);
            if self.entries.len() >= NAMES_MAX {
                return Vec::new();
            }
        }
        let entry = self.entries.entry(address.clone()).or_default();
        if !entry.is_resolving && entry.refresh_at_ns <= now.boot_ns {
            entry.is_resolving = true;
            entry.refresh_at_ns = now.boot_ns + REFRESH_NS;
            let resolver = self.resolver.clone();
            let address = address.clone();
            self.lookups.spawn(async move {
                let answer = resolver.resolve(&address).await;
                (address, answer)
            });
        }
        if entry.is_resolving && entry.targets.is_empty() {
            entry.waiting = Some(datagram.to_vec());
        }
        entry.targets.clone()
    }

    /// Records finished lookups until one has a waiting datagram, and returns its targets and bytes. Returns `None`
    /// once no lookup is pending. Cancel-safe.
    pub async fn next_resolved(&mut self) -> Option<(Vec<SocketAddr>, Vec<u8>)> {
        loop {
            let Ok((address, answer)) = self.lookups.join_next().await? else { continue };
            let Some(entry) = self.entries.get_mut(&address) else { continue };
            entry.is_resolving = false;
            match answer.and_then(|targets| usable(targets, self.ipv6)) {
                Ok(targets) => entry.targets = targets,
                Err(e) => tracing::warn!("gossip cannot resolve {address}: {e}; check its DNS record"),
            }
            if let Some(datagram) = entry.waiting.take() {
                return Some((entry.targets.clone(), datagram));
            }
        }
    }
}

/// Picks random targets among those that the socket can reach, so that later lookups cover the others.
fn usable(mut targets: Vec<SocketAddr>, ipv6: bool) -> Result<Vec<SocketAddr>, String> {
    targets.retain(|target| ipv6 || target.is_ipv4());
    targets.shuffle(&mut rand::rng());
    targets.truncate(TARGETS_MAX);
    if targets.is_empty() { Err("it has no IP address of the family of `listen`".into()) } else { Ok(targets) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::{AtomicU16, Ordering};

    fn at(boot_ns: u64) -> Now {
        Now { boot_ns, wall_ms: 0 }
    }

    fn port(port: u16) -> Vec<SocketAddr> {
        vec![([127, 0, 0, 1], port).into()]
    }

    /// Returns a cache in which lookup number `n` answers with port `n`, except that the third one fails.
    fn names() -> Names {
        let count = AtomicU16::new(1);
        let lookup = move |_: &Address| match count.fetch_add(1, Ordering::SeqCst) {
            3 => Err(std::io::Error::other("no answer")),
            n => Ok([port(n), vec!["[::1]:9".parse().unwrap()]].concat()),
        };
        Names::new(Resolver::new(lookup), false)
    }

    #[tokio::test]
    async fn answer_is_cached_and_stays_in_use_until_it_is_replaced() {
        let mut names = names();
        let name = "db1:7400".parse().unwrap();
        assert!(names.targets(at(0), &name, b"first").is_empty() && names.targets(at(0), &name, b"second").is_empty());
        assert_eq!(names.next_resolved().await, Some((port(1), b"second".to_vec())));
        for (now_ns, expected, lookups) in
            [(REFRESH_NS - 1, 1, 0), (REFRESH_NS, 1, 1), (2 * REFRESH_NS, 2, 1), (2 * REFRESH_NS, 2, 0)]
        {
            assert_eq!((names.targets(at(now_ns), &name, b""), names.lookups.len()), (port(expected), lookups));
            assert_eq!(names.next_resolved().await, None);
        }
    }

    #[tokio::test]
    async fn names_and_pending_lookups_are_bounded() {
        let mut names = names();
        for n in 0..NAMES_MAX + 10 {
            names.targets(at(n as u64 * REFRESH_NS), &format!("db{n}:7400").parse().unwrap(), b"");
        }
        assert_eq!((names.entries.len(), names.lookups.len()), (NAMES_MAX, NAMES_MAX));
    }
}
