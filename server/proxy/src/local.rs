//! Commands that the proxy handles without a backend: connection management and server information.
//!
//! Every command passes through this module first, so that the connection's [`state`] can keep it from the backend.

pub mod auth;
pub mod info;
pub mod state;

use crate::cluster::DATABASES;
use crate::cluster::session::not_in_transaction;
use crate::commands::{NOT_AN_INTEGER, UNSUPPORTED, integer, unsupported, uppercase};
use crate::resp::requests::Command;
use crate::resp::{Version, write};
use crate::ring::{printable, wrong_arguments};
use LocalCommand::*;
use bytes::Bytes;
use state::{Closing, ConnState, Mode, Replies};

/// The version of Redis whose replies the proxy follows. Client libraries choose their commands by it.
pub const REDIS_VERSION: &str = "7.0.0";
/// Maximum length of a connection name (`CLIENT SETNAME`).
const NAME_BYTES_MAX: usize = 256;
/// Error reply for a command between a refused `MULTI` and the end of its transaction.
const IN_REFUSED_TRANSACTION: &str =
    "UNSUPPORTED command not run, because MULTI was refused; send DISCARD to end the transaction";

impl ConnState {
    /// Executes or refuses `command` and returns its encoded reply. Returns `None` if the backend must run it. The
    /// reply is empty if the command has left a [pending login](auth::Auth::has_login).
    ///
    /// `info` supplies the text of the `INFO` reply. `has_memory` tells whether the budget lets a transaction grow.
    pub fn handle_local(
        &mut self,
        command: &Command<'_>,
        info: impl FnOnce() -> String,
        has_memory: impl FnOnce() -> bool,
    ) -> Option<Vec<u8>> {
        let mut out = Vec::new();
        let local = parse_local(command.name());
        if let Some(reply) = self.check_auth(local, command) {
            return Some(reply);
        }
        let result = match local {
            _ if self.is_multi_refused && !local.is_some_and(LocalCommand::runs_in_transaction) => {
                Err(IN_REFUSED_TRANSACTION.into())
            }
            None => Err(self.refusal()?),
            Some(local @ (Multi | Exec | Discard | Watch)) if self.is_cluster && !self.is_multi_refused => {
                let text = self.refusal()?;
                self.is_multi_refused = matches!(local, Multi);
                Err(text)
            }
            Some(local) if self.session.is_in_transaction() && !local.runs_in_transaction() => {
                let executed = match local.can_be_queued() {
                    true => self.execute(local, command, info, &mut out),
                    false => Err(not_in_transaction(command.name())),
                };
                let reply = std::mem::replace(&mut out, b"+QUEUED\r\n".to_vec());
                executed
                    .map_err(|text| self.session.refuse(text))
                    .and_then(|()| self.session.queue_reply(reply, has_memory()))
            }
            // The backend answers a valid `SELECT`, because it may have to create the keyspace.
            Some(Select) if self.is_cluster => Err(self.select(command).err()?),
            Some(local) => self.execute(local, command, info, &mut out),
        };
        Some(result.map_or_else(|text| write::error_reply(&text), |()| out))
    }

