//! Both sides of a network partition write to one shopping cart, and no write is lost (DeCandia et al., "Dynamo", 2007,
//! §4.4).
//!
//! The page shows the cart as siblings. `kvctl demo cart` also compares it with a set and a strong key. That needs the
//! replicas of all three on the same nodes, which only a cluster of three nodes ensures.

use std::time::Duration;

use anyhow::{bail, ensure};
use ringkv::eventual::Resolve;
use ringkv_wire::eventual::request::Operations;
use ringkv_wire::ids::{NodeId, StoreId};
use ringkv_wire::status::Status;
use serde_json::json;

use crate::demo::Ending;
use crate::demo::cluster::{Action, Setup};
use crate::demo::console::direct::{Call, Reply, Target};
use crate::demo::console::{Report, Request};
use crate::demo::runner::{Runner, answer_of, compare};
use crate::demo::transcript::{Answer, Step};
use crate::monitor::dashboard::Text;
use crate::output::count;

/// The key of `kvctl demo cart`.
pub const KEY: &str = "cart";
/// The cluster of `kvctl demo cart`. It has one key, so more shards would only slow the start.
pub const SETUP: Setup = Setup {
    shards: Some(2),
    keyspaces: &[("orders", None), ("carts", Some(Resolve::Siblings)), ("items", Some(Resolve::Set))],
    call_timeout: None,
};
/// The time for which the client waits for a reply. A slow write must not be sent again while it is in progress,
/// because it could then arrive after the write that replaces it.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(30);

/// Runs `kvctl demo cart`.
pub async fn run(run: &Runner<'_>) -> anyhow::Result<Ending> {
    run.out.set_status("waiting for the cluster");
    let result = conflict(run).await;
    let passed = run.out.has_passed();
    let seconds = run.out.elapsed_secs();
    let verdict = match result {
        Ok(_) => format!("PASSED in {seconds:.1} s: no acknowledged write was lost."),
        Err(error) if passed => return Err(error),
        Err(error) => format!("FAILED: {error:#}."),
    };
    let json = json!({"passed": passed, "seconds": seconds, "steps": run.out.to_json()});
    Ok(Ending { passed, verdict, json: format!("{json:#}") })
}

/// Runs the steps, up to the first one that fails. Returns the conclusion.
pub async fn conflict(run: &Runner<'_>) -> anyhow::Result<&'static str> {
    let cart = Cart { run, replicas: run.replicas("carts")?, compares: run.out.is_for_terminal() };
    let alone = cart.replicas[0].to_string();
    let other = cart.replicas[1].to_string();
    let nodes = run.demo.processes().count();
    if cart.compares {
        cart.introduce().await?;
    }
    let text = format!("A cart is in an eventual keyspace. Node {alone} has one of its replicas, and is cut off.");
    run.act(text, Action::Isolate { node: alone.clone() }).await?;
    let text = format!("One customer puts milk into the empty cart at {other}.");
    cart.add(text, Request { via: Some(other), w: Some(2), ..run.put("milk") }, nodes - 1).await?;
    let text = format!("Another one puts eggs into it at {alone}, which accepts the write alone at W = 1.");
    cart.add(text, Request { via: Some(alone.clone()), w: Some(1), ..run.put("eggs") }, 1).await?;
    if cart.compares {
        cart.inspect(["eggs", "milk", "milk"]).await?;
        cart.write_strong().await?;
    }

    run.act(format!("Node {alone} is reconnected."), Action::Rejoin { node: alone }).await?;
    let text = "Neither write has seen the other, so a read returns both.";
    let context = cart.read(text, None, &["eggs", "milk"]).await?;
    if cart.compares {
        run.expect("The strong keyspace has only the majority's write.", within("orders", run.get()), &["milk"])
            .await?;
    }
    let text = "The shop merges the siblings, and writes the result with the context of that read.";
    let merge = Request { context, w: Some(cart.replicas.len() as i64), ..run.put("eggs+milk") };
    run.check(text, within("carts", merge), |report| stored(report, nodes)).await?;
    if cart.compares {
        cart.inspect(["eggs+milk"; 3]).await?;
    } else {
        cart.read("The cart has one value again.", None, &["eggs+milk"]).await?;
    }
    Ok("Both sides accepted writes, and neither write was lost.")
}

struct Cart<'a> {
    run: &'a Runner<'a>,
    /// The nodes that hold the cart. The first one is cut off.
    replicas: Vec<NodeId>,
    /// Whether the run includes the set and the strong key.
    compares: bool,
}

