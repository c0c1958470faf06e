//! A hollow node: its join, its port, its newest map and its gossip.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail};
use rand::seq::IndexedRandom;
use ringkv_core::gossip::{Event, Gossip, Identity, Output, Settings, State};
use ringkv_net::Dialer;
use ringkv_net::admin::{self, AdminError};
use ringkv_pki::Trust;
use ringkv_pki::cipher::{Cipher, OVERHEAD_BYTES};
use ringkv_wire::gossip::Details;
use ringkv_wire::ids::{NodeId, StoreId};
use ringkv_wire::limits::DATAGRAM_BYTES_MAX;
use ringkv_wire::msg::admin::{AdminReply, AdminRequest, Command};
use ringkv_wire::msg::meta::MetaMessage;
use ringkv_wire::ring::topology::{ClusterMap, NodeProfile, ShardInfo};
use tokio::net::{TcpListener, UdpSocket};
use tokio::task::spawn_local;

use super::store::Store;
use super::{Shared, now, requests, sleep_until, wall_us};
use crate::fleet::connection::{self, Tls};
use crate::fleet::founding::{META_NODES, TLS_DIR};

/// The pause between two joins of a real node.
const JOIN_INTERVAL: Duration = Duration::from_millis(250);
/// The least time that a map would take from one hollow node to another.
const SPREAD_NS: u64 = 1_000_000_000;
/// Twice the size of a store's replicas, as the sizing guide advises.
const DISK_BYTES_PER_STORE: u64 = 768 << 30;

pub(super) struct Node {
    pub shared: Rc<Shared>,
    pub id: NodeId,
    pub profile: NodeProfile,
    pub tls: Option<Tls>,
    pub dialer: Dialer,
    pub gossip: RefCell<Gossip>,
    map: RefCell<Arc<ClusterMap>>,
    stores: OnceCell<Vec<Rc<Store>>>,
    /// The nodes that gossip calls down.
    down: RefCell<BTreeSet<NodeId>>,
    used_bytes: Cell<u64>,
}

/// Joins the cluster unless the map lists the node, and then runs the node.
pub(super) async fn run(shared: Rc<Shared>, profile: NodeProfile) -> anyhow::Result<()> {
    let address = profile.address.socket_addr().context("the node has no IP address")?;
    let listener = ringkv_process::listen_async(address).with_context(|| format!("cannot listen on {address}"))?;
    let socket = UdpSocket::bind(address).await.with_context(|| format!("cannot bind UDP {address}"))?;
    let tls = profile.key.map(|_| Tls::load(&shared.spec.dir.join(TLS_DIR))).transpose()?;
    if let Some(tls) = &tls {
        tls.member.load(&shared.spec.dir.join(&profile.name), profile.incarnation, None)?;
    }
    let dialer = connection::dialer(tls.as_ref());
    let id = join(&shared, &dialer, &profile).await?;

    let map = shared.newest_map();
    let identity = Identity { cluster: map.cluster, node: id, boot: shared.spec.boot };
    let mut gossip = Gossip::new(identity, Details::new(profile.address.clone()), Settings::default())?;
    gossip.set_seeds(map.nodes.iter().take(META_NODES.into()).map(|seed| seed.address.clone()).collect());
    let (stores, down, used_bytes) = Default::default();
    let gossip = RefCell::new(gossip);
    let map = RefCell::new(map);
    let node = Rc::new(Node { shared, id, profile, tls, dialer, gossip, map, stores, down, used_bytes });
    node.follow_map();
    node.stores.get_or_init(|| (0..node.profile.stores).map(|number| Store::start(&node, number)).collect());
    node.shared.nodes.borrow_mut().insert(id, node.clone());
    tokio::try_join!(node.accept(listener), node.run_gossip(socket)).map(drop)
}

/// Repeats the join until the newest map lists the node, and returns the node's ID.
async fn join(shared: &Shared, dialer: &Dialer, profile: &NodeProfile) -> anyhow::Result<NodeId> {
    loop {
        let map = shared.newest_map();
        if let Some(node) = map.nodes.iter().find(|node| node.incarnation == profile.incarnation) {
            return Ok(node.id);
        }
        let seeds = map.nodes.get(..usize::from(META_NODES)).unwrap_or_default();
        let seed = seeds.choose(&mut rand::rng()).context("the map lacks the real nodes")?;
        let request = AdminRequest { id: rand::random(), command: Command::Join(profile.clone()), ticket: None };
        match admin::request(dialer, &seed.address, map.cluster, &request).await {
            Ok(AdminReply::Done { epoch }) => {
                shared.progress.borrow_mut().join_epochs.insert(epoch);
                if let Ok(newer) = admin::fetch_map(dialer, &seed.address, map.cluster).await
                    && newer.epoch >= epoch
                    && newer.security.as_ref().is_none_or(|security| !security.trust.bytes.is_empty())
                {
                    let mut message = Vec::new();
                    MetaMessage::Map(newer.into()).encode(&mut message);
                    shared.receive_map(message.into())?;
                    continue;
                }
            }
            Ok(AdminReply::Refused(reason)) | Err(AdminError::Denied(reason)) => bail!("cannot join: {reason}"),
            Ok(AdminReply::Unavailable(cause)) | Err(AdminError::OutcomeUnknown(cause)) => {
                shared.progress.borrow_mut().unknown_join = Some(cause);
            }
            _ => {}
        }
        tokio::time::sleep(JOIN_INTERVAL).await;
    }
}

