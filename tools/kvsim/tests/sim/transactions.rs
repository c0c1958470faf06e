//! Scripted tests of transactions across shards, and the cluster that they share.

mod absence;
mod contended;
mod costs;
mod faults;
pub mod interleavings;
mod links;
mod slow;

use crate::harness::{CALL_MS, Harness, SHARD, Setup};
use bytes::Bytes;
use kvsim::workload::client::Client;
use kvsim::workload::stale_read_probe::key_per_shard;
use kvsim::world::cluster::KEYSPACE;
use kvsim::world::flaw::{Flaw, NoFlaw, flawed_runner};
use ringkv_session::{Action, Call, Command, Commit, Completion, Error, Step, Transaction, TtlChange};
use ringkv_shard::handle::ShardView;
use ringkv_wire::command;
use ringkv_wire::frame::{self, Kind};
use ringkv_wire::ids::{ShardId, StoreId};
use ringkv_wire::msg::peer::{PeerBody, PeerMessage};
use ringkv_wire::transaction::peer::{Body, Message};
use std::cell::RefCell;
use std::ops::Deref;
use std::rc::Rc;

/// The shard that coordinates the transactions of most scripts.
const HOME: ShardId = SHARD;
/// Their other participant.
pub const OTHER: ShardId = ShardId::new(1, 1);

/// Edits a message, and returns whether to deliver it.
type Rule<M> = RefCell<Option<Box<dyn Fn(StoreId, &mut M) -> bool>>>;

/// Records the messages of all stores, and loses or edits the chosen ones.
#[derive(Default)]
struct Network {
    rule: Rule<Message>,
    raft_rule: Rule<PeerMessage>,
    /// The messages of transactions with their senders, before any edit or loss.
    messages: RefCell<Vec<(StoreId, Message)>>,
    /// The requests of clients with their receivers.
    requests: RefCell<Vec<(StoreId, Kind)>>,
}

/// One store's connection to the [`Network`]. The planted `bug` sees each message before the script's rules do.
struct Port {
    store: StoreId,
    network: Rc<Network>,
    bug: Rc<dyn Flaw>,
}

impl Flaw for Port {
    fn on_receive(&self, from: StoreId, messages: &mut Vec<PeerMessage>) {
        if let Some(rule) = &*self.network.raft_rule.borrow() {
            messages.retain_mut(|message| rule(from, message));
        }
    }

    fn on_transaction(&self, from: StoreId, message: &mut Message) -> bool {
        self.network.messages.borrow_mut().push((from, message.clone()));
        // A sender tries a relay after a loss, so the rules must also see the messages that take one.
        let envelope = message.clone();
        let sender = if let Body::Relayed { from, .. } = envelope.body { from } else { from };
        if let Body::Relay { body, .. } | Body::Relayed { body, .. } = &mut message.body {
            let mut inner = Message { body: (**body).clone(), ..envelope };
            if !self.on_transaction(sender, &mut inner) {
                return false;
            }
            **body = inner.body;
        }
        self.bug.on_transaction(from, message)
            && self.network.rule.borrow().as_ref().is_none_or(|rule| rule(from, message))
    }

    fn on_request(&self, request: &mut frame::Message) {
        self.network.requests.borrow_mut().push((self.store, request.kind));
        self.bug.on_request(request);
    }

    fn on_reply(&self, reply: &mut frame::Message) {
        self.bug.on_reply(reply);
    }
}

/// A cluster whose messages a test controls. Messages within one store bypass the network.
pub struct Script {
    harness: Harness,
    network: Rc<Network>,
    /// A key of [`HOME`] and a key of [`OTHER`].
    a: String,
    b: String,
}

impl Deref for Script {
    type Target = Harness;

    fn deref(&self) -> &Harness {
        &self.harness
    }
}

/// Returns two shards that have no node in common.
fn two_groups() -> Setup {
    Setup { nodes: 6, shards: 2, replace_after_ms: 86_400_000, ..Setup::default() }
}

fn step(key: &str, action: Action) -> Step {
    Step { key: key.to_owned().into(), action, ttl: TtlChange::Keep }
}

fn transaction(steps: impl IntoIterator<Item = Step>) -> Transaction {
    let command = command::Command { conditions: Vec::new(), steps: steps.into_iter().collect() };
    Transaction { commands: vec![(KEYSPACE, command)], ranges: Vec::new() }
}

fn increments<K: AsRef<str>>(keys: impl IntoIterator<Item = K>) -> Transaction {
    transaction(keys.into_iter().map(|key| step(key.as_ref(), Action::Increment(1))))
}

fn get(key: &str) -> Command {
    Command::Get { keyspace: KEYSPACE, key: key.to_owned().into() }
}

fn put(key: &str, value: &str) -> Command {
    Command::Put { keyspace: KEYSPACE, key: key.to_owned().into(), value: value.to_owned().into() }
}

fn value_of(completion: Completion) -> Option<Bytes> {
    let Completion::Get(Ok(found)) = completion else { panic!("{completion:?}") };
    found.map(|found| found.value)
}

async fn commit(client: &Client, transaction: Transaction, timeout_ms: u64) -> Result<Commit, Error> {
    match client.call(Command::Transaction(Box::new(transaction)), timeout_ms, None).await {
        Completion::Atomic(result) => result,
        other => panic!("{other:?}"),
    }
}

/// The output of a task, once it has ended.
type Task<T> = Rc<RefCell<Option<T>>>;

impl Script {
    fn new(setup: Setup) -> Script {
        Script::with_bug(setup, Rc::new(NoFlaw))
    }

