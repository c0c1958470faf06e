//! The node's gossip task, which drives [`ringkv_core::gossip`] over UDP on the main thread's runtime.
//!
//! The task follows the members of the node's newest map. The stores add to its set of failed stores, and read its
//! [`View`]. Serving does not depend on the task, so a failure of gossip is only logged.
//! `docs/design/failures.md` explains the design.

mod names;
mod view;

pub use view::View;

use crate::cluster::SharedMap;
use crate::config::Config;
use crate::data_dir::{DirError, Membership};
use crate::sys::clock;
use crate::tls::Tls;
use names::Names;
use ringkv_core::gossip::{Event, Gossip, Identity, Output, State};
use ringkv_net::Resolver;
use ringkv_pki::cipher::{Cipher, OVERHEAD_BYTES, Rejection};
use ringkv_wire::gossip::{Details, StoreSet};
use ringkv_wire::ids::NodeId;
use ringkv_wire::limits::DATAGRAM_BYTES_MAX;
use ringkv_wire::ring::topology::ClusterMap;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant, UNIX_EPOCH};
use tokio::net::UdpSocket;
use tokio::runtime::Handle;
use tokio::sync::watch;

/// The pause between attempts to bind the UDP port.
const BIND_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The pause after a failed receive. An immediate retry could spin.
const RECEIVE_BACKOFF: Duration = Duration::from_millis(50);

/// The stores' access to the gossip task. Clones share their state, and any thread may use them.
#[derive(Clone, Debug)]
pub struct GossipHandle {
    view: watch::Sender<Arc<View>>,
    failed_stores: watch::Sender<BTreeSet<u16>>,
}

impl GossipHandle {
    /// Returns the view as of the last round.
    pub fn view(&self) -> Arc<View> {
        self.view.borrow().clone()
    }

    /// Announces that `store` has failed, or has opened.
    pub fn set_store_failed(&self, store: u16, is_failed: bool) {
        self.failed_stores
            .send_if_modified(|stores| if is_failed { stores.insert(store) } else { stores.remove(&store) });
    }

    /// Returns whether `store` has failed, and has not opened since.
    pub fn has_store_failed(&self, store: u16) -> bool {
        self.failed_stores.borrow().contains(&store)
    }

    fn publish(&self, view: View) {
        self.view.send_replace(Arc::new(view));
    }

    fn publish_stop(&self, reason: String) {
        tracing::warn!("gossip is not running: {reason}; this node keeps serving, but other nodes report it as down");
        self.publish(View::stopped(reason));
    }
}

/// Starts gossip on `runtime`, among the members of `map`.
///
/// `boot` is the durable boot count of this start, or the reason why it could not be written. Without it, the node does
/// not gossip. The handle's view then holds the reason. With `tls`, the datagrams are encrypted.
pub fn start(
    runtime: &Handle,
    config: &Config,
    map: SharedMap,
    boot: Result<u32, DirError>,
    tls: Option<Tls>,
) -> GossipHandle {
    let handle = GossipHandle { view: watch::Sender::default(), failed_stores: watch::Sender::default() };
    let Membership { cluster, node } = map.membership();
    let details = Details { client_address: config.advertise_client.clone(), ..Details::new(config.advertise.clone()) };
    let boot = boot.map_err(|e| format!("cannot write the boot count: {e}; check the disk and restart the node"));
    let gossip = boot.and_then(|boot| {
        let identity = Identity { cluster, node, boot };
        Gossip::new(identity, details.clone(), config.gossip).map_err(|e| e.to_string())
    });
    match gossip {
        Ok(mut gossip) => {
            gossip.set_seeds(config.seeds.clone());
            let listen = config.listen;
            let handle = handle.clone();
            runtime.spawn(async move {
                let socket = bind(listen, &handle).await;
                // With the dialer's resolver, names that hang would use up the lookups that the stores need.
                let names = Names::new(Resolver::system(), listen.is_ipv6());
                let cipher = tls.map(|tls| (tls, Cipher::default()));
                Task { gossip, details, map, socket, cipher, names, handle, socket_errors: 0, down: BTreeSet::new() }
                    .run()
                    .await;
            });
        }
        Err(reason) => handle.publish_stop(reason),
    }
    handle
}

/// Binds the UDP port, and retries until that succeeds.
async fn bind(address: SocketAddr, handle: &GossipHandle) -> UdpSocket {
    let mut reported = false;
    loop {
        match UdpSocket::bind(address).await {
            Ok(socket) => {
                // `try_send_to` fails until the runtime has seen that the socket is writable.
                let _ = socket.writable().await;
                if reported {
                    tracing::info!("gossip has started on UDP {address}");
                }
                return socket;
            }
            Err(e) if !reported => {
                handle.publish_stop(format!("cannot bind UDP {address}: {e}; free the port, and gossip will start"));
                reported = true;
            }
            Err(_) => {}
        }
        tokio::time::sleep(BIND_RETRY_INTERVAL).await;
    }
}

fn wall_us() -> u64 {
    UNIX_EPOCH.elapsed().unwrap_or_default().as_micros() as u64
}

struct Task {
    gossip: Gossip,
    /// This node's addresses.
    details: Details,
    map: SharedMap,
    socket: UdpSocket,
    /// The keys and the cipher of a secured node.
    cipher: Option<(Tls, Cipher)>,
    names: Names,
    handle: GossipHandle,
    socket_errors: u64,
    /// The nodes that the log has reported as down.
    down: BTreeSet<NodeId>,
}

