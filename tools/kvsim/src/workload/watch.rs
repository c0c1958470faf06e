//! Applications that follow a range through the client's [`Watcher`], and the admin commands for the retention.
//!
//! A `Subscriber` runs in a workload client's process, and shares its session. Its saved cursor survives a kill of
//! the process. A [`WatchLedger`] checks every event, and the reason for which a watch has ended.

use super::Caller;
use super::mix::{Job, step};
use crate::checker::Checker;
use crate::checker::watches::{WatchLedger, is_watched};
use crate::world::admin::AdminClient;
use crate::world::cluster::{Cluster, KEYSPACE};
use crate::world::rng::SimRng;
use futures_util::future::LocalBoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use ringkv_session::watch::{Cursor, RETRY_DELAY, Watcher};
use ringkv_session::{Advice, Call, Command, Completion, Error, QueryReply, ReadLevel};
use ringkv_shard::host::{Host, HostExt};
use ringkv_wire::command::{self, Action, Step, TtlChange};
use ringkv_wire::ids::ShardId;
use ringkv_wire::msg::admin;
use ringkv_wire::range::KeyRange;
use ringkv_wire::ring::topology::DEFAULT_KEYSPACE;
use std::cell::RefCell;
use std::rc::Rc;

const MS: u64 = 1_000_000;
/// The time after which a subscriber tries again, if the keyspace is not watched or a call has failed.
const RETRY_MS: u64 = 100;

/// The watches of a run.
#[derive(Clone, Debug, Default)]
pub struct WatchPlan {
    /// The retentions that the operator sets, in ms, each with its time in percent of the workload's duration. The list
    /// is empty if the run has no watches. Otherwise the last one turns the recording on.
    pub retentions_ms: Vec<(u64, Option<u64>)>,
    /// The subscribers. Number `n` runs in the process of client `n % clients`.
    pub subscribers: Vec<SubscriberPlan>,
}

/// The behavior of one subscriber.
#[derive(Clone, Debug)]
pub struct SubscriberPlan {
    /// The keys to watch.
    pub range: KeyRange,
    /// A key in the range that the final check may put.
    pub key: &'static str,
    /// The longest pause after a batch, in ms.
    pub pause_ms: u64,
}

impl WatchPlan {
    /// Draws a plan. Three of four have watches, and a third of those have a retention that subscribers exceed.
    pub fn new(rng: &SimRng) -> WatchPlan {
        if rng.ratio(1, 4) {
            return WatchPlan::default();
        }
        let retention = || Some(*rng.pick(&[1_000, 2_500, 10_000, 10_000, 20_000, 3_600_000]));
        let mut retentions_ms = vec![(0, retention())];
        let at = rng.between(20, 80);
        match rng.below(6) {
            0 => retentions_ms.extend([(at, None), (at + *rng.pick(&[0, 1, 10]), retention())]),
            1 => retentions_ms.push((at, retention())),
            _ => {}
        }
        let subscriber = |n: u64| {
            let (range, key) = match if n == 0 { rng.below(3) } else { rng.between(2, 5) } {
                0 | 1 => (KeyRange::all(), "k0"),
                2 => (KeyRange::prefix("{"), "{hot0}0"),
                3 => (KeyRange::prefix("k1"), "k1"),
                4 => (KeyRange::prefix("{hot0}"), "{hot0}0"),
                _ => (KeyRange::key("k1"), "k1"),
            };
            // An eager subscriber of a wide range costs one poll per write.
            let pause_ms = *rng.pick(if n == 0 { &[300, 1_000, 4_000] } else { &[0, 100, 4_000] });
            SubscriberPlan { range, key, pause_ms }
        };
        WatchPlan { retentions_ms, subscribers: (0..rng.between(1, 3)).map(subscriber).collect() }
    }
}

/// Sets the planned retentions with admin commands.
pub(crate) async fn set_retentions(cluster: Rc<Cluster>, admin: AdminClient) {
    for &(percent, retention_ms) in &cluster.plan.workload.watch.retentions_ms {
        cluster.exec.sleep_until(cluster.plan.load_ns / 100 * percent).await;
        let command = admin::Command::WatchKeyspace { name: DEFAULT_KEYSPACE.to_owned(), retention_ms };
        while admin.call(command.clone()).await.is_err() {
            cluster.exec.sleep(RETRY_MS * MS).await;
        }
    }
}

