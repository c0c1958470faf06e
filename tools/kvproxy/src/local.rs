//! Commands that the proxy handles without a backend: connection management and server information.

use crate::listener::Shared;
use crate::resp::requests::Command;
use crate::resp::{Version, write};
use crate::ring::{printable, wrong_arguments};
use bytes::Bytes;

/// Maximum length of a connection name (`CLIENT SETNAME`).
const NAME_BYTES_MAX: usize = 256;

/// Per-connection state that local commands read and change.
#[derive(Debug)]
pub struct ConnState {
    /// The connection ID, as reported by `CLIENT ID` and `HELLO`.
    pub id: u64,
    /// The protocol version in which replies are encoded.
    pub version: Version,
    name: Bytes,
    /// The client sent `QUIT` or an HTTP request. The connection closes after the pending replies are written.
    pub quitting: bool,
}

impl ConnState {
    /// Creates the initial state of connection `id`: RESP2, without a name.
    pub fn new(id: u64) -> ConnState {
        ConnState { id, version: Version::Two, name: Bytes::new(), quitting: false }
    }

    /// Executes `command` and returns its encoded reply, or returns `None` if it is not a local command.
    pub fn handle_local(&mut self, command: &Command<'_>, shared: &Shared) -> Option<Vec<u8>> {
        let mut out = Vec::new();
        let result = match parse_local(command.name())? {
            LocalCommand::Ping => self.ping(command, &mut out),
            LocalCommand::Echo => echo(command, &mut out),
            LocalCommand::Hello => self.hello(command, &mut out),
            LocalCommand::Select => select(command, &mut out),
            LocalCommand::Client => self.client(command, &mut out),
            LocalCommand::Command => command_info(command, self.version, &mut out),
            LocalCommand::Info => {
                write::text(&mut out, self.version, &shared.info());
                Ok(())
            }
            LocalCommand::Config => self.config(command, &mut out),
            LocalCommand::Quit => {
                self.quitting = true;
                ok(&mut out)
            }
            LocalCommand::Http => {
                self.quitting = true;
                Err("ERR HTTP is not supported on this port".into())
            }
            LocalCommand::Reset => {
                (self.version, self.name) = (Version::Two, Bytes::new());
                write::simple(&mut out, "RESET");
                Ok(())
            }
        };
        Some(match result {
            Ok(()) => out,
            Err(text) => write::error_reply(&text),
        })
    }

    fn ping(&self, command: &Command<'_>, out: &mut Vec<u8>) -> Result<(), String> {
        match command.args() {
            [_] => write::simple(out, "PONG"),
            [_, text] => write::bulk(out, text),
            _ => return Err(wrong_arguments(command.name())),
        }
        Ok(())
    }

    fn hello(&mut self, command: &Command<'_>, out: &mut Vec<u8>) -> Result<(), String> {
        let (mut version, mut name, mut rest) = (self.version, None, command.args().get(1..).unwrap_or_default());
        if let [requested, more @ ..] = rest {
            version = match *requested {
                b"2" => Version::Two,
                b"3" => Version::Three,
                _ => return Err("NOPROTO unsupported protocol version".into()),
            };
            rest = more;
        }
        while let [option, value, more @ ..] = rest {
            if !option.eq_ignore_ascii_case(b"SETNAME") {
                break;
            }
            name = Some(checked_name(value)?);
            rest = more;
        }
        if let [option, ..] = rest {
            return Err(format!("ERR HELLO: option '{}' is not supported", printable(option)));
        }
        self.version = version;
        name.into_iter().for_each(|name| self.name = name);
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
            _ => return Err(format!("ERR unknown subcommand '{}' of CLIENT", printable(subcommand))),
        }
        Ok(())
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
    /// Part of an HTTP request, which closes the connection. Any web page can send a request to a local port, and its
    /// body would otherwise run as inline commands (cross-protocol scripting).
    Http,
}

fn parse_local(name: &[u8]) -> Option<LocalCommand> {
    // Fast path: the length alone rules out `GET` and `SET`, the most frequent commands.
    if name.len() < 4 || name.len() > 7 {
        return None;
    }
    Some(match name.to_ascii_uppercase().as_slice() {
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

fn select(command: &Command<'_>, out: &mut Vec<u8>) -> Result<(), String> {
    match command.args() {
        [_, b"0"] => ok(out),
        [_, _] => Err("ERR DB index is out of range: only database 0 exists".into()),
        _ => Err(wrong_arguments(command.name())),
    }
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
