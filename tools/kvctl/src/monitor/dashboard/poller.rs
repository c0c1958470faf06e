//! Fetches maps and reports, feeds them to the model, and publishes a snapshot after each round.
//!
//! Each store has a task of its own, and a round waits only briefly for replies. A silent node
//! therefore never delays the news of the others. A large cluster is asked a few nodes at a time, and gets a
//! snapshot only as often as the cost of one allows.

mod link;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use ringkv_admin::NoStatus;
use ringkv_admin::health::Verdict;
use ringkv_net::Dialer;
use ringkv_net::admin::{AdminError, fetch_map, fetch_store_map};
use ringkv_process::machine::facts::wall_ms;
use ringkv_wire::address::Address;
use ringkv_wire::ids::{ClusterId, StoreId};
use ringkv_wire::msg::client::StatusRequest;
use ringkv_wire::ring::topology::ClusterMap;
use tokio::sync::{Notify, mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout};

use super::Snapshot;
use super::model::{Model, Step};
use link::{Link, Reply, Target};

/// The time from one round to the next while a browser asks.
const ROUND: Duration = Duration::from_millis(250);
/// The time from one round to the next once no browser has asked for [`IDLE_AFTER_MS`].
const IDLE_ROUND: Duration = Duration::from_secs(2);
const IDLE_AFTER_MS: u64 = 10_000;
/// The shortest pause between two rounds. It applies during an election, and on a slow machine.
const PAUSE_MIN: Duration = Duration::from_millis(100);
/// The longest that a round waits for its replies. A later reply counts for the next snapshot.
const GATHER_TIMEOUT: Duration = Duration::from_millis(100);
/// The average number of stores that are due in one round.
const STORES_PER_ROUND: usize = 64;
/// The most stores that are asked early in one round. Unanswered requests lower it to [`STORES_PER_ROUND`].
const QUEUED_PER_ROUND: usize = 256;
/// With more stores, only the first of each node keeps its connection, which saves file descriptors.
const CONNECTED_STORES_MAX: usize = 512;
/// The least pause after a snapshot as a multiple of the time that it took, with and without a browser.
const PAUSE_PER_COST: u32 = 4;
const IDLE_PAUSE_PER_COST: u32 = 50;
/// The least time limit of one request for a map or a report.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// The longest that a browser waits for the first snapshot, or for the first after an idle time.
const FRESH_TIMEOUT: Duration = Duration::from_millis(2_500);

/// The fixed inputs of the poller.
pub struct Settings {
    pub seeds: Vec<Address>,
    pub dialer: Dialer,
    /// A store that has not answered for this long counts as down.
    pub silence: Duration,
    /// Whether the poller slows down while no browser asks.
    pub slows_when_idle: bool,
}

/// The state that the poller shares with the HTTP server.
pub struct Shared {
    model: Mutex<Model>,
    pub published: watch::Sender<Step>,
    /// The time at which a browser last asked.
    asked_ms: AtomicU64,
    /// Ends the pause between two idle rounds.
    wake: Notify,
    started: Instant,
    /// The Unix time of `started`. It follows the wall clock only forwards, as after a suspend.
    started_ms: AtomicU64,
}

impl Shared {
    pub fn new() -> Shared {
        let now_ms = wall_ms();
        let error = Some("no node has answered yet".to_owned());
        let snapshot = Arc::new(Snapshot { now_ms, error, ..Snapshot::default() });
        Shared {
            model: Mutex::new(Model::new(now_ms)),
            published: watch::Sender::new(Step { snapshot, survey: None, urgent: BTreeSet::new() }),
            asked_ms: AtomicU64::new(now_ms),
            wake: Notify::new(),
            started: Instant::now(),
            started_ms: AtomicU64::new(now_ms),
        }
    }

    /// Returns the Unix time in ms. It never goes back.
    pub fn now_ms(&self) -> u64 {
        let elapsed_ms = self.started.elapsed().as_millis() as u64;
        let by_wall_clock = wall_ms().saturating_sub(elapsed_ms);
        self.started_ms.fetch_max(by_wall_clock, Ordering::Relaxed).max(by_wall_clock) + elapsed_ms
    }

