//! Read snapshots at all levels, which drive the client's [`Coordinator`]. The checker sees each pin and each row.

use super::scan::random_range;
use super::{Caller, Workload, transactions};
use crate::checker::snapshots::{check_pins, check_rows};
use crate::model::VIOLATION;
use crate::world::cluster::KEYSPACE;
use crate::world::rng::SimRng;
use futures_util::future::{Either, join_all, select};
use ringkv_session::scan::{Row, ScanMerge, ScanSpec, ScanStep};
use ringkv_session::snapshot::{Coordinator, PinLevel, PinSpec, SnapshotHandle};
use ringkv_session::{Call, Command, Completion, Error};
use ringkv_shard::host::HostExt;
use ringkv_wire::msg::pin::HOLD_MS;
use ringkv_wire::range::KeyRange;
use ringkv_wire::ring::topology::{ClusterMap, DEFAULT_POOL};
use std::cell::Cell;
use std::ops::ControlFlow;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

const MS: u64 = 1_000_000;
/// The default timeout of taking a snapshot, and of each page, ms.
const TIMEOUT_MS: u64 = 5_000;
/// The lease of the pins. It is short, so that abandoned ones end within a run.
pub const LEASE: Duration = Duration::from_secs(12);

/// Takes and reads snapshots of the default pool through one client.
pub struct SnapshotReader {
    caller: Caller,
    rng: SimRng,
    timeout_ms: u64,
    renews_holds: Cell<bool>,
}

impl SnapshotReader {
    /// Creates a reader. No other reader may have the same random numbers.
    pub fn new(caller: Caller, rng: SimRng) -> SnapshotReader {
        SnapshotReader { caller, rng, timeout_ms: TIMEOUT_MS, renews_holds: Cell::new(true) }
    }

    /// Sets the timeout of taking a snapshot, and of each page.
    pub fn timeout_ms(self, timeout_ms: u64) -> SnapshotReader {
        SnapshotReader { timeout_ms, ..self }
    }

    /// Makes the reader renew no hold, like a client of release 0.3 or one that is paused.
    pub fn without_hold_renewals(self) -> SnapshotReader {
        SnapshotReader { renews_holds: Cell::new(false), ..self }
    }

    /// Takes a snapshot, reads it and releases it. Returns the problem if any of that fails.
    pub(crate) async fn require(&self) -> Result<(), String> {
        let problem = |error| format!("Snapshot: none succeeds although all majorities work: {error}");
        let handle = self.take(PinLevel::Snapshot, async |_| ()).await.map_err(problem)?;
        self.scan(&handle, ScanSpec::new(KeyRange::prefix("probe"))).await.map_err(problem)?;
        self.run_all(handle.releases(None)).await;
        Ok(())
    }

    /// Takes a snapshot every few seconds until the virtual time `until_ns`, and reads it while faults happen.
    pub(super) async fn run(self, workload: Rc<Workload>, until_ns: u64) {
        let rng = &self.rng;
        let exec = self.caller.client.host().exec();
        let checker = self.caller.history.checker();
        loop {
            exec.sleep(rng.below(3_000 * workload.clients as u64) * MS).await;
            if exec.now_ns() >= until_ns {
                return;
            }
            let level = *rng.pick(&[PinLevel::Snapshot, PinLevel::Snapshot, PinLevel::Shard, PinLevel::Stale]);
            // Uneven delays let writes fall between the cuts, and the long ones are pauses that let holds expire.
            let delay_ms = *rng.pick(&[0, 0, 0, 5, 30, 30, 30, HOLD_MS + 200]);
            let delay = async |_: &Call| exec.sleep(rng.below(2) * delay_ms * MS).await;
            let is_audited = workload.has_transactions && level == PinLevel::Snapshot;
            let call = is_audited.then(|| self.caller.history.timestamp());
            self.renews_holds.set(delay_ms < HOLD_MS);
            let taken = self.take(level, delay).await;
            if level == PinLevel::Snapshot {
                checker.count(if taken.is_ok() { "read_snapshots" } else { "read_snapshots_failed" });
            }
            let Ok(handle) = taken else { continue };
            if let Some(taken) = call.map(|call| call..self.caller.history.timestamp())
                && let Ok(rows) = self.scan(&handle, ScanSpec::new(KeyRange::prefix(transactions::PREFIX))).await
            {
                transactions::audit_snapshot(&self.caller, taken, &rows);
            }
            while exec.now_ns() < until_ns {
                self.run_all(handle.renewals()).await;
                exec.sleep(*rng.pick(&[0, 300, 3_000, 3_000]) * MS).await;
                let page_size = *rng.pick(&[30, 1_000]);
                let unordered = rng.ratio(1, 3);
                let reverse = rng.ratio(1, 3);
                let spec =
                    ScanSpec { page_size, unordered, reverse, ..ScanSpec::new(random_range(rng, workload.keys)) };
                self.count_read(&handle, &self.scan(&handle, spec).await);
                if rng.ratio(1, 3) {
                    break;
                }
            }
            if rng.ratio(3, 4) {
                self.run_all(handle.releases(None)).await;
            }
        }
    }

