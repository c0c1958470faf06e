//! The functions that scripts and their prelude call in the proxy.

use super::budget::{BYTES_PER_STEP, Budget, Limit, Stop};
use super::pattern::{self, Search};
use super::{json, values};
use crate::commands::interpret::Workspace;
use crate::commands::parse::parse;
use crate::commands::script::{Call, Mode, sha1_hex};
use crate::commands::{Op, Request, UNSUPPORTED, integer, unsupported};
use crate::local::REDIS_VERSION;
use crate::resp::{Version, write};
use crate::ring::printable;
use mlua::{Error, FromLuaMulti, IntoLuaMulti, Lua, LuaString, MultiValue, Result, Table, Value, Variadic};
use std::cell::{Cell, RefCell};
use std::rc::Rc;

/// The name of a script in Lua's messages.
pub const SCRIPT_NAME: &str = "@user_script";
/// The steps of a command, besides those for its bytes.
const COMMAND_STEPS: usize = 50;
/// The number of stack frames in which the line of an error is sought.
const FRAMES_MAX: usize = 8;
/// The commands that Redis refuses in a script.
const NOT_IN_SCRIPTS: &str = "AUTH CLIENT CONFIG DISCARD EVAL EVALSHA EVALSHA_RO EVAL_RO EXEC HELLO MONITOR MULTI
    PSUBSCRIBE QUIT RESET SCRIPT SUBSCRIBE UNSUBSCRIBE UNWATCH WATCH";

/// The error reply to a command, which `redis.call` raises.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct ErrorReply(String);

/// The state of the current run.
pub struct Host {
    pub budget: Budget,
    /// The protocol version that the script has chosen with `redis.setresp`.
    pub version: Cell<Version>,
    /// The line of the error that has ended the script. It is unknown after a tail call.
    pub failed_line: Cell<Option<usize>>,
    workspace: RefCell<Option<Workspace>>,
    is_read_only: Cell<bool>,
    database: Cell<u8>,
}

impl Host {
    pub fn new(budget: Budget) -> Host {
        let (version, failed_line, workspace, is_read_only, database) = Default::default();
        Host { budget, version, failed_line, workspace, is_read_only, database }
    }

    /// Begins the run of `call` on the keys of `workspace`.
    pub fn begin(&self, workspace: Workspace, call: &Call) {
        self.budget.restart();
        self.version.set(Version::Two);
        self.failed_line.set(None);
        self.workspace.replace(Some(workspace));
        self.is_read_only.set(call.mode == Mode::ReadOnly);
        self.database.set(call.database);
    }

    /// Ends the run, and returns its keys.
    pub fn end(&self) -> Option<Workspace> {
        self.workspace.take()
    }

    /// Runs the command `args`, and returns its reply in RESP2.
    fn command(&self, lua: &Lua, args: MultiValue) -> Result<Vec<u8>> {
        let mut words = Vec::with_capacity(args.len());
        let mut bytes = 0;
        for arg in args {
            let word = match arg {
                Value::String(text) => text.as_bytes().to_vec(),
                Value::Integer(_) | Value::Number(_) => values::exact_digits(lua, &arg)?,
                _ => return Ok(write::error_reply("ERR Lua redis lib command arguments must be strings or integers")),
            };
            bytes += word.len();
            if bytes > self.budget.limits.data_bytes {
                return Err(self.budget.exceed(Limit::Data));
            }
            words.push(word);
        }
        self.budget.charge(COMMAND_STEPS + words.len() + bytes / BYTES_PER_STEP)?;
        let words = Vec::from_iter(words.iter().map(Vec::as_slice));
        let mut workspace = self.workspace.borrow_mut();
        let (Some(name), Some(workspace)) = (words.first(), workspace.as_mut()) else {
            return Ok(write::error_reply("ERR Please specify at least one argument for this redis lib call"));
        };
        let now_ms = workspace.context().now_ms;
        match parse(&words, now_ms) {
            Ok(Request::Op(op)) => self.apply(&op, workspace),
            Ok(Request::Sweep(_)) => Err(self.refuse_command(name)),
            Err(text) => self.other_command(&words, &text, now_ms),
        }
    }

