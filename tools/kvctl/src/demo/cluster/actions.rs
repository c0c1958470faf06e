//! The changes to nodes and links that a scenario or a button makes, and the tasks that complete their work.

use std::future::ready;
use std::time::Duration;

use anyhow::ensure;
use ringkv_net::admin::AdminError;
use ringkv_net::{Dialer, admin, unique_id};
use ringkv_wire::ids::NodeId;
use ringkv_wire::msg::admin::{AdminReply, Command};
use ringkv_wire::ring::topology::NodeState;
use serde::Deserialize;
use tokio::time::sleep;

use super::Demo;
use super::processes::Done;
use crate::demo::runner::repeat;
use crate::monitor::dashboard::{EventKind, Severity};

/// The time limit of an admin command, which is short because a visitor waits for it.
const ADMIN_TIMEOUT: Duration = Duration::from_secs(5);
/// The time limit for connecting to a node, and for a signal to pause it.
const NODE_TIMEOUT: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The body of `POST /api/action`. A node is given by its ID or its name.
#[derive(Debug, Clone, Deserialize)]
#[serde(tag = "action", rename_all = "snake_case")]
pub enum Action {
    Kill { node: String },
    Restart { node: String },
    Pause { node: String },
    Resume { node: String },
    Isolate { node: String },
    Rejoin { node: String },
    Drain { node: String },
    Cut { node: String, peer: String },
    Restore { node: String, peer: String },
    Add,
    Heal,
}

impl Demo {
    /// Carries out `action`, and adds it to the page's events if it has changed something.
    pub async fn act(&self, action: Action) -> anyhow::Result<Done> {
        let (done, node) = match &action {
            Action::Kill { node } => (self.processes().kill(node)?, Some(node)),
            Action::Restart { node } => (self.processes().restart(node)?, Some(node)),
            Action::Pause { node } => (self.pause(node).await?, Some(node)),
            Action::Resume { node } => (self.processes().set_paused(node, false)?, Some(node)),
            Action::Isolate { node } => (self.processes().set_isolated(node, true)?, Some(node)),
            Action::Rejoin { node } => (self.processes().set_isolated(node, false)?, Some(node)),
            Action::Drain { node } => (self.drain(node).await?, Some(node)),
            Action::Cut { node, peer } => (self.processes().set_cut(node, peer, true)?, Some(node)),
            Action::Restore { node, peer } => (self.processes().set_cut(node, peer, false)?, Some(node)),
            Action::Add => (self.processes().add()?, None),
            Action::Heal => (self.processes().heal()?, None),
        };
        self.record(&done, node.and_then(|node| self.processes().member(node).ok()));
        Ok(done)
    }

    fn record(&self, Done { message, command }: &Done, node: Option<NodeId>) {
        if let Some(command) = command {
            self.dashboard.add_event(EventKind::Action, Severity::Info, format!("{message} `{command}`"), node);
        }
    }

    /// Pauses a node, and waits until the signal has taken effect, so that the next action finds the node paused.
    async fn pause(&self, node: &str) -> anyhow::Result<Done> {
        let done = self.processes().set_paused(node, true)?;
        let is_running = || ready(self.processes().find(node).is_ok_and(|node| !node.is_paused()));
        repeat(NODE_TIMEOUT, is_running, |is_running| !is_running).await;
        Ok(done)
    }

    async fn drain(&self, name: &str) -> anyhow::Result<Done> {
        let id = self.processes().member(name)?;
        let is_draining = self.survey().map.node(id).is_some_and(|node| node.state == NodeState::Draining);
        // The node is recorded first, because a command with an unknown outcome may still start the drain.
        let is_new = self.processes().draining.insert(id);
        ensure!(is_new || !is_draining, "{name} is already draining.");
        match self.administer(Command::Drain(id)).await {
            Ok(_) => {}
            Err(AdminError::OutcomeUnknown(_)) => anyhow::bail!(
                "The drain of {name} may or may not have started, because the meta group does not answer. Heal the \
                 cluster, and try again."
            ),
            Err(error) => {
                self.processes().draining.retain(|&node| !is_new || node != id);
                anyhow::bail!("The drain of {name} has not started: {error}.");
            }
        }
        let message = format!("Draining {name}. It is removed once it is empty, if it runs and is reachable then.");
        Ok(Done::new(message, format!("kvctl node drain {id} && kvctl node remove {id}")))
    }

    /// Sends `command` to the meta group, through the nodes that are neither stopped, paused nor isolated.
    async fn administer(&self, command: Command) -> Result<AdminReply, AdminError> {
        let leader = self.survey().health.meta.as_ref().and_then(|meta| meta.leader);
        let addresses = self.processes().admin_addresses(leader.map(|store| store.node));
        if addresses.is_empty() {
            return Err(AdminError::Unreachable("any node; heal the cluster first".to_owned()));
        }
        admin::call(&Dialer::new(NODE_TIMEOUT), &addresses, unique_id(), command, ADMIN_TIMEOUT).await
    }

    /// Follows the nodes that join, leave and exit. Never returns.
    pub async fn watch_processes(&self) {
        loop {
            let exits = self.processes().reap();
            for text in exits {
                self.dashboard.add_event(EventKind::Action, Severity::Warning, text, None);
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Removes each node that [`Action::Drain`] has emptied. Never returns.
    pub async fn remove_drained(&self) {
        loop {
            sleep(POLL_INTERVAL * 5).await;
            let survey = self.survey();
            let draining = self.processes().draining.clone();
            for node in draining.into_iter().filter_map(|id| survey.map.node(id)) {
                // The cluster refuses the removal until the node has delivered its eventual writes.
                if node.state == NodeState::Draining
                    && survey.map.replica_count(node.id) == 0
                    && self.administer(Command::Remove(node.id)).await.is_ok()
                {
                    let message = format!("Removed and stopped the drained node {}.", node.id);
                    self.record(&Done::new(message, format!("kvctl node remove {}", node.id)), Some(node.id));
                }
            }
        }
    }
}
