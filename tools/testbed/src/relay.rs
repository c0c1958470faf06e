//! User-space relays that cut and restore the links between nodes, without privileges or support from the nodes.
//!
//! Each node advertises its relay to the other nodes, and has the relays as its seeds. Clients use the node's own
//! address, so a cut does not affect them. A relay carries TCP and UDP on one port, like a node. It finds the sender in
//! the hello of a connection (PROTOCOL.md §2), and in the first record of a gossip datagram (§9).
//!
//! A cut closes the link's connections and drops its datagrams, like a firewall that rejects packets.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use ringkv_wire::address::Address;
use ringkv_wire::gossip::Datagram;
use ringkv_wire::hello::{HELLO_BYTES, Hello, Role};
use ringkv_wire::ids::NodeId;
use ringkv_wire::limits::DATAGRAM_BYTES_MAX;
use ringkv_wire::ring::topology::ClusterMap;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};

/// The sender in the hello with which a node asks a seed for the map, or asks to join.
const ANONYMOUS: NodeId = NodeId(0);
/// Maximum number of attempts to find a port that is free for both TCP and UDP.
const PORT_TRIES: usize = 100;
/// Maximum number of connections of one relay. Each other store opens about 3.
const CONNECTIONS_MAX: usize = 1024;
/// The time after which a relay closes a connection that has sent no hello.
const HELLO_TIMEOUT: Duration = Duration::from_secs(10);
/// The pause after a socket error, such as a lack of file descriptors.
const ERROR_BACKOFF: Duration = Duration::from_millis(50);
const BUFFER_BYTES: usize = 16 << 10;
/// Maximum number of reads that wait for their delay, per connection and direction.
const DELAYED_READS_MAX: usize = 1024;

/// The relays of one cluster. They run on the current tokio runtime until this value is dropped.
#[derive(Debug, Default)]
pub struct Relays {
    links: watch::Sender<Links>,
    /// The tasks of each relay.
    tasks: BTreeMap<SocketAddr, JoinSet<()>>,
}

#[derive(Debug, Default)]
struct Links {
    /// The node behind each relay.
    nodes: BTreeMap<Address, NodeId>,
    /// The links that are cut, in both directions.
    cut: BTreeSet<(NodeId, NodeId)>,
    /// The nodes that are also cut off from the nodes that join later.
    isolated: BTreeSet<NodeId>,
    /// Whether a node is waiting to join.
    is_joining: bool,
    /// The time that TCP data takes in each direction.
    delay: Duration,
    /// The clients that have connected before this time get no replies.
    muted_before: Option<Instant>,
}

impl Links {
    /// Returns whether `relay` forwards the traffic of `from`. An anonymous sender could be any node, so it passes only
    /// while all links of the relay's node are intact, or while a node joins. Such a sender can only fetch the map, or
    /// ask to join.
    fn is_open(&self, from: NodeId, relay: &Address) -> bool {
        let to = self.nodes.get(relay);
        let is_cut =
            |&(a, b): &(NodeId, NodeId)| Some(&b) == to && (from == a || from == ANONYMOUS && !self.is_joining);
        let is_isolated = self.isolated.contains(&from) || to.is_some_and(|to| self.isolated.contains(to));
        to == Some(&from) || !(is_isolated || self.cut.iter().any(is_cut))
    }

    /// Cuts the links of the isolated nodes, and forgets the nodes that have left.
    fn complete(&mut self) {
        let nodes: BTreeSet<NodeId> = self.nodes.values().copied().collect();
        self.isolated.retain(|node| nodes.contains(node));
        self.cut.retain(|(a, b)| nodes.contains(a) && nodes.contains(b));
        for &a in &self.isolated {
            self.cut.extend(nodes.iter().filter(|&&b| b != a).flat_map(|&b| [(a, b), (b, a)]));
        }
    }
}

impl Relays {
    /// Starts a relay for each listen address in `nodes`, and returns the addresses to advertise. Their ports ascend:
    /// the seed with the lowest port founds a cluster, so the first node becomes `n1`.
    pub(crate) fn add_in_order(&mut self, nodes: &[SocketAddr]) -> io::Result<Vec<SocketAddr>> {
        let mut sockets = nodes.iter().map(|_| bind()).collect::<io::Result<Vec<_>>>()?;
        sockets.sort_by_key(|(listener, _)| listener.local_addr().ok());
        nodes.iter().zip(sockets).map(|(&node, sockets)| self.start(node, sockets)).collect()
    }