    fn execute(
        &mut self,
        local: LocalCommand,
        command: &Command<'_>,
        info: impl FnOnce() -> String,
        out: &mut Vec<u8>,
    ) -> Result<(), String> {
        match (local, &command.args()[1..]) {
            (Ping, []) => write::simple(out, "PONG"),
            (Ping | Echo, [text]) => write::bulk(out, text),
            (Hello, args) => self.hello(args, out)?,
            (Select, _) => {
                self.select(command)?;
                write::ok(out);
            }
            (Client, [subcommand, args @ ..]) => self.client(subcommand, args, out)?,
            (LocalCommand::Command, args) => command_info(args, self.version, out)?,
            (Info, names) => write::verbatim(out, self.version, b"txt", info_sections(&info(), names).as_bytes()),
            (Time, []) => {
                let now = std::time::SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
                out.extend(write::command(&[now.as_secs().to_string(), now.subsec_micros().to_string()]));
            }
            (Config, [get, patterns @ ..]) if get.eq_ignore_ascii_case(b"GET") && !patterns.is_empty() => {
                self.config(patterns, out)
            }
            (Config, [subcommand, ..]) => return Err(unknown_subcommand(subcommand, "CONFIG")),
            (Quit, _) => {
                self.closing = Some(Closing::Quit);
                write::ok(out);
            }
            (Http, _) => {
                self.closing = Some(Closing::Http);
                return Err("ERR HTTP is not supported on this port".into());
            }
            (Reset, []) => {
                *self = ConnState::new(self.id, self.is_cluster, self.auth.reset());
                write::simple(out, "RESET");
            }
            (Multi, _) => {
                self.is_multi_refused = true;
                return Err(unsupported(b"MULTI", "in front of Redis servers; no command runs until EXEC or DISCARD"));
            }
            (Exec, _) if self.is_multi_refused => {
                self.is_multi_refused = false;
                return Err("EXECABORT Transaction discarded because MULTI was refused".into());
            }
            (Exec, _) => return Err("ERR EXEC without MULTI".into()),
            (Discard, []) if self.is_multi_refused => {
                self.is_multi_refused = false;
                write::ok(out);
            }
            (Discard, []) => return Err("ERR DISCARD without MULTI".into()),
            // `WATCH` affects only `EXEC`, which never runs a command, so the refusal needs no state.
            (Watch, _) => return Err(unsupported(b"WATCH", "in front of Redis servers")),
            (Unwatch, []) => {
                self.session.unwatch();
                write::ok(out);
            }
            (NoEffect, []) => write::ok(out),
            (Auth, _) => return Err(self.refuse(Mode::User)),
            (Monitor, _) => return Err(self.refuse(Mode::Monitor)),
            // In RESP3, a subscription does not change what other commands do.
            (Subscribe, _) if self.version == Version::Three => {
                return Err(format!("{UNSUPPORTED} {}", Mode::Subscription.reason()));
            }
            (Subscribe, _) => return Err(self.refuse(Mode::Subscription)),
            (Unsubscribe, _) => self.unsubscribe(command, out),
            (Ping | Echo | Client | Time | Config | Reset | Discard | Unwatch | NoEffect, _) => {
                return Err(wrong_arguments(command.name()));
            }
        }
        Ok(())
    }

    fn databases(&self) -> u8 {
        if self.is_cluster { DATABASES } else { 1 }
    }

    fn select(&mut self, command: &Command<'_>) -> Result<(), String> {
        let number = match command.args() {
            [_] => return Err(wrong_arguments(command.name())),
            [_, number] => integer(number).ok_or_else(|| NOT_AN_INTEGER.to_owned()),
            _ => Err(wrong_arguments(command.name())),
        };
        let in_range = |number| u8::try_from(number).ok().filter(|number| *number < self.databases());
        let number = number.and_then(|number| Ok(in_range(number).ok_or("ERR DB index is out of range")?));
        self.session.database = number.inspect_err(|_| drop(self.refuse(Mode::Database)))?;
        self.withdraw(Mode::Database);
        Ok(())
    }

    /// Replies as Redis does to a client without subscriptions: once per channel, or once if none is named.
    fn unsubscribe(&mut self, command: &Command<'_>, out: &mut Vec<u8>) {
        self.withdraw(Mode::Subscription);
        for at in 1..command.args().len().max(2) {
            write::push(out, self.version, 3);
            write::bulk(out, &command.name().to_ascii_lowercase());
            match command.arg(at) {
                Some(channel) => write::bulk(out, channel),
                None => write::null(out, self.version),
            }
            write::integer(out, 0);
        }
    }

    /// Applies the arguments of `HELLO`. After an error, the version and the user that they name count as refused.
    fn negotiate(&mut self, requested: &[u8], mut options: &[&[u8]]) -> Result<(), String> {
        let version = match requested {
            b"2" => Some(Version::Two),
            b"3" => Some(Version::Three),
            _ => None,
        };
        if version != Some(self.version) {
            self.refuse(Mode::Protocol);
        }
        let mut name = None;
        while let [option, value, more @ ..] = options
            && option.eq_ignore_ascii_case(b"SETNAME")
        {
            name = Some(*value);
            options = more;
        }
        let has_auth = options.iter().any(|option| option.eq_ignore_ascii_case(b"AUTH"));
        let auth_error = has_auth.then(|| self.refuse(Mode::User));
        let version = version.ok_or("NOPROTO unsupported protocol version")?;
        if let [option, ..] = options {
            return Err(auth_error.unwrap_or_else(|| format!("ERR HELLO: unknown option '{}'", printable(option))));
        }
        if let Some(name) = name {
            self.name = checked_name(name)?;
        }
        self.version = version;
        self.withdraw(Mode::Protocol);
        Ok(())
    }

