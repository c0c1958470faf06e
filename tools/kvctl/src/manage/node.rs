//! `kvctl node`: lists, restarts, drains, removes and evicts nodes, and tells whether they can stop.

mod can_stop;
mod list;
mod restart;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use ringkv_admin::wait::{Delivery, Until, Wait, WaitError};
use ringkv_admin::{Admin, AdminError, NodeId};
use ringkv_process::errln;
use serde_json::json;

use super::moves::watch::{self, watch};
use super::wait;
use crate::ClusterArgs;
use crate::cli::times::parse_duration;
use crate::monitor::scope::Scope;
use crate::output::print_result;
use crate::security::tls::rotate::{EvictArgs, evict};

#[derive(Debug, clap::Subcommand)]
pub enum NodeCommand {
    /// List the nodes with their state in the cluster map, their replicas, and their gossip state and phi.
    ///
    /// The state is `active`, `draining`, `dead` (down for so long that its replicas are rebuilt elsewhere),
    /// `replaced` (a new node has its name) or `evicted`. The counts leave out the meta group, which has its
    /// own column.
    ///
    /// Exit code: 0 if every node answers, has no failed store and is alive in every view, 1 if not, 2 if the cluster
    /// cannot be reached. A down node without replicas does not count.
    List {
        /// Also show each node's gossip counters, such as its dropped datagrams.
        #[arg(long)]
        counters: bool,
        #[command(flatten)]
        scope: Scope,
    },
    /// Create a token with which a new node joins a secured cluster.
    ///
    /// Its holder can become a node, and so read and change everything. `kvctl token revoke` ends it early.
    Token {
        /// The time for which the token is valid.
        #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = parse_duration)]
        ttl: Duration,
        /// The number of nodes that can join with the token.
        #[arg(long, value_name = "NODES", default_value_t = 1)]
        uses: u32,
        /// Write the token to this file instead of printing it.
        #[arg(long, value_name = "FILE")]
        join_token_out: Option<PathBuf>,
    },
    /// Give a join token from standard input to the node that waits on this host with `kvnode --tls`.
    ///
    /// Exit code: 0 if the node has joined, 1 if the token is refused or the node has a cluster, 2 if the node or the
    /// cluster cannot be reached, 3 if the node has not joined after 60 s.
    Join {
        /// The node's data directory.
        #[arg(long, value_name = "DIR")]
        data_dir: PathBuf,
    },
    /// Tell whether every shard stays available if these nodes stop now. The command stops nothing.
    ///
    /// Each Raft shard and the meta group must keep a majority, and each eventual shard the R and W of its keyspaces.
    /// A replica counts only if it answers, is intact, is in contact with the others and is not far behind. If the
    /// command cannot know, the answer is no.
    #[command(after_long_help = can_stop::EXIT_CODES)]
    CanStop {
        /// The ID (4 or n4), name or address of each node that would be down at the same time.
        #[arg(required_unless_present = "rack", value_name = "NODE")]
        nodes: Vec<String>,
        /// All nodes of this rack or zone would be down. May be repeated.
        #[arg(long, value_name = "NAME")]
        rack: Vec<String>,
        /// Ask again for up to this time, e.g. 5m, until the answer is yes or waiting cannot change it.
        #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
        wait: Option<Duration>,
        /// Accept the outage of shards that need all of their replicas, such as those with only 1 or 2.
        #[arg(long)]
        allow_outage: bool,
    },
    /// Restart or upgrade the nodes one at a time, while every shard stays available.
    ///
    /// For each node, the command waits until `can-stop` says yes, runs your command, and waits until the node has
    /// restarted and caught up. It halts if a node does not return. A node that is down goes first, and then the one
    /// that has run for the longest, so a repeated command goes on where the last one has ended. A second run waits for
    /// the first.
    #[command(after_long_help = restart::HELP)]
    Restart(restart::RestartArgs),
    /// Move all leaders off a node, or let them return. The node keeps its replicas.
    ///
    /// The setting survives restarts. The node still leads a shard that no other replica can lead.
    Leaders {
        /// The node's ID (4 or n4), name or address.
        node: String,
        /// Whether the node should lead its share of the shards.
        #[arg(value_parser = ["on", "off"])]
        setting: String,
    },
    /// Move all replicas off a node, so that it can be removed.
    ///
    /// The command shows the progress until the node is empty, and says why if the drain is stuck. Ctrl-C ends only the
    /// wait; run the command again to resume it. The node may be down. The drain is refused if fewer nodes would remain
    /// than a keyspace has replicas. `kvctl plan --drain NODE` shows the moves beforehand.
    ///
    /// In a cluster with eventual keyspaces, the command also waits until a running node has delivered its hints and
    /// the writes that only it holds.
    ///
    /// Exit code: 0 if the node is empty, 1 if the drain is refused or someone cancels it, 2 if the cluster cannot be
    /// reached, 3 after --timeout, 5 if the drain may or may not have started, 130 after Ctrl-C.
    Drain {
        /// The node's ID (4 or n4), name or address.
        node: String,
        /// Start the drain and return at once.
        #[arg(long)]
        no_wait: bool,
        /// Stop waiting after this time, e.g. 10m. The drain goes on.
        #[arg(long, value_name = "DURATION", value_parser = parse_duration, conflicts_with = "no_wait")]
        timeout: Option<Duration>,
        /// Cancel the drain. The node becomes active, and receives its share of the replicas again.
        #[arg(long, conflicts_with_all = ["no_wait", "timeout"])]
        cancel: bool,
    },
    /// Remove a node that has no replicas, because it is drained or dead.
    ///
    /// The node's process exits if it is running. Its data directory can never rejoin; with an empty directory, the
    /// machine joins as a new node.
    ///
    /// In a cluster with eventual keyspaces, the command first waits until the node has delivered its hints and the
    /// writes that only it holds. A node that is down cannot do that; start it, or pass --force.
    Remove {
        /// The node's ID (4 or n4), name or address.
        node: String,
        /// Do not wait for undelivered writes to eventual keyspaces. Those that only this node holds are lost.
        #[arg(long)]
        force: bool,
        /// Stop waiting for undelivered writes after this time, e.g. 10m, and exit with 3. The node then stays.
        #[arg(long, value_name = "DURATION", value_parser = parse_duration, conflicts_with = "force")]
        timeout: Option<Duration>,
    },
    /// Expel a node at once, such as a stolen one, and replace the secrets that it knew.
    ///
    /// The node may be running or down, and the cluster needs no spare. No member talks to it any more, and its
    /// replicas are rebuilt where there is room. Writes to eventual keyspaces that only it holds are lost. A secured
    /// cluster gets a new CA and gossip key, and revokes all join tokens and the tokens that stem from `kvctl token
    /// recover` on that node. Pass --seeds with only the nodes that you trust.
    ///
    /// Exit code: 0 if all other nodes refuse the node and have the new secrets, 1 if the command is refused, 2 if the
    /// cluster cannot be reached, 3 if a node does not know of it yet; that node learns of it on its return.
    Evict(EvictArgs),
}

