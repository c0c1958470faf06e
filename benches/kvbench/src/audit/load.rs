//! The calls of an audit.
//!
//! The callers share a window of keys that moves on. A key that has left it gets no further write and no read repair,
//! so only hints and anti-entropy can complete its replicas, and nothing hides a lost write or a returned element.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use bytes::Bytes;
use futures_util::future::try_join_all;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use ringkv::eventual::{Context, Counter, Resolve, Set, Stored, Versioned};
use ringkv::internal::{ClientExt, Detail, ErrorExt};
use ringkv::{Builder, Client, Error};
use ringkv_wire::eventual::object::Object;
use ringkv_wire::ids::NodeId;

use super::{Call, Op, Outcome, State, Write};

/// The number of callers. Each has its own client, whose count of retries then belongs to one call.
const CALLERS: u64 = 8;
/// The pause of a caller between two steps.
const THINK_TIME: Duration = Duration::from_millis(40);
/// The timeout of a call. It is short, so that the callers keep writing during a partition.
const CALL_TIMEOUT: Duration = Duration::from_millis(800);
/// The number of keys in use at a time, in each keyspace.
const WINDOW_KEYS: u64 = 12;
/// The time after which the window moves by one key.
const WINDOW_STEP_MS: u64 = 300;

/// The parameters of an audit's load.
#[derive(Clone, Debug)]
pub struct Load {
    /// The name of a set keyspace.
    pub sets: String,
    /// The name of a counter keyspace.
    pub counters: String,
    /// The start of all keys. No such key may exist yet.
    pub prefix: String,
    /// The seed of the callers' choices.
    pub seed: u64,
    /// The longest duration of the load.
    pub duration: Duration,
    /// Ends the load early once this file exists.
    pub stop_file: Option<PathBuf>,
}

/// Runs `load` on the cluster of `builder`, and returns its calls in the order of their starts.
///
/// # Errors
/// Fails if a client cannot connect, or a keyspace is missing or has another type.
pub async fn record(builder: &Builder, load: &Load) -> anyhow::Result<Vec<Call>> {
    let started = Instant::now();
    let run = async |number| {
        let client = builder.clone().connect().await?;
        let sets = client.set(&load.sets).await?;
        let counters = client.counter(&load.counters).await?;
        let mut rng = ChaCha8Rng::seed_from_u64(load.seed);
        rng.set_stream(number);
        let mut caller = Caller { load, number, client, sets, counters, rng, started, calls: Vec::new() };
        while started.elapsed() < load.duration && !load.stop_file.as_ref().is_some_and(|file| file.exists()) {
            caller.run_step().await?;
            tokio::time::sleep(THINK_TIME).await;
        }
        anyhow::Ok(caller.calls)
    };
    let mut calls = try_join_all((0..CALLERS).map(run)).await?.concat();
    calls.sort_by_key(|call| call.start_us);
    Ok(calls)
}

/// Returns the state of each key of `history` on each replica. It causes no read repair.
///
/// # Errors
/// Fails if a replica does not answer.
pub async fn inspect(client: &Client, history: &[Call]) -> anyhow::Result<Vec<Call>> {
    let keys: BTreeSet<_> = history.iter().map(|call| (&call.keyspace, &call.key)).collect();
    let map = client.refresh_map().await?;
    let mut finals = Vec::new();
    for (keyspace, key) in keys {
        let setting = map.keyspace(keyspace).and_then(|info| info.eventual);
        let resolve = setting.with_context(|| format!("the cluster has no eventual keyspace {keyspace}"))?.resolve;
        for replica in client.inspect(keyspace, key.clone()).await? {
            let object = replica.object.with_context(|| format!("cannot inspect {key} on {}", replica.store))?;
            let object = object.unwrap_or(Object::new(resolve));
            let state = match resolve {
                Resolve::Counter => State::Counter(object.sum().try_into()?),
                _ => set_state(&object.values(), &object.clock),
            };
            let op = Op::Final { store: replica.store.to_string(), state };
            finals.push(Call { keyspace: keyspace.clone(), key: key.clone(), start_us: 0, end_us: 0, op });
        }
    }
    Ok(finals)
}

fn text(element: &Bytes) -> String {
    String::from_utf8_lossy(element).into_owned()
}

fn set_state(elements: &[Bytes], clock: &ringkv_wire::eventual::clock::VersionVector) -> State {
    let clock = clock.dots().iter().map(|dot| (format!("{:x}", dot.actor.0), dot.counter)).collect();
    State::Set { elements: elements.iter().map(text).collect(), clock }
}

/// The key and the options of the calls of one step.
struct Step<'a> {
    keyspace: &'a str,
    key: String,
    read_quorum: u8,
    write_quorum: u8,
    is_strict: bool,
    via: Option<NodeId>,
}

/// Applies the options of a [`Step`] to a handle. The handle types share no trait.
macro_rules! configured {
    ($handle:expr, $step:expr) => {{
        let handle = $handle.r($step.read_quorum).w($step.write_quorum);
        let handle = if $step.is_strict { handle.strict() } else { handle };
        $step.via.iter().fold(handle, |handle, node| handle.via(node.0))
    }};
}

struct Caller<'a> {
    load: &'a Load,
    number: u64,
    client: Client,
    sets: Set,
    counters: Counter,
    rng: ChaCha8Rng,
    started: Instant,
    calls: Vec<Call>,
}

