//! The node processes and their links, and the faults that can be injected into them.
//!
//! Each fault returns a sentence, and the command that has the same effect on real hosts.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use ringkv_admin::{Survey, health};
use ringkv_testbed::{Cluster, Node, Relays, SpawnOptions};
use ringkv_wire::address::Address;
use ringkv_wire::ids::NodeId;
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::demo::DemoArgs;
use crate::output::{count, names, word};

/// The most nodes that the page runs at a time.
pub const NODES_MAX: usize = 9;

/// The effect of an action.
#[derive(Debug)]
pub struct Done {
    /// A sentence that describes the effect.
    pub message: String,
    /// The equivalent command, unless there was nothing to do.
    pub command: Option<String>,
}

/// The processes and the relays between them.
pub struct Processes {
    pub cluster: Cluster,
    relays: Relays,
    /// Whether the nodes have links that can be cut. Relays would distort a measurement.
    has_relays: bool,
    /// The node ID of each process that the map has listed, by number.
    ids: BTreeMap<u32, NodeId>,
    /// The ID that the cluster gives to the next node.
    next_id: NodeId,
    /// The numbers of the new nodes that have not reported as members yet.
    joining: BTreeSet<u32>,
    /// The nodes that the demo removes once they are drained.
    pub draining: BTreeSet<NodeId>,
    /// Whether the demo has ended. A request that is still running must not start a node then.
    is_stopped: bool,
}

impl Done {
    pub fn new(message: String, command: String) -> Done {
        Done { message, command: Some(command).filter(|command| !command.is_empty()) }
    }
}

impl Processes {
    /// Starts the nodes in `dir`. They wait for the command that founds the cluster.
    pub fn start(args: &DemoArgs, kvnode: PathBuf, dir: &Path) -> anyhow::Result<Processes> {
        let mut cluster = Cluster::new(kvnode, dir.to_owned(), args.nodes)?;
        cluster.set_flag("--io-backend", word(args.io_backend));
        // With `--ui`, the nodes outlive Ctrl-C, so that the checker can read its writes once more.
        cluster.options =
            SpawnOptions { ignores_terminal: args.keep || args.ui, outlives_parent: args.keep, cpu: None };
        let (relays, ids, joining, draining) = Default::default();
        let has_relays = args.ui || args.scenario.is_some();
        let next_id = NodeId(u32::from(args.nodes) + 1);
        let mut processes =
            Processes { cluster, relays, has_relays, ids, next_id, joining, draining, is_stopped: false };
        // The founding assigns the IDs in the order of the names.
        (1..next_id.0).try_for_each(|number| processes.launch(number, NodeId(number)))?;
        Ok(processes)
    }

    /// Starts a node for the first time. Its name is the `id` that it will get, so that it has only one.
    fn launch(&mut self, number: u32, id: NodeId) -> anyhow::Result<()> {
        let node = self.cluster.node_mut(number);
        node.name = id.to_string();
        node.data_dir.set_file_name(&node.name);
        if self.has_relays {
            self.cluster.route_through(&mut self.relays)?;
        }
        self.cluster.start(number)
    }

    /// Learns the IDs of new nodes, and deletes the removed ones.
    pub(super) fn update(&mut self, Survey { map, replies, .. }: &Survey) {
        self.relays.identify(map);
        self.next_id = map.next_node;
        let numbers: Vec<_> = self.cluster.nodes().iter().map(|node| (node.number, node.address, node.relay)).collect();
        for (number, address, relay) in numbers {
            if let Some(info) = map.nodes.iter().find(|info| info.address.socket_addr() == relay.or(Some(address))) {
                self.ids.insert(number, info.id);
                self.joining.retain(|&joining| joining != number || !health::answers(info, replies));
            } else if let Some(&id) = self.ids.get(&number).filter(|&&id| map.is_removed(id)) {
                let _files_go_with_the_demo = self.cluster.destroy(number);
                relay.into_iter().for_each(|relay| self.relays.remove(relay));
                self.ids.remove(&number);
                self.joining.remove(&number);
                self.draining.remove(&id);
            }
        }
        let is_joining = |node: &Node| self.joining.contains(&node.number) && node.pid().is_some();
        self.relays.set_joining(self.cluster.nodes().iter().any(is_joining));
    }

    /// Returns a sentence for each node that has exited by itself since the last call.
    pub fn reap(&mut self) -> Vec<String> {
        let exits: Vec<_> = std::iter::from_fn(|| self.cluster.reap()).collect();
        let describe = |node: &Node| {
            let (_, status) = exits.iter().find(|(number, _)| *number == node.number)?;
            // A node exits by itself when it is removed.
            let is_expected = self.id(node).is_some_and(|id| self.draining.contains(&id));
            let name = node.name.clone();
            let log = node.log_path();
            (!is_expected).then(|| format!("The process of {name} has ended ({status}). Its log is {}.", log.display()))
        };
        self.cluster.nodes().iter().filter_map(describe).collect()
    }

