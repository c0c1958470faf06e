//! The search for an address at which this machine reaches a node.
//!
//! A node advertises one address to all clients, but that may work only outside its private network, or only inside.
//! If it fails or stays silent, the dialer also tries the address that the other nodes use, and the seeds, which may be
//! forwarded ports. The node's reply tells whether an address leads to it.
//!
//! A node that is merely down must not turn the retries of all clients into handshakes with the seeds. The search
//! therefore ends once the advertised address has worked, and skips the seeds at which another node has answered.

use super::{ATTEMPT_DELAY, DialError, Dialed, Dialer};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use ringkv_wire::address::Address;
use ringkv_wire::hello::{ANY_STORE, Hello};
use ringkv_wire::ids::{ClusterId, NodeId, StoreId};
use ringkv_wire::ring::topology::{ClusterMap, NodeInfo};
use std::collections::BTreeMap;
use std::sync::{Arc, MutexGuard, PoisonError};

/// The most seeds that one search tries.
const SEEDS_MAX: usize = 16;
/// The most entries in each table of [`Routes`].
const ROUTES_MAX: usize = 4096;

type NodeKey = (ClusterId, NodeId);

/// What the clones of a dialer have learned.
#[derive(Default)]
pub(super) struct Routes {
    /// The node that has last answered at each address.
    answered: BTreeMap<Address, NodeKey>,
    /// The address that has last worked in place of a node's advertised one.
    detours: BTreeMap<NodeKey, Address>,
}

impl Routes {
    /// Records that `reply` has come from `address`.
    pub fn record(&mut self, address: &Address, reply: &Hello) {
        if reply.from.node != NodeId(0) {
            insert_bounded(&mut self.answered, address.clone(), (reply.cluster, reply.from.node));
        }
    }
}

fn insert_bounded<K: Ord, V>(table: &mut BTreeMap<K, V>, key: K, value: V) {
    if table.insert(key, value).is_none() && table.len() > ROUTES_MAX {
        table.pop_first();
    }
}

/// The node that a dialer looks for, and the places where it may be.
pub(super) struct Destination {
    key: NodeKey,
    /// The address that the other nodes use.
    address: Address,
    seeds: Vec<Address>,
}

impl Destination {
    /// Returns whether `reply` may be from this node. A node that rejects a connection before any store has seen it
    /// names only its cluster.
    fn may_have_sent(&self, reply: &Hello) -> bool {
        let (cluster, node) = self.key;
        reply.cluster == cluster && [node, NodeId(0)].contains(&reply.from.node)
    }

    /// Returns whether `reply` is from a copy of the node's data directory, which advertises another address.
    fn is_copy(&self, reply: &Hello) -> bool {
        ![0, self.address.fingerprint()].contains(&reply.address)
    }
}

impl Dialer {
    /// Returns a dialer for one `node` of `map`. If the address that [`Dialer::dial`] is given does not lead to that
    /// node, this dialer also tries the node's address for its peers, and `seeds`. It checks the cluster and the node
    /// ID there. If none works, the outcome is that of the given address.
    ///
    /// All dialers that stem from one remember together which addresses work.
    pub fn toward(&self, map: &ClusterMap, node: NodeId, seeds: &[Address]) -> Dialer {
        let key = (map.cluster, node);
        let destination =
            map.node(node).map(|it| Destination { key, address: it.address.clone(), seeds: seeds.into() });
        Dialer { destination: destination.map(Arc::new), ..self.clone() }
    }

    /// Returns the address at which a dialer of [`Dialer::toward`] has found `node`, or else its address for clients.
    pub fn working_address(&self, cluster: ClusterId, node: &NodeInfo) -> Address {
        self.routes().detours.get(&(cluster, node.id)).unwrap_or(node.address_for_clients()).clone()
    }

    /// Connects to `node`, which advertises the address `advertised`.
    pub(super) async fn search(&self, node: &Destination, advertised: &Address, hello: Hello) -> Dialed {
        let mut waiting = self.candidates(node, advertised);
        let attempt = |to: Address| async move {
            let dialed = match to == *advertised {
                true => Some(self.connect(&to, hello).await),
                false => self.try_detour(node, &to, hello).await.map(Ok),
            };
            (to, dialed)
        };
        let mut attempts = FuturesUnordered::from_iter([attempt(waiting.remove(0))]);
        let mut outcome = Err(DialError::Io("no address leads to the node".into()));
        loop {
            match tokio::time::timeout(ATTEMPT_DELAY, attempts.next()).await {
                Ok(Some((to, Some(Ok((stream, reply)))))) if node.may_have_sent(&reply) => {
                    match to == *advertised {
                        true => drop(self.routes().detours.remove(&node.key)),
                        false => insert_bounded(&mut self.routes().detours, node.key, to),
                    }
                    return Ok((stream, reply));
                }
                Ok(Some((_, Some(of_advertised)))) => outcome = of_advertised,
                Ok(None) => return outcome,
                Ok(Some((_, None))) | Err(_) => {}
            }
            attempts.extend(waiting.drain(..).map(attempt));
        }
    }