impl<'a> Caller<'a> {
    async fn run_step(&mut self) -> anyhow::Result<()> {
        let load = self.load;
        let age = self.rng.random_range(0..WINDOW_KEYS);
        let number = self.now_us() / 1000 / WINDOW_STEP_MS + WINDOW_KEYS - age;
        let key = format!("{}{number}", load.prefix);
        if self.rng.random_ratio(1, 4) {
            let step = self.plan(&load.counters, key).await?;
            return self.use_counter(&step).await;
        }
        // Every other set is emptied while it leaves the window, so that its tombstone can be purged.
        let step = self.plan(&load.sets, key).await?;
        self.use_set(&step, number.is_multiple_of(2) && age >= WINDOW_KEYS * 2 / 3).await
    }

    /// Draws the options. A fixed coordinator lets a write reach the minority side of a partition.
    async fn plan(&mut self, keyspace: &'a str, key: String) -> anyhow::Result<Step<'a>> {
        let map = self.client.map().await?;
        let shard = map.keyspace(keyspace).and_then(|info| map.shard_of(info.id, key.as_bytes()));
        let Some((shard, pool)) = shard.and_then(|shard| Some((shard, map.pool(shard.id.pool())?))) else {
            bail!("the keyspace {keyspace} was dropped");
        };
        let majority = pool.replicas / 2 + 1;
        let mut quorum = || [1, 1, majority, majority, majority, pool.replicas][self.rng.random_range(0..6)];
        let read_quorum = quorum();
        let write_quorum = quorum();
        let is_strict = self.rng.random();
        let via = shard.replicas.choose(&mut self.rng).map(|replica| replica.store.node);
        Ok(Step { keyspace, key, read_quorum, write_quorum, is_strict, via: via.filter(|_| self.rng.random()) })
    }

    async fn use_counter(&mut self, step: &Step<'_>) -> anyhow::Result<()> {
        let counter = configured!(self.counters, step);
        let start_us = self.now_us();
        if self.rng.random_ratio(2, 3) {
            let amount = self.rng.random_range(1..=9);
            let add = async || counter.add(step.key.clone(), i64::from(amount)).timeout(CALL_TIMEOUT).await;
            return self.write(step, add, |write| Op::Increment { amount, write }).await;
        }
        if let Ok(value) = counter.get(step.key.clone()).timeout(CALL_TIMEOUT).await {
            self.push(step, start_us, Op::Read { quorum: step.read_quorum, state: State::Counter(value) });
        }
        Ok(())
    }

    async fn use_set(&mut self, step: &Step<'_>, empties_set: bool) -> anyhow::Result<()> {
        let set = configured!(self.sets, step);
        if !empties_set && self.rng.random() {
            return self.add(step, &set).await.map(drop);
        }
        let start_us = self.now_us();
        let Ok(Versioned { values, context, .. }) = set.members(step.key.clone()).timeout(CALL_TIMEOUT).await else {
            return Ok(());
        };
        self.push(step, start_us, Op::Read { quorum: step.read_quorum, state: set_state(&values, context.clock()) });
        if !empties_set && self.rng.random_ratio(1, 4) {
            let element = self.add(step, &set).await?;
            let remove = async || set.remove(step.key.clone(), element.clone(), &context).timeout(CALL_TIMEOUT).await;
            return self.write(step, remove, |_| Op::StaleRemove { element: element.clone() }).await;
        }
        let count = if empties_set { values.len() } else { self.rng.random_range(0..=1) };
        // A series of timeouts must not keep the caller on a key that has left the window.
        for element in values.sample(&mut self.rng, count) {
            if u128::from(self.now_us() - start_us) < CALL_TIMEOUT.as_micros() {
                self.remove(step, &set, element, &context).await?;
            }
        }
        Ok(())
    }

    /// Adds a new element, and returns it.
    async fn add(&mut self, step: &Step<'_>, set: &Set) -> anyhow::Result<String> {
        let element = format!("{}.{}", self.number, self.calls.len());
        let add = async || set.add(step.key.clone(), element.clone()).timeout(CALL_TIMEOUT).await;
        self.write(step, add, |write| Op::Add { element: element.clone(), write }).await?;
        Ok(element)
    }

    async fn remove(&mut self, step: &Step<'_>, set: &Set, element: &Bytes, context: &Context) -> anyhow::Result<()> {
        let remove = async || set.remove(step.key.clone(), element.clone(), context).timeout(CALL_TIMEOUT).await;
        self.write(step, remove, |write| Op::Remove { element: text(element), write }).await
    }

    /// Makes the write `call`, and records it as `op`.
    async fn write(
        &mut self,
        step: &Step<'_>,
        call: impl AsyncFnOnce() -> Result<Stored, Error>,
        op: impl FnOnce(Write) -> Op,
    ) -> anyhow::Result<()> {
        let retries = self.client.stats().await?.retries;
        let start_us = self.now_us();
        let (outcome, copies) = match call().await {
            Ok(stored) => (Outcome::Acknowledged, stored.copies),
            Err(error) if let Some(&Detail::Underreplicated { copies, .. }) = error.detail() => {
                (Outcome::Underreplicated, copies)
            }
            Err(error) if error.outcome() == ringkv::Outcome::NotApplied => (Outcome::Failed, 0),
            Err(_) => (Outcome::Unknown, 0),
        };
        let was_resent = self.client.stats().await?.retries != retries;
        let write = Write { quorum: step.write_quorum, is_strict: step.is_strict, outcome, copies, was_resent };
        self.push(step, start_us, op(write));
        Ok(())
    }

    fn push(&mut self, step: &Step<'_>, start_us: u64, op: Op) {
        let keyspace = step.keyspace.to_owned();
        let key = step.key.clone();
        self.calls.push(Call { keyspace, key, start_us, end_us: self.now_us(), op });
    }

    fn now_us(&self) -> u64 {
        self.started.elapsed().as_micros() as u64
    }
}