    fn refuse_command(&self, name: &[u8]) -> Error {
        self.budget.stop(Stop::Refused(unsupported(name, "in a script, which has only the keys that it declares")))
    }

    fn apply(&self, op: &Op, workspace: &mut Workspace) -> Result<Vec<u8>> {
        if self.is_read_only.get() && !op.is_read() {
            return Ok(write::error_reply("ERR Write commands are not allowed from read-only scripts."));
        }
        let mut bytes = op.padding_bytes();
        for key in op.keys() {
            bytes += workspace.value_bytes(key).ok_or_else(|| {
                let detail = format!("with an undeclared key; pass '{}' in KEYS", printable(key));
                self.budget.stop(Stop::Refused(unsupported(b"EVAL", &detail)))
            })?;
        }
        self.budget.charge(bytes / BYTES_PER_STEP)?;
        let bytes_max = self.budget.limits.data_bytes;
        let reply = workspace.run(op, bytes_max).ok().filter(|_| workspace.added_bytes() <= bytes_max);
        reply.ok_or_else(|| self.budget.exceed(Limit::Data))
    }

    /// Answers a command that the parser has refused with `text`.
    fn other_command(&self, words: &[&[u8]], text: &str, now_ms: i64) -> Result<Vec<u8>> {
        let name = words[0].to_ascii_uppercase();
        let mut out = Vec::new();
        match (&name[..], &words[1..]) {
            (b"PING", []) => write::simple(&mut out, "PONG"),
            (b"PING" | b"ECHO", [text]) => write::bulk(&mut out, text),
            (b"TIME", []) => {
                out = write::command(&[now_ms / 1000, now_ms % 1000 * 1000].map(|part| part.to_string()));
            }
            (b"SELECT", [number]) if integer(number) == Some(self.database.get().into()) => {
                write::ok(&mut out);
            }
            (b"SELECT", _) => {
                let text = unsupported(&name, "in a script, except for the database of its connection");
                return Err(self.budget.stop(Stop::Refused(text)));
            }
            (b"INFO" | b"COMMAND", _) => return Err(self.refuse_command(&name)),
            _ if NOT_IN_SCRIPTS.split_whitespace().any(|known| known.as_bytes() == name) => {
                write::error(&mut out, "ERR This Redis command is not allowed from script");
            }
            _ if text.starts_with(UNSUPPORTED) => return Err(self.budget.stop(Stop::Refused(text.into()))),
            _ if text.starts_with("ERR wrong number") || matches!(&name[..], b"PING" | b"ECHO" | b"TIME") => {
                write::error(&mut out, "ERR Wrong number of args calling Redis command from script");
            }
            _ if text.starts_with("ERR unknown") => {
                write::error(&mut out, "ERR Unknown Redis command called from script")
            }
            _ => write::error(&mut out, text),
        }
        Ok(out)
    }

    /// Returns the `failure` of a protected call as the script may see it, or raises it again if the script must stop.
    fn caught(&self, lua: &Lua, failure: Value) -> Result<Value> {
        self.budget.charge(0)?;
        let mut error = match &failure {
            Value::Error(error) => &**error,
            Value::String(text) if *text == "not enough memory" => return Err(self.budget.exceed(Limit::Memory)),
            _ => return Ok(failure),
        };
        while let Error::CallbackError { cause, .. } = error {
            error = cause;
        }
        let text = match error {
            _ if let Some(ErrorReply(text)) = error.downcast_ref() => {
                return lua.create_table_from([("err", text.as_str())]).map(Value::Table);
            }
            Error::RuntimeError(text) => text.clone(),
            Error::BadArgument { pos, .. } => format!("bad argument #{pos}"),
            _ => return Err(self.budget.exceed(Limit::Memory)),
        };
        lua.create_string(text).map(Value::String)
    }