    pub fn model(&self) -> MutexGuard<'_, Model> {
        self.model.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the newest snapshot to a browser. If the poller was idle or has just started, it waits for a new one.
    pub async fn fresh_snapshot(&self) -> Arc<Snapshot> {
        let mut published = self.published.subscribe();
        let was_idle = self.is_idle();
        self.asked_ms.store(self.now_ms(), Ordering::Relaxed);
        if was_idle {
            self.wake.notify_one();
        }
        let is_initial = published.borrow().snapshot.events.is_empty();
        if was_idle || is_initial {
            let _may_time_out = timeout(FRESH_TIMEOUT, published.changed()).await;
        }
        published.borrow().snapshot.clone()
    }

    /// Makes the page say that it is connecting, while the first reports arrive. Waiting browsers keep waiting.
    fn clear_first_error(&self) {
        self.published.send_if_modified(|step| {
            if step.snapshot.cluster.is_none() {
                Arc::make_mut(&mut step.snapshot).error = None;
            }
            false
        });
    }

    fn is_idle(&self) -> bool {
        self.now_ms().saturating_sub(self.asked_ms.load(Ordering::Relaxed)) > IDLE_AFTER_MS
    }
}

/// The task that drives the model.
pub struct Poller {
    settings: Settings,
    shared: Arc<Shared>,
    links: BTreeMap<StoreId, Link>,
    replies: (mpsc::Sender<Reply>, mpsc::Receiver<Reply>),
    /// The running requests for a map, each with the address that it asks.
    map_requests: JoinSet<(Address, Result<ClusterMap, String>)>,
    /// The stores to ask early, each at most once.
    queue: VecDeque<StoreId>,
    round: usize,
    /// The end of the model's last step, and the time that it took.
    stepped_at: Instant,
    step_cost: Duration,
    /// Whether a store has failed since the last step, or that step has found shards that do not serve.
    has_outage: bool,
}

impl Poller {
    pub fn new(settings: Settings, shared: Arc<Shared>) -> Poller {
        Poller {
            settings,
            shared,
            links: BTreeMap::new(),
            replies: mpsc::channel(QUEUED_PER_ROUND),
            map_requests: JoinSet::new(),
            queue: VecDeque::new(),
            round: 0,
            stepped_at: Instant::now(),
            step_cost: Duration::ZERO,
            has_outage: false,
        }
    }

    pub async fn run(mut self) -> ! {
        loop {
            let started = Instant::now();
            self.request_map();
            for store in self.ask_stores(started) {
                while self.links.get(&store).is_some_and(|link| link.asked_at == Some(started))
                    && started.elapsed() < GATHER_TIMEOUT
                {
                    self.receive(started + GATHER_TIMEOUT).await;
                }
            }
            self.record_silences();
            // At the idle pace, a browser that opens minutes after a failover would still see no leaders.
            let is_idle = self.settings.slows_when_idle && self.shared.is_idle() && !self.has_outage;
            let pause = self.step_cost * if is_idle { IDLE_PAUSE_PER_COST } else { PAUSE_PER_COST };
            if self.stepped_at.elapsed() >= pause {
                self.publish();
            }
            let round = match self.queue.is_empty() {
                true if is_idle => IDLE_ROUND,
                true => ROUND,
                false => PAUSE_MIN,
            };
            let next = (started + round).max(Instant::now() + PAUSE_MIN);
            while self.receive(next).await {}
            self.round = self.round.wrapping_add(1);
        }
    }

    /// Passes the next reply or map to the model. Returns false at `deadline`, or if a browser ends an idle time.
    async fn receive(&mut self, deadline: Instant) -> bool {
        tokio::select! {
            Some(Reply { target, report }) = self.replies.1.recv() => {
                if let Some(link) = self.links.get_mut(&target.store).filter(|link| link.target == target) {
                    link.asked_at = None;
                    link.is_new = false;
                    let has_failed = std::mem::replace(&mut link.answers, report.is_ok()) && report.is_err();
                    self.shared.model().record(self.shared.now_ms(), target.store, report);
                    if has_failed {
                        self.has_outage = true;
                        self.enqueue_siblings(target.store);
                    }
                }
            }
            Some(Ok((from, result))) = self.map_requests.join_next() => self.on_map(from, result),
            () = self.shared.wake.notified() => return false,
            () = sleep_until(deadline) => return false,
        }
        true
    }