/// Runs `kvctl node`.
pub async fn run(command: NodeCommand, args: &ClusterArgs) -> anyhow::Result<ExitCode> {
    let node = match &command {
        NodeCommand::List { counters, scope } => return list::run(args, *counters, scope).await,
        NodeCommand::Token { ttl, uses, join_token_out } => {
            return crate::security::tls::join::print_token(args, (*ttl, *uses), join_token_out.as_deref()).await;
        }
        NodeCommand::Join { data_dir } => return crate::security::tls::join::hand_over(args, data_dir).await,
        NodeCommand::Evict(options) => return evict(args, options).await,
        NodeCommand::CanStop { nodes, rack, wait, allow_outage } => {
            return can_stop::run(args, rack, nodes, *wait, *allow_outage).await;
        }
        NodeCommand::Restart(options) => return restart::run(args, options).await,
        NodeCommand::Drain { node, .. } | NodeCommand::Remove { node, .. } | NodeCommand::Leaders { node, .. } => node,
    };
    let mut admin = args.connect().await?;
    let (id, name) = admin.node(node).map(|node| (node.id, node.label()))?;
    let (epoch, state, text) = match command {
        NodeCommand::Leaders { setting, .. } if setting == "off" => {
            let text = format!("{name} hands over its leaders. `kvctl node leaders {id} on` lets them return.");
            (admin.evict_leaders(id, true).await?, "leaders_off", text)
        }
        NodeCommand::Leaders { .. } => {
            (admin.evict_leaders(id, false).await?, "leaders_on", format!("Leaders return to {name} within a minute."))
        }
        NodeCommand::Drain { cancel: true, .. } => {
            (admin.cancel_drain(id).await?, "active", format!("{name} is no longer draining."))
        }
        NodeCommand::Drain { no_wait: true, .. } => {
            let text = format!("{name} is draining. `kvctl moves` shows the progress.");
            (admin.drain(id).await?, "draining", text)
        }
        NodeCommand::Drain { timeout, .. } => {
            admin.drain(id).await?;
            errln!("Draining {name}. Ctrl-C ends the wait, and `kvctl node drain --cancel {id}` the drain.");
            let mut wait = wait::start(timeout);
            watch(&mut admin, Until::Drained(id), &mut wait).await.map_err(watch::explain)?;
            let text = match await_delivery(&admin, id, &mut wait).await? {
                None => format!("{name} is drained. Remove it with `kvctl node remove {id}`."),
                Some(refusal) => format!("{name} is drained, but is not ready for removal ({refusal})."),
            };
            (admin.map.epoch, "drained", text)
        }
        NodeCommand::Remove { force, timeout, .. } => {
            if !force && admin.map.has_eventual_pool() {
                // Without a meta leader, the command fails here instead of waiting forever.
                admin.plan(Vec::new()).await?;
                // The command below reports a refusal.
                await_delivery(&admin, id, &mut wait::start(timeout)).await?;
            }
            let epoch = if force { admin.force_remove(id).await? } else { admin.remove(id).await? };
            (epoch, "removed", format!("Removed {name} from the cluster."))
        }
        NodeCommand::List { .. }
        | NodeCommand::CanStop { .. }
        | NodeCommand::Restart(_)
        | NodeCommand::Token { .. }
        | NodeCommand::Evict(_)
        | NodeCommand::Join { .. } => unreachable!("these commands have returned above"),
    };
    print_result(args, json!({"epoch": epoch, "node": id, "state": state}), text);
    Ok(ExitCode::SUCCESS)
}

/// Waits until `node` has no undelivered writes. If the cluster would refuse to remove it, returns the reason.
async fn await_delivery(admin: &Admin, node: NodeId, wait: &mut Wait) -> anyhow::Result<Option<String>> {
    if !admin.map.has_eventual_pool() {
        return Ok(None);
    }
    errln!("Waiting until {node} has delivered its writes to eventual keyspaces. `kvctl status` shows what is left.");
    match wait.observe(&mut Delivery::new(admin, node), wait::print_changes("Still waiting")).await {
        Ok(()) => Ok(None),
        Err(WaitError::Failed(AdminError::Refused(reason))) => Ok(Some(reason)),
        Err(error) => {
            let advice = format!("{node} may still hold undelivered writes, so keep it running and repeat the command");
            Err(wait::explain(error, &advice))
        }
    }
}
