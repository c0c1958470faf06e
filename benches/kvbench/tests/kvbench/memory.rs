//! Tests the library's counters, reports and histories against an in-memory map.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use bytes::Bytes;
use kvbench::{
    Bench, CasResult, Connector, Distribution, Expected, Failure, Key, ListStep, Phase, PhaseKind, ReadResult,
    Recorder, Report, Rows, RunOptions, Target, ThreadConfig, TransactionResult, VersionedValue, Workload, Ycsb,
};

/// An in-memory target. Every `fail_every`th write is applied but reports an unknown outcome.
#[derive(Clone, Default)]
struct MemoryTarget {
    map: Arc<Mutex<BTreeMap<Key, VersionedValue<Bytes>>>>,
    writes: Arc<Mutex<u64>>,
    fail_every: Option<u64>,
    wrong_values: bool,
    skips_rows: bool,
    /// Whether a transaction leaves out its last write.
    tears_transactions: bool,
}

impl MemoryTarget {
    /// Replaces the value of `key` by the result of `change`, if there is one, in one atomic step.
    fn update(&self, key: Key, change: impl FnOnce(Option<&VersionedValue<Bytes>>) -> Option<Bytes>) -> CasResult {
        let mut map = self.map.lock().unwrap();
        let Some(bytes) = change(map.get(&key)) else { return Ok(Err(map.get(&key).map(|found| found.version))) };
        let mut version = self.writes.lock().unwrap();
        *version += 1;
        map.insert(key, VersionedValue { bytes, version: *version });
        match self.fail_every {
            Some(every) if version.is_multiple_of(every) => Err(Failure::Unknown),
            _ => Ok(Ok(*version)),
        }
    }
}

impl Target for MemoryTarget {
    async fn get(&self, key: Key) -> Result<Option<VersionedValue<Bytes>>, Failure> {
        let map = self.map.lock().unwrap();
        let found = if self.wrong_values { map.values().next() } else { map.get(&key) };
        Ok(found.cloned())
    }

    async fn put(&self, key: Key, value: Bytes) -> Result<u64, Failure> {
        self.update(key, |_| Some(value)).map(Result::unwrap)
    }

    async fn delete(&self, key: Key) -> Result<u64, Failure> {
        let mut map = self.map.lock().unwrap();
        let mut writes = self.writes.lock().unwrap();
        *writes += 1;
        map.remove(&key);
        Ok(*writes)
    }

    async fn get_many(
        &self,
        keys: impl ExactSizeIterator<Item = Key>,
        mut on_result: impl FnMut(Instant, ReadResult<'_>),
    ) -> Instant {
        let mut replies = Vec::new();
        for key in keys {
            replies.push(self.get(key).await);
        }
        let completed = Instant::now();
        for reply in &replies {
            on_result(
                completed,
                reply.as_ref().map(|found| found.as_ref().map(VersionedValue::borrowed)).map_err(|failure| *failure),
            );
        }
        completed
    }

    async fn put_many(&self, pairs: Vec<(Key, Bytes)>) -> impl Iterator<Item = Result<u64, Failure>> {
        let mut replies = Vec::new();
        for (key, value) in pairs {
            replies.push(self.put(key, value).await);
        }
        replies.into_iter()
    }

    async fn compare_and_set(&self, key: Key, expected: &Expected, value: Bytes) -> CasResult {
        // Other callers can write between a caller's get and its compare-and-set.
        tokio::task::yield_now().await;
        self.update(key, |found| {
            let holds = match expected {
                Expected::Absent => found.is_none(),
                Expected::Version(version) => found.is_some_and(|found| found.version == *version),
                Expected::Value(old) => found.is_some_and(|found| found.bytes == *old),
            };
            holds.then_some(value)
        })
    }

    async fn increment(&self, key: Key) -> Result<(i64, u64), Failure> {
        let mut sum = 1;
        let reply = self.update(key, |found| {
            sum += found.map_or(0, |found| str::from_utf8(&found.bytes).unwrap().parse::<i64>().unwrap());
            Some(sum.to_string().into())
        });
        Ok((sum, reply?.unwrap()))
    }

    async fn transfer(&self, from: Key, to: Key, amount: i64) -> Result<u64, Failure> {
        for (key, change) in [(from, -amount), (to, amount)].into_iter().take(2 - usize::from(self.tears_transactions))
        {
            self.update(key, |found| {
                let balance = found.map_or(0, |found| str::from_utf8(&found.bytes).unwrap().parse::<i64>().unwrap());
                Some((balance + change).to_string().into())
            })?
            .unwrap();
        }
        Ok(0)
    }

    async fn use_lists(&self, steps: &[ListStep]) -> TransactionResult {
        let run = |(at, step): (usize, &ListStep)| {
            let list = self.map.lock().unwrap().get(&step.key).map(|found| found.bytes.clone());
            let Some(element) = step.element else { return list };
            let longer = [&list.unwrap_or_default()[..], format!("{element} ").as_bytes()].concat();
            let is_torn = self.tears_transactions && at > 0 && at + 1 == steps.len();
            self.update(step.key, |_| (!is_torn).then(|| longer.into())).ok();
            None
        };
        Ok(steps.iter().enumerate().map(run).collect())
    }

    async fn scan(&self, start: Key, end: Key, limit: u64) -> Result<Rows, Failure> {
        let map = self.map.lock().unwrap();
        let rows = map.range(start..end).skip(usize::from(self.skips_rows)).take(limit as usize);
        Ok(rows.map(|(key, value)| (Bytes::copy_from_slice(key), value.clone())).collect())
    }
}

impl Connector for MemoryTarget {
    type Target = MemoryTarget;

