//! Tests of how a core shares its time between a store and its tasks.

use super::harness::{Client, TestCore, available_hosts, hello, with_file};
use kvnode::host::core_thread::{ConnLimits, RunningStore, StoreFactory};
use kvnode::host::{HostKind, NodeHost};
use ringkv_shard::host::{Host, HostExt, NetEvent};
use ringkv_storage::throttle::scheduler::Activity;
use ringkv_storage::throttle::yield_budget::yield_now;
use ringkv_testbed::wait_until;
use ringkv_wire::hello::Role;
use rustix::time::{ClockId, clock_gettime};
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use std::time::Duration;

const JOBS: usize = 3;
const SLICES: usize = 4;

fn use_cpu(duration: Duration) {
    let cpu_time = || Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap();
    let until = cpu_time() + duration;
    while cpu_time() < until {}
}

struct Slice {
    job: usize,
    /// The long stretches that the core had reported before the slice.
    long_stretches: u64,
    blames_scrub: bool,
}

/// A store with jobs whose slices each exceed a quantum.
#[derive(Clone)]
struct JobStore {
    is_always_ready: bool,
    slices: Arc<Mutex<Vec<Slice>>>,
}

impl JobStore {
    async fn run_job(self, host: NodeHost, job: usize) {
        Activity::Scrub.enter();
        for _ in 0..SLICES {
            yield_now().await;
            use_cpu(Duration::from_millis(3));
            let stalls = host.stalls().unwrap();
            let blames_scrub = stalls.causes.contains_key("scrub");
            self.slices.lock().unwrap().push(Slice { job, long_stretches: stalls.over_500us, blames_scrub });
        }
    }
}

impl StoreFactory for JobStore {
    fn build(&self, host: NodeHost, store: u16) -> RunningStore {
        let this = self.clone();
        with_file(host, store, async move |host, _, stopped| {
            (0..JOBS).for_each(|job| host.spawn(this.clone().run_job(host.clone(), job)));
            let wait_ns = if this.is_always_ready { 0 } else { 3_600_000_000_000 };
            while !stopped.get() {
                host.wait(host.boot_ns() + wait_ns).await;
            }
        })
    }
}

#[test]
fn jobs_alternate_with_polls_beside_an_idle_or_a_busy_store() {
    for (kind, is_always_ready) in available_hosts().into_iter().flat_map(|kind| [(kind, false), (kind, true)]) {
        let store = JobStore { is_always_ready, slices: Arc::default() };
        let _core = TestCore::with_factory(kind, 1, ConnLimits::default(), Arc::default(), store.clone());
        wait_until("the jobs have ended", || store.slices.lock().unwrap().len() == JOBS * SLICES);
        let slices = store.slices.lock().unwrap();
        assert!(slices.iter().enumerate().all(|(at, slice)| slice.job == at % JOBS), "{kind}: not round-robin");
        assert!(slices.is_sorted_by(|a, b| a.long_stretches < b.long_stretches), "{kind}: two slices in a stretch");
        assert!(slices.iter().any(|slice| slice.blames_scrub), "{kind}");
    }
}

/// A store that submits its hello in two parts, and continues its iteration only after the client has set the flag.
#[derive(Clone, Default)]
struct EarlyStore(Arc<AtomicBool>);

impl StoreFactory for EarlyStore {
    fn build(&self, host: NodeHost, store: u16) -> RunningStore {
        let has_arrived = self.0.clone();
        with_file(host, store, async move |host, _, stopped| {
            let mut events = Vec::new();
            while !stopped.get() {
                host.wait(host.boot_ns() + 1_000_000_000).await;
                host.take_events(&mut events);
                for event in events.drain(..) {
                    let NetEvent::Opened { conn, hello, .. } = event else { continue };
                    let reply = hello.encode();
                    for part in [&reply[..8], &reply[8..]] {
                        host.send_copy(conn, part);
                        host.submit();
                    }
                    wait_until("the client has the reply", || has_arrived.load(SeqCst));
                }
            }
        })
    }
}

#[test]
fn submitted_replies_arrive_during_their_iteration() {
    for kind in available_hosts().into_iter().filter(|kind| *kind == HostKind::Glommio) {
        let store = EarlyStore::default();
        let core = TestCore::with_factory(kind, 1, ConnLimits::default(), Arc::default(), store.clone());
        let (_client, reply) = Client::handshake(core.addresses[0], Role::Client);
        store.0.store(true, SeqCst);
        assert_eq!(reply.encode(), hello(Role::Client).encode());
    }
}
