//! Read drivers, which take over a client's reads when one driver would be saturated.
//!
//! Each has its own call queue, session and connections. Writes stay with the main driver, which keeps their order.

use crate::driver::call_queue::CallSender;
use crate::driver::clock;
use ringkv_session::{Command, EventualOp};
use ringkv_wire::msg::query::QueryKind;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::sync::{Arc, OnceLock};

/// The interval over which the load is measured.
const INTERVAL_NS: u64 = 250_000_000;
/// The share of a core that a driver should use at most. The callers that it wakes often run on its core too.
const BUSY_PERCENT_MAX: u64 = 50;
/// A driver measures one in this many polls, because reading the CPU time takes a system call. The number is prime,
/// since polls that send and polls that receive alternate.
const POLLS_PER_SAMPLE: u64 = 17;
/// A poll counts for at most this long, so that one slow sample is no load.
const POLL_NS_MAX: u64 = 2_000_000;

/// The CPU time of a client's drivers, and the number of read drivers that follows from it.
#[derive(Debug)]
pub(crate) struct Load {
    readers_max: usize,
    readers: AtomicUsize,
    busy_ns: AtomicU64,
    /// The start of the interval, on the coarse clock.
    since_ns: AtomicU64,
}

impl Load {
    /// Returns `None` if a runtime with this number of `workers` has no room for 2 read drivers beside their callers.
    pub fn new(workers: usize) -> Option<Arc<Load>> {
        let readers_max = workers / 2;
        let since_ns = clock::coarse_ns().into();
        (readers_max >= 2).then(|| Arc::new(Load { readers_max, readers: 0.into(), busy_ns: 0.into(), since_ns }))
    }

    /// Runs `driver`, and samples its CPU time. Elapsed time would add drivers on a machine that has no core to spare.
    pub async fn measure(self: Arc<Load>, driver: impl Future<Output = ()>) {
        let mut driver = pin!(driver);
        let mut polls = 0u64;
        poll_fn(|cx| {
            polls += 1;
            let start_ns = polls.is_multiple_of(POLLS_PER_SAMPLE).then(clock::thread_cpu_ns);
            let poll = driver.as_mut().poll(cx);
            if let Some(start_ns) = start_ns {
                let poll_ns = clock::thread_cpu_ns().saturating_sub(start_ns).min(POLL_NS_MAX);
                self.record(clock::coarse_ns(), poll_ns * POLLS_PER_SAMPLE);
            }
            poll
        })
        .await;
    }

    fn record(&self, now_ns: u64, busy_ns: u64) {
        self.busy_ns.fetch_add(busy_ns, Relaxed);
        let since_ns = self.since_ns.load(Relaxed);
        let elapsed_ns = now_ns.saturating_sub(since_ns);
        if elapsed_ns >= INTERVAL_NS && self.since_ns.compare_exchange(since_ns, now_ns, Relaxed, Relaxed).is_ok() {
            let needed = self.busy_ns.swap(0, Relaxed).div_ceil(elapsed_ns / 100 * BUSY_PERCENT_MAX) as usize;
            self.readers.store(if needed > 1 { needed.min(self.readers_max) } else { 0 }, Relaxed);
        }
    }
}

/// The read drivers of a client. Each starts with its first call.
pub(crate) struct Readers {
    load: Arc<Load>,
    /// `None` stands for a driver that had not started when the client was closed.
    drivers: Box<[OnceLock<Option<CallSender>>]>,
    start: Box<dyn Fn() -> CallSender + Send + Sync>,
}

impl Readers {
    pub fn new(load: Arc<Load>, start: impl Fn() -> CallSender + Send + Sync + 'static) -> Readers {
        Readers { drivers: (0..load.readers_max).map(|_| OnceLock::new()).collect(), load, start: Box::new(start) }
    }

    /// Returns the read driver for `command`, or `None` for the main driver. A thread keeps to one driver, so few
    /// threads contend for each call queue. A single get has no `command`.
    pub fn pick(&self, command: Option<&Command>) -> Option<&CallSender> {
        static THREADS: AtomicUsize = AtomicUsize::new(0);
        thread_local! {
            static THREAD: usize = THREADS.fetch_add(1, Relaxed);
        }
        let count = Some(self.load.readers.load(Relaxed)).filter(|&count| count > 0 && command.is_none_or(is_read))?;
        self.drivers.get(THREAD.try_with(|thread| thread % count).ok()?)?.get_or_init(|| Some((self.start)())).as_ref()
    }

    pub fn started(&self) -> impl Iterator<Item = &CallSender> {
        self.drivers.iter().filter_map(|driver| driver.get()?.as_ref())
    }

    /// Closes the drivers that have started, and keeps the others from starting.
    pub fn close(&self) {
        self.drivers.iter().flat_map(|driver| driver.get_or_init(|| None)).for_each(CallSender::close);
    }
}

fn is_read(command: &Command) -> bool {
    match command {
        Command::Get { .. } | Command::GetMany { .. } | Command::Map => true,
        Command::Query(query) => query.kind == QueryKind::Scan,
        Command::Eventual(call) => matches!(call.op, EventualOp::Get | EventualOp::LastWrite),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stats::CallKind;
    use crate::{Client, ErrorKind};
    use futures_util::future::poll_immediate;

    #[test]
    fn number_of_read_drivers_follows_the_load() {
        assert!(Load::new(3).is_none());
        let load = Load::new(64).expect("enough workers");
        for (busy_percent, readers) in [(40, 0), (60, 2), (140, 3), (6400, 32), (100, 2), (1, 0)] {
            load.record(load.since_ns.load(Relaxed) + INTERVAL_NS, INTERVAL_NS / 100 * busy_percent);
            assert_eq!(load.readers.load(Relaxed), readers, "at {busy_percent}%");
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 4)]
    async fn client_with_read_drivers_behaves_like_one_client() -> Result<(), Box<dyn std::error::Error>> {
        let cluster = ringkv_testing::TestCluster::start(1)?;
        let client = Client::builder().seeds(cluster.seeds()).connect().await?;
        let readers = client.mode.0.readers().ok_or("no read drivers")?;
        // An interval that never ends fixes the number. The call lets the driver finish its current report.
        readers.load.since_ns.store(u64::MAX, Relaxed);
        client.put("key", "old").await?;
        readers.load.readers.store(2, Relaxed);
        assert_eq!(client.get("key").await?.as_deref(), Some(&b"old"[..]));
        assert_eq!(readers.started().count(), 1);

        client.create_keyspace("new").await?;
        let new = client.keyspace("new").await?;
        new.put("key", "new").await?;
        assert_eq!(new.scan(..).collect().await?[0].value, "new");
        let completed = client.stats().await?.calls.completed;
        assert_eq!([CallKind::Get, CallKind::Put].map(|kind| completed.of(kind)), [1, 2]);

        let mut in_flight = new.get("key");
        assert!(poll_immediate(&mut in_flight).await.is_none());
        client.close().await?;
        assert!(matches!(poll_immediate(in_flight).await, Some(Ok(Some(_)))));
        assert_eq!(client.get("key").await.map_err(|error| error.kind()), Err(ErrorKind::Closed));
        assert!(readers.drivers.iter().all(|driver| driver.get().is_some()), "no driver can start any more");
        Ok(())
    }
}
