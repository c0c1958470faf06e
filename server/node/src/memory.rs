//! The node's memory budget, and its enforcement at run time. See `docs/design/load.md`.
//!
//! [`Budget`] fixes each store's limits at startup. [`NodeMemory`] measures the process while it runs, and tells the
//! stores to shrink their block caches when the node or the machine runs low.

#![expect(unsafe_code, reason = "calls mimalloc's C interface")]

mod budget;
mod governor;

pub use budget::Budget;

use governor::{Governor, Sample};
use ringkv_process::machine::Machine;
use ringkv_shard::node_context::MemoryAdvice;
use ringkv_storage::util::page_pool::PAGE_POOL;
use ringkv_wire::store_status::MemoryUse;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::runtime::Handle;

/// Minimum interval between two samples of the resident size.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(4);
/// Interval at which the main thread reads how much memory the machine and the cgroups have left.
const MACHINE_INTERVAL: Duration = Duration::from_millis(200);
/// The page pool releases its memory after one such interval without an allocation.
const PAGE_POOL_IDLE_INTERVAL: Duration = Duration::from_secs(20);
/// The niceness of the page pool's thread, relative to the stores. A store on the same CPU should run first, but a busy
/// one must leave the thread enough time to keep up.
const PAGE_POOL_NICENESS: i32 = 5;

/// The memory state that the stores of a node share.
///
/// The stores take the samples themselves, so the samples keep pace with their allocations on an overloaded machine.
#[derive(Debug)]
pub struct NodeMemory {
    budget: Budget,
    page_pool_bytes_max: u64,
    started: Instant,
    /// `/proc/self/statm`. It stays open, so that a sample needs no free file descriptor.
    statm: Option<File>,
    /// The governor, and the time of its next sample. A store that finds it locked uses the previous advice.
    governor: Mutex<(Governor, Duration)>,
    /// The size of each store's block cache.
    cache_bytes: Vec<AtomicU64>,
    /// The resident size at which the machine would run low.
    ceiling_bytes: AtomicU64,
    cache_bytes_max: AtomicUsize,
    is_short: AtomicBool,
}

impl NodeMemory {
    /// Creates the state for `stores` stores, and starts a task on `runtime` that watches `machine`.
    ///
    /// An embedded node passes no machine. The resident size and the allocator then belong to another program, so the
    /// node neither measures nor purges, it has no page pool, and only the stores' fixed limits apply.
    pub fn start(runtime: &Handle, budget: Budget, stores: u16, machine: Option<Machine>) -> Arc<NodeMemory> {
        let governor = Governor::new(budget.bytes, budget.headroom_bytes(stores), stores);
        let memory = Arc::new(NodeMemory {
            budget,
            page_pool_bytes_max: budget.page_pool_bytes(stores),
            started: Instant::now(),
            statm: machine.as_ref().and_then(|_| File::open("/proc/self/statm").ok()),
            governor: Mutex::new((governor, Duration::ZERO)),
            cache_bytes: (0..stores).map(|_| AtomicU64::new(0)).collect(),
            ceiling_bytes: AtomicU64::new(u64::MAX),
            cache_bytes_max: AtomicUsize::new(usize::MAX),
            is_short: AtomicBool::new(false),
        });
        if let Some(machine) = machine {
            runtime.spawn(memory.clone().watch(machine));
            memory.limit_page_pool(u64::MAX);
            start_page_pool(runtime);
        }
        memory
    }

    async fn watch(self: Arc<NodeMemory>, machine: Machine) {
        let mut has_warned = false;
        loop {
            // The node claims or gives up only half, because other nodes on the machine see the same number.
            if let Some(spare_bytes) = machine.spare_bytes() {
                self.ceiling_bytes.store(self.resident_bytes().saturating_add_signed(spare_bytes / 2), Relaxed);
                if spare_bytes < 0 && !std::mem::replace(&mut has_warned, true) {
                    tracing::warn!(
                        "the machine or the cgroup is low on memory, so the node shrinks its caches and more reads use \
                         the disk; add memory, or give each node on the machine its own --memory"
                    );
                }
            }
            tokio::time::sleep(MACHINE_INTERVAL).await;
        }
    }