    /// Handles `HELLO` with the arguments `args`, which follow its name.
    fn hello(&mut self, args: &[&[u8]], out: &mut Vec<u8>) -> Result<(), String> {
        if let [requested, options @ ..] = args {
            self.negotiate(requested, options)?;
        }
        let version = self.version;
        write::map(out, version, 7);
        write::field(out, "server", "kvproxy");
        write::field(out, "version", REDIS_VERSION);
        write::bulk(out, b"proto");
        write::integer(out, if version == Version::Three { 3 } else { 2 });
        write::bulk(out, b"id");
        write::integer(out, i64::try_from(self.id).unwrap_or(i64::MAX));
        write::field(out, "mode", "standalone");
        write::field(out, "role", "master");
        write::bulk(out, b"modules");
        write::array(out, 0);
        Ok(())
    }

    fn client(&mut self, subcommand: &[u8], args: &[&[u8]], out: &mut Vec<u8>) -> Result<(), String> {
        match (subcommand.to_ascii_uppercase().as_slice(), args) {
            (b"ID", []) => write::integer(out, i64::try_from(self.id).unwrap_or(i64::MAX)),
            (b"GETNAME", []) if self.name.is_empty() => write::null(out, self.version),
            (b"GETNAME", []) => write::bulk(out, &self.name),
            (b"SETNAME", [name]) => {
                self.name = checked_name(name)?;
                write::ok(out);
            }
            // Client libraries send their name and version. The proxy has no use for either.
            (b"SETINFO", [_, _]) => write::ok(out),
            (b"REPLY", [switch]) => {
                self.replies = match (switch.to_ascii_uppercase().as_slice(), self.replies) {
                    (b"ON", _) => Replies::On,
                    (b"OFF", _) | (b"SKIP", Replies::Off) => Replies::Off,
                    (b"SKIP", _) => Replies::SkipTwo,
                    _ => return Err("ERR syntax error: CLIENT REPLY takes ON, OFF or SKIP".into()),
                };
                write::ok(out);
            }
            (b"TRACKING", [switch, ..]) => self.switch_off(Mode::Tracking, switch, out)?,
            (b"NO-TOUCH", [switch, ..]) => self.switch_off(Mode::NoTouch, switch, out)?,
            _ => return Err(unknown_subcommand(subcommand, "CLIENT")),
        }
        Ok(())
    }

    /// Handles the `ON` or `OFF` argument for a `mode` that is always off.
    fn switch_off(&mut self, mode: Mode, switch: &[u8], out: &mut Vec<u8>) -> Result<(), String> {
        if !switch.eq_ignore_ascii_case(b"OFF") {
            return Err(self.refuse(mode));
        }
        self.withdraw(mode);
        write::ok(out);
        Ok(())
    }

    /// Handles `CONFIG GET` for the settings that tools query. A pattern is either `*` or an exact name.
    fn config(&self, patterns: &[&[u8]], out: &mut Vec<u8>) {
        let is_requested = |name: &str| patterns.iter().any(|w| w == b"*" || w.eq_ignore_ascii_case(name.as_bytes()));
        // The proxy itself persists nothing.
        let settings = [("appendonly", "no"), ("databases", &self.databases().to_string()), ("save", "")];
        let eviction = [("maxmemory", "0"), ("maxmemory-policy", "noeviction")];
        let settings = settings.iter().chain(eviction.iter().filter(|_| self.is_cluster));
        let settings: Vec<_> = settings.filter(|(name, _)| is_requested(name)).collect();
        write::map(out, self.version, settings.len());
        settings.into_iter().for_each(|(name, value)| write::field(out, name, value));
    }
}

#[derive(Clone, Copy)]
enum LocalCommand {
    Ping,
    Echo,
    Hello,
    Select,
    Client,
    Command,
    Info,
    Time,
    Config,
    Quit,
    Reset,
    Multi,
    Exec,
    Discard,
    Watch,
    Unwatch,
    Auth,
    Monitor,
    Subscribe,
    Unsubscribe,
    /// A request that every connection already satisfies. Reads are never stale, which `READONLY` would permit and
    /// `READWRITE` forbids.
    NoEffect,
    /// Part of an HTTP request, which closes the connection. Any web page can send a request to a local port, and its
    /// body would otherwise run as inline commands (cross-protocol scripting).
    Http,
}