    /// Starts a cluster whose stores share `bug`.
    fn with_bug(setup: Setup, bug: Rc<dyn Flaw>) -> Script {
        let network = Rc::new(Network::default());
        let shared = network.clone();
        let runner = flawed_runner(Box::new(move |ctx| {
            Rc::new(Port { store: ctx.config.id, network: shared.clone(), bug: bug.clone() })
        }));
        let harness = Setup { runner, ..setup }.start();
        let mut keys = key_per_shard(&harness.cluster.map(), "account");
        let [a, b] = [HOME, OTHER].map(|shard| keys.remove(&shard).unwrap_or_default());
        Script { harness, network, a, b }
    }

    fn key(&self, shard: ShardId, prefix: &str) -> String {
        key_per_shard(&self.cluster.map(), prefix).remove(&shard).expect("the shard must serve")
    }

    fn now_ms(&self) -> u64 {
        self.cluster.exec.now_ns() / crate::harness::MS
    }

    fn start_call(&self, command: Command) -> Task<Completion> {
        let client = self.caller.client.clone();
        self.spawn(async move { client.call(command, 3 * CALL_MS, None).await })
    }

    fn call(&self, command: Command) -> Completion {
        self.wait_for(self.start_call(command))
    }

    fn start_commit(&self, transaction: Transaction) -> Task<Result<Commit, Error>> {
        let client = self.caller.client.clone();
        self.spawn(async move { commit(&client, transaction, CALL_MS).await })
    }

    fn commit(&self, transaction: Transaction) -> Result<Commit, Error> {
        self.wait_for(self.start_commit(transaction))
    }

    fn write(&self, key: &str, value: &str, ttl_ms: Option<u64>) {
        let client = self.caller.client.clone();
        let call = Call { ttl_ms, ..Call::new(put(key, value)) };
        let written = self.run(async move { client.submit(call).await });
        std::assert_matches!(written, Completion::Write(Ok(_)));
    }

    #[track_caller]
    fn assert_values<K: AsRef<str>>(&self, keys: impl IntoIterator<Item = K>, expected: &str) {
        for key in keys {
            let found = value_of(self.call(get(key.as_ref())));
            assert_eq!(found.as_deref(), Some(expected.as_bytes()), "wrong value of {}", key.as_ref());
        }
    }

    /// Runs until the first instant at which `done` returns true.
    #[track_caller]
    fn reach(&self, situation: &str, done: impl Fn() -> bool) {
        assert!(self.run_until(CALL_MS, done), "the script must reach the point at which {situation}");
    }

    fn lose(&self, is_lost: impl Fn(&Message) -> bool + 'static) {
        self.network.rule.replace(Some(Box::new(move |_, message| !is_lost(message))));
    }

    fn edit_raft(&self, shard: ShardId, rule: impl Fn(StoreId, &mut PeerBody) -> bool + 'static) {
        self.network.raft_rule.replace(Some(Box::new(move |from, it| it.shard != shard || rule(from, &mut it.body))));
    }

    /// Lets `shard` elect a leader, but commit nothing.
    fn stall_commits(&self, shard: ShardId) {
        self.edit_raft(shard, |_, body| !matches!(body, PeerBody::AppendReply { .. }));
    }

    fn heal(&self) {
        self.network.rule.take();
        self.network.raft_rule.take();
    }

    fn count(&self, is_match: impl Fn(&Body) -> bool) -> usize {
        self.network.messages.borrow().iter().filter(|(_, message)| is_match(&message.body)).count()
    }

    fn requests_to_leader(&self, shard: ShardId, kind: Kind) -> usize {
        let leader = self.cluster.checker.last_leader(shard);
        self.network.requests.borrow().iter().filter(|it| (Some(it.0), it.1) == (leader, kind)).count()
    }

    fn leader_view(&self, shard: ShardId) -> ShardView {
        self.shard_view(self.leader(shard), shard).expect("the leader must run")
    }

    fn parts(&self, shard: ShardId) -> usize {
        self.leader_view(shard).prepared_parts
    }

    /// Starts a transaction, and keeps it undecided until [`Script::heal`] or for 500 ms.
    fn prepare(&self, transaction: Transaction) -> Task<Result<Commit, Error>> {
        self.lose(|message| matches!(message.body, Body::Vote(_)));
        let task = self.start_commit(transaction);
        self.reach("both parts are prepared", || self.parts(HOME) == 1 && self.parts(OTHER) == 1);
        task
    }

    /// Commits a transaction, and keeps its part in [`OTHER`] prepared until [`Script::heal`].
    fn commit_unresolved(&self, transaction: Transaction) {
        self.lose(|message| matches!(message.body, Body::Resolve { .. }));
        self.commit(transaction).expect("the transaction must commit");
        assert_eq!((self.leader_view(HOME).commit_records, self.parts(OTHER)), (1, 1));
    }

    /// Kills the leader of `shard`, and runs until the next one is elected.
    fn replace_leader(&self, shard: ShardId) {
        let old = self.leader(shard);
        self.cluster.kill(old, true);
        self.reach("another replica leads", || self.leader(shard) != old);
    }

    /// Asserts that all locks, waiters and records end.
    #[track_caller]
    fn drain(&self) {
        let is_drained = || {
            self.cluster.views().iter().all(|view| {
                view.queues.transactions == 0 && view.shards.iter().all(|it| it.prepared_parts + it.commit_records == 0)
            })
        };
        assert!(self.poll(5_000, is_drained), "a lock, a waiter or a record remains");
    }

    /// Like [`Script::drain`]. Also compares the replicas with the model, and stops the cluster.
    #[track_caller]
    fn finish(&self) {
        self.drain();
        self.check_digests();
        self.check_history();
    }
}
