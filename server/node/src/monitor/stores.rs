//! Gathers the measurements of a node's stores, and sums them.
//!
//! A store that answers late keeps its last values, and the sums grow only by each store's differences. No counter of
//! the node therefore decreases when a store is late, has exited or was reset.

use crate::host::core_thread::{CoreMessage, Mailbox};
use crate::watchdog::STALL_TIME;
use ringkv_shard::metrics::{Gauges, StoreMetrics, Totals};
use ringkv_wire::ids::KeyspaceId;
use ringkv_wire::ring::topology::ClusterMap;
use ringkv_wire::store_status::{Cause, Stalls};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::sync::oneshot::{self, error::TryRecvError};
use tokio::time::{Instant, timeout_at};

/// How long a gathering waits for the stores. A Kubernetes probe times out after 1 s by default.
const GATHER_TIMEOUT: Duration = Duration::from_millis(500);

/// What a store is doing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StoreState {
    Serving,
    Recovering,
    /// The store's core does not answer.
    StalledCore,
    /// A WAL write does not finish.
    StalledDisk,
    /// A storage error has stopped the store from serving.
    Failed(String),
    /// The store waits for its reset.
    Corrupt,
    Stopped,
}

impl StoreState {
    /// The values of the label `state`.
    pub const NAMES: [&str; 6] = ["serving", "recovering", "stalled", "failed", "corrupt", "stopped"];

    pub fn name(&self) -> &'static str {
        match self {
            StoreState::Serving => "serving",
            StoreState::Recovering => "recovering",
            StoreState::StalledCore | StoreState::StalledDisk => "stalled",
            StoreState::Failed(_) => "failed",
            StoreState::Corrupt => "corrupt",
            StoreState::Stopped => "stopped",
        }
    }
}

type Answer = Option<Box<StoreMetrics>>;

#[derive(Default)]
struct Store {
    /// The unanswered question, with its time. There is at most one, so the mailbox of a stalled core does not grow.
    question: Option<(Instant, oneshot::Receiver<Answer>)>,
    /// The last measurement.
    last: StoreMetrics,
    is_open: bool,
    has_exited: bool,
}

impl Store {
    fn take_answer(&mut self, answer: Answer, totals: &mut Totals) {
        self.question = None;
        self.is_open = answer.is_some();
        let Some(new) = answer else { return };
        if new.opened_ns != self.last.opened_ns {
            self.last.totals = Totals::default();
        }
        totals.add_growth(&self.last.totals, &new.totals);
        self.last = *new;
    }

    fn state(&self) -> StoreState {
        match &self.last {
            _ if self.has_exited => StoreState::Stopped,
            // The store may have opened long ago, if no request has asked it since.
            _ if !self.is_open && self.question.is_some() => StoreState::StalledCore,
            _ if !self.is_open => StoreState::Recovering,
            StoreMetrics { failure: Some(failure), .. } => StoreState::Failed(failure.clone()),
            last if last.is_awaiting_reset => StoreState::Corrupt,
            last if Duration::from_nanos(last.gauges.wal_wait_ns) >= STALL_TIME => StoreState::StalledDisk,
            _ => StoreState::Serving,
        }
    }
}

/// The last known state of each store, and the node's totals.
pub struct Stores {
    stores: Vec<Store>,
    totals: Totals,
}

impl Stores {
    pub fn new(count: u16) -> Stores {
        Stores { stores: (0..count).map(|_| Store::default()).collect(), totals: Totals::default() }
    }

    /// Asks all stores, and waits up to 500 ms. It does not wait again for a store that was late before. Cancel-safe.
    pub async fn gather(&mut self, mailboxes: &[Mailbox], has_exited: impl Fn(usize) -> bool) {
        let now = Instant::now();
        for (number, (store, mailbox)) in self.stores.iter_mut().zip(mailboxes).enumerate() {
            store.has_exited = has_exited(number);
            match store.question.as_mut().map(|(_, answer)| answer.try_recv()) {
                Some(Err(TryRecvError::Empty)) => continue,
                Some(answer) => store.take_answer(answer.ok().flatten(), &mut self.totals),
                None => {}
            }
            if !store.has_exited {
                let (reply, answer) = oneshot::channel();
                mailbox.post(CoreMessage::Measure { store: number as u16, reply });
                store.question = Some((now, answer));
            }
        }
        for store in &mut self.stores {
            let Some((asked, answer)) = &mut store.question else { continue };
            if let Ok(answer) = timeout_at(*asked + GATHER_TIMEOUT, answer).await {
                store.take_answer(answer.ok().flatten(), &mut self.totals);
            }
        }
    }

