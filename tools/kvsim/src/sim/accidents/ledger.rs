//! The acknowledged writes of the last phase. Each has a key of its own, which is also its value.

use super::MS;
use super::transactions::Pairs;
use crate::workload::client::{Client, LONG_ATTEMPT_TIMEOUT_MS};
use crate::world::cluster::{Cluster, KEYSPACE};
use crate::world::net::EventSink;
use bytes::Bytes;
use futures_util::future::{join, join_all};
use ringkv_session::{Address, Command, Completion, EventualCall, EventualOp};
use ringkv_wire::eventual::Resolve;
use ringkv_wire::eventual::request::Update;
use ringkv_wire::ids::{KeyspaceId, ShardId};
use std::cell::{Cell, RefCell};
use std::rc::Rc;

/// The writes per keyspace and round.
const ROUND_KEYS: usize = 8;
/// The transactions per round, and before each step of an accident.
const ROUND_PAIRS: usize = 4;
/// The time within which a shard with a majority must serve a call.
pub(super) const CALL_MS: u64 = 15_000;

/// One write.
#[derive(Clone, Debug)]
pub struct Write {
    /// The number of earlier rounds.
    pub round: usize,
    /// The key's shard.
    pub shard: ShardId,
    /// Whether an eventual write with W = 1 was acknowledged with one copy.
    pub has_one_copy: bool,
    pub keyspace: KeyspaceId,
    pub key: Bytes,
}

/// Writes to the default keyspace and to a last-writer-wins one, through one client.
pub struct Ledger {
    cluster: Rc<Cluster>,
    pub(super) client: Client,
    rounds: Cell<usize>,
    acknowledged: RefCell<Vec<Write>>,
    pub(super) pairs: Rc<Pairs>,
}

pub(super) fn client(cluster: &Cluster, seeds: Vec<Address>) -> Client {
    let host = cluster.tool_host(cluster.net.add_machine(), cluster.exec.new_group());
    Client::new(host, seeds, Some(LONG_ATTEMPT_TIMEOUT_MS))
}

impl Write {
    fn eventual(&self, op: EventualOp) -> Command {
        Command::Eventual(Box::new(EventualCall::new(self.keyspace, self.key.clone(), op)))
    }
}

impl Ledger {
    /// Starts a client of `cluster` with `seeds`.
    pub fn new(cluster: &Rc<Cluster>, seeds: Vec<Address>) -> Ledger {
        let (rounds, acknowledged, pairs) = Default::default();
        Ledger { cluster: cluster.clone(), client: client(cluster, seeds), rounds, acknowledged, pairs }
    }

    /// Returns the number of rounds so far.
    pub fn rounds(&self) -> usize {
        self.rounds.get()
    }

    /// Makes the client ask for a newer map, which also makes it try a seed.
    pub async fn refresh_map(&self) {
        self.client.call(Command::RefreshMap { min_epoch: 0 }, CALL_MS, None).await;
    }

    /// Makes one round of writes.
    ///
    /// # Errors
    /// Describes a write that has failed.
    pub async fn write_all(&self) -> Result<(), String> {
        self.write_some(CALL_MS).await.pop().map_or(Ok(()), Err)
    }

    /// Makes one round of writes, and describes those that have failed.
    pub async fn write_some(&self, timeout_ms: u64) -> Vec<String> {
        let map = self.cluster.map();
        let round = self.rounds.replace(self.rounds() + 1);
        let lww = map.keyspaces.iter().find(|it| it.eventual.is_some_and(|it| it.resolve == Resolve::Lww));
        let keys =
            lww.map(|it| it.id).into_iter().chain([KEYSPACE]).flat_map(|id| (0..ROUND_KEYS).map(move |n| (id, n)));
        let put = async |(keyspace, n)| {
            let key = Bytes::from(format!("accident-{round}-{n}"));
            let shard = map.shard_of(keyspace, &key)?.id;
            let write = Write { round, shard, has_one_copy: false, keyspace, key: key.clone() };
            let command = match keyspace {
                KEYSPACE => Command::Put { keyspace, key: key.clone(), value: key },
                _ => write.eventual(EventualOp::Update(Update::Assign(Some(key)))),
            };
            match self.client.call(command, timeout_ms, None).await {
                Completion::Eventual(Ok(reply)) if reply.copies < reply.quorum => {}
                Completion::Eventual(Ok(reply)) => {
                    self.acknowledged.borrow_mut().push(Write { has_one_copy: reply.copies == 1, ..write })
                }
                Completion::Write(Ok(_)) => self.acknowledged.borrow_mut().push(write),
                failed => return Some(format!("{write:?} fails: {failed:?}")),
            }
            None
        };
        let pairs =
            (0..self.pairs_per_round()).map(|_| self.pairs.write(&self.cluster, &self.client, round, timeout_ms));
        let (puts, pairs) = join(join_all(keys.map(put)), join_all(pairs)).await;
        puts.into_iter().chain(pairs).flatten().collect()
    }

    fn pairs_per_round(&self) -> usize {
        if self.cluster.plan.workload.has_transactions { ROUND_PAIRS } else { 0 }
    }

    /// Starts transactions of the next round, and returns once a replica has a prepared part, or after 200 ms. The
    /// caller's next step then interrupts them.
    pub(super) async fn prepare_parts(&self) {
        if self.pairs_per_round() == 0 {
            return;
        }
        let exec = &self.cluster.exec;
        let round = self.rounds();
        for n in 0..ROUND_PAIRS {
            let cluster = self.cluster.clone();
            let client = self.client.clone();
            let pairs = self.pairs.clone();
            exec.spawn(client.host().group(), async move {
                pairs.write(&cluster, &client, round, CALL_MS).await;
            });
            // The transactions are then at different steps.
            exec.sleep(n as u64 * MS).await;
        }
        for _ in 0..200 {
            if self.cluster.views().iter().flat_map(|view| &view.shards).any(|shard| shard.prepared_parts > 0) {
                return self.cluster.checker.count("parts_across_accidents");
            }
            exec.sleep(MS).await;
        }
    }

    /// Returns the acknowledged writes that a new client does not find in `cluster`.
    ///
    /// # Errors
    /// Describes a read that has failed.
    pub async fn lost_in(&self, cluster: &Cluster) -> Result<Vec<Write>, String> {
        let reader = client(cluster, cluster.seeds()[..cluster.nodes.len()].to_vec());
        let writes = self.acknowledged.borrow().clone();
        let mut lost = Vec::new();
        for write in writes {
            let command = match write.keyspace {
                KEYSPACE => Command::Get { keyspace: KEYSPACE, key: write.key.clone() },
                _ => write.eventual(EventualOp::Get),
            };
            let value = match reader.call(command, CALL_MS, None).await {
                Completion::Get(Ok(found)) => found.map(|found| found.value),
                Completion::Eventual(Ok(reply)) => reply.object.and_then(|object| object.winner()?.value.clone()),
                failed => return Err(format!("the read of {write:?} fails: {failed:?}")),
            };
            lost.extend((value.as_ref() != Some(&write.key)).then_some(write));
        }
        Ok(lost)
    }
}
