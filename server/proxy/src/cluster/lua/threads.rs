//! Schedules the threads of one level of scripts, with preemption.
//!
//! A tenant's next run is expected to take as long as its last one. Free threads go alternately to the oldest waiter,
//! so that none starves, and to the shortest one, whose wait thus does not grow with the number of long ones.
//!
//! If no run has started for much longer than a waiter needs, the longest run is preempted. That doubles the time which
//! is expected of its tenant, so scripts of equal length soon stop preempting each other.

use crate::lock;
use ringkv_core::share::Tenant;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};

/// The number of threads that one tenant can use.
const TENANT_THREADS: usize = 2;
/// The number of threads that all tenants together can use.
const THREADS: usize = 2 * TENANT_THREADS;
/// No run is preempted before this time.
const QUANTUM: Duration = Duration::from_millis(100);
/// Interval at which a run checks whether it is preempted.
const CHECK_INTERVAL: Duration = Duration::from_millis(25);
/// The number of tenants at which the idle ones are forgotten.
const TENANTS_MAX: usize = 4096;

/// The threads of one level, which all workers share.
#[derive(Default)]
pub struct Threads(Mutex<State>);

#[derive(Default)]
struct State {
    tenants: BTreeMap<Tenant, Account>,
    /// Oldest first.
    waiting: Vec<Waiter>,
    /// Oldest first.
    running: Vec<Run>,
    last_id: u64,
    is_shortest_next: bool,
}

struct Account {
    /// Bounds the tenant's entries in `waiting` and `running` together.
    places: Arc<Semaphore>,
    /// The expected duration of the tenant's next run.
    expected: Duration,
}

struct Waiter {
    id: u64,
    tenant: Tenant,
    start: oneshot::Sender<()>,
}

struct Run {
    id: u64,
    tenant: Tenant,
    started: Instant,
    is_preempted: bool,
}

/// The right to use a thread. Dropping it frees the thread.
pub struct ThreadPermit {
    threads: Arc<Threads>,
    id: u64,
    _place: OwnedSemaphorePermit,
}

impl Threads {
    /// Waits until `tenant` may use a thread. Dropping the future gives up its place.
    pub async fn acquire(self: &Arc<Threads>, tenant: Tenant) -> Option<ThreadPermit> {
        let places = lock(&self.0).places_of(tenant);
        let place = places.acquire_owned().await.ok()?;
        let (start, started) = oneshot::channel();
        let id = lock(&self.0).enqueue(tenant, start);
        let permit = ThreadPermit { threads: self.clone(), id, _place: place };
        started.await.ok().map(|()| permit)
    }
}

impl ThreadPermit {
    /// Returns a future that completes when the run must give up its thread. It does not keep the thread.
    pub fn preempted(&self) -> impl Future<Output = ()> + use<> {
        let threads = self.threads.clone();
        let id = self.id;
        async move {
            while !lock(&threads.0).preempt(id) {
                tokio::time::sleep(CHECK_INTERVAL).await;
            }
        }
    }
}

impl Drop for ThreadPermit {
    fn drop(&mut self) {
        lock(&self.threads.0).remove(self.id);
    }
}

impl State {
    fn places_of(&mut self, tenant: Tenant) -> Arc<Semaphore> {
        if self.tenants.len() >= TENANTS_MAX {
            self.tenants.retain(|_, account| Arc::strong_count(&account.places) > 1);
        }
        let new = || Account { places: Arc::new(Semaphore::new(TENANT_THREADS)), expected: Duration::ZERO };
        self.tenants.entry(tenant).or_insert_with(new).places.clone()
    }

    fn expected(&self, tenant: Tenant) -> Duration {
        self.tenants.get(&tenant).map_or(Duration::ZERO, |account| account.expected)
    }

    /// Returns the expected duration of the whole `run`.
    fn length(&self, run: &Run, now: Instant) -> Duration {
        (now - run.started).max(self.expected(run.tenant))
    }

    /// Returns the position of the waiter with the shortest expected run.
    fn shortest(&self) -> Option<usize> {
        (0..self.waiting.len()).min_by_key(|at| self.expected(self.waiting[*at].tenant))
    }

    fn enqueue(&mut self, tenant: Tenant, start: oneshot::Sender<()>) -> u64 {
        self.last_id += 1;
        self.waiting.push(Waiter { id: self.last_id, tenant, start });
        self.start_next();
        self.last_id
    }

    /// Removes a waiter or a run.
    fn remove(&mut self, id: u64) {
        self.waiting.retain(|waiter| waiter.id != id);
        let Some(at) = self.running.iter().position(|run| run.id == id) else { return };
        let run = self.running.remove(at);
        let now = Instant::now();
        let expected = if run.is_preempted { self.length(&run, now).saturating_mul(2) } else { now - run.started };
        self.tenants.entry(run.tenant).and_modify(|account| account.expected = expected);
        self.start_next();
    }

    fn start_next(&mut self) {
        let Some(shortest) = self.shortest().filter(|_| self.running.len() < THREADS) else { return };
        let Waiter { id, tenant, start } = self.waiting.remove(if self.is_shortest_next { shortest } else { 0 });
        self.is_shortest_next = !self.is_shortest_next;
        self.running.push(Run { id, tenant, started: Instant::now(), is_preempted: false });
        // If the waiter has just given up, its `ThreadPermit` removes the run.
        let _ = start.send(());
    }

    /// Returns whether the run `id` must give up its thread, and records that.
    fn preempt(&mut self, id: u64) -> bool {
        let Some(shortest) = self.shortest() else { return false };
        let patience = self.expected(self.waiting[shortest].tenant).saturating_mul(2).max(QUANTUM);
        let now = Instant::now();
        let is_stuck = self.running.iter().all(|run| now - run.started >= patience && !run.is_preempted);
        let longest = (0..self.running.len()).max_by_key(|at| self.length(&self.running[*at], now));
        let Some(at) = longest.filter(|at| is_stuck && self.running[*at].id == id) else { return false };
        self.running[at].is_preempted = true;
        true
    }
}