impl LocalCommand {
    /// Returns whether the command runs at once between `MULTI` and `EXEC`.
    fn runs_in_transaction(self) -> bool {
        matches!(self, Self::Exec | Self::Discard | Self::Reset | Self::Quit | Self::Http)
    }

    /// Returns whether the command changes no state inside a transaction, so that its reply can be queued for `EXEC`.
    fn can_be_queued(self) -> bool {
        matches!(self, Self::Ping | Self::Echo | Self::Info | Self::Time | Self::Unwatch | Self::NoEffect)
    }
}

fn parse_local(name: &[u8]) -> Option<LocalCommand> {
    // Fast path: the length alone rules out `GET` and `SET`, the most frequent commands.
    if name.len() < 4 {
        return None;
    }
    // The space after the colon of an HTTP header is optional.
    let name = name.get(..5).filter(|start| start.eq_ignore_ascii_case(b"HOST:")).unwrap_or(name);
    Some(match uppercase(name, &mut [0; 12])? {
        b"PING" => LocalCommand::Ping,
        b"ECHO" => LocalCommand::Echo,
        b"HELLO" => LocalCommand::Hello,
        b"SELECT" => LocalCommand::Select,
        b"CLIENT" => LocalCommand::Client,
        b"COMMAND" => LocalCommand::Command,
        b"INFO" => LocalCommand::Info,
        b"CONFIG" => LocalCommand::Config,
        b"QUIT" => LocalCommand::Quit,
        b"RESET" => LocalCommand::Reset,
        b"MULTI" => LocalCommand::Multi,
        b"EXEC" => LocalCommand::Exec,
        b"DISCARD" => LocalCommand::Discard,
        b"WATCH" => LocalCommand::Watch,
        b"AUTH" => LocalCommand::Auth,
        b"MONITOR" => LocalCommand::Monitor,
        b"SUBSCRIBE" | b"PSUBSCRIBE" | b"SSUBSCRIBE" => LocalCommand::Subscribe,
        b"UNSUBSCRIBE" | b"PUNSUBSCRIBE" | b"SUNSUBSCRIBE" => LocalCommand::Unsubscribe,
        b"UNWATCH" => LocalCommand::Unwatch,
        b"TIME" => LocalCommand::Time,
        b"READONLY" | b"READWRITE" => LocalCommand::NoEffect,
        b"POST" | b"HOST:" => LocalCommand::Http,
        _ => return None,
    })
}

/// Returns the sections of the `INFO` text `all` that `names` selects, separated by empty lines.
fn info_sections(all: &str, names: &[&[u8]]) -> String {
    let is_named = |title: &str| names.iter().any(|name| name.eq_ignore_ascii_case(title.as_bytes()));
    let wants_all = names.is_empty() || ["all", "default", "everything"].into_iter().any(is_named);
    let sections = all.split("# ").skip(1).filter(|section| wants_all || section.lines().next().is_some_and(is_named));
    sections.map(|section| format!("# {section}")).collect::<Vec<_>>().join("\r\n")
}

fn unknown_subcommand(subcommand: &[u8], command: &str) -> String {
    format!("ERR unknown subcommand '{}' of {command}", printable(subcommand))
}

/// Handles `COMMAND` by reporting no commands. Clients treat this like the reply of an old server.
fn command_info(args: &[&[u8]], version: Version, out: &mut Vec<u8>) -> Result<(), String> {
    let subcommand = args.first().map(|word| word.to_ascii_uppercase());
    match subcommand.as_deref() {
        None | Some(b"INFO" | b"LIST") => write::array(out, 0),
        Some(b"COUNT") => write::integer(out, 0),
        Some(b"DOCS") => write::map(out, version, 0),
        Some(other) => return Err(unknown_subcommand(other, "COMMAND")),
    }
    Ok(())
}

fn checked_name(name: &[u8]) -> Result<Bytes, String> {
    let valid = name.len() <= NAME_BYTES_MAX && name.iter().all(u8::is_ascii_graphic);
    if valid {
        Ok(Bytes::copy_from_slice(name))
    } else {
        Err("ERR invalid client name: use at most 256 printable ASCII characters, without spaces".into())
    }
}
