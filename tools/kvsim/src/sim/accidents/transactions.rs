//! The transactions of the last phase. Each puts two keys of its own, so a later read shows whether it is whole.

use super::MS;
use super::ledger::{CALL_MS, client};
use crate::workload::client::Client;
use crate::workload::mix::step;
use crate::world::cluster::{Cluster, KEYSPACE};
use bytes::Bytes;
use ringkv_session::{Command, Completion};
use ringkv_wire::command::{self, Action};
use ringkv_wire::ids::ShardId;
use std::cell::{Cell, RefCell};

/// The time within which a settled cluster must have ended all transactions, in seconds.
const END_S: u64 = 10;

/// One transaction.
#[derive(Clone, Debug)]
pub(super) struct Pair {
    /// The number of the ledger's earlier rounds.
    pub round: usize,
    /// The shards of its keys.
    pub shards: Vec<ShardId>,
    keys: [Bytes; 2],
    is_acknowledged: bool,
}

/// All transactions that have started.
#[derive(Default)]
pub(super) struct Pairs {
    all: RefCell<Vec<Pair>>,
    running: Cell<usize>,
}

impl Pairs {
    /// Runs one transaction, and describes it if it fails.
    pub async fn write(&self, cluster: &Cluster, client: &Client, round: usize, timeout_ms: u64) -> Option<String> {
        let map = cluster.map();
        let at = self.all.borrow().len();
        let keys = [0, 1].map(|n| Bytes::from(format!("accident-pair-{at}-{n}")));
        let shards = keys.iter().filter_map(|key| Some(map.shard_of(KEYSPACE, key)?.id)).collect();
        let steps = keys.iter().map(|key| step(key, Action::Put(key.clone()))).collect();
        self.all.borrow_mut().push(Pair { round, shards, keys, is_acknowledged: false });
        let command = command::Command { conditions: Vec::new(), steps };
        self.running.update(|running| running + 1);
        let completion = client.call(Command::Atomic { keyspace: KEYSPACE, command }, timeout_ms, None).await;
        self.running.update(|running| running - 1);
        let pair = &mut self.all.borrow_mut()[at];
        pair.is_acknowledged = matches!(completion, Completion::Atomic(Ok(_)));
        (!pair.is_acknowledged).then(|| format!("{pair:?} fails: {completion:?}"))
    }

    /// Checks that the settled `cluster` keeps no lock or commit record, and that it has each transaction as a whole,
    /// or not at all if it was not acknowledged. `may_lose` selects those whose entries the accident can have cost.
    pub async fn check(&self, cluster: &Cluster, may_lose: impl Fn(&Pair) -> bool) -> Result<(), String> {
        if self.all.borrow().is_empty() {
            return Ok(());
        }
        while self.running.get() > 0 {
            cluster.exec.sleep(100 * MS).await;
        }
        await_unlocking(cluster).await?;
        let reader = client(cluster, cluster.seeds()[..cluster.nodes.len()].to_vec());
        let pairs = self.all.borrow().clone();
        for pair in pairs {
            let mut found = 0;
            for key in &pair.keys {
                match reader.call(Command::Get { keyspace: KEYSPACE, key: key.clone() }, CALL_MS, None).await {
                    Completion::Get(Ok(value)) => found += usize::from(value.is_some_and(|it| it.value == *key)),
                    failed => return Err(format!("the read of {pair:?} fails: {failed:?}")),
                }
            }
            if (found == 1 || (found == 0 && pair.is_acknowledged)) && !may_lose(&pair) {
                return Err(format!("Transaction: {found} of the 2 keys of {pair:?} exist"));
            }
        }
        Ok(())
    }
}

/// Waits until `cluster` keeps no lock or commit record, and fails after 10 s.
pub(super) async fn await_unlocking(cluster: &Cluster) -> Result<(), String> {
    let deadline_ns = cluster.exec.now_ns() + END_S * 1_000 * MS;
    while let Some(problem) = cluster.find_open_transactions() {
        if cluster.exec.now_ns() >= deadline_ns {
            return Err(problem);
        }
        cluster.exec.sleep(100 * MS).await;
    }
    Ok(())
}