impl Cart<'_> {
    /// Shows the keyspaces that the founding has created, and that they are empty.
    async fn introduce(&self) -> anyhow::Result<()> {
        let text = "Three nodes, n1, n2 and n3, run on this machine. They reach each other through the demo's relays.";
        self.run.say(text, None).await;
        for (name, resolve) in SETUP.keyspaces {
            let mode = resolve.map_or("strong".to_owned(), |resolve| format!("eventual --resolve {resolve}"));
            let created = Answer { result: "created".into(), passed: true };
            self.show("", &format!("keyspace create {name} --mode {mode}"), created).await?;
        }
        self.read("", Some(self.replicas[0].to_string()), &[]).await.map(drop)
    }

    /// Adds an item, on a side of the partition that has `reachable` nodes.
    async fn add(&self, text: String, put: Request, reachable: usize) -> anyhow::Result<()> {
        self.run.check(text, within("carts", put.clone()), |report| stored(report, reachable)).await?;
        if self.compares {
            self.run.check("", within("items", put), |report| stored(report, reachable)).await?;
        }
        Ok(())
    }

    /// Reads from all replicas, because a quorum might miss the one that was cut off. Returns the siblings' context.
    async fn read(&self, text: &str, via: Option<String>, expected: &[&str]) -> anyhow::Result<Option<String>> {
        let get = Request { via, r: Some(self.replicas.len() as i64), ..self.run.get() };
        let judge = |report: &Report| {
            let mut answer = compare(&report.values, "sibling", expected);
            if let Some(context) = report.context.as_ref().filter(|_| !expected.is_empty()) {
                answer.result += &format!("\ncontext {context}");
            }
            answer
        };
        let context = self.run.check(text, within("carts", get.clone()), judge).await?.context;
        if self.compares {
            self.run.check("", within("items", get), |report| compare(&report.values, "element", expected)).await?;
        }
        Ok(context)
    }

    async fn write_strong(&self) -> anyhow::Result<()> {
        let text = "The strong keyspace accepts writes only on the side of the majority.";
        let committed = |report: &Report| Answer { result: "committed by n2 and n3".into(), passed: report.ok };
        self.run.check(text, Request { keyspace: "orders".into(), ..self.run.put("milk") }, committed).await?;
        let put = || async {
            let reply = self.ask(self.replicas[0], "orders", Call::Write(Some("eggs".into()))).await?.header;
            let (result, passed) = match (reply.status, reply.leader) {
                (Status::NotLeader, None) => ("refused: n1 has no leader, and cannot elect one alone", true),
                (Status::Ok, _) => ("accepted by n1", false),
                // n1 has not noticed the cut yet. n2 and n3 have committed a later entry, so this write cannot commit.
                (status, _) => bail!("n1 still knows a leader, and answers: {status}"),
            };
            Ok(Answer { result: result.into(), passed })
        };
        let text = "A client that reaches only n1 is refused.";
        self.show(text, "put cart eggs --keyspace orders", answer_of(put).await).await
    }

    /// Waits until n1, n2 and n3 each hold one value of the cart, and it is the `expected` one.
    async fn inspect(&self, expected: [&str; 3]) -> anyhow::Result<()> {
        let inspect = || async {
            let mut lines = Vec::new();
            let mut passed = true;
            for (&node, expected) in self.replicas.iter().zip(expected) {
                let reply =
                    self.ask(node, "carts", Call::Eventual(Operations::Inspect(vec![KEY.into()]), None)).await?;
                let values = reply.object.iter().flat_map(|object| object.values()).map(|value| Text::new(&value));
                let answer = compare(&values.collect::<Vec<_>>(), "value", &[expected]);
                lines.push(format!("{node} has {}", answer.result));
                passed &= answer.passed;
            }
            ensure!(passed, "{}", lines.join("\n"));
            Ok(Answer { result: lines.join("\n"), passed })
        };
        self.show("", "inspect cart --keyspace carts", answer_of(inspect).await).await
    }

    /// Sends `call` to one node, and returns its raw reply.
    async fn ask(&self, node: NodeId, keyspace: &str, call: Call) -> anyhow::Result<Reply> {
        let survey = self.run.demo.survey();
        let target = Target::new(&survey.map, keyspace, KEY.into())?;
        target.send(StoreId::new(node.0, 0), &call, ATTEMPT_TIMEOUT).await.map_err(|error| error.cause)
    }

    async fn show(&self, text: &str, arguments: &str, answer: Answer) -> anyhow::Result<()> {
        let command = Some(format!("kvctl {arguments}"));
        self.run.show(Step { text: text.to_owned(), command, report: None, answer: Some(answer) }).await
    }
}

fn within(keyspace: &str, request: Request) -> Request {
    Request { keyspace: keyspace.to_owned(), attempt_timeout: Some(ATTEMPT_TIMEOUT), ..request }
}

/// Describes a write. More copies than `reachable` nodes would mean that the cut leaks.
fn stored(report: &Report, reachable: usize) -> Answer {
    // On a slow machine, the coordinator may stop waiting for the other nodes. The write then spreads later.
    let rest = if report.ok { "" } else { " so far" };
    Answer { result: format!("stored on {}{rest}", count(report.copies, "node")), passed: report.copies <= reachable }
}
