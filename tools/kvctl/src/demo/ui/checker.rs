//! The running verdict: a checker that writes, records each acknowledgment, and reads the writes back again and again.
//!
//! Each write has a number, and nothing ever replaces it: it is a key of its own in a strong keyspace, or an element
//! of an eventual set. A write with an unknown outcome therefore cannot hide another one, and is not recorded. A read
//! that fails proves nothing, and is repeated later. The console cannot write to the checker's keyspaces.

use std::collections::VecDeque;
use std::fmt;
use std::sync::Mutex;
use std::time::Duration;

use futures_util::future::join_all;
use ringkv::{Client, Error};
use serde::Serialize;
use tokio::time::sleep;

use super::{Demo, lock, scenarios};
use crate::monitor::dashboard::{EventKind, Severity};

/// The keyspace of the keys `write/1`, `write/2` and so on.
pub const STRONG_KEYSPACE: &str = "checker";
/// The keyspace of the sets `set/0`, `set/1` and so on.
pub const SET_KEYSPACE: &str = "checker-sets";
/// The number of consecutive writes that go to one set.
const SET_ELEMENTS: u64 = 4;
/// The pause between two rounds of writes and reads.
const INTERVAL: Duration = Duration::from_millis(250);
/// The fewest rounds over which the reads of the old writes are spread, so that they do not become the hottest keys.
const ROUNDS_MIN: usize = 16;
/// The most writes of one kind that wait for their first read. The checker then stops writing.
const UNREAD_MAX: usize = 10_000;
/// The most verified writes of one kind that are read again. A further one replaces a random one.
const VERIFIED_MAX: usize = 100_000;
/// The limit of [`Ledger::due`] in the last check, which nothing paces.
const FINISH_READS: usize = 256;

/// Returns whether `keyspace` belongs to the checker.
pub fn owns(keyspace: &str) -> bool {
    [STRONG_KEYSPACE, SET_KEYSPACE].contains(&keyspace)
}

/// The counts so far. The writes that are neither verified nor lost wait for a successful read.
#[derive(Debug, Clone, Serialize)]
pub struct Verdict {
    /// `starting`, `ok` or `lost`.
    state: &'static str,
    acknowledged: u64,
    /// The acknowledged writes that every read so far has found.
    verified: u64,
    /// The acknowledged writes that a read has proved to be missing.
    pub lost: u64,
    /// A sentence about the first lost write.
    detail: Option<String>,
}

/// The records of the strong writes and of the additions to sets.
#[derive(Default)]
pub struct Checker {
    ledgers: [Mutex<Ledger>; 2],
}

#[derive(Debug, Clone, Copy)]
enum Kind {
    Strong,
    Set,
}

/// The acknowledged writes of one kind, by their numbers. It does no I/O.
#[derive(Debug, Default)]
struct Ledger {
    unread: VecDeque<u64>,
    /// The verified writes that are read again, in the order of their next turn.
    old: VecDeque<u64>,
    acknowledged: u64,
    verified: u64,
    lost: u64,
    first_lost: Option<u64>,
}

impl Ledger {
    fn acknowledge(&mut self, number: u64) {
        self.acknowledged += 1;
        self.unread.push_back(number);
    }

    /// Returns the next writes to read: up to `limit` unread ones, and up to `limit` old ones.
    fn due(&self, limit: usize) -> (Vec<u64>, Vec<u64>) {
        let old = limit.min(self.old.len().div_ceil(ROUNDS_MIN));
        (self.unread.iter().take(limit).copied().collect(), self.old.iter().take(old).copied().collect())
    }

    /// Counts the old writes as unread again, so that only a new read verifies them.
    fn forget_reads(&mut self) {
        self.verified -= self.old.len() as u64;
        self.unread.append(&mut self.old);
    }

    /// Records the reads of the writes that [`Ledger::due`] has returned: whether each was found, if that is known.
    fn record(&mut self, unread: &[Option<bool>], old: &[Option<bool>]) {
        for found in old {
            match (self.old.pop_front(), found) {
                (Some(number), Some(false)) => {
                    self.verified -= 1;
                    self.lose(number);
                }
                (number, _) => self.old.extend(number),
            }
        }
        for found in unread {
            match (self.unread.pop_front(), found) {
                (Some(number), Some(false)) => self.lose(number),
                (Some(number), Some(true)) => {
                    self.verified += 1;
                    if self.old.len() == VERIFIED_MAX {
                        self.old.swap_remove_back(rand::random_range(0..VERIFIED_MAX));
                    }
                    self.old.push_back(number);
                }
                (number, _) => self.unread.extend(number),
            }
        }
    }