    /// Records the size of the block cache of `store`, takes a sample if one is due, and returns the current advice.
    pub fn advise(&self, store: u16, cache_bytes: usize) -> MemoryAdvice {
        self.cache_bytes.get(usize::from(store)).into_iter().for_each(|own| own.store(cache_bytes as u64, Relaxed));
        let now = self.started.elapsed();
        if let Ok(mut guard) = self.governor.try_lock()
            && now >= guard.1
        {
            let (governor, next_sample) = &mut *guard;
            let sample = Sample {
                now_ns: now.as_nanos() as u64,
                resident_bytes: self.resident_bytes(),
                ceiling_bytes: self.ceiling_bytes.load(Relaxed),
                cache_bytes: self.cache_bytes.iter().map(|bytes| bytes.load(Relaxed)).max().unwrap_or(0),
            };
            self.limit_page_pool(governor.page_pool_bytes(sample, PAGE_POOL.bytes() as u64));
            governor.update(sample, || {
                PAGE_POOL.purge();
                purge_allocator();
                self.resident_bytes()
            });
            *next_sample = now + SAMPLE_INTERVAL;
            self.cache_bytes_max.store(governor.advice().cache_bytes_max, Relaxed);
            self.is_short.store(governor.advice().is_short, Relaxed);
        }
        MemoryAdvice { cache_bytes_max: self.cache_bytes_max.load(Relaxed), is_short: self.is_short.load(Relaxed) }
    }

    fn limit_page_pool(&self, limit_bytes: u64) {
        PAGE_POOL.set_limit(usize::try_from(limit_bytes.min(self.page_pool_bytes_max)).unwrap_or(usize::MAX));
    }

    /// Returns the budget and its use, for the status reply.
    pub fn status(&self) -> MemoryUse {
        let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
        let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:")?.split_whitespace().next());
        MemoryUse {
            budget_bytes: self.budget.bytes,
            resident_bytes: self.resident_bytes(),
            peak_resident_bytes: peak.and_then(|kib| kib.parse::<u64>().ok()).map(|kib| kib << 10),
            block_cache_bytes: self.cache_bytes.iter().map(|bytes| bytes.load(Relaxed)).sum::<u64>(),
            short: self.is_short.load(Relaxed),
        }
    }

    /// Returns the size of the budget.
    pub fn budget_bytes(&self) -> u64 {
        self.budget.bytes
    }

    /// Returns whether the node is close to its budget, although it has shrunk its caches.
    pub fn is_short(&self) -> bool {
        self.is_short.load(Relaxed)
    }

    /// Returns the resident size of the process, or 0 if the node is embedded or `/proc` is not mounted.
    pub fn resident_bytes(&self) -> u64 {
        let mut text = [0; 128];
        let bytes = self.statm.as_ref().and_then(|file| file.read_at(&mut text, 0).ok()).unwrap_or(0);
        let pages = str::from_utf8(&text[..bytes]).ok().and_then(|text| text.split(' ').nth(1)?.parse::<u64>().ok());
        pages.unwrap_or(0) * rustix::param::page_size() as u64
    }
}

/// Starts the page pool's thread. It inherits the affinity of the unpinned main thread, so it can use any idle CPU.
fn start_page_pool(runtime: &Handle) {
    let started = std::thread::Builder::new().name("page-pool".into()).spawn(|| {
        // On Linux, niceness belongs to a thread. A refusal only costs latency.
        let _ = rustix::process::nice(PAGE_POOL_NICENESS);
        PAGE_POOL.serve();
    });
    if let Err(e) = started {
        tracing::warn!("requests may wait for page faults, because a thread cannot start: {e}; raise the thread limit");
        return;
    }
    runtime.spawn(async {
        loop {
            tokio::time::sleep(PAGE_POOL_IDLE_INTERVAL).await;
            PAGE_POOL.release_if_idle();
        }
    });
}

/// Returns the memory that the allocator holds for reuse to the kernel.
pub fn purge_allocator() {
    // SAFETY: `mi_collect` has no preconditions.
    unsafe { libmimalloc_sys::mi_collect(true) };
}