impl Task {
    /// Runs until the runtime is dropped.
    async fn run(mut self) {
        // The extra byte reveals an oversized datagram.
        let mut buffer = [0; DATAGRAM_BYTES_MAX + OVERHEAD_BYTES + 1];
        let mut out = Output::default();
        let mut maps = self.map.subscribe();
        self.set_members(&self.map.get());
        loop {
            let wait = Duration::from_nanos(self.gossip.next_deadline_ns().saturating_sub(clock::now().boot_ns));
            tokio::select! {
                received = self.socket.recv_from(&mut buffer) => match received {
                    Ok((len, from)) => self.receive(&buffer[..len], from, &mut out),
                    Err(e) => {
                        self.on_socket_error(format_args!("cannot receive a gossip datagram: {e}"));
                        tokio::time::sleep(RECEIVE_BACKOFF).await;
                    }
                },
                Some((targets, bytes)) = self.names.next_resolved() => self.send(&targets, &bytes),
                Ok(()) = maps.changed() => self.set_members(&self.map.get()),
                () = tokio::time::sleep(wait) => {}
            }
            let now = clock::now();
            if now.boot_ns >= self.gossip.next_deadline_ns() {
                self.announce_failed_stores();
                self.gossip.tick(now, rand::random(), &mut out);
                self.handle.publish(View::of(&self.gossip, now, self.socket_errors));
            }
            for (address, bytes) in out.datagrams.drain(..) {
                let targets = self.names.targets(now, &address, &bytes);
                self.send(&targets, &bytes);
            }
            for event in out.events.drain(..) {
                match event {
                    Event::StateChanged(node, state) => self.log_state(node, state),
                    Event::DetailsChanged(node) => self.log_details(node),
                    Event::NewerEpoch(epoch) => self.map.report_epoch(epoch),
                }
            }
        }
    }

    fn receive(&mut self, datagram: &[u8], from: SocketAddr, out: &mut Output) {
        let Some((tls, cipher)) = &mut self.cipher else { return self.gossip.receive(clock::now(), datagram, out) };
        let rejection = match cipher.decrypt(&tls.gossip_keys(Instant::now()), wall_us(), datagram) {
            Ok(plaintext) => return self.gossip.receive(clock::now(), &plaintext, out),
            Err(rejection) => rejection,
        };
        tls.failures().datagrams.fetch_add(1, Relaxed);
        // A rotation and a reordering network cause the other rejections in normal operation.
        if rejection == Rejection::Stale {
            tracing::warn!("dropped gossip from {}, whose time is over 10 minutes off; check both clocks", from.ip());
        }
    }

    fn set_members(&mut self, map: &ClusterMap) {
        self.gossip.set_members(map.epoch, map.nodes.iter().map(|node| (node.id, node.address.clone())));
    }

    fn announce_failed_stores(&mut self) {
        // A record can name only the stores 0 to 255.
        let failed_stores = StoreSet::new(self.handle.failed_stores.borrow().range(..256).copied()).unwrap_or_default();
        self.gossip.set_details(Details { failed_stores, ..self.details.clone() });
    }

    /// Sends without waiting. The protocol tolerates the loss of a datagram that does not fit the socket's buffer.
    fn send(&mut self, targets: &[SocketAddr], bytes: &[u8]) {
        let Some((tls, cipher)) = &mut self.cipher else { return self.send_datagram(targets, bytes) };
        let encrypt = |key| cipher.encrypt(&key, wall_us(), rand::random(), bytes);
        for datagram in Vec::from_iter(tls.gossip_keys(Instant::now()).into_iter().filter_map(encrypt)) {
            self.send_datagram(targets, &datagram);
        }
    }

    fn send_datagram(&mut self, targets: &[SocketAddr], bytes: &[u8]) {
        for &to in targets {
            if let Err(e) = self.socket.try_send_to(bytes, to) {
                self.on_socket_error(format_args!("cannot send a gossip datagram to {to}: {e}"));
            }
        }
    }

    fn on_socket_error(&mut self, message: std::fmt::Arguments<'_>) {
        self.socket_errors += 1;
        tracing::warn!("{message}; check the routes and the firewall's UDP rules");
    }

    fn log_state(&mut self, node: NodeId, state: State) {
        let Some(status) = self.gossip.node(clock::now(), node) else { return };
        let id = node.0;
        let address = &status.details.address;
        let name = self.map.get().node(node).map(|info| info.name.clone()).filter(|name| *name != address.to_string());
        let name = name.as_deref().unwrap_or("it");
        match state {
            State::Unknown => {}
            // Only a return is news. Every node of a starting cluster becomes alive.
            State::Alive if self.down.remove(&node) => tracing::info!("node {id} at {address} is alive again"),
            State::Alive => tracing::debug!("node {id} at {address} is alive"),
            State::Suspect => tracing::debug!("node {id} at {address} is suspect: its gossip heartbeats are missing"),
            State::Down => {
                self.down.insert(node);
                tracing::warn!(
                    "node {id} at {address} is down: {name} does not answer gossip; start it, or if it is running, \
                     allow UDP to and from its port, and check --advertise on both nodes"
                );
            }
        }
    }

    fn log_details(&self, node: NodeId) {
        let Some(status) = self.gossip.node(clock::now(), node) else { return };
        let id = node.0;
        let address = &status.details.address;
        let failed: Vec<String> = status.details.failed_stores.iter().map(|store| store.to_string()).collect();
        if failed.is_empty() {
            tracing::debug!("node {id} at {address} has boot count {}", status.boot);
        } else {
            tracing::warn!(
                "node {id} at {address} has failed stores ({}); see its log and check its disk",
                failed.join(", ")
            );
        }
    }
}