    fn lose(&mut self, number: u64) {
        self.lost += 1;
        self.first_lost.get_or_insert(number);
    }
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

    fn key(self, number: u64) -> String {
        match self {
            Kind::Strong => format!("write/{number}"),
            Kind::Set => format!("set/{}", number / SET_ELEMENTS),
        }
    }

    fn describe_loss(self, number: u64) -> String {
        let (keyspace, key) = ([STRONG_KEYSPACE, SET_KEYSPACE][self as usize], self.key(number));
        format!("The key {key} of keyspace {keyspace} lacks the value {number}, whose write was acknowledged.")
    }

    async fn write(self, client: &Client, number: u64) -> Result<(), Error> {
        let (key, value) = (self.key(number), number.to_string());
        match self {
            Kind::Strong => client.keyspace(STRONG_KEYSPACE).await?.put(key, value).await.map(drop),
            Kind::Set => client.set(SET_KEYSPACE).await?.add(key, value).await.map(drop),
        }
    }

    /// Returns whether the write `number` is there, or `None` if the read cannot tell.
    async fn find(self, demo: &Demo, client: &Client, number: u64) -> Option<bool> {
        let (key, value) = (self.key(number), number.to_string());
        let read = async {
            if let Kind::Strong = self {
                let found = client.keyspace(STRONG_KEYSPACE).await?.get(key).await?;
                return Ok(Some(found.is_some_and(|found| found.value == value)));
            }
            let set = client.set(SET_KEYSPACE).await?;
            if set.members(&key).await?.values.contains(&value.clone().into()) {
                return Ok(Some(true));
            }
            // An acknowledged element may be only in a hint, or on a replica that has left the map during a fault.
            let Some(replicas) = undisturbed_replicas(demo) else { return Ok(None) };
            let is_found = set.r(replicas).members(&key).await?.values.contains(&value.into());
            Ok((is_found || undisturbed_replicas(demo).is_some()).then_some(is_found))
        };
        match read.await {
            // The client's map has listed the keyspace before, and never returns to an older epoch.
            Err(Error::KeyspaceDropped { .. } | Error::NoKeyspace(_)) => Some(false),
            result => result.ok().flatten(),
        }
    }
}

/// Returns N of the sets, if every node is reachable and no write is held outside the replicas that the map lists.
fn undisturbed_replicas(demo: &Demo) -> Option<u8> {
    let survey = demo.survey();
    let mut stores = survey.replies.values().flatten().map(|status| &status.eventual);
    let is_delivered = stores.all(|store| store.hints == 0 && store.replicas.iter().all(|replica| replica.is_listed));
    let pool = survey.map.pool(survey.map.keyspace(SET_KEYSPACE)?.pool)?;
    (is_delivered && scenarios::is_healthy(&survey) && demo.processes().is_intact()).then_some(pool.replicas)
}

impl Checker {
    /// Writes and verifies. Never returns.
    pub async fn run(&self, demo: &Demo, client: &Client) {
        let write = async |kind: Kind| {
            let ((writes, _), ledger) = (kind.pace(), &self.ledgers[kind as usize]);
            for first in (1..).step_by(writes as usize) {
                sleep(INTERVAL).await;
                if lock(ledger).unread.len() < UNREAD_MAX {
                    let write = async |number| kind.write(client, number).await.map(|()| number);
                    let numbers = join_all((first..first + writes).map(write)).await;
                    numbers.into_iter().flatten().for_each(|number| lock(ledger).acknowledge(number));
                }
            }
        };
        let verify = async |kind: Kind| loop {
            sleep(INTERVAL).await;
            self.verify(kind, kind.pace().1, demo, client).await;
        };
        let _: (_, Vec<()>) = tokio::join!(join_all(Kind::ALL.map(write)), join_all(Kind::ALL.map(verify)));
    }