    fn count_read(&self, handle: &SnapshotHandle, result: &Result<Vec<Row>, Error>) {
        let checker = self.caller.history.checker();
        if let Err(Error::SnapshotLost { .. }) = result {
            checker.count("pins_found_lost");
        }
        for pinned in handle.shards.iter().filter(|_| result.is_ok()) {
            let model = checker.model();
            let history = model.shard(pinned.shard);
            if history.term(pinned.index) != history.term(history.last_index()) {
                checker.count("pins_read_after_elections");
            }
            if model.split_index(pinned.shard).is_some() {
                checker.count("pins_read_after_splits");
            }
        }
    }

    /// Runs `calls` at the same time.
    pub async fn run_all(&self, calls: Vec<Call>) -> Vec<Completion> {
        join_all(calls.into_iter().map(|call| self.caller.client.submit(call))).await
    }

    /// Takes and checks the pins of all shards. Each call of a step first waits for `delay`.
    pub async fn take(&self, level: PinLevel, delay: impl AsyncFn(&Call)) -> Result<SnapshotHandle, Error> {
        let client = &self.caller.client;
        let exec = self.caller.client.host().exec();
        let spec = PinSpec { lease: LEASE, ..PinSpec::pools(level, vec![DEFAULT_POOL]) };
        let mut coordinator = Coordinator::new(spec, self.rng.below(u64::MAX));
        let mut replies = Vec::new();
        let submit = async |call: Call| {
            delay(&call).await;
            client.submit(call).await
        };
        let start_ns = exec.now_ns();
        let handle = loop {
            let Completion::Map(map) = client.call(Command::Map, TIMEOUT_MS, None).await else {
                unreachable!("a map call must complete with a map result")
            };
            let map = map?;
            match coordinator.step(&map, self.timeout_ms.saturating_sub((exec.now_ns() - start_ns) / MS), replies) {
                ControlFlow::Continue(calls) => {
                    replies = self.run_step(&coordinator, &map, join_all(calls.into_iter().map(&submit))).await
                }
                ControlFlow::Break(handle) => break handle?,
            }
        };
        self.report(check_pins(&self.caller.history.checker().model(), &handle, level, start_ns));
        Ok(handle)
    }

    /// Waits for the calls of a step, and renews its holds meanwhile.
    async fn run_step<F: Future>(&self, coordinator: &Coordinator, map: &ClusterMap, calls: F) -> F::Output {
        let host = self.caller.client.host();
        let interval_ns = Coordinator::renew_interval(map).as_nanos() as u64;
        let mut calls = pin!(calls);
        loop {
            if let Either::Left((replies, _)) = select(&mut calls, pin!(host.exec().sleep(interval_ns))).await {
                return replies;
            }
            for call in coordinator.renewals().into_iter().filter(|_| self.renews_holds.get()) {
                let client = self.caller.client.clone();
                host.spawn(async move { _ = client.submit(call).await });
            }
        }
    }

    /// Runs and checks a scan, which must have values and no limit.
    pub async fn scan(&self, handle: &SnapshotHandle, spec: ScanSpec) -> Result<Vec<Row>, Error> {
        let mut rows = Vec::new();
        let result = self.read_pages(handle, &spec, &mut rows).await;
        self.report(check_rows(&self.caller.history.checker().model(), handle, &spec, &rows, result.is_ok()));
        if let Err(error @ (Error::SnapshotScope(_) | Error::Scan(_))) = &result {
            self.report(Err(format!("refuses a valid scan: {error}")));
        }
        result.map(|()| rows)
    }

    async fn read_pages(&self, handle: &SnapshotHandle, spec: &ScanSpec, rows: &mut Vec<Row>) -> Result<(), Error> {
        let map = self.caller.history.checker().newest_map();
        let start = |resume| ScanMerge::pinned(&map, KEYSPACE, ScanSpec { resume, ..spec.clone() }, handle, None);
        let mut merge = start(None)?;
        loop {
            match merge.step() {
                ScanStep::Done => return Ok(()),
                ScanStep::Page(page) => {
                    if let Some(token) = page.resume_token().filter(|_| self.rng.ratio(1, 4)) {
                        merge = start(Some(token))?;
                    }
                    rows.extend(page.rows);
                }
                ScanStep::Fetch(fetches) => {
                    let calls = fetches
                        .iter()
                        .map(|fetch| self.caller.client.call(handle.command(fetch), self.timeout_ms, None));
                    for (fetch, completion) in fetches.iter().zip(join_all(calls).await) {
                        let Completion::Query(reply) = completion else {
                            unreachable!("a query must complete with its own result")
                        };
                        merge.on_reply(fetch, reply?.payload)?;
                    }
                }
            }
        }
    }

    fn report(&self, checked: Result<(), String>) {
        if let Err(problem) = checked {
            let message = format!("{VIOLATION} a snapshot of client {}: {problem}", self.caller.number);
            self.caller.history.checker().report_violation(message);
        }
    }
}