    /// Charges the search of the library function `name`, and returns the position at which it must start.
    fn measure(&self, lua: &Lua, (name, text, pattern, start, added): Measured) -> Result<Value> {
        let number = if start.is_nil() { Some(1.0) } else { lua.coerce_number(start.clone())? };
        // The library function reports an argument of the wrong type.
        let (Some(text), Some(pattern), Some(number)) = (lua.coerce_string(text)?, lua.coerce_string(pattern)?, number)
        else {
            return Ok(start);
        };
        let text = text.as_bytes();
        let pattern = pattern.as_bytes();
        let budget = &self.budget;
        let position = if number.trunc() < 0.0 { number.trunc() + text.len() as f64 + 1.0 } else { number };
        let start = (position as usize).saturating_sub(1).min(text.len());
        budget.charge(pattern.len() / BYTES_PER_STEP)?;
        let search = match &*name.as_bytes() {
            b"gsub" => Some(Search::Replace),
            b"gmatch" => Some(Search::Iterate),
            b"plain" => None,
            b"find" if pattern::is_plain(&pattern) => None,
            _ => Some(Search::First),
        };
        match search {
            None => pattern::measure_plain(budget, &text[start..], &pattern)?,
            Some(search) => {
                let matches = pattern::measure(budget, &text, &pattern, start, search)?;
                budget.charge_as(Limit::Pattern, matches * added.unwrap_or(0))?;
            }
        }
        Ok(Value::Integer(start as i64 + 1))
    }
}

/// The name of a library function, its text, pattern and start, and the length of its replacement.
type Measured = (LuaString, Value, Value, Value, Option<usize>);

/// Returns the innermost line of the script that is running.
fn current_line(lua: &Lua) -> Option<usize> {
    let line_of = |frame: &mlua::debug::Debug<'_>| {
        frame.current_line().filter(|_| frame.source().source.as_deref() == Some(SCRIPT_NAME))
    };
    (1..=FRAMES_MAX).find_map(|level| lua.inspect_stack(level, line_of)?)
}

/// Returns the name of a script and `line`, as Lua's messages have them.
pub fn place(line: Option<usize>) -> String {
    format!("{}:{}", &SCRIPT_NAME[1..], line.map_or("?".into(), |line| line.to_string()))
}

/// Adds `body` to `table` as the function `name`. Its own errors get the position of their call, like those of Lua.
fn add<A: FromLuaMulti, R: IntoLuaMulti>(
    (lua, host, table): (&Lua, &Rc<Host>, &Table),
    name: &str,
    body: impl Fn(&Lua, &Host, A) -> Result<R> + 'static,
) -> Result<()> {
    let host = host.clone();
    let function = move |lua: &Lua, args| match body(lua, &host, args) {
        Err(Error::RuntimeError(text)) => Err(Error::runtime(format!("{}: {text}", place(current_line(lua))))),
        result => result,
    };
    table.raw_set(name, lua.create_function(function)?)
}

/// Returns the table `host` of the prelude.
pub fn functions(lua: &Lua, host: &Rc<Host>) -> Result<Table> {
    let table = lua.create_table()?;
    let to = (lua, host, &table);
    add(to, "charge", |_, host, steps: f64| host.budget.charge(steps as usize))?;
    add(to, "caught", |lua, host, failure| host.caught(lua, failure))?;
    add(to, "measure", |lua, host, args| host.measure(lua, args))?;
    add(to, "locate", |lua, host, failure: Value| {
        host.failed_line.set(current_line(lua));
        Ok(failure)
    })?;
    add(to, "refuse", |_, host, name: String| -> Result<()> {
        Err(host.budget.stop(Stop::Refused(unsupported(b"EVAL", &format!("with Lua's `{name}`")))))
    })?;
    let cjson = lua.create_table_from([("null", Value::NULL)])?;
    add((lua, host, &cjson), "encode", |lua, host, value| json::encode(lua, &host.budget, &value))?;
    add((lua, host, &cjson), "decode", |lua, host, text: LuaString| json::decode(lua, &host.budget, &text.as_bytes()))?;
    table.raw_set("cjson", cjson)?;
    table.raw_set("redis", redis(lua, host)?)?;
    table.raw_set("bit", bit(lua, host)?)?;
    Ok(table)
}

