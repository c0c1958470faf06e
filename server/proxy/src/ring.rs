//! Ring mode: shards keys over independent Redis servers by consistent hashing.
//!
//! A key belongs to the first server clockwise from its position. Commands are forwarded over a shared [`link`] per
//! server. [`health`] probes decide which servers are up, and [`OnServerDown`] what happens to the keys of the others.

pub mod credentials;
pub mod dial;
pub mod fan_out;
pub mod health;
pub mod key_specs;
pub mod link;
pub mod servers;
pub mod show;

use crate::commands::parse::NO_CLUSTER;
use crate::commands::{NOT_AN_INTEGER, integer, unsupported};
use crate::metrics::Metrics;
use crate::outbox::{Outbox, ReplySlot};
use crate::resp::requests::Command;
use crate::resp::{Version, write};
use dial::ServerError;
use fan_out::{Combine, Gather};
use health::{Health, Probe, ProbeResult};
use key_specs::{Routing, Split};
use link::Link;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use ringkv_wire::ring::placement::Ring;
use servers::{Server, ServersError};
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::task::spawn_local;

/// What happens to the keys of a server that is down.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum OnServerDown {
    /// Route the keys to the next servers on the ring. Old and deleted values can reappear, so use this for caches.
    Reroute,
    /// Answer errors for the keys. A key never changes its server, so an outage leaves no stale copies.
    Fail,
}

/// Routes commands to the Redis servers that own their keys.
pub struct Router {
    ring: Ring,
    servers: Vec<Rc<Upstream>>,
}

/// The connections, health and metrics of one Redis server.
struct Upstream {
    server: Rc<Server>,
    on_down: OnServerDown,
    health: Cell<Health>,
    /// The error of the most recent probe that failed.
    last_error: RefCell<String>,
    /// One link per protocol version: RESP2, then RESP3.
    links: [Link; 2],
    sent: Counter,
    up: Gauge,
    failed: Rc<Notify>,
}

impl Upstream {
    fn new(server: &Server, on_down: OnServerDown, metrics: &Metrics) -> Rc<Upstream> {
        let label = [("server", server.name.clone())];
        let server = Rc::new(server.clone());
        let failed = Rc::new(Notify::new());
        let links = [Version::Two, Version::Three].map(|version| Link::new(server.clone(), version, failed.clone()));
        let sent = metrics.server_commands.get_or_create(&label).clone();
        let up = metrics.server_up.get_or_create(&label).clone();
        let last_error = RefCell::new("it has not answered the first probe yet".into());
        Rc::new(Upstream { server, on_down, health: Cell::default(), last_error, links, sent, up, failed })
    }

    fn send(&self, command: &[u8], version: Version, outbox: &Rc<Outbox>, slot: ReplySlot) {
        self.sent.inc();
        self.links[version as usize].send(command, outbox, slot);
    }

    /// Returns whether the server's keys belong to it now, and not to its successors.
    ///
    /// A server that denies access keeps its keys. That state lasts until an operator acts, and proxies with the right
    /// credentials still use the server.
    fn keeps_keys(&self) -> bool {
        let health = self.health.get();
        health.up || health.denied || self.on_down == OnServerDown::Fail
    }

    fn down_text(&self) -> String {
        format!("server {} is down: {}", self.server.name, self.last_error.borrow())
    }

    /// Records the result of a probe, and logs a change of the server's state or of the reason why it is down.
    fn record_probe(&self, result: Result<(), ServerError>) {
        let before = self.health.get();
        let health = before.after_probe(result.as_ref().map_or_else(|error| error.kind, |()| ProbeResult::Healthy));
        self.health.set(health);
        self.up.set(i64::from(health.up));
        let is_new_error = result.err().map(|error| self.last_error.replace(error.text.clone()) != error.text);
        match is_new_error {
            None if !before.up => tracing::info!("server {} is up and receives its keys", self.server.name),
            Some(is_new) if !health.up && (is_new || before.up) => {
                let effect = match self.keeps_keys() {
                    true => "commands on its keys fail",
                    false => "its keys go to any server that is up, which leaves stale copies (see --on-server-down)",
                };
                tracing::warn!("{}; until it is up, {effect}", self.down_text());
            }
            _ => {}
        }
    }