    /// Returns the addresses to try, the most promising first. `advertised` is always among them.
    fn candidates(&self, node: &Destination, advertised: &Address) -> Vec<Address> {
        let routes = self.routes();
        if routes.answered.get(advertised) == Some(&node.key) {
            return vec![advertised.clone()];
        }
        let seeds = node.seeds.iter().filter(|seed| routes.answered.get(seed).is_none_or(|it| *it == node.key));
        let is_allowed = |it: &&Address| **it == node.address || node.seeds.contains(it);
        let detour = routes.detours.get(&node.key).filter(is_allowed);
        let mut candidates = Vec::new();
        for address in detour.into_iter().chain([advertised, &node.address]).chain(seeds.take(SEEDS_MAX)) {
            if !candidates.contains(address) {
                candidates.push(address.clone());
            }
        }
        candidates
    }

    /// Connects to an address that `node` does not advertise. Returns `None` unless the node answers there.
    async fn try_detour(&self, node: &Destination, to: &Address, hello: Hello) -> Option<(crate::Stream, Hello)> {
        let is_known = || self.routes().answered.get(to) == Some(&node.key);
        if *to != node.address && !is_known() {
            // A node warns of a hello that is meant for another node, so the first one asks for any.
            self.connect(to, Hello { target: StoreId::new(0, ANY_STORE), ..hello }).await.ok()?;
            is_known().then_some(())?;
        }
        let (stream, reply) = self.connect(to, hello).await.ok()?;
        (node.may_have_sent(&reply) && !node.is_copy(&reply)).then_some((stream, reply))
    }

    pub(super) fn routes(&self) -> MutexGuard<'_, Routes> {
        // Poisoning is harmless: a panic under this lock cannot leave a partial update.
        self.routes.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::read_hello;
    use ringkv_wire::hello::HandshakeStatus;
    use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
    use std::time::Duration;
    use tokio::io::AsyncWriteExt;
    use tokio::net::TcpListener;

    const CLUSTER: ClusterId = ClusterId([1; 16]);

    /// A fake node, which counts its connections.
    struct Server {
        address: Address,
        connections: Arc<AtomicUsize>,
        task: tokio::task::JoinHandle<()>,
    }

    fn reply_of(node: u32) -> Hello {
        let hello = Hello::client(Default::default(), Default::default());
        Hello { status: HandshakeStatus::Accepted, cluster: CLUSTER, from: StoreId::new(node, 0), ..hello }
    }

    async fn serve(reply: Hello) -> Server {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().into();
        let connections = Arc::new(AtomicUsize::new(0));
        let counter = connections.clone();
        let task = tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                counter.fetch_add(1, SeqCst);
                let _ = read_hello(&mut stream).await;
                let _ = stream.write_all(&reply.encode()).await;
            }
        });
        Server { address, connections, task }
    }

    fn refusing(port: u16) -> Address {
        format!("127.0.0.1:{port}").parse().unwrap()
    }

    /// Dials node 1, whose peers use the address `own`. Returns the address that has answered.
    async fn find(dialer: &Dialer, advertised: &Address, own: &Address, seeds: &[Address]) -> Option<Address> {
        let map = ClusterMap::from_members(CLUSTER, &[NodeInfo::new(NodeId(1), own.clone(), 1)], &[], &[]);
        let hello = Hello::client(Default::default(), StoreId::new(1, 0));
        let (stream, _) = dialer.toward(&map, NodeId(1), seeds).dial(advertised, hello).await.ok()?;
        Some(stream.socket().peer_addr().unwrap().into())
    }

    #[tokio::test]
    async fn own_address_replaces_a_refusing_a_silent_and_a_misleading_one() {
        let own = serve(reply_of(1)).await;
        let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let other = serve(reply_of(2)).await;
        for advertised in [refusing(1), silent.local_addr().unwrap().into(), other.address] {
            let found = find(&Dialer::new(Duration::MAX), &advertised, &own.address, &[]).await;
            assert_eq!(found.as_ref(), Some(&own.address), "{advertised}");
        }
    }

    #[tokio::test]
    async fn only_the_seed_of_the_node_itself_is_used_and_another_node_is_asked_once() {
        let other_node = serve(reply_of(2)).await;
        let other_cluster = serve(Hello { cluster: ClusterId([2; 16]), ..reply_of(1) }).await;
        let copy = serve(Hello { address: refusing(3).fingerprint(), ..reply_of(1) }).await;
        let right = serve(Hello { address: refusing(2).fingerprint(), ..reply_of(1) }).await;
        let seeds = [&other_node, &other_cluster, &copy, &right].map(|it| it.address.clone());
        let dialer = Dialer::new(Duration::MAX);
        for _ in 0..3 {
            assert_eq!(find(&dialer, &refusing(1), &refusing(2), &seeds[..3]).await, None);
        }
        assert_eq!(find(&dialer, &refusing(1), &refusing(2), &seeds).await, Some(right.address));
        assert_eq!([other_node, other_cluster].map(|it| it.connections.load(SeqCst)), [1, 1]);
    }

    #[tokio::test]
    async fn failure_of_an_address_that_has_worked_starts_no_search() {
        let node = serve(reply_of(1)).await;
        let seed = serve(reply_of(2)).await;
        let dialer = Dialer::new(Duration::MAX);
        assert!(find(&dialer, &node.address, &node.address, &[]).await.is_some());
        node.task.abort();
        assert!(node.task.await.is_err());
        assert_eq!(find(&dialer, &node.address, &node.address, &[seed.address]).await, None);
        assert_eq!(seed.connections.load(SeqCst), 0);
    }
}
