//! Commands that the proxy handles without a backend: connection management and server information.
//!
//! Every command passes through this module first, so that the connection's [`state`] can keep it from the backend.

pub mod auth;
pub mod info;
pub mod state;

use crate::cluster::DATABASES;
use crate::cluster::session::not_in_transaction;
use crate::commands::{NOT_AN_INTEGER, UNSUPPORTED, integer, unsupported};
use crate::resp::requests::Command;
use crate::resp::{Version, write};
use crate::ring::{printable, wrong_arguments};
use bytes::Bytes;
use state::{Closing, ConnState, Mode, Replies, Transaction};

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
        use LocalCommand::{Discard, Exec, Multi, Select, Watch};
        let mut out = Vec::new();
        let local = parse_local(command.name());
        if let Some(reply) = self.check_auth(local, command) {
            return Some(reply);
        }
        let result = match (self.transaction, local) {
            (Transaction::Refused, local) if !local.is_some_and(LocalCommand::runs_in_transaction) => {
                Err(IN_REFUSED_TRANSACTION.into())
            }
            (_, None) => Err(self.refusal()?),
            (Transaction::None, Some(local @ (Multi | Exec | Discard | Watch))) if self.is_cluster => {
                let text = self.refusal()?;
                if matches!(local, Multi) {
                    self.transaction = Transaction::Refused;
                }
                Err(text)
            }
            (_, Some(local)) if self.session.is_in_transaction() && !local.runs_in_transaction() => {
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
            (_, Some(Select)) if self.is_cluster => Err(self.select(command).err()?),
            (_, Some(local)) => self.execute(local, command, info, &mut out),
        };
        Some(match result {
            Ok(()) => out,
            Err(text) => write::error_reply(&text),
        })
    }

    fn execute(
        &mut self,
        local: LocalCommand,
        command: &Command<'_>,
        info: impl FnOnce() -> String,
        out: &mut Vec<u8>,
    ) -> Result<(), String> {
        match local {
            LocalCommand::Ping => self.ping(command, out),
            LocalCommand::Echo => echo(command, out),
            LocalCommand::Hello => self.hello(&command.args()[1..], out),
            LocalCommand::Select => self.select(command).and_then(|()| ok(out)),
            LocalCommand::Client => self.client(command, out),
            LocalCommand::Command => command_info(command, self.version, out),
            LocalCommand::Info => {
                write::text(out, self.version, &info_sections(&info(), &command.args()[1..]));
                Ok(())
            }
            LocalCommand::Time => no_arguments(command).map(|()| time(out)),
            LocalCommand::Config => self.config(command, out),
            LocalCommand::Quit => {
                self.closing = Some(Closing::Quit);
                ok(out)
            }
            LocalCommand::Http => {
                self.closing = Some(Closing::Http);
                Err("ERR HTTP is not supported on this port".into())
            }
            LocalCommand::Reset => {
                no_arguments(command)?;
                *self = ConnState::new(self.id, self.is_cluster, self.auth.reset());
                write::simple(out, "RESET");
                Ok(())
            }
            LocalCommand::Multi => {
                self.transaction = Transaction::Refused;
                Err(unsupported(b"MULTI", "in front of Redis servers; no command runs until EXEC or DISCARD"))
            }
            LocalCommand::Exec => match std::mem::take(&mut self.transaction) {
                Transaction::None => Err("ERR EXEC without MULTI".into()),
                Transaction::Refused => Err("EXECABORT Transaction discarded because MULTI was refused".into()),
            },
            LocalCommand::Discard => match no_arguments(command).map(|()| std::mem::take(&mut self.transaction))? {
                Transaction::None => Err("ERR DISCARD without MULTI".into()),
                Transaction::Refused => ok(out),
            },
            // `WATCH` affects only `EXEC`, which never runs a command, so the refusal needs no state.
            LocalCommand::Watch => Err(unsupported(b"WATCH", "in front of Redis servers")),
            LocalCommand::Unwatch => no_arguments(command).map(|()| self.session.unwatch()).and_then(|()| ok(out)),
            LocalCommand::NoEffect => no_arguments(command).and_then(|()| ok(out)),
            LocalCommand::Auth => Err(self.refuse(Mode::User)),
            LocalCommand::Monitor => Err(self.refuse(Mode::Monitor)),
            // In RESP3, a subscription does not change what other commands do.
            LocalCommand::Subscribe if self.version == Version::Three => {
                Err(format!("{UNSUPPORTED} {}", Mode::Subscription.reason()))
            }
            LocalCommand::Subscribe => Err(self.refuse(Mode::Subscription)),
            LocalCommand::Unsubscribe => {
                self.unsubscribe(command, out);
                Ok(())
            }
        }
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

    fn ping(&self, command: &Command<'_>, out: &mut Vec<u8>) -> Result<(), String> {
        match command.args() {
            [_] => write::simple(out, "PONG"),
            [_, text] => write::bulk(out, text),
            _ => return Err(wrong_arguments(command.name())),
        }
        Ok(())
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
        for (key, value) in [("server", "kvproxy"), ("version", REDIS_VERSION)] {
            write::bulk(out, key.as_bytes());
            write::bulk(out, value.as_bytes());
        }
        write::bulk(out, b"proto");
        write::integer(out, if version == Version::Three { 3 } else { 2 });
        write::bulk(out, b"id");
        write::integer(out, i64::try_from(self.id).unwrap_or(i64::MAX));
        for (key, value) in [("mode", "standalone"), ("role", "master")] {
            write::bulk(out, key.as_bytes());
            write::bulk(out, value.as_bytes());
        }
        write::bulk(out, b"modules");
        write::array(out, 0);
        Ok(())
    }

    fn client(&mut self, command: &Command<'_>, out: &mut Vec<u8>) -> Result<(), String> {
        let [_, subcommand, rest @ ..] = command.args() else { return Err(wrong_arguments(command.name())) };
        match (subcommand.to_ascii_uppercase().as_slice(), rest) {
            (b"ID", []) => write::integer(out, i64::try_from(self.id).unwrap_or(i64::MAX)),
            (b"GETNAME", []) if self.name.is_empty() => write::null(out, self.version),
            (b"GETNAME", []) => write::bulk(out, &self.name),
            (b"SETNAME", [name]) => {
                self.name = checked_name(name)?;
                write::simple(out, "OK");
            }
            // Client libraries send their name and version. The proxy has no use for either.
            (b"SETINFO", [_, _]) => write::simple(out, "OK"),
            (b"REPLY", [switch]) => {
                self.replies = match (switch.to_ascii_uppercase().as_slice(), self.replies) {
                    (b"ON", _) => Replies::On,
                    (b"OFF", _) | (b"SKIP", Replies::Off) => Replies::Off,
                    (b"SKIP", _) => Replies::SkipTwo,
                    _ => return Err("ERR syntax error: CLIENT REPLY takes ON, OFF or SKIP".into()),
                };
                write::simple(out, "OK");
            }
            (b"TRACKING", [switch, ..]) => self.switch_off(Mode::Tracking, switch, out)?,
            (b"NO-TOUCH", [switch, ..]) => self.switch_off(Mode::NoTouch, switch, out)?,
            _ => return Err(format!("ERR unknown subcommand '{}' of CLIENT", printable(subcommand))),
        }
        Ok(())
    }

    /// Handles the `ON` or `OFF` argument for a `mode` that is always off.
    fn switch_off(&mut self, mode: Mode, switch: &[u8], out: &mut Vec<u8>) -> Result<(), String> {
        if !switch.eq_ignore_ascii_case(b"OFF") {
            return Err(self.refuse(mode));
        }
        self.withdraw(mode);
        ok(out)
    }

    /// Handles `CONFIG GET` for the settings that tools query. A pattern is either `*` or an exact name.
    fn config(&self, command: &Command<'_>, out: &mut Vec<u8>) -> Result<(), String> {
        let patterns = match command.args() {
            [_, get, patterns @ ..] if get.eq_ignore_ascii_case(b"GET") && !patterns.is_empty() => patterns,
            [_, subcommand, ..] => return Err(format!("ERR unknown subcommand '{}' of CONFIG", printable(subcommand))),
            _ => return Err(wrong_arguments(command.name())),
        };
        let is_requested = |name: &str| patterns.iter().any(|w| w == b"*" || w.eq_ignore_ascii_case(name.as_bytes()));
        // The proxy itself persists nothing.
        let settings = [("appendonly", "no"), ("databases", &self.databases().to_string()), ("save", "")];
        let eviction = [("maxmemory", "0"), ("maxmemory-policy", "noeviction")];
        let settings = settings.iter().chain(eviction.iter().filter(|_| self.is_cluster));
        let settings: Vec<_> = settings.filter(|(name, _)| is_requested(name)).collect();
        write::map(out, self.version, settings.len());
        for (name, value) in settings {
            write::bulk(out, name.as_bytes());
            write::bulk(out, value.as_bytes());
        }
        Ok(())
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
    let mut upper = [0; 12];
    let upper = upper.get_mut(..name.len())?;
    upper.copy_from_slice(name);
    upper.make_ascii_uppercase();
    Some(match &*upper {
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

fn ok(out: &mut Vec<u8>) -> Result<(), String> {
    write::simple(out, "OK");
    Ok(())
}

fn echo(command: &Command<'_>, out: &mut Vec<u8>) -> Result<(), String> {
    let [_, text] = command.args() else { return Err(wrong_arguments(command.name())) };
    write::bulk(out, text);
    Ok(())
}

fn time(out: &mut Vec<u8>) {
    let now = std::time::SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    write::array(out, 2);
    write::bulk(out, now.as_secs().to_string().as_bytes());
    write::bulk(out, now.subsec_micros().to_string().as_bytes());
}

/// Returns the sections of the `INFO` text `all` that `names` selects, separated by empty lines.
fn info_sections(all: &str, names: &[&[u8]]) -> String {
    let is_named = |title: &str| names.iter().any(|name| name.eq_ignore_ascii_case(title.as_bytes()));
    let wants_all = names.is_empty() || ["all", "default", "everything"].into_iter().any(is_named);
    let sections = all.split("# ").skip(1).filter(|section| wants_all || section.lines().next().is_some_and(is_named));
    sections.map(|section| format!("# {section}")).collect::<Vec<_>>().join("\r\n")
}

fn no_arguments(command: &Command<'_>) -> Result<(), String> {
    if command.args().len() == 1 { Ok(()) } else { Err(wrong_arguments(command.name())) }
}

/// Handles `COMMAND` by reporting no commands. Clients treat this like the reply of an old server.
fn command_info(command: &Command<'_>, version: Version, out: &mut Vec<u8>) -> Result<(), String> {
    let subcommand = command.arg(1).map(<[u8]>::to_ascii_uppercase);
    match subcommand.as_deref() {
        None | Some(b"INFO" | b"LIST") => write::array(out, 0),
        Some(b"COUNT") => write::integer(out, 0),
        Some(b"DOCS") => write::map(out, version, 0),
        Some(other) => return Err(format!("ERR unknown subcommand '{}' of COMMAND", printable(other))),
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
