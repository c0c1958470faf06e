//! The checker: it writes, records each acknowledgment in a `ledger`, and reads the writes back.
//!
//! Nothing ever replaces a recorded write: it is a key of its own in a strong keyspace, or an element of an eventual
//! set. A write with an unknown outcome therefore cannot hide another one. A read that fails proves nothing, and leaves
//! the write unverified. Only the `probes` overwrite their keys, to find stale reads and to time a failover.

mod ledger;
mod probes;

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use ringkv::internal::{Detail, ErrorExt, per_key};
use ringkv::{Client, Error, Outcome};
use tokio::time::sleep;

use super::cluster::Demo;
use super::lock;
use crate::monitor::dashboard::{EventKind, Severity};
use crate::output::escaped;
use ledger::{Ledger, Verdict};
pub use probes::Probes;

/// The page's keyspace of the keys `write/1`, `write/2` and so on.
pub const STRONG_KEYSPACE: &str = "checker";
/// The page's keyspace of the sets `set/0`, `set/1` and so on.
pub const SET_KEYSPACE: &str = "checker-sets";
/// The number of consecutive writes that go to one set.
const SET_ELEMENTS: u64 = 4;
/// The pause between two rounds of [`Checker::run`].
const INTERVAL: Duration = Duration::from_millis(250);
/// The most writes of one kind that wait for their first read. [`Checker::run`] then stops writing.
const UNREAD_MAX: usize = 10_000;
/// The writes that [`Checker::read_all`] reads at a time.
const READ_BATCH: usize = 256;

/// Returns whether `keyspace` belongs to the checker. The console cannot write to it.
pub fn owns(keyspace: &str) -> bool {
    [STRONG_KEYSPACE, SET_KEYSPACE].contains(&keyspace)
}

/// A key, with its value or with an element of its set.
pub type Pair = (Bytes, Bytes);

/// The records of the strong writes and of the additions to sets.
pub struct Checker {
    demo: Arc<Demo>,
    /// The client of the strong writes.
    strong: Client,
    /// The number of writes that have been generated, and the ledgers, by [`Kind`].
    generated: [AtomicU64; 2],
    ledgers: Mutex<[Ledger<Pair>; 2]>,
}

#[derive(Debug, Clone, Copy)]
pub enum Kind {
    Strong,
    Set,
}

impl Kind {
    const ALL: [Kind; 2] = [Kind::Strong, Kind::Set];

    /// Returns the writes per round, and the limit of [`Ledger::due`].
    fn pace(self) -> (u64, usize) {
        match self {
            Kind::Strong => (2, 24),
            Kind::Set => (1, 3),
        }
    }

    fn describe_loss(self, ledger: &Ledger<Pair>) -> Option<String> {
        let (key, value) = ledger.first_lost.as_ref()?;
        let keyspace = [STRONG_KEYSPACE, SET_KEYSPACE][self as usize];
        let key = escaped(key);
        let value = escaped(value);
        Some(format!("The key {key} of keyspace {keyspace} lacks the value {value}, whose write was acknowledged."))
    }

    fn pair(self, number: u64) -> Pair {
        let key = match self {
            Kind::Strong => format!("write/{number}"),
            Kind::Set => format!("set/{}", number / SET_ELEMENTS),
        };
        (key.into(), number.to_string().into())
    }
}

impl Checker {
    /// Returns a checker whose strong writes go to the keyspace of the client `strong`.
    pub fn new(demo: Arc<Demo>, strong: Client) -> Checker {
        Checker { demo, strong, generated: Default::default(), ledgers: Mutex::default() }
    }

    /// Returns `count` writes that have not been made before.
    pub fn generate(&self, kind: Kind, count: u64) -> Vec<Pair> {
        let last = self.generated[kind as usize].fetch_add(count, Ordering::Relaxed);
        (last + 1..=last + count).map(|number| kind.pair(number)).collect()
    }

    /// Makes the writes, and records the acknowledged ones. Returns the others.
    pub async fn write(&self, kind: Kind, pairs: Vec<Pair>) -> Vec<(Pair, Error)> {
        let add =
            |(key, value): Pair| async move { self.strong.set(SET_KEYSPACE).await?.add(key, value).await.map(drop) };
        let replies: Vec<Result<(), Error>> = match kind {
            Kind::Strong => {
                per_key(self.strong.put_many(pairs.clone()).await).into_iter().map(|reply| reply.map(drop)).collect()
            }
            Kind::Set => join_all(pairs.iter().cloned().map(add)).await,
        };
        let mut failed = Vec::new();
        for (pair, reply) in pairs.into_iter().zip(replies) {
            // A strong write that is applied is durable. An addition may be applied on fewer than W nodes.
            match reply.err().filter(|error| !matches!((kind, error.outcome()), (Kind::Strong, Outcome::Applied))) {
                Some(error) => failed.push((pair, error)),
                None => lock(&self.ledgers)[kind as usize].acknowledge(pair),
            }
        }
        failed
    }

