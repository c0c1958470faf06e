//! Scans of random ranges in small pages, which drive the client's [`ScanMerge`].
//!
//! A scan goes on after errors, and often continues from a page's token in a new state machine. The checker compares
//! each shard's pages with the model, and a [`ScanLedger`] checks the merged rows.

use super::mix::Job;
use crate::checker::scans::ScanLedger;
use crate::world::cluster::KEYSPACE;
use crate::world::rng::SimRng;
use futures_util::future::join_all;
use ringkv_session::scan::{Fetch, Page, ScanMerge, ScanSpec, ScanStep};
use ringkv_session::{Call, Completion, Error, QueryReply, ReadLevel};
use ringkv_wire::range::KeyRange;
use std::time::Duration;

/// A scan is abandoned once it has sent this many queries, which bounds its cost.
const QUERIES_MAX: usize = 32;
/// A scan is abandoned after this many steps with a failed query.
const FAILURES_MAX: usize = 3;

/// One scan, across all its resumptions.
struct Scan<'t> {
    job: &'t Job,
    /// The arguments of the current state machine, with the rows that are left of the limit.
    spec: ScanSpec,
    level: ReadLevel,
    /// The most bytes to ask of a shard. Lowering the merge's share lets small values reach the paths for large ones.
    bytes_max: u32,
    ledger: ScanLedger,
}

/// Scans a random range.
pub(super) async fn scan(job: &Job) {
    let rng = &job.rng;
    let order = rng.below(6);
    let spec = ScanSpec {
        page_size: *rng.pick(&[1, 2, 3, 7, 20, 100, 1_000]),
        limit: if rng.ratio(1, 4) { rng.below(30) } else { u64::MAX },
        keys_only: rng.ratio(1, 4),
        unordered: order < 2,
        reverse: order % 2 == 1,
        ..ScanSpec::new(random_range(rng, job.workload.keys))
    };
    let level = match rng.below(8) {
        0 => ReadLevel::Any,
        // A proof of freshness needs the same clock rates as a lease.
        1 if !job.workload.no_lease => ReadLevel::Bounded(Duration::from_millis(*rng.pick(&[20, 300, 3_000]))),
        2..=5 if !job.workload.no_lease => ReadLevel::Linearizable,
        _ => ReadLevel::ReadIndex,
    };
    let bytes_max = *rng.pick(&[u32::MAX, u32::MAX, 4_000, 100]);
    let ledger = ScanLedger::new(job.checker(), &spec, level);
    let mut scan = Scan { job, spec, level, bytes_max, ledger };
    let result = scan.run().await.and_then(|is_complete| scan.ledger.finish(&job.checker().model(), is_complete));
    if let Err(problem) = result {
        job.report_violation(format!("Scan: client {} {problem}; {:?} at {level:?}", job.caller.number, scan.spec));
    }
}

pub(super) fn random_range(rng: &SimRng, registers: u64) -> KeyRange {
    let key = || match rng.below(4) {
        0 | 1 => format!("k{}", rng.below(registers)),
        2 => format!("{{cold{}}}{}", rng.below(80), rng.below(3)),
        _ => format!("{{hot{}}}{}", rng.below(3), rng.below(3)),
    };
    let first = key();
    let second = key();
    match rng.below(10) {
        0 => KeyRange::all(),
        1 => KeyRange::key(first),
        2 => KeyRange::starting_at(first),
        3 | 4 => KeyRange::new((&first).min(&second), (&first).max(&second)),
        5 | 6 => KeyRange::prefix(&first[..first.len() - 1]),
        _ => KeyRange::prefix(rng.pick(&["k", "k1", "ttl", "{hot", "{cold1", "{cold", "{bank}", "none"])),
    }
}

/// Reads and checks one page of one shard.
pub(super) async fn fetch_page(job: &Job, fetch: &Fetch, level: ReadLevel) -> Result<Box<QueryReply>, Error> {
    let oldest = job.checker().freshness(fetch.shard, level);
    let call = Call { level: Some(level), ..job.new_call(fetch.command()) };
    let Completion::Query(result) = job.submit(call).await else {
        unreachable!("a query must complete with its own result")
    };
    result.inspect(|reply| job.checker().check_page(fetch, oldest, reply))
}

impl Scan<'_> {
    /// Runs the scan. Returns whether it has reached the end of its range, or the problem that a check has found.
    async fn run(&mut self) -> Result<bool, String> {
        let rng = &self.job.rng;
        let checker = self.job.checker();
        let mut merge = self.new_merge()?;
        let mut queries = 0;
        let mut failures = 0;
        loop {
            match merge.step() {
                ScanStep::Done => return Ok(self.spec.limit > 0),
                ScanStep::Fetch(_) if queries >= QUERIES_MAX || failures >= FAILURES_MAX => return Ok(false),
                ScanStep::Fetch(fetches) => {
                    queries += fetches.len();
                    failures += usize::from(!self.fetch_all(&mut merge, fetches).await?);
                }
                ScanStep::Page(page) => {
                    self.check_rows(&page)?;
                    if failures > 0 {
                        checker.count("scan_pages_after_errors");
                    }
                    let Some(token) = page.resume_token() else { return Ok(true) };
                    if rng.ratio(1, 4) {
                        let parsed = token.to_string().parse().map_err(|error| format!("got a bad token: {error}"))?;
                        self.spec.resume = Some(parsed);
                        self.spec.page_size = *rng.pick(&[1, 4, 50]);
                        merge = self.new_merge()?;
                        checker.count("scans_resumed");
                    }
                    // Give writes, flushes and failovers time to happen between the pages.
                    self.job.sleep_ms(*rng.pick(&[0, 0, 10, 100, 500])).await;
                }
            }
        }
    }

    fn new_merge(&self) -> Result<ScanMerge, String> {
        let map = self.job.checker().newest_map();
        ScanMerge::new(&map, KEYSPACE, self.spec.clone()).map_err(|error| format!("cannot start: {error}"))
    }

    /// Runs the queries of one step at the same time. Returns whether all were answered.
    async fn fetch_all(&self, merge: &mut ScanMerge, mut fetches: Vec<Fetch>) -> Result<bool, String> {
        let job = self.job;
        let level = self.level;
        fetches.iter_mut().for_each(|fetch| fetch.request.bytes = fetch.request.bytes.min(self.bytes_max));
        let replies = join_all(fetches.iter().map(|fetch| fetch_page(job, fetch, level))).await;
        let is_answered = replies.iter().all(Result::is_ok);
        for (fetch, reply) in fetches.iter().zip(replies).filter_map(|(fetch, reply)| Some((fetch, reply.ok()?))) {
            merge.on_reply(fetch, reply.payload).map_err(|error| format!("refused a page: {error}"))?;
        }
        Ok(is_answered)
    }

    fn check_rows(&mut self, page: &Page) -> Result<(), String> {
        let rows = page.rows.len() as u64;
        let rows_max = self.spec.limit.min(self.spec.page_size as u64);
        // A page also ends at 4 MiB.
        let bytes: usize = page.rows.iter().map(|row| size_of_val(row) + row.key.len() + row.value.len()).sum();
        let may_be_short = page.resume_token().is_none() || bytes >= 4 << 20;
        if rows == 0 || rows > rows_max || (rows < rows_max && !may_be_short) {
            return Err(format!("got a page of {rows} rows instead of {rows_max}"));
        }
        self.spec.limit -= rows;
        let model = self.job.checker().model();
        page.rows.iter().try_for_each(|row| self.ledger.on_row(&model, row))
    }
}