    fn start(&mut self, node: SocketAddr, (listener, socket): (TcpListener, UdpSocket)) -> io::Result<SocketAddr> {
        let address = listener.local_addr()?;
        let relay = Relay { address: address.into(), node, links: self.links.subscribe() };
        let tasks = self.tasks.entry(address).or_default();
        tasks.spawn(relay.clone().accept_connections(listener));
        tasks.spawn(relay.forward_datagrams(socket));
        Ok(address)
    }

    /// Stops the relay at `address`.
    pub fn remove(&mut self, address: SocketAddr) {
        self.tasks.remove(&address);
    }

    /// Sets whether a node is waiting to join. It can then reach the nodes that are not isolated, despite cut links.
    pub fn set_joining(&self, is_joining: bool) {
        self.links.send_if_modified(|links| std::mem::replace(&mut links.is_joining, is_joining) != is_joining);
    }

    /// Learns from `map` which node is behind each relay. Call it after nodes have joined, and before a cut.
    pub fn identify(&self, map: &ClusterMap) {
        let nodes = map.nodes.iter().map(|node| (node.address.clone(), node.id)).collect();
        if self.links.borrow().nodes != nodes {
            self.links.send_modify(|links| {
                links.nodes = nodes;
                links.complete();
            });
        }
    }

    /// Cuts the link between two nodes. Nothing that either node sends after this call reaches the other one.
    pub fn cut(&self, a: NodeId, b: NodeId) {
        self.links.send_modify(|links| links.cut.extend([(a, b), (b, a)]));
    }

    /// Restores the link between two nodes. The nodes reconnect by themselves, and no longer count as isolated.
    pub fn restore(&self, a: NodeId, b: NodeId) {
        self.links.send_modify(|links| {
            links.cut.retain(|&link| link != (a, b) && link != (b, a));
            links.isolated.retain(|&node| node != a && node != b);
        });
    }

    /// Cuts the links between `node` and all other nodes, including those that join later.
    pub fn isolate(&self, node: NodeId) {
        self.links.send_modify(|links| {
            links.isolated.insert(node);
            links.complete();
        });
    }

    /// Restores the links of `node`, except those to other isolated nodes.
    pub fn rejoin(&self, node: NodeId) {
        self.links.send_modify(|links| {
            links.isolated.remove(&node);
            links.cut.retain(|&(a, b)| a != node && b != node);
            links.complete();
        });
    }

    /// Returns whether [`Relays::isolate`] is in effect for `node`.
    pub fn is_isolated(&self, node: NodeId) -> bool {
        self.links.borrow().isolated.contains(&node)
    }

    /// Returns each link that is cut, with the lower ID first.
    pub fn cut_links(&self) -> BTreeSet<(NodeId, NodeId)> {
        self.links.borrow().cut.iter().copied().filter(|(a, b)| a < b).collect()
    }

    /// Delays TCP data by `delay` in each direction.
    pub fn set_delay(&self, delay: Duration) {
        self.links.send_modify(|links| links.delay = delay);
    }

    /// Drops all further replies on the open connections of clients. The nodes must advertise their relays to clients.
    pub fn drop_replies(&self) {
        self.links.send_modify(|links| links.muted_before = Some(Instant::now()));
    }

    /// Restores all links.
    pub fn heal(&self) {
        self.links.send_modify(|links| (links.cut, links.isolated) = Default::default());
    }
}

/// Binds one free port for both TCP and UDP.
fn bind() -> io::Result<(TcpListener, UdpSocket)> {
    let mut tries = 1;
    loop {
        let listener = std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        match std::net::UdpSocket::bind(listener.local_addr()?) {
            Ok(socket) => {
                listener.set_nonblocking(true)?;
                socket.set_nonblocking(true)?;
                return Ok((TcpListener::from_std(listener)?, UdpSocket::from_std(socket)?));
            }
            Err(error) if tries == PORT_TRIES => return Err(error),
            Err(_) => tries += 1,
        }
    }
}

