//! The six guided scenarios. Each starts and ends with a healthy cluster.

use anyhow::Context;
use ringkv_wire::ids::NodeId;
use serde::{Deserialize, Serialize};

use super::{bank, cart};
use crate::demo::cluster::{Action, NODES_MAX};
use crate::demo::console::Request;
use crate::demo::runner::Runner;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Id {
    LeaderDies,
    MinorityLeader,
    StaleRead,
    Cart,
    Bank,
    Join,
}

/// The scenarios, each with its title and its summary, in the order of [`Id`].
pub const CATALOG: [(Id, &str, &str); 6] = [
    (Id::LeaderDies, "The leader dies", "Kill the leader of a key. The others elect a new one, and keep the value."),
    (Id::MinorityLeader, "A minority leader cannot serve", "Cut a leader off. It neither commits nor serves reads."),
    (Id::StaleRead, "A stale read", "A follower that is cut off returns an old value, but only at level any."),
    (Id::Cart, "The cart conflict", "Both sides of a partition write to one cart, and both writes survive."),
    (Id::Bank, "Transfers survive kills", "Nodes die under transfers between shards. The total stays the same."),
    (Id::Join, "A node joins", "A new node receives its share of the replicas, while the load goes on."),
];

/// Heals the cluster, runs the scenario `id`, and waits until the cluster is healthy again.
pub async fn run(id: Id, run: &Runner<'_>) -> anyhow::Result<()> {
    let healed = run.demo.act(Action::Heal).await?;
    if healed.command.is_some() || !run.is_whole(&run.demo.survey()) {
        run.say("The scenario first waits for a healthy cluster.", healed.command).await;
    }
    run.settle().await?;
    let conclusion = match id {
        Id::LeaderDies => leader_dies(run).await?,
        Id::MinorityLeader => minority_leader(run).await?,
        Id::StaleRead => stale_read(run).await?,
        Id::Cart => cart::conflict(run).await?,
        Id::Bank => bank::transfers(run).await?,
        Id::Join => join(run).await?,
    };
    run.settle().await?;
    run.say(format!("The cluster is healthy again. {conclusion}"), None).await;
    Ok(())
}

/// Returns `request` from a client that reaches only `node`.
fn only_at(node: NodeId, request: Request) -> Request {
    Request { via: Some(node.to_string()), only_via: true, ..request }
}

async fn leader_dies(run: &Runner<'_>) -> anyhow::Result<&'static str> {
    run.expect("A client writes \"paid\". The leader replies once a majority has it.", run.put("paid"), &[]).await?;
    let old = run.leader(None).await?;
    let node = old.to_string();
    run.act(format!("{old} leads the key's shard, and is killed."), Action::Kill { node: node.clone() }).await?;
    let new = run.leader(Some(old)).await?;
    run.say(format!("The followers have missed its heartbeats, and have elected {new}."), None).await;
    run.expect("The new leader has the value.", run.get(), &["paid"]).await?;
    run.expect("The remaining majority also accepts writes.", run.put("shipped"), &[]).await?;
    run.act(format!("{old} restarts, and catches up from the leader's log."), Action::Restart { node }).await?;
    Ok("An acknowledged write survives the death of its leader.")
}

async fn minority_leader(run: &Runner<'_>) -> anyhow::Result<&'static str> {
    run.expect("A client writes \"open\".", run.put("open"), &[]).await?;
    let old = run.leader(None).await?;
    let node = old.to_string();
    let text = format!("{old} leads the key's shard, and is cut off from the other nodes.");
    let cut = run.demo.act(Action::Isolate { node: node.clone() }).await?;
    let put = only_at(old, run.put("cancelled"));
    // The write follows the cut at once, before the leader has noticed it.
    let ((), report) = tokio::join!(run.say(text, cut.command), run.send(&put));
    let text = format!("A client that reaches only {old} tries to write. Without a majority, nothing commits.");
    run.expect_refusal(text, report).await?;
    let new = run.leader(Some(old)).await?;
    run.expect(format!("The majority has elected {new}, and accepts \"paid\"."), run.put("paid"), &[]).await?;
    let text = format!("{old} still has \"open\". Its lease has expired, so it does not serve that old value.");
    run.expect_refusal(text, run.send(&only_at(old, run.get())).await).await?;
    run.act(format!("{old} is reconnected, and learns of the newer term."), Action::Rejoin { node }).await?;
    let request = Request { via: Some(old.to_string()), ..run.get() };
    run.expect(format!("A read that is sent to {old} now returns the majority's value."), request, &["paid"]).await?;
    Ok("Only the side with the majority serves a strong keyspace.")
}

async fn stale_read(run: &Runner<'_>) -> anyhow::Result<&'static str> {
    run.expect("A client writes \"old\".", run.put("old"), &[]).await?;
    let leader = run.leader(None).await?;
    let follower =
        run.replicas("default")?.into_iter().rfind(|&node| node != leader).context("the key has no follower")?;
    let node = follower.to_string();
    let read = |level: &str| only_at(follower, Request { level: Some(level.to_owned()), ..run.get() });
    run.wait_for_value(&read("any"), "old").await?;
    let text = format!("The follower {follower} has the value, and is cut off from the other nodes.");
    run.act(text, Action::Isolate { node: node.clone() }).await?;
    run.expect("The majority replaces the value by \"new\".", run.put("new"), &[]).await?;
    run.expect(format!("At level any, {follower} answers from its own copy: a stale read."), read("any"), &["old"])
        .await?;
    // A visitor can step faster than the copy ages.
    tokio::time::sleep(std::time::Duration::from_millis(400)).await;
    let text = format!("With a bound of 200 ms, {follower} refuses: it cannot prove that its copy is that recent.");
    run.expect_refusal(text, run.send(&read("bounded:200ms")).await).await?;
    run.expect("A linearizable read goes to the leader, and is never stale.", run.get(), &["new"]).await?;
    run.act(format!("{follower} is reconnected."), Action::Rejoin { node }).await?;
    run.wait_for_value(&read("any"), "new").await?;
    run.expect(format!("{follower} has caught up."), read("any"), &["new"]).await?;
    Ok("Level any stays available in a partition, at the price of old values.")
}

async fn join(run: &Runner<'_>) -> anyhow::Result<&'static str> {
    if run.demo.processes().count() >= NODES_MAX {
        let node = run.demo.survey().map.nodes.last().context("the cluster has no nodes")?.id;
        let text = format!("The demo runs at most {NODES_MAX} nodes, so {node} leaves first.");
        run.act(text, Action::Drain { node: node.to_string() }).await?;
        run.wait("the drain", |_| (run.demo.processes().count() < NODES_MAX).then_some(())).await?;
        run.settle().await?;
    }
    run.expect("A client writes \"paid\".", run.put("paid"), &[]).await?;
    let new = run.join().await?;
    let map = &run.demo.survey().map;
    let all: usize = map.shards.iter().map(|shard| shard.replicas.len()).sum();
    let text = format!("{new} now has {} of the cluster's {all} replicas.", map.replica_count(new));
    run.say(text, Some("kvctl node list".to_owned())).await;
    run.expect("The value is still there.", run.get(), &["paid"]).await?;
    Ok("The new node stays until you drain it.")
}