/// Rarely runs a command that writes more than one reply to a poll can hold.
pub(super) async fn write_large_command(job: &Job) {
    if job.rng.ratio(1, 20) && is_watched(&job.checker().newest_map()) {
        let put = |n| step(&format!("{{hot0}}part{n}").into(), Action::Put(job.unique_value(140 << 10)));
        let steps = (0..3).map(|n| Step { ttl: TtlChange::Set(500), ..put(n) }).collect();
        drop(job.atomic(command::Command { conditions: Vec::new(), steps }).await);
    }
}

/// An application that follows one range.
pub(crate) struct Subscriber {
    pub plan: SubscriberPlan,
    /// The cursor that the application has saved last, and the progress that it stands for.
    saved: RefCell<Option<(Cursor, WatchLedger)>>,
}

impl Subscriber {
    pub fn new(plan: SubscriberPlan) -> Subscriber {
        Subscriber { plan, saved: RefCell::default() }
    }

    /// Describes a write that the subscriber lacks, or its failure to start.
    pub fn find_lag(&self, checker: &Checker) -> Option<String> {
        let lag = match &*self.saved.borrow() {
            Some((_, ledger)) => format!("lacks {}", ledger.find_unreported(checker)?),
            None => "is not established".to_owned(),
        };
        Some(format!("Watch: the watch of {:?} {lag} after all faults ended", self.plan.range))
    }

    /// Follows the range until the caller's process is killed. The subscriber is prompt from `calm_ns` on.
    pub async fn run(self: Rc<Subscriber>, caller: Caller, rng: SimRng, level: ReadLevel, calm_ns: u64) {
        let subscription = Subscription { subscriber: &self, caller: &caller, rng, level, calm_ns };
        loop {
            if let Err(problem) = subscription.follow().await {
                let message = format!("Watch: client {} {problem}; {:?}", caller.number, self.plan.range);
                return caller.history.checker().report_violation(message);
            }
        }
    }
}

/// A subscriber within one process.
struct Subscription<'s> {
    subscriber: &'s Subscriber,
    caller: &'s Caller,
    rng: SimRng,
    level: ReadLevel,
    calm_ns: u64,
}

type Polls = FuturesUnordered<LocalBoxFuture<'static, (ShardId, Result<QueryReply, Error>)>>;

