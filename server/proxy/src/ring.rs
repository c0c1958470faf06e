//! Ring mode: shards keys over independent Redis servers by consistent hashing.
//!
//! A key belongs to the first server clockwise from its position. Commands are forwarded over a shared [`link`] per
//! server. [`health`] probes decide which servers are up, and `failover` what happens to the keys of the others.

pub mod credentials;
pub mod dial;
mod failover;
pub mod fan_out;
pub mod guard;
pub mod health;
pub mod key_specs;
pub mod ledger;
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
use failover::Placement;
use fan_out::{Combine, Gather};
use guard::Guard;
use health::{Health, ProbeResult};
use key_specs::{Routing, Spec, Split};
use link::Link;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use ringkv_wire::ring::placement::Ring;
use servers::{Server, ServersError};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::{Duration, Instant};
use tokio::sync::Notify;
use tokio::task::spawn_local;

/// What happens to the keys of a server that is down.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum OnServerDown {
    /// Once the server is gone, its keys start empty on the next servers of the ring, and return with their writes.
    Reroute,
    /// Answer errors for the keys. A key never changes its server.
    Fail,
}

/// Routes commands to the Redis servers that own their keys.
pub struct Router {
    ring: Ring,
    servers: Vec<Rc<Upstream>>,
    moves_keys: bool,
    /// Whether the keys of any server are on its stand-ins now.
    has_moved_keys: Cell<bool>,
}

/// The connections, health and metrics of one Redis server.
struct Upstream {
    server: Rc<Server>,
    health: Cell<Health>,
    placement: Cell<Placement>,
    /// The record of the server's outage, as the ledgers have it.
    skipped: RefCell<String>,
    /// Whether the probe of another server has found a record of this one.
    is_recorded: Cell<bool>,
    /// What keeps the server's keys from moving or returning, as the end of a message.
    obstacle: RefCell<String>,
    /// The error of the most recent probe that failed.
    last_error: RefCell<String>,
    /// One link per protocol version: RESP2, then RESP3.
    links: [Link; 2],
    sent: Counter,
    up: Gauge,
    /// Starts the next probe early.
    wake: Rc<Notify>,
}

impl Upstream {
    fn new(server: &Server, metrics: &Metrics) -> Rc<Upstream> {
        let label = [("server", server.name.clone())];
        let server = Rc::new(server.clone());
        let wake = Rc::new(Notify::new());
        Rc::new(Upstream {
            health: Cell::default(),
            placement: Cell::new(Placement::Nowhere),
            skipped: RefCell::default(),
            is_recorded: Cell::default(),
            obstacle: RefCell::default(),
            last_error: RefCell::new("it has not answered the first probe yet".into()),
            links: [Version::Two, Version::Three].map(|version| Link::new(server.clone(), version, wake.clone())),
            sent: metrics.server_commands.get_or_create(&label).clone(),
            up: metrics.server_up.get_or_create(&label).clone(),
            server,
            wake,
        })
    }

    fn send(&self, command: &[u8], guard: Option<Box<Guard>>, version: Version, outbox: &Rc<Outbox>, slot: ReplySlot) {
        self.sent.inc();
        self.links[version as usize].send(command, guard, outbox, slot);
    }

    fn down_text(&self) -> String {
        let state = match self.health.get().up {
            true => "returning".into(),
            false => format!("down: {}", self.last_error.borrow()),
        };
        format!("server {} is {state}{}", self.server.name, self.obstacle.borrow())
    }

    /// Records the result of a probe, and logs that the server is down, or a new reason for it.
    fn record_probe(&self, result: Result<(), ServerError>) {
        let before = self.health.get();
        let kind = result.as_ref().map_or_else(|error| error.kind, |()| ProbeResult::Healthy);
        self.health.set(before.after_probe(kind, Instant::now()));
        if let Err(error) = result {
            let is_new = self.last_error.replace(error.text.clone()) != error.text;
            if !self.health.get().up && (is_new || before.up) {
                tracing::warn!("{}", self.down_text());
            }
        }
    }
}

