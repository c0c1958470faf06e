//! Ring mode: shards keys over independent Redis servers by consistent hashing.
//!
//! A key belongs to the first server clockwise from its position that is up. Commands are forwarded over a shared
//! [`link`] per server, and [`health`] probes decide which servers are up.

pub mod fan_out;
pub mod health;
pub mod key_specs;
pub mod link;
pub mod servers;
pub mod show;

use crate::metrics::Metrics;
use crate::outbox::Outbox;
use crate::resp::requests::Command;
use crate::resp::{Version, write};
use fan_out::{Combine, Gather};
use health::{Health, Probe, ProbeResult};
use key_specs::{Routing, Split};
use link::Link;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use ringkv_wire::ring::placement::Ring;
use servers::{Server, ServersError};
use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::task::spawn_local;

/// Error reply for a command that arrives while all servers are down.
const NO_SERVER_UP: &str = "NOTAPPLIED no server is up";

/// Routes commands to the Redis servers that own their keys.
pub struct Router {
    ring: Ring,
    servers: Vec<Rc<Upstream>>,
}

/// The connections, health and metrics of one Redis server.
struct Upstream {
    name: String,
    health: Cell<Health>,
    /// One link per protocol version: RESP2, then RESP3.
    links: [Rc<Link>; 2],
    sent: Counter,
    up: Gauge,
    failed: Rc<Notify>,
}

impl Upstream {
    fn new(server: &Server, metrics: &Metrics) -> Rc<Upstream> {
        let label = [("server", server.name.clone())];
        let failed = Rc::new(Notify::new());
        let links = [Version::Two, Version::Three].map(|version| Link::new(&server.name, version, failed.clone()));
        let (sent, up) =
            (metrics.server_commands.get_or_create(&label).clone(), metrics.server_up.get_or_create(&label).clone());
        Rc::new(Upstream { name: server.name.clone(), health: Cell::default(), links, sent, up, failed })
    }

    fn link(&self, version: Version) -> &Link {
        match version {
            Version::Two => &self.links[0],
            Version::Three => &self.links[1],
        }
    }

    /// Probes the server forever, and aborts its links while it is down.
    ///
    /// If a link fails while the server is up, the next probe starts at once.
    async fn monitor_health(self: Rc<Upstream>) {
        let mut probe = Probe::default();
        loop {
            let before = self.health.get();
            let result = probe.check(&self.name).await;
            let health = before.after_probe(result);
            self.health.set(health);
            self.up.set(i64::from(health.up));
            if before.up != health.up {
                match health.up {
                    true => tracing::info!(server = self.name, "server is up; routing its keys to it"),
                    false => tracing::warn!(server = self.name, "server is down; routing its keys to its successors"),
                }
            }
            match result {
                ProbeResult::Healthy => self.links.iter().for_each(|link| link.check_stalled()),
                _ if !health.up => self.links.iter().for_each(|link| link.abort()),
                _ => {}
            }
            tokio::select! {
                () = tokio::time::sleep(health.probe_delay(rand::random())) => {}
                () = self.failed.notified(), if health.up => {}
            }
        }
    }
}

