//! The steps of the cart demo.
//!
//! A step repeats its call after an error, because a node may still be starting or reconnecting. A repeated write is
//! harmless here: it writes the same value, and a read returns equal values once.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use bytes::Bytes;
use ringkv::{Client, ClusterMap, Context, Error, NodeId, Resolve, Set, Siblings, StoreId, Stored};
use ringkv_admin::Admin;
use ringkv_testbed::Relays;
use ringkv_wire::eventual::EventualSetting;
use ringkv_wire::msg::admin::{Command, InitOptions};
use ringkv_wire::ring::hash::Routing;
use ringkv_wire::status::Status;

use super::NAMES;
use super::transcript::{Answer, PATIENCE, Transcript, retry};
use crate::ClusterArgs;
use crate::demo::direct::{Call, Target};
use crate::output::count;

const KEY: &str = "cart";
/// The shards of the strong pool. The demo has one key, so more shards would only slow the start.
const SHARDS: u32 = 2;
/// The time for which the client waits for a reply. A slow write must not be sent again while it is in progress,
/// because it could then arrive after the write that replaces it.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(30);

struct Scenario<'a, 'b> {
    transcript: &'a mut Transcript<'b>,
    map: Arc<ClusterMap>,
    a: NodeId,
    b: NodeId,
    /// The three keyspaces.
    carts: Siblings,
    items: Set,
    orders: Client,
}

/// Founds a cluster of the waiting nodes at `args`, and runs all steps. Stops at the first one that fails.
pub async fn run(args: ClusterArgs, relays: &Relays, transcript: &mut Transcript<'_>) -> anyhow::Result<()> {
    let args = ClusterArgs { timeout_ms: Some(PATIENCE.as_millis() as u32), ..args };
    transcript
        .narrate("Three nodes, A, B and C, run on this machine. They reach each other through the demo's relays.");
    let options = InitOptions { nodes: Some(NAMES.len() as u32), shards: Some(SHARDS), ..InitOptions::default() };
    let founder = crate::manage::cluster::found(&args, options).await.context("cannot found the demo's cluster")?;
    let admin = crate::manage::cluster::wait_until_ready(&founder).await?;
    relays.identify(&admin.map);
    create_keyspaces(&admin, transcript).await?;
    let mut scenario = Scenario::connect(&args, transcript).await?;
    scenario.read_empty_carts().await?;

    relays.isolate(scenario.a);
    scenario.transcript.narrate("A is cut off from B and C. One customer adds milk at B, and another adds eggs at A.");
    scenario.write_on_both_sides().await?;
    scenario.transcript.narrate("The strong keyspace accepts writes only on the side of the majority.");
    scenario.write_strong().await?;

    relays.heal();
    scenario
        .transcript
        .narrate("A is reconnected. A read returns both carts as siblings, and the set has merged them.");
    let context = scenario.read_both().await?;
    scenario.transcript.narrate("A write with the context of that read replaces both siblings, on every replica.");
    scenario.resolve(&context).await
}

async fn create_keyspaces(admin: &Admin, transcript: &mut Transcript<'_>) -> anyhow::Result<()> {
    for (name, resolve) in [("orders", None), ("carts", Some(Resolve::Siblings)), ("items", Some(Resolve::Set))] {
        let eventual = resolve.map(|resolve| EventualSetting { resolve, read_quorum: None, write_quorum: None });
        let routing = if eventual.is_some() { Routing::Whole } else { Routing::default() };
        let (replicas, shards) = (None, None);
        let create = Command::CreateKeyspace { name: name.into(), routing, replicas, shards, watch_ms: None, eventual };
        let mode = resolve.map_or("strong".to_owned(), |resolve| format!("eventual --resolve {resolve}"));
        let attempt = async || {
            admin.apply(create.clone()).await?;
            Ok(Answer { result: "created".into(), passed: true })
        };
        transcript.step(&format!("keyspace create {name} --mode {mode}"), attempt).await?;
    }
    Ok(())
}

impl<'a, 'b> Scenario<'a, 'b> {
    async fn connect(args: &ClusterArgs, transcript: &'a mut Transcript<'b>) -> anyhow::Result<Self> {
        // The seed that answers first may not know the new keyspaces yet.
        let connect = async || {
            let builder = Client::builder().seeds(&args.seeds).attempt_timeout(ATTEMPT_TIMEOUT).call_timeout(PATIENCE);
            let orders = builder.keyspace("orders").connect().await?;
            Ok::<_, Error>((orders.siblings("carts").await?, orders.set("items").await?, orders.map().await?, orders))
        };
        let (carts, items, map, orders) = retry(connect).await.context("cannot connect to the demo's nodes")?;
        let find = |name| map.nodes.iter().find(|node| node.name == name).map(|node| node.id);
        let (a, b) = find("A").zip(find("B")).context("the cluster lacks node A or B")?;
        Ok(Scenario { transcript, map, a, b, carts, items, orders })
    }

    /// Reads from all replicas, which also ensures that A knows the keyspaces before it is cut off.
    async fn read_empty_carts(&mut self) -> anyhow::Result<()> {
        let (carts, items) = (self.carts.r(3).via(self.a), self.items.r(3).via(self.a));
        let get = async || Ok(expect_values(&carts.get(KEY).await?.values, "sibling", &[]));
        self.transcript.step("get cart --keyspace carts --via A -r 3", get).await?;
        let members = async || Ok(expect_values(&items.members(KEY).await?.values, "element", &[]));
        self.transcript.step("members cart --keyspace items --via A -r 3", members).await
    }