impl Node {
    pub fn map(&self) -> Arc<ClusterMap> {
        self.map.borrow().clone()
    }

    pub fn stores(&self) -> &[Rc<Store>] {
        self.stores.get().map(Vec::as_slice).unwrap_or_default()
    }

    pub fn is_down(&self, node: NodeId) -> bool {
        self.down.borrow().contains(&node)
    }

    pub fn down_count(&self) -> usize {
        self.down.borrow().len()
    }

    /// Returns the first live voter of `shard`, if a majority is live.
    pub fn leader_of(&self, shard: &ShardInfo) -> Option<StoreId> {
        let mut live = shard.previous().map(|replica| replica.store).filter(|store| !self.is_down(store.node));
        let has_majority = live.clone().count() > shard.previous().count() / 2;
        live.next().filter(|_| has_majority)
    }

    pub fn disk_bytes(&self) -> u64 {
        DISK_BYTES_PER_STORE * u64::from(self.profile.stores)
    }

    pub fn free_bytes(&self) -> u64 {
        self.disk_bytes().saturating_sub(self.used_bytes.get())
    }

    pub fn reserve_bytes(&self) -> u64 {
        ringkv_core::space::default_reserve_bytes(self.disk_bytes(), 0)
    }

    /// Takes the newest map of the process.
    pub fn take_newest_map(&self) {
        let newest = self.shared.newest_map();
        if newest.epoch > self.map().epoch {
            self.map.replace(newest);
            self.follow_map();
        }
    }

    fn follow_map(&self) {
        let map = self.map();
        self.gossip.borrow_mut().set_members(map.epoch, map.nodes.iter().map(|node| (node.id, node.address.clone())));
        self.tls.iter().for_each(|tls| tls.member.follow(&map, self.id));
        let shards = (0..self.profile.stores).flat_map(|store| map.shards_on(StoreId { node: self.id, store }));
        let filled = shards.filter(|shard| shard.previous().any(|replica| replica.store.node == self.id));
        self.used_bytes.set(filled.map(|shard| self.shared.shard_bytes(&map, shard.id)).sum());
        self.stores().iter().for_each(|store| store.on_map_of_node());
    }

    async fn accept(self: &Rc<Node>, listener: TcpListener) -> anyhow::Result<()> {
        loop {
            let (socket, _) = listener.accept().await.context("cannot accept a connection; check `ulimit -Hn`")?;
            spawn_local(requests::serve(self.clone(), socket));
        }
    }

    async fn run_gossip(&self, socket: UdpSocket) -> anyhow::Result<()> {
        let trust = self.map().security.as_ref().map(|security| Trust::decode(&security.trust.bytes)).transpose()?;
        let key = trust.map(|trust| trust.gossip_key());
        let mut cipher = Cipher::default();
        let mut buffer = [0; DATAGRAM_BYTES_MAX + OVERHEAD_BYTES];
        let mut out = Output::default();
        // Real nodes do not run their rounds at the same instant.
        tokio::time::sleep(Duration::from_millis(rand::random_range(0..Settings::default().interval_ms))).await;
        loop {
            let round_ns = self.gossip.borrow().next_deadline_ns();
            tokio::select! {
                Ok((length, _)) = socket.recv_from(&mut buffer) => {
                    let plaintext = match key {
                        Some(key) => cipher.decrypt(&[key], wall_us(), &buffer[..length]).unwrap_or_default(),
                        None => buffer[..length].to_vec(),
                    };
                    self.gossip.borrow_mut().receive(now(), &plaintext, &mut out);
                }
                () = sleep_until(round_ns) => self.run_round(&mut out),
            }
            for (to, plaintext) in out.datagrams.drain(..) {
                let encrypted = key.and_then(|key| cipher.encrypt(&key, wall_us(), rand::random(), &plaintext));
                let _may_be_lost = to.socket_addr().map(|to| socket.try_send_to(&encrypted.unwrap_or(plaintext), to));
            }
            for event in out.events.drain(..) {
                match event {
                    Event::StateChanged(node, State::Down) => _ = self.down.borrow_mut().insert(node),
                    Event::StateChanged(node, _) => _ = self.down.borrow_mut().remove(&node),
                    Event::DetailsChanged(_) | Event::NewerEpoch(_) => {}
                }
            }
        }
    }

    fn run_round(&self, out: &mut Output) {
        self.gossip.borrow_mut().tick(now(), rand::random(), out);
        let has_spread = now().boot_ns >= self.shared.newest.borrow().arrived_ns + SPREAD_NS;
        // A series of maps must not postpone all of them.
        let has_missed_a_map = self.shared.newest_map().epoch > self.map().epoch + 1;
        if has_spread || has_missed_a_map {
            self.take_newest_map();
        }
    }
}