    /// Returns the `nodes` and the `cut_links` of the page's state.
    pub fn to_json(&self) -> (Value, Value) {
        let node = |node: &Node| {
            let is_isolated = self.id(node).is_some_and(|id| self.relays.is_isolated(id));
            let id = self.id(node).map(|id| id.to_string());
            json!({"id": id, "name": node.name, "process": state(node), "pid": node.pid(), "is_isolated": is_isolated})
        };
        let links = self.relays.cut_links().into_iter().map(|(a, b)| json!([a.to_string(), b.to_string()]));
        (self.cluster.nodes().iter().map(node).collect(), links.collect())
    }

    /// Returns the number of nodes, including the stopped ones.
    pub fn count(&self) -> usize {
        self.cluster.nodes().len()
    }

    /// Returns whether every node runs as a member, and no link is cut.
    pub fn is_intact(&self) -> bool {
        self.running().count() == self.count() && self.joining.is_empty() && self.relays.cut_links().is_empty()
    }

    /// Returns the addresses of the nodes that may answer an admin command, with that of `first` in front.
    pub fn admin_addresses(&self, first: Option<NodeId>) -> Vec<Address> {
        let is_connected = |node: &&Node| self.id(node).is_some_and(|id| !self.relays.is_isolated(id));
        let mut nodes: Vec<&Node> = self.running().filter(is_connected).collect();
        nodes.sort_by_key(|node| self.id(node) != first);
        nodes.into_iter().map(|node| node.address.into()).collect()
    }

    fn running(&self) -> impl Iterator<Item = &Node> {
        self.cluster.nodes().iter().filter(|node| state(node) == "running")
    }

    fn id(&self, node: &Node) -> Option<NodeId> {
        self.ids.get(&node.number).copied()
    }

    /// Returns the node whose name is `text`.
    pub fn find(&self, text: &str) -> anyhow::Result<&Node> {
        let nodes = self.cluster.nodes();
        let unknown =
            || format!("No node has this name. The nodes are {}.", names(nodes.iter().map(|node| &node.name)));
        nodes.iter().find(|node| node.name == text).with_context(unknown)
    }

    /// Returns the ID of the node `name`, which must have joined.
    pub fn member(&self, name: &str) -> anyhow::Result<NodeId> {
        self.id(self.find(name)?).with_context(|| format!("{name} has not joined yet. Try again once it has."))
    }

    /// Returns the node `name`, which must have a process, and the ID of that process.
    fn started(&self, name: &str) -> anyhow::Result<(&Node, u32)> {
        let node = self.find(name)?;
        Ok((node, node.pid().with_context(|| format!("{name} is stopped. Restart it first."))?))
    }

    pub fn kill(&mut self, name: &str) -> anyhow::Result<Done> {
        let (node, pid) = self.started(name)?;
        self.cluster.kill(node.number);
        Ok(Done::new(format!("Killed {name}."), format!("kill -9 {pid}")))
    }

    /// Kills a node for good, and deletes its data.
    pub fn destroy(&mut self, text: &str) -> anyhow::Result<()> {
        self.cluster.destroy(self.find(text)?.number)
    }

    pub fn restart(&mut self, name: &str) -> anyhow::Result<Done> {
        let node = self.find(name)?;
        ensure!(node.pid().is_none(), "{name} is {}. Only a stopped node can be restarted.", state(node));
        ensure!(!self.is_stopped, "The demo has ended.");
        self.cluster.start(node.number)?;
        Ok(Done::new(format!("Restarted {name} with its data."), self.start_command(self.find(name)?)))
    }

    /// Pauses or resumes a node.
    pub fn set_paused(&self, name: &str, is_paused: bool) -> anyhow::Result<Done> {
        let (node, pid) = self.started(name)?;
        ensure!(node.is_paused() != is_paused, "{name} is already {}.", state(node));
        let (signal, flag, verb) =
            if is_paused { (Signal::STOP, "STOP", "Paused") } else { (Signal::CONT, "CONT", "Resumed") };
        node.signal(signal);
        Ok(Done::new(format!("{verb} {name}."), format!("kill -{flag} {pid}")))
    }

