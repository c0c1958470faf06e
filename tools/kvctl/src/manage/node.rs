//! `kvctl node`: lists, drains and removes nodes, and tells whether they can stop. This module also finds the node that
//! an argument names.

mod can_stop;
pub mod delivery;
mod list;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use ringkv::{ClusterMap, NodeId};
use ringkv_wire::address::Address;
use ringkv_wire::msg::admin::Command;
use ringkv_wire::ring::topology::NodeInfo;
use serde_json::json;

use crate::ClusterArgs;
use crate::admin::{Admin, refused};
use crate::manage::moves::watch::{Goal, watch};
use crate::output::{print_result, table};

#[derive(Debug, clap::Subcommand)]
pub enum NodeCommand {
    /// List the nodes with their state in the cluster map, their replicas, and their gossip state and phi.
    ///
    /// The state is `active`, `draining`, `dead` (down for so long that its replicas are rebuilt elsewhere) or
    /// `replaced` (a new node has its name or address). The counts leave out the meta group, which has its own column.
    ///
    /// Exit code: 0 if every node answers, has no failed store and is alive in every view, 1 if not, 2 if the cluster
    /// cannot be reached. A down node without replicas does not count.
    List {
        /// Also show each node's gossip counters, such as its dropped datagrams.
        #[arg(long)]
        counters: bool,
    },
    /// Create a token with which new nodes join a secured cluster. Any number of nodes can use it until it expires.
    ///
    /// Its holder can become a node, and so read and change everything. `kvctl token revoke` ends it early.
    Token {
        /// The time for which the token is valid.
        #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = humantime::parse_duration)]
        ttl: Duration,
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
        #[arg(required = true, value_name = "NODE")]
        nodes: Vec<String>,
        /// Ask again until the answer is yes, for up to this time, e.g. 5m.
        #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration)]
        wait: Option<Duration>,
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
        #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration, conflicts_with = "no_wait")]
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
        #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration, conflicts_with = "force")]
        timeout: Option<Duration>,
    },
}

/// Runs `kvctl node`.
pub async fn run(command: NodeCommand, args: &ClusterArgs) -> anyhow::Result<ExitCode> {
    let node = match &command {
        NodeCommand::List { counters } => return list::run(args, *counters).await,
        NodeCommand::Token { ttl, join_token_out } => {
            return crate::security::tls::join::print_token(args, *ttl, join_token_out.as_deref()).await;
        }
        NodeCommand::Join { data_dir } => return crate::security::tls::join::hand_over(args, data_dir).await,
        NodeCommand::CanStop { nodes, wait } => return can_stop::run(args, nodes, *wait).await,
        NodeCommand::Drain { node, .. } | NodeCommand::Remove { node, .. } => node,
    };
    let mut admin = Admin::connect(args).await?;
    let (id, name) = find(&admin.map, node).map(|node| (node.id, label(node)))?;
    let (epoch, state, text) = match command {
        NodeCommand::Drain { cancel: true, .. } => {
            (admin.apply(Command::Activate(id)).await?, "active", format!("{name} is no longer draining."))
        }
        NodeCommand::Drain { no_wait: true, .. } => {
            let text = format!("{name} is draining. `kvctl moves` shows the progress.");
            (admin.apply(Command::Drain(id)).await?, "draining", text)
        }
        NodeCommand::Drain { timeout, .. } => {
            admin.apply(Command::Drain(id)).await?;
            ringkv_process::errln!(
                "Draining {name}. Ctrl-C ends the wait, and `kvctl node drain --cancel {id}` the drain."
            );
            let text = match wait_for_drain(&mut admin, id, timeout).await {
                Ok(None) => format!("{name} is drained. Remove it with `kvctl node remove {id}`."),
                Ok(Some(refusal)) => format!("{name} is drained, but is not ready for removal ({refusal})."),
                Err(code) => return Ok(code),
            };
            (admin.map.epoch, "drained", text)
        }
        NodeCommand::Remove { force, timeout, .. } => {
            if !force && delivery::is_needed(&admin.map) {
                // Without a meta leader, the command fails here instead of waiting forever.
                admin.plan(Vec::new()).await?;
                // The command below reports a refusal.
                if let Err(code) = delivery::wait(&admin, id, timeout).await {
                    return Ok(code);
                }
            }
            let remove = if force { Command::ForceRemove(id) } else { Command::Remove(id) };
            (admin.apply(remove).await?, "removed", format!("Removed {name} from the cluster."))
        }
        NodeCommand::List { .. }
        | NodeCommand::CanStop { .. }
        | NodeCommand::Token { .. }
        | NodeCommand::Join { .. } => unreachable!("these commands have returned above"),
    };
    print_result(args, json!({"epoch": epoch, "node": id, "state": state}), text);
    Ok(ExitCode::SUCCESS)
}