    /// Reads every recorded write once more. Call it after [`Checker::run`] was dropped, and limit its time.
    pub async fn finish(&self, demo: &Demo, client: &Client) {
        let verify_all = async |kind: Kind| {
            let unread = || lock(&self.ledgers[kind as usize]).unread.len();
            lock(&self.ledgers[kind as usize]).forget_reads();
            while let before @ 1.. = unread() {
                self.verify(kind, FINISH_READS, demo, client).await;
                if unread() == before {
                    sleep(INTERVAL).await;
                }
            }
        };
        join_all(Kind::ALL.map(verify_all)).await;
    }

    async fn verify(&self, kind: Kind, limit: usize, demo: &Demo, client: &Client) {
        let ledger = &self.ledgers[kind as usize];
        let (unread, old) = lock(ledger).due(limit);
        let find_all = |numbers: Vec<u64>| join_all(numbers.into_iter().map(|number| kind.find(demo, client, number)));
        let (unread, old) = tokio::join!(find_all(unread), find_all(old));
        let new_loss = {
            let mut ledger = lock(ledger);
            let is_first = ledger.first_lost.is_none();
            ledger.record(&unread, &old);
            ledger.first_lost.filter(|_| is_first)
        };
        if let Some(number) = new_loss {
            demo.dashboard.add_event(EventKind::Cluster, Severity::Error, kind.describe_loss(number), None);
        }
    }

    /// Returns the counts so far.
    pub fn verdict(&self) -> Verdict {
        let (mut acknowledged, mut verified, mut lost, mut detail) = (0, 0, 0, None);
        for kind in Kind::ALL {
            let ledger = lock(&self.ledgers[kind as usize]);
            acknowledged += ledger.acknowledged;
            verified += ledger.verified;
            lost += ledger.lost;
            detail = detail.or(ledger.first_lost.map(|number| kind.describe_loss(number)));
        }
        let state = match (lost, verified) {
            (0, 0) => "starting",
            (0, _) => "ok",
            _ => "lost",
        };
        Verdict { state, acknowledged, verified, lost, detail }
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Verdict { acknowledged, verified, lost, detail, .. } = self;
        let word = match lost {
            0 if verified == acknowledged && *verified > 0 => "PASSED",
            0 => "INCOMPLETE",
            _ => "FAILED",
        };
        write!(f, "{word}: {acknowledged} writes acknowledged, {verified} verified, {lost} lost.")?;
        match (detail, acknowledged - verified - lost) {
            (Some(detail), _) => write!(f, " {detail}"),
            (None, 0) => Ok(()),
            (None, unread) => write!(f, " {unread} could not be read back before the end."),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_reads_are_repeated_and_each_loss_counts_once() {
        let mut ledger = Ledger::default();
        (1..=3).for_each(|number| ledger.acknowledge(number));
        ledger.record(&[Some(true), None, Some(false)], &[]);
        assert_eq!((ledger.due(8), ledger.verified, ledger.lost), ((vec![2], vec![1]), 1, 1));
        ledger.record(&[Some(true)], &[None]);
        assert_eq!((ledger.due(8), ledger.verified, ledger.lost), ((vec![], vec![1]), 2, 1));
        ledger.record(&[], &[Some(false)]);
        assert_eq!((ledger.due(8), ledger.verified, ledger.lost), ((vec![], vec![2]), 1, 2));
        assert_eq!((ledger.acknowledged, ledger.first_lost), (3, Some(3)));
    }

    #[test]
    fn the_verdict_passes_only_if_the_last_check_has_read_every_write() {
        let checker = Checker::default();
        let word = || checker.verdict().to_string().split(':').next().unwrap().to_owned();
        assert_eq!(word(), "INCOMPLETE");
        let ledger = || lock(&checker.ledgers[0]);
        ledger().acknowledge(1);
        ledger().record(&[Some(true)], &[]);
        ledger().forget_reads();
        ledger().record(&[None], &[]);
        assert_eq!(word(), "INCOMPLETE");
        ledger().record(&[Some(true)], &[]);
        assert_eq!(word(), "PASSED");
    }

    #[test]
    fn memory_is_bounded() {
        let mut ledger = Ledger::default();
        for number in 0..VERIFIED_MAX as u64 + 10 {
            ledger.acknowledge(number);
            ledger.record(&[Some(true)], &[]);
        }
        assert_eq!((ledger.old.len(), ledger.verified), (VERIFIED_MAX, VERIFIED_MAX as u64 + 10));
    }
}