fn redis(lua: &Lua, host: &Rc<Host>) -> Result<Table> {
    let table = lua.create_table_from([("REDIS_VERSION", REDIS_VERSION)])?;
    let number = REDIS_VERSION.split('.').fold(0, |number, part| number << 8 | part.parse().unwrap_or(0));
    table.raw_set("REDIS_VERSION_NUM", number)?;
    let to = (lua, host, &table);
    let fail = |text: &str| Error::external(ErrorReply(text.into()));
    add(to, "call", move |lua, host, args| match &host.command(lua, args)?[..] {
        [b'-', text @ .., b'\r', b'\n'] => Err(fail(&String::from_utf8_lossy(text))),
        reply => values::read_reply(lua, host, &mut { reply }),
    })?;
    add(to, "pcall", |lua, host, args| values::read_reply(lua, host, &mut &host.command(lua, args)?[..]))?;
    add(to, "sha1hex", move |_, host, text: Option<LuaString>| {
        let text = text.ok_or_else(|| fail("ERR wrong number of arguments"))?.as_bytes();
        host.budget.charge(text.len() / 2).map(|()| sha1_hex(&text))
    })?;
    add(to, "setresp", move |_, host, version: u8| {
        host.version.set(match version {
            2 => Version::Two,
            3 => Version::Three,
            _ => return Err(fail("ERR RESP version must be 2 or 3.")),
        });
        Ok(())
    })?;
    Ok(table)
}

/// Returns the library `bit`, which has the functions of Lua BitOp on 32-bit integers.
fn bit(lua: &Lua, host: &Rc<Host>) -> Result<Table> {
    type Operation = fn(i32, i32) -> i32;
    type Shift = fn(i32, u32) -> i32;
    let table = lua.create_table()?;
    let bits = |number: f64| number.round_ties_even() as i64 as i32;
    let to = (lua, host, &table);
    for (name, unary) in [("tobit", (|a| a) as fn(i32) -> i32), ("bnot", |a| !a), ("bswap", i32::swap_bytes)] {
        add(to, name, move |_, _, number| Ok(unary(bits(number))))?;
    }
    for (name, join) in [("band", (|a, b| a & b) as Operation), ("bor", |a, b| a | b), ("bxor", |a, b| a ^ b)] {
        add(to, name, move |_, _, (first, rest): (f64, Variadic<f64>)| {
            Ok(rest.into_iter().map(bits).fold(bits(first), join))
        })?;
    }
    let shifts: [(&str, Shift); _] = [
        ("lshift", i32::wrapping_shl),
        ("rshift", |a, by| (a as u32).wrapping_shr(by) as i32),
        ("arshift", i32::wrapping_shr),
        ("rol", i32::rotate_left),
        ("ror", i32::rotate_right),
    ];
    for (name, shift) in shifts {
        add(to, name, move |_, _, (number, by)| Ok(shift(bits(number), bits(by) as u32)))?;
    }
    add(to, "tohex", move |_, _, (number, digits): (f64, Option<f64>)| {
        let number = bits(number);
        let digits = digits.map_or(8, bits);
        let text = if digits < 0 { format!("{number:08X}") } else { format!("{number:08x}") };
        Ok(text[8 - digits.unsigned_abs().min(8) as usize..].to_owned())
    })?;
    Ok(table)
}