    /// Probes the server forever, and aborts its links while it is down.
    ///
    /// If a link fails while the server is up, the next probe starts at once.
    async fn monitor_health(self: Rc<Upstream>) {
        let mut probe = Probe::default();
        loop {
            let result = probe.check(&self.server).await;
            let answered = result.is_ok();
            self.record_probe(result);
            let health = self.health.get();
            if answered {
                self.links.iter().for_each(Link::check_stalled);
            } else if !health.up {
                self.links.iter().for_each(|link| link.abort(&self.last_error.borrow()));
            }
            tokio::select! {
                () = tokio::time::sleep(health.probe_delay(rand::random())) => {}
                () = self.failed.notified(), if health.up => {}
            }
        }
    }
}

impl Router {
    /// Spawns the probe tasks on the current `LocalSet`, then waits up to 1 s for all servers to be up.
    ///
    /// # Errors
    /// If `servers` is empty, or contains a duplicate or a hash collision.
    pub async fn start(
        servers: &[Server],
        on_down: OnServerDown,
        metrics: &Metrics,
    ) -> Result<Rc<Router>, ServersError> {
        let ring = servers::ring(servers)?;
        let upstreams: Vec<Rc<Upstream>> =
            servers.iter().map(|server| Upstream::new(server, on_down, metrics)).collect();
        for upstream in &upstreams {
            spawn_local(upstream.clone().monitor_health());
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
        self.servers.iter().map(|upstream| (upstream.server.name.as_str(), upstream.health.get().up))
    }

    /// Returns the server that currently owns `key`, or the text of an error reply if that server is down.
    fn owner(&self, key: &[u8]) -> Result<&Upstream, String> {
        let position = servers::key_position(key).1;
        let first = |accept: fn(&Upstream) -> bool| {
            let at = self.ring.first_successor(position, |at| self.servers.get(at).is_some_and(|next| accept(next)))?;
            self.servers.get(at)
        };
        match first(Upstream::keeps_keys) {
            Some(owner) if owner.health.get().up => Ok(owner),
            Some(owner) => Err(format!("NOTAPPLIED {}", owner.down_text())),
            None => {
                let cause = first(|_| true).map(|owner| owner.down_text()).unwrap_or_default();
                Err(format!("NOTAPPLIED no server is up; {cause}"))
            }
        }
    }

    /// Routes `command`. Its reply goes to `outbox`, as does the error if it cannot be routed.
    ///
    /// The router finds the owners of all keys before it sends any part of the command.
    pub fn dispatch(&self, command: &Command<'_>, version: Version, outbox: &Rc<Outbox>) {
        let result = match key_specs::spec(command.name()).map(|spec| (spec.routing, spec.reply_values(command.args())))
        {
            Some((Routing::Split(split), values)) => self.route_split(split, command, values, version, outbox),
            Some((Routing::Script, _)) => self.broadcast_script(command, version, outbox),
            Some((Routing::Unsupported(_), _)) if command.name().eq_ignore_ascii_case(b"CLUSTER") => {
                Err(NO_CLUSTER.into())
            }
            Some((Routing::Unsupported(reason), _)) => {
                Err(unsupported(command.name(), &format!("by this proxy: {reason}")))
            }
            Some((routing, values)) => self.single_owner(routing, command).map(|owner| {
                owner.send(command.raw, version, outbox, outbox.reserve(values));
            }),
            None => Err(format!("ERR unknown command '{}'", printable(command.name()))),
        };
        if let Err(text) = result {
            outbox.push_reply(&write::error_reply(&text));
        }
    }

    /// Returns the owner of a command whose keys must all belong to one server.
    fn single_owner(&self, routing: Routing, command: &Command<'_>) -> Result<&Upstream, String> {
        let number = |at| std::str::from_utf8(command.arg(at)?).ok()?.parse().ok();
        let mut owner: Option<&Upstream> = None;
        for at in routing.key_positions(command.args().len(), number).into_iter().flatten() {
            let key_owner = self.owner(command.arg(at).unwrap_or_default())?;
            if owner.is_some_and(|owner| !std::ptr::eq(owner, key_owner)) {
                return Err("CROSSSLOT keys belong to different servers; use a hash tag {...} to colocate them".into());
            }
            owner = Some(key_owner);
        }
        owner.ok_or_else(|| match command.arg(2).filter(|_| routing == Routing::SCRIPT_CALL).map(integer) {
            None => wrong_arguments(command.name()),
            Some(None) => NOT_AN_INTEGER.into(),
            Some(Some(..0)) => "ERR Number of keys can't be negative".into(),
            Some(Some(0)) => unsupported(command.name(), "by this proxy without keys: pass them in KEYS"),
            Some(Some(1..)) => "ERR Number of keys can't be greater than number of args".into(),
        })
    }

    /// Sends a `SCRIPT` command to all servers that are up.
    ///
    /// A server that misses a script answers `NOSCRIPT` later, upon which client libraries load the script again.
    fn broadcast_script(&self, command: &Command<'_>, version: Version, outbox: &Rc<Outbox>) -> Result<(), String> {
        let subcommand = command.arg(1).ok_or_else(|| wrong_arguments(command.name()))?;
        let combine = match subcommand.to_ascii_uppercase().as_slice() {
            b"LOAD" | b"FLUSH" => Combine::First,
            b"EXISTS" => Combine::All,
            _ => {
                let detail = format!("by this proxy with {}: send it to a server directly", printable(subcommand));
                return Err(unsupported(command.name(), &detail));
            }
        };
        let up: Vec<&Rc<Upstream>> = self.servers.iter().filter(|server| server.health.get().up).collect();
        if up.is_empty() {
            return self.owner(b"").map(drop);
        }
        let slot = outbox.reserve_gather(Gather::new(combine, up.len(), subcommand.eq_ignore_ascii_case(b"FLUSH")), 0);
        for (part, server) in up.into_iter().enumerate() {
            server.send(command.raw, version, outbox, slot.with_part(part as u32));
        }
        Ok(())
    }

    /// Splits a multi-key command into one subcommand per server, and reserves a slot that combines the replies.
    fn route_split(
        &self,
        split: Split,
        command: &Command<'_>,
        reply_values: usize,
        version: Version,
        outbox: &Rc<Outbox>,
    ) -> Result<(), String> {
        let step = if split == Split::Mset { 2 } else { 1 };
        let rest = command.args().get(1..).unwrap_or_default();
        if rest.is_empty() || !rest.len().is_multiple_of(step) {
            return Err(wrong_arguments(command.name()));
        }
        // Group the keys by owner. Each part holds a server and the positions of its keys in the command.
        let mut parts: Vec<(&Upstream, Vec<u32>)> = Vec::new();
        for (position, key) in rest.iter().step_by(step).enumerate() {
            let owner = self.owner(key)?;
            match parts.iter_mut().find(|(server, _)| std::ptr::eq(*server, owner)) {
                Some((_, positions)) => positions.push(position as u32),
                None => parts.push((owner, vec![position as u32])),
            }
        }
        // If one server owns all keys, forward the command unchanged.
        if let [(owner, _)] = parts[..] {
            owner.send(command.raw, version, outbox, outbox.reserve(reply_values));
            return Ok(());
        }
        let writes = matches!(split, Split::Mset | Split::Remove);
        // In `rest`, each key is followed by `step - 1` other arguments.
        let subcommand = |positions: &[u32]| {
            let args = positions.iter().flat_map(|&position| &rest[position as usize * step..][..step]);
            write::command(&Vec::from_iter([&command.name()].into_iter().chain(args)))
        };
        let commands = Vec::from_iter(parts.iter().map(|(owner, positions)| (*owner, subcommand(positions))));
        let combine = match split {
            Split::Mget => Combine::Elements(parts.into_iter().map(|(_, positions)| positions).collect()),
            Split::Mset => Combine::Ok,
            Split::Remove | Split::Count => Combine::Sum,
        };
        let slot = outbox.reserve_gather(Gather::new(combine, commands.len(), writes), reply_values);
        for (part, (owner, command)) in commands.into_iter().enumerate() {
            owner.send(&command, version, outbox, slot.with_part(part as u32));
        }
        Ok(())
    }
}

/// Returns Redis' error text for a wrong number of arguments to command `name`.
pub(crate) fn wrong_arguments(name: &[u8]) -> String {
    format!("ERR wrong number of arguments for '{}' command", printable(name).to_lowercase())
}

/// Escapes untrusted bytes for an error message, and truncates the result to 64 characters.
pub(crate) fn printable(name: &[u8]) -> String {
    name.escape_ascii().take(64).map(char::from).collect()
}