    pub fn states(&self) -> Vec<StoreState> {
        self.stores.iter().map(Store::state).collect()
    }

    pub fn totals(&self) -> &Totals {
        &self.totals
    }

    /// Returns the node's share of each keyspace's size. Forgets the counts of the keyspaces that `map` has dropped.
    pub fn keyspace_bytes(&mut self, map: &ClusterMap) -> BTreeMap<KeyspaceId, u64> {
        self.totals.keyspaces.retain(|&id, _| !map.is_dropped(id));
        let mut sums = BTreeMap::new();
        self.open()
            .flat_map(|last| &last.keyspace_bytes)
            .for_each(|(&id, bytes)| *sums.entry(id).or_default() += bytes);
        sums
    }

    /// Returns the cause of each condition of the open stores.
    pub fn conditions(&self) -> Vec<Cause> {
        self.open().flat_map(|last| last.conditions.clone()).collect()
    }

    /// Returns the last known stretches of each core.
    pub fn stalls(&self) -> Vec<Stalls> {
        self.stores.iter().filter_map(|store| store.last.stalls.clone()).collect()
    }

    /// Combines the gauges of the open stores.
    pub fn gauges(&self) -> Gauges {
        self.open().map(|last| last.gauges).fold(Gauges::default(), Gauges::merge)
    }

    /// Returns the last measurement of each open store.
    fn open(&self) -> impl Iterator<Item = &StoreMetrics> {
        self.stores.iter().filter(|store| store.is_open && !store.has_exited).map(|store| &store.last)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;
    use tokio::sync::mpsc::Receiver;

    /// Gathers from a store that answers with `answer`, which is its opening time and its count of flushes.
    async fn gather(
        stores: &mut Stores,
        core: &mut (Mailbox, Receiver<CoreMessage>),
        answer: Option<(u64, u64)>,
    ) -> u64 {
        let (mailbox, messages) = core;
        let mailboxes = [mailbox.clone()];
        // The first poll posts the question. Dropping the future then is what a client that hangs up causes.
        stores.gather(&mailboxes, |_| false).now_or_never();
        if let Some((opened_ns, flushes)) = answer {
            let Some(CoreMessage::Measure { reply, .. }) = messages.recv().await else { panic!("expected a question") };
            let totals = Totals { counters: [("flushes", flushes)].into(), ..Totals::default() };
            reply.send(Some(Box::new(StoreMetrics { opened_ns, totals, ..StoreMetrics::default() }))).unwrap();
            stores.gather(&mailboxes, |_| false).now_or_never();
        }
        stores.totals().counters.get("flushes").map_or(0, |flushes| *flushes)
    }

    #[tokio::test]
    async fn late_or_reset_store_lowers_no_counter_and_gets_one_question() {
        let mut stores = Stores::new(1);
        let mut core = Mailbox::channel();
        assert_eq!(stores.states(), [StoreState::Recovering]);
        assert_eq!(gather(&mut stores, &mut core, Some((1, 5))).await, 5);
        assert_eq!(gather(&mut stores, &mut core, Some((1, 7))).await, 7);

        stores.stores[0].question.as_mut().unwrap().0 -= STALL_TIME;
        stores.gather(std::slice::from_ref(&core.0), |_| false).await;
        assert_eq!(gather(&mut stores, &mut core, None).await, 7);
        assert_eq!(core.0.queued(), 1);

        assert_eq!(gather(&mut stores, &mut core, Some((2, 1))).await, 8);
        stores.stores[0].question = None;
        assert_eq!(stores.states(), [StoreState::Serving]);
        stores.stores[0].last.gauges.wal_wait_ns = STALL_TIME.as_nanos() as u64;
        assert_eq!(stores.states(), [StoreState::StalledDisk]);
    }
}