    pub fn add(&mut self) -> anyhow::Result<Done> {
        ensure!(
            !self.has_relays || self.count() < NODES_MAX,
            "The demo runs at most {NODES_MAX} nodes. Drain one first."
        );
        ensure!(!self.is_stopped, "The demo has ended.");
        let name = self.next_id;
        // Two nodes could join in either order, and swap their IDs.
        ensure!(self.find(&name.to_string()).is_err(), "{name} has not joined yet. Add the next node once it has.");
        let number = self.cluster.add()?;
        self.launch(number, name)?;
        self.joining.insert(number);
        self.relays.set_joining(true);
        let message = format!("Started the new node {name}. It joins as soon as the meta group has a majority.");
        Ok(Done::new(message, self.start_command(self.cluster.node(number))))
    }

    fn start_command(&self, node: &Node) -> String {
        let seed = self.running().find(|seed| seed.number != node.number).unwrap_or(node).address;
        let dir = node.data_dir.trim_prefix(self.cluster.dir()).display();
        format!("kvnode --name {} --data-dir {dir} --listen {} --seeds {seed}", node.name, node.address)
    }

    /// Cuts a node off from all others, or reconnects it.
    pub fn set_isolated(&self, name: &str, is_isolated: bool) -> anyhow::Result<Done> {
        let id = self.member(name)?;
        let was_isolated = self.relays.is_isolated(id);
        if is_isolated {
            ensure!(!was_isolated, "{name} is already isolated.");
            let command = self.change_links(Some(id), |relays| relays.isolate(id));
            return Ok(Done::new(format!("Cut {name} off from the other nodes. Clients still reach it."), command));
        }
        let command = self.change_links(Some(id), |relays| relays.rejoin(id));
        ensure!(was_isolated || !command.is_empty(), "{name} is not isolated.");
        Ok(Done::new(format!("Reconnected {name} to all nodes that are not isolated."), command))
    }

    /// Cuts or restores the link between two nodes.
    pub fn set_cut(&self, node: &str, peer: &str, is_cut: bool) -> anyhow::Result<Done> {
        let a = self.member(node)?;
        let b = self.member(peer)?;
        ensure!(a != b, "A link needs two different nodes.");
        let command = self.change_links(Some(a), |relays| if is_cut { relays.cut(a, b) } else { relays.restore(a, b) });
        let (verb, state) = if is_cut { ("Cut", "cut") } else { ("Restored", "intact") };
        ensure!(!command.is_empty(), "The link between {node} and {peer} is already {state}.");
        Ok(Done::new(format!("{verb} the link between {node} and {peer}."), command))
    }

    /// Restores all links, and resumes or restarts all nodes.
    pub fn heal(&mut self) -> anyhow::Result<Done> {
        let links = self.relays.cut_links().len();
        let mut commands = vec![self.change_links(None, Relays::heal)];
        let nodes: Vec<_> = self.cluster.nodes().iter().map(|node| (node.name.clone(), state(node))).collect();
        for (name, state) in nodes {
            match state {
                "stopped" => commands.extend(self.restart(&name)?.command.map(|command| command + " &")),
                "paused" => commands.extend(self.set_paused(&name, false)?.command),
                _ => {}
            }
        }
        let message = match (links, commands.len() - 1) {
            (0, 0) => "All nodes already run, and no link is cut.".to_owned(),
            (_, nodes) => format!("Restored {} and brought back {}.", count(links, "link"), count(nodes, "node")),
        };
        Ok(Done::new(message, commands.join("\n").trim_start().to_owned()))
    }

    /// Applies `change`, and returns the firewall commands for the links that it has changed, on `host` if possible.
    fn change_links(&self, host: Option<NodeId>, change: impl FnOnce(&Relays)) -> String {
        let before = self.relays.cut_links();
        change(&self.relays);
        let after = self.relays.cut_links();
        let name = |id| self.cluster.nodes().iter().find(|node| self.id(node) == Some(id)).map_or("", |n| &n.name);
        let mut peers: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
        for &(a, b) in before.symmetric_difference(&after) {
            let (a, b) = if host == Some(b) { (b, a) } else { (a, b) };
            peers.entry(name(a)).or_default().push(name(b));
        }
        let flag = if after.len() > before.len() { "-I" } else { "-D" };
        let command = |(host, peers): (&str, Vec<&str>)| {
            let peers = peers.join(",");
            format!(
                "ssh {host} 'iptables {flag} INPUT -s {peers} -j REJECT; iptables {flag} OUTPUT -d {peers} -j REJECT'"
            )
        };
        peers.into_iter().map(command).collect::<Vec<_>>().join("\n")
    }

    /// Stops all nodes for good. Returns the ports of those that did not exit cleanly.
    pub fn stop(&mut self) -> Vec<u16> {
        self.is_stopped = true;
        self.cluster.stop_all()
    }
}

fn state(node: &Node) -> &'static str {
    match node.pid() {
        None => "stopped",
        Some(_) if node.is_paused() => "paused",
        Some(_) => "running",
    }
}