    /// Has `stores` asked early, in the order of their arrival.
    fn enqueue(&mut self, stores: impl IntoIterator<Item = StoreId>) {
        for store in stores {
            if let Some(link) = self.links.get_mut(&store).filter(|link| !link.is_queued) {
                link.is_queued = true;
                self.queue.push_back(store);
            }
        }
    }

    /// Queues the other stores of the node of `failed`. They may have no connection whose end would reveal a crash.
    fn enqueue_siblings(&mut self, failed: StoreId) {
        let of_node = self.links.range(StoreId { store: 0, ..failed }..=StoreId { store: u16::MAX, ..failed });
        let unaware = of_node.filter(|(_, link)| link.answers && link.asked_at.is_none());
        let stores = Vec::from_iter(unaware.map(|(&store, _)| store));
        self.enqueue(stores);
    }

    fn request_timeout(&self) -> Duration {
        self.settings.silence.max(REQUEST_TIMEOUT)
    }

    /// Asks a store that has a newer map for it. While no store answers, it asks the seeds instead: the nodes may have
    /// new addresses, or may have founded a new cluster.
    fn request_map(&mut self) {
        let model = self.shared.model();
        let sources: Vec<_> = match model.newer_map_holder().and_then(|store| self.links.get(&store)) {
            _ if !self.map_requests.is_empty() => return,
            Some(Link { target, dialer, .. }) => {
                vec![(dialer, target.address.clone(), Some((target.cluster, target.store)))]
            }
            None if model.is_reachable() || self.links.values().any(|link| link.is_new) => return,
            None => self.settings.seeds.iter().map(|seed| (&self.settings.dialer, seed.clone(), None)).collect(),
        };
        for (dialer, from, store) in sources {
            let dialer = dialer.clone();
            let limit = self.request_timeout();
            self.map_requests.spawn(async move {
                let result = match store {
                    Some((cluster, store)) => timeout(limit, fetch_store_map(&dialer, &from, cluster, store)).await,
                    None => timeout(limit, fetch_map(&dialer, &from, ClusterId::default())).await,
                };
                let result =
                    result.map_or_else(|_| Err(no_reply(&from, limit)), |map| map.map_err(AdminError::into_cause));
                (from, result)
            });
        }
    }

    fn on_map(&mut self, from: Address, result: Result<ClusterMap, String>) {
        let mut model = self.shared.model();
        let map = match result {
            Ok(map) => map,
            Err(cause) if self.settings.seeds.contains(&from) => return model.record_seed_error(from, cause),
            Err(_) => return,
        };
        let Some(map) = model.offer_map(map) else { return };
        let store_count = map.stores().count();
        let target = |store: StoreId| {
            let address = map.client_address(store)?.clone();
            // Only a whole report has the gossip view, which the stores of a node share.
            let is_whole = store.store == 0 || store_count <= STORES_PER_ROUND;
            let request = if is_whole { StatusRequest::Report } else { StatusRequest::Traffic };
            let stays_connected = store.store == 0 || store_count <= CONNECTED_STORES_MAX;
            let peer_address = map.address(store)?.clone();
            Some(Target { cluster: map.cluster, store, address, peer_address, request, stays_connected })
        };
        self.links.retain(|&store, link| target(store).as_ref() == Some(&link.target));
        let limit = self.request_timeout();
        for target in map.stores().filter_map(target) {
            let store = target.store;
            let dialer = || self.settings.dialer.toward(map, store.node, &self.settings.seeds);
            self.links.entry(store).or_insert_with(|| Link::spawn(target, &dialer(), limit, &self.replies.0));
        }
        drop(model);
        let unasked = self.links.iter().filter(|(_, link)| link.is_new && link.asked_at.is_none());
        let stores = Vec::from_iter(unasked.map(|(&store, _)| store));
        self.enqueue(stores);
        // A silent seed must not delay the request for the next map.
        self.map_requests = JoinSet::new();
    }

    /// Asks the stores at the front of the queue and those that are due, and returns them.
    fn ask_stores(&mut self, now: Instant) -> Vec<StoreId> {
        let unanswered = self.links.values().filter(|link| link.asked_at.is_some()).count();
        let count = QUEUED_PER_ROUND.saturating_sub(unanswered).max(STORES_PER_ROUND).min(self.queue.len());
        let mut due = Vec::from_iter(self.queue.drain(..count));
        for &store in &due {
            self.links.entry(store).and_modify(|link| link.is_queued = false);
        }
        due.extend(due_in_round(&self.links.keys().copied().collect::<Vec<_>>(), self.round));
        for &store in &due {
            self.links.entry(store).and_modify(|link| link.ask(now));
        }
        due
    }