impl Subscription<'_> {
    fn checker(&self) -> &Checker {
        self.caller.history.checker()
    }

    /// Returns true with a probability of 1 in `n`, until the faults end.
    fn misbehaves(&self, n: u64) -> bool {
        self.rng.ratio(1, n) && self.caller.client.host().exec().now_ns() < self.calm_ns
    }

    async fn sleep_ms(&self, ms: u64) {
        self.caller.client.host().exec().sleep(ms * MS).await;
    }

    /// Runs one state machine, until its watch ends or the application drops it. Fails with the problem that a check
    /// has found.
    async fn follow(&self) -> Result<(), String> {
        let (watcher, ledger) = self.open().await?;
        let mut polls = Polls::new();
        let result = self.read(watcher, ledger, &mut polls).await;
        // The simulated client cannot cancel a call.
        self.caller.client.host().spawn(polls.for_each(async |_| ()));
        result
    }

    /// Resumes from the saved cursor, or starts a new watch as soon as the keyspace is watched.
    async fn open(&self) -> Result<(Watcher, WatchLedger), String> {
        let checker = self.checker();
        let range = self.subscriber.plan.range.clone();
        let failed = |error: Error| format!("cannot open its watch: {error}");
        if let Some((cursor, mut ledger)) = self.subscriber.saved.borrow().clone() {
            checker.count("watches_resumed");
            ledger.polls = Default::default();
            let cursor = cursor.to_string().parse().map_err(failed)?;
            return Ok((
                Watcher::new(&checker.newest_map(), KEYSPACE, range)
                    .and_then(|it| it.after(&cursor))
                    .map_err(failed)?,
                ledger,
            ));
        }
        loop {
            let newest = checker.newest_map();
            if is_watched(&newest)
                && let Completion::Map(Ok(map)) =
                    self.caller.client.call(Command::RefreshMap { min_epoch: newest.epoch }, 2_000, None).await
                && is_watched(&map)
            {
                let watcher = Watcher::new(&map, KEYSPACE, range.clone()).map_err(failed)?;
                return Ok((watcher, WatchLedger::new(checker, &map, range)));
            }
            self.sleep_ms(RETRY_MS).await;
        }
    }

    async fn read(&self, mut watcher: Watcher, mut ledger: WatchLedger, polls: &mut Polls) -> Result<(), String> {
        let checker = self.checker();
        let host = self.caller.client.host();
        let saved = &self.subscriber.saved;
        let mut has_failed = false;
        loop {
            self.submit_polls(&mut watcher, &ledger, polls);
            while let Some(Some((shard, result))) = polls.next().now_or_never() {
                watcher.on_reply(shard, result);
                self.submit_polls(&mut watcher, &ledger, polls);
            }
            if watcher.is_started() && saved.borrow().is_none() {
                ledger.on_established(&checker.model());
                saved.replace(Some((watcher.cursor().clone(), ledger.clone())));
            }
            has_failed |= watcher.outage().is_some();
            // A single event can leave the cursor inside a reply or a command.
            let takes_one = self.misbehaves(8);
            let output = match takes_one {
                true => watcher
                    .next_event(host.now())
                    .map(|event| event.map(|event| (vec![event], watcher.cursor().clone()))),
                false => watcher.next_batch(host.now()).map(|batch| batch.map(|batch| (batch.events, batch.cursor))),
            };
            match output {
                None => {
                    let (shard, result) = polls.next().await.ok_or("has a watch without polls or output")?;
                    watcher.on_reply(shard, result);
                }
                // The application starts another watch.
                Some(Err(error)) if !watcher.is_started() && error.advice() == Advice::Retry => return Ok(()),
                Some(Err(error)) => return self.on_end(&ledger, &error),
                Some(Ok((events, cursor))) => {
                    let number = self.caller.number;
                    let count = events.len();
                    tracing::info!(target: "kvsim", "client {number} has {count} events up to {cursor}");
                    match takes_one {
                        true => ledger.on_event(checker, &events[0])?,
                        false => ledger.on_batch(checker, &events)?,
                    }
                    if !events.is_empty() && std::mem::take(&mut has_failed) {
                        checker.count("watches_continued_after_errors");
                    }
                    // An application that stops before it has saved the cursor gets the same events again.
                    if self.misbehaves(64) {
                        return Ok(());
                    }
                    saved.replace(Some((cursor, ledger.clone())));
                    if self.misbehaves(if takes_one { 4 } else { 32 }) {
                        return Ok(());
                    }
                    self.pause().await;
                }
            }
        }
    }

    fn submit_polls(&self, watcher: &mut Watcher, ledger: &WatchLedger, polls: &Polls) {
        while let Some((shard, call)) = watcher.next_poll() {
            let client = self.caller.client.clone();
            let timeout_ms = *self.rng.pick(&[2_500, 10_000]);
            let call = Call { timeout_ms: Some(timeout_ms), level: Some(self.level), ..call };
            let times = ledger.polls.clone();
            let sent_ns = client.host().exec().now_ns();
            polls.push(Box::pin(async move {
                let Completion::Query(result) = client.submit(call).await else {
                    unreachable!("a query must complete with its own result")
                };
                if result.is_err() {
                    client.host().exec().sleep(RETRY_DELAY.as_nanos() as u64).await;
                }
                result.iter().for_each(|reply| times.on_reply(shard, sent_ns, reply.payload.clone()));
                (shard, result.map(|reply| *reply))
            }));
        }
    }

    /// Sleeps after a batch. Half of the pauses are skipped, so that polls also wait at the end of a log.
    async fn pause(&self) {
        if self.misbehaves(2) {
            self.sleep_ms(self.rng.between(0, self.subscriber.plan.pause_ms)).await;
        }
    }

    /// Checks the error that has ended a watch, and discards the cursor.
    fn on_end(&self, ledger: &WatchLedger, error: &Error) -> Result<(), String> {
        let checker = self.checker();
        tracing::info!(target: "kvsim", "the watch of client {} ends: {error}", self.caller.number);
        checker.count(match error {
            Error::Compacted { .. } | Error::WatchDisabled(_) if ledger.was_turned_off(&checker.maps()) => {
                "watches_turned_off"
            }
            Error::Compacted { shard } if ledger.has_expired(&checker.model(), *shard) => "watches_compacted",
            _ => return Err(format!("lost its watch without a cause: {error}")),
        });
        self.subscriber.saved.take();
        Ok(())
    }
}