/// Waits until `node` has no replicas and, if it is running, no undelivered writes. See [`delivery::wait`].
async fn wait_for_drain(admin: &mut Admin, node: NodeId, limit: Option<Duration>) -> Result<Option<String>, ExitCode> {
    let start = Instant::now();
    watch(admin, Goal::Drained(node), limit).await?;
    if !delivery::is_needed(&admin.map) {
        return Ok(None);
    }
    delivery::wait(admin, node, limit.map(|limit| limit.saturating_sub(start.elapsed()))).await
}

/// Returns the node's ID and name, as in `n4 (db4)`.
pub fn label(node: &NodeInfo) -> String {
    format!("{} ({})", node.id, node.name)
}

/// Returns the number of replicas that the map lists on `node`, including that of the meta group.
pub fn replica_count(map: &ClusterMap, node: NodeId) -> usize {
    map.shards.iter().flat_map(|shard| shard.stores()).filter(|store| store.node == node).count()
}

/// Returns the only node whose ID (`4` or `n4`), name or address is `text`. The error lists the nodes.
pub fn find<'m>(map: &'m ClusterMap, text: &str) -> anyhow::Result<&'m NodeInfo> {
    let id = text.strip_prefix('n').unwrap_or(text).parse().ok().map(NodeId);
    let address = text.parse::<Address>().ok();
    let has_address =
        |node: &NodeInfo| address.iter().any(|a| *a == node.address || Some(a) == node.client_address.as_ref());
    let found: Vec<_> = map.nodes.iter().filter(|n| Some(n.id) == id || n.name == text || has_address(n)).collect();
    let (problem, listed) = match found[..] {
        [node] => return Ok(node),
        [] if id.is_some_and(|id| map.is_removed(id)) => ("was removed; the nodes are", map.nodes.iter().collect()),
        [] => ("is not the ID, name or address of a node; the nodes are", map.nodes.iter().collect()),
        _ => ("is ambiguous; give an ID or address that only one of these nodes has", found),
    };
    let mut nodes = table(["node", "name", "address", "state"]);
    for node in listed {
        nodes.add_row([node.id.to_string(), node.name.clone(), node.address.to_string(), node.state.to_string()]);
    }
    Err(refused(format!("`{text}` {problem}:\n{}", nodes.trim_fmt())))
}

#[cfg(test)]
mod tests {
    use super::*;
    use ringkv_wire::ids::ClusterId;

    #[test]
    fn a_node_is_found_by_id_name_or_address_unless_that_is_ambiguous() {
        let node = |(id, name): (u32, &str)| NodeInfo {
            name: name.to_owned(),
            ..NodeInfo::new(NodeId(id), format!("db{id}:7400").parse().unwrap(), 1)
        };
        let nodes = [(1, "n1"), (2, "twin"), (3, "twin"), (5, "n2"), (6, "six")].map(node);
        let map = ClusterMap::from_members(ClusterId([1; 16]), &nodes, &[], &[]);
        for (text, id) in [("1", 1), ("n1", 1), ("2", 2), ("db3:7400", 3), ("six", 6)] {
            assert_eq!(find(&map, text).unwrap().id, NodeId(id), "{text}");
        }
        for (text, problem) in [("twin", "ambiguous"), ("n2", "ambiguous"), ("4", "was removed"), ("7", "is not")] {
            let error = find(&map, text).unwrap_err().to_string();
            assert!(error.contains(problem) && error.contains("db2:7400"), "{error}");
        }
    }
}
