//! The links between a hollow store and the real ones. As in a real store, the first message opens a link, a broken
//! link drops messages and reconnects with a backoff, and an idle one closes.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, ensure};
use ringkv_core::{link_health, spreading};
use ringkv_wire::frame::{self, Kind, Message};
use ringkv_wire::hello::{self, HandshakeStatus, Hello, Role};
use ringkv_wire::ids::{ClientId, StoreId};
use ringkv_wire::msg::greeting::Greeting;
use ringkv_wire::msg::meta::MetaMessage;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use super::now;
use super::store::Store;
use crate::fleet::connection::Connection;
use crate::fleet::founding::META_NODES;

/// A link closes after one to two such periods without a message.
const IDLE_PERIOD: Duration = Duration::from_secs(15);
const GREETING_TIMEOUT: Duration = Duration::from_secs(15);
const QUEUE_BYTES_MAX: usize = 64 << 10;

/// The outbound links of one store.
#[derive(Default)]
pub(super) struct Links(RefCell<BTreeMap<StoreId, Rc<Link>>>);

#[derive(Default)]
struct Link {
    queue: RefCell<Vec<u8>>,
    has_queued: Notify,
    /// The number of failures since the link was last established.
    failures: Cell<u32>,
    is_used: Cell<bool>,
}

impl Store {
    /// Sends a message, which may be lost.
    pub fn send(self: &Rc<Store>, to: StoreId, message: &MetaMessage) {
        if to.node.0 > u32::from(META_NODES) {
            return self.ask_hollow_store(to);
        }
        let mut links = self.links.0.borrow_mut();
        let link = links.entry(to).or_insert_with(|| {
            let link = Rc::new(Link::default());
            tokio::task::spawn_local(self.clone().run_link(to, link.clone()));
            link
        });
        link.is_used.set(true);
        let mut queue = link.queue.borrow_mut();
        if link.failures.get() == 0 && queue.len() < QUEUE_BYTES_MAX {
            frame::encode_with(Kind::Meta, 0, &mut queue, |out| message.encode(out));
            link.has_queued.notify_one();
        }
    }

    /// Takes the answer that the hollow store `to` would give to a report. A store of this process stands in for it.
    fn ask_hollow_store(&self, to: StoreId) {
        let nodes = self.node.shared.nodes.borrow();
        let node = nodes.values().nth(to.node.0 as usize % nodes.len().max(1));
        let other = node.and_then(|node| node.stores().get(usize::from(to.store)));
        if let Some(other) = other.filter(|_| !self.node.is_down(to.node)) {
            self.on_leader_hint(to, other.confirmed_leader());
        }
    }

    async fn run_link(self: Rc<Store>, to: StoreId, link: Rc<Link>) {
        let idle = async {
            while link.is_used.replace(false) {
                sleep(IDLE_PERIOD).await;
            }
        };
        tokio::select! {
            () = idle => {}
            () = self.keep_connected(to, &link) => {}
        }
        self.links.0.borrow_mut().remove(&to);
    }

    async fn keep_connected(self: &Rc<Store>, to: StoreId, link: &Link) {
        loop {
            if let Err(error) = self.use_link(to, link).await {
                tracing::debug!("the link from {} to {to} has failed: {error:#}", self.id);
            }
            link.queue.borrow_mut().clear();
            let failures = link.failures.replace(link.failures.get().saturating_add(1));
            let delay_ns = match spreading::is_large(&self.map(), spreading::SMALL_STORES_MAX) {
                true => spreading::reconnect_delay_ns(&self.map(), failures, rand::random()),
                false => link_health::reconnect_delay_ns(failures, rand::random()),
            };
            sleep(Duration::from_nanos(delay_ns)).await;
        }
    }

    /// Connects, and carries messages until the connection fails.
    async fn use_link(self: &Rc<Store>, to: StoreId, link: &Link) -> anyhow::Result<()> {
        let dialed_ns = now().boot_ns;
        let address = self.map().address(to).context("the map lacks the store")?.clone();
        let hello = Hello { link: hello::Link::Append, target: to, ..self.hello() };
        let (stream, reply) = self.node.dialer.dial(&address, hello).await?;
        ensure!(reply.status == HandshakeStatus::Accepted, "{}", reply.status);
        let mut connection = Connection::new(stream);
        self.greet(&mut connection, to, dialed_ns).await?;
        link.failures.set(0);
        loop {
            connection.out.extend(link.queue.take());
            connection.flush().await?;
            tokio::select! {
                message = connection.next() => self.on_peer_message(to, message?)?,
                () = link.has_queued.notified() => {}
            }
        }
    }

    /// Serves a link that the real store `peer` has opened.
    pub async fn serve_peer(self: &Rc<Store>, mut connection: Connection, peer: StoreId) -> anyhow::Result<()> {
        self.greet(&mut connection, peer, now().boot_ns).await?;
        loop {
            self.on_peer_message(peer, connection.next().await?)?;
        }
    }

    /// Returns the fields that the store's hellos and its replies to hellos share.
    pub fn hello(&self) -> Hello {
        let map = self.map();
        let blank = Hello::client(ClientId::default(), StoreId::default());
        Hello { cluster: map.cluster, role: Role::Store, from: self.id, epoch: map.epoch, ..blank }
    }

    async fn greet(self: &Rc<Store>, connection: &mut Connection, peer: StoreId, began_ns: u64) -> anyhow::Result<()> {
        connection.push(Kind::Greeting, 0, |out| self.greeting(peer).encode(out));
        let message = timeout(GREETING_TIMEOUT, connection.next()).await??;
        self.on_greeting(peer, began_ns, &Greeting::decode(message.body)?)
    }

    fn on_peer_message(self: &Rc<Store>, from: StoreId, message: Message) -> anyhow::Result<()> {
        if message.kind == Kind::Meta { self.on_meta_message(from, message.body) } else { Ok(()) }
    }
}