    async fn connect(&self) -> anyhow::Result<MemoryTarget> {
        Ok(self.clone())
    }
}

/// Runs `workload` on one thread with two clients.
async fn run(target: &MemoryTarget, workload: &Workload, options: &RunOptions) -> Report {
    let bench = Bench::start(target, &ThreadConfig { threads: 1, clients: 2, pin: Vec::new() }).await.unwrap();
    bench.run(workload, options).await.unwrap()
}

fn recording(recorder: &Arc<Recorder>) -> RunOptions {
    RunOptions { history: Some(recorder.clone()), ..RunOptions::default() }
}

fn workload(batch: usize) -> Workload {
    let phase = |kind, keys| Phase { kind, keys, seconds: None };
    Workload {
        keys: 500,
        value_bytes: 40,
        batch,
        tasks: 5,
        distribution: Some(Distribution::Zipfian { theta: 0.99 }),
        phases: vec![
            phase(PhaseKind::Load, 500),
            phase(PhaseKind::Get, 2_000),
            phase(PhaseKind::Put, 700),
            phase(PhaseKind::Mixed { reads_percent: 50 }, 1_000),
            phase(PhaseKind::Verify, 500),
        ],
        ..Workload::default()
    }
}

#[tokio::test]
async fn phases_request_the_configured_key_counts() {
    let memory = MemoryTarget::default();
    let report = run(&memory, &workload(1), &RunOptions::default()).await;
    let keys: Vec<u64> = report.phases.iter().map(|phase| phase.keys).collect();
    assert_eq!(keys, [500, 2_000, 700, 1_000, 500]);
    assert_eq!(report.errors(), 0);
    let map = memory.map.lock().unwrap();
    assert_eq!(map.len(), 500);
    assert!(map.values().all(|found| found.bytes.len() == 40));
}

#[tokio::test]
async fn batches_cover_every_key() {
    let memory = MemoryTarget::default();
    let report = run(&memory, &workload(64), &RunOptions::default()).await;
    assert_eq!(memory.map.lock().unwrap().len(), 500);
    assert_eq!(report.phases[0].keys, 500);
    assert_eq!(report.phases[0].calls, 8);
    assert_eq!(report.errors(), 0);
}

#[tokio::test]
async fn json_report_has_the_documented_fields() {
    let dir = tempfile::tempdir().unwrap();
    let options = RunOptions { probe_dir: Some(dir.path().to_owned()), ..RunOptions::default() };
    let report = run(&MemoryTarget::default(), &workload(4), &options).await;
    let json = serde_json::to_value(&report).unwrap();
    for phase in json["phases"].as_array().unwrap() {
        for field in ["ops_per_s", "keys_per_s", "seconds"] {
            assert!(phase[field].as_f64().is_some_and(|number| number > 0.0), "{field} in {phase}");
        }
        for field in ["p50", "p99", "p999", "max"] {
            assert!(phase["latency_us"][field].is_f64(), "{field} in {phase}");
        }
        assert!(phase["errors"]["unknown"].is_u64(), "{phase}");
        assert!(phase["hiccup_us"]["p99"].is_f64(), "{phase}");
    }
    assert_eq!(json["conditions"]["keys_in_flight"], 20);
    assert!(json["conditions"]["file_system"].is_string());
    assert!(format!("{report:#}").contains("hiccups"));
}

#[tokio::test]
async fn failures_and_wrong_values_are_counted() {
    let memory = MemoryTarget { fail_every: Some(10), ..MemoryTarget::default() };
    let report = run(&memory, &workload(1), &RunOptions::default()).await;
    assert_eq!(report.phases[0].errors.unknown, 50);
    let faulty = MemoryTarget { wrong_values: true, map: memory.map.clone(), ..MemoryTarget::default() };
    let only_reads = Workload { phases: workload(1).phases[1..2].to_vec(), ..workload(1) };
    let report = run(&faulty, &only_reads, &RunOptions::default()).await;
    assert!(report.phases[0].errors.wrong > 1_000, "{:?}", report.phases[0].errors);
}

#[tokio::test]
async fn history_of_an_in_memory_map_is_linearizable() {
    let memory = MemoryTarget { fail_every: Some(7), ..MemoryTarget::default() };
    let recorder = Arc::<Recorder>::default();
    let with_deletes = Workload { deletes_percent: 20, ..workload(3) };
    let report = run(&memory, &with_deletes, &recording(&recorder)).await;
    let ops = recorder.take_ops();
    let deleted = ops.iter().filter(|op| op.kind == lincheck::Kind::Delete).count();
    assert!((20..=70).contains(&deleted), "expected 20% of about 167 write calls: {deleted}");
    assert!(report.phases.iter().all(|phase| phase.errors.absent == 0), "reading a deleted key is not an error");
    assert_eq!(ops.len() as u64, report.phases.iter().map(|phase| phase.keys).sum::<u64>());
    let verdict = lincheck::check(&ops);
    assert!(verdict.is_ok(), "{:?}", verdict.findings.first());
}

#[tokio::test]
async fn threads_insert_distinct_keys_and_share_one_history() {
    let phase = |kind, keys| Phase { kind, keys, seconds: None };
    let [d, f] = [Ycsb::D, Ycsb::F].map(|ycsb| phase(PhaseKind::Ycsb(ycsb), 3_000));
    let phases = vec![phase(PhaseKind::Load, 500), d, f, phase(PhaseKind::Verify, 500)];
    let workload = Workload { phases, distribution: None, ..workload(2) };
    let memory = MemoryTarget::default();
    let thread_config = ThreadConfig { threads: 2, clients: 3, pin: Vec::new() };
    let bench = Bench::start(&memory, &thread_config).await.unwrap();
    let recorder = Arc::<Recorder>::default();
    let report = bench.run(&workload, &recording(&recorder)).await.unwrap();
    bench.shutdown();
    assert_eq!(report.errors(), 0, "no key is read before it was inserted");
    assert_eq!(report.conditions.client_threads, 2);
    let inserted = memory.map.lock().unwrap().len() - 500;
    assert!((100..=220).contains(&inserted), "expected 5% of 3,000 keys: {inserted}");
    let ops = recorder.take_ops();
    let clients: std::collections::BTreeSet<u64> = ops.iter().map(|op| op.client).collect();
    assert!(clients.len() >= 2);
    assert!(lincheck::check(&ops).is_ok());
}

/// Returns a workload of 1,000 keys in each of these phases, after a load phase if `is_loaded`.
fn workload_of(keys: u64, is_loaded: bool, kinds: &[PhaseKind]) -> Workload {
    let load = is_loaded.then_some(Phase { kind: PhaseKind::Load, keys, seconds: None });
    let phases = load.into_iter().chain(kinds.iter().map(|&kind| Phase { kind, keys: 1_000, seconds: None }));
    Workload { keys, phases: phases.collect(), ..workload(10) }
}

#[tokio::test]
async fn conflicts_are_retried_and_counted() {
    let memory = MemoryTarget::default();
    let recorder = Arc::<Recorder>::default();
    let workload = workload_of(3, true, &[PhaseKind::Cas, PhaseKind::Ycsb(Ycsb::F)]);
    let report = run(&memory, &workload, &recording(&recorder)).await;
    let ops = recorder.take_ops();
    let count = |kind, outcome| ops.iter().filter(|op| (op.kind, op.outcome) == (kind, outcome)).count() as u64;
    let cas = &report.phases[1];
    let f = &report.phases[2];
    assert!(cas.conflicts > 0 && f.conflicts > 0 && report.errors() == 0, "{report}");
    assert_eq!(count(lincheck::Kind::Cas, lincheck::Outcome::Mismatch), cas.conflicts + f.conflicts);
    assert_eq!(count(lincheck::Kind::Get, lincheck::Outcome::Ok), 1_000 + f.conflicts, "a retry reads again");
    assert!((1_400..1_600).contains(&count(lincheck::Kind::Cas, lincheck::Outcome::Ok)));
    assert!(report.to_string().contains("conflicts in 1,000 calls"), "{report}");
    assert!(lincheck::check(&ops).is_ok());
}

#[tokio::test]
async fn history_of_counters_is_linearizable() {
    let memory = MemoryTarget { fail_every: Some(7), ..MemoryTarget::default() };
    let recorder = Arc::<Recorder>::default();
    let workload = workload_of(1, false, &[PhaseKind::Increment, PhaseKind::Get]);
    let report = run(&memory, &workload, &recording(&recorder)).await;
    assert_eq!((report.phases[0].errors.unknown, report.errors()), (142, 142));
    let ops = recorder.take_ops();
    assert_eq!(ops.last().unwrap().value.as_deref(), Some("1000"));
    assert!(lincheck::check(&ops).is_ok());
}

#[tokio::test]
async fn scans_count_their_rows_and_notice_a_gap() {
    let memory = MemoryTarget::default();
    let options = RunOptions::default();
    let workload = workload_of(500, true, &[PhaseKind::Ycsb(Ycsb::E), PhaseKind::Scan]);
    let report = run(&memory, &workload, &options).await;
    let e = &report.phases[1];
    let scan = &report.phases[2];
    assert_eq!((report.errors(), e.calls, scan.calls, scan.scanned_rows), (0, 1_000, 100, 1_000));
    assert!((40_000..55_000).contains(&e.scanned_rows), "expected 950 scans of about 50 rows: {report}");
    assert!((525..580).contains(&memory.map.lock().unwrap().len()), "expected about 50 inserts");
    let faulty = MemoryTarget { skips_rows: true, ..memory };
    let report = run(&faulty, &workload_of(500, false, &[PhaseKind::Scan]), &options).await;
    assert_eq!(report.phases[0].errors.absent, 100);
}

#[tokio::test]
async fn total_of_the_accounts_reveals_torn_transfers() {
    for (keys, totals_percent, tears_transactions) in [(300, 0, false), (16, 20, false), (300, 0, true)] {
        let memory = MemoryTarget { tears_transactions, ..MemoryTarget::default() };
        let mut workload = workload_of(keys, true, &[PhaseKind::Transfer { totals_percent }]);
        workload.phases.push(Phase { kind: PhaseKind::Total, keys: 1, seconds: None });
        let bar = indicatif::ProgressBar::hidden();
        let report = run(&memory, &workload, &RunOptions { progress: Some(bar.clone()), ..Default::default() }).await;
        assert_eq!(bar.length(), Some(keys), "the progress of the total must count accounts");
        let wrong = u64::from(tears_transactions);
        assert_eq!((report.phases[1].calls, report.phases[2].errors.wrong, report.errors()), (1_000, wrong, wrong));
        assert!(memory.map.lock().unwrap().values().any(|found| found.bytes != "0"));
    }
}

#[tokio::test]
async fn history_of_lists_reveals_torn_transactions() {
    for tears_transactions in [false, true] {
        let memory = MemoryTarget { tears_transactions, ..MemoryTarget::default() };
        let recorder = Arc::<Recorder>::default();
        let mut lines = Vec::new();
        let workload = workload_of(100, false, &[PhaseKind::ListAppend, PhaseKind::Verify]);
        assert_eq!(run(&memory, &workload, &recording(&recorder)).await.errors(), 0);
        recorder.write(&mut lines).unwrap();
        let transactions = lincheck::read_all(lines.as_slice()).unwrap().transactions;
        assert_eq!((transactions.len(), lincheck::check_lists(&transactions).is_ok()), (2_000, !tears_transactions));
        assert!(memory.map.lock().unwrap().len() > 60, "the window must move on");
    }
}

#[tokio::test]
async fn phase_ends_at_its_deadline() {
    let endless = Phase { kind: PhaseKind::Get, keys: u64::MAX, seconds: Some(1.0) };
    let workload = Workload { phases: vec![endless], ..workload(1) };
    let report = run(&MemoryTarget::default(), &workload, &RunOptions::default()).await;
    assert!(report.phases[0].calls > 0);
    assert_eq!(report.phases[0].errors.absent, report.phases[0].keys);
}