    fn record_silences(&mut self) {
        let mut model = self.shared.model();
        let now_ms = self.shared.now_ms();
        let silence = self.settings.silence;
        for (&store, link) in &mut self.links {
            if link.asked_at.is_some_and(|at| at.elapsed() >= silence) {
                link.is_new = false;
                model.record(now_ms, store, Err(NoStatus::NoAnswer(no_reply(&link.target.address, silence))));
            }
        }
    }

    fn publish(&mut self) {
        let mut model = self.shared.model();
        // Until the first replies are in, a snapshot would show a working cluster as unavailable.
        let is_starting = match self.links.is_empty() {
            true => !self.settings.seeds.iter().all(|seed| model.has_seed_error(seed)),
            false => self.links.values().any(|link| link.is_new) && !model.has_shown_cluster(),
        };
        if is_starting {
            if model.is_reachable() {
                self.shared.clear_first_error();
            }
            return;
        }
        let started = Instant::now();
        let step = model.step(self.shared.now_ms());
        drop(model);
        self.has_outage = step.survey.as_ref().is_some_and(|survey| survey.health.verdict() == Verdict::Failing);
        self.enqueue(step.urgent.iter().copied());
        self.shared.published.send_replace(step);
        self.stepped_at = Instant::now();
        self.step_cost = started.elapsed();
    }
}

fn no_reply(from: &Address, limit: Duration) -> String {
    format!("{from}: no reply within {} ms; the node may be paused, overloaded or cut off", limit.as_millis())
}

/// Returns those of the sorted `stores` that are due in `round`. The stores of a node share a round, so that their
/// reports are of the same moment.
fn due_in_round(stores: &[StoreId], round: usize) -> impl Iterator<Item = StoreId> {
    let rounds = stores.len().div_ceil(STORES_PER_ROUND).max(1);
    stores.chunk_by(|a, b| a.node == b.node).skip(round % rounds).step_by(rounds).flatten().copied()
}

#[cfg(test)]
mod tests {
    use super::*;
    use ringkv_wire::ids::NodeId;
    use ringkv_wire::ring::topology::NodeInfo;

    #[test]
    fn a_small_cluster_is_asked_in_every_round_and_a_large_one_in_rotation() {
        let stores = |nodes, each| (1..=nodes).flat_map(move |node| (0..each).map(move |at| StoreId::new(node, at)));
        assert_eq!(due_in_round(&stores(8, 8).collect::<Vec<_>>(), 7).count(), 64);
        let large: Vec<StoreId> = stores(100, 16).collect();
        assert!((0..25).all(|round| due_in_round(&large, round).count() == STORES_PER_ROUND));
        assert_eq!((0..25).flat_map(|round| due_in_round(&large, round)).collect::<BTreeSet<_>>().len(), large.len());
        assert_eq!(due_in_round(&[], 3).count(), 0);
    }

    /// The test never yields, so no link dials.
    #[tokio::test]
    async fn a_large_cluster_keeps_one_connection_per_node_and_its_queue_starves_no_store() {
        let node = |id| NodeInfo::new(NodeId(id), "127.0.0.1:1".parse().unwrap(), 32);
        let map = ClusterMap::from_members(ClusterId([1; 16]), &Vec::from_iter((1..=32).map(node)), &[], &[]);
        let settings =
            Settings { seeds: Vec::new(), dialer: Dialer::new(ROUND), silence: ROUND, slows_when_idle: true };
        let mut poller = Poller::new(settings, Arc::new(Shared::new()));
        poller.on_map(node(1).address, Ok(map.clone()));
        assert_eq!(poller.links.values().filter(|link| link.target.stays_connected).count(), 32);
        assert_eq!(poller.links.values().filter(|link| link.target.request == StatusRequest::Report).count(), 32);
        for _ in 0..1024 / STORES_PER_ROUND {
            assert!(poller.ask_stores(Instant::now()).len() <= QUEUED_PER_ROUND + STORES_PER_ROUND);
            poller.enqueue(map.stores());
            assert_eq!(poller.queue.len(), 1024);
        }
        assert!(poller.links.values().all(|link| link.asked_at.is_some()));
    }
}