/// The relay of one node.
#[derive(Clone)]
struct Relay {
    address: Address,
    node: SocketAddr,
    links: watch::Receiver<Links>,
}

impl Relay {
    fn is_open(&self, from: NodeId) -> bool {
        self.links.borrow().is_open(from, &self.address)
    }

    /// Forwards datagrams in one direction only: a node sends its replies to the sender's relay.
    async fn forward_datagrams(self, socket: UdpSocket) {
        let mut buffer = [0; DATAGRAM_BYTES_MAX];
        loop {
            let Ok(length) = socket.recv(&mut buffer).await else {
                sleep(ERROR_BACKOFF).await;
                continue;
            };
            if Datagram::decode(&buffer[..length]).is_ok_and(|datagram| self.is_open(datagram.sender.node)) {
                let _gossip_tolerates_loss = socket.send_to(&buffer[..length], self.node).await;
            }
        }
    }

    async fn accept_connections(self, listener: TcpListener) {
        let mut connections = JoinSet::new();
        loop {
            let accepted = listener.accept().await;
            while connections.try_join_next().is_some() {}
            match accepted {
                Ok((stream, _)) if connections.len() < CONNECTIONS_MAX => {
                    connections.spawn(self.clone().forward_connection(stream));
                }
                _ => sleep(ERROR_BACKOFF).await,
            }
        }
    }

    /// Forwards one connection until both sides have closed it, one fails, or its link is cut.
    async fn forward_connection(self, mut inbound: TcpStream) -> io::Result<()> {
        let mut hello = [0; HELLO_BYTES];
        timeout(HELLO_TIMEOUT, inbound.read_exact(&mut hello)).await??;
        let Hello { from, role, .. } = Hello::decode(&hello).map_err(io::Error::other)?;
        let from = from.node;
        let opened = Instant::now();
        let is_muted = || role == Role::Client && self.links.borrow().muted_before > Some(opened);
        if !self.is_open(from) {
            return Ok(());
        }
        let mut outbound = TcpStream::connect(self.node).await?;
        inbound.set_nodelay(true)?;
        outbound.set_nodelay(true)?;
        outbound.write_all(&hello).await?;
        let (requests, to_sender) = inbound.split();
        let (replies, to_node) = outbound.split();
        let copy = async {
            tokio::try_join!(
                self.copy(from, requests, to_node, || false),
                self.copy(from, replies, to_sender, is_muted)
            )
        };
        let mut links = self.links.clone();
        tokio::select! {
            result = copy => result.map(drop),
            _ = links.wait_for(|links| !links.is_open(from, &self.address)) => Ok(()),
        }
    }

