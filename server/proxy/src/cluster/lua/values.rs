//! Converts between the replies of Redis and the values of Lua.

use super::budget::Limit;
use super::library::Host;
use crate::commands::integer;
use crate::limits::DEPTH_MAX;
use crate::resp::{Version, write};
use mlua::{Function, Lua, LuaString, Result, Table, Value};

/// Returns the text of a number with 17 significant digits, which is how Redis passes it to a command.
pub fn exact_digits(lua: &Lua, number: &Value) -> Result<Vec<u8>> {
    if let Value::Integer(number @ -99_999_999_999_999_999..=99_999_999_999_999_999) = number {
        return Ok(number.to_string().into_bytes());
    }
    // Scripts cannot reach the state's own globals.
    let format: Function = lua.globals().raw_get::<Table>("string")?.raw_get("format")?;
    Ok(format.call::<LuaString>(("%.17g", number))?.as_bytes().to_vec())
}

/// Converts the reply at the start of `input`, which the proxy has encoded in RESP2, and advances `input`.
pub fn read_reply(lua: &Lua, host: &Host, input: &mut &[u8]) -> Result<Value> {
    host.budget.charge(1)?;
    let (line, rest) = input.split_at(memchr::memchr(b'\r', input).unwrap_or(input.len()));
    let (kind, text) = line.split_first().unwrap_or((&0, line));
    *input = rest.get(2..).unwrap_or_default();
    Ok(match (kind, integer(text)) {
        (b':', Some(number)) => Value::Number(number as f64),
        (b'$', Some(bytes @ 0..)) => {
            let text = input.split_off(..bytes as usize + 2).unwrap_or(b"\r\n");
            Value::String(lua.create_string(&text[..text.len() - 2])?)
        }
        (b'*', Some(count @ 0..)) => {
            let list = lua.create_table_with_capacity(count as usize, 0)?;
            (1..=count as usize).try_for_each(|at| list.raw_seti(at, read_reply(lua, host, input)?))?;
            Value::Table(list)
        }
        (b'+', _) => Value::Table(lua.create_table_from([("ok", lua.create_string(text)?)])?),
        (b'-', _) => Value::Table(lua.create_table_from([("err", lua.create_string(text)?)])?),
        _ if host.version.get() == Version::Three => Value::Nil,
        _ => Value::Boolean(false),
    })
}

/// Encodes the result of a script. It reads tables without their metatables, so no code of the script runs.
pub struct ReplyWriter<'a> {
    pub lua: &'a Lua,
    pub host: &'a Host,
    /// The protocol version of the client.
    pub version: Version,
    pub out: &'a mut Vec<u8>,
}

impl ReplyWriter<'_> {
    /// Appends `value`, which is inside `depth` tables.
    pub fn write(&mut self, value: &Value, depth: usize) -> Result<()> {
        let budget = &self.host.budget;
        let has_booleans = self.host.version.get() == Version::Three;
        budget.charge(if value.is_table() { 100 } else { 10 })?;
        match value {
            Value::String(text) => write::bulk(self.out, &text.as_bytes()),
            Value::Integer(number) => write::integer(self.out, *number),
            // Redis casts the number in C, which on x86-64 gives the smallest integer for all that do not fit.
            Value::Number(number) if number.abs() < -(i64::MIN as f64) => write::integer(self.out, *number as i64),
            Value::Number(_) => write::integer(self.out, i64::MIN),
            Value::Boolean(flag) if has_booleans && self.version == Version::Three => {
                write::line(self.out, b'#', if *flag { b"t" } else { b"f" });
            }
            Value::Boolean(flag) if has_booleans || *flag => write::integer(self.out, (*flag).into()),
            Value::Table(_) if depth == DEPTH_MAX => return Err(budget.exceed(Limit::Nesting)),
            Value::Table(table) => self.write_table(table, depth + 1)?,
            _ => write::null(self.out, self.version),
        }
        if self.out.len() > budget.limits.data_bytes { Err(budget.exceed(Limit::Data)) } else { Ok(()) }
    }

    fn write_table(&mut self, table: &Table, depth: usize) -> Result<()> {
        // Most results are lists, which have none of the fields that stand for other types.
        let length = table.sequence_values::<Value>().count();
        if table.pairs::<Value, Value>().nth(length).is_some() && self.write_special(table, depth)? {
            return Ok(());
        }
        write::array(self.out, length);
        table.sequence_values().try_for_each(|element| self.write(&element?, depth))
    }

    /// Appends `table` if one of its fields gives it another type than an array, and returns whether it did.
    fn write_special(&mut self, table: &Table, depth: usize) -> Result<bool> {
        for field in ["err", "ok", "double", "big_number", "verbatim_string", "map", "set"] {
            match (field, table.raw_get(field)?) {
                ("err", Value::String(text)) => write::line(self.out, b'-', &one_line(&text)),
                ("ok", Value::String(text)) => write::line(self.out, b'+', &one_line(&text)),
                ("double", number @ (Value::Integer(_) | Value::Number(_))) => {
                    self.write_number(b',', &exact_digits(self.lua, &number)?);
                }
                ("big_number", Value::String(text)) => self.write_number(b'(', &one_line(&text)),
                ("verbatim_string", Value::Table(fields))
                    if let (Value::String(format), Value::String(text)) =
                        (fields.raw_get("format")?, fields.raw_get("string")?) =>
                {
                    write::verbatim(self.out, self.version, &format.as_bytes(), &text.as_bytes());
                }
                ("map" | "set", Value::Table(members)) => {
                    let count = members.pairs::<Value, Value>().count();
                    (if field == "map" { write::map } else { write::set })(self.out, self.version, count);
                    members.for_each(|key, value| {
                        self.write(&key, depth)?;
                        if field == "map" { self.write(&value, depth) } else { Ok(()) }
                    })?;
                }
                _ => continue,
            }
            return Ok(true);
        }
        Ok(false)
    }

    /// Appends a number of a `kind` that only RESP3 has.
    fn write_number(&mut self, kind: u8, digits: &[u8]) {
        match self.version {
            Version::Two => write::bulk(self.out, digits),
            Version::Three => write::line(self.out, kind, digits),
        }
    }
}

fn one_line(text: &LuaString) -> Vec<u8> {
    text.as_bytes().iter().map(|byte| if matches!(byte, b'\r' | b'\n') { b' ' } else { *byte }).collect()
}
