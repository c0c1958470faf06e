//! Commands that the proxy handles without a backend: connection management and server information.
//!
//! Every command passes through this module first, so that the connection's [`state`] can keep it from the backend.

pub mod state;

use crate::resp::requests::Command;
use crate::resp::{Version, write};
use crate::ring::{printable, wrong_arguments};
use bytes::Bytes;
use state::{Closing, ConnState, Mode, Replies, Transaction};

/// Maximum length of a connection name (`CLIENT SETNAME`).
const NAME_BYTES_MAX: usize = 256;
/// Error reply for a command between a refused `MULTI` and the end of its transaction.
const IN_REFUSED_TRANSACTION: &str =
    "ERR command not run, because MULTI was refused; send DISCARD to end the transaction";

impl ConnState {
    /// Executes or refuses `command` and returns its encoded reply. Returns `None` if the backend must run it.
    ///
    /// `info` supplies the text of the `INFO` reply.
    pub fn handle_local(&mut self, command: &Command<'_>, info: impl FnOnce() -> String) -> Option<Vec<u8>> {
        let mut out = Vec::new();
        let result = match (self.transaction, parse_local(command.name())) {
            (Transaction::Refused, local) if !local.is_some_and(LocalCommand::runs_in_transaction) => {
                Err(IN_REFUSED_TRANSACTION.into())
            }
            (_, None) => Err(self.refusal()?),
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
            LocalCommand::Hello => self.hello(command, out),
            LocalCommand::Select => self.select(command, out),
            LocalCommand::Client => self.client(command, out),
            LocalCommand::Command => command_info(command, self.version, out),
            LocalCommand::Info => {
                write::text(out, self.version, &info());
                Ok(())
            }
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
                *self = ConnState::new(self.id);
                write::simple(out, "RESET");
                Ok(())
            }
            LocalCommand::Multi => {
                self.transaction = Transaction::Refused;
                Err("ERR MULTI is not supported by this proxy; no command runs until EXEC or DISCARD".into())
            }
            LocalCommand::Exec => match std::mem::take(&mut self.transaction) {
                Transaction::None => Err("ERR EXEC without MULTI".into()),
                Transaction::Refused => Err("EXECABORT Transaction discarded because MULTI is not supported".into()),
            },
            LocalCommand::Discard => match no_arguments(command).map(|()| std::mem::take(&mut self.transaction))? {
                Transaction::None => Err("ERR DISCARD without MULTI".into()),
                Transaction::Refused => ok(out),
            },
            // `WATCH` affects only `EXEC`, which never runs a command, so the refusal needs no state.
            LocalCommand::Watch => Err("ERR WATCH is not supported by this proxy, which has no transactions".into()),
            LocalCommand::NoEffect => no_arguments(command).and_then(|()| ok(out)),
            LocalCommand::Auth => Err(self.refuse(Mode::User)),
            LocalCommand::Monitor => Err(self.refuse(Mode::Monitor)),
            // In RESP3, a subscription does not change what other commands do.
            LocalCommand::Subscribe if self.version == Version::Three => {
                Err(format!("ERR {}", Mode::Subscription.reason()))
            }
            LocalCommand::Subscribe => Err(self.refuse(Mode::Subscription)),
            LocalCommand::Unsubscribe => {
                self.unsubscribe(command, out);
                Ok(())
            }
        }
    }

    fn select(&mut self, command: &Command<'_>, out: &mut Vec<u8>) -> Result<(), String> {
        match command.args() {
            [_] => Err(wrong_arguments(command.name())),
            [_, b"0"] => {
                self.withdraw(Mode::Database);
                ok(out)
            }
            _ => Err(self.refuse(Mode::Database)),
        }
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
            (name, options) = (Some(*value), more);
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

    fn hello(&mut self, command: &Command<'_>, out: &mut Vec<u8>) -> Result<(), String> {
        if let [_, requested, options @ ..] = command.args() {
            self.negotiate(requested, options)?;
        }
        let version = self.version;
        write::map(out, version, 7);
        for (key, value) in [("server", "kvproxy"), ("version", env!("CARGO_PKG_VERSION"))] {
            write::bulk(out, key.as_bytes());
            write::bulk(out, value.as_bytes());
        }
        write::bulk(out, b"proto");
        write::integer(out, if version == Version::Three { 3 } else { 2 });
        write::bulk(out, b"id");
        write::integer(out, i64::try_from(self.id).unwrap_or(i64::MAX));
        for (key, value) in [("mode", "proxy"), ("role", "master")] {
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

    /// Handles `CONFIG GET` for [`SETTINGS`]. A pattern is either `*` or an exact name.
    fn config(&self, command: &Command<'_>, out: &mut Vec<u8>) -> Result<(), String> {
        let patterns = match command.args() {
            [_, get, patterns @ ..] if get.eq_ignore_ascii_case(b"GET") && !patterns.is_empty() => patterns,
            [_, subcommand, ..] => return Err(format!("ERR unknown subcommand '{}' of CONFIG", printable(subcommand))),
            _ => return Err(wrong_arguments(command.name())),
        };
        let is_requested = |name: &str| patterns.iter().any(|w| w == b"*" || w.eq_ignore_ascii_case(name.as_bytes()));
        let settings: Vec<_> = SETTINGS.iter().filter(|(name, _)| is_requested(name)).collect();
        write::map(out, self.version, settings.len());
        for (name, value) in settings {
            write::bulk(out, name.as_bytes());
            write::bulk(out, value.as_bytes());
        }
        Ok(())
    }
}

/// The Redis settings that tools query and that are true of the proxy: it persists nothing and has one database.
const SETTINGS: [(&str, &str); 3] = [("appendonly", "no"), ("databases", "1"), ("save", "")];

#[derive(Clone, Copy)]
enum LocalCommand {
    Ping,
    Echo,
    Hello,
    Select,
    Client,
    Command,
    Info,
    Config,
    Quit,
    Reset,
    Multi,
    Exec,
    Discard,
    Watch,
    Auth,
    Monitor,
    Subscribe,
    Unsubscribe,
    /// A request that every connection already satisfies. No key is watched (`UNWATCH`), and reads are never stale,
    /// which `READONLY` would permit and `READWRITE` forbids.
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
        b"UNWATCH" | b"READONLY" | b"READWRITE" => LocalCommand::NoEffect,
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