impl Router {
    /// Spawns the probe tasks on the current `LocalSet`, then waits up to 1.5 s for all servers to be up.
    ///
    /// # Errors
    /// If `servers` is empty, or contains a duplicate or a hash collision.
    pub async fn start(
        servers: &[Server],
        on_down: OnServerDown,
        metrics: &Metrics,
    ) -> Result<Rc<Router>, ServersError> {
        let ring = servers::ring(servers)?;
        let moves_keys = on_down == OnServerDown::Reroute;
        let servers = servers.iter().map(|server| Upstream::new(server, metrics)).collect();
        let router = Rc::new(Router { ring, servers, moves_keys, has_moved_keys: Cell::default() });
        for upstream in &router.servers {
            spawn_local(router.clone().monitor(upstream.clone()));
        }
        for _ in 0..150 {
            if router.server_states().all(|(_, is_up)| is_up) {
                break;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        Ok(router)
    }

    /// Returns each server's name and whether it is up and has its keys.
    pub fn server_states(&self) -> impl Iterator<Item = (&str, bool)> {
        self.servers.iter().map(|upstream| (upstream.server.name.as_str(), upstream.placement.get() == Placement::Home))
    }

    /// Returns the first server clockwise from `key` that `accept` accepts.
    fn successor(&self, key: &[u8], accept: impl Fn(&Upstream) -> bool) -> Option<&Upstream> {
        let at = self.ring.first_successor(servers::key_position(key).1, |at| accept(&self.servers[at]))?;
        Some(&self.servers[at])
    }

    /// Returns the server that currently owns `key`, or the text of an error reply if that server is down.
    fn owner(&self, key: &[u8]) -> Result<&Upstream, String> {
        let home = self.successor(key, |_| true).ok_or("NOTAPPLIED the ring has no server")?;
        let is_stand_in = |next: &Upstream| failover::position(&home.skipped.borrow(), &next.server.name).is_none();
        let down = match home.placement.get() {
            Placement::Home => return Ok(home),
            Placement::StandIns if let Some(stand_in) = self.successor(key, is_stand_in) => {
                if stand_in.health.get().up {
                    return Ok(stand_in);
                }
                stand_in
            }
            _ => home,
        };
        let is_any_up = self.servers.iter().any(|server| server.health.get().up);
        Err(format!("NOTAPPLIED {}{}", if is_any_up { "" } else { "no server is up; " }, down.down_text()))
    }

    /// Returns the guard of a command on `keys`, if one of them has moved.
    fn guard<'k>(&self, spec: Spec, keys: impl Iterator<Item = &'k [u8]>) -> Option<Box<Guard>> {
        if !self.has_moved_keys.get() {
            return None;
        }
        let mut moved = BTreeMap::<&str, Vec<&[u8]>>::new();
        for (number, key) in keys.enumerate() {
            let home = self.successor(key, |_| true)?;
            if home.placement.get() == Placement::StandIns {
                moved.entry(&home.server.name).or_default().extend(spec.writes_key(number).then_some(key));
            }
        }
        (!moved.is_empty()).then(|| Box::new(Guard::new(moved)))
    }

    /// Routes `command`. Its reply goes to `outbox`, as does the error if it cannot be routed.
    ///
    /// The router finds the owners of all keys before it sends any part of the command.
    pub fn dispatch(&self, command: &Command<'_>, version: Version, outbox: &Rc<Outbox>) {
        let result = match key_specs::spec(command.name()).map(|spec| (spec.routing, spec)) {
            Some((Routing::Split(split), spec)) => self.route_split(split, command, spec, version, outbox),
            Some((Routing::Script, _)) => self.broadcast_script(command, version, outbox),
            Some((Routing::Unsupported(_), _)) if command.name().eq_ignore_ascii_case(b"CLUSTER") => {
                Err(NO_CLUSTER.into())
            }
            Some((Routing::Unsupported(reason), _)) => {
                Err(unsupported(command.name(), &format!("by this proxy: {reason}")))
            }
            Some((routing, spec)) => self.single_owner(routing, command).map(|owner| {
                let slot = outbox.reserve(spec.reply_values(command.args()));
                owner.send(command.raw, self.guard(spec, keys_of(routing, command)), version, outbox, slot);
            }),
            None => Err(format!("ERR unknown command '{}'", printable(command.name()))),
        };
        if let Err(text) = result {
            outbox.push_reply(&write::error_reply(&text));
        }
    }

    /// Returns the owner of a command whose keys must all belong to one server.
    fn single_owner(&self, routing: Routing, command: &Command<'_>) -> Result<&Upstream, String> {
        let mut owner: Option<&Upstream> = None;
        for key in keys_of(routing, command) {
            let key_owner = self.owner(key)?;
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
            server.send(command.raw, None, version, outbox, slot.with_part(part as u32));
        }
        Ok(())
    }

    /// Splits a multi-key command into one subcommand per server, and reserves a slot that combines the replies.
    fn route_split(
        &self,
        split: Split,
        command: &Command<'_>,
        spec: Spec,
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
        let reply_values = spec.reply_values(command.args());
        let guard = |positions: &[u32]| self.guard(spec, positions.iter().map(|&at| rest[at as usize * step]));
        // If one server owns all keys, forward the command unchanged.
        if let [(owner, positions)] = &parts[..] {
            owner.send(command.raw, guard(positions), version, outbox, outbox.reserve(reply_values));
            return Ok(());
        }
        let writes = matches!(split, Split::Mset | Split::Remove);
        // In `rest`, each key is followed by `step - 1` other arguments.
        let subcommand = |positions: &[u32]| {
            let args = positions.iter().flat_map(|&position| &rest[position as usize * step..][..step]);
            write::command(&Vec::from_iter([&command.name()].into_iter().chain(args)))
        };
        let commands =
            Vec::from_iter(parts.iter().map(|(owner, positions)| (*owner, subcommand(positions), guard(positions))));
        let combine = match split {
            Split::Mget => Combine::Elements(parts.into_iter().map(|(_, positions)| positions).collect()),
            Split::Mset => Combine::Ok,
            Split::Remove | Split::Count => Combine::Sum,
        };
        let slot = outbox.reserve_gather(Gather::new(combine, commands.len(), writes), reply_values);
        for (part, (owner, command, guard)) in commands.into_iter().enumerate() {
            owner.send(&command, guard, version, outbox, slot.with_part(part as u32));
        }
        Ok(())
    }
}

/// Returns the keys of a command that is not split. There are none if its arguments do not fit `routing`.
fn keys_of<'c>(routing: Routing, command: &'c Command<'_>) -> impl Iterator<Item = &'c [u8]> {
    let number = move |at| std::str::from_utf8(command.arg(at)?).ok()?.parse().ok();
    let positions = routing.key_positions(command.args().len(), number).into_iter().flatten();
    positions.map(move |at| command.arg(at).unwrap_or_default())
}

/// Returns Redis' error text for a wrong number of arguments to command `name`.
pub(crate) fn wrong_arguments(name: &[u8]) -> String {
    format!("ERR wrong number of arguments for '{}' command", printable(name).to_lowercase())
}

/// Escapes untrusted bytes for an error message, and truncates the result to 64 characters.
pub(crate) fn printable(name: &[u8]) -> String {
    name.escape_ascii().take(64).map(char::from).collect()
}