impl Router {
    /// Spawns the link and probe tasks on the current `LocalSet`, then waits up to 1 s for all servers to be up.
    ///
    /// # Errors
    /// If `servers` is empty, or contains a duplicate or a hash collision.
    pub async fn start(servers: &[Server], metrics: &Metrics) -> Result<Rc<Router>, ServersError> {
        let ring = servers::ring(servers)?;
        let upstreams: Vec<Rc<Upstream>> = servers.iter().map(|server| Upstream::new(server, metrics)).collect();
        for upstream in &upstreams {
            spawn_local(upstream.clone().monitor_health());
            upstream.links.iter().for_each(|link| drop(spawn_local(link.clone().run())));
        }
        for _ in 0..100 {
            if upstreams.iter().all(|upstream| upstream.health.get().up) {
                break;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        Ok(Rc::new(Router { ring, servers: upstreams }))
    }

    /// Returns each server's name and whether it is up.
    pub fn server_states(&self) -> impl Iterator<Item = (&str, bool)> {
        self.servers.iter().map(|upstream| (upstream.name.as_str(), upstream.health.get().up))
    }

    /// Returns the index of the server that currently owns `key`, or `None` if all servers are down.
    fn owner(&self, key: &[u8]) -> Option<usize> {
        let up = |at: usize| self.servers.get(at).is_some_and(|upstream| upstream.health.get().up);
        self.ring.first_successor(servers::key_position(key).1, up)
    }

    /// Routes `command`. Its reply goes to `outbox`, as does the error if it cannot be routed.
    pub fn dispatch(&self, command: &Command<'_>, version: Version, outbox: &Rc<Outbox>) {
        let result = match key_specs::routing(command.name()) {
            Some(Routing::Split(split)) => self.route_split(split, command, version, outbox),
            Some(Routing::Unsupported(reason)) => {
                Err(format!("ERR {} is not supported by this proxy: {reason}", printable(command.name())))
            }
            Some(routing) => self.route_single(routing, command, version, outbox),
            None => Err(format!("ERR unknown command '{}'", printable(command.name()))),
        };
        if let Err(text) = result {
            outbox.push_reply(&write::error_reply(&text));
        }
    }

    /// Forwards a command whose keys must all belong to one server.
    fn route_single(
        &self,
        routing: Routing,
        command: &Command<'_>,
        version: Version,
        outbox: &Rc<Outbox>,
    ) -> Result<(), String> {
        let number = |at| std::str::from_utf8(command.arg(at)?).ok()?.parse().ok();
        let keys =
            routing.key_positions(command.args().len(), number).ok_or_else(|| wrong_arguments(command.name()))?;
        let mut owner = None;
        for at in keys {
            let key_owner = self.owner(command.arg(at).unwrap_or_default()).ok_or(NO_SERVER_UP)?;
            if owner.is_some_and(|owner| owner != key_owner) {
                return Err("CROSSSLOT keys belong to different servers; use a hash tag {...} to colocate them".into());
            }
            owner = Some(key_owner);
        }
        let upstream = owner.and_then(|at| self.servers.get(at)).ok_or(NO_SERVER_UP)?;
        upstream.sent.inc();
        upstream.link(version).send(command.raw, outbox, outbox.reserve());
        Ok(())
    }

    /// Splits a multi-key command into one subcommand per server, and reserves a slot that combines the replies.
    fn route_split(
        &self,
        split: Split,
        command: &Command<'_>,
        version: Version,
        outbox: &Rc<Outbox>,
    ) -> Result<(), String> {
        let step = if split == Split::Mset { 2 } else { 1 };
        let rest = command.args().get(1..).unwrap_or_default();
        if rest.is_empty() || !rest.len().is_multiple_of(step) {
            return Err(wrong_arguments(command.name()));
        }
        // Group the keys by owner. Each part holds a server index and the positions of its keys in the command.
        let mut parts: Vec<(usize, Vec<u32>)> = Vec::new();
        for (position, key) in rest.iter().step_by(step).enumerate() {
            let owner = self.owner(key).ok_or(NO_SERVER_UP)?;
            match parts.iter_mut().find(|(server, _)| *server == owner) {
                Some((_, positions)) => positions.push(position as u32),
                None => parts.push((owner, vec![position as u32])),
            }
        }
        // If one server owns all keys, forward the command unchanged.
        if let [(server, _)] = parts[..] {
            let Some(upstream) = self.servers.get(server) else { return Err(NO_SERVER_UP.into()) };
            upstream.sent.inc();
            upstream.link(version).send(command.raw, outbox, outbox.reserve());
            return Ok(());
        }
        let writes = matches!(split, Split::Mset | Split::Remove);
        let commands: Vec<Vec<u8>> =
            parts.iter().map(|(_, positions)| build_subcommand(command.name(), rest, positions, step)).collect();
        let owners: Vec<usize> = parts.iter().map(|(server, _)| *server).collect();
        let combine = match split {
            Split::Mget => Combine::Elements(parts.into_iter().map(|(_, positions)| positions).collect()),
            Split::Mset => Combine::Ok,
            Split::Remove | Split::Count => Combine::Sum,
        };
        let slot = outbox.reserve_gather(Gather::new(combine, owners.len(), writes));
        for (part, (owner, command)) in owners.into_iter().zip(commands).enumerate() {
            let Some(upstream) = self.servers.get(owner) else { continue };
            upstream.sent.inc();
            upstream.link(version).send(&command, outbox, slot.with_part(part as u32));
        }
        Ok(())
    }
}

/// Encodes command `name` for the keys at `positions`. In `rest`, each key is followed by `step - 1` other arguments.
fn build_subcommand(name: &[u8], rest: &[&[u8]], positions: &[u32], step: usize) -> Vec<u8> {
    let mut out = Vec::new();
    write::array(&mut out, 1 + positions.len() * step);
    write::bulk(&mut out, name);
    for position in positions {
        let first = *position as usize * step;
        rest.iter().skip(first).take(step).for_each(|argument| write::bulk(&mut out, argument));
    }
    out
}

/// Returns Redis' error text for a wrong number of arguments to command `name`.
pub(crate) fn wrong_arguments(name: &[u8]) -> String {
    format!("ERR wrong number of arguments for '{}' command", printable(name).to_lowercase())
}

/// Escapes untrusted bytes for an error message, and truncates the result to 64 characters.
pub(crate) fn printable(name: &[u8]) -> String {
    name.escape_ascii().take(64).map(char::from).collect()
}