    async fn write_on_both_sides(&mut self) -> anyhow::Result<()> {
        for (item, name, node, copies) in [("milk", "B", self.b, 2), ("eggs", "A", self.a, 1)] {
            let (carts, items) = (self.carts.w(copies).via(node), self.items.w(copies).via(node));
            let put = async || expect_stored(carts.put(KEY, item, &Context::none()).await, copies);
            self.transcript.step(&format!("put cart {item} --keyspace carts --via {name} -w {copies}"), put).await?;
            let add = async || expect_stored(items.add(KEY, item).await, copies);
            self.transcript.step(&format!("add cart {item} --keyspace items --via {name} -w {copies}"), add).await?;
        }
        self.wait_for_replicas(["eggs", "milk", "milk"]).await
    }

    async fn write_strong(&mut self) -> anyhow::Result<()> {
        let put = async || {
            self.orders.put(KEY, "milk").await?;
            Ok(Answer { result: "committed by B and C".into(), passed: true })
        };
        self.transcript.step("put cart milk --keyspace orders", put).await?;
        self.transcript.narrate("A client that reaches only A is refused.");
        let put = async || {
            let (target, put) = (Target::new(&self.map, "orders", KEY.into())?, Call::Write(Some("eggs".into())));
            let reply = target.send(StoreId::new(self.a.0, 0), &put, ATTEMPT_TIMEOUT).await;
            let reply = reply.map_err(|error| error.cause)?.header;
            let (result, passed) = match (reply.status, reply.leader) {
                (Status::NotLeader, None) => ("refused: A has no leader, and cannot elect one alone", true),
                (Status::Ok, _) => ("accepted by A", false),
                // A has not noticed the cut yet. B and C have committed a later entry, so this write cannot commit.
                (status, _) => bail!("A still knows a leader, and answers: {status}"),
            };
            Ok(Answer { result: result.into(), passed })
        };
        self.transcript.step("put cart eggs --keyspace orders", put).await
    }

    /// Reads all three keyspaces, and returns the context of the siblings. A read at R = 2 might ask only B and C.
    async fn read_both(&mut self) -> anyhow::Result<Context> {
        let (carts, items, mut context) = (self.carts.r(3), self.items.r(3), Context::none());
        let get = async || {
            let read = carts.get(KEY).await?;
            let answer = expect_values(&read.values, "sibling", &["eggs", "milk"]);
            context = read.context;
            Ok(Answer { result: format!("{}\ncontext {context}", answer.result), ..answer })
        };
        self.transcript.step("get cart --keyspace carts -r 3", get).await?;
        let members = async || Ok(expect_values(&items.members(KEY).await?.values, "element", &["eggs", "milk"]));
        self.transcript.step("members cart --keyspace items -r 3", members).await?;
        let get = async || {
            let value = self.orders.get(KEY).await?.map(|found| found.value);
            Ok(expect_values(value.as_slice(), "value", &["milk"]))
        };
        self.transcript.step("get cart --keyspace orders", get).await?;
        Ok(context)
    }

    async fn resolve(&mut self, context: &Context) -> anyhow::Result<()> {
        let carts = self.carts.w(3);
        let put = async || expect_stored(carts.put(KEY, "eggs+milk", context).await, 3);
        self.transcript.step(&format!("put cart eggs+milk --keyspace carts -w 3 --context {context}"), put).await?;
        self.wait_for_replicas(["eggs+milk"; 3]).await
    }

    /// Waits until A, B and C each hold one value of the cart, and it is the `expected` one.
    async fn wait_for_replicas(&mut self, expected: [&str; 3]) -> anyhow::Result<()> {
        let inspect = async || {
            let (replicas, mut lines, mut passed) = (self.orders.inspect("carts", KEY).await?, Vec::new(), true);
            for (name, expected) in NAMES.into_iter().zip(expected) {
                let is_on_node = |store: StoreId| self.map.node(store.node).is_some_and(|node| node.name == name);
                let replica =
                    replicas.iter().find(|replica| is_on_node(replica.store)).context("a replica is missing")?;
                let values = replica.object.clone()?.map(|object| object.values()).unwrap_or_default();
                let answer = expect_values(&values, "value", &[expected]);
                lines.push(format!("{name} has {}", answer.result));
                passed &= answer.passed;
            }
            ensure!(passed, "{}", lines.join("\n"));
            Ok(Answer { result: lines.join("\n"), passed })
        };
        self.transcript.step("inspect cart --keyspace carts", inspect).await
    }
}

/// Describes the sorted `values` of a read, and compares them with the `expected` ones.
fn expect_values(values: &[Bytes], noun: &str, expected: &[&str]) -> Answer {
    let texts: Vec<_> = values.iter().map(|value| String::from_utf8_lossy(value)).collect();
    let separator = if texts.is_empty() { "" } else { ": " };
    Answer { result: format!("{}{separator}{}", count(texts.len(), noun), texts.join(", ")), passed: texts == expected }
}

/// Describes a write that needs all of the `reachable` nodes. More copies would mean that the cut leaks.
fn expect_stored(result: Result<Stored, Error>, reachable: u8) -> anyhow::Result<Answer> {
    let copies = match result {
        // On a slow machine, the coordinator may stop waiting for the other nodes. The write then spreads later.
        Ok(Stored { copies }) | Err(Error::Underreplicated { copies, .. }) => copies,
        Err(error) => return Err(error.into()),
    };
    let rest = if copies < reachable { " so far" } else { "" };
    Ok(Answer { result: format!("stored on {}{rest}", count(copies.into(), "node")), passed: copies <= reachable })
}