    async fn copy(
        &self,
        from: NodeId,
        mut source: impl AsyncRead + Unpin,
        mut sink: impl AsyncWrite + Unpin,
        is_muted: impl Fn() -> bool,
    ) -> io::Result<()> {
        let (sender, mut in_transit) = mpsc::channel(DELAYED_READS_MAX);
        let read = async move {
            let mut buffer = vec![0; BUFFER_BYTES];
            // This task may be running during a cut. The check after the read stops all bytes that were sent later.
            while let Ok(length @ 1..) = source.read(&mut buffer).await
                && self.is_open(from)
            {
                let due = Instant::now() + self.links.borrow().delay;
                if !is_muted() {
                    sender.send((due, buffer[..length].to_vec())).await.map_err(io::Error::other)?;
                }
            }
            Ok(())
        };
        let write = async {
            while let Some((due, bytes)) = in_transit.recv().await {
                // A timer would round even a time in the past up to the next millisecond.
                if due > Instant::now() {
                    sleep_until(due).await;
                }
                sink.write_all(&bytes).await?;
            }
            sink.shutdown().await
        };
        tokio::try_join!(read, write).map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ringkv_wire::gossip::{ANY_NODE, Details, Kind, Record};
    use ringkv_wire::ids::{ClientId, ClusterId, StoreId};
    use ringkv_wire::ring::topology::NodeInfo;

    const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

    /// Node 1 as a pair of sockets behind its relay. Nodes 2 and 3 only send.
    struct Harness {
        relays: Relays,
        relay: SocketAddr,
        listener: TcpListener,
        socket: UdpSocket,
    }

    impl Harness {
        fn new() -> Harness {
            let mut relays = Relays::default();
            let (listener, socket) = bind().unwrap();
            let nodes = NODES.map(|id| (id, relays.add_in_order(&[listener.local_addr().unwrap()]).unwrap()[0]));
            let infos = nodes.map(|(id, relay)| NodeInfo::new(id, relay.into(), 1));
            relays.identify(&ClusterMap::from_members(ClusterId([1; 16]), &infos, &[], &[]));
            Harness { relays, relay: nodes[0].1, listener, socket }
        }

        /// Returns both ends of a connection from `from` to node 1, or `None` if the relay closes it.
        async fn connect(&self, from: NodeId) -> Option<(TcpStream, TcpStream)> {
            let hello = Hello::client(ClientId([1; 16]), StoreId::new(1, 0));
            let hello = Hello { from: StoreId::new(from.0, 0), ..hello }.encode();
            let mut sender = TcpStream::connect(self.relay).await.unwrap();
            let mut received = [0; HELLO_BYTES];
            sender.write_all(&hello).await.unwrap();
            let mut node = tokio::select! {
                accepted = self.listener.accept() => accepted.unwrap().0,
                _ = sender.read_u8() => return None,
            };
            node.read_exact(&mut received).await.unwrap();
            assert_eq!(received, hello);
            Some((sender, node))
        }

        /// Sends a datagram from each of `senders`, and returns the sender of the first one that reaches node 1.
        async fn first_datagram(&self, senders: &[NodeId]) -> NodeId {
            for &node in senders {
                let sender =
                    Record { node, boot: 1, version: 0, suspect: false, details: Details::new(self.relay.into()) };
                let kind = Kind::Ping;
                let cluster = ClusterId([1; 16]);
                let records = Vec::new();
                let datagram = Datagram { kind, cluster, to: ANY_NODE, sequence: 1, epoch: 1, sender, records };
                self.socket.send_to(&datagram.encode(), self.relay).await.unwrap();
            }
            let mut buffer = [0; DATAGRAM_BYTES_MAX];
            let length = self.socket.recv(&mut buffer).await.unwrap();
            Datagram::decode(&buffer[..length]).unwrap().sender.node
        }
    }

    async fn carries(source: &mut TcpStream, sink: &mut TcpStream) -> bool {
        source.write_u8(7).await.is_ok() && sink.read_u8().await.is_ok_and(|byte| byte == 7)
    }

    #[tokio::test]
    async fn cut_stops_tcp_and_udp_on_one_link_until_it_is_restored() {
        let test = async {
            let harness = Harness::new();
            let [one, two, three] = NODES;
            let (mut cut_sender, mut cut_node) = harness.connect(two).await.unwrap();
            let (mut sender, mut node) = harness.connect(three).await.unwrap();
            harness.relays.cut(one, two);
            assert!(!carries(&mut cut_sender, &mut cut_node).await && !carries(&mut cut_node, &mut cut_sender).await);
            assert!(carries(&mut sender, &mut node).await && carries(&mut node, &mut sender).await);
            assert!(harness.connect(two).await.is_none() && harness.connect(ANONYMOUS).await.is_none());
            assert_eq!(harness.first_datagram(&[two, three]).await, three);

            harness.relays.set_joining(true);
            assert!(harness.connect(two).await.is_none() && harness.connect(ANONYMOUS).await.is_some());

            harness.relays.isolate(one);
            assert!(harness.connect(NodeId(4)).await.is_none() && harness.connect(ANONYMOUS).await.is_none());
            assert!(node.read_u8().await.is_err(), "an idle connection is closed too");
            harness.relays.restore(two, one);
            assert!(harness.connect(two).await.is_some() && harness.connect(three).await.is_none());
            assert_eq!(harness.first_datagram(&[three, two]).await, two);

            harness.relays.heal();
            assert!(harness.connect(three).await.is_some() && harness.connect(ANONYMOUS).await.is_some());
        };
        timeout(Duration::from_secs(60), test).await.unwrap();
    }
}