    /// Returns for each write whether it is there, or `None` if the read cannot tell.
    async fn find(&self, kind: Kind, pairs: &[Pair]) -> Vec<Option<bool>> {
        let judge = |read: Result<Option<bool>, Error>| match read {
            // The client's map has listed the keyspace before, and never returns to an older epoch.
            Err(error) if let Some(Detail::KeyspaceDropped { .. } | Detail::NoKeyspace(_)) = error.detail() => {
                Some(false)
            }
            read => read.ok().flatten(),
        };
        if let Kind::Set = kind {
            return join_all(pairs.iter().map(|pair| self.find_element(pair))).await.into_iter().map(judge).collect();
        }
        let replies = per_key(self.strong.get_many(pairs.iter().map(|(key, _)| key)).await).into_iter().zip(pairs);
        let reads = replies.map(|(reply, (_, value))| Ok(Some(reply?.is_some_and(|found| found.value == *value))));
        reads.map(judge).collect()
    }

    async fn find_element(&self, (key, value): &Pair) -> Result<Option<bool>, Error> {
        let set = self.strong.set(SET_KEYSPACE).await?;
        if set.members(key.clone()).await?.values.contains(value) {
            return Ok(Some(true));
        }
        // An acknowledged element may be only in a hint, or on a replica that has left the map during a fault.
        let Some(replicas) = undisturbed_replicas(&self.demo) else { return Ok(None) };
        let is_found = set.r(replicas).members(key.clone()).await?.values.contains(value);
        Ok((is_found || undisturbed_replicas(&self.demo).is_some()).then_some(is_found))
    }

    /// Writes and verifies at a low rate, and reports the first loss to the page. Never returns.
    pub async fn run(&self) {
        let write = async |kind: Kind| loop {
            sleep(INTERVAL).await;
            if self.unread(kind) < UNREAD_MAX {
                self.write(kind, self.generate(kind, kind.pace().0)).await;
            }
        };
        let verify = async |kind: Kind| loop {
            sleep(INTERVAL).await;
            let (unread, old) = lock(&self.ledgers)[kind as usize].due(kind.pace().1);
            let (unread, old) = tokio::join!(self.find(kind, &unread), self.find(kind, &old));
            let ledger = &mut lock(&self.ledgers)[kind as usize];
            let is_first = ledger.first_lost.is_none();
            ledger.record(&unread, &old);
            ledger.trim();
            if is_first && let Some(loss) = kind.describe_loss(ledger) {
                self.demo.dashboard.add_event(EventKind::Cluster, Severity::Error, loss, None);
            }
        };
        let _: (Vec<()>, Vec<()>) = tokio::join!(join_all(Kind::ALL.map(write)), join_all(Kind::ALL.map(verify)));
    }

    /// Reads every recorded write once more. [`Checker::run`] must not be running.
    pub async fn read_all(&self) {
        lock(&self.ledgers).iter_mut().for_each(Ledger::forget_reads);
        self.read_unread().await;
    }

    /// Reads each unverified write once. Returns whether every read has succeeded.
    pub async fn read_unread(&self) -> bool {
        let read = async |kind: Kind| {
            let unread = Vec::from(lock(&self.ledgers)[kind as usize].unread.clone());
            for batch in unread.chunks(READ_BATCH) {
                let found = self.find(kind, batch).await;
                lock(&self.ledgers)[kind as usize].record(&found, &[]);
            }
            self.unread(kind)
        };
        join_all(Kind::ALL.map(read)).await == [0, 0]
    }

    fn unread(&self, kind: Kind) -> usize {
        lock(&self.ledgers)[kind as usize].unread.len()
    }

    /// Returns the counts so far.
    pub fn verdict(&self) -> Verdict {
        let ledgers = lock(&self.ledgers);
        let detail = Kind::ALL.into_iter().find_map(|kind| kind.describe_loss(&ledgers[kind as usize]));
        Verdict::new(&*ledgers, detail)
    }
}

/// Returns N of the sets, if every node is reachable and no write is held outside the replicas that the map lists.
fn undisturbed_replicas(demo: &Demo) -> Option<u8> {
    let survey = demo.survey();
    let mut stores = survey.replies.values().flatten().map(|status| &status.eventual);
    let is_delivered = stores.all(|store| store.hints == 0 && store.replicas.iter().all(|replica| replica.is_listed));
    let pool = survey.map.pool(survey.map.keyspace(SET_KEYSPACE)?.pool)?;
    (is_delivered && demo.is_intact(&survey)).then_some(pool.replicas)
}
